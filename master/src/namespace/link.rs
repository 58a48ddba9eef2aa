//! The session link: ties a request to its session and stream, and gives its credentials and open modes.

use super::opens::Access;
use super::state::Namespace;
use crate::chunks::write_quorum;
use dfs_proto::v1::{Cred, ErrorCode};
use dfs_proto::{FsError, InodeNo, SessionId};
use std::sync::Arc;
use tokio::sync::watch;

/// The credentials of a request. If the client sent none, they are those of user `nobody`, never root's.
pub fn cred(cred: Option<Cred>, rights: Rights) -> Cred {
    let cred = cred.unwrap_or_else(Cred::nobody);
    if rights == Rights::RootIsNobody { cred.squashed() } else { cred }
}

/// What the session has opened an inode for.
pub fn opened(link: &SessionLink, ino: u64) -> Result<Access, FsError> {
    link.namespace.tables().opens.access(link.session, InodeNo(ino)).ok_or_else(|| not_opened(ino))
}

pub fn not_opened(ino: u64) -> FsError {
    FsError::new(ErrorCode::ErrorAccess, format!("this session has not opened inode {ino} for that"))
}

/// A request's session and stream. Dropping the stream's last reference detaches the session.
pub struct SessionLink {
    pub namespace: Arc<Namespace>,
    pub session: SessionId,
    pub generation: u64,
    pub(crate) replaced: watch::Receiver<u64>,
    /// Orders the session's asynchronous metadata operations: each holds it until it is queued for the log.
    pub async_order: Arc<tokio::sync::Mutex<()>>,
    pub quorum_retries: write_quorum::Retries,
}

impl SessionLink {
    pub fn new(
        namespace: Arc<Namespace>,
        session: SessionId,
        generation: u64,
        replaced: watch::Receiver<u64>,
    ) -> Self {
        Self {
            namespace,
            session,
            generation,
            replaced,
            async_order: Arc::default(),
            quorum_retries: Default::default(),
        }
    }
}

impl Drop for SessionLink {
    fn drop(&mut self) {
        self.namespace.tables().detach(self.session, self.generation);
    }
}

/// How a client's credentials are treated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rights {
    /// They are taken as sent.
    AsSaid,
    /// Root is mapped to `nobody` (`root_squash`).
    RootIsNobody,
}
