//! Invariants of forms: chunks, their fragments and the index of objects refer to each other. These faults
//! have no repair.

use crate::check::{Found, Subject, Violations};
use crate::forms::tiers::object_key;
use crate::keys;
use crate::sort::{Proto, Table};
use dfs_proto::ChunkId;

fn require(violations: &mut Violations, holds: bool, chunk: u64, problem: &str) {
    violations.unless(holds, &Subject::Nothing, || format!("chunk {chunk} {problem}"));
}

pub fn check(found: &Found, violations: &mut Violations) {
    let mut objects = found.tables.objects.read();
    let mut fragments = Table::new(&found.workspace);

    for (id, Proto(chunk)) in found.tables.chunks.read() {
        let form = chunk.form();
        let is_valid = form.is_valid() && (form.has_replicas() || chunk.nodes.is_empty());
        require(violations, is_valid, id, "has an invalid form");
        if chunk.is_fragment() {
            fragments.push(&(chunk.fragment_of, id, chunk.committed));
        }

        if form.tier != 0 {
            let is_indexed = objects
                .get(&(id, object_key(form.tier, false, id)))
                .is_some_and(|(.., Proto(row))| (row.owner, row.length) == (chunk.owner, chunk.committed));
            require(violations, is_indexed, id, "is missing from the index of objects");
            require(violations, found.tiers.get(form.tier).is_some(), id, "is in a tier that does not exist");
        }
    }
    check_fragments(found, &fragments, violations);

    let mut chunks = found.tables.chunks.read();
    for (chunk, key, _) in found.tables.objects.read() {
        let is_dropped = keys::number(&key, 1).is_some_and(|dropped| dropped != 0);
        violations.unless(chunks.contains(&chunk) != is_dropped, &Subject::Nothing, || {
            format!("chunk {chunk}: its row and the index of objects disagree")
        });
    }
}

/// `fragments` has the chunk, id and length of each.
fn check_fragments(found: &Found, fragments: &Table<(u64, u64, u64)>, violations: &mut Violations) {
    let mut rows = fragments.read();
    for (id, Proto(chunk)) in found.tables.chunks.read() {
        let form = chunk.form();
        let has_all = form
            .fragments(ChunkId(id))
            .all(|fragment| rows.contains(&(id, fragment.get(), form.fragment_len(chunk.committed))));
        require(violations, has_all, id, "lacks the row of a fragment");
    }

    let mut chunks = found.tables.chunks.read();
    for (whole, id, _) in fragments.read() {
        let belongs = chunks.get(&whole).is_some_and(|(_, Proto(whole))| {
            (1..=whole.form().width() as u64).contains(&id.wrapping_sub(whole.chunk))
        });
        require(violations, belongs, id, "is a fragment that no chunk has");
    }
}
