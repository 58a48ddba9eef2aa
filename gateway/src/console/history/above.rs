//! A folder as it is in the snapshots of the folders above it.

use crate::console::outer_snapshots::{self, descend, names_of};
use crate::files::join;
use crate::sorted_dirs::PARALLEL;
use dfs_client::v1::Snapshot;
use dfs_client::{ErrorCode, FileSystem, FsResult, Inode};
use dfs_proto::tree::SNAPSHOTS_DIR;
use futures::future::try_join_all;

const READ_AND_SEARCH: u32 = 5;

pub struct Enclosing {
    pub snapshot: Snapshot,
    /// The folder of which it was taken. None: that is above the user's root.
    pub folder: Option<Vec<u8>>,
    /// The path of `inode`.
    pub path: Vec<u8>,
    pub inode: Inode,
}

/// The snapshots that have a folder at this path, the newest first.
pub async fn list(fs: &FileSystem, path: &[u8]) -> FsResult<Vec<Enclosing>> {
    let names = names_of(path);
    let mut tops = Vec::new();
    for (snapshot, inode) in fs.snapshots_above().await? {
        let path = outer_snapshots::path_of(&snapshot);
        tops.push((Enclosing { snapshot, folder: None, path, inode }, &names[..]));
    }

    let mut folder = b"/".to_vec();
    for (depth, name) in names.iter().enumerate() {
        let dir = fs.inode(&folder).await?;
        if dir.attr().has_snapshots && dir.permits(READ_AND_SEARCH).await? {
            for (snapshot, inode) in dir.history().await? {
                let path = join(&join(&folder, SNAPSHOTS_DIR), &snapshot.name);
                tops.push((
                    Enclosing { snapshot, folder: Some(folder.clone()), path, inode },
                    &names[depth..],
                ));
            }
        }
        folder = join(&folder, name);
    }

    let mut all = Vec::new();
    while !tops.is_empty() {
        let some = tops.split_off(tops.len().saturating_sub(PARALLEL));
        let found = try_join_all(some.into_iter().map(|(top, names)| follow(top, names))).await?;
        all.extend(found.into_iter().flatten());
    }

    // A later snapshot has higher inode numbers.
    all.sort_by_key(|found| std::cmp::Reverse(found.inode.attr().ino));
    Ok(all)
}

/// None: the snapshot has no folder there that the user can reach.
async fn follow(mut found: Enclosing, names: &[&[u8]]) -> FsResult<Option<Enclosing>> {
    for name in names {
        // Many refusals by the masters would raise an intrusion alert.
        if !is_open(&found.inode).await? {
            return Ok(None);
        }

        let Some(inode) = descend(found.inode, &[name]).await? else { return Ok(None) };
        found = Enclosing { path: join(&found.path, name), inode, ..found };
    }

    if is_open(&found.inode).await? { Ok(Some(found)) } else { Ok(None) }
}

async fn is_open(dir: &Inode) -> FsResult<bool> {
    const SEARCH: u32 = 1;

    match dir.permits(SEARCH).await {
        // The snapshot was deleted meanwhile.
        Err(error) if error.code == ErrorCode::ErrorStale => Ok(false),
        permits => Ok(permits? && dir.is_dir()),
    }
}
