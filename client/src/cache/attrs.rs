//! Cached attributes: lookups, and updates from responses and from this client's own mutations.

use super::{Cache, CachedAttr, Ticket};
use crate::async_meta::ordered_queue::QueuePosition;
use crate::leases::LeaseTerm;
use dfs_proto::InodeNo;
use dfs_proto::v1::{Attr, Kind, Timestamp, TouchItem};
use std::pin::pin;
use std::time::Duration;

impl Cache {
    /// Caches the attributes from a query response.
    pub fn put_attr(&self, ticket: &Ticket, attr: &Attr) {
        if attr.is_merged {
            return;
        }

        let ino = InodeNo(attr.ino);
        // A lookup or listing does not wait for a resize, whose cache entry may have been evicted.
        let term = self.term_of(ticket, ino).filter(|_| !self.leases.predates_resize(ino, attr.version));
        // The master saw this version under the lease, whether or not it is cached.
        self.seen(attr, term.or_else(|| self.leases.range_tenure_at(ino, ticket.seen?)));

        let shard = self.attr_shard(ino);
        if self.ahead.of(ino) > 0 {
            // The cached attributes include name changes that wait for a commit. The response does not, so
            // ignore it.
            return;
        }

        // Checked under the lock: a mutation that ends later finds the cached entry and replaces it.
        if !self.overtaken(ticket.taken, ino) {
            self.replace_attr(shard, CachedAttr { attr: *attr, term });
        } else if shard.peek(&attr.ino).is_some_and(|known| known.attr.version < attr.version) {
            // Cache it as invalid. It is newer than the cached entry, and the version must never go back.
            self.replace_attr(shard, CachedAttr { attr: *attr, term: None });
        }
    }

    /// Caches the attributes from the response to this client's own mutation.
    pub fn learn(&self, ticket: &Ticket, attr: &Attr) {
        let ino = InodeNo(attr.ino);
        self.changed(ino);
        let term = self.term_of(ticket, ino);
        // A late response is not cached, but its version must not pass for another client's change if the
        // session is lost.
        self.seen(attr, term.or_else(|| self.leases.write_tenure_at(ino, ticket.seen?)));
        self.replace_attr(self.attr_shard(ino), CachedAttr { attr: *attr, term });
    }

    /// Caches the result of a local change to an inode for which this client holds the write lease.
    pub fn apply_local(&self, attr: &Attr) {
        let ino = InodeNo(attr.ino);
        self.changed(ino);
        let term = self.leases.term(ino);
        self.seen(attr, term.or_else(|| self.leases.tenure(ino)));
        self.replace_attr(self.attr_shard(ino), CachedAttr { attr: *attr, term });
        self.busy_dirs.count_change(ino);
    }

    /// Caches the result of a local change of an inode's mode, owner or times. A directory keeps its listing.
    pub fn apply_local_setattr(&self, attr: &Attr) {
        self.apply_local(attr);
        self.keep_listing(attr);
    }

    fn keep_listing(&self, changed: &Attr) {
        if changed.kind() == Kind::Dir {
            self.entries().attrs_changed(InodeNo(changed.ino), changed.version);
        }
    }

    /// Applies a local change to the names or xattrs of an inode under this client's write lease. `before`:
    /// its earlier attributes. `after_bytes`: the change's position, if it waits for the inode's data to be
    /// committed, which [`Cache::names_follow`] reports. Returns the new attributes.
    pub fn apply_local_after_data(
        &self,
        before: &Attr,
        after_bytes: Option<QueuePosition>,
        change: impl FnOnce(&mut Attr),
    ) -> Attr {
        let ino = InodeNo(before.ino);
        self.changed(ino);
        let term = self.leases.term(ino);
        let mut shard = self.attr_shard(ino);
        if let Some(place) = after_bytes {
            self.ahead.add(ino, place);
        }

        // A commit response may have arrived since the caller read `before`.
        let mut attr = shard.peek(&before.ino).map_or(*before, |known| known.attr);
        change(&mut attr);
        shard.put(before.ino, CachedAttr { attr, term });
        drop(shard);
        self.busy_dirs.count_change(ino);
        self.seen(&attr, term.or_else(|| self.leases.tenure(ino)));
        if attr.version != before.version {
            self.keep_listing(&attr);
        }
        attr
    }

    /// Records that the data that a name change waited for is committed or lost. `follows`: the change now
    /// goes ahead.
    pub fn names_follow(&self, ino: InodeNo, place: QueuePosition, follows: bool) {
        let shard = self.attr_shard(ino);
        self.ahead.remove(ino, place);
        let known = shard.peek(&ino.get()).copied();
        drop(shard);
        if let Some(CachedAttr { attr, term }) = known.filter(|_| follows) {
            self.seen(&attr, term);
        }
    }

    /// Whether a change of an inode's names or xattrs waits for its data.
    #[must_use]
    pub fn has_followers(&self, ino: InodeNo) -> bool {
        self.ahead.of(ino) > 0
    }

    /// Caches a commit response. Preserves acknowledged name and xattr changes that are ordered after the
    /// commit.
    pub fn committed(&self, ticket: &Ticket, attr: &Attr) {
        let ino = InodeNo(attr.ino);
        self.changed(ino);
        let term = self.term_of(ticket, ino);

        // Name changes take this lock too ([`Cache::apply_local_after_data`]).
        let mut shard = self.attr_shard(ino);
        let known = match (self.ahead.of(ino), shard.peek(&attr.ino).copied()) {
            // A mutation that follows the name changes can be answered before their commit.
            (ahead, Some(later)) if later.attr.version > attr.version + ahead => later,
            (0, _) => CachedAttr { attr: *attr, term },
            // The entry with the pending changes is gone. The response lacks them, so cache it as invalid.
            (_, None) => CachedAttr { attr: *attr, term: None },
            (ahead, Some(optimistic)) => {
                let ctime =
                    [optimistic.attr.ctime, attr.ctime].into_iter().flatten().max_by_key(Timestamp::key);
                let nlink = optimistic.attr.nlink;
                let version = attr.version + ahead;
                let bare = attr.bare && optimistic.attr.bare;
                let attr = Attr { nlink, ctime, version, bare, ..*attr };
                // An invalidated entry stays invalid, so the next lookup queries the master.
                CachedAttr { attr, term: term.filter(|_| optimistic.term.is_some()) }
            }
        };
        shard.put(attr.ino, known);
        drop(shard);
        self.seen(&known.attr, known.term);
        self.learned.notify_waiters();
    }

    /// Invalidates the attributes, because the inode changed in a way that the response did not show.
    pub fn forget_attr(&self, ino: InodeNo) {
        self.changed(ino);
        // Keep the entry for its version number.
        if let Some(known) = self.attr_shard(ino).peek_mut(&ino.get()) {
            known.term = None;
        }
    }

    /// Drops the entry with its version, because the predicted attributes never took effect at the master.
    pub fn disown_attr(&self, ino: InodeNo) {
        self.changed(ino);
        self.attr_shard(ino).pop(&ino.get());
        self.busy_dirs.count_change(ino);
    }

    /// Updates a directory's cached attributes after this client's own mutation at `time` (master clock). The
    /// mutation added `entries` entries, `dirs` of them directories; negative counts are removals. This saves
    /// a query per file for a program that creates many. If the cache already shows a change at or after
    /// `time`, it may include this one too, so the entry is invalidated instead.
    pub fn dir_changed(&self, dir: InodeNo, time: Option<Timestamp>, entries: i64, dirs: i32) {
        self.changed(dir);
        let mut shard = self.attr_shard(dir);
        let Some(known) = shard.peek_mut(&dir.get()) else { return };
        let key = |time: Option<Timestamp>| time.map(|time| time.key());
        if time.is_none() || key(known.attr.mtime).max(key(known.attr.ctime)) >= key(time) {
            known.term = None;
            return;
        }
        known.attr.version += 1;
        known.attr.size = known.attr.size.saturating_add_signed(entries);
        known.attr.nlink = known.attr.nlink.saturating_add_signed(dirs);
        known.attr.mtime = time;
        known.attr.ctime = time;
    }

    /// Applies an atime update that was reported to the master.
    pub fn accessed(&self, read: &TouchItem) {
        if let Some(known) = self.attr_shard(InodeNo(read.ino)).peek_mut(&read.ino) {
            known.attr.was_read(read);
        }
    }

    /// Applies a read that was reported for the storage policy.
    pub fn set_read_time(&self, ino: InodeNo, read_s: u32) {
        if let Some(known) = self.attr_shard(ino).peek_mut(&ino.get()) {
            known.attr.read_s = read_s;
        }
    }

    /// The cached attributes of an inode and how long they remain valid.
    #[must_use]
    pub fn attr(&self, ino: InodeNo) -> Option<(Attr, Duration)> {
        let known = *self.attr_shard(ino).get(&ino.get())?;
        let left = self.left(ino, known.term)?;
        (!self.is_changing(ino)).then_some((known.attr, left))
    }

    /// The cached attributes of an inode, if valid. For directory listings: it does not count as a use of the
    /// entry.
    #[must_use]
    pub fn attr_listed(&self, ino: InodeNo) -> Option<Attr> {
        let known = self.attr_shard(ino).peek(&ino.get()).copied()?;
        (self.leases.lasts(ino, known.term?) && !self.is_changing(ino)).then_some(known.attr)
    }

    /// The same, if they were cached in this lease term.
    #[must_use]
    pub fn attr_in(&self, ino: InodeNo, term: LeaseTerm) -> Option<Attr> {
        let attr = self.attr_shard(ino).peek(&ino.get()).filter(|known| known.term == Some(term))?.attr;
        (self.leases.lasts(ino, term) && !self.is_changing(ino)).then_some(attr)
    }

    /// The last cached attributes of an inode, even if they are no longer valid.
    #[must_use]
    pub fn last_attr(&self, ino: InodeNo) -> Option<Attr> {
        self.attr_shard(ino).peek(&ino.get()).map(|known| known.attr)
    }

    /// The same, unless they are newer than `version` and the name changes that wait for the inode's data.
    pub(crate) fn attr_up_to(&self, ino: InodeNo, version: u64) -> Option<Attr> {
        self.last_attr(ino).filter(|attr| attr.version <= version + self.ahead.of(ino))
    }

    /// Waits until this version of an inode, or a later one, is cached.
    pub async fn knows(&self, ino: InodeNo, version: u64) {
        // Register before checking: an update that finds no waiter then precedes the check.
        let _one_more = self.learned.begin();
        loop {
            let mut learned = pin!(self.learned.notify.notified());
            // No notification is missed from here on.
            learned.as_mut().enable();
            if self.last_attr(ino).is_some_and(|known| known.version >= version) {
                return;
            }
            learned.await;
        }
    }
}
