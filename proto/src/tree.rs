//! Snapshots, versions and trash: their limits, and the inode numbers under which clients read them.

use crate::InodeNo;
use crate::v1::{self, mutation, tree_change};

/// The name of level 4's features in error messages.
pub const FEATURE: &str = "this command";
/// The unlisted directory that shows a directory's snapshots.
pub const SNAPSHOTS_DIR: &[u8] = b".snapshots";
/// How the temporary name of a restored file begins.
pub const RESTORE_PREFIX: &str = ".dfs-restore-";
/// The most snapshots of one directory.
pub const SNAPSHOTS_MAX: usize = 4096;
/// The most versions of one file, and the most snapshots that a schedule keeps of one period.
pub const KEEP_MAX: u32 = 1000;
/// How long after a file has left its name the next file there continues its versions.
pub const HANDOVER_SECONDS: u64 = 60;
/// The file in a bucket that has its S3 settings.
pub const S3_SETTINGS: &[u8] = b".dfs-upload-settings";
/// The directory in a bucket that has its S3 versions.
pub const S3_ARCHIVE: &[u8] = b".dfs-uploaded";
/// How the names of the archived versions of the keys `a` and `a/` begin.
pub const S3_FILE_VERSION: &str = ".dfs-upload-f-";
pub const S3_DIRECTORY_VERSION: &str = ".dfs-upload-d-";
/// The xattr in which the gateway describes an S3 object.
pub const S3_XATTR: &[u8] = b"user.s3.v1";
/// The tags of a stored S3 version, once they have been changed.
pub const S3_TAGS_XATTR: &[u8] = b"user.s3.tags.v1";
/// Level 7. How often a file was overwritten and then given a modification time. `listxattr` omits it.
pub const EDITS_XATTR: &[u8] = b"user.dfs.edits";
/// An unlisted xattr of the inodes of a snapshot. For each of its blocks it has the upper half of the
/// snapshot's numbers and that of the live ones, in four big-endian bytes each.
pub const BLOCKS_XATTR: &[u8] = b"dfs.snapshot.blocks";
/// The longest trash retention: ten years.
pub const TRASH_SECONDS_MAX: u64 = 3653 * 86_400;
/// The most trash entries that one command purges.
pub const PURGE_MAX: usize = 256;

/// The first number above those of ordinary inodes.
pub const LIVE_END: u64 = 1 << 60;
const TRASH: u64 = 2 << 60;
const LISTING: u64 = 3 << 60;
const SNAPSHOT: u64 = 1 << 62;
const VERSION: u64 = 2 << 62;
/// The first number above all snapshot ids.
pub const SNAPSHOT_IDS_END: u64 = VERSION - SNAPSHOT;

/// What an inode number stands for. All classes but `Live` are read-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InodeClass {
    Live(InodeNo),
    /// A hidden file that holds the slices of snapshots.
    Holder(u64),
    /// A removed inode, as the trash shows it.
    Trash(InodeNo),
    /// The `.snapshots` of a directory.
    Listing(InodeNo),
    /// An inode of a snapshot: one of the snapshot's blocks in the upper half, and the lower half of the
    /// original number.
    Snapshot(u64),
    /// The version of a file with this id.
    Version(u64),
}

impl InodeClass {
    /// The inverse of [`InodeNo::class`].
    #[must_use]
    pub const fn number(self) -> InodeNo {
        InodeNo(match self {
            Self::Live(ino) => ino.0,
            Self::Holder(number) => LIVE_END | number,
            Self::Trash(ino) => TRASH | ino.0,
            Self::Listing(dir) => LISTING | dir.0,
            Self::Snapshot(number) => SNAPSHOT | number,
            Self::Version(id) => VERSION | id,
        })
    }
}

impl InodeNo {
    /// Decodes the number.
    #[must_use]
    pub const fn class(self) -> InodeClass {
        match self.0 {
            ..LIVE_END => InodeClass::Live(self),
            LIVE_END..TRASH => InodeClass::Holder(self.0 - LIVE_END),
            TRASH..LISTING => InodeClass::Trash(Self(self.0 - TRASH)),
            LISTING..SNAPSHOT => InodeClass::Listing(Self(self.0 - LISTING)),
            SNAPSHOT..VERSION => InodeClass::Snapshot(self.0 - SNAPSHOT),
            VERSION.. => InodeClass::Version(self.0 - VERSION),
        }
    }

    /// Whether it is an ordinary inode.
    #[must_use]
    pub const fn is_live(self) -> bool {
        self.0 < LIVE_END
    }

    /// Whether clients may lease it. The other classes follow a live inode, whose changes would recall
    /// nothing.
    #[must_use]
    pub const fn is_leasable(self) -> bool {
        self.is_live() || self.0 >= SNAPSHOT
    }
}

impl tree_change::Op {
    /// The mutation that applies this change to an inode.
    #[must_use]
    pub const fn on(self, ino: InodeNo) -> mutation::Op {
        mutation::Op::Tree(v1::TreeChange {
            ino: ino.0,
            op: Some(self),
            account: 0,
            allowance: None,
            settings_from: None,
            mirror: None,
            force: false,
            settings_of: 0,
        })
    }
}

impl v1::TreeChange {
    /// Whether its empty quota stands for the settings of a removed directory.
    #[must_use]
    pub const fn restores_settings(&self) -> bool {
        self.settings_from.is_some() || self.settings_of != 0
    }
}

impl v1::TrashKey {
    /// The mutation that moves the settings of this entry to a directory. It is a change of the quota, for
    /// which the leader recalls the write leases below the directory.
    #[must_use]
    pub fn restore_settings(self, dir: InodeNo) -> mutation::Op {
        let op = Some(tree_change::Op::SetQuota(v1::Quota::default()));
        mutation::Op::Tree(v1::TreeChange { ino: dir.0, op, settings_from: Some(self), ..Default::default() })
    }
}

/// Whether a normalised path is that of `dir`, or below it. The root's path is empty.
#[must_use]
pub fn is_within(path: &[u8], dir: &[u8]) -> bool {
    matches!(path.strip_prefix(dir), Some([] | [b'/', ..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_compared_by_whole_names() {
        let dirs = ["", "/a", "/a/bc", "/a/b", "/a/bc/d"];
        assert_eq!(dirs.map(|dir| is_within(b"/a/bc", dir.as_bytes())), [true, true, true, false, false]);
    }

    proptest::proptest! {
        #[test]
        fn every_number_round_trips(number: u64) {
            assert_eq!(InodeNo(number).class().number(), InodeNo(number));
        }
    }
}
