//! Usage arithmetic.

use crate::state::rows::Inode;
use dfs_proto::v1::{DirectoryRow, TreeState, Usage};
use std::ops::{Add, Neg};

/// Usage, or a change of it. It has 128 bits, because three sparse files can overflow 64.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    pub bytes: i128,
    pub stored_bytes: i128,
    pub files: i128,
    pub directories: i128,
}

impl Totals {
    /// What each name of an inode counts, without a directory's contents.
    /// A prepared commit counts from the start, because it can no longer be refused later.
    pub fn of_inode(inode: &Inode) -> Self {
        let prepared = inode.prepared.iter().flat_map(|commit| &commit.slices);
        let size = prepared
            .map(|slice| slice.file_offset.saturating_add(slice.length))
            .fold(inode.attr.size, u64::max);
        Self {
            bytes: if inode.is_file() { size.into() } else { 0 },
            stored_bytes: inode.mapped.get().into(),
            files: (!inode.is_dir()).into(),
            directories: inode.is_dir().into(),
        }
    }

    pub fn of_row(row: &DirectoryRow, tree: &TreeState) -> Self {
        row.usage.filter(|_| row.generation == tree.generation).map_or_else(Self::default, |usage| Self {
            bytes: i128::from(row.bytes_high) << 64 | i128::from(usage.bytes),
            stored_bytes: usage.stored_bytes.into(),
            files: usage.files.into(),
            directories: usage.directories.into(),
        })
    }

    #[allow(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the two halves of the number"
    )]
    pub fn store(self, row: &mut DirectoryRow, tree: &TreeState) {
        row.usage = Some(Usage { bytes: self.bytes as u64, ..self.to_usage() });
        row.bytes_high = (self.bytes >> 64) as i64;
        row.generation = tree.generation;
    }

    /// Saturates.
    pub fn to_usage(self) -> Usage {
        let [bytes, stored_bytes, files, directories] =
            [self.bytes, self.stored_bytes, self.files, self.directories]
                .map(|count| u64::try_from(count.max(0)).unwrap_or(u64::MAX));
        Usage { bytes, stored_bytes, files, directories }
    }

    /// What a quota on files limits.
    pub const fn names(self) -> i128 {
        self.files + self.directories
    }
}

impl Add for Totals {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.wrapping_add(other.bytes),
            stored_bytes: self.stored_bytes + other.stored_bytes,
            files: self.files + other.files,
            directories: self.directories + other.directories,
        }
    }
}

impl Neg for Totals {
    type Output = Self;

    fn neg(self) -> Self {
        Self {
            bytes: self.bytes.wrapping_neg(),
            stored_bytes: -self.stored_bytes,
            files: -self.files,
            directories: -self.directories,
        }
    }
}
