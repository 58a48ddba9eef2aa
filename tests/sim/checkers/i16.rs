//! I16: from the moment that files refer to a chunk, its form is complete, except for what a fault has taken
//! since: all fragments, with the right parity and on different machines, and all objects. I2 covers the
//! replicas of the old chunk.

use super::i2::Lost;
use crate::bucket;
use crate::chunks::Replicas;
use crate::storage::SimStorage;
use crate::workload::Violation;
use dfs_bucket::chunk_objects::ChunkObjects;
use dfs_master::state;
use dfs_proto::v1::{ChunkState, Form};
use dfs_proto::{ChunkId, NodeId, history};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

#[derive(Default)]
pub struct Forms {
    pub seen: BTreeMap<u64, Form>,
    /// The readings of fragments whose parity was compared.
    compared: BTreeSet<Vec<u64>>,
}

fn row(master: &SimStorage, id: ChunkId) -> Option<ChunkState> {
    state::chunk_state(master.kv(), id).expect("the state is in memory")
}

impl Forms {
    pub fn observe(
        &mut self,
        masters: &[Arc<SimStorage>],
        replicas: &Replicas,
        lost: &Lost,
    ) -> Result<(), Violation> {
        let kv = masters[0].kv();
        // What one master has dropped may be gone from the disks.
        let is_current = |chunk: &&ChunkState| {
            chunk.form.is_some() && masters.iter().all(|master| row(master, ChunkId(chunk.chunk)).is_some())
        };

        for chunk in state::chunks(kv, ChunkId(0), usize::MAX)
            .expect("the state is in memory")
            .iter()
            .filter(is_current)
        {
            let history =
                history::of_hash_key(&state::cluster_row(kv).ok().flatten().expect("it has chunks").hash_key);
            self.seen.insert(chunk.chunk, chunk.form());
            let checked =
                self.fragments(masters, chunk, replicas, lost).and_then(|()| objects(chunk, history));
            checked.map_err(|what| format!("I16: chunk {} {what}: {chunk:?}", chunk.chunk))?;
        }

        Ok(())
    }

    fn fragments(
        &mut self,
        masters: &[Arc<SimStorage>],
        chunk: &ChunkState,
        replicas: &Replicas,
        lost: &Lost,
    ) -> Result<(), Violation> {
        let form = chunk.form();
        let mut hosts = BTreeSet::new();
        let mut complete = Vec::new();
        for id in form.fragments(ChunkId(chunk.chunk)) {
            let held: Vec<_> = replicas
                .get(&id)
                .into_iter()
                .flatten()
                .filter(|(_, file)| file.length == form.fragment_len(chunk.committed))
                .collect();

            let mut listed =
                masters.iter().filter_map(|master| row(master, id)).flat_map(|fragment| fragment.nodes);
            let was_taken = listed.any(|node| !lost.nodes.contains(&NodeId(node)))
                || lost.rotten.iter().any(|(_, rotten)| *rotten == id);
            if held.is_empty() && !was_taken {
                return Err(format!("has no complete fragment {id}"));
            }

            complete.extend(held.first().map(|(_, file)| *file));
            hosts.extend(held.iter().map(|(host, _)| *host));
        }

        if hosts.len() < complete.len() {
            return Err(format!("has {} fragments on only {hosts:?}", complete.len()));
        }

        if form.is_coded()
            && complete.len() == form.width()
            && self.compared.insert(complete.iter().map(|file| file.reading).collect())
        {
            let all: Vec<_> = complete.iter().map(|file| file.payload()).collect();
            let (data, parity) = all.split_at(form.data as usize);
            if reed_solomon_simd::encode(data.len(), parity.len(), data).expect("a valid code") != parity {
                return Err("has parity that does not match its data".to_owned());
            }
        }

        Ok(())
    }
}

fn objects(chunk: &ChunkState, history: String) -> Result<(), Violation> {
    let objects = ChunkObjects { history, owner: chunk.owner, chunk: chunk.chunk, length: chunk.committed };
    for offset in objects.blocks().filter(|_| chunk.form().tier != 0) {
        let name = objects.name(offset);
        let range = objects.stored_range(offset);
        let stored = bucket::state()
            .objects
            .get(&name)
            .map(|object| object.slice(range.start as usize..range.end as usize));
        stored
            .and_then(|stored| objects.decode(offset, &stored))
            .ok_or_else(|| format!("has no intact object {name}"))?;
    }
    Ok(())
}
