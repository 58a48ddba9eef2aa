//! One page of a change list: describes the changes that were found, and bounds the work for them.

use super::ranges::{self, Comparison, Verdict};
use super::side::{Link, Side};
use crate::permissions::{self, READ};
use crate::rows::{Inode, OpResult};
use dfs_proto::InodeNo;
use dfs_proto::v1::snapshot_change::Action;
use dfs_proto::v1::{Attr, ChangedContents, ChangedRange, Cred, ErrorCode, SnapshotChange};
use prost::Message;
use std::io;
use std::ops::Range;

/// The steps of one page. Each reads a few rows, and no command is applied meanwhile.
const STEPS_MAX: usize = if cfg!(test) { 8 } else { 1024 };
/// A page ends once its encoding has this length.
const ENCODED_MAX: usize = 512 << 10;

/// How far a name or an inode is listed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Listed {
    Wholly,
    /// The page is full, and the next one continues with this file.
    Partly,
    /// It is a directory that only one snapshot has.
    NeedsWalk,
}

pub struct Page<'t> {
    cred: &'t Cred,
    old: Option<Side<'t>>,
    new: Side<'t>,
    pub changes: Vec<SnapshotChange>,
    /// A file, and the offset at which its ranges continue.
    pub unfinished: (InodeNo, u64),
    /// None: the changes have no contents.
    bytes_left: Option<u64>,
    steps: usize,
    encoded: usize,
}

impl<'t> Page<'t> {
    pub fn new(
        cred: &'t Cred,
        old: Option<Side<'t>>,
        new: Side<'t>,
        bytes_max: u64,
        unfinished: (InodeNo, u64),
    ) -> Self {
        let bytes_left = (bytes_max > 0).then_some(bytes_max);
        Self { cred, old, new, changes: Vec::new(), unfinished, bytes_left, steps: 0, encoded: 0 }
    }

    pub const fn charge(&mut self) {
        self.steps += 1;
    }

    pub fn is_full(&self) -> bool {
        let searches = self.new.searches().max(self.old.as_ref().map_or(0, Side::searches));
        self.steps.max(searches / 2) >= STEPS_MAX || self.encoded >= ENCODED_MAX || self.bytes_left == Some(0)
    }

    /// The snapshot in which the names of a stage are.
    pub fn side(&mut self, stage: Action) -> OpResult<&mut Side<'t>> {
        let side = if stage == Action::Removed { self.old.as_mut() } else { Some(&mut self.new) };
        Ok(side.ok_or(ErrorCode::ErrorInvalid)?)
    }

    /// The ids of the history rows that lie between the snapshots.
    pub fn ids(&self) -> Range<u64> {
        let new = self.new.rows.id;
        let old = self.old.as_ref().map_or(new, |old| old.rows.id);
        old.min(new)..old.max(new)
    }

    pub fn is_in_both(&mut self, ino: InodeNo) -> io::Result<bool> {
        let Some(old) = &mut self.old else { return Ok(false) };
        Ok(old.locate(ino)?.is_some() && self.new.locate(ino)?.is_some())
    }

    /// Lists a name that only one snapshot has.
    pub fn add_name(&mut self, action: Action, link: &Link) -> OpResult<Listed> {
        let inode = self.side(action)?.inode(link.ino)?;
        let mut change = self.describe(action, link, &inode)?;
        let is_in_both = change.other_path.is_some();
        if inode.is_dir() && !is_in_both {
            if action == Action::Added {
                self.push(change);
            }
            return Ok(Listed::NeedsWalk);
        }

        let is_new = action == Action::Added && !is_in_both;
        if is_new && (inode.attr.nlink == 1 || self.new.locate(link.ino)?.as_ref() == Some(link)) {
            change.contents = self.contents(link.ino, None, &inode)?;
        }
        Ok(self.push(change))
    }

    /// Lists a directory after the names in it.
    pub fn end_directory(&mut self, stage: Action, link: &Link) -> OpResult<()> {
        let inode = self.side(stage)?.inode(link.ino)?;
        let change = if stage == Action::Removed {
            self.describe(stage, link, &inode)?
        } else {
            let contents = self.contents(link.ino, None, &inode)?;
            SnapshotChange { contents, ..self.describe(Action::Updated, link, &inode)? }
        };

        self.push(change);
        Ok(())
    }

    /// Lists an inode of both snapshots, if it differs.
    pub fn add_inode(&mut self, action: Action, ino: InodeNo) -> OpResult<Listed> {
        let old = self.side(Action::Removed)?.inode(ino)?;
        let new = self.new.inode(ino)?;
        let rights = |attr: &Attr| (attr.uid, attr.gid, attr.mode, attr.has_acl);
        let has_changed = old.attr.version != new.attr.version;
        let differs = match action {
            Action::Permissions => {
                has_changed && (new.attr.has_acl || rights(&old.attr) != rights(&new.attr))
            }
            _ => has_changed || old.attr.atime != new.attr.atime,
        };
        let Some(link) = self.new.locate(ino)?.filter(|_| differs) else { return Ok(Listed::Wholly) };

        let change = self.describe(action, &link, &new)?;
        let contents = match action {
            Action::Permissions => Some(self.with_xattrs(Vec::new(), &new)?),
            _ => self.contents(ino, Some(&old), &new)?,
        };
        Ok(self.push(SnapshotChange { contents, old_attr: Some(old.attr), ..change }))
    }

    fn push(&mut self, change: SnapshotChange) -> Listed {
        let continues = change.contents.as_ref().is_some_and(|contents| contents.continues);
        self.charge();
        self.encoded += change.encoded_len();
        self.changes.push(change);
        if continues { Listed::Partly } else { Listed::Wholly }
    }

    fn describe(&mut self, action: Action, link: &Link, inode: &Inode) -> OpResult<SnapshotChange> {
        let other = if action == Action::Removed { Some(&mut self.new) } else { self.old.as_mut() };
        let mut change = SnapshotChange {
            action: action.into(),
            ino: link.ino.get(),
            attr: Some(inode.attr),
            other_path: other.map(|other| other.path_of(link.ino)).transpose()?.flatten(),
            path: self.side(action)?.path(link)?,
            symlink_target: inode.target.clone(),
            ..SnapshotChange::default()
        };

        if let (Action::Permissions | Action::Updated, Some(old_path)) = (action, &change.other_path) {
            change.anchor = old_path.clone();
            return Ok(change);
        }

        for above in self.side(action)?.ancestry(link.dir)? {
            change.depth += 1;
            if let Some(old) = &mut self.old
                && let Some(old_path) = old.path_of(above.ino)?
            {
                change.anchor = old_path;
                break;
            }
        }
        Ok(change)
    }

    fn contents(
        &mut self,
        ino: InodeNo,
        old: Option<&Inode>,
        new: &Inode,
    ) -> OpResult<Option<ChangedContents>> {
        let tx = self.new.rows.tx;
        let Some(mut bytes_left) = self.bytes_left else { return Ok(None) };
        if !permissions::permits(tx, self.cred, new, READ)? {
            return Ok(None);
        }

        let (file, offset) = std::mem::replace(&mut self.unfinished, (InodeNo(0), 0));
        let mut comparison = Comparison::new(tx, ino, old, new, self.ids());
        let size = if new.is_file() { new.attr.size } else { 0 };
        let mut at = if file == ino { offset } else { 0 };
        let mut ranges: Vec<ChangedRange> = Vec::new();
        while at < size {
            let (verdict, mut end) = comparison.step(at)?;
            if verdict == Verdict::Data {
                end = end.min(at.saturating_add(bytes_left));
                bytes_left -= end - at;
                self.bytes_left = Some(bytes_left);
            }

            let is_hole = verdict == Verdict::Hole;
            match ranges.last_mut() {
                _ if verdict == Verdict::Equal => {}
                Some(last) if last.end == at && last.is_hole == is_hole => last.end = end,
                _ => ranges.push(ChangedRange { start: at, end, is_hole }),
            }

            at = end;
            self.charge();
            if at < size && self.is_full() {
                self.unfinished = (ino, at);
                return Ok(Some(ChangedContents { ranges, continues: true, ..ChangedContents::default() }));
            }
        }

        Ok(Some(self.with_xattrs(ranges, new)?))
    }

    fn with_xattrs(&self, ranges: Vec<ChangedRange>, inode: &Inode) -> io::Result<ChangedContents> {
        let xattrs = if self.cred.is_root() { ranges::xattrs(self.new.rows.tx, inode)? } else { None };
        let omits_xattrs = xattrs.is_none();
        Ok(ChangedContents { ranges, continues: false, xattrs: xattrs.unwrap_or_default(), omits_xattrs })
    }
}
