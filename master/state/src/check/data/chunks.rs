//! Checks each chunk against its extents, its indexes and the commits that are prepared in it.

use crate::check::found::Tables;
use crate::check::{Found, Subject, Violations};
use crate::keys;
use crate::ops::data::prepared;
use crate::sort::{Cursor, Proto};
use dfs_proto::limits::REPLICAS_MAX;
use dfs_proto::v1::ChunkState;
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::{ChunkId, InodeNo, NodeId, SessionId};
use std::collections::BTreeSet;

pub fn check(found: &mut Found, violations: &mut Violations) {
    let mut extents = found.tables.extents.read();
    let mut unsealed = found.tables.unsealed.read();
    let mut idle = found.tables.idle.read();
    let mut replicas = found.tables.replicas.read();

    for (chunk, Proto(state)) in found.tables.chunks.read() {
        let live = extents.group(&chunk).map(|(.., extent)| extent.live()).fold(0, u64::wrapping_add);
        found.tally.live_bytes = found.tally.live_bytes.wrapping_add(live);
        check_fields(chunk, &state, live, violations);
        check_replicas(found, chunk, &state, &mut replicas, violations);

        let is_sealed = state.phase() == Phase::Sealed;
        if unsealed.contains(&(chunk, state.session)) == is_sealed {
            let subject = if is_sealed { unsealed_row(state.session, chunk) } else { Subject::Chunk(chunk) };
            violations.push(&subject, format!("chunk {chunk}: its phase and the unsealed index disagree"));
        }

        let is_idle = is_sealed && live == 0 && !state.is_fragment();
        if idle.contains(&chunk) != is_idle {
            let subject = if is_idle { Subject::Chunk(chunk) } else { idle_row(chunk) };
            violations.push(&subject, format!("chunk {chunk}: its state and the idle index disagree"));
        }
    }

    check_indexes(&found.tables, violations);
    check_prepared(&found.tables, violations);
}

fn unsealed_row(session: u64, chunk: u64) -> Subject {
    Subject::Row(keys::unsealed(SessionId(session), ChunkId(chunk)))
}

fn idle_row(chunk: u64) -> Subject {
    Subject::Row(keys::idle(ChunkId(chunk)))
}

fn check_fields(chunk: u64, state: &ChunkState, live: u64, violations: &mut Violations) {
    let subject = &Subject::Chunk(chunk);
    violations
        .unless(state.chunk == chunk, subject, || format!("chunk {chunk} stores the id {}", state.chunk));
    violations.unless(state.live == live, subject, || {
        format!("chunk {chunk} counts {} live bytes of {live}", state.live)
    });
    violations.unless(
        live <= state.committed && state.committed <= state.capacity,
        &Subject::Nothing,
        || format!("chunk {chunk}: live {live}, committed {}, capacity {}", state.committed, state.capacity),
    );
    violations.unless(state.epoch > u32::from(state.phase() != Phase::Open), &Subject::Nothing, || {
        format!("chunk {chunk} has epoch {}", state.epoch)
    });
}

fn check_replicas(
    found: &Found,
    chunk: u64,
    state: &ChunkState,
    index: &mut Cursor<(u64, u64)>,
    violations: &mut Violations,
) {
    let subject = &Subject::Chunk(chunk);
    let in_range = (1..=REPLICAS_MAX).contains(&state.wanted_replicas);
    violations.unless(in_range || !found.cluster.wishes_hold, subject, || {
        format!("chunk {chunk} has the invalid replication factor {}", state.wanted_replicas)
    });

    let different: BTreeSet<&u64> = state.nodes.iter().collect();
    violations.unless(!state.nodes.is_empty() || !state.form().has_replicas(), &Subject::Nothing, || {
        format!("chunk {chunk} has no replicas")
    });
    violations.unless(different.len() == state.nodes.len(), subject, || {
        format!("chunk {chunk} has the replicas {:?}", state.nodes)
    });

    for node in different {
        violations.unless(found.nodes.contains(node), &Subject::Nothing, || {
            format!("chunk {chunk} has a replica on node {node}, which does not exist")
        });
        violations.unless(index.contains(&(chunk, node)), subject, || {
            format!("chunk {chunk} has a replica on node {node}, but the replica index lacks it")
        });
    }
}

fn check_indexes(tables: &Tables, violations: &mut Violations) {
    let mut chunks = tables.chunks.read();
    for (chunk, session) in tables.unsealed.read() {
        let known = chunks.get(&chunk).is_some_and(|(_, Proto(state))| state.session == session);
        violations.unless(known, &unsealed_row(session, chunk), || {
            format!("session {session} is wrongly indexed as the writer of chunk {chunk}")
        });
    }

    let mut chunks = tables.chunks.read();
    for (chunk, node) in tables.replicas.read() {
        if !chunks.get(&chunk).is_some_and(|(_, Proto(state))| state.nodes.contains(&node)) {
            let row = Subject::Row(keys::replica(NodeId(node), ChunkId(chunk)));
            violations.push(&row, format!("node {node} is wrongly indexed as holding chunk {chunk}"));
        }
    }

    let mut chunks = tables.chunks.read();
    for chunk in tables.reserved.read().filter(|chunk| chunks.contains(chunk)) {
        let row = Subject::Row(keys::reserved(ChunkId(chunk)));
        violations.push(&row, format!("the number of chunk {chunk}, which exists, is reserved"));
    }

    let mut chunks = tables.chunks.read();
    for chunk in tables.idle.read().filter(|chunk| !chunks.contains(chunk)) {
        violations.push(&idle_row(chunk), format!("idle chunk {chunk} does not exist"));
    }
}

/// Checks that each prepared commit refers to an unsealed chunk and is in that chunk's index.
fn check_prepared(tables: &Tables, violations: &mut Violations) {
    let row = |chunk, ino| Subject::Row(keys::prepared(ChunkId(chunk), InodeNo(ino)));
    let mut chunks = tables.chunks.read();
    let mut index = tables.prepared.read();

    for (chunk, ino, is_file, Proto(commit)) in tables.commits.read() {
        violations.unless(index.contains(&(chunk, ino)), &row(chunk, ino), || {
            format!("a commit of bytes of chunk {chunk} is prepared for inode {ino} and not listed")
        });

        let (_, end) = prepared::place_of(&commit);
        let fits = chunks
            .get(&chunk)
            .is_some_and(|(_, Proto(state))| state.phase() != Phase::Sealed && end.get() <= state.capacity);
        violations.unless(is_file && fits, &Subject::Nothing, || {
            format!("a commit is prepared for inode {ino} that can not be made: {commit:?}")
        });
    }

    let mut commits = tables.commits.read();
    for (chunk, ino) in tables.prepared.read() {
        violations.unless(commits.contains(&(chunk, ino)), &row(chunk, ino), || {
            format!("inode {ino} is wrongly indexed as having a prepared commit for chunk {chunk}")
        });
    }
}
