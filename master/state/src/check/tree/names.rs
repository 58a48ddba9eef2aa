//! Checks both ends of each directory entry, and counts the entries by inode.

use crate::check::found::Tables;
use crate::check::records::Link;
use crate::check::{Found, Subject, Violations};
use crate::sort::{Combiner, Cursor};
use dfs_proto::InodeNo;

/// What the entries say about an inode.
#[derive(Default)]
pub struct Counts {
    is_root: bool,
    pub names: u64,
    pub entries: u64,
    subdirs: u64,
    /// The directory that contains its name; the root is its own parent.
    pub parent: Option<u64>,
    /// The first inode that has an entry for it, even an unreachable one.
    pub first_listed_in: Option<u64>,
}

impl Counts {
    /// The correct link count. For a directory, that counts its name, its "." and the ".." of each
    /// subdirectory.
    pub const fn nlink(&self, is_dir: bool) -> u64 {
        match (is_dir, self.names > 0 || self.is_root) {
            (true, true) => 2 + self.subdirs,
            (true, false) => 0,
            (false, _) => self.names,
        }
    }
}

pub struct NameCounter {
    links: Cursor<Link>,
    entry_counts: Cursor<(u64, u64)>,
    subdirs: Cursor<u64>,
}

impl NameCounter {
    pub fn new(tables: &Tables) -> Self {
        Self {
            links: tables.links.read(),
            entry_counts: tables.entry_counts.read(),
            subdirs: tables.subdirs.read(),
        }
    }

    /// The numbers must ascend.
    pub fn count(&mut self, ino: u64) -> Counts {
        let mut counts = Counts { is_root: ino == InodeNo::ROOT.get(), ..Counts::default() };
        if let Some((_, entries)) = self.entry_counts.get(&ino) {
            counts.entries = *entries;
            counts.subdirs = self.subdirs.group(&ino).count() as u64;
        }

        for link in self.links.group(&ino) {
            counts.first_listed_in = counts.first_listed_in.or(Some(link.dir));
            if link.is_name {
                counts.names += 1;
                counts.parent = Some(link.dir);
            }
        }

        if counts.is_root {
            counts.parent = Some(ino);
        }
        counts
    }
}

fn shown(link: &Link) -> String {
    format!("entry {:?} of directory {}", String::from_utf8_lossy(&link.name), link.dir)
}

fn subject(found: &Found, link: &Link) -> Subject {
    Subject::Entry(link.dir, found.hash_of(link), link.name.clone())
}

/// Checks the entries against their directories, and sorts them by inode.
pub fn check_directories(found: &mut Found, violations: &mut Violations) {
    let mut inodes = found.tables.inodes.read();
    let mut entry_counts = Combiner::new(&found.workspace, u64::wrapping_add);

    for mut link in found.tables.dentries.drain() {
        if link.wrong_hash.is_some() {
            violations.push(&subject(found, &link), format!("{} has the wrong hash", shown(&link)));
        }

        match inodes.get(&link.dir) {
            None => {
                let text = format!("{}, which does not exist", shown(&link));
                violations.push(&Subject::Missing(link.dir), text);
            }
            Some(inode) if inode.is_dir() => {}
            Some(_) => {
                let text = format!("{}, which is not a directory", shown(&link));
                violations.push(&subject(found, &link), text);
                link.is_name = false;
            }
        }

        entry_counts.add(link.dir, link.is_name.into());
        found.tables.links.push(&link);
    }

    entry_counts.drain().for_each(|count| found.tables.entry_counts.push(&count));
}

/// Checks the entries against the inodes that they name.
pub fn check_targets(found: &mut Found, violations: &mut Violations) {
    let mut inodes = found.tables.inodes.read();
    for link in found.tables.links.read().filter(|link| link.is_name) {
        let Some(inode) = inodes.get(&link.ino) else {
            let text = format!("{} names inode {}, which does not exist", shown(&link), link.ino);
            violations.push(&subject(found, &link), text);
            continue;
        };

        if inode.kind != link.kind {
            violations.push(&subject(found, &link), format!("{} has the wrong kind", shown(&link)));
        }
        if inode.is_dir() {
            found.tables.subdirs.push(&link.dir);
        }
    }
}
