//! Buffered data during and after an outage (I19): callers time out, and the data stays.
//!
//! This file is the interface to the VFS layer, which decides what becomes of data whose lease was lost
//! (`vfs/recovery/`). `core/timeouts.rs` and `core/rewrite.rs` have the transitions.

pub(crate) use super::core::rewrite::{Buffered, Pieces, PreparedOutcome, Rewrite};
pub(crate) use super::driver::{OutageHooks, Wait};

use super::errors::DataResult;
use crate::data::DataPlane;
use dfs_proto::{FsError, FsResult, InodeNo};
use std::sync::Weak;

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
    pub(crate) async fn drain(&self, ino: InodeNo, wait: Wait) -> DataResult<()> {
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
