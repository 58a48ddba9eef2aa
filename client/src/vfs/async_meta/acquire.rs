//! Acquisition of the write leases that asynchronous operations need on existing directories and their
//! entries.

use crate::vfs::{ClientState, own_cred};
use dfs_proto::limits::DIR_PAGE_MAX;
use dfs_proto::v1::{self, Cred, LeaseKind, answer, query};
use dfs_proto::{FsResult, InodeNo};
use std::time::Duration;

impl ClientState {
    /// Records a synchronous change of a directory's entries.
    pub(in crate::vfs) async fn changed_synchronously(&self, dir: InodeNo, began: Duration) {
        self.async_meta.order().0.contended.changed_synchronously(dir, began, self.session.leases().now());
        self.cache_dir_attr(dir).await;
    }

    /// Records an operation on an existing entry that had to wait for the master.
    pub(in crate::vfs) fn missed_entry(&self) {
        self.async_meta.order().0.entry_misses.add(self.session.leases().now());
    }

    /// Remembers a file's directory for [`Self::lease_for_next_overwrites`].
    pub(in crate::vfs) fn found_in(&self, dir: InodeNo, ino: InodeNo) {
        self.async_meta.order().0.last_lookup = Some((dir, ino));
    }

    /// Records an open with O_TRUNC that lacked the write lease. A program that overwrites many files gets
    /// those of their siblings.
    pub(in crate::vfs) async fn lease_for_next_overwrites(&self, cred: &Cred, ino: InodeNo) {
        let last_lookup = self.async_meta.order().0.last_lookup;
        if let Some((dir, _)) = last_lookup.filter(|(_, found)| *found == ino && self.allows_async(cred)) {
            self.missed_entry();
            self.changed_synchronously(dir, self.session.leases().now()).await;
            if self.session.leases().may_write(dir) {
                self.take_entries(dir).await;
            }
        }
    }

    /// Acquires the write lease of a file that is opened with O_TRUNC, unless the open has brought it.
    pub(in crate::vfs) async fn lease_for_overwrite(&self, cred: &Cred, ino: InodeNo) -> FsResult<()> {
        if self.session.leases().may_write(ino) || !self.allows_async(cred) {
            return Ok(());
        }
        self.settle_lost(ino).await?;
        self.take_write_lease(ino).await
    }

    /// Queues for the write lease of a directory that this client is changing rapidly while other clients use
    /// it too.
    pub(in crate::vfs) async fn lease_contended_dir(&self, cred: &Cred, dir: InodeNo) {
        let leases = self.session.leases();
        let is_cheap_to_list =
            |attr: &v1::Attr| attr.size <= super::FEW_NAMES || self.cache.unknown_after(dir).is_none();
        let is_suitable = |attr: v1::Attr| is_cheap_to_list(&attr) && attr.surely_lets_change_names(cred);
        let wants_lease =
            !leases.may_write(dir) && self.async_meta.order().0.contended.wants_lease(dir, leases.now());
        let can_use_lease = || self.allows_async(cred) && self.cache.last_attr(dir).is_none_or(is_suitable);
        if !wants_lease || !can_use_lease() {
            return;
        }

        let recalls_entries = self.async_meta.order().0.entry_misses.is_recent(leases.now());
        if let Err(error) = self.take_lease(cred, dir, LeaseKind::LeaseWrite).await {
            tracing::debug!(%dir, %error, "no write lease on a contended directory");
            return self.async_meta.order().0.contended.slice_ended(dir, 0, leases.now());
        }

        // Before the first use of the lease, so that the waits do not end its time slice.
        self.async_meta.order().0.listed = None;
        if recalls_entries {
            self.async_meta.order().0.entry_misses.resume(leases.now());
        }
        tokio::join!(self.learn_names(dir), async { recalls_entries && self.take_entries(dir).await });
        leases.used(dir);
    }

    /// Ends the time slice of a lease that is being returned.
    pub(in crate::vfs) fn end_time_slice(&self, ino: InodeNo) {
        let leases = self.session.leases();
        if let Some(uses) = leases.end_slice(ino) {
            self.async_meta.order().0.contended.slice_ended(ino, uses, leases.now());
        }
    }

    /// Acquires write leases on the next page of a directory's entries, for a program that is about to rename
    /// or remove existing entries one after another. False: there are no more.
    pub(in crate::vfs) async fn take_entries(&self, dir: InodeNo) -> bool {
        let leases = self.session.leases();
        let Some(term) = leases.term(dir) else { return false };
        let recall = leases.may_write(dir) && self.async_meta.order().0.entry_misses.is_long(leases.now());
        let Some(cookie) = self.async_meta.order().next_page(dir, term, recall) else {
            return false;
        };

        let ticket = self.cache.ticket();
        let query = v1::ReadDir {
            ino: dir.get(),
            cookie,
            max_entries: DIR_PAGE_MAX,
            plus: true,
            take: true,
            recall,
            keeps_data: false,
            changed_since: None,
        };
        let response = self.session.ask(&own_cred(), query::Op::ReadDir(query)).await;
        let Ok(answer::Body::DirPage(page)) = response.result else { return false };

        let ticket = ticket.at(response.seen);
        for entry in &page.entries {
            if let Some(attr) = &entry.attr {
                self.cache.put_attr(&ticket, attr);
                self.cache.put_name(&ticket, dir, &entry.name, Some(InodeNo(entry.ino)));
            }
        }

        let mut order = self.async_meta.order();
        let has_write_lease = leases.may_write(dir);
        // If another client reads the directory too, its entries stay shared for the rest of this lease term.
        let next = page.entries.last().filter(|_| has_write_lease && !page.end).map(|entry| entry.cookie);
        order.took_page(dir, term, recall, next);
        if recall {
            order.0.entry_misses.resume(leases.now());
        }

        if !has_write_lease {
            return false;
        }

        // Entries beyond the idle lease limit are shared on demand. Entries that other clients use get no
        // write lease.
        let is_leased = |ino| leases.may_write(ino);
        let mut taken = page.entries.iter().map(|entry| InodeNo(entry.ino)).filter(|ino| is_leased(*ino));
        taken.all(|ino| order.0.idle_leases.add(dir, ino, is_leased));
        !page.entries.is_empty()
    }

    /// Acquires write leases on an inode and its siblings, for a program that sets attributes of existing
    /// inodes one after another, as `chown -R` does. False: that does not help.
    pub(in crate::vfs) async fn lease_siblings(&self, cred: &Cred, ino: InodeNo) -> bool {
        if !self.allows_async(cred) {
            return false;
        }

        let leases = self.session.leases();
        if leases.may_write(ino) || !self.async_meta.order().count_setattr(leases.now()) {
            return false;
        }

        let home = self.cache.home_of(ino).filter(|dir| !self.session.is_contested(*dir));
        let taken = match home {
            Some(dir) => self.take_entries(dir).await,
            None => false,
        };
        if !taken {
            // Finding that out scans many names, so start counting again.
            self.async_meta.order().0.sync_setattr_streak = None;
        }
        taken && leases.may_write(ino)
    }
}
