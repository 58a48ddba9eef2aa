//! Repairable faults: converts the violations that a check found into faults for the `Mend` command.

use super::data::slices::Mapped;
use super::found::Tables;
use super::records::{InodeFacts, Slice, XattrPart};
use super::tree::names::NameCounter;
use super::tree::xattrs;
use super::{Found, Subject, counters};
use crate::sort::{Cursor, Proto, Table};
use dfs_proto::InodeNo;
use dfs_proto::v1::fault::What;
use dfs_proto::v1::{self, Fault, Kind};

/// Appends the faults of these subjects, in their order.
pub fn list(found: &Found, subjects: &Table<Subject>, faults: &mut Table<Proto<Fault>>) {
    if subjects.is_empty() {
        return;
    }

    // Each kind of subject begins at the lowest number again.
    let mut references = found.tables.references.read();
    let mut missing = Evidence::new(&found.tables);
    let mut damaged = Evidence::new(&found.tables);

    for subject in subjects.read().distinct() {
        let what = match subject {
            Subject::Numbers => Some(What::Numbers(v1::Empty {})),
            Subject::Row(key) => Some(What::Row(key.into())),
            Subject::Slice(ino, at) => Some(What::Slice(v1::SlicePlace { ino, at })),
            Subject::Extent(chunk, at) => {
                let unused = !references.contains(&(chunk, at));
                Some(What::Extent(v1::ExtentPlace { chunk, at, unused }))
            }
            Subject::Chunk(chunk) => Some(What::Chunk(chunk)),
            Subject::Entry(parent, hash, name) => {
                Some(What::Entry(v1::EntryPlace { parent, hash, name: name.into() }))
            }
            Subject::Missing(ino) => missing.recreate(ino).map(What::Missing),
            Subject::Inode(ino) => damaged.correct(ino),
            Subject::Wish(ino) => Some(What::Wish(ino)),
            Subject::Counters => Some(What::Counters(counters::errors(found))),
            Subject::LockCharge(identity, until_s) => {
                let (counted, there) = found.tally.lock_charges[&(identity, until_s)];
                Some(What::LockCharge(v1::LockCharge {
                    identity,
                    until_s,
                    bytes: there.wrapping_sub(counted),
                }))
            }
            Subject::Nothing => None,
        };
        if what.is_some() {
            faults.append(&Proto(Fault { what }));
        }
    }
}

/// What the other rows say about inodes, in ascending order.
struct Evidence {
    inodes: Cursor<InodeFacts>,
    names: NameCounter,
    slices: Cursor<Slice>,
    xattrs: Cursor<XattrPart>,
}

impl Evidence {
    fn new(tables: &Tables) -> Self {
        Self {
            inodes: tables.inodes.read(),
            names: NameCounter::new(tables),
            slices: tables.slices.read(),
            xattrs: tables.xattrs.read(),
        }
    }

    /// A missing inode of which only slices or only entries remain. One that had neither cannot be recreated.
    fn recreate(&mut self, ino: u64) -> Option<v1::MissingInode> {
        let counts = self.names.count(ino);
        let mapped = Mapped::of(None, self.slices.group(&ino));
        let is_dir = counts.entries > 0 || ino == InodeNo::ROOT.get();
        if self.inodes.contains(&ino) || is_dir == mapped.end.is_some() {
            return None;
        }

        // If it has no name, the next round links it.
        let nlink = u32::try_from(counts.nlink(is_dir)).ok()?.max(if is_dir { 2 } else { 1 });
        Some(v1::MissingInode {
            ino,
            kind: if is_dir { Kind::Dir } else { Kind::File }.into(),
            nlink,
            size: mapped.end.unwrap_or(counts.entries),
            mapped: mapped.bytes,
            parent: counts.first_listed_in.unwrap_or(InodeNo::ROOT.get()),
        })
    }

    fn correct(&mut self, ino: u64) -> Option<What> {
        let inode = self.inodes.get(&ino)?;
        let counts = self.names.count(ino);
        let nlink = counts.nlink(inode.is_dir());
        // Only empty directories are removed.
        if nlink == 0 && (inode.nlink > 0 || counts.entries > 0) {
            return Some(What::Nameless(v1::NamelessInode { ino, seen_version: inode.version }));
        }

        let marks = xattrs::marks(self.xattrs.group(&ino));
        let mapped = Mapped::of(Some(inode), self.slices.group(&ino));
        let size = match inode.kind() {
            Kind::Dir => counts.entries,
            Kind::Symlink => inode.target_len,
            // Extend the size over slices beyond it instead of discarding their data.
            Kind::File => inode.size.max(mapped.end.unwrap_or(0)),
            Kind::Unspecified | Kind::Char | Kind::Block | Kind::Fifo | Kind::Socket => inode.size,
        };

        Some(What::Inode(v1::InodeRepair {
            ino,
            seen_version: inode.version,
            seen_mapped: inode.mapped(),
            nlink: u32::try_from(nlink).ok()?,
            size,
            mapped: mapped.bytes,
            parent: counts.parent.filter(|_| inode.is_dir()).unwrap_or(inode.parent),
            has_acl: marks.has_acl,
            has_default_acl: marks.has_default_acl,
            has_capability: marks.has_capability,
            bare: inode.marks.bare && marks.bare,
            drop_preallocation: !mapped.fits_preallocation,
        }))
    }
}
