//! Checks that slices and extents refer to each other, and that their chunks suit them.

use super::encryption;
use crate::check::found::Tables;
use crate::check::records::Reference;
use crate::check::{Found, Subject, Violations};
use crate::sort::{Cursor, Proto, Table};

pub fn check(found: &Found, violations: &mut Violations) {
    check_references(found, violations);
    check_extents(&found.tables, violations);
    check_further_users(&found.tables, violations);
}

fn check_references(found: &Found, violations: &mut Violations) {
    let mut chunks = found.tables.chunks.read();
    let mut extents = found.tables.extents.read();
    let mut users = found.tables.users.read();
    let mut low_factors = Table::new(&found.workspace);

    for slice in found.tables.references.read() {
        let Reference { chunk, extent, ino, at, replication_factor, .. } = slice;
        if let Some((_, Proto(state))) = chunks.get(&chunk) {
            encryption::check_slice(&slice, state, violations);
            if state.wanted_replicas < replication_factor {
                low_factors.push(&(ino, chunk, state.wanted_replicas, replication_factor));
            }
        }

        let shown = || format!("slice at {at} of inode {ino}");
        let subject = &Subject::Slice(ino, at);
        let Some((.., row)) = extents.get(&(chunk, extent)) else {
            violations.push(subject, format!("{} has no extent", shown()));
            continue;
        };

        let inside = slice.needs.extent_length.is_some_and(|needed| needed <= row.length);
        violations.unless(inside, subject, || format!("{} lies outside of its extent", shown()));
        let first = row.has_first && (row.first_ino, row.first_offset) == (ino, at);
        let other = users.contains(&(chunk, extent, ino, at));
        violations.unless(first != other, subject, || format!("{} is not one user of its extent", shown()));
    }

    for (ino, chunk, wanted, factor) in low_factors.drain().distinct() {
        let text = format!(
            "chunk {chunk} has replication factor {wanted}, but inode {ino}, which uses it, has {factor}"
        );
        violations.push(&Subject::Wish(ino), text);
    }
}

fn check_extents(tables: &Tables, violations: &mut Violations) {
    let mut chunks = tables.chunks.read();
    let mut users = tables.users.read();
    let mut references = tables.references.read();
    let mut before = (0, 0);

    for (chunk, at, extent) in tables.extents.read() {
        let shown = || format!("extent at {at} of chunk {chunk}");
        let subject = &Subject::Extent(chunk, at);
        let counted = users.group(&(chunk, at)).count() as u64;
        violations.unless(counted == extent.others, subject, || {
            format!("{} counts {} further users of {counted}", shown(), extent.others)
        });
        violations
            .unless(extent.has_first || extent.others > 0, subject, || format!("{} has no user", shown()));
        if extent.has_first {
            check_user(&mut references, (chunk, at, extent.first_ino, extent.first_offset), violations);
        }

        let end = at.saturating_add(extent.length);
        violations.unless(before <= (chunk, at), &Subject::Nothing, || {
            format!("{} overlaps the one before", shown())
        });
        before = (chunk, end);

        let is_committed = chunks.get(&chunk).is_some_and(|(_, Proto(state))| end <= state.committed);
        violations.unless(is_committed, &Subject::Nothing, || {
            format!("{} lies beyond the committed length", shown())
        });
    }
}

fn check_further_users(tables: &Tables, violations: &mut Violations) {
    let mut references = tables.references.read();
    let mut extents = tables.extents.read();
    let mut before = None;

    for user @ (chunk, extent, ..) in tables.users.read() {
        check_user(&mut references, user, violations);

        let place = (chunk, extent);
        if before != Some(place) && !extents.contains(&place) {
            let text = format!("extent {extent} of chunk {chunk} has users but does not exist");
            violations.push(&Subject::Extent(chunk, extent), text);
        }
        before = Some(place);
    }
}

/// Checks that an extent's user is a slice that refers back to the extent.
fn check_user(references: &mut Cursor<Reference>, user: (u64, u64, u64, u64), violations: &mut Violations) {
    let (chunk, extent, ino, at) = user;
    violations.unless(references.contains(&user), &Subject::Extent(chunk, extent), || {
        format!("extent at {extent} of chunk {chunk} is not used by inode {ino} at {at}")
    });
}
