//! `dfs mv`: renames and moves files and directories.

use crate::context::Context;
use crate::each::{Each, Written};
use crate::error::{About, CliError};
use crate::file_access::{Last, Remote, name_of_copy};
use crate::typed_path::Needs;
use crate::{Result, format, json};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

#[derive(clap::Args, Debug)]
pub struct Args {
    #[arg(required = true, value_name = "SOURCE")]
    sources: Vec<OsString>,
    /// An existing directory, or the new name of a single source
    target: OsString,
    /// Do not overwrite existing files
    #[arg(short, long)]
    no_clobber: bool,
}

pub async fn run(context: &Context, args: Args) -> Result {
    let target = args.target.into_vec();
    context
        .with_remote(async |remote| {
            remote.check_paths(&args.sources, Needs::Entry, Last::Remove).await?;

            let directory = remote.is_target_dir(args.sources.len(), &target).await?;
            let mut each = Each::new();
            let mut moved = 0;
            let mut written = Written::default();
            for source in args.sources {
                let source = source.into_vec();
                let result =
                    move_path(remote, &source, &target, directory, args.no_clobber, &mut written).await;
                moved += u64::from(each.record(result)?.is_some());
            }

            context.output.summary(&json::Moved { moved }, &format!("moved {moved}"))?;
            each.finish()
        })
        .await
}

async fn move_path(
    remote: &Remote,
    source: &[u8],
    target: &[u8],
    directory: bool,
    no_clobber: bool,
    written: &mut Written,
) -> Result {
    let from = remote.walk(source, Last::Remove).await?;
    let moved = from.existing()?;
    let Some(name) = name_of_copy(source) else {
        return Err(CliError::failed(from.shown(), "cannot be moved"));
    };

    let to = if directory {
        remote.walk_below(target, &name, Last::Keep).await?
    } else {
        // A trailing slash asks for a directory that is not there; the kernel allows it when a directory is
        // moved.
        let end = target.iter().rposition(|byte| *byte != b'/').map_or(0, |last| last + 1);
        if end < target.len() && !from.is_dir() {
            return Err(CliError::failed(format::name(target), "Not a directory"));
        }
        remote.walk(&target[..end], Last::Remove).await?
    };

    if let Some(old) = to.attr {
        // A rename would leave both names of one inode, or put a symlink in place of what it leads to.
        let referent = remote.existing(source, Last::Follow).await.ok().map(|(_, attr)| attr.ino);
        if old.ino == moved.ino || Some(old.ino) == referent {
            let subject = format!("{} to {}", from.shown(), to.shown());
            return Err(CliError::failed(subject, "they are the same file"));
        }
    }

    written.claim(source, &to.path)?;
    remote
        .client
        .rename(&remote.cred, from.parent, &from.name, to.parent, &to.name, no_clobber, false)
        .await
        .about(format!("{} to {}", from.shown(), to.shown()))
}
