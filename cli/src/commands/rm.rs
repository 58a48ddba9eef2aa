//! `dfs rm`: removes files and trees.

use crate::context::Context;
use crate::each::Each;
use crate::error::{About, CliError};
use crate::file_access::{Last, Listing, Remote, base_name, ends_with_dot, join, missing};
use crate::typed_path::Needs;
use crate::{Result, format, json};
use bytes::Bytes;
use dfs_client::v1::{DirEntry, Kind};
use dfs_client::{FsResult, InodeNo, Removal};
use dfs_proto::error::ErrorCode;
use futures::StreamExt;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

/// How many names of one directory are removed at a time.
const AT_ONCE: usize = 64;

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

pub async fn run(context: &Context, args: Args) -> Result {
    context
        .with_remote(async |remote| {
            remote.refuse_ambiguous(&args.paths).await?;

            let mut each = Each::new();
            let mut removed = 0;
            let removal = if args.recursive { Removal::of_tree() } else { Removal::default() };
            for path in &args.paths {
                each.record(remove_path(remote, removal, path.as_bytes(), &args, &mut removed).await)?;
            }
            context.output.summary(&json::Removed { removed }, &format!("removed {removed}"))?;
            each.finish()
        })
        .await
}

async fn remove_path(
    remote: &Remote,
    removal: Removal,
    path: &[u8],
    args: &Args,
    removed: &mut u64,
) -> Result {
    let absolute =
        remote.absolute(path, if args.force { Needs::Nothing } else { Needs::to_remove(path) }).await?;
    if base_name(path).and(base_name(&absolute)).is_none() || ends_with_dot(path) {
        return Err(CliError::failed(
            format::name(path),
            "refusing to remove the root directory, '.' or '..'",
        ));
    }

    let found = remote.resolve(&absolute, path, Last::Keep).await?;
    let Some((place, attr)) = found.and_then(|place| place.attr.map(|attr| (place, attr))) else {
        return if args.force { Ok(()) } else { Err(missing(path)) };
    };

    if attr.kind() != Kind::Dir {
        remote
            .client
            .remove_in(removal, &remote.cred, place.parent, &place.name, false)
            .await
            .about(place.shown())?;
    } else if args.recursive {
        remove_contents(remote, removal.emptying(), InodeNo(attr.ino), path.to_vec(), removed).await?;
        remote
            .client
            .remove_in(removal, &remote.cred, place.parent, &place.name, true)
            .await
            .about(place.shown())?;
    } else {
        return Err(CliError::failed(place.shown(), "Is a directory (-r removes it)"));
    }

    *removed += 1;
    Ok(())
}

/// A directory that is being emptied.
struct Level {
    ino: InodeNo,
    /// The length of its path.
    path_len: usize,
    /// The subdirectories that are left. The walk is in the last one.
    directories: Vec<(InodeNo, Bytes)>,
    results: Each,
}

/// Removes everything in a directory. An error does not keep the rest from being removed. A tree may be too
/// deep for recursion.
async fn remove_contents(
    remote: &Remote,
    removal: Removal,
    ino: InodeNo,
    mut path: Vec<u8>,
    removed: &mut u64,
) -> Result {
    let mut level = remove_files(remote, removal, ino, &path, removed).await?;
    let mut above = Vec::new();
    loop {
        if let Some((ino, name)) = level.directories.last() {
            path = join(&path, name);
            let below = remove_files(remote, removal, *ino, &path, removed).await?;
            above.push(std::mem::replace(&mut level, below));
            continue;
        }

        let emptied = level.results.finish();
        let Some(parent) = above.pop() else { return emptied };
        level = parent;
        if let Some(((_, name), ())) = level.directories.pop().zip(level.results.record(emptied)?) {
            let result = ignore_not_found(
                remote.client.remove_in(removal, &remote.cred, level.ino, &name, true).await,
            );
            *removed += u64::from(level.results.record(result.about(format::name(&path)))?.is_some());
        }
        path.truncate(level.path_len);
    }
}

/// Removes all entries of a directory except its subdirectories.
async fn remove_files(
    remote: &Remote,
    removal: Removal,
    ino: InodeNo,
    path: &[u8],
    removed: &mut u64,
) -> Result<Level> {
    let mut results = Each::new();
    let mut listing = Listing::new(ino, path);
    let mut directories = Vec::new();
    let unlink = |entry: DirEntry| async move {
        let result = remote.client.remove_in(removal, &remote.cred, ino, &entry.name, false).await;
        ignore_not_found(result).about(format::name(&join(path, &entry.name)))
    };

    while listing.has_more() {
        let mut entries = results.record(listing.next_batch(remote).await)?.unwrap_or_default();
        let subdirectories = entries.extract_if(.., |entry| entry.kind() == Kind::Dir);
        directories
            .extend(subdirectories.map(|entry| (InodeNo(entry.ino), Bytes::copy_from_slice(&entry.name))));

        let mut unlinks = futures::stream::iter(entries).map(unlink).buffer_unordered(AT_ONCE);
        while let Some(result) = unlinks.next().await {
            *removed += u64::from(results.record(result)?.is_some());
        }
    }

    directories.reverse();
    Ok(Level { ino, path_len: path.len(), directories, results })
}

/// An entry that another client has already removed counts as removed.
fn ignore_not_found(result: FsResult<()>) -> FsResult<()> {
    match result {
        Err(error) if error.code == ErrorCode::ErrorNotFound => Ok(()),
        result => result,
    }
}
