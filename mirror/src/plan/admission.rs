//! Whether one directory may be mirrored to another, and from which common snapshot.

use super::names::{Name, closest_snapshot};
use crate::error::{Refusal, shown};
use crate::site::Survey;
use dfs_proto::v1::mirror_row::State;
use dfs_proto::v1::mirror_settings::Stage;
use dfs_proto::v1::{MirrorPass, MirrorRow, MirrorSettings};

fn mirrors(row: &MirrorRow, source: &Survey) -> bool {
    row.source_cluster == source.cluster && row.source_dir == source.dir
}

pub fn check_source(row: Option<&MirrorRow>) -> Result<(), Refusal> {
    if row.is_some_and(|row| row.state() != State::Promoted) { Err(Refusal::SourceIsTarget) } else { Ok(()) }
}

pub fn check_pair(row: &MirrorRow, source: &Survey) -> Result<(), Refusal> {
    if mirrors(row, source) {
        return Ok(());
    }
    Err(Refusal::OtherSource { path: shown(&row.source_path), cluster: row.source_cluster.clone() })
}

/// The first row of a new mirror. None: the target's mirror continues.
pub fn admit(source: &Survey, target: &Survey, resyncs: bool, id: u32) -> Result<Option<MirrorRow>, Refusal> {
    check_source(source.row.as_ref())?;
    match &target.row {
        Some(row) if row.state() == State::Mirroring => return check_pair(row, source).map(|()| None),
        Some(row) if row.state() == State::Promoting => return Err(Refusal::Promoting),
        _ => {}
    }

    let generation = |site: &Survey| site.row.as_ref().map_or(0, |row| row.generation);
    let mut first = MirrorRow {
        id,
        generation: generation(source).max(generation(target)).saturating_add(1),
        source_cluster: source.cluster.clone(),
        source_dir: source.dir,
        has_own_files: target.has_entries,
        needs_rollback: true,
        ..MirrorRow::default()
    };

    // After two failovers both are promoted copies of each other, and the later one has the current files.
    let reversed =
        source.row.as_ref().filter(|row| mirrors(row, target) && row.generation > generation(target));
    if let Some(reversed) = reversed {
        first.reverses = Some(reversed.id);
        first.base = reversed.last_complete.as_ref().and_then(|pass| reverse(pass, source, target));
    } else if let Some(promoted) = target.row.as_ref().filter(|row| mirrors(row, source)) {
        if !resyncs {
            return Err(Refusal::Promoted);
        }

        first.id = promoted.id;
        first.retention = promoted.retention;
        first.lag_max_s = promoted.lag_max_s;
        first.base = promoted
            .last_complete
            .clone()
            .filter(|pass| target.snapshots.contains_key(closest_snapshot(pass)));
    } else if target.has_entries && !resyncs {
        return Err(Refusal::NotEmpty);
    }

    // The base can be promoted until a pass has ended.
    first.last_complete.clone_from(&first.base);
    first.last.clone_from(&first.base);
    accept_any_source(&mut first);
    Ok(Some(first))
}

/// What a new mirror knows of its target's settings. None: they are all the site's own.
pub fn first_settings(first: &MirrorRow, target: &Survey) -> Option<MirrorSettings> {
    let earlier = target.row.as_ref().and_then(|row| row.settings);
    let is_resumed = earlier.is_some() && target.row.as_ref().is_some_and(|row| row.id == first.id);
    if first.reverses.is_none() && !is_resumed {
        return None;
    }

    let own = earlier.unwrap_or_default().own;
    Some(MirrorSettings { stage: Stage::Unsorted.into(), own, ..MirrorSettings::default() })
}

/// A pass of the opposite mirror as a base, if both of its snapshots still exist.
fn reverse(pass: &MirrorPass, source: &Survey, target: &Survey) -> Option<MirrorPass> {
    let copy = source.snapshots.get(closest_snapshot(pass)).filter(|_| target.has_source_of(pass))?;
    Some(MirrorPass {
        source_snapshot: closest_snapshot(pass).to_owned(),
        source_root: copy.root.ino,
        source_created_ms: copy.created_ms,
        snapshot: pass.source_snapshot.clone(),
        began_ms: pass.source_created_ms,
        ..MirrorPass::default()
    })
}

/// Lets the next pass copy a source that is older than the last one.
pub fn accept_any_source(row: &mut MirrorRow) {
    if let Some(last) = &mut row.last {
        last.source_snapshot.clear();
    }
}

/// Removes from a row what depends on snapshots that the source's admin has deleted.
pub fn follow_source(row: &mut MirrorRow, source: &Survey) -> Result<(), Refusal> {
    check_source(source.row.as_ref())?;
    if let Some(last) = &row.last
        && let Some(own) = Name::parse(&last.source_snapshot)
        && !source.has_source_of(last)
        && !source.holds.get(&last.source_snapshot).is_some_and(|hold| hold.is_deleted)
    {
        let held = source.holds.keys().filter_map(|name| Name::parse(name)).filter(|name| name.id == own.id);
        let is_ahead = held.map(|name| name.number).min() > Some(own.number);
        let refusal = if is_ahead { Refusal::TargetRestored } else { Refusal::SourceRestored };
        return Err(refusal(last.source_snapshot.clone()));
    }

    let has_lost_base = row.base.take_if(|base| !source.has_source_of(base)).is_some();
    let abandoned = row.progress.take_if(|progress| {
        has_lost_base || !progress.pass.as_ref().is_some_and(|pass| source.has_source_of(pass))
    });
    row.needs_rollback |= abandoned.is_some();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::site::Snapshot;
    use dfs_proto::v1::MirrorHold;

    const PASS: &str = "mirror-00000000-000005";

    fn site(cluster: &str, row: Option<(State, &str, u64)>) -> Survey {
        let pass =
            Some(MirrorPass { source_snapshot: PASS.into(), snapshot: PASS.into(), ..Default::default() });
        let row = row.map(|(state, source, generation)| MirrorRow {
            state: state.into(),
            source_cluster: source.into(),
            generation,
            last: pass.clone(),
            last_complete: pass.clone(),
            base: pass,
            ..Default::default()
        });
        let snapshots = [(PASS.to_owned(), Snapshot::default())].into();
        Survey { cluster: cluster.into(), has_entries: true, row, snapshots, ..Default::default() }
    }

    #[test]
    fn only_the_later_of_two_promoted_copies_may_overwrite_the_other() {
        let earlier = site("b", Some((State::Promoted, "a", 1)));
        let later = site("a", Some((State::Promoted, "b", 2)));
        assert_eq!(admit(&earlier, &later, false, 1), Err(Refusal::Promoted));

        let first = admit(&later, &earlier, false, 1).unwrap().unwrap();
        assert!(first.has_own_files && first.base.is_some() && first.last.is_some() && first.generation == 3);
    }

    #[test]
    fn resync_overrides_neither_swapped_sites_nor_another_mirror() {
        let target = site("b", Some((State::Mirroring, "a", 1)));
        assert_eq!(admit(&target, &site("a", None), true, 1), Err(Refusal::SourceIsTarget));
        assert!(matches!(admit(&site("c", None), &target, true, 1), Err(Refusal::OtherSource { .. })));
    }

    #[test]
    fn a_missing_snapshot_is_a_restore_unless_its_deletion_is_on_record() {
        let follow = |held: &str, is_deleted| {
            let mut row = site("b", Some((State::Mirroring, "a", 1))).row.unwrap();
            let holds = [(held.to_owned(), MirrorHold { is_deleted, ..Default::default() })].into();
            follow_source(&mut row, &Survey { holds, ..Default::default() }).map(|()| row.base)
        };
        assert_eq!(follow(PASS, true), Ok(None));
        assert_eq!(follow("mirror-00000000-000004", false), Err(Refusal::SourceRestored(PASS.into())));
        assert_eq!(follow("mirror-00000000-000006", false), Err(Refusal::TargetRestored(PASS.into())));
    }
}
