//! The feature level in the state machine: which batch version belongs to a level, and which level a command
//! needs.
//!
//! The level is stored as `ClusterRow.format`. It rises when a batch of a newer level's version is applied,
//! so a master that cannot read such a batch, or the row that results from it, stops before it changes
//! anything.

use super::rows::corrupt;
use super::{BATCH_VERSION, Kv, cluster_row, keys};
use dfs_proto::v1::{self, ErrorCode, command, system};
use dfs_proto::{FeatureLevel, FsError, FsResult};
use std::io;

/// The last batch versions of levels 1 to 7.
const LEVEL_1_BATCH: u32 = 8;
const LEVEL_2_BATCH: u32 = 9;
const LEVEL_3_BATCH: u32 = 10;
const LEVEL_4_BATCH: u32 = 11;
const LEVEL_5_BATCH: u32 = 12;
const LEVEL_6_BATCH: u32 = 13;
const LEVEL_7_BATCH: u32 = 17;

/// The version of the batches that a leader writes at a level.
#[must_use]
pub fn batch_version(level: FeatureLevel) -> u32 {
    match level {
        FeatureLevel::V1 => LEVEL_1_BATCH,
        FeatureLevel::V2 => LEVEL_2_BATCH,
        FeatureLevel::V3 => LEVEL_3_BATCH,
        FeatureLevel::V4 => LEVEL_4_BATCH,
        FeatureLevel::V5 => LEVEL_5_BATCH,
        FeatureLevel::V6 => LEVEL_6_BATCH,
        FeatureLevel::V7 => LEVEL_7_BATCH,
        _ => BATCH_VERSION,
    }
}

/// The minimum level of a state after a batch of this version.
#[must_use]
pub const fn of_batch(version: u32) -> FeatureLevel {
    match version {
        ..=LEVEL_1_BATCH => FeatureLevel::V1,
        LEVEL_2_BATCH => FeatureLevel::V2,
        LEVEL_3_BATCH => FeatureLevel::V3,
        LEVEL_4_BATCH => FeatureLevel::V4,
        LEVEL_5_BATCH => FeatureLevel::V5,
        LEVEL_6_BATCH => FeatureLevel::V6,
        _ if version <= LEVEL_7_BATCH => FeatureLevel::V7,
        _ => FeatureLevel::V8,
    }
}

/// The level of a cluster row.
///
/// # Errors
/// When this program does not support it.
pub fn of_row(cluster: &v1::ClusterRow) -> io::Result<FeatureLevel> {
    FeatureLevel::supported(cluster.format).ok_or_else(|| {
        let text = format!("keyspace format {}, this program knows 1 to {}", cluster.format, keys::FORMAT);
        corrupt(&keys::cluster(), text)
    })
}

/// The level of a state; level 1 before the cluster's first command.
///
/// # Errors
/// When the store cannot be read, or this program does not support its level.
pub fn current(kv: &dyn Kv) -> io::Result<FeatureLevel> {
    cluster_row(kv)?.as_ref().map_or(Ok(FeatureLevel::V1), of_row)
}

fn system_op(command: &v1::Command) -> Option<&system::Op> {
    match &command.body {
        Some(command::Body::System(system)) => system.op.as_ref(),
        Some(command::Body::Mutation(_)) | None => None,
    }
}

/// The level that a command raises the cluster to; level 1 for all but two. The leader writes it in a batch
/// of that level.
#[must_use]
pub fn raised_by(command: &v1::Command) -> FeatureLevel {
    match system_op(command) {
        Some(system::Op::Init(op)) => FeatureLevel::of(op.level),
        Some(system::Op::RaiseLevel(op)) => FeatureLevel::of(op.level),
        _ => FeatureLevel::V1,
    }
}

/// Checks a command against a level. The leader does so before it writes the command to the log, and the
/// state machine does so again.
///
/// # Errors
/// As [`require`].
pub fn check(level: FeatureLevel, command: &v1::Command) -> FsResult<()> {
    command.execution().feature.map_or(Ok(()), |feature| require(level, feature.level, feature.name))
}

/// Checks that a cluster at `level` has a feature of level `needed`.
///
/// # Errors
/// `ERROR_NOT_SUPPORTED`, with a line that names the feature and the remedy.
pub fn require(level: FeatureLevel, needed: FeatureLevel, feature: &str) -> FsResult<()> {
    if level >= needed {
        return Ok(());
    }
    let text = format!(
        "{feature} needs feature level {needed}, the cluster is at level {level}: run `dfs cluster upgrade`"
    );
    Err(FsError::new(ErrorCode::ErrorNotSupported, text))
}

/// Records that a feature in use needs clients of a level, or (level 0) that it is no longer in use.
pub fn require_clients(cluster: &mut v1::ClusterRow, op: &v1::RequireClients) {
    cluster.client_features.retain(|known| known.feature != op.feature);
    if op.level > 0 {
        cluster.client_features.push(op.clone());
    }
}
