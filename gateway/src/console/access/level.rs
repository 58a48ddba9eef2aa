//! Calls that need feature level 7. The leader's answer decides, because a session learns the level late.

use dfs_client::{ErrorCode, FsResult};

/// None: the cluster is below that level.
pub fn if_supported<T>(result: FsResult<T>) -> FsResult<Option<T>> {
    match result {
        Err(error) if error.code == ErrorCode::ErrorNotSupported => Ok(None),
        result => result.map(Some),
    }
}
