//! The write buffer: takes in data and attribute changes within the memory limit, and drops them.

use super::Core;
use crate::data::write::Waiter;
use crate::data::write::attrs::{AttrSet, PendingAttrs};
use crate::data::write::extents::payload::{Payload, Preceding};
use crate::data::write::inode::{Committing, Inode, Record};
use dfs_proto::error::ErrorCode;
use dfs_proto::limits::{FILE_SIZE_MAX, RECORD_MAX};
use dfs_proto::v1::{Cred, Timestamp};
use dfs_proto::{FsError, FsResult, InodeNo};
use std::time::Duration;

impl Core {
    /// Buffers data. None: the buffer is full.
    pub fn write<'a>(
        &mut self,
        ino: InodeNo,
        offset: u64,
        data: impl Into<Payload<'a>>,
        mtime: Timestamp,
        now: Duration,
    ) -> Option<FsResult<()>> {
        let data = data.into();
        let len = data.size();
        if offset.checked_add(len).is_none_or(|end| end > FILE_SIZE_MAX) {
            return Some(Err(ErrorCode::ErrorFileTooBig.into()));
        }
        if let Some(error) = self.take_error_to_write(ino, now) {
            return Some(Err(error));
        }
        if len == 0 {
            return Some(Ok(()));
        }
        if self.is_too_full_for(len) {
            self.write_back_all(true, now);
            return None;
        }

        self.buffer(ino, offset, data, mtime, now);
        Some(Ok(()))
    }

    fn is_too_full_for(&self, len: u64) -> bool {
        self.used > 0 && self.used + len > self.settings.memory
    }

    /// Prepares the copy of a large write. None: a copy would be wasted.
    pub fn preceding(&mut self, ino: InodeNo, offset: u64, len: usize) -> Option<Preceding> {
        if self.is_too_full_for(len as u64) {
            return None;
        }
        match self.inodes.get_mut(&ino) {
            Some(inode) => inode.extents.preceding(offset),
            None => Some(Preceding::default()),
        }
    }

    /// Buffers data, even if the buffer is full.
    pub(crate) fn buffer<'a>(
        &mut self,
        ino: InodeNo,
        offset: u64,
        data: impl Into<Payload<'a>>,
        mtime: Timestamp,
        now: Duration,
    ) {
        self.change_count += 1;
        let number = self.change_count;
        let inode = self.inode(ino, now);
        if inode.is_clean() {
            inode.progress_at = now;
        }
        inode.stamp.write = number;
        inode.mtime = mtime;
        inode.forget_set_mtime();

        let before = inode.extents.unsent();
        inode.extents.write(offset, data, now);
        // Cannot underflow: the whole written range is unsent now.
        let added = inode.extents.unsent() - before;
        inode.cut_full();

        let has_queued_runs = !inode.queued.is_empty();
        self.used += added;
        self.bytes_since_write_back += added;

        let is_filling_up = self.used > self.settings.memory / 4;
        let has_enough_new_data = self.bytes_since_write_back >= self.settings.memory / 8;
        if is_filling_up && has_enough_new_data {
            self.write_back_all(false, now);
        } else if has_queued_runs {
            self.enqueue(ino);
            self.dispatch(now);
        }
    }

    /// Sends an inode's unsent pieces, if together they would fill a record. It requests no commit.
    pub fn send_pieces(&mut self, ino: InodeNo, now: Duration) {
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        if inode.extents.unsent() >= RECORD_MAX as u64 {
            inode.cut_all();
            self.enqueue(ino);
            self.dispatch(now);
        }
    }

    /// Starts write-back of all inodes to free memory. `cut`: include data that does not fill a run.
    fn write_back_all(&mut self, cut: bool, now: Duration) {
        self.bytes_since_write_back = 0;
        let inos: Vec<InodeNo> = self.inodes.keys().copied().collect();
        for ino in inos {
            self.start_write_back(ino, cut, now);
        }
        self.dispatch(now);
    }

    /// The next commit of the inode clears suid, sgid and capabilities.
    pub fn kill_priv(&mut self, ino: InodeNo, writer: &Cred, now: Duration) {
        let inode = self.inode(ino, now);
        inode.kill_priv = Some(writer.clone());
        if let Some(attrs) = &mut inode.attrs {
            attrs.set.kill_priv();
        }
    }

    /// Handles the inode's last close. If it is clean, the write that was to clear suid, sgid and
    /// capabilities was abandoned.
    pub fn keep_priv(&mut self, ino: InodeNo) {
        if let Some(inode) = self.inodes.get_mut(&ino).filter(|inode| inode.is_clean()) {
            inode.kill_priv = None;
            self.forget_if_done(ino);
        }
    }

    /// Buffers an attribute change, to be committed soon with the data written before it. False: there is no
    /// such data, another user's change is buffered, or a caller waits for the buffered change.
    pub fn set_attrs(
        &mut self,
        ino: InodeNo,
        cred: &Cred,
        set: AttrSet,
        ctime: Timestamp,
        now: Duration,
    ) -> bool {
        let Some(inode) = self.inodes.get_mut(&ino).filter(|inode| !inode.is_clean()) else { return false };
        if inode.attrs_unsettled().any(|attrs| attrs.cred != *cred) {
            return false;
        }

        // A waiter for the earlier change would also have to wait for this one and the data in between, and
        // could starve.
        let run = inode.attrs.as_ref().map(|attrs| attrs.run);
        if run.is_some_and(|run| inode.waiters.iter().any(|(target, _)| *target >= run)) {
            return false;
        }

        // Data written so far is ordered before the change.
        inode.cut_all();
        inode.last_run.0 += 1;
        self.change_count += 1;
        inode.stamp.attrs = self.change_count;

        let attrs = PendingAttrs { run: inode.last_run, cred: cred.clone(), set, ctime };
        match inode.attrs.take() {
            Some(before) => inode.set(before, Some(attrs)),
            None => inode.set(attrs, None),
        }
        self.enqueue(ino);
        self.add_to_batch(ino, now);
        true
    }

    /// Discards the data of an inode that is gone.
    pub fn discard(&mut self, ino: InodeNo, now: Duration) {
        self.policies.pop(&ino);
        if let Some(mut inode) = self.drop_bytes(ino) {
            let names = inode.waiters.extract_if(.., |(_, waiter)| matches!(waiter, Waiter::Change(_)));
            let names = names.collect();
            let text = "earlier buffered writes were discarded";
            self.wake_all(ino, names, &Err(FsError::new(ErrorCode::ErrorIo, text)));
            self.wake_all(ino, inode.waiters, &Ok(inode.attr));
        }
        self.dispatch(now);
    }

    /// Removes an inode with its data in memory and in open chunks. A prepared commit stays: the masters must
    /// receive its outcome, and if it is durable its data is not lost.
    pub(super) fn drop_bytes(&mut self, ino: InodeNo) -> Option<Inode> {
        let mut inode = self.inodes.remove(&ino)?;
        self.recovered.remove(&ino);
        self.used -= inode.extents.unsent() + inode.queued_bytes;
        if let Some(pool) = self.pools.get_mut(&inode.policy) {
            pool.queued -= inode.counted_bytes;
        }

        let undecided = inode.is_undecided();
        let mut committing = inode.committing.take();
        let records = committing.as_mut().map_or_else(Vec::new, Committing::drop_bytes);
        self.drop_records(inode.sent.drain(..).chain(records).collect());

        if undecided {
            let prepared = inode.prepared.take();
            let rest = inode.without_bytes(committing, prepared);
            let lost = rest.prepared.as_ref().is_some_and(|prepared| prepared.records.is_empty());
            self.inodes.insert(ino, rest);
            if lost {
                self.batch.insert(ino);
            }
        }
        Some(inode)
    }

    /// Frees records that are no longer needed.
    pub(super) fn drop_records(&mut self, records: Vec<Record>) {
        for record in records {
            self.used -= record.len();
            self.release(&record);
        }
    }
}
