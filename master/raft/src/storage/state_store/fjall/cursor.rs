//! What the layers of a scan have in common.

use lsm_tree::Slice;
use std::cmp::Ordering;
use std::io;

/// A row, or without a value a deleted key.
pub struct Entry {
    pub key: Slice,
    pub value: Option<Slice>,
}

/// The entries of a range in one direction.
pub trait Cursor {
    /// None at the end, and ever after.
    fn next(&mut self) -> io::Result<Option<Entry>>;
}

#[derive(Clone, Copy)]
pub enum Direction {
    Forward,
    Backward,
}

impl Direction {
    pub fn next<I: DoubleEndedIterator>(self, items: &mut I) -> Option<I::Item> {
        match self {
            Self::Forward => items.next(),
            Self::Backward => items.next_back(),
        }
    }

    /// `Less` if a scan meets `one` first.
    pub fn order<K: Ord + ?Sized>(self, one: &K, other: &K) -> Ordering {
        match self {
            Self::Forward => one.cmp(other),
            Self::Backward => other.cmp(one),
        }
    }
}
