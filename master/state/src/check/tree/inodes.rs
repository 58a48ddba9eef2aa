//! Checks each inode against its names, entries, xattrs and trash entries, and the orphan index.

use super::names::{Counts, NameCounter};
use super::xattrs;
use crate::check::found::Tables;
use crate::check::records::InodeFacts;
use crate::check::{Subject, Violations};
use crate::keys;
use dfs_proto::InodeNo;
use dfs_proto::v1::Kind;

pub fn check(tables: &Tables, violations: &mut Violations) {
    let mut names = NameCounter::new(tables);
    let mut orphans = tables.orphans.read();
    let mut parts = tables.xattrs.read();
    let mut trash = tables.trash.read();

    for inode in tables.inodes.read() {
        let ino = inode.ino;
        check_fields(&inode, violations);
        check_counts(&inode, &names.count(ino), violations);
        violations.unless(orphans.contains(&ino) == inode.is_orphan(), &Subject::Inode(ino), || {
            format!("inode {ino} has nlink {}, which contradicts the orphan index", inode.nlink)
        });

        // An inode without a name is freed in steps.
        if inode.nlink > 0 {
            xattrs::check_marks(&inode, &xattrs::marks(parts.group(&ino)), violations);
        }

        let entries = trash.group(&ino).count() as u64;
        let agrees = inode.trash_entries == entries && (entries > 0 || !inode.trashed);
        violations.unless(agrees, &Subject::Nothing, || {
            format!("inode {ino} counts {} trash entries of {entries}", inode.trash_entries)
        });
    }

    let mut inodes = tables.inodes.read();
    for ino in tables.orphans.read().filter(|ino| !inodes.contains(ino)) {
        violations.push(&Subject::Row(keys::orphan(InodeNo(ino))), format!("orphan {ino} does not exist"));
    }

    let root = InodeNo::ROOT.get();
    if !tables.inodes.read().get(&root).is_some_and(InodeFacts::is_dir) {
        violations.push(&Subject::Missing(root), "there is no root directory");
    }
}

fn check_fields(inode: &InodeFacts, violations: &mut Violations) {
    let ino = inode.ino;
    let subject = &Subject::Inode(ino);
    if let Some(number) = inode.wrong_number {
        violations.push(subject, format!("inode {ino} stores the number {number}"));
    }
    if let Some(blocks) = inode.wrong_blocks {
        violations.push(subject, format!("inode {ino} has {blocks} blocks for {} bytes", inode.mapped()));
    }

    match inode.kind() {
        Kind::Unspecified => violations.push(&Subject::Nothing, format!("inode {ino} has an unknown kind")),
        Kind::Symlink if inode.size != inode.target_len => {
            violations.push(subject, format!("symlink {ino} has the wrong size"));
        }
        _ => {}
    }
}

fn check_counts(inode: &InodeFacts, counts: &Counts, violations: &mut Violations) {
    let ino = inode.ino;
    let subject = &Subject::Inode(ino);
    let nlink = counts.nlink(inode.is_dir());
    violations.unless(u64::from(inode.nlink) == nlink, subject, || {
        format!("inode {ino} has nlink {} and should have {nlink}", inode.nlink)
    });
    if !inode.is_dir() {
        return;
    }

    let Counts { names, entries, parent, .. } = *counts;
    violations.unless(inode.nlink > 0 || entries == 0, subject, || {
        format!("directory {ino} has no name any more, but {entries} entries")
    });
    violations.unless(names <= 1, &Subject::Nothing, || format!("directory {ino} has {names} names"));
    violations.unless(inode.size == entries, subject, || {
        format!("directory {ino} has size {} and {entries} entries", inode.size)
    });
    violations.unless(parent.is_none_or(|parent| parent == inode.parent), subject, || {
        format!("directory {ino} has the wrong parent {}", inode.parent)
    });
}
