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

mod acls;
mod acquire;
mod attrs;
mod idle;
mod names;
mod resize;
pub(super) mod tree_scan;
mod versions;

pub(super) use acquire::Change;

use super::lease_recall::return_unused_lease;
use super::{Client, ClientState, own_cred};
use crate::async_meta::contention::{ContendedDirs, Streak};
use crate::async_meta::idle_leases::IdleLeases;
use crate::async_meta::inode_numbers::InodeNumbers;
use crate::async_meta::tracker;
use crate::cache::ENTRIES_LEARNED_MAX;
use crate::leases::LeaseTerm;
use crate::session::{FailedOp, PendingOp, QueuePosition, Session};
use dfs_env::defect::{self, Defect};
use dfs_proto::InodeNo;
use dfs_proto::limits::DIR_PAGE_MAX;
use dfs_proto::posix::permissions::Permissions;
use dfs_proto::v1::{self, Attr, Cred, ErrorCode, Timestamp, WaitCause, answer, mutation, query};
use parking_lot::{Mutex, MutexGuard};
use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The maximum number of directories whose progress in leasing their entries is remembered.
const TAKEN_MAX: usize = 4096;
/// Above this many entries, those of answered followers are removed. At most half as many can wait for data.
const FOLLOWERS_MAX: usize = 2048;
/// The interval after which the client lists a directory again whose entries have changed meanwhile.
const LIST_AGAIN: Duration = Duration::from_secs(1);
/// How often a directory of a few pages may be listed within that interval. Each synchronous mutation
/// invalidates its cached listing.
const LISTED_MAX: u32 = 8;
const FEW_NAMES: u64 = 4 * DIR_PAGE_MAX as u64;
/// After this many setattr or link calls, never [`LIST_AGAIN`] apart, the client expects the program to continue with
/// sibling inodes.
const SET_MANY: u32 = 8;

/// The result of an asynchronous operation, or why the program must wait for the master.
pub(super) type OrWait<T> = Result<T, WaitCause>;

/// Goes on only if a condition holds.
fn require(holds: bool, cause: WaitCause) -> OrWait<()> {
    if holds { Ok(()) } else { Err(cause) }
}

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
    /// The directory and the result of the last lookup at the master, or of the last hint.
    last_lookup: Option<(InodeNo, InodeNo)>,
    /// What operations that wait for a file's data need of its rights. An entry may outlast them.
    followers: HashMap<InodeNo, Reliance>,
    /// The directories that a user identity must be able to search for the current operation.
    path: Vec<InodeNo>,
}

/// What the permission of an operation depends on.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reliance {
    Owner,
    OwnerWrites,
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
        let mut state = self.state.lock();
        state.path.clear();
        Order(state)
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
    /// The directory in which an inode was found just now.
    fn last_home(&self, ino: InodeNo) -> Option<InodeNo> {
        self.0.last_lookup.filter(|(_, found)| *found == ino).map(|(dir, _)| dir)
    }

    /// Whether listing a directory of this size is worthwhile. It is not if its listing was invalidated
    /// repeatedly just before.
    fn should_list(&mut self, dir: InodeNo, names: u64, now: Duration) -> bool {
        let most = if names <= FEW_NAMES { LISTED_MAX } else { 1 };
        let before = self.0.listed.filter(|(last, since, _)| *last == dir && now < *since + LIST_AGAIN);
        let (since, times) = before.map_or((now, 0), |(_, since, times)| (since, times));
        self.0.listed = Some((dir, since, times + 1));
        times < most
    }

    /// Counts a setattr or link that is about to go to the master. Returns whether there were many recently.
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
    /// Caches all names of a write-leased directory, so that the client knows without a query which names are
    /// free. False: they were already cached, there are too many, or this client changed them meanwhile.
    pub(super) async fn learn_names(&self, cred: &Cred, dir: InodeNo) -> bool {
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

            let response = self.session.ask(&self.lister(cred), query::Op::ReadDir(query)).await;
            let Ok(answer::Body::DirPage(page)) = response.result else { return false };
            self.cache.put_page(&ticket.at(response.seen), dir, cookie, &page);
        }

        true
    }

    /// An asynchronous operation failed after it was acknowledged: invalidates everything that it touched.
    pub(super) async fn undo(&self, failed_op: &FailedOp) {
        let FailedOp { change, made, touched, error } = failed_op;
        if let mutation::Op::Tree(keep) = change {
            return self.version_not_kept(InodeNo(keep.ino), error);
        }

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
            self.cache.forget_acls(ino);
            self.cache.disown_attr(ino);
            self.files.linked(ino);
            if let Some(kernel) = self.kernel.get() {
                kernel.forget(ino).await;
            }
        }
    }

    /// Submits an operation that the client is about to acknowledge. `before`: the inode that it changes,
    /// whose version then rises by one. `after_bytes`: it waits until that inode's data is committed, and the
    /// caller must call [`ClientState::follow`].
    fn submit_async(
        &self,
        order: &mut Order<'_>,
        cred: &Cred,
        change: mutation::Op,
        made: v1::Behind,
        before: &Attr,
        after_bytes: bool,
    ) -> OrWait<QueuePosition> {
        let ino = InodeNo(before.ino);
        self.journal_before_change(order, ino, after_bytes).or(Err(WaitCause::Mount))?;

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
        let is_xattr = matches!(change, mutation::Op::SetXattr(_) | mutation::Op::RemoveXattr(_));
        let relies_on_rights = after_bytes && !cred.is_root() && !change.keeps_version();
        let place = self.session.submit_async(cred, change, made, pending_op, previous_rights)?;

        if relies_on_rights {
            self.add_follower(order, ino, if is_xattr { Reliance::OwnerWrites } else { Reliance::Owner });
        }
        if !order.0.path.is_empty() {
            self.session.relies_on_path(place, &order.0.path);
        }
        self.async_meta.acknowledged.fetch_add(1, Ordering::Relaxed);
        Ok(place)
    }

    fn add_follower(&self, order: &mut Order<'_>, ino: InodeNo, reliance: Reliance) {
        let followers = &mut order.0.followers;
        if followers.len() >= FOLLOWERS_MAX {
            followers.retain(|ino, _| self.cache.has_followers(*ino));
        }

        let known = followers.entry(ino).or_insert(reliance);
        *known = reliance.max(*known);
    }

    /// Has the operation sent once the inode's written data is committed. The cache already reflects the
    /// operation.
    fn follow(&self, changed: &Attr, after_bytes: bool, place: QueuePosition) {
        if after_bytes {
            self.data.follow(InodeNo(changed.ino), place);
        }
    }

    /// Whether operations may be asynchronous at all.
    fn allows_async(&self) -> bool {
        !self.config.sync_names && !self.session.masters_are_low_on_space()
    }

    /// Begins an asynchronous operation. Returns the credentials that the master checks it with.
    fn begin_async<'c>(&'c self, cred: &'c Cred) -> OrWait<(Order<'c>, Cow<'c, Cred>)> {
        require(!self.config.sync_names, WaitCause::Mount)?;
        require(self.allows_async(), WaitCause::Health)?;
        Ok((self.async_meta.order(), self.effective(cred)))
    }

    /// The cached attributes of a write-leased inode.
    pub(super) fn write_leased_attr(&self, ino: InodeNo) -> OrWait<Attr> {
        let cached = self.cache.attr(ino);
        require(self.session.leases().may_write(ino), WaitCause::Lease)?;
        cached.map(|(attr, _)| attr).ok_or(WaitCause::NotCached)
    }

    /// What a name in a write-leased directory refers to.
    fn target_of(&self, dir: InodeNo, name: &[u8]) -> OrWait<Option<InodeNo>> {
        self.cache.name(dir, name).map(|(ino, _)| ino).ok_or(WaitCause::NotCached)
    }

    /// A write-leased directory whose entries `cred` may certainly change, as far as its sticky bit allows.
    fn changeable_dir(&self, order: &mut Order<'_>, cred: &Cred, ino: InodeNo) -> OrWait<Permissions> {
        let dir = self.cache.with_acls(self.write_leased_attr(ino)?);
        let by_mode = || Permissions::from(Attr { has_acl: false, ..dir.attr }).lets_change_names(cred);
        let is_allowed =
            if defect::has(Defect::AclIgnored) { by_mode() } else { dir.lets_change_names(cred) };
        if !is_allowed {
            return Err(if dir.lacks_acls() { WaitCause::NotCached } else { WaitCause::Permission });
        }

        self.check_reachable(order, &dir.attr)?;
        require(!self.may_inherit_policy(&dir.attr), WaitCause::Policy)?;
        Ok(dir)
    }

    /// As [`ClientState::check_path`], for the current operation.
    pub(super) fn check_reachable(&self, order: &mut Order<'_>, attr: &Attr) -> OrWait<()> {
        let ino = InodeNo(attr.ino);
        let path = self.check_path(attr, || {
            let first_name = self.files.state(ino).and_then(|file| file.first_name());
            let by_name = || {
                self.cache.recent_name(ino, first_name).filter(|(dir, name)| {
                    self.cache.name(*dir, name).is_some_and(|(named, _)| named == Some(ino))
                })
            };
            let leased_in = order.0.idle_leases.home(ino).filter(|dir| self.session.leases().may_write(*dir));
            leased_in.or_else(|| order.last_home(ino)).or_else(|| by_name().map(|(dir, _)| dir))
        })?;
        order.0.path.extend(path);
        Ok(())
    }

    /// The attributes of a write-leased, cached inode that has no uncommitted data.
    fn clean_leased_attr(&self, ino: InodeNo) -> OrWait<Attr> {
        let named = self.operand(ino)?;
        require(!named.has_data, WaitCause::Data)?;
        Ok(named.attr)
    }

    /// A write-leased, cached inode whose data is either all committed, or all uncommitted and certain to be
    /// committed soon.
    fn operand(&self, ino: InodeNo) -> OrWait<Operand> {
        // Check this first: the cached attributes already cover any data that has left the buffer.
        let has_data = self.data.dirty(ino).is_some();
        let attr = self.write_leased_attr(ino)?;
        require(attr.flags == 0, WaitCause::Permission)?;
        require(attr.nlink > 0, WaitCause::Operation)?;

        // Data may be followed only while its daemons have ample space. So a removal does not queue behind
        // data that waits for the space that it frees.
        require((!has_data || attr.size == 0) && self.data.may_be_followed(ino), WaitCause::Data)?;
        Ok(Operand { attr, has_data })
    }

    /// The master's current time, but no earlier than the ctime of any of these inodes.
    fn time_after(&self, attrs: &[&Attr]) -> Timestamp {
        let now = crate::Master::now(&*self.session);
        attrs.iter().filter_map(|attr| attr.ctime).chain([now]).max_by_key(Timestamp::key).unwrap_or(now)
    }
}
