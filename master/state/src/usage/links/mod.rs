//! From level 8, a file counts once in each quota that holds a name of it.
//!
//! ```text
//!   /a (quota)  x ───┐              a: named_bytes = x                     x counts at its first name
//!   /b (quota)  y ───┼── one inode  b: further_bytes = 2x, guests = x      and as a guest in b
//!               z ───┘              /: balance = 0                         all its names are below /
//! ```
//!
//! An inode's *first name* is its first link in key order. What a name adds to the ledger depends on no path,
//! so any tree moves with known totals. Only `guests.rs` depends on paths, and only on the quotas along them.
//!
//! Each name also adds a keyed hash of its inode to the directory's *balance*, and the first name subtracts
//! those of the others. A tree with a balance of zero therefore has no outside links, and no guests.
//!
//! An exact count for every directory would make each rename of a linked tree search it. So only directories
//! with quotas have one.

pub(crate) mod copies;
pub(crate) mod guests;
mod places;
pub(super) mod shifts;
pub(super) mod survey;

use super::totals::Weight;
use crate::keys::{self, NO_PARENT};
use crate::kv::{Key, Tx};
use crate::rows::Inode;
use dfs_proto::InodeNo;
use dfs_proto::posix::dir_cookie;
use dfs_proto::v1::TreeState;
use std::io;

/// The hash of an inode in the balances. Its key is secret, so that no user can choose links that cancel out.
pub fn hash(tree: &TreeState, ino: InodeNo) -> u64 {
    let key = u128::from(tree.links.unwrap_or_default().key).to_le_bytes();
    dir_cookie::of_name(&key, &ino.get().to_le_bytes())
}

pub fn has_several_names(inode: &Inode) -> bool {
    inode.attr.nlink > 1 && !inode.is_dir()
}

/// The first `limit` links of an inode.
pub fn of(tx: &Tx<'_>, ino: InodeNo, limit: usize) -> io::Result<Vec<Key>> {
    tx.collect(&keys::parents_after(ino, NO_PARENT), limit, |key, _| Ok(Key::from_slice(key)))
}

/// What an inode counts at one of its links.
pub fn weight_at(tx: &Tx<'_>, tree: &TreeState, inode: &Inode, link: &[u8]) -> io::Result<Weight> {
    if !has_several_names(inode) {
        return Ok(Weight::of(inode));
    }
    let is_first = of(tx, inode.ino(), 1)?.first().is_some_and(|first| first[..] == *link);
    Ok(Weight::of(inode).at_name(is_first, inode.attr.nlink, hash(tree, inode.ino())))
}

/// An inode that has several names before or after a command.
pub struct Relinked {
    pub ino: InodeNo,
    pub old: Side,
    pub new: Side,
}

/// The inode before or after the command.
#[derive(Clone)]
pub struct Side {
    pub weight: Weight,
    pub nlink: u32,
    pub first: Option<Key>,
    /// The links that it has only on this side.
    pub own: Vec<Key>,
}

impl Side {
    /// `kept`: the first link that the command has left alone.
    pub fn new(weight: Weight, nlink: u32, own: Vec<Key>, kept: Option<&Key>) -> Self {
        Self { weight, nlink, first: own.iter().chain(kept).min().cloned(), own }
    }

    pub fn weight_at(&self, link: &Key, hash: u64) -> Weight {
        self.weight.at_name(self.first.as_ref() == Some(link), self.nlink, hash)
    }
}

impl Relinked {
    /// One that the command has not changed.
    fn unchanged(tx: &Tx<'_>, inode: &Inode) -> io::Result<Self> {
        let side =
            Side::new(Weight::of(inode), inode.attr.nlink, Vec::new(), of(tx, inode.ino(), 1)?.first());
        Ok(Self { ino: inode.ino(), old: side.clone(), new: side })
    }
}
