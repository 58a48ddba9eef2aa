//! JSON of the commands that list and change files.

use super::storage::Form;
use super::values::{Name, Time, if_set};
use crate::format;
use crate::format::accounts::{group_name, user_name};
use dfs_client::v1::{AccountUsage, Attr, Kind, TreeUsage};
use dfs_proto::quota::Account;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeSet;

/// The attributes of a file, directory or other inode.
#[derive(Serialize, JsonSchema)]
pub struct File {
    /// Its path, which begins as it was typed.
    pub path: Name,
    /// The inode number.
    pub ino: u64,
    /// `file`, `directory`, `symlink`, `character device`, `block device`, `fifo` or `socket`.
    pub kind: &'static str,
    /// The permission bits as four octal digits.
    pub mode: String,
    /// The owner.
    pub uid: u32,
    /// The group.
    pub gid: u32,
    /// The number of hard links.
    pub nlink: u32,
    /// The size in bytes.
    pub size: u64,
    /// The written or preallocated space, in units of 512 bytes.
    pub blocks: u64,
    /// The last access.
    pub atime: Time,
    /// The last change of the contents.
    pub mtime: Time,
    /// The last change of the contents or attributes.
    pub ctime: Time,
    /// The creation.
    pub btime: Time,
    /// A counter that rises with every change except one of `atime`.
    pub version: u64,
    /// The replication factor, unless it is the cluster's default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u32>,
    /// The replicas that a write waits for, unless that is the cluster's default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_replicas: Option<u32>,
    /// How many versions are kept, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub versions: Option<u32>,
    /// The chunk size in bytes, unless it is the cluster's default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub chunk_size: Option<u64>,
    /// The target of a symlink. `dfs tree` omits it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<Name>,
}

impl File {
    pub fn new(path: &[u8], attr: &Attr, target: Option<&[u8]>) -> Self {
        Self {
            path: Name::new(path),
            ino: attr.ino,
            kind: format::kind(attr.kind()),
            mode: format!("{:04o}", attr.mode),
            uid: attr.uid,
            gid: attr.gid,
            nlink: attr.nlink,
            size: attr.size,
            blocks: attr.blocks,
            atime: Time::new(attr.atime),
            mtime: Time::new(attr.mtime),
            ctime: Time::new(attr.ctime),
            btime: Time::new(attr.btime),
            version: attr.version,
            replicas: if_set(&attr.replicas),
            min_replicas: if_set(&attr.min_replicas),
            versions: if_set(&attr.versions),
            chunk_size: if_set(&attr.chunk_size),
            target: target.map(Name::new),
        }
    }
}

/// A file, or a directory with everything below it.
#[derive(Serialize, JsonSchema)]
pub struct Tree {
    #[serde(flatten)]
    pub file: File,
    /// The entries of a directory. Empty at the last level shown, or if it cannot be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub entries: Option<Vec<Tree>>,
}

impl Tree {
    pub fn new(path: &[u8], attr: &Attr, entries: Vec<Self>) -> Self {
        Self { file: File::new(path, attr, None), entries: (attr.kind() == Kind::Dir).then_some(entries) }
    }
}

/// A file with its storage policy and layout.
#[derive(Serialize, JsonSchema)]
pub struct Stat {
    #[serde(flatten)]
    pub file: File,
    #[serde(flatten)]
    pub storage: FileStorage,
    /// With `--chunks`: where a regular file's data is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slices: Option<Vec<Slice>>,
}

/// The part of [`Stat`] about classes, erasure codes and tiers.
#[derive(Default, Serialize, JsonSchema)]
pub struct FileStorage {
    /// The storage class for new data, if one is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub class: Option<String>,
    /// With `class`: whether writes fail when it is full.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub strict: Option<bool>,
    /// The class for cold data, if one is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cold_class: Option<String>,
    /// With `cold_class`: how long a file must be neither written nor read before it moves.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cold_after_s: Option<u32>,
    /// Whether a read restarts `erasure_after_s` and `tier_after_s`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count_reads: Option<bool>,
    /// The erasure code, such as `4+2`, if one is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub erasure: Option<String>,
    /// With `erasure`: how long a file must be unmodified before it is coded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub erasure_after_s: Option<u32>,
    /// The tier, if one is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tier: Option<String>,
    /// With `tier`: how long a file must be unmodified before it moves.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tier_after_s: Option<u32>,
    /// With `tier`: whether the data also stays on the chunk daemons.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_local: Option<bool>,
    /// A regular file's bytes by storage form.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forms: Option<Vec<Form>>,
    /// A regular file's bytes that are due for another form, or for more replicas.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pending_bytes: Option<u64>,
}

/// A range of a file that lies in one chunk.
#[derive(Serialize, JsonSchema)]
pub struct Slice {
    /// Its offset in the file.
    pub offset: u64,
    /// Its length in bytes.
    pub length: u64,
    /// The chunk's id.
    pub chunk: u64,
    /// Its offset in the chunk.
    pub chunk_offset: u64,
    /// Whether the chunk is immutable.
    pub sealed: bool,
    /// The chunk's state: `open`, `sealed`, `coded` or `tiered`.
    pub state: &'static str,
    /// The chunk's epoch, if the leader reports the chunk.
    pub epoch: Option<u32>,
    /// The addresses of the chunk daemons with its replicas or fragments.
    pub replicas: Vec<String>,
    /// The chunk's replication factor, if the leader reports the chunk.
    pub wanted_replicas: Option<u32>,
}

/// The size and the quota of a directory tree.
#[derive(Serialize, JsonSchema)]
pub struct Usage {
    /// The top of the tree.
    pub path: Name,
    /// The sum of the file sizes.
    pub bytes: u64,
    /// As `bytes`, without holes.
    pub stored_bytes: u64,
    /// The number of files.
    pub files: u64,
    /// The number of directories below the top.
    pub directories: u64,
    /// The limit on `counted_bytes`, if any.
    pub quota_bytes: Option<u64>,
    /// The limit on `counted_files`, if any.
    pub quota_files: Option<u64>,
    /// What counts in the quota: allocated bytes and xattrs, once for each file. Not in a plain `du`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counted_bytes: Option<u64>,
    /// Likewise: each file and directory once, and open files without a name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counted_files: Option<u64>,
    /// True: these limits are the default for each user, and have no use of their own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub each_user: Option<bool>,
    /// True: the user has the default limits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_quota: Option<bool>,
    /// `bytes`, xattrs and open files without a name. Not in a plain `du`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub used_bytes: Option<u64>,
    /// Likewise: files, directories and open files without a name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub used_files: Option<u64>,
    /// The trash, versions and snapshots that count in the quota's history allowance, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history_bytes: Option<u64>,
    /// Their metadata rows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history_rows: Option<u64>,
    /// The limit on `history_bytes`, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quota_history_bytes: Option<u64>,
    /// The limit on `history_rows`, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quota_history_rows: Option<u64>,
    /// The user whose files are counted, if the figures are those of one user.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uid: Option<u32>,
    /// That user's name on this machine, or else the number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The group whose files are counted, if the figures are those of one group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gid: Option<u32>,
    /// That group's name on this machine, or else the number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// The storage class whose data is counted, or `none`, if the figures are those of one class.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub class: Option<String>,
    /// How long removed files stay in the trash.
    pub trash_s: u64,
}

impl Usage {
    pub fn new(path: &[u8], tree: &TreeUsage) -> Self {
        let usage = tree.usage.unwrap_or_default();
        let quota = tree.quota.unwrap_or_default();

        Self {
            path: Name::new(path),
            bytes: usage.bytes,
            stored_bytes: usage.stored_bytes,
            files: usage.files,
            directories: usage.directories,
            quota_bytes: quota.bytes,
            quota_files: quota.files,
            counted_bytes: None,
            counted_files: None,
            each_user: None,
            default_quota: None,
            used_bytes: None,
            used_files: None,
            history_bytes: None,
            history_rows: None,
            quota_history_bytes: None,
            quota_history_rows: None,
            uid: None,
            user: None,
            gid: None,
            group: None,
            class: None,
            trash_s: tree.trash_s,
        }
    }

    pub fn of_account(path: &[u8], entry: &AccountUsage) -> Self {
        let (uid, gid) = match Account::from_number(entry.account) {
            Some(Account::User(uid)) => (Some(uid), None),
            Some(Account::Group(gid)) => (None, Some(gid)),
            _ => (None, None),
        };

        Self {
            counted_bytes: Some(entry.counted_bytes),
            counted_files: Some(entry.counted_files),
            each_user: (entry.account == Account::EachUser.number()).then_some(true),
            default_quota: entry.is_default.then_some(true),
            used_bytes: Some(entry.used_bytes()),
            used_files: Some(entry.used_files()),
            history_bytes: entry.history.map(|history| history.bytes),
            quota_history_bytes: entry.history.and_then(|history| history.limits?.bytes),
            history_rows: entry.history.map(|history| history.rows),
            quota_history_rows: entry.history.and_then(|history| history.limits?.rows),
            uid,
            user: uid.map(user_name),
            gid,
            group: gid.map(group_name),
            ..Self::new(path, &entry.tree.clone().unwrap_or_default())
        }
    }
}

/// One object, or an array with several paths or `--by`.
#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
#[schemars(inline)]
pub enum Usages<'u> {
    One(&'u Usage),
    Several(&'u [Usage]),
}

/// The totals of a copy.
#[derive(Serialize, JsonSchema)]
pub struct Copied {
    /// The files and symlinks that were copied.
    pub files: u64,
    /// The bytes that were copied.
    pub bytes: u64,
    /// Whether no error occurred.
    pub ok: bool,
}

/// The totals of a transfer with `--archive`, `--update`, `--delete` or `--exclude`.
#[derive(Default, Serialize, JsonSchema)]
pub struct Transferred {
    /// The names that were copied or linked, without directories.
    pub files: u64,
    /// The bytes that were copied.
    pub bytes: u64,
    /// The names that were left as they are, without directories.
    pub unchanged: u64,
    /// The files that `--update` has left, because they are newer than their sources.
    pub newer: u64,
    /// The files and directories that only got other attributes.
    pub adjusted: u64,
    /// The names that were removed.
    pub deleted: u64,
    /// What at least one copy lacks.
    pub not_kept: BTreeSet<NotKept>,
    /// Whether no error occurred.
    pub ok: bool,
}

/// What a transfer could not keep: `owners`, `modes`, `times`, `acls`, `xattrs`, `capabilities`, `flags`,
/// `hard_links`, `symlinks` or `special_files`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum NotKept {
    Owners,
    Modes,
    Times,
    Acls,
    Xattrs,
    Capabilities,
    Flags,
    HardLinks,
    Symlinks,
    SpecialFiles,
}

/// A change that a transfer would make without `--dry-run`.
#[derive(Serialize, JsonSchema)]
pub struct PlannedChange {
    /// What would be done.
    pub action: TransferAction,
    /// The path in the target.
    pub path: Name,
}

/// What a transfer does to a name: `copy`, `link`, `mkdir`, `attributes` or `delete`.
#[derive(Clone, Copy, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum TransferAction {
    Copy,
    Link,
    Mkdir,
    Attributes,
    Delete,
}

/// The result of an append.
#[derive(Serialize, JsonSchema)]
pub struct Appended {
    /// The file in the cluster.
    pub path: Name,
    /// The bytes that were added.
    pub bytes: u64,
}

/// The result of `dfs mkdir`.
#[derive(Serialize, JsonSchema)]
pub struct Created {
    /// The directories that did not exist before.
    pub made: Vec<Name>,
}

/// The result of a removal.
#[derive(Serialize, JsonSchema)]
pub struct Removed {
    /// The number of removed files and directories.
    pub removed: u64,
}

/// The result of a move.
#[derive(Serialize, JsonSchema)]
pub struct Moved {
    /// The number of sources that were moved.
    pub moved: u64,
}

/// The result of `dfs ln`.
#[derive(Serialize, JsonSchema)]
pub struct Linked {
    /// The number of targets that were linked.
    pub linked: u64,
}

/// The result of a change of attributes.
#[derive(Serialize, JsonSchema)]
pub struct Changed {
    /// The number of files and directories to which it was applied.
    pub changed: u64,
}

/// The directory that a command showed or changed.
#[derive(Serialize, JsonSchema)]
pub struct Directory {
    /// Its path.
    pub path: Name,
}
