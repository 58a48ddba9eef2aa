//! Resending: puts data back in the queue after its commit or its chunk has failed.

use super::Core;
use crate::data::write::inode::{Committing, Record};
use dfs_proto::{ChunkId, InodeNo};
use std::collections::VecDeque;
use std::time::Duration;

impl Core {
    /// Puts the contents of a failed commit back, ahead of everything newer.
    pub(super) fn restore_commit(&mut self, ino: InodeNo, commit: Committing) {
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        let written_since = inode.kill_priv.is_some();
        inode.kill_priv = inode.kill_priv.take().or(commit.kill_priv);

        if let Some(mut attrs) = commit.attrs {
            if written_since {
                attrs.set.kill_priv();
            }
            let later = inode.attrs.take();
            inode.set(attrs, later);
        }

        // Put the records back at the front, so that they are requeued first.
        for record in commit.records.into_iter().rev() {
            if self.chunks.contains_key(&record.chunk) {
                inode.sent.push_front(record);
            } else {
                self.used -= record.len();
                self.used += inode.requeue(&record);
            }
        }
    }

    /// Requeues an inode's records from an abandoned chunk.
    pub(super) fn requeue(&mut self, ino: InodeNo, chunk: ChunkId, now: Duration) {
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        let (failed, sent): (VecDeque<Record>, VecDeque<Record>) =
            inode.sent.drain(..).partition(|record| record.chunk == chunk);
        inode.sent = sent;
        let prepared = inode.chunk_abandoned(chunk);
        if inode.prepared.as_ref().is_some_and(|prepared| prepared.records.is_empty()) {
            // The prepared commit must be dropped even if there is nothing else to commit.
            self.batch.insert(ino);
        }
        self.resend(ino, prepared.into_iter().chain(failed).collect(), now);
    }

    /// Requeues records that were lost with their chunk.
    pub(super) fn resend(&mut self, ino: InodeNo, failed: Vec<Record>, now: Duration) {
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        for record in failed {
            self.used -= record.len();
            self.used += inode.requeue(&record);
        }
        self.resume(ino, now);
    }

    /// Continues the write-back of an inode after some of its data was put back.
    pub(super) fn resume(&mut self, ino: InodeNo, now: Duration) {
        self.enqueue(ino);
        // A flush may now wait for later records whose sync was never requested. Or later records are already
        // synced and were waiting for these, which a newer write may have overwritten entirely.
        self.mark_syncs(ino);
        self.try_commit(ino, now);
        self.wake_satisfied(ino);
    }
}
