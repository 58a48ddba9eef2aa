//! `dfs rm`: removes files and trees.

use crate::context::Context;
use crate::each::Each;
use crate::error::{About, CliError};
use crate::file_access::{Last, Remote, base_name, ends_with_dot, missing};
use crate::typed_path::Needs;
use crate::{Result, format, json};
use dfs_client::tree::{TreeError, TreeRemoval};
use dfs_client::v1::Kind;
use dfs_client::v1::tree_query::Topic;
use dfs_client::{ErrorCode, FileSystem, InodeNo};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

/// How many snapshots an error names.
const SNAPSHOTS_NAMED: usize = 5;

#[derive(clap::Args, Debug)]
pub struct Args {
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<OsString>,
    /// Include directories and their contents
    #[arg(short, long)]
    recursive: bool,
    /// Ignore paths that do not exist
    #[arg(short, long)]
    force: bool,
}

impl Args {
    fn needs(&self) -> Needs {
        if self.force { Needs::Nothing } else { Needs::Entry }
    }
}

pub async fn run(context: &Context, args: Args) -> Result {
    context
        .with_remote(async |remote| {
            remote.check_paths(&args.paths, args.needs(), Last::Remove).await?;

            let mut each = Each::new();
            let mut removed = 0;
            let fs = if args.recursive { remote.fs().for_tree_removal() } else { remote.fs() };
            for path in &args.paths {
                each.record(remove_path(remote, &fs, path.as_bytes(), &args, &mut removed).await)?;
            }
            context.output.summary(&json::Removed { removed }, &format!("removed {removed}"))?;
            each.finish()
        })
        .await
}

async fn remove_path(
    remote: &Remote,
    fs: &FileSystem,
    path: &[u8],
    args: &Args,
    removed: &mut u64,
) -> Result {
    let absolute = remote.absolute_as(path, args.needs(), Last::Remove).await?;
    if base_name(path).and(base_name(&absolute)).is_none() || ends_with_dot(path) {
        return Err(CliError::failed(
            format::name(path),
            "refusing to remove the root directory, '.' or '..'",
        ));
    }

    let found = remote.resolve(&absolute, path, Last::Remove).await?;
    let Some((place, attr)) = found.and_then(|place| place.attr.map(|attr| (place, attr))) else {
        return if args.force { Ok(()) } else { Err(missing(path)) };
    };

    let parent = fs.inode_by_number(place.parent).await.about(place.shown())?;
    if attr.kind() != Kind::Dir {
        parent.unlink(&place.name).await.about(place.shown())?;
    } else if args.recursive {
        let dir = fs.inode_by_number(InodeNo(attr.ino)).await.about(place.shown())?;
        let mut removal = TreeRemoval::new(&dir, path);
        let mut each = Each::new();
        let mut not_empty = Vec::new();
        let failed = |error: TreeError| {
            if error.cause.code != ErrorCode::ErrorNotEmpty {
                return each.report(error);
            }
            not_empty.push(error);
            Ok(())
        };
        removal.run(failed).await?;
        *removed += removal.removed();

        for error in not_empty {
            each.report(explain(remote, error).await)?;
        }
        each.finish()?;
        if let Err(cause) = parent.remove_dir(&place.name).await {
            return Err(explain(remote, TreeError { path: path.to_vec(), cause }).await);
        }
    } else {
        return Err(CliError::failed(place.shown(), "Is a directory (-r removes it)"));
    }

    *removed += 1;
    Ok(())
}

/// Names the snapshots that keep a directory from being removed.
async fn explain(remote: &Remote, error: TreeError) -> CliError {
    if error.cause.code != ErrorCode::ErrorNotEmpty {
        return error.into();
    }

    let report = remote.query_tree(&error.path, Topic::Snapshots, &[]).await;
    let snapshots = report.map(|report| report.snapshots).unwrap_or_default();
    if snapshots.is_empty() {
        return error.into();
    }

    let mut names: Vec<_> =
        snapshots.iter().take(SNAPSHOTS_NAMED).map(|one| format::name(&one.name)).collect();
    if snapshots.len() > SNAPSHOTS_NAMED {
        names.push(format!("and {} more", snapshots.len() - SNAPSHOTS_NAMED));
    }
    let cause = format!("the directory has snapshots ({}): `dfs snapshot rm` deletes them", names.join(", "));
    CliError::failed(format::name(&error.path), cause)
}
