//! `dfs mirror promote`: makes a target writable.

use super::{settings, sites};
use crate::context::Context;
use crate::error::{About, CliError, print_error};
use crate::file_access::Remote;
use crate::{Result, format, json};
use dfs_client::v1::{MirrorPass, MirrorRow};
use dfs_mirror::{Choice, Error, Promoted, Refusal};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

#[derive(clap::Args, Debug)]
pub struct Args {
    #[arg(value_name = "TARGET_DIR")]
    dir: OsString,
    /// Take the last complete pass, even if a partial one is newer
    #[arg(long, group = "choice")]
    complete: bool,
    /// Take the last pass, even if it lacks files
    #[arg(long, group = "choice")]
    partial: bool,
    /// Leave the files as they are, possibly in the middle of a pass
    #[arg(long, group = "choice")]
    as_is: bool,
}

fn age(pass: &MirrorPass, now_ms: u64) -> String {
    format::duration(pass.age_s(now_ms))
}

fn choices(row: MirrorRow, now_ms: u64) -> String {
    let last = row.last.unwrap_or_default();
    let other = match row.last_complete {
        Some(pass) => {
            format!("the last complete one is {} old: choose --partial or --complete", age(&pass, now_ms))
        }
        None => "there is no complete one: choose --partial".to_owned(),
    };
    format!("the last pass is {} old and lacks {} file(s); {other}", age(&last, now_ms), last.missing_files)
}

pub async fn run(context: &Context, remote: &Remote, args: &Args) -> Result {
    let shown = format::name(args.dir.as_bytes());
    let target = sites::existing_target(remote, args.dir.as_bytes()).await?;
    let choice = match args {
        Args { complete: true, .. } => Choice::LastComplete,
        Args { partial: true, .. } => Choice::LastEvenIfPartial,
        Args { as_is: true, .. } => Choice::AsIs,
        _ => Choice::Last,
    };

    let spinner = context.output.activity("ending the mirror, and undoing its unfinished pass");
    let promoted = dfs_mirror::promote(&context.env, target.clone(), choice).await;
    drop(spinner);

    let now_ms = remote.client.master().now().millis();
    let Promoted { pass, settings: applied, has_kept_files, .. } = match promoted {
        Ok(promoted) => promoted,
        Err(error) => {
            let cause = match error {
                Error::Refused(Refusal::NeedsChoice) => {
                    choices(target.row().await.about(&shown)?.unwrap_or_default(), now_ms)
                }
                Error::Refused(Refusal::NoPass) => {
                    format!("{error}; --as-is makes what it has copied writable")
                }
                Error::Refused(Refusal::Promoted) => "it was promoted before, and is writable".to_owned(),
                error => error.to_string(),
            };
            return Err(CliError::failed(shown, cause));
        }
    };

    if let Some(partial) = pass.as_ref().filter(|pass| pass.missing_files > 0) {
        print_error(&format!(
            "warning: {} file(s) are missing, which `dfs mirror status {shown}` lists. Earlier passes may \
             have them. Mirroring back will leave them only in a snapshot of the former source",
            partial.missing_files
        ));
    }

    for (setting, cause) in applied.iter().flat_map(|applied| &applied.unapplied) {
        print_error(&format!("warning: not applied, because {cause}: {}", settings::describe(setting)));
    }
    if pass.is_some() && applied.is_none() {
        print_error("warning: the pass has not carried quotas and snapshot schedules: set them here");
    }

    if has_kept_files {
        print_error(&format!(
            "`dfs mirror stranded {shown}` lists the earlier writes here that it does not have"
        ));
    }

    if context.output.json {
        let promoted =
            json::MirrorPromoted::new(args.dir.as_bytes(), pass.as_ref(), applied.as_ref(), now_ms);
        return context.output.value(&promoted);
    }
    let state = pass.map_or("as the mirror left it".to_owned(), |pass| {
        format!("and equals {}, the source of {} ago", pass.snapshot, age(&pass, now_ms))
    });
    context.output.text(&format!("{shown} is writable {state}\n"))?;

    match applied.map_or(0, |applied| applied.count) {
        0 => Ok(()),
        count => {
            context.output.text(&format!("{count} quota(s) and snapshot schedule(s) are in force now\n"))
        }
    }
}
