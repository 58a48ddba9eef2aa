//! Reads the situation of the automatic backups, for the jobs and for `dfs status`.

use super::plan::{Daemon, Gap, Situation};
use crate::chunks::manager::ChunkManager;
use crate::chunks::placement::Health;
use crate::encryption::WrappingKey;
use crate::leader::LeaderResult;
use crate::state::{self, automatic_backups, keyring, retention};
use crate::time::backup_dates;
use dfs_proto::InodeNo;
use dfs_proto::v1::{AutomaticBackup, AutomaticBackupStatus, BackupsStatus};

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

fn live_daemons(manager: &ChunkManager) -> Vec<Daemon> {
    let masters = manager.leader.master.node.status().members;
    let live = manager.nodes.candidates().into_iter().filter(|one| one.health != Health::Dead);

    live.filter_map(|one| {
        let address = manager.nodes.address(one.node)?;
        Some(Daemon {
            node: one.node.get(),
            host: one.domain.host,
            rack: one.domain.rack,
            free_bytes: one.free.get(),
            is_up: one.health < Health::Suspect && manager.nodes.is_attached(one.node),
            is_draining: one.draining,
            is_beside_master: masters.iter().any(|master| host_of(&master.address) == host_of(&address)),
            has_failed: false,
            address,
        })
    })
    .collect()
}

pub(crate) fn situation(manager: &ChunkManager) -> LeaderResult<Situation> {
    let master = &manager.leader.master;
    let kv = manager.kv();
    let cluster = master.cluster()?;
    let root = state::attr(&*kv, InodeNo::ROOT)?.unwrap_or_default();
    let fallback_key = || WrappingKey::of_cluster(&master.key).fingerprint().0;

    Ok(Situation {
        row: automatic_backups::read(&*kv)?,
        daemons: live_daemons(manager),
        every: master.settings.backup_every,
        now_ms: master.env.clock.system_ms(),
        founded_ms: root.btime.unwrap_or_default().millis(),
        wrapping_key: keyring::read(&*kv)?.map_or_else(fallback_key, |row| row.wrapping_key),
        lost_chunks: cluster.newer,
        revocations: 0,
    })
}

/// Counts revoked identities, replaced secret keys and changes of the authorities. None of them decreases.
#[derive(Default)]
pub(super) struct Revocations {
    /// The version of the access row that was counted.
    version: u64,
    count: u64,
}

impl Revocations {
    pub fn count(&mut self, kv: &dyn state::Kv) -> LeaderResult<u64> {
        let row = state::access::row(kv)?;
        if row.version != self.version {
            let revoked = state::access::identities(kv)?.iter().filter(|one| one.revoked_ms != 0).count();
            let replaced: u64 =
                state::access::sharing::all_keys(kv)?.iter().map(|keys| keys.replacements).sum();
            self.count =
                revoked as u64 + replaced + row.authorities.map_or(0, |authorities| authorities.version);
            self.version = row.version;
        }
        Ok(self.count)
    }
}

pub(super) fn describe(situation: &Situation, backup: &AutomaticBackup) -> AutomaticBackupStatus {
    AutomaticBackupStatus {
        id: backup.id,
        taken_ms: backup.taken_ms,
        bytes: backup.bytes,
        is_held: backup.is_held(),
        daemons: situation.holders(backup).map(|daemon| daemon.address.clone()).collect(),
    }
}

/// When the newest explicit backup that has a hold, or the newest in a tier, was taken.
fn newest_other_ms(kv: &dyn state::Kv) -> LeaderResult<Option<u64>> {
    let explicit = retention::holds(kv)?.into_iter().map(|hold| hold.taken.unwrap_or_default().millis());
    let tiers = state::forms::tiers::read(kv)?.tiers;
    let tiered = tiers.iter().flat_map(|tier| backup_dates::dated(tier).backups);
    Ok(tiered.filter(|one| one.chunk_bound.is_some()).map(|one| one.taken_ms).chain(explicit).max())
}

/// Whether the schedule has failed to make a backup in time.
pub fn is_overdue(manager: &ChunkManager) -> LeaderResult<bool> {
    let situation = situation(manager)?;
    let gap = situation.gap(newest_other_ms(&*manager.kv())?);
    Ok(!situation.every.is_zero() && matches!(gap, Some(Gap::NoneRecent)))
}

pub fn collect(manager: &ChunkManager) -> LeaderResult<BackupsStatus> {
    let situation = situation(manager)?;
    let gap = situation.gap(newest_other_ms(&*manager.kv())?);
    let remedy = if situation.every.is_zero() {
        "run `dfs-master backup`, or set backup_every_s"
    } else {
        "run `dfs backup now`"
    };

    let mut status = BackupsStatus::default();
    status.backups.extend(situation.row.complete().map(|backup| describe(&situation, backup)));
    status.every_s = situation.every.as_secs();
    status.reclaimable_bytes = manager.space.reclaimable().bytes;
    status.warning = gap.map(|gap| format!("{gap}: {remedy}")).unwrap_or_default();
    Ok(status)
}
