//! One of the two snapshots of a change list: its inodes and entries, and where an inode is in its tree.

use crate::history::as_of::AsOf;
use crate::history::keys::history_in;
use crate::history::views;
use crate::keys::{self, KeyRange, NO_PARENT};
use crate::kv::Tx;
use crate::permissions::{self, EXEC, READ};
use crate::rows::{Inode, OpResult, decode, number, refused};
use bytes::Bytes;
use dfs_proto::InodeNo;
use dfs_proto::v1::{Cred, DentryRow, ErrorCode, SnapshotRow};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::ControlFlow;

/// The entries, and the history rows of a directory, that are read at a time.
const BATCH: usize = if cfg!(test) { 2 } else { 64 };

/// A name of an inode.
#[derive(Clone, PartialEq, Eq)]
pub struct Link {
    pub dir: InodeNo,
    pub name: Bytes,
    pub ino: InodeNo,
}

impl Link {
    pub fn of_entry(key: &[u8], value: &[u8]) -> io::Result<Self> {
        let ino = InodeNo(decode::<DentryRow>(key, value)?.ino);
        Ok(Self { dir: InodeNo(number(key, 0)?), name: name_in(key), ino })
    }
}

fn name_in(key: &[u8]) -> Bytes {
    Bytes::copy_from_slice(keys::tail(key, 2).unwrap_or_default())
}

/// Some entries of a directory, with their keys.
pub struct Entries {
    pub found: Vec<(Vec<u8>, Link)>,
    /// None: they are the last.
    pub next: Option<Vec<u8>>,
}

/// Inode numbers are those outside snapshots.
pub struct Side<'t> {
    pub rows: AsOf<'t>,
    row: SnapshotRow,
    cred: &'t Cred,
    /// The first link into the tree of each inode that was looked for.
    links: BTreeMap<InodeNo, Option<Link>>,
    listable: BTreeSet<InodeNo>,
}

impl<'t> Side<'t> {
    /// The snapshot of `dir` whose root has this number.
    pub fn open(tx: &'t Tx<'t>, cred: &'t Cred, dir: InodeNo, root: u64) -> OpResult<Self> {
        let is_root = |(row, ino): &(SnapshotRow, InodeNo)| row.owner == dir.get() && row.root == ino.get();
        let Some((row, root)) = views::origin(tx, InodeNo(root))?.filter(is_root) else {
            return refused(ErrorCode::ErrorStale, "the snapshot was deleted");
        };
        if root != dir {
            return refused(ErrorCode::ErrorNotSupported, "the snapshot shows another directory");
        }

        let links = BTreeMap::from([(root, Some(Link { dir: NO_PARENT, name: Bytes::new(), ino: root }))]);
        Ok(Self { rows: AsOf { tx, id: row.id }, row, cred, links, listable: BTreeSet::new() })
    }

    /// How many inodes it has looked for.
    pub fn searches(&self) -> usize {
        self.links.len()
    }

    /// An inode of the tree, under its number in the snapshot.
    pub fn inode(&self, ino: InodeNo) -> OpResult<Inode> {
        self.rows.tx.inode(InodeNo(views::number_in(&self.row, ino.get())))
    }

    fn collect(&self, (from, to): &KeyRange, limit: usize) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let mut rows = Vec::new();
        self.rows.scan(from, to, &mut |key, value| {
            rows.push((key.to_vec(), value.to_vec()));
            if rows.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        Ok(rows)
    }

    /// An inode's first row of the parent index from a key on. Its directory may be outside the tree.
    pub fn link_from(&self, ino: InodeNo, from: Vec<u8>) -> io::Result<Option<Link>> {
        let (first, end) = keys::parents_after(ino, NO_PARENT);
        let from = from.clamp(first, end.clone());
        let Some((key, _)) = self.collect(&(from, end), 1)?.pop() else { return Ok(None) };
        Ok(Some(Link { dir: InodeNo(number(&key, 1)?), name: name_in(&key), ino }))
    }

    /// An inode's first name in the tree. None: the snapshot does not contain it.
    ///
    /// Links from outside the tree are those of some later time, and may even form cycles. None of them
    /// leads into the tree, so an inode counts as outside while the search passes through it.
    pub fn locate(&mut self, ino: InodeNo) -> io::Result<Option<Link>> {
        let mut trail = Vec::new();
        self.begin_search(ino, &mut trail)?;

        while let Some(link) = trail.pop() {
            match self.links.get(&link.dir) {
                Some(Some(_)) => drop(self.links.insert(link.ino, Some(link))),
                Some(None) => {
                    trail.extend(self.link_from(link.ino, keys::parents_after(link.ino, link.dir).0)?);
                }
                None => {
                    let dir = link.dir;
                    trail.push(link);
                    self.begin_search(dir, &mut trail)?;
                }
            }
        }

        Ok(self.links[&ino].clone())
    }

    fn begin_search(&mut self, ino: InodeNo, trail: &mut Vec<Link>) -> io::Result<()> {
        if !self.links.contains_key(&ino) {
            trail.extend(self.link_from(ino, Vec::new())?);
            self.links.insert(ino, None);
        }
        Ok(())
    }

    /// The links from a directory up to the root. Refuses one that is outside the tree, or that the caller
    /// could not list by a walk.
    pub fn ancestry(&mut self, mut dir: InodeNo) -> OpResult<Vec<Link>> {
        let mut links = Vec::new();
        while dir != NO_PARENT {
            let link = self.locate(dir)?.ok_or(ErrorCode::ErrorInvalid)?;
            if !self.cred.is_root() && self.listable.insert(dir) {
                permissions::require(self.rows.tx, self.cred, &self.inode(dir)?, READ | EXEC)?;
            }
            dir = link.dir;
            links.push(link);
        }
        Ok(links)
    }

    pub fn path(&mut self, link: &Link) -> OpResult<Bytes> {
        let above = self.ancestry(link.dir)?;
        let names: Vec<&[u8]> = above.iter().rev().chain([link]).skip(1).map(|link| &link.name[..]).collect();
        Ok(names.join(&b'/').into())
    }

    pub fn path_of(&mut self, ino: InodeNo) -> OpResult<Option<Bytes>> {
        self.locate(ino)?.map(|link| self.path(&link)).transpose()
    }

    /// Some entries from a key on. There may be none, because it passes only so many names that were added
    /// after the snapshot.
    pub fn entries(&self, dir: InodeNo, from: Vec<u8>) -> io::Result<Entries> {
        let (first, end) = keys::dentries_after(dir, 0);
        let from = from.clamp(first, end.clone());
        let cookies = self.rows.tx.collect(&history_in(&from, &end), BATCH, |key, _| number(&key[1..], 1))?;
        let window_end = cookies.get(BATCH - 1).map(|last| keys::dentries_after(dir, *last).0);

        let rows = self.collect(&(from, window_end.clone().unwrap_or(end)), BATCH)?;
        let next = rows.get(BATCH - 1).map(|(key, _)| after_name(key)).or(window_end);
        let found = rows.into_iter().map(|(key, value)| Link::of_entry(&key, &value).map(|link| (key, link)));
        Ok(Entries { found: found.collect::<io::Result<_>>()?, next })
    }
}

/// The least key above one that ends in a name, and above its history rows, which continue with a zero byte.
pub fn after_name(key: &[u8]) -> Vec<u8> {
    [key, &[1]].concat()
}
