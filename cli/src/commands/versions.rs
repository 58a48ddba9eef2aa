//! `dfs versions`: lists, reads and restores the earlier contents of a file.

use super::{cat, undo};
use crate::context::Context;
use crate::error::{CliError, print_error};
use crate::file_access::{Last, Remote};
use crate::output::table;
use crate::{Result, format, json};
use dfs_client::InodeNo;
use dfs_client::v1::tree_query::Topic;
use dfs_client::v1::{Attr, Kind, Snapshot};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// List the versions of a file, oldest first; `dfs set --versions` turns them on
    Ls { file: OsString },
    /// Write a version to standard output
    Cat(Choice),
    /// Give a file the content of one of its versions
    Restore {
        #[command(flatten)]
        choice: Choice,
        #[command(flatten)]
        consent: undo::Consent,
    },
}

#[derive(clap::Args, Debug)]
pub struct Choice {
    file: OsString,
    /// Default: the newest version that is not the current content
    number: Option<u64>,
}

pub async fn run(context: &Context, remote: &Remote, command: Command) -> Result {
    let (Command::Ls { file }
    | Command::Cat(Choice { file, .. })
    | Command::Restore { choice: Choice { file, .. }, .. }) = &command;

    let path = file.as_bytes();
    let (place, file) = remote.existing(path, Last::Follow).await?;
    if file.kind() != Kind::File {
        return Err(CliError::failed(place.shown(), "only regular files have versions"));
    }

    let versions = remote.query_tree(path, Topic::Snapshots, &[]).await?.snapshots;
    let choose = |choice: &Choice| {
        let found = versions.iter().rfind(|version| {
            choice.number.map_or(!is_current(version, &file), |number| number == version.number)
        });
        found.map(|version| (version.number, version.attr.unwrap_or_default())).ok_or_else(|| {
            match choice.number {
                _ if file.versions == 0 => {
                    CliError::failed(place.shown(), "versions are off: see `dfs set --versions`")
                }
                Some(number) => CliError::failed(place.shown(), format!("there is no version {number}")),
                None => CliError::failed(place.shown(), "there is no earlier version"),
            }
        })
    };

    match &command {
        Command::Ls { .. } if context.output.json => {
            context.output.value(&versions.iter().map(|version| to_json(version, &file)).collect::<Vec<_>>())
        }
        Command::Ls { .. } => {
            let rows: Vec<_> = versions.iter().map(|version| row(version, &file)).collect();
            context.output.text(&table(&[">NUMBER", ">SIZE", "KEPT", ""], &rows))
        }
        Command::Cat(choice) => {
            let progress = cat::silent_progress(context)?;
            let (_, version) = choose(choice)?;
            cat::download(remote, &progress).stream(path, &version, &mut tokio::io::stdout()).await?;
            Ok(())
        }
        Command::Restore { choice, consent } => {
            let (number, version) = choose(choice)?;
            let outcome =
                remote.history().restore_version_with(InodeNo(file.ino), &version, (*consent).into()).await;
            if undo::about_loss(outcome, &place.shown())?.kept_closed > 0 {
                print_error(&format!(
                    "{} is now closed to those who could not read that version",
                    place.shown()
                ));
            }

            context.output.summary(
                &json::RestoredVersion { path: json::Name::new(path), number },
                &format!("restored version {number}"),
            )
        }
    }
}

fn is_current(version: &Snapshot, file: &Attr) -> bool {
    version
        .attr
        .is_some_and(|kept| (kept.btime, kept.mtime, kept.size) == (file.btime, file.mtime, file.size))
}

fn to_json(version: &Snapshot, file: &Attr) -> json::Version {
    let attr = version.attr.unwrap_or_default();
    json::Version {
        number: version.number,
        size: attr.size,
        current: is_current(version, file),
        mtime: json::Time::new(attr.mtime),
        created: json::Time::new(version.created),
    }
}

fn row(version: &Snapshot, file: &Attr) -> Vec<String> {
    let note = if is_current(version, file) { "current" } else { "" };
    vec![
        version.number.to_string(),
        format::size(version.attr.unwrap_or_default().size),
        format::local_time(version.created),
        note.to_owned(),
    ]
}
