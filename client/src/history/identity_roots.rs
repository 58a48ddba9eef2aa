//! Gives restored directories the identities that were confined to the removed ones, and keeps restored files
//! out of the roots of other identities.

use super::{History, Restored};
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::{Attr, ErrorCode, TakePlace, TreeQuery, tree_change};
use dfs_proto::{FsError, FsResult, InodeNo};
use std::collections::{BTreeMap, BTreeSet};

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

/// The part of an inode's number that views keep.
const fn lower_half(ino: u64) -> u64 {
    ino << 32
}

/// The directories to which identities are confined, or may be after the restore.
#[derive(Clone)]
pub(super) struct RootSet(BTreeSet<u64>);

impl RootSet {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, dir: u64) -> bool {
        self.0.contains(&lower_half(dir))
    }
}

/// The roots of identities before the restore.
struct Known {
    /// The [`lower_half`] of each.
    awaited: BTreeSet<u64>,
    /// Each with the directories whose place it has taken.
    occupied: BTreeMap<u64, Vec<u64>>,
    /// Both kinds, and the directories into which they are restored.
    all: RootSet,
}

pub(super) struct IdentityRoots<'c> {
    history: History<'c>,
    /// None: the masters were not asked yet.
    known: Option<Known>,
}

impl<'c> IdentityRoots<'c> {
    pub const fn new(history: History<'c>) -> Self {
        Self { history, known: None }
    }

    /// `source`: any inode that is being restored.
    async fn known(&mut self, source: u64) -> FsResult<&mut Known> {
        let known = if let Some(known) = self.known.take() {
            known
        } else {
            let query = TreeQuery { ino: InodeNo::ROOT.get(), source, ..TreeQuery::default() };
            let report = self.history.ask(Topic::IdentityRoots, query).await?.unwrap_or_default();
            let occupied =
                report.occupied_roots.iter().flat_map(|root| root.former.iter().copied().chain([root.ino]));
            let all = occupied.chain(report.awaited_roots.iter().copied()).map(lower_half).collect();
            Known {
                all: RootSet(all),
                awaited: report.awaited_roots.into_iter().map(lower_half).collect(),
                occupied: report.occupied_roots.into_iter().map(|root| (root.ino, root.former)).collect(),
            }
        };
        Ok(self.known.insert(known))
    }

    /// `source`: any inode that is being restored.
    pub async fn all(&mut self, source: u64) -> FsResult<&RootSet> {
        Ok(&self.known(source).await?.all)
    }

    /// Whether identities are confined to the directory `live`. `source`: any inode that is being restored.
    pub async fn is_occupied(&mut self, source: u64, live: u64) -> FsResult<bool> {
        Ok(self.known(source).await?.occupied.contains_key(&live))
    }

    /// Fails if files of the directory `source` would reach the identities of another directory, `live`.
    pub async fn check_vacant(&mut self, source: u64, live: u64) -> FsResult<()> {
        let Some(former) = self.known(source).await?.occupied.get(&live) else { return Ok(()) };
        if former.iter().chain([&live]).any(|dir| lower_half(*dir) == lower_half(source)) {
            return Ok(());
        }

        let text = "a directory with an identity of its own has this name now: \
                    rename that first, or restore to another path";
        Err(FsError::new(ErrorCode::ErrorExists, text))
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
        if origin == Origin::Found {
            self.check_vacant(source.ino, live.ino).await?;
        }

        let known = self.known(source.ino).await?;
        if known.all.contains(source.ino) {
            known.all.0.insert(lower_half(live.ino));
        }
        if !known.awaited.contains(&lower_half(source.ino)) {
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
