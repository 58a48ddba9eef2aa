//! The write quorum, `min_replicas`: how many copies must be durable before a write is acknowledged (I12).
//!
//! A write is acknowledged when every replica of its chunk has it on disk. So the leader enforces the quorum
//! where it places a chunk.

use dfs_proto::FsError;
use dfs_proto::v1::{ErrorCode, Failure};

/// The quorum of a replication factor where none is set: half of it, rounded up.
#[must_use]
pub const fn default_for(replicas: u32) -> u32 {
    replicas.div_ceil(2)
}

/// The quorum in force. `setting`: that of the file, else that of the cluster, else 0. It never exceeds the
/// replication factor or the number of registered chunk daemons that are not drained, since no write could
/// reach it then.
#[must_use]
pub fn required(setting: u32, replicas: u32, registered: usize) -> usize {
    let quorum = if setting == 0 { default_for(replicas) } else { setting.min(replicas) };
    (quorum as usize).min(registered).max(1)
}

/// The refusal of a chunk that would have only `possible` replicas. The client retries until its timeout,
/// then reports this text.
#[must_use]
pub fn unreachable(possible: usize, required: usize, registered: usize) -> FsError {
    let text = format!(
        "a write needs {required} replicas (min_replicas), but only {possible} of {registered} chunk \
         daemons can take one"
    );
    FsError::new(ErrorCode::ErrorIo, text)
}

const COMMIT_REFUSAL: &str = "a write to this file needs";

/// The refusal of a commit whose chunk has only `copies` replicas. Its code makes the client send the bytes
/// again, to a new chunk.
#[must_use]
pub fn commit_refusal(copies: usize, required: usize) -> FsError {
    let text = format!("{COMMIT_REFUSAL} {required} replicas (min_replicas), but its chunk has {copies}");
    FsError::new(ErrorCode::ErrorStaleEpoch, text)
}

/// Whether a failure is a [`commit_refusal`]. Responses are stored for deduplication in a frozen format,
/// which has only this prefix to tell it from a stale epoch.
#[must_use]
pub fn is_commit_refusal(failure: &Failure) -> bool {
    failure.message.starts_with(COMMIT_REFUSAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_is_half_rounded_up() {
        assert_eq!([1, 2, 3, 4, 5].map(|replicas| required(0, replicas, 9)), [1, 1, 2, 2, 3]);
    }

    #[test]
    fn a_setting_is_capped_by_the_replication_factor_and_the_registered_daemons() {
        assert_eq!([1, 3, 4].map(|setting| required(setting, 3, 9)), [1, 3, 3]);
        assert_eq!([0, 1, 2].map(|registered| required(3, 3, registered)), [1, 1, 2]);
        assert_eq!(required(0, 3, 1), 1);
    }
}
