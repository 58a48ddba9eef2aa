//! Asynchronous metadata operations, VFS side: decides whether a namespace or attribute change can be
//! acknowledged before the master applies it, and applies it to the caches.
//!
//! With write leases on every inode involved, the client computes the outcome by the same rules as the master
//! (`dfs_proto::posix::attr`).
//!
//! ```text
//!   program ── mkdir ──▶ cached, and write-leased? ──no──▶ synchronous request to the master
//!        ◀──── done ──────── yes: caches updated, operation queued
//!                              │ in program order; lease recalls wait for the answers
//!                              ▼
//!                           master ── refused (no space, session lost) ──▶ client and kernel caches invalidated;
//!                                                                          fsync and the next change there fail
//! ```
//!
//! The master applies the operations in order, so a crash leaves a prefix of them. `fsync` on any file or
//! directory waits for all of them.

mod acquire;
mod resize;

use super::lease_recall::return_unused_lease;
use super::open_files::FileState;
use super::ops::namespace::is_dir;
use super::{Client, ClientState, own_cred};
use crate::async_meta::contention::{ContendedDirs, Streak};
use crate::async_meta::idle_leases::IdleLeases;
use crate::async_meta::inode_numbers::InodeNumbers;
use crate::async_meta::tracker;
use crate::cache::ENTRIES_LEARNED_MAX;
use crate::data::AttrSet;
use crate::leases::LeaseTerm;
use crate::session::{FailedOp, PendingOp, QueuePosition, Session};
use dfs_proto::InodeNo;
use dfs_proto::limits::{DIR_PAGE_MAX, LINK_MAX};
use dfs_proto::v1::{self, Attr, Cred, ErrorCode, Kind, Timestamp, answer, mutation, query};
use parking_lot::{Mutex, MutexGuard};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The maximum number of directories whose progress in leasing their entries is remembered.
const TAKEN_MAX: usize = 4096;
/// The interval after which the client lists a directory again whose entries have changed meanwhile.
const LIST_AGAIN: Duration = Duration::from_secs(1);
/// How often a directory of a few pages may be listed within that interval. Each synchronous mutation
/// invalidates its cached listing.
const LISTED_MAX: u32 = 8;
const FEW_NAMES: u64 = 4 * DIR_PAGE_MAX as u64;
/// After this many setattr calls, never [`LIST_AGAIN`] apart, the client expects the program to continue with
/// sibling inodes.
const SET_MANY: u32 = 8;

#[derive(Default)]
struct AsyncState {
    numbers: InodeNumbers,
    /// Inodes that are not open but can be renamed and removed asynchronously.
    idle_leases: IdleLeases,
    /// The directory that was last listed to cache all its names, since when, and how often.
    listed: Option<(InodeNo, Duration, u32)>,
    /// When the last setattr on an inode without a write lease happened, and how many came in a row.
    sync_setattr_streak: Option<(Duration, u32)>,
    /// The cookie up to which this client has write leases on a directory's entries. None: to the end.
    /// The flag: other clients' leases on them were recalled.
    taken: HashMap<InodeNo, (LeaseTerm, bool, Option<u64>)>,
    contended: ContendedDirs,
    /// Operations on entries whose write lease was missing.
    entry_misses: Streak,
    /// The directory and the result of the last lookup at the master.
    last_lookup: Option<(InodeNo, InodeNo)>,
}

/// An inode whose names are to change.
struct Operand {
    attr: Attr,
    /// It has uncommitted data, which the operation must follow.
    has_data: bool,
}

/// The VFS state for asynchronous metadata operations. Its lock is taken before those of the caches and the
/// session; while it is held, no other namespace change starts in this client.
#[derive(Clone, Default)]
pub(super) struct AsyncMeta {
    state: Arc<Mutex<AsyncState>>,
    /// Takes no other lock.
    pub handovers: Arc<Mutex<Vec<super::ops::history::Handover>>>,
    /// How many asynchronous operations were acknowledged.
    acknowledged: Arc<AtomicU64>,
    /// The bytes that they may have added to quotas since the last synchronous mutation.
    pub moved_bytes: Arc<AtomicU64>,
}

/// While this guard lives, no other namespace change starts in this client.
pub(super) struct Order<'b>(MutexGuard<'b, AsyncState>);

impl AsyncMeta {
    pub fn order(&self) -> Order<'_> {
        Order(self.state.lock())
    }

    /// Reserves more inode numbers in the background.
    fn reserve(&self, session: &Arc<Session>, buckets: u32) {
        let async_meta = self.clone();
        let session = Arc::clone(session);
        tokio::spawn(async move {
            let of = crate::Master::session(&*session);
            let reserve = mutation::Op::ReserveInos(v1::ReserveInos { buckets });
            let range = match session.change(&own_cred(), reserve).await.result {
                Ok(answer::Body::Inos(range)) => Some(range.from..range.to),
                Ok(other) => {
                    tracing::warn!(?other, "unexpected response to an inode number reservation");
                    None
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot reserve inode numbers");
                    None
                }
            };
            async_meta.order().0.numbers.answered(of, range);
        });
    }
}

impl Order<'_> {
    /// Whether listing a directory of this size is worthwhile. It is not if its listing was invalidated
    /// repeatedly just before.
    fn should_list(&mut self, dir: InodeNo, names: u64, now: Duration) -> bool {
        let most = if names <= FEW_NAMES { LISTED_MAX } else { 1 };
        let before = self.0.listed.filter(|(last, since, _)| *last == dir && now < *since + LIST_AGAIN);
        let (since, times) = before.map_or((now, 0), |(_, since, times)| (since, times));
        self.0.listed = Some((dir, since, times + 1));
        times < most
    }

    /// Counts a setattr that is about to go to the master. Returns whether there were many recently.
    fn count_setattr(&mut self, now: Duration) -> bool {
        let before = self
            .0
            .sync_setattr_streak
            .filter(|(last, _)| now < *last + LIST_AGAIN)
            .map_or(0, |(_, times)| times);
        self.0.sync_setattr_streak = Some((now, before.saturating_add(1)));
        before >= SET_MANY
    }

    /// The cookie from which to lease a directory's entries. None: no entries are left.
    fn next_page(&self, dir: InodeNo, term: LeaseTerm, recall: bool) -> Option<u64> {
        match self.0.taken.get(&dir) {
            Some((of, recalled, next)) if *of == term && (*recalled || !recall) => *next,
            _ => Some(0),
        }
    }

    fn took_page(&mut self, dir: InodeNo, term: LeaseTerm, recall: bool, next: Option<u64>) {
        if self.0.taken.len() >= TAKEN_MAX {
            self.0.taken.clear();
        }
        self.0.taken.insert(dir, (term, recall, next));
    }
}

impl Client {
    /// How many namespace and attribute changes the client acknowledged before the masters had applied them.
    #[must_use]
    pub fn async_op_count(&self) -> u64 {
        self.inner.async_meta.acknowledged.load(Ordering::Relaxed)
    }

    /// How many of those were replayed because the data before them was not committed with them.
    #[must_use]
    pub fn replayed_op_count(&self) -> u64 {
        self.inner.session.replayed_op_count()
    }

    /// How many short-circuit reads went to this machine's disks, without a daemon.
    #[must_use]
    pub fn short_circuit_reads(&self) -> crate::ShortCircuitReads {
        self.inner.data.short_circuit_reads()
    }

    /// How many reads this client has sent to chunk daemons.
    #[must_use]
    pub fn daemon_read_count(&self) -> u64 {
        self.inner.data.daemon_read_count()
    }

    /// How many requests this client has made to the masters.
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.inner.session.requests()
    }
}

impl ClientState {
    /// Creates an inode in a directory asynchronously. None: only the master can decide the outcome.
    pub(super) fn create_async(&self, cred: &Cred, create: &v1::Create) -> Option<Attr> {
        if create.anonymous
            || !self.allows_async(cred)
            || !may_create(cred, create)
            || !is_plain(&create.name)
        {
            return None;
        }

        let mut order = self.async_meta.order();
        let parent = InodeNo(create.parent);
        let mut dir = self.changeable_dir(cred, parent)?;
        if self.cache.name(parent, &create.name)?.0.is_some() {
            return None;
        }

        let nesting = if create.kind() == Kind::Dir { self.session.leases().nesting_in(parent)? } else { 0 };
        let session = crate::Master::session(&*self.session);
        let (ino, more) = order.0.numbers.next(session);
        if let Some(buckets) = more {
            self.async_meta.reserve(&self.session, buckets);
        }

        let now = self.time_after(&[&dir]);
        let attr = dir.newborn(cred, create, ino?, now);
        if !self.may_charge(&attr, create.target.len() as u64) {
            return None;
        }

        let made = v1::Behind { made: Some(now), ino: attr.ino, replaced: 0, needs: 0 };
        self.submit_async(&order, cred, mutation::Op::Create(create.clone()), made, &dir, false)?;
        order.0.numbers.used();

        let ino = InodeNo(attr.ino);
        dir.gains_entry(is_dir(&attr), now);
        self.cache.apply_local(&dir);
        self.cache.apply_local(&attr);
        self.cache.apply_local_names(parent, dir.version, None, Some((&create.name, &attr)));
        if is_dir(&attr) {
            self.cache.apply_local_mkdir(&attr);
            self.session.leases().set_nesting(ino, nesting);
        }

        if !create.open {
            order.0.idle_leases.add(parent, ino, |ino| self.session.leases().may_write(ino));
        }
        Some(attr)
    }

    /// Removes a name asynchronously. None: only the master can decide the outcome.
    pub(super) fn remove_async(
        &self,
        cred: &Cred,
        parent: InodeNo,
        name: &[u8],
        directory: bool,
        removal: Option<v1::Removal>,
    ) -> Option<()> {
        if !self.allows_async(cred) || !is_plain(name) {
            return None;
        }

        let mut order = self.async_meta.order();
        let mut dir = self.changeable_dir(cred, parent)?;
        let Operand { attr: victim, has_data } = self.loses_name(self.cache.name(parent, name)?.0?)?;
        let may_be_refused =
            is_dir(&victim) != directory || (directory && victim.size > 0) || victim.has_snapshots;
        if may_be_refused {
            return None;
        }

        let now = self.time_after(&[&dir, &victim]);
        let change = v1::Unlink {
            parent: parent.get(),
            name: bytes::Bytes::copy_from_slice(name),
            directory,
            removal,
            expected: None,
        };
        let made = v1::Behind { made: Some(now), ino: victim.ino, replaced: 0, needs: 0 };
        let place = self.submit_async(&order, cred, mutation::Op::Unlink(change), made, &victim, has_data)?;
        dir.loses_entry(directory, now);
        self.cache.apply_local(&dir);
        self.cache.apply_local_names(parent, dir.version, Some(name), None);

        if directory {
            order.0.idle_leases.take(InodeNo(victim.ino));
        }
        self.note_handover(parent, &victim);
        self.apply_local_unlink(&victim, has_data, now);
        self.follow(&victim, has_data, place);
        Some(())
    }

    /// Renames an inode asynchronously, ordered after its written data. None: only the master can decide the
    /// outcome.
    pub(super) fn rename_async(
        &self,
        cred: &Cred,
        (parent, name): (InodeNo, &[u8]),
        (new_parent, new_name): (InodeNo, &[u8]),
        no_replace: bool,
    ) -> Option<()> {
        if !self.allows_async(cred) || !is_plain(name) || !is_plain(new_name) {
            return None;
        }

        let mut order = self.async_meta.order();
        let mut from = self.changeable_dir(cred, parent)?;
        let mut to = self.changeable_dir(cred, new_parent)?;
        let Operand { attr: moved, has_data } = self.operand(self.cache.name(parent, name)?.0?)?;
        let target = self.cache.name(new_parent, new_name)?.0;
        let replaced = match target {
            Some(_) if no_replace => return None,
            Some(ino) => Some(self.loses_name(ino).filter(|replaced| !replaced.has_data)?.attr),
            None => None,
        };

        if has_data && target.is_some_and(|ino| self.data.dirty(ino).is_some()) {
            // The target's buffered data would be dropped before the data that replaces it is certain to be
            // committed.
            return None;
        }

        // Checking that a directory does not move below itself needs all its new ancestors.
        let moves_dir = is_dir(&moved) && parent != new_parent;
        let has_special_target =
            replaced.as_ref().is_some_and(|replaced| replaced.ino == moved.ino || is_dir(replaced));

        // The master decides which versions and replicas a file has after it replaces another, or moves in.
        let adopts = moved.versions < replaced.map_or(0, |old| old.versions) || !moved.has_protection_of(&to);
        // Workers claim jobs by rename. If the network failed now, another client could win the same name. So
        // only the rename that publishes a new file may return early.
        let publishes =
            self.session.leases().is_unpublished(InodeNo(moved.ino)) && (parent == new_parent || has_data);
        let needs_master = !publishes || moves_dir || has_special_target || adopts;
        let needs_quota_check = || parent != new_parent && !self.may_move(moved);
        let dir_replaces_file = replaced.is_some() && is_dir(&moved);
        if needs_master || needs_quota_check() || dir_replaces_file {
            return None;
        }

        let now = self.time_after(&[&from, &to, &moved, replaced.as_ref().unwrap_or(&moved)]);
        let change = v1::Rename {
            parent: parent.get(),
            name: bytes::Bytes::copy_from_slice(name),
            new_parent: new_parent.get(),
            new_name: bytes::Bytes::copy_from_slice(new_name),
            no_replace,
            exchange: false,
            whiteout: false,
            expected: None,
            original: None,
        };

        let new_name = change.new_name.clone();
        let made = v1::Behind {
            made: Some(now),
            ino: moved.ino,
            replaced: replaced.as_ref().map_or(0, |replaced| replaced.ino),
            needs: 0,
        };

        let place = self.submit_async(&order, cred, mutation::Op::Rename(change), made, &moved, has_data)?;
        self.session.leases().renamed(InodeNo(moved.ino));
        self.note_handover(parent, &moved);
        if parent == new_parent {
            from.size -= u64::from(replaced.is_some());
            from.modified(now);
            self.cache.apply_local(&from);
            self.cache.apply_local_names(parent, from.version, Some(name), Some((&new_name, &moved)));
        } else {
            from.loses_entry(false, now);
            to.size += u64::from(replaced.is_none());
            to.modified(now);
            self.cache.apply_local(&from);
            self.cache.apply_local(&to);
            self.cache.apply_local_names(parent, from.version, Some(name), None);
            self.cache.apply_local_names(new_parent, to.version, None, Some((&new_name, &moved)));

            // Index the lease under the new directory, so that a client that reads the directory needs no
            // callback for this inode.
            order
                .0
                .idle_leases
                .add(new_parent, InodeNo(moved.ino), |ino| self.session.leases().may_write(ino));
        }

        let level = self.session.level();
        self.cache.apply_local_after_data(&moved, has_data, |attr| attr.renamed(now, level));
        if let Some(replaced) = replaced {
            self.apply_local_unlink(&replaced, false, now);
        }
        self.follow(&moved, has_data, place);
        Some(())
    }

    /// Adds a hard link asynchronously, ordered after the file's written data. None: only the master can
    /// decide the outcome.
    pub(super) fn link_async(&self, cred: &Cred, ino: InodeNo, parent: InodeNo, name: &[u8]) -> Option<Attr> {
        if !self.allows_async(cred) || !is_plain(name) {
            return None;
        }

        let order = self.async_meta.order();
        let mut dir = self.changeable_dir(cred, parent)?;
        let Operand { attr, has_data } = self.operand(ino)?;
        let name_exists = self.cache.name(parent, name)?.0.is_some();
        let is_linkable = !is_dir(&attr) && attr.nlink < LINK_MAX && cred.owns_or_capable(&attr);
        if name_exists || !is_linkable || !attr.has_protection_of(&dir) || !self.may_move(attr) {
            return None;
        }

        let now = self.time_after(&[&dir, &attr]);
        let new_name = bytes::Bytes::copy_from_slice(name);
        let change = v1::Link { ino: ino.get(), new_parent: parent.get(), new_name: new_name.clone() };
        let made = v1::Behind { made: Some(now), ino: 0, replaced: 0, needs: 0 };
        let place = self.submit_async(&order, cred, mutation::Op::Link(change), made, &attr, has_data)?;
        dir.gains_entry(false, now);

        let gains_name = |attr: &mut Attr| {
            attr.nlink += 1;
            attr.changed(now);
        };
        self.cache.apply_local(&dir);
        self.cache.apply_local_names(parent, dir.version, None, Some((&new_name, &attr)));

        let linked = self.cache.apply_local_after_data(&attr, has_data, gains_name);
        self.follow(&attr, has_data, place);
        Some(linked)
    }

    /// Sets the mode, owner or times of an inode without uncommitted data, asynchronously. None: only the
    /// master can decide the outcome.
    pub(super) fn set_async(&self, cred: &Cred, change: &v1::SetAttr) -> Option<Attr> {
        if !self.allows_async(cred) {
            return None;
        }

        let order = self.async_meta.order();
        let mut attr = self.clean_leased_attr(InodeNo(change.ino))?;
        let now = self.time_after(&[&attr]);
        let set = AttrSet::of(change, now)?;
        let no_mode = attr.kind() == Kind::Symlink && set.mode.is_some();
        if no_mode || !set.is_certain(cred, &attr) || !self.may_give_away(&attr, change) {
            return None;
        }

        let made = v1::Behind { made: Some(now), ino: 0, replaced: 0, needs: 0 };
        let change = v1::SetAttr { ino: attr.ino, ..set.change() };
        self.submit_async(&order, cred, mutation::Op::SetAttr(change), made, &attr, false)?;
        if set.atime.is_some() {
            self.atimes.forget(InodeNo(attr.ino));
        }
        set.show(&mut attr);
        attr.changed(now);
        self.cache.apply_local(&attr);
        Some(attr)
    }

    /// Caches all names of a write-leased directory, so that the client knows without a query which names are
    /// free. False: they were already cached, there are too many, or this client changed them meanwhile.
    pub(super) async fn learn_names(&self, dir: InodeNo) -> bool {
        let leases = self.session.leases();
        if !leases.may_write(dir) || self.cache.unknown_after(dir).is_none() {
            return false;
        }

        let names = self.cache.attr(dir).map(|(attr, _)| attr.size);
        let small = names.filter(|names| *names < ENTRIES_LEARNED_MAX as u64);
        if !small.is_some_and(|names| self.async_meta.order().should_list(dir, names, leases.now())) {
            return false;
        }

        let mut last_cookie = None;
        while let Some(cookie) = self.cache.unknown_after(dir) {
            if last_cookie.is_some_and(|last_cookie| last_cookie >= cookie) {
                return false;
            }

            last_cookie = Some(cookie);
            let ticket = self.cache.ticket();
            let query = v1::ReadDir {
                ino: dir.get(),
                cookie,
                max_entries: DIR_PAGE_MAX,
                plus: false,
                ..Default::default()
            };

            let response = self.session.ask(&own_cred(), query::Op::ReadDir(query)).await;
            let Ok(answer::Body::DirPage(page)) = response.result else { return false };
            self.cache.put_page(&ticket.at(response.seen), dir, cookie, &page);
        }

        true
    }

    /// Whether a file keeps its write lease after the last close. It does while its directory is leased, so
    /// that it can be renamed and removed asynchronously. Otherwise other clients should be able to read its
    /// attributes without a callback.
    pub(super) fn keeps_lease(&self, file: &FileState) -> bool {
        if !file.written.load(Ordering::Relaxed) {
            return true;
        }
        // Its unused credit returns with the lease.
        if file.is_near_quota() {
            return false;
        }

        let is_leased = |ino| self.session.leases().may_write(ino);
        let mut order = self.async_meta.order();
        // An earlier open may have created it (dpkg reopens what it has unpacked), or it may have moved
        // since.
        let home = order.0.idle_leases.home(file.ino).or_else(|| file.home());
        home.is_some_and(|dir| is_leased(dir) && order.0.idle_leases.add(dir, file.ino, is_leased))
    }

    /// The masters have moved a file to another directory. A client that reads that directory should need no
    /// callback for it.
    pub(super) fn moved(&self, dir: InodeNo, ino: InodeNo) {
        let is_leased = |ino| self.session.leases().may_write(ino);
        // Even if the directory is not leased: the next close must know where the file is.
        let added = self.async_meta.order().0.idle_leases.add(dir, ino, is_leased);
        let stays = (added && is_leased(dir)) || self.files.is_open(ino);
        if !stays {
            self.session.downgrade_if_clean(ino, || self.data.dirty(ino).is_none());
        }
    }

    /// Another client wants to read or change a directory: downgrades the idle leases on its entries, so that
    /// it can read them too.
    pub(super) fn share_names(&self, dir: InodeNo) {
        let others = {
            let mut order = self.async_meta.order();
            order.0.taken.remove(&dir);
            let idle_leases = &mut order.0.idle_leases;
            let (dirs, others): (Vec<InodeNo>, Vec<InodeNo>) =
                idle_leases.take(dir).into_iter().partition(|ino| idle_leases.has_in(*ino));
            // Subdirectories that contain idle leases stay write-leased. They are shared when another client
            // reads them.
            dirs.into_iter().all(|ino| idle_leases.add(dir, ino, |_| true));
            others
        };

        for ino in others {
            if !self.files.is_open(ino) {
                self.session.downgrade_if_clean(ino, || self.data.dirty(ino).is_none());
            }
        }
    }

    /// An asynchronous operation failed after it was acknowledged: invalidates everything that it touched.
    pub(super) async fn undo(&self, failed_op: &FailedOp) {
        let FailedOp { change, made, touched, error } = failed_op;
        tracing::error!(?change, %error, "asynchronous metadata operation failed after it was acknowledged");
        for entry in change.describe().names() {
            self.cache.forget_name(entry.parent, entry.name);
        }
        if matches!(change, mutation::Op::Create(_)) {
            // A writer gets the error on the file. Other programs get it when they sync the file or change
            // its directory.
            if self.files.is_written(InodeNo(made.ino)) {
                self.data.keep_error(InodeNo(made.ino), error.clone());
            }
            return_unused_lease(&self.session, &self.data, InodeNo(made.ino));
        }

        if let Some(ino) = tracker::resized(change).map(InodeNo) {
            self.data.forget_layout(ino);
            self.session.leases().resized(ino, 0);
            self.cache.disown_attr(ino);
            self.session.settle_refused_resize(ino, || match error.code {
                ErrorCode::ErrorNoSpace | ErrorCode::ErrorQuota => self.data.fail(ino, error),
                _ => self.data.reject(ino, error),
            });
            if self.files.is_written(ino) {
                self.data.keep_error(ino, error.clone());
            }
        }

        for ino in touched.iter().copied() {
            self.xattrs.forget(ino);
            self.cache.disown_attr(ino);
            self.files.linked(ino);
            if let Some(kernel) = self.kernel.get() {
                kernel.forget(ino).await;
            }
        }
    }

    /// Sets or removes an xattr asynchronously, ordered after the inode's written data. None: only the master
    /// can decide the outcome.
    pub(super) fn xattr_async(&self, cred: &Cred, ino: InodeNo, change: &mutation::Op) -> Option<()> {
        let (mutation::Op::SetXattr(v1::SetXattr { name, .. })
        | mutation::Op::RemoveXattr(v1::RemoveXattr { name, .. })) = change
        else {
            return None;
        };
        if !self.allows_async(cred) {
            return None;
        }

        let order = self.async_meta.order();
        let Operand { attr, has_data } = self.operand(ino)?;
        if let mutation::Op::SetXattr(set) = change {
            let has_credit = self.files.state(ino).is_some_and(|file| file.is_near_quota());
            if has_credit || !self.may_charge(&attr, (name.len() + set.value.len()) as u64) {
                return None;
            }
        }

        // A later chmod may reach the master first, together with the data.
        let is_permitted = self.overlaid(attr).surely_lets_label(cred, name) && (!has_data || cred.is_root());
        let term = self.session.leases().term(ino).filter(|_| is_permitted)?;
        let now = self.time_after(&[&attr]);
        let made = v1::Behind { made: Some(now), ino: 0, replaced: 0, needs: 0 };
        let submit = || self.submit_async(&order, cred, change.clone(), made, &attr, has_data);
        let place = self.xattrs.change(&attr, term, change, submit)?;

        self.cache.apply_local_after_data(&attr, has_data, |attr| {
            attr.bare = false;
            attr.changed(now);
        });
        self.follow(&attr, has_data, place);
        Some(())
    }

    /// Submits an operation that the client is about to acknowledge. `before`: the inode that it changes,
    /// whose version then rises by one. `after_bytes`: it waits until that inode's data is committed, and the
    /// caller must call [`ClientState::follow`]. None: the program must wait for the master.
    fn submit_async(
        &self,
        order: &Order<'_>,
        cred: &Cred,
        change: mutation::Op,
        made: v1::Behind,
        before: &Attr,
        after_bytes: bool,
    ) -> Option<QueuePosition> {
        let ino = InodeNo(before.ino);
        self.journal_before_change(order, ino, after_bytes).ok()?;

        let pending_op = PendingOp {
            session: crate::Master::session(&*self.session),
            ino,
            // Almost always one commit comes before.
            version: before.version + u64::from(after_bytes) + 1,
            other: if matches!(change, mutation::Op::Create(_)) { InodeNo(made.ino) } else { ino },
            ctime: made.made,
            after_bytes,
        };

        let rights = v1::Rights { mode: before.mode, uid: before.uid, gid: before.gid };
        let previous_rights = matches!(change, mutation::Op::SetAttr(_)).then_some(rights);
        let place = self.session.submit_async(cred, change, made, pending_op, previous_rights)?;
        self.async_meta.acknowledged.fetch_add(1, Ordering::Relaxed);
        Some(place)
    }

    /// Has the operation sent once the inode's written data is committed. The cache already reflects the
    /// operation.
    fn follow(&self, changed: &Attr, after_bytes: bool, place: QueuePosition) {
        if after_bytes {
            self.data.follow(InodeNo(changed.ino), place);
        }
    }

    /// Counts a file that is about to get a name in another directory. False: the master must check its
    /// quotas first.
    fn may_move(&self, file: Attr) -> bool {
        let file = self.overlaid(file);
        self.may_charge(&file, file.size)
    }

    /// Whether this user's operations may be asynchronous at all.
    fn allows_async(&self, cred: &Cred) -> bool {
        !self.config.sync_names && !self.is_squashed(cred) && !self.session.masters_are_low_on_space()
    }

    /// Whether root squashing or a user identity changes this credential at the master.
    pub(super) fn is_squashed(&self, cred: &Cred) -> bool {
        if let Some(user) = self.session.user() {
            let covers = |one: &Cred, other: &Cred| other.groups.iter().all(|group| one.in_group(*group));
            return (cred.uid, cred.gid) != (user.uid, user.gid)
                || !covers(user, cred)
                || !covers(cred, user);
        }
        (cred.is_root() || cred.in_group(0)) && self.session.squashes_root()
    }

    /// The attributes of a write-leased directory whose entries `cred` may certainly change.
    fn changeable_dir(&self, cred: &Cred, dir: InodeNo) -> Option<Attr> {
        let (attr, _) = self.cache.attr(dir).filter(|_| self.session.leases().may_write(dir))?;
        (attr.surely_lets_change_names(cred) && !self.may_inherit_policy(&attr)).then_some(attr)
    }

    /// The attributes of a write-leased, cached inode that has no uncommitted data.
    fn clean_leased_attr(&self, ino: InodeNo) -> Option<Attr> {
        self.operand(ino).filter(|named| !named.has_data).map(|named| named.attr)
    }

    /// A write-leased, cached inode whose data is either all committed, or all uncommitted and certain to be
    /// committed soon.
    fn operand(&self, ino: InodeNo) -> Option<Operand> {
        // Check this first: the cached attributes already cover any data that has left the buffer.
        let has_data = self.data.dirty(ino).is_some();
        let (attr, _) = self.cache.attr(ino).filter(|_| self.session.leases().may_write(ino))?;
        // Data may be followed only while its daemons have ample space. So a removal does not queue behind
        // data that waits for the space that it frees.
        let certain = (!has_data || attr.size == 0) && self.data.may_be_followed(ino);
        (attr.flags == 0 && attr.nlink > 0 && certain).then_some(Operand { attr, has_data })
    }

    /// An inode that may lose a name. If that is its last name and the file is not open here, the operation
    /// need not follow its data. The data is stored only for other clients that have the file open, if any.
    fn loses_name(&self, ino: InodeNo) -> Option<Operand> {
        let (attr, _) = self.cache.attr(ino).filter(|_| self.session.leases().may_write(ino))?;
        let is_last_use = attr.flags == 0 && attr.nlink == 1 && !self.files.is_open(ino);
        if is_last_use { Some(Operand { attr, has_data: false }) } else { self.operand(ino) }
    }

    /// The master's current time, but no earlier than the ctime of any of these inodes.
    fn time_after(&self, attrs: &[&Attr]) -> Timestamp {
        let now = crate::Master::now(&*self.session);
        attrs.iter().filter_map(|attr| attr.ctime).chain([now]).max_by_key(Timestamp::key).unwrap_or(now)
    }
}

impl ClientState {
    /// Whether an operation on a name could be asynchronous if the name's inode were write-leased.
    pub(super) fn lacks_entry(&self, dir: InodeNo, name: &[u8]) -> bool {
        let leases = self.session.leases();
        let known = self.cache.name(dir, name);
        leases.may_write(dir) && known.is_none_or(|(ino, _)| ino.is_some_and(|ino| !leases.may_write(ino)))
    }
}

/// Whether a name is ordinary. Special and invalid names are left to the master.
fn is_plain(name: &[u8]) -> bool {
    !matches!(name, b"." | b"..") && !name.iter().any(|byte| matches!(byte, 0 | b'/'))
}

/// Whether `cred` may certainly create an inode of this kind.
fn may_create(cred: &Cred, create: &v1::Create) -> bool {
    match create.kind() {
        Kind::File | Kind::Dir | Kind::Fifo | Kind::Socket => true,
        Kind::Symlink => {
            !create.target.is_empty()
                && create.target.len() < dfs_proto::limits::PATH_MAX
                && !create.target.contains(&0)
        }
        Kind::Char | Kind::Block => cred.is_root(),
        Kind::Unspecified => false,
    }
}
