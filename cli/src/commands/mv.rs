//! `dfs mv`: renames and moves files and directories.

use crate::context::Context;
use crate::each::Each;
use crate::error::{About, CliError};
use crate::file_access::{Last, Remote, base_name, join};
use crate::typed_path::{Needs, is_relative};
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
            remote.refuse_ambiguous(&args.sources).await?;

            // A relative source that has only one meaning also settles that of the target.
            let sources = || args.sources.iter().map(|source| source.as_encoded_bytes());
            if !args.no_clobber && !sources().all(is_relative) {
                let names: Vec<_> = sources().filter_map(base_name).collect();
                remote.refuse_ambiguous_target(&target, &names).await?;
            }

            // The source decides how the other paths are read.
            let first = args.sources[0].as_encoded_bytes();
            remote.absolute(first, Needs::to_remove(first)).await?;

            let directory = remote.is_target_dir(args.sources.len(), &target).await?;
            let mut each = Each::new();
            let mut moved = 0;
            for source in args.sources {
                let source = source.into_vec();
                let result = move_path(remote, &source, &target, directory, args.no_clobber).await;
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
) -> Result {
    let from = remote.walk(source, Last::Remove).await?;
    from.existing()?;
    let Some(name) = base_name(source) else {
        return Err(CliError::failed(from.shown(), "cannot be moved"));
    };

    let to = if directory { join(target, &name) } else { target.to_vec() };
    // A trailing slash asks for a directory that is not there; the kernel allows it when a directory is
    // moved.
    let end = to.iter().rposition(|byte| *byte != b'/').map_or(0, |last| last + 1);
    if end < to.len() && !from.is_dir() {
        return Err(CliError::failed(format::name(&to), "Not a directory"));
    }

    let to = remote.walk(&to[..end], Last::Keep).await?;
    remote
        .client
        .rename(&remote.cred, from.parent, &from.name, to.parent, &to.name, no_clobber, false)
        .await
        .about(format!("{} to {}", from.shown(), to.shown()))
}
