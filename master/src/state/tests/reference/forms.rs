//! Invariants of forms: chunks, their fragments and the index of objects refer to each other. These faults
//! have no repair.

use super::repairable_faults::Subject;
use super::{Found, Violations};
use crate::state::forms::tiers::object_key;
use crate::state::keys;
use dfs_proto::ChunkId;

pub fn check(found: &Found, violations: &mut Violations) {
    for (id, chunk) in &found.chunks {
        let mut require = |holds: bool, problem: &str| {
            violations.unless(holds, Subject::Nothing, || format!("chunk {id} {problem}"));
        };
        let form = chunk.form();
        require(form.is_valid() && (form.has_replicas() || chunk.nodes.is_empty()), "has an invalid form");

        let is_own = |fragment: ChunkId| {
            found.chunks.get(&fragment.get()).is_some_and(|row| {
                (row.fragment_of, row.committed) == (*id, form.fragment_len(chunk.committed))
            })
        };
        require(form.fragments(ChunkId(*id)).all(is_own), "lacks the row of a fragment");

        if chunk.is_fragment() {
            let whole = found.chunks.get(&chunk.fragment_of);
            require(
                whole.is_some_and(|whole| {
                    (1..=whole.form().width() as u64).contains(&id.wrapping_sub(whole.chunk))
                }),
                "is a fragment that no chunk has",
            );
        }

        if form.tier != 0 {
            let objects = found.objects.get(&object_key(form.tier, false, *id));
            require(
                objects.is_some_and(|row| (row.owner, row.length) == (chunk.owner, chunk.committed)),
                "is missing from the index of objects",
            );
            require(found.tiers.get(form.tier).is_some(), "is in a tier that does not exist");
        }
    }

    for key in found.objects.keys() {
        let [_, dropped, chunk] = [0, 1, 2].map(|index| keys::number(key, index).unwrap_or(0));
        violations.unless(found.chunks.contains_key(&chunk) == (dropped == 0), Subject::Nothing, || {
            format!("chunk {chunk}: its row and the index of objects disagree")
        });
    }
}
