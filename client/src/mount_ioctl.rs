//! The ioctl by which `dfs` learns which inode of which cluster a file of a mount is.
//!
//! `st_ino` does not show that: the root of every mount has the number 1.

use dfs_proto::InodeNo;
use dfs_proto::v1::Attr;

/// `_IOR('d', 0x71, [u8; IDENTITY_LEN])`.
pub const IDENTIFY: u32 = 0x8040_6471;
pub const IDENTITY_LEN: usize = 64;
const BIRTH_TIME: std::ops::Range<usize> = 8..20;

/// The inode number, the birth time and the cluster id. The time distinguishes the roots of confined
/// identities, which have the same number.
#[derive(PartialEq, Eq)]
pub struct InodeIdentity(pub [u8; IDENTITY_LEN]);

impl InodeIdentity {
    #[must_use]
    pub fn new(cluster: &str, attr: &Attr) -> Self {
        let born = attr.btime.unwrap_or_default();
        let fields = [
            &attr.ino.to_le_bytes()[..],
            &born.seconds.to_le_bytes(),
            &born.nanos.to_le_bytes(),
            cluster.as_bytes(),
        ]
        .concat();
        Self(std::array::from_fn(|at| fields.get(at).copied().unwrap_or(0)))
    }

    #[must_use]
    pub fn ino(&self) -> InodeNo {
        InodeNo(u64::from_le_bytes(std::array::from_fn(|at| self.0[at])))
    }

    /// Whether both are of one cluster, and were born at different times or are not both live. Inode numbers
    /// are not compared, because a confined identity has another number for its root.
    #[must_use]
    pub fn is_other_inode_of_same_cluster(&self, other: &Self) -> bool {
        let is_other =
            self.0[BIRTH_TIME] != other.0[BIRTH_TIME] || self.ino().is_live() != other.ino().is_live();
        is_other && self.0[BIRTH_TIME.end..] == other.0[BIRTH_TIME.end..]
    }
}
