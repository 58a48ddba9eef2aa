//! Which inodes of the target a full comparison uses again.

use dfs_proto::v1::{Attr, ChangedRange, Kind, SnapshotChange};

/// Who may use an inode, as far as its attributes tell.
pub const fn rights(attr: &Attr) -> (u32, u32, u32, bool) {
    (attr.uid, attr.gid, attr.mode, attr.has_acl)
}

/// Whether the inode that the target has at an added name can become the source's.
///
/// A file stays only if the pass compares all of it: a pass lists no holes, and does not part hard links.
/// Equal rights and times make sure that those who have it open get no other file's data.
pub fn may_stay(change: &SnapshotChange, present: &Attr) -> bool {
    let original = change.attr.unwrap_or_default();
    match (original.kind(), present.kind()) {
        (Kind::Dir, Kind::Dir) => true,
        (Kind::File, Kind::File) => {
            (original.nlink, present.nlink) == (1, 1)
                && (original.size, original.mtime) == (present.size, present.mtime)
                && rights(&original) == rights(present)
                && lists_every_byte(change, original.size)
        }
        _ => false,
    }
}

fn lists_every_byte(change: &SnapshotChange, size: u64) -> bool {
    let Some(contents) = &change.contents else { return false };
    size == 0 || contents.ranges == [ChangedRange { start: 0, end: size, is_hole: false }]
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::{ChangedContents, Timestamp};

    fn added(attr: Attr, ranges: &[(u64, u64)]) -> SnapshotChange {
        let ranges = ranges.iter().map(|&(start, end)| ChangedRange { start, end, is_hole: false }).collect();
        let contents = Some(ChangedContents { ranges, ..ChangedContents::default() });
        SnapshotChange { attr: Some(attr), contents, ..SnapshotChange::default() }
    }

    #[test]
    fn a_file_stays_only_if_it_looks_unchanged_and_is_compared_whole() {
        let file = Attr { kind: Kind::File.into(), nlink: 1, size: 9, mode: 0o600, ..Attr::default() };
        assert!(may_stay(&added(file, &[(0, 9)]), &Attr { atime: Some(Timestamp::default()), ..file }));

        for other in [
            Attr { kind: Kind::Dir.into(), ..file },
            Attr { nlink: 2, ..file },
            Attr { size: 10, ..file },
            Attr { mtime: Some(Timestamp::default()), ..file },
            Attr { uid: 1, ..file },
            Attr { gid: 1, ..file },
            Attr { mode: 0o644, ..file },
            Attr { has_acl: true, ..file },
        ] {
            assert!(!may_stay(&added(file, &[(0, 9)]), &other), "{other:?}");
            assert!(!may_stay(&added(other, &[(0, other.size)]), &file), "{other:?}");
        }
        for ranges in [&[][..], &[(0, 8)], &[(1, 9)], &[(0, 4), (5, 9)]] {
            assert!(!may_stay(&added(file, ranges), &file), "{ranges:?}");
        }
    }
}
