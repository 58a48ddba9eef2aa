//! Which snapshots a mirror deletes, at its source and at its target.

use super::names::{Name, Role};
use crate::site::Survey;
use dfs_proto::v1::{MirrorRetention, MirrorRow};
use std::collections::{BTreeMap, BTreeSet};

const HOUR_MS: u64 = 3_600_000;

/// Whether a verification has marked the pass, and not too long ago.
fn is_being_verified(name: Name, source: &Survey, source_now_ms: u64) -> bool {
    source
        .holds
        .get(&name.with(Role::Verify))
        .is_some_and(|mark| !mark.is_deleted && !mark.is_stalled(source_now_ms))
}

pub fn at_source(row: &MirrorRow, source: &Survey, source_now_ms: u64) -> Vec<String> {
    let is_unused = |text: &&String| {
        Name::parse(text)
            .is_some_and(|name| name.id == row.id && !is_being_verified(name, source, source_now_ms))
            && !source.is_locked(text)
            && row.passes().all(|pass| pass.source_snapshot != **text)
    };
    source.holds.keys().filter(is_unused).cloned().collect()
}

pub fn at_target(row: &MirrorRow, target: &Survey, source: &Survey, source_now_ms: u64) -> Vec<String> {
    let mut passes = Vec::new();
    let mut unused = Vec::new();
    for (text, snapshot) in &target.snapshots {
        let Some(name) = Name::parse(text) else { continue };
        match name.role {
            _ if target.holds.contains_key(text) => {
                unused.extend((row.reverses == Some(name.id)).then_some(name));
            }
            Role::Complete | Role::Partial => passes.push((snapshot.root.ino, snapshot.created_ms, name)),
            Role::Scratch | Role::Twin if row.progress.is_none() => unused.push(name),
            Role::Common if !target.snapshots.contains_key(&name.with(Role::Kept)) => unused.push(name),
            _ => {}
        }
    }

    // The numbers of their roots rise with each snapshot, whatever the clock does.
    passes.sort_by_key(|(root, ..)| *root);
    let times: Vec<_> = passes.iter().map(|(_, created_ms, name)| (*created_ms, name.role)).collect();
    let kept = kept(&times, row.retention.unwrap_or_default());
    unused.extend((0..passes.len()).filter(|index| !kept.contains(index)).map(|index| passes[index].2));

    unused.retain(|name| !is_being_verified(*name, source, source_now_ms));
    unused
        .iter()
        .map(Name::to_string)
        .filter(|name| !row.needs_snapshot(name.as_bytes()) && !target.is_locked(name))
        .collect()
}

/// The indexes of the newest passes, and of the first pass in each of the newest hours and days that have
/// one. A complete pass goes before a partial one. Nothing expires while the mirror stands still.
fn kept(passes: &[(u64, Role)], retention: MirrorRetention) -> BTreeSet<usize> {
    let mut kept: BTreeSet<_> = (0..passes.len()).rev().take(retention.last as usize).collect();
    for (period_ms, count) in [(HOUR_MS, retention.hourly), (24 * HOUR_MS, retention.daily)] {
        let mut best = BTreeMap::new();
        for (index, (created_ms, role)) in passes.iter().enumerate() {
            let rank = (*role == Role::Partial, index);
            best.entry(created_ms / period_ms).and_modify(|best| *best = rank.min(*best)).or_insert(rank);
        }

        let chosen: BTreeSet<_> = best.into_values().map(|(_, index)| index).collect();
        kept.extend(chosen.into_iter().rev().take(count as usize));
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_of_passes_does_not_displace_earlier_hours_and_days() {
        let hours = [0, 1, 24, 25, 50, 51, 51, 51, 51];
        let passes = hours.map(|hour| (hour * HOUR_MS, Role::Complete));
        assert_eq!(kept(&passes, MirrorRetention { last: 2, hourly: 1, daily: 2 }), [2, 4, 5, 7, 8].into());
    }

    #[test]
    fn an_hour_keeps_a_complete_pass_if_it_has_one() {
        let passes = [(0, Role::Partial), (1, Role::Complete), (HOUR_MS, Role::Partial)];
        assert_eq!(kept(&passes, MirrorRetention { last: 0, hourly: 2, daily: 0 }), [1, 2].into());
    }
}
