//! JSON of automatic backups, and of the verification of a backup.

use super::values::{Time, if_set, list};
use dfs_client::v1;
use schemars::JsonSchema;
use serde::Serialize;

/// The state of the automatic backups.
#[derive(Serialize, JsonSchema)]
pub struct AutomaticBackups {
    /// The seconds between two. Null if there is no schedule.
    pub every_s: Option<u64>,
    /// The backups, the oldest first.
    pub backups: Vec<AutomaticBackup>,
    /// The space that only they hold, with all replicas. They give it back when it is needed.
    pub reclaimable_bytes: u64,
    /// Null unless the metadata lacks a recent, usable backup.
    pub warning: Option<String>,
}

impl From<&v1::BackupsStatus> for AutomaticBackups {
    fn from(status: &v1::BackupsStatus) -> Self {
        Self {
            every_s: if_set(&status.every_s),
            backups: list(&status.backups),
            reclaimable_bytes: status.reclaimable_bytes,
            warning: if_set(&status.warning),
        }
    }
}

/// A backup on the chunk daemons.
#[derive(Serialize, JsonSchema)]
pub struct AutomaticBackup {
    /// The id for `dfs-master restore --backup` and `dfs backup release`.
    pub backup: u64,
    /// When it was taken.
    pub taken: Time,
    /// The size of one copy.
    pub bytes: u64,
    /// Whether the cluster keeps its file data.
    pub held: bool,
    /// The addresses of the live chunk daemons that have a copy.
    pub copies: Vec<String>,
}

impl From<&v1::AutomaticBackupStatus> for AutomaticBackup {
    fn from(backup: &v1::AutomaticBackupStatus) -> Self {
        Self {
            backup: backup.id,
            taken: Time::from_millis(backup.taken_ms),
            bytes: backup.bytes,
            held: backup.is_held,
            copies: backup.daemons.clone(),
        }
    }
}

/// The result of verifying a backup that can be restored.
#[derive(Serialize, JsonSchema)]
pub struct BackupVerified {
    /// Whether all its file data was found.
    pub ok: bool,
    /// The id of the automatic backup. Null for a file.
    pub backup: Option<u64>,
    /// The index of the last log entry that it covers.
    pub index: u64,
    /// The number of its files and directories.
    pub files: u64,
    /// The number of its chunks with file data.
    pub chunks: u64,
    /// How many of those were not found.
    pub missing_chunks: u64,
    /// How many of `missing_chunks` may be on a chunk daemon, on a disk or in a tier that is unavailable.
    pub unchecked_chunks: u64,
    /// A message for the first of them, and for the chunk daemons that could not be asked.
    pub problems: Vec<String>,
    /// The paths of up to 100 files with data in chunks that are known to be gone, as of the backup.
    pub damaged_files: Vec<String>,
    /// Whether there are more such files.
    pub more_damaged_files: bool,
    /// The paths of up to 100 other files with data in `unchecked_chunks`, as of the backup.
    pub unchecked_files: Vec<String>,
    /// Whether there are more such files.
    pub more_unchecked_files: bool,
}

impl From<&v1::VerifyBackupReply> for BackupVerified {
    fn from(reply: &v1::VerifyBackupReply) -> Self {
        Self {
            ok: reply.missing_chunks == 0,
            backup: if_set(&reply.id),
            index: reply.index,
            files: reply.files,
            chunks: reply.chunks,
            missing_chunks: reply.missing_chunks,
            unchecked_chunks: reply.unchecked_chunks,
            problems: reply.problems.clone(),
            damaged_files: texts(&reply.damaged_files),
            more_damaged_files: reply.has_more_damaged_files,
            unchecked_files: texts(&reply.unchecked_files),
            more_unchecked_files: reply.has_more_unchecked_files,
        }
    }
}

fn texts(paths: &[impl AsRef<[u8]>]) -> Vec<String> {
    paths.iter().map(|path| String::from_utf8_lossy(path.as_ref()).into_owned()).collect()
}
