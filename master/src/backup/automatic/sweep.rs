//! Reconciles the chunk daemons' backup files with the committed list. It never runs during an upload.
//!
//! A new leader completes an incomplete backup if it finds the manifest, and otherwise forgets it. A sweep
//! spares the files of later terms, so a deposed leader cannot delete its successor's backup.

use super::plan::{Daemon, Situation};
use super::store::{AT_ONCE, Found, Store};
use crate::leader::job::record_error;
use crate::leader::state::LeaderState;
use dfs_proto::FsResult;
use dfs_proto::v1::backup_store_request::Op;
use dfs_proto::v1::{AutomaticBackup, AutomaticBackupsRow};
use futures::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;

/// When a daemon is swept again while the list stays the same: after a success, and after a failure.
const INTERVAL: Duration = Duration::from_secs(600);
const RETRY: Duration = Duration::from_secs(30);

#[derive(Default)]
pub struct Sweeper {
    /// The list for which `due_at` holds.
    row: AutomaticBackupsRow,
    /// By daemon, in time since boot.
    due_at: BTreeMap<u64, Duration>,
    /// The highest id in any manifest. After a restore the state's counter can be lower.
    pub highest_id: u64,
}

impl Sweeper {
    /// Sweeps some of the daemons that are due. Returns corrected entries of the list.
    pub async fn pass(&mut self, leader: &LeaderState, situation: &Situation) -> Vec<AutomaticBackup> {
        if self.row != situation.row {
            self.row = situation.row.clone();
            self.due_at.clear();
        }
        self.due_at.retain(|_, at| leader.now() < *at);

        let is_due = |daemon: &&Daemon| daemon.is_up && !self.due_at.contains_key(&daemon.node);
        let due: Vec<&Daemon> = situation.daemons.iter().filter(is_due).take(AT_ONCE).collect();
        let results = join_all(due.iter().map(|daemon| sweep(leader, situation, daemon))).await;

        let mut backups = self.row.backups.clone();
        for (daemon, result) in due.iter().zip(results) {
            self.due_at.insert(daemon.node, leader.now() + if result.is_ok() { INTERVAL } else { RETRY });
            match result {
                Ok(found) => {
                    let ids = found.iter().filter(|one| one.manifest.is_some()).map(|one| one.key.id);
                    self.highest_id = ids.fold(self.highest_id, u64::max);
                    backups.iter_mut().for_each(|backup| correct(backup, daemon.node, &found));
                }
                Err(error) => record_error("sweeping backups", error),
            }
        }

        backups.retain(|backup| !self.row.backups.contains(backup));
        backups
    }
}

/// Corrects an entry of the list by what one daemon has.
fn correct(backup: &mut AutomaticBackup, node: u64, found: &[Found]) {
    let found = found.iter().find(|one| one.key == backup.key());

    // A restored backup lists itself as incomplete. So does one whose leader failed at the last step.
    if let Some(manifest) = found.and_then(|one| one.manifest.as_ref()).filter(|_| !backup.is_complete()) {
        backup.clone_from(manifest);
    }
    if found.is_none_or(|one| one.bytes != backup.bytes) {
        backup.copies.retain(|copy| copy.node != node);
    }
}

/// Gives a daemon every manifest, so that a restore can begin at any daemon, and deletes its garbage.
async fn sweep(leader: &LeaderState, situation: &Situation, daemon: &Daemon) -> FsResult<Vec<Found>> {
    let store =
        Store::connect(&leader.master.env, &leader.master.key, &daemon.address).await?.of_node(daemon.node);
    let found = store.list().await?;

    for one in &found {
        if situation.is_garbage(leader.number, one.key, one.manifest.as_ref()) {
            store.execute(Some(one.key), Op::Delete(true)).await?;
        }
    }

    for backup in &situation.row.backups {
        let has_manifest = found.iter().any(|one| one.key == backup.key() && one.manifest.is_some());
        if backup.is_complete() && !has_manifest {
            store.put_manifest(backup).await?;
        }
    }
    Ok(found)
}
