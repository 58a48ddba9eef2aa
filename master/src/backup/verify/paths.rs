//! Names the files of a backup that have data in missing chunks.
//!
//! The live state may have other names and chunks, so this reads the backup: once for the files, and its
//! directory entries once for each level of their paths. Memory does not grow with the backup.

use crate::state::keys::{self, tag};
use dfs_proto::InodeNo;
use dfs_proto::v1::history_row::Old;
use dfs_proto::v1::{DentryRow, HistoryRow, SliceRow, TrashRow};
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

const FILES_MAX: usize = 100;
/// A deeper path begins with the inode number of a directory.
const DEPTH_MAX: usize = 32;

struct File {
    /// The inode that `path` is relative to.
    base: u64,
    path: Vec<u8>,
    note: &'static str,
}

/// The first damaged files, by inode.
#[derive(Default)]
pub struct Damaged {
    files: BTreeMap<u64, File>,
    pub has_more: bool,
}

impl Damaged {
    /// `open` yields the backup's rows in key order. Blocks.
    pub fn find<R>(open: impl Fn() -> io::Result<R>, missing: &BTreeSet<u64>) -> io::Result<Self>
    where
        R: Iterator<Item = io::Result<(Vec<u8>, Vec<u8>)>>,
    {
        let mut damaged = Self::default();
        if missing.is_empty() {
            return Ok(damaged);
        }

        let mut trashed = BTreeMap::new();
        for row in open()? {
            let (key, value) = row?;
            match &*key {
                [tag::SLICE, ..] => damaged.check_slice(&key, &value, missing, "")?,
                [tag::HISTORY, tag::SLICE, ..] => {
                    if let Some(Old::Value(slice)) = HistoryRow::decode(&*value)?.old {
                        damaged.check_slice(&key[1..], &slice, missing, " (in a snapshot or version)")?;
                    }
                }
                [tag::TRASH, ..] => {
                    let entry = TrashRow::decode(&*value)?;
                    if damaged.files.contains_key(&entry.ino) {
                        trashed.insert(entry.ino, entry.path.to_vec());
                    }
                }
                _ => {}
            }
        }

        for _ in 0..DEPTH_MAX {
            let mut has_climbed = false;
            for row in open()? {
                let (key, value) = row?;
                match key.first().copied() {
                    Some(tag::DENTRY) => has_climbed |= damaged.climb(&key, DentryRow::decode(&*value)?.ino),
                    Some(table) if table > tag::DENTRY => break,
                    _ => {}
                }
            }
            if !has_climbed {
                break;
            }
        }

        for (ino, path) in trashed {
            if let Some(file) = damaged.files.get_mut(&ino).filter(|file| file.path.is_empty()) {
                *file = File { base: InodeNo::ROOT.get(), path, note: " (in the trash)" };
            }
        }
        Ok(damaged)
    }

    fn check_slice(
        &mut self,
        key: &[u8],
        value: &[u8],
        missing: &BTreeSet<u64>,
        note: &'static str,
    ) -> io::Result<()> {
        let ino = keys::number(key, 0).unwrap_or(0);
        if self.files.contains_key(&ino) || !missing.contains(&SliceRow::decode(value)?.chunk) {
            return Ok(());
        }

        if self.files.len() < FILES_MAX {
            self.files.insert(ino, File { base: ino, path: Vec::new(), note });
        } else {
            self.has_more = true;
        }
        Ok(())
    }

    /// Prepends a directory entry of `ino` to the paths that begin there. True: one needs a further entry.
    fn climb(&mut self, key: &[u8], ino: u64) -> bool {
        let Some((parent, name)) = keys::number(key, 0).zip(keys::tail(key, 2)) else { return false };
        let mut is_unfinished = false;
        for file in self.files.values_mut().filter(|file| file.base == ino) {
            file.path = [b"/".as_slice(), name, file.path.as_slice()].concat();
            file.base = parent;
            is_unfinished = parent != InodeNo::ROOT.get();
        }
        is_unfinished
    }

    pub fn paths(&self) -> impl Iterator<Item = Vec<u8>> {
        self.files.values().map(|file| {
            let is_absolute = file.base == InodeNo::ROOT.get();
            let base = if is_absolute { String::new() } else { format!("inode {}", file.base) };
            [base.as_bytes(), file.path.as_slice(), file.note.as_bytes()].concat()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::ByteOffset;

    #[test]
    fn the_first_damaged_files_are_named_as_far_as_they_have_names() {
        let entry = |parent, name: &[u8], ino| {
            (keys::dentry(parent, 0, name), DentryRow { ino, ..Default::default() }.encode_to_vec())
        };
        let slice = |ino| {
            let row = SliceRow { chunk: ino, ..Default::default() };
            (keys::slice(InodeNo(ino), ByteOffset(0)), row.encode_to_vec())
        };
        let removed = TrashRow { ino: 11, path: "/gone".into(), ..Default::default() };

        let mut rows = vec![entry(InodeNo::ROOT, b"dir", 5), entry(InodeNo(5), b"file", 10)];
        rows.extend((9..200).map(slice));
        rows.push((vec![tag::TRASH], removed.encode_to_vec()));
        let find =
            |end: u64| Damaged::find(|| Ok(rows.iter().cloned().map(Ok)), &(10..end).collect()).unwrap();

        let paths: Vec<_> = find(13).paths().map(|path| String::from_utf8(path).unwrap()).collect();
        assert_eq!(paths, ["/dir/file", "/gone (in the trash)", "inode 12"]);
        assert_eq!([110, 111].map(|end| find(end).has_more), [false, true]);
        assert_eq!(find(200).paths().count(), FILES_MAX);
    }
}
