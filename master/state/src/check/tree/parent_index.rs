//! Checks that the parent index agrees with the directory entries and the orphans.

use crate::check::records::Link;
use crate::check::{Found, Subject, Violations};
use crate::keys::{self, NO_PARENT};
use dfs_proto::InodeNo;

pub fn check(found: &Found, violations: &mut Violations) {
    let tables = &found.tables;
    let has_index = found.cluster.parent_index.is_some();
    let mut links = tables.links.read().take_while(|_| has_index).peekable();
    let mut orphans = tables.orphans.read();
    let mut inodes = tables.inodes.read();

    for (ino, dir, name) in tables.parents.read() {
        let order = |link: &Link| (link.ino, link.dir, &link.name).cmp(&(ino, dir, &name));
        while let Some(link) = links.next_if(|link| order(link).is_lt()) {
            report_unindexed(found, &link, violations);
        }
        if links.next_if(|link| order(link).is_eq()).is_some() {
            continue;
        }

        let lists_ancestors = has_index && InodeNo(dir) == NO_PARENT && name.is_empty();
        let belongs = lists_ancestors
            && (orphans.contains(&ino) || inodes.get(&ino).is_some_and(|inode| inode.trashed));
        if !belongs {
            report_surplus(keys::parent(InodeNo(ino), InodeNo(dir), &name), violations);
        }
    }

    links.for_each(|link| report_unindexed(found, &link, violations));
    tables.malformed_parents.read().for_each(|key| report_surplus(key, violations));
}

/// Reports an entry unless the index has yet to reach it.
fn report_unindexed(found: &Found, link: &Link, violations: &mut Violations) {
    let dir = InodeNo(link.dir);
    let key = keys::dentry(dir, found.hash_of(link), &link.name);
    if found.cluster.parent_index.as_ref().is_some_and(|index| index.complete || key < index.next) {
        violations.push(
            &Subject::Row(keys::parent(InodeNo(link.ino), dir, &link.name)),
            format!("the parent index lacks an entry of inode {} in directory {dir}", link.ino),
        );
    }
}

fn report_surplus(key: Vec<u8>, violations: &mut Violations) {
    let ino = keys::number(&key, 0).unwrap_or(0);
    let text = format!("the parent index has an entry of inode {ino} that does not exist");
    violations.push(&Subject::Row(key), text);
}
