//! JSON of snapshots, the trash and versions.

use super::values::{Name, Time};
use crate::format;
use dfs_client::v1::{self, Timestamp};
use schemars::JsonSchema;
use serde::Serialize;

/// The snapshot that was created, locked or deleted.
#[derive(Serialize, JsonSchema)]
pub struct SnapshotName {
    /// Its name.
    pub name: Name,
    /// Its path below `.snapshots`.
    pub path: Name,
}

/// A snapshot of a directory.
#[derive(Serialize, JsonSchema)]
pub struct Snapshot {
    /// Its name.
    pub name: Name,
    /// Its path below `.snapshots`.
    pub path: Name,
    /// When it was taken.
    pub created: Time,
    /// The end of its lock, if it has one.
    pub locked_until: Option<Time>,
    /// When the lock really ends, if a jump of the clock or unconfirmed downtime has postponed it.
    pub lock_postponed_until: Option<Time>,
    /// Whether a schedule took it.
    pub scheduled: bool,
    /// The bytes that only this snapshot holds.
    pub exclusive_bytes: u64,
}

/// A path that differs between two states of a directory.
#[derive(Serialize, JsonSchema)]
pub struct Difference {
    /// The path in the directory.
    pub path: Name,
    /// `added`, `removed` or `modified`; with `--renames` also `renamed`.
    pub change: &'static str,
    /// The path that a renamed file or directory had.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<Name>,
    /// With `--renames`: the bytes of a modified file that were written or became a hole.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ranges: Option<Vec<ByteRange>>,
}

/// A part of a file.
#[derive(Serialize, JsonSchema)]
pub struct ByteRange {
    /// Its first byte.
    pub offset: u64,
    /// Its size in bytes.
    pub length: u64,
}

/// How many scheduled snapshots a directory keeps.
#[derive(Serialize, JsonSchema)]
pub struct Schedule {
    /// The directory.
    pub path: Name,
    /// The number of hourly snapshots.
    pub hourly: u32,
    /// The number of daily snapshots.
    pub daily: u32,
    /// The number of weekly snapshots.
    pub weekly: u32,
}

/// The totals of a restore.
#[derive(Serialize, JsonSchema)]
pub struct Restored {
    /// The paths that were restored.
    pub restored: u64,
    /// The paths that were removed because the snapshot lacks them.
    pub removed: u64,
    /// The paths that could not be restored, or not with all their attributes. Standard error names them.
    pub failed: usize,
    /// The entries that stay in the trash because they were removed earlier than the rest.
    pub older: u64,
}

/// A removed file or directory.
#[derive(Serialize, JsonSchema)]
pub struct TrashEntry {
    /// The number for `dfs trash restore --id`.
    pub id: u64,
    /// Its former path.
    pub path: Name,
    /// Its kind, as in `dfs ls`.
    pub kind: &'static str,
    /// Its size in bytes.
    pub size: u64,
    /// Its owner.
    pub uid: u32,
    /// Its group.
    pub gid: u32,
    /// When it was removed.
    pub deleted: Time,
    /// When its retention ends.
    pub expires: Time,
}

impl From<&v1::TrashEntry> for TrashEntry {
    fn from(entry: &v1::TrashEntry) -> Self {
        let key = entry.key.unwrap_or_default();
        let attr = entry.attr.unwrap_or_default();
        let expires = entry
            .deleted
            .map(|time| Timestamp { seconds: time.seconds.saturating_add_unsigned(key.retention_s), ..time });

        Self {
            id: key.number,
            path: Name::new(&entry.path),
            kind: format::kind(attr.kind()),
            size: attr.size,
            uid: attr.uid,
            gid: attr.gid,
            deleted: Time::new(entry.deleted),
            expires: Time::new(expires),
        }
    }
}

/// The result of emptying the trash.
#[derive(Serialize, JsonSchema)]
pub struct Purged {
    /// The number of deleted entries.
    pub purged: usize,
}

/// A kept content of a file.
#[derive(Serialize, JsonSchema)]
pub struct Version {
    /// The number for `dfs versions cat` and `restore`.
    pub number: u64,
    /// Its size in bytes.
    pub size: u64,
    /// Whether it is the file's present content.
    pub current: bool,
    /// When this content was last modified.
    pub mtime: Time,
    /// When it was kept.
    pub created: Time,
}

/// The version that a file was given.
#[derive(Serialize, JsonSchema)]
pub struct RestoredVersion {
    /// The file.
    pub path: Name,
    /// The version's number.
    pub number: u64,
}
