//! Checks the cluster row: its counters, its next numbers and the end of the audit log.

use super::{Found, Subject, Violations};
use dfs_proto::tree::InodeClass;
use dfs_proto::v1;

/// For each counter: what it counts, its value, and the actual total.
fn counters(found: &Found) -> [(&'static str, u64, u64); 7] {
    let Found { cluster, tables, tally, .. } = found;
    let tree = cluster.tree.clone().unwrap_or_default();
    [
        ("files", cluster.files, tables.inodes.len()),
        ("chunks", cluster.chunks, tables.chunks.len()),
        ("live bytes", cluster.live_bytes, tally.live_bytes),
        ("snapshots and versions", tree.snapshots, tables.snapshots.len()),
        ("trash entries", tree.trash_entries, tables.trash.len()),
        ("bytes in the trash", tree.trash_bytes, tally.trash_bytes),
        ("retained inodes", tree.retained_inodes, tally.retained_inodes),
    ]
}

pub fn errors(found: &Found) -> v1::CountersOff {
    // Wrapping: adding the difference gives the actual total, however wrong the counter is.
    let [files, chunks, live_bytes, snapshots, trash_entries, trash_bytes, retained_inodes] =
        counters(found).map(|(_, counted, there)| there.wrapping_sub(counted).cast_signed());
    v1::CountersOff { files, chunks, live_bytes, snapshots, trash_entries, trash_bytes, retained_inodes }
}

pub fn check(found: &mut Found, violations: &mut Violations) {
    for (what, counted, there) in counters(found) {
        violations.unless(counted == there, &Subject::Counters, || {
            format!("the cluster counts {counted} {what}, there are {there}")
        });
    }

    let Found { cluster, tables, tally, audit, .. } = found;
    let numbers = [
        ("inode", cluster.next_ino, tally.last_live_inode),
        ("chunk", cluster.next_chunk, tally.last_chunk),
        ("reserved chunk", cluster.next_chunk, tables.reserved.read().last()),
        ("session", cluster.next_session, tables.sessions.read().last().map(|(session, _)| session)),
        ("ended session", cluster.next_session, tables.ended.read().last().map(|(session, ..)| session)),
    ];
    for (what, next, greatest) in numbers {
        violations.unless(greatest.is_none_or(|greatest| greatest < next), &Subject::Numbers, || {
            format!("the next {what} would be {next}, which is taken")
        });
    }

    let tree = cluster.tree.clone().unwrap_or_default();
    let are_free = tally.last_snapshot <= Some(tree.last_snapshot)
        && tally.last_inode <= Some(InodeClass::Holder(tree.last_holder).number().get());
    if !are_free {
        violations.push(&Subject::Nothing, "the next snapshot id or holder number is taken");
    }

    for (&(identity, until_s), (counted, there)) in &tally.lock_charges {
        violations.unless(counted == there, &Subject::LockCharge(identity, until_s), || {
            format!("identity {identity:016x} counts {counted} locked bytes, there are {there}")
        });
    }

    if let Err(problem) = audit.finish(&cluster.audit.clone().unwrap_or_default()) {
        violations.push(&Subject::Nothing, problem);
    }
}
