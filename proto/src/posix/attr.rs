//! Attribute update rules: how namespace operations change inode attributes.
//!
//! The state machine applies these rules. A client that holds the leases applies them too, when it
//! acknowledges an asynchronous metadata operation before the masters have seen it. Sharing the rules keeps
//! both results identical.

use super::acl::{Acl, Acls};
use super::credentials::{GROUP_EXEC, PRIVILEGED, SET_GID};
use crate::v1::{Attr, Create, Cred, Kind, Timestamp, TouchItem};

/// Inode numbers are never used again, so one generation is enough for every handle.
pub const GENERATION: u64 = 1;
/// The extended attribute that holds an executable's capabilities.
pub const CAPABILITY: &[u8] = b"security.capability";
/// How the names of extended attributes begin that say how many replicas and how large chunks something has.
pub const POLICY_PREFIX: &[u8] = b"user.dfs.";
/// `FS_IMMUTABLE_FL` of linux/fs.h: nothing about it changes.
pub const FLAG_IMMUTABLE: u32 = 0x10;
/// `FS_APPEND_FL`: a file grows only at its end, a directory loses no entry.
pub const FLAG_APPEND: u32 = 0x20;
/// `FS_NOATIME_FL`: reads do not update the access time.
pub const FLAG_NOATIME: u32 = 0x80;
/// Only owners remove what is in a directory with this bit.
pub const STICKY: u32 = 0o1000;

impl crate::v1::SetAttr {
    /// Whether it changes the storage policy: the replication factor, the write quorum, the chunk size or the
    /// form.
    #[must_use]
    pub const fn sets_policy(&self) -> bool {
        self.replicas.is_some()
            || self.min_replicas.is_some()
            || self.chunk_size.is_some()
            || self.sets_form()
    }

    /// Whether it changes the erasure, tier or class policy.
    #[must_use]
    pub const fn sets_form(&self) -> bool {
        self.erasure.is_some() || self.tier.is_some() || self.classes.is_some()
    }

    /// The change that gives `target` the erasure, tier and class policy of `source`.
    #[must_use]
    pub fn copying_form(source: &Attr, target: &Attr) -> Self {
        Self {
            ino: target.ino,
            erasure: (source.erasure != target.erasure).then(|| source.erasure.unwrap_or_default()),
            tier: (source.tier != target.tier).then(|| source.tier.unwrap_or_default()),
            classes: (source.classes != target.classes).then(|| source.classes.unwrap_or_default()),
            ..Self::default()
        }
    }
}

impl Attr {
    /// Whether running the file grants privileges. A write by another user removes them.
    #[must_use]
    pub fn is_privileged(&self) -> bool {
        self.mode & PRIVILEGED != 0 || self.has_capability
    }

    /// Something about the inode changed, its content did not.
    pub fn changed(&mut self, now: Timestamp) {
        self.ctime = Some(self.not_before_ctime(now));
        self.version += 1;
    }

    /// The inode has been renamed. A directory remembers when, because the paths of all files below it are
    /// only that old.
    pub fn renamed(&mut self, now: Timestamp, level: crate::FeatureLevel) {
        self.changed(now);
        if self.kind() == Kind::Dir && level >= crate::FeatureLevel::V8 {
            self.renamed_s = u32::try_from(now.millis().div_ceil(1000)).unwrap_or(u32::MAX);
        }
    }

    /// Whether an inode certainly keeps its versions, replicas and write quorum if it moves into `dir`.
    #[must_use]
    pub fn has_protection_of(&self, dir: &Self) -> bool {
        self.versions >= dir.versions
            && (self.replicas, self.min_replicas) == (dir.replicas, dir.min_replicas)
    }

    /// The inode's content changed: a file's bytes, a directory's entries.
    pub fn modified(&mut self, now: Timestamp) {
        self.mtime = Some(self.not_before_ctime(now));
        self.changed(now);
    }

    /// A change that was lost with its session is made later than it was done: others have seen later times
    /// by then.
    fn not_before_ctime(&self, now: Timestamp) -> Timestamp {
        self.ctime.filter(|ctime| ctime.key() > now.key()).unwrap_or(now)
    }

    /// Somebody has read the inode, and the word of it comes late: the latest read counts. But if the inode
    /// was changed after the read and has another access time than the read found, a program has set that
    /// one, and it stays. Answers whether the read counts.
    pub fn was_read(&mut self, read: &TouchItem) -> bool {
        let key = |time: Option<Timestamp>| time.map(|time| time.key());
        let is_later = |time| key(read.atime) > key(time);
        let nothing_set = read.found.is_none() || read.found == self.atime || is_later(self.ctime);
        let counts = is_later(self.atime) && nothing_set;
        if counts {
            self.atime = read.atime;
        }
        counts
    }

    /// A directory has one entry more, which may be a directory.
    pub fn gains_entry(&mut self, is_dir: bool, now: Timestamp) {
        self.size += 1;
        self.nlink += u32::from(is_dir);
        self.modified(now);
    }

    /// A directory has one entry less.
    pub fn loses_entry(&mut self, is_dir: bool, now: Timestamp) {
        self.size -= 1;
        self.nlink -= u32::from(is_dir);
        self.modified(now);
    }

    /// One name of the inode is gone. A directory has one only; its other links are "." and its children's
    /// "..".
    pub fn loses_name(&mut self, now: Timestamp) {
        self.nlink = if self.kind() == Kind::Dir { 0 } else { self.nlink - 1 };
        self.changed(now);
    }

    /// What is made in this directory, if the directory has no default ACL; `ino` is its number.
    #[must_use]
    pub fn newborn(&self, cred: &Cred, create: &Create, ino: u64, now: Timestamp) -> Self {
        let kind = create.kind();
        let mask = if kind == Kind::Symlink { 0 } else { create.umask & 0o777 };
        let now = Some(now);
        Self {
            ino,
            generation: GENERATION,
            kind: create.kind,
            mode: self.mode_of_newborn(cred, create) & !mask,
            uid: cred.uid,
            gid: if self.mode & SET_GID != 0 { self.gid } else { cred.gid },
            nlink: if create.anonymous { 0 } else { 1 + u32::from(kind == Kind::Dir) },
            rdev: if matches!(kind, Kind::Char | Kind::Block) { create.rdev } else { 0 },
            size: if kind == Kind::Symlink { create.target.len() as u64 } else { 0 },
            blocks: 0,
            atime: now,
            mtime: now,
            ctime: now,
            btime: now,
            version: 1,
            flags: 0,
            replicas: self.replicas,
            min_replicas: self.min_replicas,
            versions: self.versions,
            erasure: self.erasure,
            tier: self.tier,
            classes: self.classes,
            read_s: 0,
            has_snapshots: false,
            renamed_s: 0,
            is_merged: false,
            chunk_size: self.chunk_size,
            parent: if kind == Kind::Dir { self.ino } else { 0 },
            has_acl: false,
            has_default_acl: false,
            has_capability: false,
            bare: true,
        }
    }

    /// The mode that is asked for, as the directory's set-group-id bit lets it be, before umask or default
    /// ACL: inode_init_owner() and mode_strip_sgid() of the kernel.
    fn mode_of_newborn(&self, cred: &Cred, create: &Create) -> u32 {
        let inherits = self.mode & SET_GID != 0;
        match create.kind() {
            Kind::Symlink => 0o777,
            Kind::Dir => create.mode & 0o1777 | if inherits { SET_GID } else { 0 },
            _ => {
                let mode = create.mode & 0o7777;
                let both = SET_GID | GROUP_EXEC;
                let foreign = !cred.in_group_or_capable(self);
                if mode & both == both && inherits && foreign { mode & !SET_GID } else { mode }
            }
        }
    }

    /// Applies this directory's default ACL to its [newborn](Attr::newborn), in place of the umask. Returns
    /// the ACLs that the newborn gets.
    pub fn bequeath_acl(&self, default: &Acl, cred: &Cred, create: &Create, newborn: &mut Self) -> Acls {
        if create.kind() == Kind::Symlink {
            return Acls::default();
        }

        let mut access = default.clone();
        newborn.mode = access.inherit(self.mode_of_newborn(cred, create));
        newborn.has_acl = !access.is_minimal();
        newborn.has_default_acl = create.kind() == Kind::Dir;
        Acls {
            access: newborn.has_acl.then_some(access),
            default: newborn.has_default_acl.then(|| default.clone()),
        }
    }
}
