//! Acquisition of the write leases that asynchronous operations need on existing directories and their
//! entries.

use super::tree_scan::Need;
use crate::vfs::ClientState;
use dfs_proto::limits::DIR_PAGE_MAX;
use dfs_proto::v1::{self, Cred, LeaseKind, answer, query};
use dfs_proto::{FsResult, InodeNo};
use std::sync::Arc;
use std::time::Duration;

/// What a program does to the entries whose write leases it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::vfs) enum Change {
    /// It removes, renames or overwrites them.
    Content,
    /// It links them or sets their attributes, so other clients' cached data stays valid.
    Attributes,
}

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

    /// Remembers a file's directory, for the operation that follows a lookup.
    pub(in crate::vfs) fn found_in(&self, dir: InodeNo, ino: InodeNo) {
        self.async_meta.order().0.last_lookup = Some((dir, ino));
    }

    /// Records an open with O_TRUNC that lacked the write lease. A program that overwrites many files gets
    /// those of their siblings.
    pub(in crate::vfs) async fn lease_for_next_overwrites(self: &Arc<Self>, cred: &Cred, ino: InodeNo) {
        let home = self.async_meta.order().last_home(ino);
        let Some(dir) = home.filter(|_| self.allows_async()) else { return };

        self.missed_entry();
        self.changed_synchronously(dir, self.session.leases().now()).await;
        self.lease_entries(cred, dir).await;
    }

    /// Acquires the write lease of a file that is opened with O_TRUNC, unless the open has brought it.
    pub(in crate::vfs) async fn lease_for_overwrite(&self, ino: InodeNo) -> FsResult<()> {
        if self.session.leases().may_write(ino) || !self.allows_async() {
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
        let is_suitable = |attr: v1::Attr| {
            // Its ACLs come with the lease.
            let may_change =
                || attr.has_acl || self.cache.with_acls(attr).lets_change_names(&self.effective(cred));
            is_cheap_to_list(&attr) && may_change()
        };
        let wants_lease =
            !leases.may_write(dir) && self.async_meta.order().0.contended.wants_lease(dir, leases.now());
        let can_use_lease = || self.allows_async() && self.cache.last_attr(dir).is_none_or(is_suitable);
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
        let take = async { recalls_entries && self.take_entries(cred, dir, true, Change::Content).await };
        tokio::join!(self.learn_names(cred, dir), take);
        leases.used(dir);
    }

    /// Ends the time slice of a lease that is being returned.
    pub(in crate::vfs) fn end_time_slice(&self, ino: InodeNo) {
        let leases = self.session.leases();
        if let Some((uses, worth)) = leases.end_slice(ino) {
            let contended = &mut self.async_meta.order().0.contended;
            contended.entries_used(ino, uses, leases.now());
            contended.slice_ended(ino, worth, leases.now());
        }
    }

    /// Acquires the write leases that a change of a name lacks, together with those of its neighbours. False:
    /// that does not help.
    pub(in crate::vfs) async fn lease_name(self: &Arc<Self>, cred: &Cred, dir: InodeNo, name: &[u8]) -> bool {
        let leases = self.session.leases();
        let has_leases = match self.cache.name(dir, name) {
            Some((Some(ino), _)) => leases.may_write(dir) && leases.may_write(ino),
            Some((None, _)) => true,
            None => false,
        };
        !has_leases && self.allows_async() && self.lease_entries(cred, dir).await
    }

    /// The same for a program that removes, renames or overwrites a directory's entries one after another.
    async fn lease_entries(self: &Arc<Self>, cred: &Cred, dir: InodeNo) -> bool {
        if self.tree_scan.await_fetch(dir).await {
            return true;
        }

        let leases = self.session.leases();
        let need = Need::WriteLeases(Change::Content);
        let has_streak = self.async_meta.order().0.entry_misses.is_long(leases.now());
        let is_bulk = has_streak || self.tree_scan.is_active(need, leases.now());
        if is_bulk && self.take_tree(cred, dir, Change::Content).await {
            return true;
        }
        leases.may_write(dir) && self.take_entries(cred, dir, is_bulk, Change::Content).await
    }

    /// Takes a directory and its first entries from other clients, and begins to take the directories that the
    /// program is likely to change next. False: they use it too.
    async fn take_tree(self: &Arc<Self>, cred: &Cred, dir: InodeNo, change: Change) -> bool {
        let need = Need::WriteLeases(change);
        if self.session.is_contested(dir) || !self.tree_scan.begin(need, dir, self.session.leases().now()) {
            return false;
        }

        self.fetch_siblings(cred, dir, need);
        self.take_entries(cred, dir, true, change).await
    }

    /// Acquires write leases on a directory and the next page of its entries. `recall`: from other clients
    /// too. False: there are no more.
    pub(in crate::vfs) async fn take_entries(
        &self,
        cred: &Cred,
        dir: InodeNo,
        recall: bool,
        change: Change,
    ) -> bool {
        let leases = self.session.leases();
        if !self.async_meta.order().0.contended.wants_entries(dir, leases.now()) {
            return false;
        }

        let next = match leases.term(dir) {
            Some(term) => self.async_meta.order().next_page(dir, term, recall),
            None => recall.then_some(0),
        };
        let Some(cookie) = next else { return false };

        let ticket = self.cache.ticket();
        let query = v1::ReadDir {
            ino: dir.get(),
            cookie,
            max_entries: DIR_PAGE_MAX,
            plus: true,
            take: true,
            recall,
            keeps_data: change == Change::Attributes,
            changed_since: None,
        };
        let response = self.session.ask(&self.lister(cred), query::Op::ReadDir(query)).await;
        let ticket = self.accept(ticket, &response);
        let Ok(answer::Body::DirPage(page)) = response.result else { return false };

        for entry in &page.entries {
            if let Some(attr) = &entry.attr {
                self.cache.put_attr(&ticket, attr);
                self.cache.put_name(&ticket, dir, &entry.name, Some(InodeNo(entry.ino)));
            }
        }
        if !self.record_taken(dir, recall, &page) {
            return false;
        }

        self.cache_dir_attr(dir).await;
        self.cache.put_page(&ticket, dir, cookie, &page);
        !page.entries.is_empty()
    }

    /// Returns whether the page has brought the directory's write lease.
    fn record_taken(&self, dir: InodeNo, recall: bool, page: &v1::DirPage) -> bool {
        let leases = self.session.leases();
        let Some(term) = leases.term(dir) else { return false };
        let mut order = self.async_meta.order();
        let has_write_lease = leases.may_write(dir);
        order.0.contended.took_entries(dir, page.entries.len());

        // If another client reads the directory too, its entries stay shared for the rest of this lease term.
        let next = page.entries.last().filter(|_| has_write_lease && !page.end).map(|entry| entry.cookie);
        order.took_page(dir, term, recall, next);
        if recall {
            order.0.entry_misses.resume(leases.now());
        }

        // Entries beyond the idle lease limit are shared on demand. Entries that other clients use get no
        // write lease.
        let is_leased = |ino| leases.may_write(ino);
        let mut taken = page.entries.iter().map(|entry| InodeNo(entry.ino)).filter(|ino| is_leased(*ino));
        if has_write_lease {
            taken.all(|ino| order.0.idle_leases.add(dir, ino, is_leased));
        }
        has_write_lease
    }

    /// Acquires write leases on an inode and its siblings, for a program that links existing inodes or sets
    /// their attributes one after another, as `cp -al` and `chown -R` do. False: that does not help.
    pub(in crate::vfs) async fn lease_siblings(self: &Arc<Self>, cred: &Cred, ino: InodeNo) -> bool {
        let leases = self.session.leases();
        if !self.allows_async()
            || leases.may_write(ino)
            || !self.async_meta.order().count_setattr(leases.now())
        {
            return false;
        }

        // A program that changes a directory goes on with its entries, or has just left them.
        let is_dir = self.cache.last_attr(ino).is_some_and(|attr| attr.kind() == v1::Kind::Dir);
        let hinted = if is_dir { Some(ino) } else { self.async_meta.order().last_home(ino) };
        let Some(dir) = hinted.or_else(|| self.cache.home_of(ino)) else {
            // Finding that out scans many names, so start counting again.
            self.async_meta.order().0.sync_setattr_streak = None;
            return false;
        };

        let was_taken =
            self.tree_scan.await_fetch(dir).await || self.take_tree(cred, dir, Change::Attributes).await;
        if !was_taken && !self.session.is_contested(dir) {
            self.take_entries(cred, dir, leases.may_write(dir), Change::Attributes).await;
        }
        leases.may_write(ino)
    }
}
