//! Gives restored directories the identities that were confined to the removed ones.

use super::{History, Restored};
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::{Attr, ErrorCode, TakePlace, tree_change};
use dfs_proto::{FsError, FsResult, InodeNo};
use std::collections::BTreeSet;

/// How a restore has come by a live directory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// It was there already.
    Found,
    /// The restore has just created it.
    Created,
    /// The restore has created and filled it.
    Filled,
}

pub(super) struct IdentityRoots<'c> {
    history: History<'c>,
    /// The lower halves of their inode numbers, which views keep. None: the masters were not asked yet.
    awaited: Option<BTreeSet<u64>>,
}

impl<'c> IdentityRoots<'c> {
    pub const fn new(history: History<'c>) -> Self {
        Self { history, awaited: None }
    }

    async fn may_be_awaited(&mut self, source: &Attr) -> FsResult<bool> {
        if self.awaited.is_none() {
            let report = self.history.ask(InodeNo::ROOT, Topic::AwaitedRoots, &[]).await?.unwrap_or_default();
            self.awaited = Some(report.awaited_roots.iter().map(|ino| ino << 32).collect());
        }
        Ok(self.awaited.iter().any(|awaited| awaited.contains(&(source.ino << 32))))
    }

    /// Lets `live` take the place of `source`. If identities stay locked out, the outcome says so.
    ///
    /// # Errors
    /// `ErrorExists`: `live` was found and is in use, so nothing must be restored into it.
    pub async fn pass_on(
        &mut self,
        source: &Attr,
        live: &Attr,
        origin: Origin,
        path: &[u8],
        outcome: &mut Restored,
    ) -> FsResult<()> {
        if !self.may_be_awaited(source).await? {
            return Ok(());
        }

        let History { client, cred } = self.history;
        let take = TakePlace { former: source.ino, is_filled: origin == Origin::Filled };
        let Err(error) = client.change_tree(cred, InodeNo(live.ino), tree_change::Op::TakePlace(take)).await
        else {
            return Ok(());
        };
        if origin == Origin::Found && error.code == ErrorCode::ErrorExists {
            return Err(error);
        }

        let text = format!("its identities stay locked out, so create them again: {}", error.message);
        outcome.record::<()>(path, Err(FsError::new(error.code, text))).map(drop)
    }
}
