//! Operations on storage forms: adds and drops the rows of fragments and objects, and sets policies.

use crate::context::ApplyContext;
use crate::forms::tiers;
use crate::keys::{self, tag};
use crate::ops::chunks::compact::take_reservation;
use crate::ops::chunks::lifecycle::{check_nodes, delete_rows};
use crate::rows::{OpResult, decode, refused};
use dfs_proto::limits::REAP_ROWS_MAX;
use dfs_proto::storage::CODES;
use dfs_proto::v1::{
    Attr, ChunkState, ClassPolicy, ClearClasses, Empty, ErrorCode, NodeRow, SetAttr, system_answer,
};
use dfs_proto::{ChunkId, NodeId};
use std::collections::BTreeSet;

/// Adds the fragments and objects of a new chunk. With fragments, its `nodes` are their holders until then.
pub(super) fn create(s: &mut ApplyContext<'_>, chunk: &mut ChunkState) -> OpResult<()> {
    let form = chunk.form();
    let id = ChunkId(chunk.chunk);
    let holders = if form.has_replicas() { Vec::new() } else { std::mem::take(&mut chunk.nodes) };
    let repeats_a_holder = BTreeSet::from_iter(&holders).len() != holders.len();
    if !form.is_valid() || holders.len() != form.width() || repeats_a_holder {
        return refused(
            ErrorCode::ErrorInvalid,
            "an invalid form, or not one chunk daemon for each fragment",
        );
    }

    for (fragment, node) in form.fragments(id).zip(holders) {
        check_nodes(s, &[node])?;
        take_reservation(s, fragment)?;
        s.tx.put(keys::replica(NodeId(node), fragment), Vec::new());

        let length = form.fragment_len(chunk.committed);
        s.tx.put_chunk(&ChunkState {
            chunk: fragment.get(),
            committed: length,
            capacity: length,
            nodes: vec![node],
            wanted_replicas: 1,
            form: None,
            owner: 0,
            fragment_of: chunk.chunk,
            ..*chunk
        });
    }

    if form.tier == 0 { Ok(()) } else { tiers::add_objects(s, chunk) }
}

/// Drops the fragments of a chunk that is being dropped, and hands its objects to the tier's sweep.
pub(super) fn drop_parts(s: &mut ApplyContext<'_>, chunk: &ChunkState) -> OpResult<()> {
    for id in chunk.form().fragments(ChunkId(chunk.chunk)) {
        if let Some(fragment) = s.tx.find_chunk(id)?.filter(|fragment| fragment.fragment_of == chunk.chunk) {
            delete_rows(s, id, &fragment);
        }
    }
    if chunk.form().tier == 0 { Ok(()) } else { tiers::drop_objects(s, chunk) }
}

/// Applies the erasure, tier and class policy of a setattr. A policy for a tier that does not exist has no effect.
pub(crate) fn set_policy(s: &mut ApplyContext<'_>, attr: &mut Attr, op: &SetAttr) -> OpResult<()> {
    let counted_reads = attr.read_interval_s().is_some();
    if let Some(policy) = op.erasure {
        if !policy.form().is_valid() {
            return refused(ErrorCode::ErrorInvalid, CODES);
        }

        let nodes = s.tx.collect(&keys::table(tag::NODE), usize::MAX, decode::<NodeRow>)?;
        let needed = policy.form().width();
        let usable = nodes.iter().filter(|node| !node.draining).count();
        if usable < needed {
            return refused(
                ErrorCode::ErrorInvalid,
                format!("{policy} needs {needed} chunk daemons, and the cluster has {usable}"),
            );
        }
        attr.erasure = (needed > 0).then_some(policy);
    }

    if let Some(policy) = op.tier {
        attr.tier = (policy.tier != 0).then_some(policy);
    }
    if let Some(policy) = op.classes {
        attr.classes = (policy != ClassPolicy::default()).then_some(policy);
    }

    // Nothing says when the file was last read.
    if !counted_reads && attr.read_interval_s().is_some() {
        attr.read_s = u32::try_from(s.now.seconds).unwrap_or(u32::MAX);
    }
    s.cluster.uses_forms |= attr.erasure.is_some() || attr.tier.is_some() || attr.classes.is_some();
    Ok(())
}

/// Records that chunks are not wholly on disks of their class. A fragment stands for its chunk.
pub(crate) fn clear_classes(s: &mut ApplyContext<'_>, op: &ClearClasses) -> OpResult<system_answer::Body> {
    if op.chunks.len() > REAP_ROWS_MAX {
        return refused(ErrorCode::ErrorInvalid, "too many chunks in one command");
    }

    for id in &op.chunks {
        let Some(named) = s.tx.find_chunk(ChunkId(*id))? else { continue };
        let whole = ChunkId(if named.is_fragment() { named.fragment_of } else { named.chunk });
        let form = s.tx.find_chunk(whole)?.unwrap_or_default().form();

        for member in form.fragments(whole).chain([whole]) {
            if let Some(chunk) = s.tx.find_chunk(member)? {
                s.tx.put_chunk(&ChunkState { class: 0, ..chunk });
            }
        }
    }
    Ok(system_answer::Body::Empty(Empty {}))
}
