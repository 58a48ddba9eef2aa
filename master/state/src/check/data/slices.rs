//! Checks the slices against their inodes, and sorts them by extent.

use crate::check::found::Tables;
use crate::check::records::{InodeFacts, Reference, Slice};
use crate::check::{Found, Subject, Violations};
use crate::keys;
use crate::preallocation::Preallocation;
use crate::sort::Proto;
use dfs_proto::limits::FILE_SIZE_MAX;
use dfs_proto::{FeatureLevel, InodeNo};

/// What its slices say about an inode.
pub struct Mapped {
    pub bytes: u64,
    /// Where the last slice ends.
    pub end: Option<u64>,
    pub fits_preallocation: bool,
}

impl Mapped {
    pub fn of(inode: Option<&InodeFacts>, slices: impl Iterator<Item = Slice>) -> Self {
        let mut bytes = 0_u64;
        let mut end = None;
        let mut ranges = slices.map(|slice| {
            bytes = bytes.wrapping_add(slice.length);
            end = Some(slice.end());
            slice.at..slice.end()
        });

        let fits_preallocation = inode
            .and_then(|inode| inode.preallocation.as_ref())
            .is_none_or(|Proto(row)| Preallocation::from_row(Some(row.clone())).is_consistent(&mut ranges));
        ranges.for_each(drop);
        Self { bytes, end, fits_preallocation }
    }
}

pub fn check(found: &mut Found, violations: &mut Violations) {
    let Found { cluster, tables, .. } = found;
    // See `forms/ceiling.rs`. A purged file is an orphan until it is freed.
    let exempts_unlinked = FeatureLevel::of(cluster.format) >= FeatureLevel::V7;
    let mut inodes = tables.inodes.read();
    let mut pending_changes = tables.pending_changes.read();
    let mut before = (0, 0);

    for slice in tables.slices.read() {
        let inode = inodes.get(&slice.ino);
        check_slice(&slice, inode, before, violations);
        before = (slice.ino, slice.end());

        let Slice { ino, at, chunk, extent, needs, .. } = slice;
        let binding = inode.filter(|inode| {
            let is_exempt = (inode.nlink == 0 && exempts_unlinked) || pending_changes.contains(&ino);
            cluster.wishes_hold && inode.is_file() && !is_exempt
        });
        let replication_factor = binding.map_or(0, |inode| inode.replication_factor);
        tables.references.push(&Reference { chunk, extent, ino, at, replication_factor, needs });
    }

    check_inodes(tables, violations);
}

/// `before` is the inode and the end of the previous slice.
fn check_slice(slice: &Slice, inode: Option<&InodeFacts>, before: (u64, u64), violations: &mut Violations) {
    let Slice { ino, at, .. } = *slice;
    let shown = || format!("slice at {at} of inode {ino}");
    violations.unless(slice.length > 0 && slice.end() <= FILE_SIZE_MAX, &Subject::Nothing, || {
        format!("{} has a wrong length", shown())
    });
    violations
        .unless(before <= (ino, at), &Subject::Nothing, || format!("{} overlaps the one before", shown()));

    let Some(inode) = inode else {
        violations.push(&Subject::Missing(ino), format!("{}, which does not exist", shown()));
        return;
    };
    violations.unless(inode.is_file(), &Subject::Nothing, || format!("{}, which is not a file", shown()));
    violations.unless(slice.end() <= inode.size, &Subject::Inode(ino), || {
        format!("{} lies beyond the size {}", shown(), inode.size)
    });
}

fn check_inodes(tables: &Tables, violations: &mut Violations) {
    let mut slices = tables.slices.read();
    for inode in tables.inodes.read() {
        let ino = inode.ino;
        let mapped = Mapped::of(Some(&inode), slices.group(&ino));
        violations.unless(inode.mapped() == mapped.bytes, &Subject::Inode(ino), || {
            format!("inode {ino} counts {} mapped bytes of {}", inode.mapped(), mapped.bytes)
        });
        violations.unless(mapped.fits_preallocation, &Subject::Inode(ino), || {
            format!("the preallocated ranges of inode {ino} disagree with its slices")
        });
    }

    let mut inodes = tables.inodes.read();
    for ino in tables.pending_changes.read() {
        let is_file = inodes.get(&ino).is_some_and(InodeFacts::is_file);
        violations.unless(is_file, &Subject::Row(keys::replication_change(InodeNo(ino))), || {
            format!("inode {ino}, which is not a file, has a pending replication change")
        });
    }
}
