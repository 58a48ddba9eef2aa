//! The file behind a link.

use crate::console::outer_snapshots;
use crate::files::found;
use dfs_client::{ErrorCode, FileSystem, FsResult, Inode};
use schemars::JsonSchema;
use serde::Serialize;

/// Why a link serves nothing at the moment.
#[derive(Clone, Copy, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum LinkProblem {
    Missing,
    Replaced,
    Denied,
}

pub enum Target {
    File(Box<Inode>),
    Problem(LinkProblem),
}

/// Inode numbers are never used again. The handle keeps to the inode, whatever happens to the name next.
pub async fn find(fs: &FileSystem, path: &[u8], ino: Option<u64>) -> FsResult<Target> {
    let open = async {
        let inode = outer_snapshots::resolve(fs, path).await?;
        if !inode.is_file() || ino.is_some_and(|ino| ino != inode.attr().ino) {
            return Ok(Target::Problem(LinkProblem::Replaced));
        }
        inode.read().await?;
        Ok(Target::File(Box::new(inode)))
    };

    match found(open.await) {
        Err(error) if error.code == ErrorCode::ErrorAccess => Ok(Target::Problem(LinkProblem::Denied)),
        result => Ok(result?.unwrap_or(Target::Problem(LinkProblem::Missing))),
    }
}
