//! I21 in the bucket: what a live cluster refers to is neither deleted nor overwritten.

use crate::bucket;
use crate::storage::SimStorage;
use crate::workload::Violation;
use bytes::Bytes;
use dfs_bucket::chunk_objects::ChunkObjects;
use dfs_master::state::{self, forms::tiers};
use dfs_proto::v1::TierBackup;
use dfs_proto::{ChunkId, history};
use std::collections::{BTreeMap, BTreeSet};

const IN_MEMORY: &str = "the state is in memory";

fn history_of(master: &SimStorage) -> String {
    let cluster = state::cluster_row(master.kv()).expect(IN_MEMORY);
    cluster.map(|cluster| history::of_hash_key(&cluster.hash_key)).unwrap_or_default()
}

/// The names of the objects of a master's chunks.
pub fn chunk_objects(master: &SimStorage) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for row in state::chunks(master.kv(), ChunkId(0), usize::MAX).expect(IN_MEMORY) {
        if row.form().tier != 0 {
            let history = history_of(master);
            names.extend(
                ChunkObjects { history, owner: row.owner, chunk: row.chunk, length: row.committed }.names(),
            );
        }
    }
    names
}

/// The same for its complete backups, each of which has one part.
pub fn backup_objects(master: &SimStorage) -> BTreeSet<String> {
    let cluster = crate::world::key().cluster_id();
    let history = history_of(master);
    let backups = tiers::read(master.kv()).expect(IN_MEMORY).tiers.into_iter().flat_map(|tier| tier.backups);
    let names = |TierBackup { taken_ms, owner, id, .. }: TierBackup| {
        ["complete", "part0"]
            .map(|end| format!("backups-v1/{cluster}/{taken_ms:013}-{owner:016x}-{id}-{history}.{end}"))
    };
    backups.filter(|backup| backup.chunk_bound.is_some()).flat_map(names).collect()
}

/// Each object as it was when a cluster first referred to it.
#[derive(Default)]
pub struct Objects(BTreeMap<String, Bytes>);

impl Objects {
    pub fn observe(&mut self, cluster: &str, needed: BTreeSet<String>) -> Result<(), Violation> {
        let bucket = bucket::state();
        for name in needed {
            let Some(stored) = bucket.objects.get(&name) else {
                return Err(format!("I21: {cluster} refers to {name}, which was deleted"));
            };
            if *self.0.entry(name.clone()).or_insert_with(|| stored.clone()) != *stored {
                return Err(format!("I21: {cluster} refers to {name}, which was overwritten"));
            }
        }
        Ok(())
    }
}
