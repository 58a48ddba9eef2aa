//! A chunk's location, as clients get it.

use crate::keys;
use crate::kv::Tx;
use crate::rows::corrupt;
use bytes::Bytes;
use dfs_proto::NodeId;
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{self, ChunkAccess, ChunkState};
use std::io;

/// Where a chunk lives, without a token.
pub fn chunk_access(tx: &Tx<'_>, state: &ChunkState) -> io::Result<ChunkAccess> {
    let mut replicas = Vec::with_capacity(state.nodes.len());
    for node in state.nodes.iter().copied().map(NodeId) {
        let row = tx
            .find_node(node)?
            .ok_or_else(|| corrupt(&keys::node(node), "holds a replica, but is not there"))?;
        replicas.push(v1::Replica { node: row.node, address: row.address, host: row.host, disks: 0 });
    }

    Ok(ChunkAccess {
        chunk: state.chunk,
        epoch: state.epoch,
        replicas,
        token: Bytes::new(),
        ranges: Vec::new(),
        capacity: state.capacity,
        sealed: state.phase() == Phase::Sealed,
        length: state.committed,
        wanted_replicas: state.wanted_replicas,
        form: state.form,
        nonce: state.nonce,
        class: state.class,
        key: (state.data_key != 0).then(|| v1::DataKey { id: state.data_key, ..v1::DataKey::default() }),
    })
}
