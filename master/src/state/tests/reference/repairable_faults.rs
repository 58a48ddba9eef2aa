//! Repairable faults: converts the violations that a check found into faults for the `Mend` command.

use super::Found;
use super::chunks::Mapped;
use super::namespace::{Counts, Marks};
use crate::state::rows::Inode;
use dfs_proto::InodeNo;
use dfs_proto::v1::fault::What;
use dfs_proto::v1::{self, Fault, Kind};
use std::collections::BTreeSet;

/// The subject of a violation. Variants are in repair order: numbers before repairs that allocate one, slices
/// before the extents that they use, both before the chunks that count them, and names before the inodes that
/// count them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    Numbers,
    /// A key.
    Row(Vec<u8>),
    /// Inode and file offset.
    Slice(u64, u64),
    /// Chunk and offset.
    Extent(u64, u64),
    Chunk(u64),
    /// Parent, hash and name.
    Entry(u64, u64, Vec<u8>),
    /// A missing inode.
    Missing(u64),
    Inode(u64),
    /// A file whose replication factor exceeds that of one of its chunks.
    Wish(u64),
    Counters,
    /// A violation that cannot be repaired.
    Nothing,
}

/// The faults of these subjects, in their order.
pub fn of(
    found: &Found,
    cluster: &v1::ClusterRow,
    counts: &Counts,
    mapped: &Mapped,
    subjects: BTreeSet<Subject>,
) -> Vec<Fault> {
    let faults = subjects.into_iter().filter_map(|subject| match subject {
        Subject::Numbers => Some(What::Numbers(v1::Empty {})),
        Subject::Row(key) => Some(What::Row(key.into())),
        Subject::Slice(ino, at) => Some(What::Slice(v1::SlicePlace { ino, at })),
        Subject::Extent(chunk, at) => {
            let unused = !mapped.extents.contains(&(chunk, at));
            Some(What::Extent(v1::ExtentPlace { chunk, at, unused }))
        }
        Subject::Chunk(chunk) => Some(What::Chunk(chunk)),
        Subject::Entry(parent, hash, name) => {
            Some(What::Entry(v1::EntryPlace { parent, hash, name: name.into() }))
        }
        Subject::Missing(ino) => missing(ino, found, counts, mapped).map(What::Missing),
        Subject::Inode(ino) => found.inodes.get(&ino).and_then(|row| inode(ino, row, found, counts, mapped)),
        Subject::Wish(ino) => Some(What::Wish(ino)),
        Subject::Counters => Some(What::Counters(counter_errors(found, cluster))),
        Subject::Nothing => None,
    });
    faults.map(|what| Fault { what: Some(what) }).collect()
}

/// A missing inode of which only slices or only entries remain. One that had neither cannot be recreated.
fn missing(ino: u64, found: &Found, counts: &Counts, mapped: &Mapped) -> Option<v1::MissingInode> {
    let entries = counts.entries(ino);
    let end = mapped.ends.get(&ino).copied();
    let is_dir = entries > 0 || ino == InodeNo::ROOT.get();
    if found.inodes.contains_key(&ino) || is_dir == end.is_some() {
        return None;
    }

    // If it has no name, the next round links it.
    let nlink = u32::try_from(counts.nlink(ino, is_dir)).ok()?.max(if is_dir { 2 } else { 1 });
    let named_in = found.dentries.iter().find(|(_, row)| row.ino == ino).map(|((parent, ..), _)| *parent);
    Some(v1::MissingInode {
        ino,
        kind: if is_dir { Kind::Dir } else { Kind::File }.into(),
        nlink,
        size: end.unwrap_or(entries),
        mapped: mapped.bytes.get(&ino).copied().unwrap_or(0),
        parent: named_in.unwrap_or(InodeNo::ROOT.get()),
    })
}

fn inode(ino: u64, row: &Inode, found: &Found, counts: &Counts, mapped: &Mapped) -> Option<What> {
    let attr = &row.attr;
    let names = counts.nlink(ino, row.is_dir());
    // Only empty directories are removed.
    if names == 0 && (attr.nlink > 0 || counts.entries(ino) > 0) {
        return Some(What::Nameless(v1::NamelessInode { ino, seen_version: attr.version }));
    }

    let marks = Marks::of(found, ino);
    let (size, parent) = match row.kind() {
        Kind::Dir => (counts.entries(ino), counts.parent(ino).unwrap_or(attr.parent)),
        Kind::Symlink => (row.target.len() as u64, attr.parent),
        // Extend the size over slices beyond it instead of discarding their data.
        Kind::File => (attr.size.max(mapped.ends.get(&ino).copied().unwrap_or(0)), attr.parent),
        Kind::Unspecified | Kind::Char | Kind::Block | Kind::Fifo | Kind::Socket => (attr.size, attr.parent),
    };

    Some(What::Inode(v1::InodeRepair {
        ino,
        seen_version: attr.version,
        seen_mapped: row.mapped.get(),
        nlink: u32::try_from(names).ok()?,
        size,
        mapped: mapped.bytes.get(&ino).copied().unwrap_or(0),
        parent,
        has_acl: marks.has_acl,
        has_default_acl: marks.has_default_acl,
        has_capability: marks.has_capability,
        bare: attr.bare && marks.bare,
        drop_preallocation: mapped.wrong_preallocation.contains(&ino),
    }))
}

fn counter_errors(found: &Found, cluster: &v1::ClusterRow) -> v1::CountersOff {
    let (files, chunks, live) = found.counters();
    // Wrapping: adding the difference gives the actual total, however wrong the counter is.
    let off = |there: u64, counted: u64| there.wrapping_sub(counted).cast_signed();
    let [snapshots, trash_entries, trash_bytes, retained_inodes] =
        super::history::counters(found, cluster).map(|(_, counted, there)| off(there, counted));

    v1::CountersOff {
        snapshots,
        trash_entries,
        trash_bytes,
        retained_inodes,
        files: off(files, cluster.files),
        chunks: off(chunks, cluster.chunks),
        live_bytes: off(live, cluster.live_bytes),
    }
}
