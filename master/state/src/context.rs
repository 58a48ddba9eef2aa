//! The apply context: the transaction, the cluster row and the caller that every operation receives, with
//! common directory lookups.

use super::access::scope::Reached;
use super::audit::places::KnownRights;
use super::history::coverage::Searches;
use super::keys;
use super::kv::{CtimeLimit, Tx};
use super::rows::{Inode, OpResult, corrupt, refused};
use super::usage::Directories;
use dfs_proto::limits::NAME_MAX;
use dfs_proto::posix::dir_cookie;
use dfs_proto::v1::{self, Cred, ErrorCode, Timestamp};
use dfs_proto::{FeatureLevel, InodeNo, SessionId};
use std::collections::BTreeMap;
use std::io;

const TENANT_RULES_SINCE: u32 = 15;

/// The state while a batch is applied.
pub struct ApplyContext<'k> {
    pub tx: Tx<'k>,
    pub cluster: v1::ClusterRow,
    /// The time of the current command; only `ops/time.rs` sets it back.
    pub now: Timestamp,
    pub hash_key: [u8; 16],
    /// Chunks follow the replication factors of their files: see `ops/data/replication_factor.rs`.
    pub tracks_replication: bool,
    /// A long operation does part of its work and leaves the rest to later commands.
    pub takes_steps: bool,
    pub batch_version: u32,
    /// The directory rows that this batch has used. They are written once, at its end.
    pub directories: Directories,
    /// The batch's audit records, likewise.
    pub audit_records: Vec<v1::AuditRecord>,
    /// The rights of the directories that those records name.
    pub known_rights: KnownRights,
    /// What the batch's walks up the tree have found: for confinement by session, and for snapshots.
    pub reached: BTreeMap<SessionId, Reached>,
    pub coverage: Searches,
}

/// The caller on whose behalf a mutation runs.
pub struct Caller<'c> {
    pub cred: &'c Cred,
    pub session: SessionId,
    /// The client's earlier sessions.
    pub earlier: &'c [v1::EarlierSession],
    /// Set for an asynchronous operation, which the client has already acknowledged: the state that it
    /// assumed.
    pub behind: Option<&'c v1::Behind>,
    /// An earlier step of the mutation has run. Its permission check covers all steps, even if the inode has
    /// changed since.
    pub begun: bool,
    /// Further steps follow.
    pub goes_on: bool,
    /// The directory that the session is confined to.
    pub root: InodeNo,
}

impl Caller<'_> {
    /// Refuses an asynchronous operation that is replayed from a lost session, if the inode changed after it
    /// was acknowledged.
    pub fn expects_unchanged(&self, inode: &Inode) -> OpResult<()> {
        let acknowledged = self.behind.filter(|_| !self.earlier.is_empty()).and_then(|behind| behind.made);
        match (acknowledged, inode.attr.ctime) {
            (Some(acknowledged), Some(changed)) if changed.key() > acknowledged.key() => refused(
                ErrorCode::ErrorConflict,
                "somebody else has changed the inode since the session was lost",
            ),
            _ => Ok(()),
        }
    }

    /// Refuses an asynchronous operation if the name no longer refers to the inode that the client expected.
    pub fn expects(
        &self,
        found: Option<&v1::DentryRow>,
        expected: impl Fn(&v1::Behind) -> u64,
    ) -> OpResult<()> {
        match self.behind.map(expected) {
            Some(ino) if ino != found.map_or(0, |dentry| dentry.ino) => {
                refused(ErrorCode::ErrorConflict, "somebody else has changed what this name stands for")
            }
            _ => Ok(()),
        }
    }
}

impl ApplyContext<'_> {
    /// Whether the batch follows the rules that keep a tenant within its quota and its directory. Earlier
    /// batches must replay as they first ran.
    pub const fn contains_tenants(&self) -> bool {
        self.batch_version >= TENANT_RULES_SINCE
    }

    /// The cluster's feature level. An existing command may write a new row or field only from the level that
    /// introduced it.
    pub const fn level(&self) -> FeatureLevel {
        FeatureLevel::of(self.cluster.format)
    }

    pub fn advance_time(&mut self, now: Option<Timestamp>) {
        if let Some(now) = now.filter(|now| now.key() > self.now.key()) {
            self.now = now;
            self.cluster.now = Some(now);
        }
    }

    /// None: the time was never set back.
    pub fn ctime_limit(&self) -> Option<CtimeLimit> {
        let rewind = self.cluster.time.as_ref()?.rewinds.last()?;
        Some(CtimeLimit { latest: self.cluster.now?, replacement: Timestamp::from_millis(rewind.to_ms) })
    }

    /// The credentials with which a command runs. A command without any runs as `nobody`, never as root.
    pub fn cred(&self, cred: Option<&Cred>) -> Cred {
        let cred = cred.cloned().unwrap_or_else(Cred::nobody);
        if self.level() >= FeatureLevel::V2 { cred } else { cred.at_level_1() }
    }

    /// The state of level 4's features. Callers have checked that it exists.
    pub fn tree(&mut self) -> &mut v1::TreeState {
        self.cluster.tree.get_or_insert_default()
    }

    pub fn find(&self, dir: InodeNo, name: &[u8]) -> io::Result<Option<v1::DentryRow>> {
        find_dentry(&self.tx, &self.hash_key, dir, name)
    }

    pub fn dentry_key(&self, dir: InodeNo, name: &[u8]) -> Vec<u8> {
        keys::dentry(dir, dir_cookie::of_name(&self.hash_key, name), name)
    }

    /// Removes an entry from the parent index, before the entry is removed or replaced.
    pub fn unindex(&mut self, ino: InodeNo, dir: InodeNo, name: &[u8]) {
        if self.cluster.parent_index.is_some() {
            self.tx.delete(keys::parent(ino, dir, name));
        }
    }

    pub fn put_dentry(&mut self, dir: InodeNo, name: &[u8], inode: &Inode) {
        let row = v1::DentryRow { ino: inode.attr.ino, kind: inode.attr.kind };
        self.tx.put_row(self.dentry_key(dir, name), &row);
        if self.cluster.parent_index.is_some() {
            self.tx.put(keys::parent(inode.ino(), dir, name), Vec::new());
        }
    }

    /// The inode that a dentry refers to. If it is missing, the state is corrupt.
    pub fn named(&self, dentry: &v1::DentryRow) -> io::Result<Inode> {
        let ino = InodeNo(dentry.ino);
        self.tx.find_inode(ino)?.ok_or_else(|| corrupt(&keys::inode(ino), "named, but not there"))
    }

    /// Reads an inode that must exist, changes it and writes it back.
    pub fn update(&mut self, ino: InodeNo, change: impl FnOnce(&mut Inode)) -> OpResult<()> {
        let mut inode = self.tx.inode(ino)?;
        change(&mut inode);
        self.tx.put_inode(&inode);
        Ok(())
    }
}

/// The directory's entry of this name.
pub fn find_dentry(
    tx: &Tx<'_>,
    hash_key: &[u8; 16],
    dir: InodeNo,
    name: &[u8],
) -> io::Result<Option<v1::DentryRow>> {
    tx.row(&keys::dentry(dir, dir_cookie::of_name(hash_key, name), name))
}

/// The inode, which must be a directory.
pub fn directory(tx: &Tx<'_>, ino: InodeNo) -> OpResult<Inode> {
    let inode = tx.inode(ino)?;
    if inode.is_dir() { Ok(inode) } else { Err(ErrorCode::ErrorNotDir.into()) }
}

/// Refuses invalid names. The caller handles "." and "..", because each system call treats them differently.
pub fn check_name(name: &[u8]) -> OpResult<()> {
    if name.is_empty() {
        return refused(ErrorCode::ErrorNotFound, "an empty name");
    }
    if name.len() > NAME_MAX {
        return Err(ErrorCode::ErrorNameTooLong.into());
    }
    if name.iter().any(|byte| matches!(byte, 0 | b'/')) {
        return refused(ErrorCode::ErrorInvalid, "a name with a slash or a zero byte");
    }
    Ok(())
}

pub fn is_dots(name: &[u8]) -> bool {
    matches!(name, b"." | b"..")
}

/// The response with an inode's current attributes.
pub fn entry(inode: &Inode, created: bool) -> v1::answer::Body {
    v1::answer::Body::Entry(v1::Entry { attr: Some(inode.attr), created, dir_version: 0 })
}
