//! Asynchronous resizing: truncation to zero, and growth by ftruncate or fallocate, under the file's write
//! lease.
//!
//! Growth commutes with buffered writes, which all lie below the new size. But a resize must not overlap a
//! commit of the file, or the client could not predict the version. So it needs a moment without one, and
//! later commits wait for its answer.
//!
//! A truncation waits for the leader while a new name is unanswered, because the program may just have copied
//! the file.

use crate::vfs::ClientState;
use dfs_proto::limits::FILE_SIZE_MAX;
use dfs_proto::v1::{self, Attr, Cred, Kind, mutation};
use dfs_proto::{FsResult, InodeNo};

/// The unit of `Attr::blocks`.
const SECTOR: u64 = 512;
/// The leader may truncate a larger file in several steps, and the session's later operations would wait for
/// them all.
const EMPTIED_MAX: u64 = 16 << 20;

/// The new size and the allocated blocks that it adds, if they are predictable. `file` includes the buffered
/// writes.
fn outcome(change: &mutation::Op, file: &Attr) -> Option<(u64, u64)> {
    match *change {
        mutation::Op::SetAttr(
            set @ v1::SetAttr { ino, size: Some(size), by_handle, kill_priv, mtime_now, .. },
        ) => {
            let plain = v1::SetAttr {
                ino,
                size: Some(size),
                by_handle,
                kill_priv,
                mtime_now,
                ..v1::SetAttr::default()
            };
            let grows = size > file.size;
            let empties = size == 0 && file.size <= EMPTIED_MAX;
            (set == plain && (grows || empties)).then_some((size, 0))
        }
        mutation::Op::Fallocate(v1::Fallocate {
            offset,
            length,
            keep_size: false,
            punch_hole: false,
            zero_range: false,
            ..
        }) => {
            // Without holes and preallocated blocks, the file stays fully allocated.
            let size = offset.checked_add(length)?;
            let is_full = file.blocks == file.size.div_ceil(SECTOR);
            (is_full && offset <= file.size && size > file.size)
                .then(|| (size, size.div_ceil(SECTOR) - file.blocks))
        }
        _ => None,
    }
}

impl ClientState {
    /// Opens a write-leased file for writing without a round trip, and returns its attributes. None: ask the
    /// master.
    pub(in crate::vfs) fn open_async(&self, cred: &Cred, open: v1::Open) -> Option<Attr> {
        let (mut order, cred) = self.begin_async(cred).ok()?;
        let attr = self.clean_leased_attr(InodeNo(open.ino)).ok()?;
        let file = self.cache.with_acls(attr);
        let is_allowed = file.lets_write(&cred) && (!open.read || file.lets_read(&cred)) && !open.exec;

        self.check_reachable(&mut order, &attr).ok()?;
        (is_allowed && self.session.open_async(&cred, open)).then_some(attr)
    }

    /// Resizes a file that the caller may write, if possible without waiting for the Raft log. None: only the
    /// master can decide the outcome.
    pub(in crate::vfs) async fn resize(
        &self,
        cred: &Cred,
        ino: InodeNo,
        change: &mutation::Op,
    ) -> FsResult<Option<Attr>> {
        let is_candidate = self.allows_async()
            && self.files.is_written(ino)
// A wait for the lease could deadlock: the kernel writes no mapped pages back while it truncates.
&& self.session.leases().may_write(ino)
            && self.cache.last_attr(ino).is_some_and(|attr| outcome(change, &self.overlaid(attr)).is_some());

        let mut resized = None;
        if is_candidate {
            resized = self.resize_async(cred, ino, change);
            if resized.is_none() && self.data.dirty(ino).is_some() {
                self.flush_if_dirty(ino).await?;
                resized = self.resize_async(cred, ino, change);
            }
        }

        Ok(resized.map(|attr| self.overlaid(attr)))
    }

    fn resize_async(&self, cred: &Cred, ino: InodeNo, change: &mutation::Op) -> Option<Attr> {
        self.files.state(ino).filter(|file| !file.is_near_quota())?;
        // A commit that begins from here on waits for this lock (`commit_observer.rs`).
        let mut order = self.async_meta.order();
        // A replay would take the resize for another client's change if it came before the data.
        if self.has_journaled_data(ino) {
            return None;
        }

        let now = self.time_after(&[&self.overlaid(self.cache.attr(ino)?.0)]);
        if !self.data.touch_between_commits(ino, now) {
            return None;
        }

        let (mut attr, _) = self.cache.attr(ino)?;
        let shown = self.overlaid(attr);
        let (size, blocks) = outcome(change, &shown)?;
        let is_plain =
            attr.kind() == Kind::File && attr.flags == 0 && !attr.is_privileged() && size <= FILE_SIZE_MAX;
        let cuts_buffered_data = size == 0 && self.data.dirty(ino).is_some();
        if !is_plain || cuts_buffered_data || !self.may_charge(&shown, size.saturating_sub(shown.size)) {
            return None;
        }

        self.submit_async(
            &mut order,
            cred,
            change.clone(),
            v1::Behind { made: Some(now), ..v1::Behind::default() },
            &attr,
            false,
        )
        .ok()?;

        // The block count includes the estimate for buffered writes until their commit replaces it.
        attr.size = size;
        attr.blocks = if size == 0 { 0 } else { shown.blocks + blocks };
        attr.modified(now);
        self.session.leases().resized(ino, attr.version);
        self.cache.apply_local(&attr);
        self.data.forget_layout(ino);
        Some(attr)
    }
}
