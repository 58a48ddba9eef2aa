//! Path resolution at the master, in one query, for callers that have no kernel to walk paths for them.

use crate::vfs::{Client, entry};
use bytes::Bytes;
use dfs_proto::v1::resolve_path::Follow;
use dfs_proto::v1::{self, Attr, Cred, ErrorCode, query};
use dfs_proto::{FsError, FsResult, limits};

impl Client {
    /// Resolves an absolute path with the permissions of this process's user. Symlinks are not followed.
    ///
    /// # Errors
    /// ErrorNotFound, ErrorNotDir, ErrorAccess, ErrorNameTooLong, and the session's.
    pub async fn resolve(&self, path: &[u8]) -> FsResult<Attr> {
        self.resolve_as(&process_cred(), path).await
    }

    /// As [`Client::resolve`], with the permissions of `cred`.
    ///
    /// # Errors
    /// As [`Client::resolve`].
    pub async fn resolve_as(&self, cred: &Cred, path: &[u8]) -> FsResult<Attr> {
        self.resolve_following(cred, path, Follow::None).await
    }

    pub(crate) async fn resolve_following(&self, cred: &Cred, path: &[u8], follow: Follow) -> FsResult<Attr> {
        if path.len() > limits::PATH_MAX {
            return Err(FsError::new(ErrorCode::ErrorNameTooLong, format!("a path of {} bytes", path.len())));
        }
        let ticket = self.inner.cache.ticket();
        let response = self.inner.session.ask(cred, path_query(path, follow)).await;
        let attr = response.result.and_then(entry)?;
        self.inner.cache.put_attr(&ticket.at(response.seen), &attr);
        Ok(self.inner.overlaid(attr))
    }
}

pub(super) fn path_query(path: &[u8], follow: Follow) -> query::Op {
    query::Op::ResolvePath(v1::ResolvePath { path: Bytes::copy_from_slice(path), follow: follow.into() })
}

/// The credential of this process.
#[must_use]
pub fn process_cred() -> Cred {
    // SAFETY: these two cannot fail and touch no memory.
    let (uid, gid) = unsafe { (libc::geteuid(), libc::getegid()) };
    let mut groups = vec![0; limits::GROUPS_MAX];
    // SAFETY: the pointer and the length describe `groups`, which outlives the call.
    let count = unsafe { libc::getgroups(groups.len().try_into().expect("65536 fits"), groups.as_mut_ptr()) };
    groups.truncate(usize::try_from(count).unwrap_or(0));
    Cred { uid, gid, groups }
}
