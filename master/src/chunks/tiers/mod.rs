//! Cloud tiers on the leader: their keys and reachability, changes to their row, and the deletion of objects.

pub mod admin;
pub mod claims;
pub mod health;
mod plan;
mod readability;
pub mod scrub;
pub mod sweep;
pub mod upkeep_state;

use super::manager::ChunkManager;
use crate::encryption::WrappingKey;
use crate::leader::LeaderResult;
use crate::leader::job::{PeriodicJob, Progress, Total, record_error};
use crate::state::forms::tiers;
use bytes::Bytes;
use dfs_bucket::Bucket;
use dfs_proto::v1::{
    BucketKeys, ErrorCode, TierAccess, TierAccessList, TierRow, TierStatus, TierStep, TiersRow, WrappedKey,
    system, tier_step,
};
use dfs_proto::{FsError, FsResult};
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use readability::Readability;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use upkeep_state::UpkeepStates;

/// How long a probe waits for a new connection before it also tries an open one.
const NEW_CONNECTION_WAIT: Duration = Duration::from_secs(4);

const SUCCESSFUL: Total = Total("successful_probes");

/// The leader's connection to one tier.
#[derive(Default)]
struct TierState {
    /// With the wrapped keys that it was opened with. Every change of the settings wraps them again.
    bucket: Option<(Bytes, Bucket)>,
    /// Why the last probe failed; empty if it did not.
    error: String,
    /// The time since boot at which probes began to fail.
    failing_since: Duration,
    has_logged_versioning: bool,
}

#[derive(Default)]
pub struct Tiers {
    /// A leaf lock.
    states: Mutex<BTreeMap<u32, TierState>>,
    /// A leaf lock.
    readability: Mutex<Readability>,
    /// Held from the read of the row until its replacement is applied.
    changing: tokio::sync::Mutex<()>,
}

impl Tiers {
    fn with<T>(&self, id: u32, change: impl FnOnce(&mut TierState) -> T) -> T {
        change(self.states.lock().entry(id).or_default())
    }

    pub fn readability(&self) -> MutexGuard<'_, Readability> {
        self.readability.lock()
    }

    /// True until a probe fails.
    pub fn is_reachable(&self, id: u32) -> bool {
        id != 0 && self.with(id, |state| state.error.is_empty())
    }

    pub fn status(&self, tier: &TierRow, upkeep: &UpkeepStates) -> TierStatus {
        TierStatus {
            name: tier.name.clone(),
            settings: tier.settings.clone(),
            error: self.with(tier.id, |state| state.error.clone()),
            upkeep_error: upkeep.with(tier.id, |state| state.error.clone()),
            backups: tier.backups.iter().filter(|backup| backup.chunk_bound.is_some()).copied().collect(),
            awaits_adoption: tier.awaits_adoption,
        }
    }
}

fn unwrap_keys(manager: &ChunkManager, tier: &TierRow) -> FsResult<BucketKeys> {
    let wrapped = WrappedKey { id: tier.id, wrapped: tier.wrapped_keys.clone(), created: None };
    let keys = WrappingKey::of_cluster(&manager.leader.master.key)
        .unwrap_key(&wrapped)
        .and_then(|keys| BucketKeys::decode(keys).ok());
    keys.ok_or_else(|| {
        FsError::new(ErrorCode::ErrorAccess, "the stored keys are corrupt: run `dfs tier add` again")
    })
}

pub fn bucket(manager: &ChunkManager, tier: &TierRow) -> FsResult<Bucket> {
    let cached = manager.tiers.with(tier.id, |state| state.bucket.clone());
    if let Some((_, bucket)) = cached.filter(|(keys, _)| *keys == tier.wrapped_keys) {
        return Ok(bucket);
    }

    let keys = unwrap_keys(manager, tier)?;
    let connection = tier.connection.clone().unwrap_or_default();
    let bucket = Bucket::open(&manager.leader.master.env, &tier.settings().location(), &keys, &connection)?;
    manager.tiers.with(tier.id, |state| state.bucket = Some((tier.wrapped_keys.clone(), bucket.clone())));
    Ok(bucket)
}

/// The tiers for a chunk daemon, unless it has been sent this version of their row.
pub fn announce(manager: &ChunkManager, sent: &mut u64) -> Option<TierAccessList> {
    let row = tiers::read(&*manager.kv()).ok().filter(|row| row.version != *sent)?;
    *sent = row.version;
    let access = |tier: &TierRow| TierAccess {
        id: tier.id,
        settings: tier.settings.clone(),
        keys: unwrap_keys(manager, tier).ok(),
        connection: tier.connection.clone(),
        history: manager.leader.history.clone(),
    };
    Some(TierAccessList { tiers: row.tiers.iter().map(access).collect() })
}

async fn propose(manager: &ChunkManager, op: tier_step::Op) -> LeaderResult {
    manager.leader.master.system(system::Op::TierStep(TierStep { op: Some(op) })).await.map(drop)
}

/// Changes the tiers' row.
async fn change<T>(
    manager: &ChunkManager,
    edit: impl FnOnce(&mut TiersRow) -> FsResult<T>,
) -> LeaderResult<T> {
    let _changing = manager.tiers.changing.lock().await;
    let mut row = tiers::read(&*manager.kv())?;
    let result = edit(&mut row)?;
    row.version += 1;
    propose(manager, tier_step::Op::SetTiers(row)).await.map(|()| result)
}

/// Changes one tier, and possibly the id of the last backup.
pub async fn change_one<T>(
    manager: &ChunkManager,
    id: u32,
    edit: impl FnOnce(&mut TierRow, &mut u64) -> T,
) -> LeaderResult<T> {
    change(manager, |row| {
        let tier = row
            .tiers
            .iter_mut()
            .find(|tier| tier.id == id)
            .ok_or_else(|| FsError::new(ErrorCode::ErrorNotFound, "the tier was removed"))?;
        Ok(edit(tier, &mut row.last_backup))
    })
    .await
}

/// The object that shows that an endpoint has this cluster's data.
fn marker(manager: &ChunkManager) -> String {
    dfs_bucket::marker(&manager.leader.history)
}

/// The job that checks whether each bucket can be read.
pub struct TierProbe(pub Arc<ChunkManager>);

impl PeriodicJob for TierProbe {
    const NAME: &'static str = "tier-probe";
    const ACTIVITY: &'static str = "probing the tiers";
    const TICK: Duration = Duration::from_secs(5);

    fn progress(&self) -> Progress {
        Progress::default().total(SUCCESSFUL)
    }

    async fn pass(&mut self) -> LeaderResult {
        let manager = &*self.0;
        let row = tiers::read(&*manager.kv())?;
        let probes = row.tiers.iter().map(|tier| probe(manager, tier));
        futures::future::join_all(probes).await.into_iter().collect()
    }
}

async fn probe(manager: &ChunkManager, tier: &TierRow) -> LeaderResult {
    let marker = marker(manager);
    let read = async { read_marker(&bucket(manager, tier)?, &marker).await };
    let error = match read.await {
        Ok(()) => String::new(),
        Err(error) if error.code == ErrorCode::ErrorNotFound => {
            format!("the object {marker} is missing: run `dfs tier add` again, then `dfs fsck`")
        }
        Err(error) => error.message,
    };

    let previous = manager.tiers.with(tier.id, |state| {
        if state.error.is_empty() {
            state.failing_since = manager.now();
        }
        std::mem::replace(&mut state.error, error.clone())
    });
    let was_reachable = previous.is_empty();
    if error.is_empty() {
        SUCCESSFUL.add(1);
        log_versioning_once(manager, tier);
        if !was_reachable {
            tracing::info!(tier = tier.name, "a tier is reachable again");
        }
    } else {
        record_error(format_args!("tier {} is unreachable", tier.name), &error);
        if was_reachable {
            tracing::warn!(tier = tier.name, error, "a tier is unreachable");
        }
    }
    Ok(())
}

/// Transfers may fill the link so that a new connection times out, which is no outage.
async fn read_marker(bucket: &Bucket, marker: &str) -> FsResult<()> {
    let over_open_connection = async {
        tokio::time::sleep(NEW_CONNECTION_WAIT).await;
        bucket.get(marker).await
    };
    tokio::select! {
        biased;
        result = bucket.probe(marker) => result,
        Ok(_) = over_open_connection => Ok(()),
    }
}

/// Versioning may have been enabled since the tier was added.
fn log_versioning_once(manager: &ChunkManager, tier: &TierRow) {
    let keeps_versions = bucket(manager, tier).is_ok_and(|bucket| bucket.policies().keeps_versions);
    let was_logged = manager
        .tiers
        .with(tier.id, |state| std::mem::replace(&mut state.has_logged_versioning, keeps_versions));
    if keeps_versions && !was_logged {
        tracing::warn!(tier = tier.name, "{}", health::VERSIONING);
    }
}
