//! The authors of snapshots and schedules. A confined identity may act as root, so the uid is not enough.

use super::{former_roots, scope};
use crate::context::{ApplyContext, Caller};
use crate::kv::Tx;
use crate::rows::{OpResult, refused};
use dfs_proto::InodeNo;
use dfs_proto::v1::{self, ErrorCode, SnapshotRow};
use std::io;

/// Who has taken a snapshot, or set a schedule.
#[derive(Clone, Copy)]
pub struct Author {
    pub uid: u32,
    /// The directory that its identity is confined to. 0: none, or unknown because it was below level 7.
    pub scope: u64,
}

impl Author {
    #[must_use]
    pub fn of(row: &SnapshotRow) -> Self {
        Self { uid: row.uid, scope: row.scope }
    }

    pub(crate) fn calling(s: &ApplyContext<'_>, by: &Caller<'_>) -> Self {
        let is_confined = s.contains_tenants() && by.root != InodeNo::ROOT;
        Self { uid: by.cred.uid, scope: if is_confined { by.root.get() } else { 0 } }
    }

    /// The owner of `/` runs a cluster without being root.
    fn is_operator(self, tx: &Tx<'_>) -> io::Result<bool> {
        Ok(self.uid == 0 || tx.find_inode(InodeNo::ROOT)?.is_some_and(|root| root.attr.uid == self.uid))
    }

    pub(crate) fn is_admin(self, tx: &Tx<'_>) -> io::Result<bool> {
        Ok(self.scope == 0 && self.is_operator(tx)?)
    }

    /// Whether its work binds an identity that is confined to `root`, whichever user that acts as.
    ///
    /// # Errors
    /// The store's.
    pub fn outranks(self, tx: &Tx<'_>, root: u64) -> io::Result<bool> {
        if root == 0 || root == self.scope || !self.is_operator(tx)? {
            return Ok(false);
        }
        if former_roots::of(tx, InodeNo(root))?.contains(&self.scope) {
            return Ok(false);
        }

        let Some(own_root) = tx.find_inode(InodeNo(self.scope))? else { return Ok(true) };
        Ok(!scope::contains(tx, &v1::Scope { root, user: None }, &own_root)?)
    }

    /// Refuses a caller whom it outranks.
    pub(crate) fn admit(self, s: &ApplyContext<'_>, by: &Caller<'_>, what: &str) -> OpResult<()> {
        if self.outranks(&s.tx, Self::calling(s, by).scope)? {
            return refused(ErrorCode::ErrorNotPermitted, format!("this {what} belongs to an admin"));
        }
        Ok(())
    }
}
