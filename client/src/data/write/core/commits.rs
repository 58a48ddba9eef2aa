//! Commits: builds an inode's next one, and handles the master's response.

use super::Core;
use crate::data::encrypt::PLAINTEXT_BASE;
use crate::data::write::chunk_pool::OpenChunk;
use crate::data::write::commit::prepared::{Fate, Prepared, PreparedSlices};
use crate::data::write::commit::{COMMIT_RECORDS, KEEP_MAX};
use crate::data::write::inode::{Committing, Record};
use crate::data::write::{Action, CommitId, commit};
use dfs_proto::error::ErrorCode;
use dfs_proto::v1::{self, Attr, Cred};
use dfs_proto::{ChunkId, FsError, FsResult, InodeNo, SessionId};
use std::collections::BTreeSet;
use std::time::Duration;

impl Core {
    /// Commits an inode's oldest records if they are requested and synced, and buffered attributes once no
    /// earlier data is left. Does nothing while another commit of the inode is in flight.
    pub(super) fn try_commit(&mut self, ino: InodeNo, now: Duration) {
        self.commit(ino, false, now);
    }

    /// The same. `may_prepare`: records that are not synced yet may go in a prepared commit.
    pub(super) fn commit(&mut self, ino: InodeNo, may_prepare: bool, now: Duration) {
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        if inode.committing.is_some() || !inode.may_confirm() {
            return;
        }

        let mut synced_count = 0;
        if inode.sent.front().is_some_and(|record| record.run <= inode.target) {
            let chunks = &self.chunks;
            let synced = |record: &Record| {
                chunks.get(&record.chunk).is_some_and(|chunk| chunk.synced >= record.record_end)
            };
            synced_count = inode.sent.iter().take(COMMIT_RECORDS).take_while(|record| synced(record)).count();
        }

        let prepared_count =
            if may_prepare && synced_count == 0 { inode.preparable(&self.chunks) } else { 0 };
        let records: Vec<Record> = inode.sent.drain(..synced_count.max(prepared_count)).collect();
        let attrs = if inode.attrs_are_next() { inode.attrs.take() } else { None };
        let only_confirms = records.is_empty() && attrs.is_none();
        if only_confirms && !inode.must_confirm(now) {
            return;
        }

        self.next_id += 1;
        let id = CommitId(self.next_id);
        // A commit that only confirms changes nothing else.
        let writer = if only_confirms { None } else { inode.kill_priv.take() };
        let written = (!records.is_empty()).then_some(inode.mtime);
        let set_at = attrs.as_ref().map(|attrs| attrs.ctime);
        let is_encrypted =
            |chunk| self.encrypts && self.chunks.get(&chunk).is_some_and(OpenChunk::is_encrypted);
        let slices = commit::slices_in(&records, is_encrypted);
        let confirmed = inode.prepared.as_ref().filter(|before| before.ahead.fate == Fate::Stored);
        let mut made = confirmed.map_or_else(Vec::new, |before| before.ahead.slices.clone());

        let ahead = if prepared_count > 0 {
            Some(PreparedSlices { slices: slices.clone(), fate: Fate::Awaited })
        } else {
            made.extend(&slices);
            None
        };

        debug_assert!(records.len() <= COMMIT_RECORDS, "the slices fit into one commit");
        let commit = v1::Commit {
            merges_mtime: false,
            ino: ino.get(),
            slices,
            mtime: Some(inode.mtime),
            kill_priv: writer.is_some(),
            writer: writer.clone(),
            set: attrs.as_ref().map(|attrs| attrs.set.change()),
            ctime: written.into_iter().chain(set_at).max_by_key(|time| (time.seconds, time.nanos)),
            prepare: ahead.is_some(),
            confirms: inode.prepared.as_ref().map(|before| before.ahead.outcome()),
        };

        let cred = attrs.as_ref().map_or_else(Cred::default, |attrs| attrs.cred.clone());
        let last_for = inode.last_for();
        inode.committing = Some(Committing { id, kill_priv: writer, records, attrs, ahead });
        inode.progress_at = inode.progress_at.max(now);
        self.actions.push(Action::Commit { ino, id, cred, commit, last_for, made });
    }

    /// Handles the master's response to a commit in this session.
    pub fn committed(
        &mut self,
        (ino, id): (InodeNo, CommitId),
        session: SessionId,
        result: FsResult<Option<Attr>>,
        now: Duration,
    ) {
        self.health.commit_ended(result.is_ok(), now);
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        let Some(commit) = inode.committing.take_if(|commit| commit.id == id) else { return };

        match result {
            Ok(attr) => {
                inode.attr = attr;
                inode.progress_at = now;
                if let Some(before) = inode.prepared.take() {
                    self.remove_committed(ino, before.records);
                }
                match commit.ahead {
                    Some(ahead) => self.prepared(ino, commit.records, ahead, session, now),
                    None => self.remove_committed(ino, commit.records),
                }

                self.wake_satisfied(ino);
                self.try_commit(ino, now);
                self.forget_if_done(ino);
            }
            Err(error)
                if matches!(error.code, ErrorCode::ErrorStaleEpoch | ErrorCode::ErrorSessionExpired) =>
            {
                // The response does not say which chunk was fenced, so abandon all chunks that the commit
                // named.
                let chunks: BTreeSet<ChunkId> = commit.records.iter().map(|record| record.chunk).collect();
                let request_seal = error.code == ErrorCode::ErrorStaleEpoch;

                // If the lease was lost, the next commit starts with a recovery (`vfs/recovery/`).
                self.restore_commit(ino, commit);
                for chunk in chunks {
                    self.abandon_chunk(chunk, &[], &error, request_seal, now);
                }
                self.resume(ino, now);
            }
            // The data is still being stored, and an ordinary commit follows when it is synced.
            Err(error) if commit.ahead.is_some() && error.code != ErrorCode::ErrorConflict => {
                tracing::debug!(%ino, %error, "a commit could not be prepared");
                // The prepare may have succeeded with only its response lost, so it must be dropped.
                inode.prepared.get_or_insert_with(|| Prepared::lost(session, now));
                self.restore_commit(ino, commit);
                self.resume(ino, now);
            }
            // A confirmation failed. Either the file or session is gone with its prepared commit, or it is
            // retried later.
            Err(error) if commit.records.is_empty() && commit.attrs.is_none() => {
                if matches!(error.code, ErrorCode::ErrorStale | ErrorCode::ErrorConflict) {
                    let before = inode.prepared.take().map_or_else(Vec::new, |before| before.records);
                    self.remove_committed(ino, before);
                } else {
                    if inode.tells() {
                        self.report_error(ino, &error);
                    }
                    self.batch.insert(ino);
                }

                self.wake_satisfied(ino);
                self.forget_if_done(ino);
            }
            // None of this data may be committed. The driver has taken a copy to save.
            Err(error) if error.code == ErrorCode::ErrorConflict => {
                self.drop_records(commit.records);
                self.fail_inode(ino, &FsError { code: ErrorCode::ErrorIo, ..error }, now);
            }
            Err(error) if commit.attrs.is_some() => {
                // The attributes may be the cause, so retry the data without them.
                self.report_error(ino, &error);
                self.restore_commit(ino, Committing { attrs: None, ..commit });
                self.resume(ino, now);
                self.forget_if_done(ino);
            }
            Err(error) => {
                self.drop_records(commit.records);
                self.fail_inode(ino, &error, now);
            }
        }

        self.dispatch(now);
    }

    /// Removes an inode's committed records.
    pub(super) fn remove_committed(&mut self, ino: InodeNo, records: Vec<Record>) {
        if let Some(inode) = self.inodes.get_mut(&ino) {
            for record in &records {
                inode.extents.take(record.run, record.offset, record.file_end());
            }
        }
        for record in records {
            self.free_committed(record);
        }
    }

    /// Frees the memory of a committed record.
    fn free_committed(&mut self, record: Record) {
        self.used -= record.len();
        if let Some(chunk) = self.chunks.get(&record.chunk)
            && let Some(pool) = self.pools.get_mut(&chunk.policy)
        {
            pool.failures = 0;
            pool.class_full_at = None;
        }

        let cache_base = match self.chunks.get(&record.chunk) {
            Some(chunk) => Some(if chunk.is_encrypted() { PLAINTEXT_BASE } else { 0 }),
            // The chunk was abandoned, so its kind is no longer known.
            None => (!self.encrypts).then_some(0),
        };

        self.release(&record);
        // A long encrypted record may continue an envelope, and is then read at another offset.
        if let Some(base) = cache_base
            && (base == 0 || record.bytes.len() <= KEEP_MAX)
        {
            self.actions.push(Action::Keep {
                chunk: record.chunk,
                offset: base + record.chunk_offset,
                bytes: record.bytes,
            });
        }
    }
}
