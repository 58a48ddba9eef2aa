//! The storage report of a file: its bytes by form, and how many of them are due for another one.

use crate::forms::policy::{Policies, Storage};
use crate::forms::tiers;
use crate::keys;
use crate::kv::Tx;
use crate::ops::data::replication_factor;
use crate::ops::data::slices::Placed;
use dfs_proto::storage::add_usage;
use dfs_proto::v1::{Attr, ClusterRow, StorageReport, TierName};
use dfs_proto::{ByteOffset, ChunkId, InodeNo};
use std::io;

/// The report on some slices of a file.
pub fn of(tx: &Tx<'_>, cluster: &ClusterRow, file: &Attr, slices: &[Placed]) -> io::Result<StorageReport> {
    let row = tiers::row(tx)?;
    let tiers = row.tiers.iter().map(|tier| TierName { id: tier.id, name: tier.name.clone() }).collect();
    let mut report = StorageReport { tiers, ..StorageReport::default() };
    let mut policies = Policies::new(row, cluster.now.map_or(0, |now| now.seconds));
    let is_changing = tx.get(&keys::replication_change(InodeNo(file.ino)))?.is_some();

    for (_, slice) in slices {
        let id = ChunkId(slice.chunk);
        let at = ByteOffset(slice.extent);
        let Some((chunk, extent)) = tx.find_chunk(id)?.zip(tx.row(&keys::extent(id, at))?) else { continue };

        add_usage(&mut report.forms, chunk.usage(slice.length, slice.length));
        let current = Storage::of(&chunk);
        let due = policies.of_extent_in(tx, &chunk, at, &extent)?;
        let replicas = replication_factor::of(cluster, file) as usize..=chunk.wanted_replicas as usize;
        let awaits_replica_change =
            current.form.has_replicas() && (is_changing || !replicas.contains(&chunk.nodes.len()));
        if due != current || awaits_replica_change {
            report.pending_bytes += slice.length;
            report.pending_chunks.extend((due != current).then_some(slice.chunk));
        } else if policies.of_file(file, current) != current {
            report.shared_bytes += slice.length;
        }
    }

    report.pending_chunks.dedup();
    Ok(report)
}
