//! The inode numbers in requests and responses, by which the leader confines a session to its subtree. The
//! matches have no wildcard, so a new operation does not compile until its inodes are listed.

#![deny(clippy::wildcard_enum_match_arm)]

use crate::v1::{self, Attr, answer, hold, mutation, query};

/// Expands to the same list for shared and for mutable references.
macro_rules! inodes_of_mutation {
    ($op:expr, $iter:ident) => {
        match $op {
            Self::Create(v1::Create { parent: ino, .. })
            | Self::Unlink(v1::Unlink { parent: ino, .. })
            | Self::SetAttr(v1::SetAttr { ino, .. })
            | Self::SetXattr(v1::SetXattr { ino, .. })
            | Self::RemoveXattr(v1::RemoveXattr { ino, .. })
            | Self::Commit(v1::Commit { ino, .. })
            | Self::Tree(v1::TreeChange { ino, .. })
            | Self::Fallocate(v1::Fallocate { ino, .. }) => vec![ino],
            Self::Rename(v1::Rename { parent, new_parent, original, .. }) => {
                let original = original.$iter().map(|v1::InodeVersion { ino, .. }| ino);
                [parent, new_parent].into_iter().chain(original).collect()
            }
            Self::Link(v1::Link { ino: from, new_parent: to, .. })
            | Self::CopyRange(v1::CopyRange { from, to, .. }) => vec![from, to],
            Self::Touch(touch) => touch.items.$iter().map(|v1::TouchItem { ino, .. }| ino).collect(),
            Self::AllocChunks(_) | Self::ReserveInos(_) => Vec::new(),
        }
    };
}

impl mutation::Op {
    /// The inodes that it addresses by number.
    #[must_use]
    pub fn inodes(&self) -> Vec<&u64> {
        inodes_of_mutation!(self, iter)
    }

    /// As [`Self::inodes`].
    pub fn inodes_mut(&mut self) -> Vec<&mut u64> {
        inodes_of_mutation!(self, iter_mut)
    }
}

impl query::Op {
    /// The inode that it addresses by number.
    pub fn inode_mut(&mut self) -> Option<&mut u64> {
        match self {
            Self::Lookup(v1::Lookup { parent: ino, .. })
            | Self::GetAttr(v1::GetAttr { ino, .. })
            | Self::ReadDir(v1::ReadDir { ino, .. })
            | Self::ReadLink(v1::ReadLink { ino })
            | Self::GetXattr(v1::GetXattr { ino, .. })
            | Self::ListXattr(v1::ListXattr { ino })
            | Self::GetSlices(v1::GetSlices { ino, .. })
            | Self::GetChunks(v1::GetChunks { ino, .. })
            | Self::Tree(v1::TreeQuery { ino, .. })
            | Self::Access(v1::Access { ino, .. }) => Some(ino),
            Self::StatFs(_) | Self::ResolvePath(_) => None,
        }
    }
}

impl hold::Op {
    /// The inode that it addresses by number.
    pub fn inode_mut(&mut self) -> Option<&mut u64> {
        match self {
            Self::Open(v1::Open { ino, .. })
            | Self::Close(v1::Close { ino })
            | Self::ReportOpen(v1::ReportOpen { ino })
            | Self::Lock(v1::Lock { ino, .. })
            | Self::GetLock(v1::GetLock { ino, .. })
            | Self::ReleaseLocks(v1::ReleaseLocks { ino, .. })
            | Self::TakeCredit(v1::TakeCredit { ino, .. })
            | Self::TakeLease(v1::TakeLease { ino, .. }) => Some(ino),
            Self::SealChunk(_) | Self::CancelLock(_) | Self::TakeRate(_) => None,
        }
    }
}

impl answer::Body {
    /// The attributes in it that may be those of a directory.
    pub fn attrs_mut(&mut self) -> Vec<&mut Attr> {
        match self {
            Self::Entry(v1::Entry { attr, .. })
            | Self::Layout(v1::Layout { attr, .. })
            | Self::Opened(v1::Opened { attr, .. })
            | Self::Unlinked(v1::Unlinked { attr })
            | Self::NameChanges(v1::NameChanges { dir: attr, .. })
            | Self::Leased(v1::Leased { attr, .. }) => attr.iter_mut().collect(),
            Self::Renamed(v1::Renamed { moved, replaced, .. }) => moved.iter_mut().chain(replaced).collect(),
            Self::DirPage(page) => page.entries.iter_mut().filter_map(|entry| entry.attr.as_mut()).collect(),
            Self::Empty(_)
            | Self::Data(_)
            | Self::Names(_)
            | Self::StatFs(_)
            | Self::Chunks(_)
            | Self::Lock(_)
            | Self::Copied(_)
            | Self::Trash(_)
            | Self::Failure(_)
            | Self::Tree(_)
            | Self::Credit(_)
            | Self::RangeCredit(_)
            | Self::WaitUs(_)
            | Self::Quotas(_)
            | Self::Inos(_) => Vec::new(),
        }
    }
}
