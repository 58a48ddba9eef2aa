//! Access times: relatime semantics (mount(8)), sent lazily in batches. An update recalls no lease and
//! advances no version. The reads that a storage policy counts are sent in the same way, also with `noatime`.
//!
//! Clients report those reads because daemons see neither cached nor short-circuit reads, and a chunk holds
//! many files. `Attr.read_s` is apart from the atime, which programs set and mounts turn off.

use super::{Client, ClientState, OpenFile, own_cred};
use dfs_proto::InodeNo;
use dfs_proto::posix::attr::FLAG_NOATIME;
use dfs_proto::v1::{self, Attr, Kind, Timestamp, TouchItem, mutation};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

/// A read moves the access time at least this often, in seconds.
const DAY: i64 = 86_400;
/// The maximum number of inodes with a pending access time. Beyond it, reads do not update the time until the
/// next batch is sent.
const WAITING_MAX: usize = 16_384;
/// The maximum number of updates in one message.
const BATCH_MAX: usize = 1024;

/// Reads that the master does not know of yet, the last one of each inode.
#[derive(Default)]
pub(super) struct Atimes {
    waiting: Mutex<BTreeMap<InodeNo, TouchItem>>,
    /// The files whose storage policy counts the read.
    counted: Mutex<BTreeSet<u64>>,
}

impl Atimes {
    pub fn pending(&self, ino: InodeNo) -> Option<TouchItem> {
        self.lock().get(&ino).copied()
    }

    /// Drops the pending update, because a program sets the access time explicitly.
    pub fn forget(&self, ino: InodeNo) {
        self.lock().remove(&ino);
    }

    fn add(&self, attr: &Attr, now: Timestamp) {
        let ino = InodeNo(attr.ino);
        let mut waiting = self.lock();
        // The master still has the time that the previous read found.
        let before = waiting.get(&ino).filter(|read| read.atime == attr.atime);
        let found = before.map_or(attr.atime, |read| read.found);
        if waiting.len() < WAITING_MAX || waiting.contains_key(&ino) {
            waiting.insert(ino, TouchItem { ino: attr.ino, atime: Some(now), found });
        }
    }

    fn all(&self) -> Vec<TouchItem> {
        self.lock().values().copied().collect()
    }

    /// Removes an update that was sent. A later one stays.
    fn sent(&self, read: &TouchItem) {
        let ino = InodeNo(read.ino);
        let mut waiting = self.lock();
        if waiting.get(&ino) == Some(read) {
            waiting.remove(&ino);
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<InodeNo, TouchItem>> {
        self.waiting.lock()
    }
}

/// Whether a read at `now` moves the access time: it is not later than the last change, or a day old. It
/// never does after `chattr +A`.
fn moves(attr: &Attr, now: Timestamp) -> bool {
    if attr.flags & FLAG_NOATIME != 0 || !InodeNo(attr.ino).is_live() {
        return false;
    }
    let Some(atime) = attr.atime else { return true };
    let before = |time: Option<Timestamp>| time.is_some_and(|time| atime.key() <= time.key());
    before(attr.mtime) || before(attr.ctime) || is_old(atime, now)
}

/// Whether any read moves this access time.
fn is_old(atime: Timestamp, now: Timestamp) -> bool {
    now.seconds.saturating_sub(atime.seconds) >= DAY
}

impl Client {
    /// Whether a file open for reading has an access time that is a day old and stays so until a read reaches
    /// this client. A caller that serves reads itself must pass the next one on. Otherwise a file that is
    /// read every day would look unused.
    #[must_use]
    pub fn wants_a_read(&self, file: &OpenFile) -> bool {
        let inner = &self.inner;
        if inner.config.noatime
            || !file.flags.read
            || !file.ino.is_live()
            || file.noatime.load(Ordering::Relaxed)
        {
            return false;
        }
        let attr = inner.cache.attr(file.ino).filter(|(attr, _)| attr.flags & FLAG_NOATIME == 0);
        let atime = attr.and_then(|(attr, _)| inner.overlaid(attr).atime);
        atime.is_some_and(|atime| is_old(atime, inner.master.now()))
    }

    /// The same for a read that the file's storage policy counts, whatever the options about access times.
    #[must_use]
    pub fn policy_wants_a_read(&self, file: &OpenFile) -> bool {
        file.flags.read
            && self.inner.cache.attr(file.ino).is_some_and(|(attr, _)| self.inner.must_note_read(&attr))
    }

    /// Whether the next read through a file may update its access time. Only then does a caller have to check
    /// for its own reasons to call [`OpenFile::leave_atime`].
    #[must_use]
    pub fn read_may_update_atime(&self, file: &OpenFile) -> bool {
        let inner = &self.inner;
        let is_due = |(attr, _)| moves(&inner.overlaid(attr), inner.master.now());
        !inner.config.noatime
            && !file.noatime.load(Ordering::Relaxed)
            && inner.cache.attr(file.ino).is_none_or(is_due)
    }

    /// Records that a directory is read, if that updates its access time and `counts` agrees. This is for a
    /// caller that sets `nodiratime` in order to decide for each listing.
    pub fn record_listing(&self, dir: InodeNo, counts: impl FnOnce() -> bool) {
        let inner = &self.inner;
        let Some(attr) = inner.cache.last_attr(dir).filter(|_| !inner.config.noatime) else { return };
        let attr = inner.overlaid(attr);
        let now = inner.master.now();
        if moves(&attr, now) && counts() {
            inner.atimes.add(&attr, now);
        }
    }
}

impl ClientState {
    /// Records that an inode was read. `attr` must include the pending changes.
    pub fn accessed(&self, attr: &Attr) {
        if self.config.noatime || (self.config.nodiratime && attr.kind() == Kind::Dir) {
            return;
        }
        let now = self.master.now();
        if moves(attr, now) {
            self.atimes.add(attr, now);
        }
    }

    /// Whether a file's storage policy counts reads, and the master knows of no recent one.
    fn must_note_read(&self, attr: &Attr) -> bool {
        attr.read_interval_s().is_some()
            && InodeNo(attr.ino).is_live()
            && attr.read_until_s() <= self.master.now().seconds
    }

    /// Keeps a file from becoming cold.
    pub fn note_read(&self, attr: &Attr) {
        if self.must_note_read(attr) {
            let mut counted = self.atimes.counted.lock();
            if counted.len() < WAITING_MAX {
                counted.insert(attr.ino);
            }
        }
    }

    async fn send_counted_reads(&self) {
        let counted = std::mem::take(&mut *self.atimes.counted.lock());
        let items: Vec<_> =
            counted.into_iter().map(|ino| TouchItem { ino, ..TouchItem::default() }).collect();
        for batch in items.chunks(BATCH_MAX) {
            let now_s = u32::try_from(self.master.now().seconds).unwrap_or(u32::MAX);
            let touch = mutation::Op::Touch(v1::Touch { items: batch.to_vec(), notes_reads: true });
            match self.master.mutate(&own_cred(), touch).await {
                Ok(_) => batch.iter().for_each(|item| self.cache.set_read_time(InodeNo(item.ino), now_s)),
                Err(error) => tracing::debug!(%error, "the times of reads were not saved"),
            }
        }
    }

    /// Sends the pending access times. This is best effort: those in a failed message are lost, and the
    /// failure is logged.
    pub async fn send_atimes(&self) {
        self.send_counted_reads().await;

        for batch in self.atimes.all().chunks(BATCH_MAX) {
            let touch = mutation::Op::Touch(v1::Touch { items: batch.to_vec(), notes_reads: false });
            let answer = self.master.mutate(&own_cred(), touch).await;
            if let Err(error) = &answer {
                tracing::debug!(%error, "access times were not saved");
            }
            for read in batch {
                // In this order: a reader in between must not see the old time and note a new one.
                if answer.is_ok() && self.atimes.pending(InodeNo(read.ino)) == Some(*read) {
                    self.cache.accessed(read);
                }
                self.atimes.sent(read);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: i64) -> Option<Timestamp> {
        Some(Timestamp { seconds, nanos: 0 })
    }

    #[test]
    fn relatime_moves_after_a_change_or_a_day() {
        let attr = |atime, mtime, ctime| Attr { atime, mtime, ctime, ..Attr::default() };
        let now = Timestamp { seconds: 1000, nanos: 0 };
        assert!(moves(&attr(at(5), at(5), at(1)), now));
        assert!(moves(&attr(at(5), at(1), at(6)), now));
        assert!(!moves(&attr(at(5), at(1), at(4)), now));
        assert!(moves(&attr(at(5), at(1), at(4)), Timestamp { seconds: 5 + DAY, nanos: 0 }));
        assert!(moves(&attr(None, at(1), at(4)), now));
        assert!(!moves(&Attr { flags: FLAG_NOATIME, ..attr(at(5), at(5), at(1)) }, now));
    }
}
