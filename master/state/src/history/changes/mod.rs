//! The change list between two snapshots of a directory. `docs/design/history.md` has the design.
//!
//! This file finds the changes in order, and `page.rs` describes them. A row of an inode that both snapshots
//! contain differs only if it has a history row with an id between theirs. A directory that only one of them
//! contains is walked.
//!
//! The cursor comes from the client, so every inode in it is located again.
//!
//! | stage | lists | so that |
//! |---|---|---|
//! | removed | old names, a directory after its entries | only empty directories go, and names are free |
//! | permissions | inodes whose owner, mode or ACL may differ | a directory closes before it gets files |
//! | added | new names, a directory before its entries | each parent exists |
//! | updated | inodes with their ranges, xattrs and times | no later change alters a time |
//!
//! A rename is a removed and an added name of one inode. A change may be listed twice, but is never missed.
//! The cursor holds all state, so another leader can continue it.

mod page;
mod ranges;
mod side;

use super::as_of::AsOf;
use super::keys::history_by_id;
use crate::context::directory;
use crate::keys::{self, tag};
use crate::kv::Tx;
use crate::permissions::{self, EXEC, READ};
use crate::rows::{OpResult, number, refused};
use bytes::Bytes;
use dfs_proto::InodeNo;
use dfs_proto::mirror::INODES_MAX;
use dfs_proto::v1::snapshot_change::Action;
use dfs_proto::v1::{ChangePage, ChangesCursor, ChangesQuery, Cred, ErrorCode, WalkedDirectory};
use page::{Listed, Page};
use prost::Message;
use side::{Link, Side, after_name};
use std::io;

/// The page of a change list that follows a cursor. `tx` includes the views.
pub fn page(
    tx: &Tx<'_>,
    cred: &Cred,
    dir: InodeNo,
    query: &ChangesQuery,
    cursor: &[u8],
) -> OpResult<ChangePage> {
    permissions::require(tx, cred, &directory(tx, dir)?, READ | EXEC)?;
    if query.inodes.len() > INODES_MAX {
        return refused(ErrorCode::ErrorInvalid, "too many inodes in one query");
    }

    let old = (query.old != 0).then(|| Side::open(tx, cred, dir, query.old)).transpose()?;
    let new = Side::open(tx, cred, dir, query.new)?;
    let cursor = match cursor {
        [] => first_cursor(dir, query),
        cursor => ChangesCursor::decode(cursor).map_err(|_| ErrorCode::ErrorInvalid)?,
    };

    let page = Page::new(cred, old, new, query.bytes_max, (InodeNo(cursor.file), cursor.offset));
    Finder { tx, query, cursor, page, has_ended: false }.run()
}

fn first_cursor(dir: InodeNo, query: &ChangesQuery) -> ChangesCursor {
    if query.old != 0 {
        return ChangesCursor { position: u64::MAX, ..ChangesCursor::default() };
    }

    let root = query.inodes.is_empty().then(|| WalkedDirectory { ino: dir.get(), key: Bytes::new() });
    ChangesCursor { stage: Action::Added.into(), walk: Vec::from_iter(root), ..ChangesCursor::default() }
}

/// A position between an entry's key and the next one. Neither snapshot may have the entry's name, so the
/// position has it only if the two hashes collide.
fn after_entry(key: &[u8], next: Option<&[u8]>) -> io::Result<Vec<u8>> {
    let (next_hash, _) = keys::dentries_after(InodeNo(number(key, 0)?), number(key, 1)?);
    let collides = next.is_some_and(|next| next < &next_hash[..]);
    Ok(if collides { keys::successor(key) } else { next_hash })
}

struct Finder<'t> {
    tx: &'t Tx<'t>,
    query: &'t ChangesQuery,
    cursor: ChangesCursor,
    page: Page<'t>,
    has_ended: bool,
}

impl Finder<'_> {
    fn run(mut self) -> OpResult<ChangePage> {
        self.check_cursor_key()?;

        loop {
            self.page.charge();
            match self.cursor.walk.pop() {
                Some(dir) => self.walk(&dir)?,
                None if self.query.old == 0 => self.next_name_of_inodes()?,
                None => self.next_history_row()?,
            }
            if self.has_ended || self.page.is_full() {
                break;
            }
        }

        (InodeNo(self.cursor.file), self.cursor.offset) = self.page.unfinished;
        let next = if self.has_ended { Bytes::new() } else { self.cursor.encode_to_vec().into() };
        Ok(ChangePage { changes: self.page.changes, next })
    }

    /// Refuses a position among names that the caller may not list. Where the page ends would tell whether
    /// one of them follows it.
    fn check_cursor_key(&mut self) -> OpResult<()> {
        let key = &self.cursor.key;
        let (dir_index, stages): (_, &[Action]) = match key.first() {
            Some(&tag::DENTRY) => (0, &[Action::Removed, Action::Added]),
            Some(&tag::PARENT) => (1, &[Action::Added]),
            _ => return Ok(()),
        };

        if keys::tail(key, dir_index + 1).is_some_and(|rest| !rest.is_empty()) {
            for stage in stages {
                self.page.side(*stage)?.ancestry(InodeNo(number(key, dir_index)?))?;
            }
        }
        Ok(())
    }

    fn push_walk(&mut self, dir: InodeNo, key: Vec<u8>) {
        self.cursor.walk.push(WalkedDirectory { ino: dir.get(), key: key.into() });
    }

    /// Lists some entries of a directory that only one snapshot has, and at their end the directory.
    fn walk(&mut self, walked: &WalkedDirectory) -> OpResult<()> {
        let stage = self.cursor.stage();
        let dir = InodeNo(walked.ino);
        let side = self.page.side(stage)?;
        let own_link = side.ancestry(dir)?.into_iter().next().ok_or(ErrorCode::ErrorInvalid)?;
        let entries = side.entries(dir, walked.key.to_vec())?;

        for (key, link) in entries.found {
            let listed = self.page.add_name(stage, &link)?;
            if listed == Listed::Wholly && !self.page.is_full() {
                continue;
            }

            self.push_walk(dir, if listed == Listed::Partly { key } else { after_name(&key) });
            if listed == Listed::NeedsWalk {
                self.push_walk(link.ino, Vec::new());
            }
            return Ok(());
        }

        match entries.next {
            Some(next) => self.push_walk(dir, next),
            None => self.page.end_directory(stage, &own_link)?,
        }
        Ok(())
    }

    fn next_name_of_inodes(&mut self) -> OpResult<()> {
        let index = usize::try_from(self.cursor.position).unwrap_or(usize::MAX);
        let Some(ino) = self.query.inodes.get(index).copied().map(InodeNo) else {
            self.has_ended = true;
            return Ok(());
        };

        let side = self.page.side(Action::Added)?;
        let is_inside = side.locate(ino)?.is_some();
        let Some(link) = side.link_from(ino, self.cursor.key.to_vec())?.filter(|_| is_inside) else {
            self.cursor.position += 1;
            self.cursor.key.clear();
            return Ok(());
        };
        let Some(parent) = side.locate(link.dir)? else {
            self.cursor.key = keys::parents_after(ino, link.dir).0.into();
            return Ok(());
        };

        if self.page.add_name(Action::Added, &link)? != Listed::Partly {
            self.page.end_directory(Action::Added, &parent)?;
            self.cursor.key = after_name(&keys::parent(ino, link.dir, &link.name)).into();
        }
        Ok(())
    }

    fn next_history_row(&mut self) -> OpResult<()> {
        let stage = self.cursor.stage();
        let table = if matches!(stage, Action::Removed | Action::Added) { tag::DENTRY } else { tag::INODE };
        let id = self.cursor.position;
        let ids = self.page.ids();
        if !ids.contains(&id) {
            return self.next_id();
        }

        let from = self.cursor.key.to_vec().clamp(vec![table], vec![table + 1]);
        let range = (history_by_id(id, &from), history_by_id(id, &[table + 1]));
        let row_key = |key: &[u8], _: &[u8]| Ok(keys::tail(key, 1).unwrap_or_default().to_vec());
        let mut rows = self.tx.collect(&range, 2, row_key)?.into_iter();
        let Some(key) = rows.next() else { return self.next_id() };

        // All rows of another inode are passed at once, so the cursor never shows a name of another tree.
        let owner = InodeNo(number(&key, 0)?);
        if !self.page.is_in_both(owner)? {
            self.cursor.key = keys::after(&keys::key(table, &[owner.get()], &[])).into();
            return Ok(());
        }
        if table == tag::DENTRY {
            self.page.side(Action::Removed)?.ancestry(owner)?;
            self.page.side(Action::Added)?.ancestry(owner)?;
        }

        let first_change = AsOf { tx: self.tx, id: ids.start }.history_row(&key)?;
        let listed = match table {
            _ if first_change.is_none_or(|(first, _)| first != id) => Listed::Wholly,
            tag::DENTRY => self.compare_entry(stage, &key)?,
            _ => self.page.add_inode(stage, owner)?,
        };

        let next = match table {
            _ if listed == Listed::Partly => key,
            tag::DENTRY => after_entry(&key, rows.next().as_deref())?,
            _ => keys::successor(&key),
        };
        self.cursor.key = next.into();
        Ok(())
    }

    fn compare_entry(&mut self, stage: Action, key: &[u8]) -> OpResult<Listed> {
        let old = self.page.side(Action::Removed)?.rows.get(key)?;
        let new = self.page.side(Action::Added)?.rows.get(key)?;
        let own = if stage == Action::Removed { &old } else { &new };
        let Some(value) = own.as_ref().filter(|_| old != new) else { return Ok(Listed::Wholly) };

        let link = Link::of_entry(key, value)?;
        let listed = self.page.add_name(stage, &link)?;
        if listed == Listed::NeedsWalk {
            self.push_walk(link.ino, Vec::new());
        }
        Ok(listed)
    }

    /// Ids are read downwards, because the release of a snapshot moves its rows to lower ones meanwhile.
    fn next_id(&mut self) -> OpResult<()> {
        let ids = self.page.ids();
        let below = self.cursor.position.clamp(ids.start, ids.end);
        self.cursor.key.clear();
        if let Some((key, _)) = self.tx.last(&history_by_id(ids.start, &[]), &history_by_id(below, &[]))? {
            self.cursor.position = number(&key, 0)?;
            return Ok(());
        }

        self.cursor.position = u64::MAX;
        match self.cursor.stage() {
            Action::Removed => self.cursor.set_stage(Action::Permissions),
            Action::Permissions => self.cursor.set_stage(Action::Added),
            Action::Added => self.cursor.set_stage(Action::Updated),
            Action::Updated => self.has_ended = true,
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_with_the_same_hash_is_not_skipped() {
        let [first, second] = [b"a", b"b"].map(|name| keys::key(tag::DENTRY, &[1, 7], name));
        let position = after_entry(&first, Some(&second)).unwrap();
        assert!(first < position && position <= second);
    }
}
