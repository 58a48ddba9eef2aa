//! Calls into the core that never wait.

use super::Writer;
use crate::async_meta::ordered_queue::QueuePosition;
use crate::data::write::PoolPolicy;
use crate::data::write::attrs::AttrSet;
use crate::data::write::core::{Core, Dirty};
use crate::data::write::errors::DataError;
use bytes::Bytes;
use dfs_proto::v1::{self, Cred};
use dfs_proto::{FsError, InodeNo};
use rangemap::RangeSet;

impl Writer {
    /// Orders an asynchronous metadata operation after all writes to an inode so far.
    pub(crate) fn follow(&self, ino: InodeNo, place: QueuePosition) {
        let (mut state, now) = self.enter();
        let follows = state.core.follow(ino, place, now);
        if !matches!(follows, Ok(Some(_))) {
            state.followed.push((ino, place, follows.map(|_| None)));
        }
        self.execute_actions(&mut state);
        self.work.notify_one();
    }

    pub(crate) fn start_batch(&self) {
        self.with(Core::start_batch);
    }

    pub(crate) fn send_pieces(&self, ino: InodeNo) {
        self.with(|core, now| core.send_pieces(ino, now));
    }

    pub(crate) fn batch_if_cheap(&self, ino: InodeNo) -> bool {
        self.with(|core, now| core.batch_if_cheap(ino, now))
    }

    pub(crate) fn set_attrs(&self, ino: InodeNo, cred: &Cred, set: AttrSet) -> bool {
        let ctime = self.master.now();
        self.with(|core, now| core.set_attrs(ino, cred, set, ctime, now))
    }

    pub(crate) fn touch_between_commits(&self, ino: InodeNo, mtime: v1::Timestamp) -> bool {
        self.enter().0.core.inodes.get_mut(&ino).is_none_or(|inode| inode.touch_between_commits(mtime))
    }

    /// Makes the time of an inode's buffered writes no earlier than `mtime`.
    pub(crate) fn raise_mtime(&self, ino: InodeNo, mtime: v1::Timestamp) {
        if let Some(inode) = self.lock().core.inodes.get_mut(&ino) {
            inode.mtime = std::cmp::max_by_key(inode.mtime, mtime, v1::Timestamp::key);
        }
    }

    pub(crate) fn buffered_ranges(&self, ino: InodeNo) -> RangeSet<u64> {
        self.lock().core.buffered_ranges(ino)
    }

    pub(crate) fn plain_ranges(&self, ino: InodeNo) -> Option<RangeSet<u64>> {
        self.lock().core.plain_ranges(ino)
    }

    pub(crate) fn kill_priv(&self, ino: InodeNo, writer: &Cred) {
        self.with(|core, now| core.kill_priv(ino, writer, now));
    }

    pub(crate) fn keep_priv(&self, ino: InodeNo) {
        self.lock().core.keep_priv(ino);
    }

    pub(crate) fn set_policy(&self, ino: InodeNo, policy: PoolPolicy) {
        self.lock().core.set_policy(ino, policy);
    }

    /// Keeps an error for the inode's next write or flush, unless it is a time-out.
    pub(crate) fn keep_error(&self, ino: InodeNo, error: DataError, told_sync: bool) {
        self.with(|core, now| {
            if let DataError::Failed(error) = error {
                core.keep_error(ino, error, told_sync, now);
            }
        });
    }

    pub(crate) fn fail(&self, ino: InodeNo, error: &FsError) {
        self.with(|core, now| {
            core.fail_inode(ino, error, now);
            core.dispatch(now);
        });
    }

    /// Discards the data of an unlinked and closed inode, unless a pending change is ordered after it.
    pub(crate) fn abandon(&self, ino: InodeNo) {
        if !self.lock().core.is_followed(ino) {
            self.discard(ino);
        }
    }

    pub(crate) fn discard(&self, ino: InodeNo) {
        self.with(|core, now| core.discard(ino, now));
    }

    /// The dirty bytes within a range, in order.
    pub(crate) fn read(&self, ino: InodeNo, offset: u64, len: usize) -> Vec<(u64, Bytes)> {
        self.lock().core.read(ino, offset, len)
    }

    pub(crate) fn dirty(&self, ino: InodeNo) -> Option<Dirty> {
        self.lock().core.dirty(ino)
    }

    pub(crate) fn moves_holes(&self, ino: InodeNo, dense: Option<u64>) -> bool {
        self.lock().core.moves_holes(ino, dense)
    }

    /// Whether the bytes of an inode are certain to be stored soon, by one commit.
    pub(crate) fn may_be_followed(&self, ino: InodeNo) -> bool {
        let (state, now) = self.enter();
        state.core.may_be_followed(ino, now)
    }

    pub(crate) fn lacks_room(&self, ino: InodeNo) -> bool {
        self.lock().core.lacks_room(ino)
    }

    pub(crate) fn is_clean(&self) -> bool {
        self.enter().0.core.is_clean()
    }

    pub(crate) fn is_undecided(&self, ino: InodeNo) -> bool {
        self.lock().core.is_undecided(ino)
    }

    pub(crate) fn is_durable(&self, ino: InodeNo) -> bool {
        self.enter().0.core.is_durable(ino)
    }

    pub(crate) fn buffered(&self) -> u64 {
        self.lock().core.used()
    }

    pub(crate) fn prepared_commit_count(&self) -> u64 {
        self.lock().core.prepared_commit_count()
    }
}
