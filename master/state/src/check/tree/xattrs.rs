//! Checks that xattrs are whole, have an inode, and agree with its flags.

use crate::check::found::Tables;
use crate::check::records::{InodeFacts, Marks, XattrPart};
use crate::check::{Subject, Violations};
use crate::keys;
use crate::permissions::acl;
use dfs_proto::InodeNo;
use dfs_proto::posix::attr::CAPABILITY;

pub fn key_of(row: &XattrPart) -> Vec<u8> {
    keys::xattr(InodeNo(row.ino), &row.name, row.part)
}

pub fn check(tables: &Tables, violations: &mut Violations) {
    let mut inodes = tables.inodes.read();
    let mut before: Option<XattrPart> = None;
    for row in tables.xattrs.read() {
        let shown = || format!("attribute {:?} of inode {}", String::from_utf8_lossy(&row.name), row.ino);
        if !inodes.contains(&row.ino) {
            violations.push(&Subject::Row(key_of(&row)), format!("{}, which does not exist", shown()));
        }

        if row.part > 0 {
            let follows = before.as_ref().is_some_and(|before| {
                (before.ino, &before.name, before.part) == (row.ino, &row.name, row.part - 1)
                    && before.length == keys::XATTR_PART as u64
            });
            violations.unless(follows && row.length > 0, &Subject::Nothing, || {
                format!("{} has a gap before part {}", shown(), row.part)
            });
        }
        before = Some(row);
    }
}

/// The flags of an inode that has these rows.
pub fn marks(rows: impl Iterator<Item = XattrPart>) -> Marks {
    let mut marks = Marks { has_acl: false, has_default_acl: false, has_capability: false, bare: true };
    for XattrPart { name, .. } in rows.filter(|row| row.part == 0) {
        marks.has_acl |= name == acl::ACCESS;
        marks.has_default_acl |= name == acl::DEFAULT;
        marks.has_capability |= name == CAPABILITY;
        marks.bare &= name == acl::ACCESS || name == acl::DEFAULT;
    }
    marks
}

pub fn check_marks(inode: &InodeFacts, actual: &Marks, violations: &mut Violations) {
    let InodeFacts { ino, marks, .. } = inode;
    let subject = &Subject::Inode(*ino);
    violations.unless(!marks.bare || actual.bare, subject, || {
        format!("inode {ino} is marked as bare, but has attributes")
    });

    let flags = [
        (acl::ACCESS, actual.has_acl, marks.has_acl),
        (acl::DEFAULT, actual.has_default_acl, marks.has_default_acl),
        (CAPABILITY, actual.has_capability, marks.has_capability),
    ];
    for (name, there, flag) in flags {
        violations.unless(there == flag, subject, || {
            format!("inode {ino} has a wrong presence flag for {:?}", String::from_utf8_lossy(name))
        });
    }
}
