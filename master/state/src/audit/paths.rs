//! The paths of inodes, from the parent index and the directory rows. All errors are the store's.

use crate::access::parent_index::{NO_PARENT, last_ancestors};
use crate::context::find_dentry;
use crate::history::views;
use crate::keys;
use crate::kv::{Kv, Tx, at_one_moment};
use crate::rows::number;
use crate::usage::Directories;
use bytes::Bytes;
use dfs_proto::InodeNo;
use dfs_proto::limits::{NAME_MAX, PATH_MAX};
use dfs_proto::monitor::UNKNOWN_NAME;
use dfs_proto::tree::InodeClass;
use std::io;

/// A file with this many names counts as audited, wherever they are.
const NAMES_MAX: usize = 64;

/// A name of an inode.
pub(super) struct NameOfInode {
    pub dir: InodeNo,
    pub name: Vec<u8>,
    /// False: the inode has no name, and this one stands in.
    pub is_known: bool,
}

impl NameOfInode {
    fn unknown(dir: InodeNo) -> Self {
        Self { dir, name: UNKNOWN_NAME.into(), is_known: false }
    }
}

/// Resolves inodes in one view of the state.
pub struct Paths<'p, 'k> {
    pub(super) tx: &'p Tx<'k>,
    pub(super) directories: &'p mut Directories,
}

/// Resolves inodes in the applied state. No command is applied meanwhile.
pub fn with<T>(kv: &dyn Kv, look: impl FnOnce(&mut Paths<'_, '_>) -> T) -> T {
    at_one_moment(kv, |kv| look(&mut Paths { tx: &Tx::new(kv), directories: &mut Directories::default() }))
}

/// The inode that a path from the cluster's root leads to. It follows no symlink.
pub fn find(kv: &dyn Kv, hash_key: &[u8; 16], path: &[u8]) -> io::Result<Option<InodeNo>> {
    let tx = Tx::new(kv);
    let mut ino = InodeNo::ROOT;
    for name in names(path) {
        let Some(entry) = find_dentry(&tx, hash_key, ino, name)? else { return Ok(None) };
        ino = InodeNo(entry.ino);
    }
    Ok(Some(ino))
}

pub(super) fn names(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/').filter(|name| !name.is_empty())
}

impl Paths<'_, '_> {
    /// The live inode that a snapshot, a version or the trash shows.
    fn origin(&self, ino: InodeNo) -> io::Result<InodeNo> {
        Ok(match ino.class() {
            InodeClass::Live(ino) | InodeClass::Trash(ino) | InodeClass::Listing(ino) => ino,
            _ => views::origin(self.tx, ino)?.map_or(NO_PARENT, |(_, ino)| ino),
        })
    }

    fn is_directory(&mut self, ino: InodeNo) -> io::Result<bool> {
        Ok(ino == InodeNo::ROOT || self.directories.get(self.tx, ino)?.parent != 0)
    }

    /// From one to `limit` entries of an inode. An orphan is in the nearest directory that is left of its
    /// last path.
    pub(super) fn entries(&mut self, ino: InodeNo, limit: usize) -> io::Result<Vec<NameOfInode>> {
        let ino = self.origin(ino)?;
        if ino == InodeNo::ROOT {
            return Ok(vec![NameOfInode { dir: ino, name: Vec::new(), is_known: true }]);
        }

        let entry = |key: &[u8], _: &[u8]| {
            let name = keys::tail(key, 2).unwrap_or_default().to_vec();
            Ok(NameOfInode { dir: InodeNo(number(key, 1)?), name, is_known: true })
        };
        let entries = self.tx.collect(&keys::parents_after(ino, NO_PARENT), limit, entry)?;
        if !entries.is_empty() {
            return Ok(entries);
        }

        for dir in last_ancestors(self.tx, ino)? {
            if self.is_directory(dir)? {
                return Ok(vec![NameOfInode::unknown(dir)]);
            }
        }
        Ok(vec![NameOfInode::unknown(NO_PARENT)])
    }

    /// The path of a name in a directory. One that is too long loses its middle.
    pub fn of_name(&mut self, dir: InodeNo, name: &[u8]) -> io::Result<Bytes> {
        let chain = self.directories.chain(self.tx, self.origin(dir)?)?;
        let mut path = Vec::with_capacity(128);
        for (dir, row) in chain.iter().rev() {
            let is_full = path.len() > PATH_MAX;
            path.extend_from_slice(if is_full || (row.parent == 0 && *dir != InodeNo::ROOT) {
                UNKNOWN_NAME
            } else {
                &row.name
            });
            path.push(b'/');
            if is_full {
                break;
            }
        }

        path.extend_from_slice(&name[..name.len().min(NAME_MAX)]);
        Ok(path.into())
    }

    /// A directory and those above it, from the cluster's root down.
    pub(super) fn dirs_down_to(&mut self, dir: InodeNo) -> io::Result<Vec<u64>> {
        Ok(self.directories.chain(self.tx, dir)?.iter().rev().map(|(dir, _)| dir.get()).collect())
    }

    /// One of an inode's paths.
    pub fn of_inode(&mut self, ino: InodeNo) -> io::Result<Bytes> {
        let NameOfInode { dir, name, .. } = self.entries(ino, 1)?.swap_remove(0);
        self.of_name(dir, &name)
    }

    /// A directory itself, or one that a file is in; 0 if it is gone.
    pub fn directory_of(&mut self, ino: InodeNo) -> io::Result<InodeNo> {
        if self.is_directory(ino)? { Ok(ino) } else { Ok(self.entries(ino, 1)?[0].dir) }
    }

    /// The trash retention in effect in a directory.
    pub fn trash_seconds(&mut self, dir: InodeNo) -> io::Result<u64> {
        self.directories.trash_seconds(self.tx, dir)
    }

    /// The path for the record of an open. None: it needs no record. The original of a file in a snapshot may
    /// have moved, so those always need one.
    pub fn of_audited(&mut self, ino: InodeNo) -> io::Result<Option<Bytes>> {
        let entries = self.entries(ino, NAMES_MAX)?;
        for NameOfInode { dir, name, .. } in &entries {
            let may_have_more_names = entries.len() == NAMES_MAX;
            if !ino.is_live()
                || may_have_more_names
                || self.directories.chain(self.tx, *dir)?.iter().any(|(_, row)| row.audit_opens)
            {
                return self.of_name(*dir, name).map(Some);
            }
        }
        Ok(None)
    }
}
