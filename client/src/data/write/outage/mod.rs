//! Buffered data during and after an outage (I19): callers time out, and the data stays.
//!
//! `timeouts.rs` and `rewrite.rs` extend the state machine. This file is the interface to the VFS layer,
//! which decides what becomes of data whose lease was lost (`vfs/recovery/`).

mod rewrite;
mod timeouts;

pub(crate) use rewrite::{Buffered, Pieces, Rewrite};

use crate::data::DataPlane;
use dfs_proto::{FsError, FsResult, InodeNo, v1};
use std::sync::Weak;
use tokio::sync::oneshot;

/// What the write path needs from the VFS layer in an outage. It is called without any lock.
pub(crate) trait OutageHooks: Send + Sync {
    /// Whether the masters have been silent for a whole operation time-out.
    fn is_cut_off(&self) -> bool;

    /// Starts saving a file's conflicting data, which the caller then sends.
    fn begin_save(&self, ino: InodeNo, cause: &FsError) -> oneshot::Sender<Pieces>;
}

/// How long a caller waits for stalled data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    UntilTimeout,
    Forever,
}

/// The state of an inode's prepared commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PreparedOutcome {
    NotPrepared,
    /// A daemon's or the master's response is outstanding.
    Pending,
    Known(v1::Confirmed),
}

impl DataPlane {
    pub(crate) fn set_outage_hooks(&self, hooks: Weak<dyn OutageHooks>) {
        self.writer.outage_hooks.get_or_init(|| hooks);
    }

    /// As [`DataPlane::try_write`], for data that belongs at the end of the file, wherever that is.
    pub(crate) fn try_append(&self, ino: InodeNo, offset: u64, data: &[u8]) -> Option<FsResult<()>> {
        self.writer.try_append(ino, offset, data)
    }

    /// Waits until the data written so far is committed or has failed. A write-back error stays pending for
    /// the writer, so the only error is a time-out.
    pub(crate) async fn drain(&self, ino: InodeNo, wait: Wait) -> FsResult<()> {
        self.writer.drain(ino, wait).await
    }

    /// Saves an inode's buffered data as conflicting, drops it, and reports the error to its writers.
    pub(crate) fn reject(&self, ino: InodeNo, error: &FsError) {
        self.writer.save_conflicting(ino, error, |core, now| {
            let pieces = core.read(ino, 0, usize::MAX);
            core.fail_inode(ino, error, now);
            core.dispatch(now);
            pieces
        });
    }

    /// Marks an inode's buffered data as recovered, until all of it is committed or dropped.
    pub(crate) fn mark_recovered(&self, ino: InodeNo) {
        self.writer.with(|core, _| {
            if core.inodes.contains_key(&ino) {
                core.recovered.insert(ino);
            }
        });
    }

    pub(crate) fn is_recovered(&self, ino: InodeNo) -> bool {
        self.writer.with(|core, _| core.recovered.contains(&ino))
    }

    /// Reports an error to the writers of an inode with buffered data, which stays.
    pub(crate) fn report(&self, ino: InodeNo, error: &FsError) {
        self.writer.with(|core, _| {
            core.failures.record(ino, error);
            core.report_error(ino, error);
        });
    }

    pub(crate) fn last_failure(&self, ino: InodeNo) -> Option<(u64, FsError)> {
        self.writer.with(|core, _| core.failures.last(ino))
    }

    /// The inodes with changes that are not durable, and how many bytes each has buffered.
    pub(crate) fn unstored(&self) -> Vec<(InodeNo, u64)> {
        self.writer.with(|core, _| {
            let unstored = core.inodes.iter().filter(|(_, inode)| !inode.is_durable());
            unstored.map(|(ino, inode)| (*ino, inode.held_bytes())).collect()
        })
    }

    /// Whether the inode's data waits for a chunk because the daemons are full, not because they are away.
    pub(crate) fn waits_for_space(&self, ino: InodeNo) -> bool {
        self.writer.with(|core, _| core.waits_for_space(ino))
    }

    pub(crate) fn prepared_outcome(&self, ino: InodeNo) -> PreparedOutcome {
        self.writer.with(|core, _| core.prepared_outcome(ino))
    }

    /// What is still buffered, once the masters have decided the inode's prepared commit.
    pub(crate) fn buffered_after_decision(&self, ino: InodeNo) -> Buffered {
        self.forget_layout(ino);
        self.writer.with(|core, _| core.buffered_after_decision(ino))
    }

    /// Replaces an inode's buffered data. Its current commit must not have been sent, and must never be.
    pub(crate) fn rewrite(&self, ino: InodeNo, rewrite: &Rewrite) {
        self.writer.with(|core, now| core.rewrite(ino, rewrite, now));
    }
}
