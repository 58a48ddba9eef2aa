//! Inode table: the inodes that the kernel references, their lookup counts, the mount's root, and what the
//! kernel may have cached for each.
//!
//! Cached pages survive an open only if all of them were read under the lease that the client still holds.

use super::aliases::AliasTable;
use super::names::{NameReply, NameTable};
use super::node_ids::NodeIds;
use super::size::KernelSize;
use crate::id_map::{IdMap, shrink_if_sparse};
use bytes::Bytes;
use dfs_client::internal::LeaseTerm;
use dfs_proto::posix::credentials::PRIVILEGED;
use dfs_proto::v1::{Attr, ErrorCode, Kind};
use dfs_proto::{FsError, FsResult, InodeNo};
use parking_lot::{Mutex, MutexGuard};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The kernel's number for the root of a mount.
const FUSE_ROOT: u64 = 1;
/// Locks that different inodes share.
const SHARDS: usize = 16;
/// Within this time a thread that received a reply has been scheduled and has stored it in the kernel's
/// cache.
const REPLY_STORED_WITHIN: Duration = Duration::from_millis(250);

/// The inodes that the kernel references.
pub struct InodeTable {
    root: InodeNo,
    began: Instant,
    pub ids: NodeIds,
    /// The kernel may reference inodes from a process that has crashed.
    is_incomplete: AtomicBool,
    pub names: NameTable,
    pub aliases: AliasTable,
    shards: Vec<Mutex<Shard>>,
}

/// The entries are boxed: the kernel may reference millions, and more than half of the buckets may be empty.
type Shard = IdMap<InodeNo, Box<InodeEntry>>;

#[derive(Default)]
struct InodeEntry {
    lookups: u64,
    is_dir: bool,
    /// It was reported as a regular file.
    is_file: bool,
    /// The kernel has seen it as set-user-id or set-group-id.
    gives_rights: bool,
    /// What it granted whenever the kernel saw it so. None: that has varied, or is unknown after a takeover.
    sole_rights: Option<Box<GrantedRights>>,
    /// It has had a fill or a cached descriptor: pages of it may be in the kernel.
    has_pages: bool,
    /// It has had a fill.
    reads_pages: bool,
    /// In which lease they were read, all of them; none: some were read without.
    pages: Option<LeaseTerm>,
    /// When the kernel's cached name of it expires, in seconds since the mount.
    name: u32,
    /// The earliest expiry of its cached attributes.
    attr: u32,
    /// A directory: a reply has made its attributes cacheable since they were last invalidated.
    has_attr: bool,
    /// The owner last reported to the kernel, and when the kernel has certainly stored it, in seconds since
    /// the mount.
    owner: Option<(u32, u32)>,
    /// The uid and gid of a directory that the kernel has only ever seen with them and with mode 000.
    closed_owner: Option<Box<(u32, u32)>>,
    /// The size last reported to the kernel.
    size: u64,
    kernel_size: KernelSize,
    /// The threads that received the attributes since their last local change.
    recipients: AttrRecipients,
    /// When the last of them was, in milliseconds since the mount.
    replied_at: u64,
    /// Until when the kernel may have outdated permissions, in seconds since the mount.
    rights: u32,
}

impl InodeEntry {
    fn report_rights(&mut self, reported: &Attr) {
        if !gives_rights(reported) {
            return;
        }

        let rights = GrantedRights::of(reported);
        if std::mem::replace(&mut self.gives_rights, true) {
            self.sole_rights.take_if(|sole| **sole != rights);
        } else {
            self.sole_rights = Some(Box::new(rights));
        }
    }

    fn report_owner(&mut self, reported: &Attr, now: u32) {
        let Attr { uid, gid, mode, .. } = *reported;
        self.closed_owner.take_if(|owner| **owner != (uid, gid) || mode & 0o777 != 0);

        match self.owner {
            None => self.owner = Some((uid, 0)),
            Some((before, _)) if before != uid => self.owner = Some((uid, now.saturating_add(2))),
            Some(_) => {}
        }
    }

    fn add_recipient(&mut self, thread: u32, now: Duration) {
        self.recipients = self.recipients.and(thread);
        self.replied_at = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
    }
}

/// Threads that received an inode's attributes. Each one stores its reply in the kernel's cache whenever it
/// next runs. Only its next request proves that it has done so.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum AttrRecipients {
    #[default]
    None,
    One(u32),
    Several,
}

impl AttrRecipients {
    /// Adds a thread. 0 stands for any thread outside this process's pid namespace.
    fn and(self, thread: u32) -> Self {
        match self {
            Self::None if thread != 0 => Self::One(thread),
            Self::One(other) if other == thread => self,
            _ => Self::Several,
        }
    }
}

/// The cached name and attributes of an inode that the kernel still uses without revalidation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Unexpired {
    /// Until when a name, in seconds since the mount; None: not for a second any more.
    pub name: Option<u32>,
    pub attr: bool,
}

/// What the kernel may have cached of an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cached {
    pub is_dir: bool,
    pub has_pages: bool,
}

/// What another process needs to know of an inode to take over the mount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedInode {
    pub ino: u64,
    pub lookups: u64,
    pub is_dir: bool,
    pub has_pages: bool,
    pub gives_rights: bool,
    /// The kernel's size is at most this.
    pub size: u64,
    /// As [`InodeTable::owner`].
    pub owner: Option<(u32, bool)>,
    /// As [`InodeTable::closed_owner`].
    pub closed_owner: Option<(u32, u32)>,
    pub names: Vec<SavedName>,
}

/// A cached name, and how long the kernel may still use it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedName {
    pub parent: u64,
    pub name: Bytes,
    pub left: Duration,
}

impl InodeTable {
    /// With `root` as what the kernel sees as the root of the mount.
    #[must_use]
    pub fn new(root: InodeNo) -> Self {
        let inodes = Self {
            root,
            began: Instant::now(),
            ids: NodeIds::default(),
            is_incomplete: AtomicBool::new(false),
            names: NameTable::default(),
            aliases: AliasTable::default(),
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
        };
        // The kernel knows it without having looked it up.
        inodes.looked_up(root, true, 0);
        inodes
    }

    /// The inode of a kernel node id.
    #[must_use]
    pub fn inode(&self, node: fuser::INodeNo) -> InodeNo {
        if node.0 == FUSE_ROOT { self.root } else { self.ids.inode(node.0) }
    }

    /// The kernel's number of an inode.
    ///
    /// # Errors
    /// ErrorStale for the cluster's root in a mount of a subdirectory: its number is that directory's there,
    /// and nothing leads to it but a file handle of another mount.
    pub fn node(&self, ino: InodeNo) -> FsResult<fuser::INodeNo> {
        if ino == self.root {
            Ok(fuser::INodeNo(FUSE_ROOT))
        } else if ino.get() == FUSE_ROOT {
            Err(FsError::new(ErrorCode::ErrorStale, "outside of the mounted directory"))
        } else {
            let exhausted = || FsError::new(ErrorCode::ErrorOverflow, "no inode number is left: mount again");
            self.ids.node(ino).map(fuser::INodeNo).ok_or_else(exhausted)
        }
    }

    /// The inode that the kernel's root is.
    #[must_use]
    pub fn root(&self) -> InodeNo {
        self.root
    }

    /// Counts one more lookup of an inode, for a reply to this thread; as [`InodeTable::attr_asked`].
    pub fn looked_up(&self, ino: InodeNo, is_dir: bool, thread: u32) {
        let now = self.began.elapsed();
        let mut shard = self.shard(ino);
        let known = shard.entry(ino).or_default();
        known.lookups += 1;
        known.is_dir = is_dir;
        known.add_recipient(thread, now);
    }

    /// Call it in a mount that has had a crash.
    pub fn expect_unknown(&self) {
        self.is_incomplete.store(true, Ordering::Relaxed);
    }

    /// Adds an inode that the kernel knows from a crashed process. It may have cached anything of it.
    pub fn adopt(&self, ino: InodeNo) {
        if self.is_incomplete.load(Ordering::Relaxed) {
            let cached =
                InodeEntry { has_pages: true, reads_pages: true, has_attr: true, ..InodeEntry::default() };
            self.shard(ino).entry(ino).or_insert_with(|| {
                Box::new(InodeEntry { lookups: 1, kernel_size: KernelSize::inherited(u64::MAX), ..cached })
            });
        }
    }

    /// The kernel is about to remove a name.
    pub fn name_removed(&self, dir: InodeNo, name: &[u8]) {
        self.names.removed(dir, name);
        self.aliases.removed(dir, name);
    }

    /// Records that a thread is about to receive attributes. Call it before computing their cache lifetime,
    /// so that a later change learns from [`InodeTable::changed`] that a reply is in flight.
    pub fn attr_asked(&self, ino: InodeNo, thread: u32) {
        let now = self.began.elapsed();
        if let Some(known) = self.shard(ino).get_mut(&ino) {
            known.add_recipient(thread, now);
            known.kernel_size.saw_request(thread);
        }
    }

    /// Its mode or owner may have changed. The kernel checks permissions against the reply that it requests
    /// now, but falls back to the old attributes if that reply is invalidated. So invalidation is suspended
    /// for a second or two. For a set-user-id or set-group-id file it is suspended for good, because the next
    /// exec may come at any time.
    pub fn rights_changed(&self, ino: InodeNo) {
        let soon = self.until(Duration::from_secs(2));
        if let Some(known) = self.shard(ino).get_mut(&ino) {
            known.rights = if known.gives_rights { u32::MAX } else { soon };
        }
    }

    /// Records a thread's change of an inode before the reply. Returns whether the kernel may afterwards
    /// store an older reply to another thread.
    pub fn changed(&self, ino: InodeNo, thread: u32) -> bool {
        let now = self.began.elapsed();
        let mut shard = self.shard(ino);
        let Some(known) = shard.get_mut(&ino).filter(|known| known.rights <= seconds(now)) else {
            return false;
        };
        let recipients = std::mem::take(&mut known.recipients);
        let may_come = now < Duration::from_millis(known.replied_at) + REPLY_STORED_WITHIN;
        may_come && recipients != AttrRecipients::None && recipients != AttrRecipients::One(thread)
    }

    /// Records a name and attributes that the kernel may cache for these times.
    pub fn record_entry(&self, reported: &Attr, name: Duration, attr: Duration) {
        let passed = self.began.elapsed();
        let name = seconds(passed + name);
        let attr = seconds(passed + attr);
        if let Some(known) = self.shard(InodeNo(reported.ino)).get_mut(&InodeNo(reported.ino)) {
            known.report_rights(reported);
            known.report_owner(reported, seconds(passed));
            known.is_file = reported.kind() == Kind::File;
            // Another name of the inode may be cached for longer.
            known.name = name.max(known.name);
            known.attr = attr;
            known.size = reported.size;
        }
    }

    /// Records attributes that the kernel may cache for this time.
    pub fn record_attr(&self, reported: &Attr, attr: Duration) {
        let passed = self.began.elapsed();
        if let Some(known) = self.shard(InodeNo(reported.ino)).get_mut(&InodeNo(reported.ino)) {
            known.report_rights(reported);
            known.report_owner(reported, seconds(passed));
            known.is_dir = reported.kind() == Kind::Dir;
            known.attr = seconds(passed + attr);
            known.size = reported.size;
        }
    }

    /// Whether an inode is known to be a regular file, through which no path leads.
    #[must_use]
    pub fn is_file(&self, ino: InodeNo) -> bool {
        self.shard(ino).get(&ino).is_some_and(|known| known.is_file)
    }

    /// Reads or updates the bounds on the kernel's size. An unknown inode gives the default result.
    pub fn kernel_size<T: Default>(&self, ino: InodeNo, with: impl FnOnce(&mut KernelSize) -> T) -> T {
        self.shard(ino).get_mut(&ino).map(|known| with(&mut known.kernel_size)).unwrap_or_default()
    }

    /// Whether this size was reported last, and no lease of the file has ended just now.
    #[must_use]
    pub fn has_settled_at(&self, ino: InodeNo, size: u64) -> bool {
        self.shard(ino).get(&ino).is_some_and(|known| known.size == size && known.rights <= self.now())
    }

    /// Whether the kernel has ever been shown this file with set-user-id or set-group-id.
    #[must_use]
    pub fn gave_rights(&self, ino: InodeNo) -> bool {
        self.shard(ino).get(&ino).is_some_and(|known| known.gives_rights)
    }

    /// Whether the kernel has ever been shown privileges of this file that it does not grant now.
    #[must_use]
    pub fn gave_other_rights(&self, now: &Attr) -> bool {
        let ino = InodeNo(now.ino);
        self.shard(ino).get(&ino).is_some_and(|known| {
            known.gives_rights && known.sole_rights.as_deref() != Some(&GrantedRights::of(now))
        })
    }

    /// Records attributes that the kernel must not cache. It still uses them to execute the file.
    pub fn attr_shown(&self, reported: &Attr) {
        if let Some(known) = self.shard(InodeNo(reported.ino)).get_mut(&InodeNo(reported.ino)) {
            known.report_rights(reported);
            known.report_owner(reported, self.now());
        }
    }

    /// Records a change of owner through this mount, which the kernel stores under the inode's lock.
    pub fn chowned(&self, reported: &Attr) {
        if let Some(known) = self.shard(InodeNo(reported.ino)).get_mut(&InodeNo(reported.ino)) {
            known.owner = Some((reported.uid, 0));
        }
    }

    /// The owner last reported to the kernel, and whether the kernel has certainly stored it.
    #[must_use]
    pub fn owner(&self, ino: InodeNo) -> Option<(u32, bool)> {
        self.shard(ino).get(&ino)?.owner.map(|(uid, settled_at)| (uid, settled_at <= self.now()))
    }

    /// Records a new directory with mode 000, before the reply that shows it to the kernel.
    pub fn created_closed(&self, attr: &Attr) {
        let ino = InodeNo(attr.ino);
        let closed =
            InodeEntry { closed_owner: Some(Box::new((attr.uid, attr.gid))), ..InodeEntry::default() };
        self.shard(ino).entry(ino).or_insert_with(|| Box::new(closed));
    }

    /// The uid and gid of such a directory, unless the kernel has since been shown others, or any permission.
    #[must_use]
    pub fn closed_owner(&self, dir: InodeNo) -> Option<(u32, u32)> {
        self.shard(dir).get(&dir)?.closed_owner.as_deref().copied()
    }

    /// When this time will have passed, in seconds since the mount.
    fn until(&self, time: Duration) -> u32 {
        seconds(self.began.elapsed() + time)
    }

    /// What stays cached of an inode for at least a second. Only an estimate: the kernel may evict anything
    /// at any time.
    #[must_use]
    pub fn unexpired(&self, ino: InodeNo) -> Unexpired {
        let soon = self.now().saturating_add(1);
        self.shard(ino).get(&ino).map_or_else(Unexpired::default, |known| Unexpired {
            name: Some(known.name).filter(|until| *until > soon),
            attr: known.attr > soon,
        })
    }

    /// Seconds since the mount.
    #[must_use]
    pub fn now(&self) -> u32 {
        self.until(Duration::ZERO)
    }

    /// The kernel is about to forget the attributes of an inode, or some of them.
    pub fn attr_dropped(&self, ino: InodeNo) {
        if let Some(known) = self.shard(ino).get_mut(&ino) {
            known.attr = 0;
        }
    }

    /// A write invalidates the kernel's attributes, and may raise its size to `end`.
    pub fn record_write(&self, ino: InodeNo, thread: u32, end: u64) {
        if let Some(known) = self.shard(ino).get_mut(&ino) {
            known.attr = 0;
            known.kernel_size.saw_request(thread);
            known.kernel_size.may_rise_to(end);
        }
    }

    /// Sets whether the kernel may have valid attributes of a directory, and returns the previous value.
    pub fn set_has_attr(&self, dir: InodeNo, has_attr: bool) -> bool {
        self.shard(dir).get_mut(&dir).is_some_and(|known| std::mem::replace(&mut known.has_attr, has_attr))
    }

    /// The names of an inode are about to be invalidated.
    pub fn name_dropped(&self, ino: InodeNo) {
        if let Some(known) = self.shard(ino).get_mut(&ino) {
            known.name = 0;
        }
    }

    /// Subtracts `lookups` from the inode's lookup count (FORGET).
    pub fn forget(&self, ino: InodeNo, lookups: u64) {
        let mut shard = self.shard(ino);
        let Some(known) = shard.get_mut(&ino) else { return };
        known.lookups = known.lookups.saturating_sub(lookups);
        if known.lookups == 0 && ino != self.root {
            shard.remove(&ino);
            shrink_if_sparse(&mut shard);
            // Under the lock, so that this cannot remove the name of a later lookup.
            self.names.forget(ino);
            self.aliases.forget(ino);
        }
    }

    /// What the kernel may have cached of an inode, if it knows it.
    #[must_use]
    pub fn known(&self, ino: InodeNo) -> Option<Cached> {
        let shard = self.shard(ino);
        shard.get(&ino).map(|known| Cached { is_dir: known.is_dir, has_pages: known.has_pages })
    }

    /// A file is opened under this lease. Answers whether the kernel may keep the pages that it has.
    pub fn opened(&self, ino: InodeNo, term: Option<LeaseTerm>, is_cached: bool) -> bool {
        let mut shard = self.shard(ino);
        let known = shard.entry(ino).or_default();
        let keep = known.has_pages && term.is_some() && known.pages == term;
        known.has_pages |= is_cached;
        known.pages = term;
        keep
    }

    /// The kernel reads pages of a file, to keep them.
    pub fn reads_pages(&self, ino: InodeNo) {
        if let Some(known) = self.shard(ino).get_mut(&ino) {
            known.has_pages = true;
            known.reads_pages = true;
        }
    }

    /// Whether the kernel has read pages of a file.
    #[must_use]
    pub fn is_read(&self, ino: InodeNo) -> bool {
        self.shard(ino).get(&ino).is_some_and(|known| known.reads_pages)
    }

    /// The kernel is about to drop all pages of a file.
    pub fn pages_dropped(&self, ino: InodeNo) {
        if let Some(known) = self.shard(ino).get_mut(&ino) {
            known.pages = None;
        }
    }

    /// All inodes that the kernel references. No request may be in progress.
    #[must_use]
    pub fn save(&self) -> Vec<SavedInode> {
        let mut saved = Vec::new();
        let now = self.now();
        for shard in &self.shards {
            let shard = shard.lock();
            saved.extend(shard.iter().map(|(ino, known)| {
                let InodeEntry { lookups, is_dir, has_pages, gives_rights, .. } = **known;
                let size = known.size.max(known.kernel_size.largest());
                let names = self.names_to_save(*ino, is_dir);
                let owner = known.owner.map(|(uid, settled_at)| (uid, settled_at <= now));
                let closed_owner = known.closed_owner.as_deref().copied();
                SavedInode {
                    ino: ino.get(),
                    lookups,
                    is_dir,
                    has_pages,
                    gives_rights,
                    size,
                    owner,
                    closed_owner,
                    names,
                }
            }));
        }
        saved
    }

    /// The names that the kernel may cache. It keeps a directory at its place beyond their time-outs, which
    /// matters if another client moves it.
    fn names_to_save(&self, ino: InodeNo, is_dir: bool) -> Vec<SavedName> {
        let mut names = self.names.names_of(ino);
        if is_dir && names.is_empty() {
            let expired = self.aliases.bound_to(ino).into_iter();
            names.extend(expired.map(|alias| (alias.dir, alias.name.into(), Duration::ZERO)));
        }
        names.into_iter().map(|(parent, name, left)| SavedName { parent: parent.get(), name, left }).collect()
    }

    /// Adds the inodes that the previous process saved.
    pub fn restore(&self, saved: Vec<SavedInode>) {
        let reply = NameReply::to(0);
        let soon = self.now().saturating_add(2);
        for SavedInode { ino, lookups, is_dir, has_pages, gives_rights, size, owner, closed_owner, names } in
            saved
        {
            // A directory's pages hold its listing.
            let ino = InodeNo(ino);
            let has_pages = has_pages || is_dir;
            let rights = if gives_rights { u32::MAX } else { 0 };
            let known = InodeEntry {
                lookups,
                is_dir,
                has_pages,
                reads_pages: has_pages,
                has_attr: is_dir,
                gives_rights,
                size,
                kernel_size: KernelSize::inherited(size),
                rights,
                owner: owner.map(|(uid, is_settled)| (uid, if is_settled { 0 } else { soon })),
                closed_owner: closed_owner.map(Box::new),
                ..InodeEntry::default()
            };
            self.shard(ino).insert(ino, Box::new(known));

            for SavedName { parent, name, left } in names {
                // The owner is unknown.
                self.names.record((InodeNo(parent), &name), (ino, u32::MAX), left, &reply);
                let attr = Attr { ino: ino.get(), ..Attr::default() };
                self.aliases.record((InodeNo(parent), &name), &attr, left, 0);
            }
        }
    }

    fn shard(&self, ino: InodeNo) -> MutexGuard<'_, Shard> {
        let index = usize::try_from(ino.get() % SHARDS as u64).expect("below 16");
        self.shards[index].lock()
    }
}

/// Whether a file is run with the rights of its owner or group. (A directory's set-group-id is about what is
/// made in it.)
fn gives_rights(attr: &Attr) -> bool {
    attr.kind() == Kind::File && attr.mode & PRIVILEGED != 0
}

fn seconds(time: Duration) -> u32 {
    u32::try_from(time.as_secs()).unwrap_or(u32::MAX)
}

/// As whom a set-id program runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct GrantedRights {
    bits: u32,
    uid: u32,
    gid: u32,
}

impl GrantedRights {
    const fn of(attr: &Attr) -> Self {
        Self { bits: attr.mode & PRIVILEGED, uid: attr.uid, gid: attr.gid }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_stays_closed_only_while_the_kernel_has_seen_nothing_else() {
        let closed = Attr { ino: 9, kind: Kind::Dir.into(), uid: 3, gid: 4, ..Attr::default() };
        for other in [Attr { mode: 0o010, ..closed }, Attr { uid: 5, ..closed }, Attr { gid: 5, ..closed }] {
            let inodes = InodeTable::new(InodeNo::ROOT);
            inodes.created_closed(&closed);
            inodes.record_attr(&closed, Duration::ZERO);
            assert_eq!(inodes.closed_owner(InodeNo(9)), Some((3, 4)));

            inodes.attr_shown(&other);
            inodes.record_attr(&closed, Duration::ZERO);
            assert_eq!(inodes.closed_owner(InodeNo(9)), None);
        }
    }

    const INO: InodeNo = InodeNo(7);

    fn attr() -> Attr {
        Attr { ino: INO.get(), kind: Kind::File.into(), ..Attr::default() }
    }

    #[test]
    fn the_root_of_a_subdirectory_mount_is_the_kernels_root() {
        let inodes = InodeTable::new(InodeNo(99));
        assert_eq!(inodes.inode(fuser::INodeNo(1)), InodeNo(99));
        assert_eq!(inodes.node(InodeNo(99)), Ok(fuser::INodeNo(1)));
        assert_eq!(inodes.node(InodeNo(5)), Ok(fuser::INodeNo(5)));
        assert_eq!(inodes.node(InodeNo::ROOT).map_err(|error| error.code), Err(ErrorCode::ErrorStale));
        let whole = InodeTable::new(InodeNo::ROOT);
        assert_eq!(whole.node(InodeNo::ROOT), Ok(fuser::INodeNo(1)));
        assert_eq!(whole.known(InodeNo::ROOT), Some(Cached { is_dir: true, has_pages: false }));
    }

    #[test]
    fn forgotten_inodes_free_their_buckets() {
        let inodes = InodeTable::new(InodeNo::ROOT);
        let in_one_shard = (0..60_000).map(|index| InodeNo(INO.get() + index * SHARDS as u64));
        in_one_shard.clone().for_each(|ino| inodes.looked_up(ino, false, 1));
        in_one_shard.skip(1).for_each(|ino| inodes.forget(ino, 1));

        assert!(inodes.shard(INO).capacity() <= 16_384);
        assert!(inodes.known(INO).is_some());
    }

    #[test]
    fn an_inode_is_forgotten_when_the_kernel_has_given_back_every_lookup() {
        let inodes = InodeTable::new(InodeNo::ROOT);
        assert_eq!(inodes.known(INO), None);
        inodes.looked_up(INO, false, 1);
        inodes.looked_up(INO, false, 1);
        inodes.forget(INO, 1);
        assert_eq!(inodes.known(INO), Some(Cached { is_dir: false, has_pages: false }));
        inodes.forget(INO, 1);
        assert!(inodes.shard(INO).is_empty());
        inodes.forget(INO, 3);
    }

    #[test]
    fn cached_names_and_attributes_end_by_expiry_or_invalidation() {
        let inodes = InodeTable::new(InodeNo::ROOT);
        let long = Duration::from_secs(18);
        let all = Unexpired { name: Some(18), attr: true };
        inodes.record_entry(&attr(), long, long);
        assert_eq!(inodes.unexpired(INO), Unexpired::default(), "it does not know it");

        inodes.looked_up(INO, false, 1);
        assert_eq!(inodes.unexpired(INO), Unexpired::default());
        inodes.record_entry(&attr(), long, long);
        assert_eq!(inodes.unexpired(INO), all);

        inodes.attr_dropped(INO);
        assert_eq!(inodes.unexpired(INO), Unexpired { attr: false, ..all });
        inodes.record_attr(&attr(), long);
        assert_eq!(inodes.unexpired(INO), all);

        inodes.record_entry(&attr(), long, long);
        inodes.name_dropped(INO);
        assert_eq!(inodes.unexpired(INO), Unexpired { name: None, attr: true });
        inodes.record_entry(&attr(), long, Duration::ZERO);
        assert_eq!(inodes.unexpired(INO), Unexpired { attr: false, ..all });

        inodes.record_entry(&attr(), Duration::ZERO, long);
        assert_eq!(inodes.unexpired(INO), all, "under another name");
    }

    #[test]
    fn a_reply_to_another_thread_may_be_stored_after_a_change() {
        let mut inodes = InodeTable::new(InodeNo::ROOT);
        inodes.looked_up(INO, true, 1);
        inodes.attr_asked(INO, 1);
        assert!(!inodes.changed(INO, 1), "it has taken that in before it asked for the change");

        inodes.attr_asked(INO, 1);
        assert!(inodes.changed(INO, 2) && !inodes.changed(INO, 2));
        for thread in [2, 1] {
            inodes.attr_asked(INO, thread);
        }
        assert!(inodes.changed(INO, 1) && !inodes.changed(INO, 1));

        inodes.attr_asked(INO, 0);
        assert!(inodes.changed(INO, 0), "that may be two");
        inodes.changed(InodeNo::ROOT, 1);
        inodes.attr_asked(InodeNo::ROOT, 1);
        assert!(inodes.changed(InodeNo::ROOT, 2));

        // The thread has been scheduled by now.
        inodes.attr_asked(INO, 1);
        inodes.began = inodes.began.checked_sub(REPLY_STORED_WITHIN).expect("the machine has run for longer");
        assert!(!inodes.changed(INO, 2));

        // A reply that decides a permission check must not be discarded.
        inodes.attr_asked(INO, 1);
        inodes.rights_changed(INO);
        assert!(!inodes.changed(INO, 2));
    }

    #[test]
    fn a_late_exec_gets_the_reply_that_shows_lost_privileges() {
        let mut inodes = InodeTable::new(InodeNo::ROOT);
        let other = InodeNo(8);
        for (ino, mode) in [(INO, 0o4755), (other, 0o755)] {
            inodes.looked_up(ino, false, 1);
            inodes.record_entry(&Attr { ino: ino.get(), mode, ..attr() }, Duration::ZERO, Duration::ZERO);
            inodes.rights_changed(ino);
        }
        let earlier = inodes.began.checked_sub(Duration::from_secs(3));
        inodes.began = earlier.expect("the machine has run for longer");
        for ino in [INO, other] {
            inodes.attr_asked(ino, 1);
        }
        assert!(!inodes.changed(INO, 2) && inodes.changed(other, 2));
    }

    #[test]
    fn pages_are_kept_over_an_open_only_under_the_lease_that_they_were_read_under() {
        let inodes = InodeTable::new(InodeNo::ROOT);
        let [one, two] = [LeaseTerm::new(1), LeaseTerm::new(2)].map(Some);
        assert!(!inodes.opened(INO, one, true), "there are none");
        assert!(inodes.opened(INO, one, true));
        assert!(!inodes.opened(INO, two, true) && inodes.opened(INO, two, true));
        assert!(!inodes.opened(INO, None, true) && !inodes.opened(INO, None, true));
        assert!(!inodes.opened(INO, one, true), "what was read without a lease may be old");
        inodes.pages_dropped(INO);
        assert!(!inodes.opened(INO, one, true) && inodes.opened(INO, one, true));
    }
}
