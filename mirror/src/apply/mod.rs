//! Applies a change list to the target's tree. Every step can be repeated, so a pass resumes at its last
//! checkpoint whatever was done after it.
//!
//! The *base* is the target's snapshot that equals the list's old snapshot. A path in it gives the target's
//! inode for one of the source, wherever that has moved since, so no table of inodes is needed.
//!
//! An inode that loses a name and stays in the tree moves to a *staging* directory until it gets its new one.
//! No order of renames can then form a cycle. New files with several names meet there too.

pub mod clear;
mod contents;

use crate::error::{Error, Result, shown};
use crate::missing::MissingFile;
use crate::plan::depth::{self, Verdict};
use crate::plan::names;
use crate::site::{ROOT, Site, unless};
use bytes::Bytes;
use dfs_client::{DirectoryTurns, OpenFile, OpenFlags};
use dfs_proto::v1::snapshot_change::Action;
use dfs_proto::v1::{Attr, Create, ErrorCode, Kind, SetAttr, SnapshotChange};
use dfs_proto::{FsError, FsResult, InodeNo};
use futures::{StreamExt, TryStreamExt};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::{OnceCell, Semaphore};

/// The inodes that are changed at a time, and the xattrs.
const AT_ONCE: usize = 64;

pub enum Content {
    Bytes(Bytes),
    /// The same range of a file in the target's cluster.
    CloneOf(InodeNo),
}

pub struct Piece {
    pub range: Range<u64>,
    pub content: Content,
}

/// A change with its data.
pub struct Update {
    pub change: SnapshotChange,
    pub pieces: Vec<Piece>,
}

impl Update {
    pub fn data_bytes(&self) -> u64 {
        self.pieces.iter().map(|piece| piece.range.end - piece.range.start).sum()
    }

    /// False: another update of the list stands for the same change.
    pub fn is_counted(&self) -> bool {
        let continues = self.change.contents.as_ref().is_some_and(|contents| contents.continues);
        match self.change.action() {
            Action::Removed | Action::Added => !continues,
            Action::Permissions => false,
            Action::Updated => !continues && self.change.old_attr.is_some(),
        }
    }
}

/// The order in which a page is applied. Within a step, only the names of directories depend on each other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    RemoveFiles,
    RemoveDirectories,
    Permissions,
    AddDirectories,
    AddFiles,
    Update,
}

impl Step {
    fn of(change: &SnapshotChange) -> Self {
        match change.action() {
            Action::Removed if is_dir(change) => Self::RemoveDirectories,
            Action::Removed => Self::RemoveFiles,
            Action::Permissions => Self::Permissions,
            Action::Added if is_dir(change) => Self::AddDirectories,
            Action::Added => Self::AddFiles,
            Action::Updated => Self::Update,
        }
    }
}

fn is_dir(change: &SnapshotChange) -> bool {
    change.attr.is_some_and(|attr| attr.kind() == Kind::Dir)
}

/// The names of a path. The source is another cluster, which must not lead the mirror out of its target.
pub fn names_of(path: &[u8]) -> FsResult<Vec<&[u8]>> {
    let names: Vec<_> = path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()).collect();
    if names.iter().any(|name| matches!(*name, b"." | b"..")) {
        return Err(FsError::new(ErrorCode::ErrorInvalid, "the source has listed a path with dots"));
    }
    Ok(names)
}

fn creation(change: &SnapshotChange) -> Create {
    let attr = change.attr.unwrap_or_default();
    let open = attr.kind() == Kind::File && attr.size > 0 && change.contents.is_some();
    Create {
        kind: attr.kind,
        rdev: attr.rdev,
        target: change.symlink_target.clone(),
        open,
        ..Create::default()
    }
}

fn diverged() -> FsError {
    FsError::new(ErrorCode::ErrorConflict, "the tree does not match the last pass: use --resync")
}

/// A snapshot of the target.
struct TargetSnapshot {
    root: InodeNo,
    /// The upper halves of its inode numbers, with those in the tree.
    blocks: Vec<(u64, u64)>,
}

impl TargetSnapshot {
    async fn named(target: &Site, name: &str) -> FsResult<Self> {
        let (root, blocks) = target.client.snapshot_root_as(&ROOT, target.dir, name.as_bytes()).await?;
        Ok(Self { root, blocks })
    }

    /// The inode of the tree that one of this snapshot shows.
    fn in_tree(&self, InodeNo(shown): InodeNo) -> Option<InodeNo> {
        let (_, block) = self.blocks.iter().find(|(upper, _)| *upper == shown >> 32)?;
        Some(InodeNo(block << 32 | shown & u64::from(u32::MAX)))
    }
}

pub struct Applier<'a> {
    target: &'a Site,
    /// The cluster of the change list.
    origin: &'a Site,
    base: Option<TargetSnapshot>,
    /// The tree before a full comparison.
    scratch: Option<TargetSnapshot>,
    xattr_room: Semaphore,
    staging_name: String,
    staging: OnceCell<InodeNo>,
    turns: DirectoryTurns,
    /// The first level at which the target has refused a directory. A confined identity cannot see how deep
    /// the target lies, so this is learnt from a refusal.
    pub too_deep: Cell<Option<u64>>,
}

impl<'a> Applier<'a> {
    pub async fn new(target: &'a Site, origin: &'a Site, base: Option<&str>, nonce: u64) -> FsResult<Self> {
        let base = match base {
            Some(name) => Some(TargetSnapshot::named(target, name).await?),
            None => None,
        };
        Ok(Self {
            target,
            origin,
            base,
            scratch: None,
            xattr_room: Semaphore::new(AT_ONCE),
            staging_name: names::staging(nonce),
            staging: OnceCell::new(),
            turns: DirectoryTurns::default(),
            too_deep: Cell::new(None),
        })
    }

    /// For a full comparison: most names exist, and their files still have the data of this snapshot.
    pub async fn reuse_inodes_of(&mut self, scratch: &str) -> FsResult<()> {
        self.scratch = Some(TargetSnapshot::named(self.target, scratch).await?);
        Ok(())
    }

    pub fn judge(&self, change: &SnapshotChange) -> Verdict {
        self.too_deep.get().map_or(Verdict::Apply, |level| depth::judge(change, level))
    }

    /// Returns the directories that are too deep.
    pub async fn page(&self, updates: Vec<Update>) -> Result<Vec<MissingFile>> {
        let missing = RefCell::new(Vec::new());
        let mut steps: BTreeMap<Step, BTreeMap<u64, Vec<Update>>> = BTreeMap::new();
        for update in updates {
            let step = Step::of(&update.change);
            let is_ordered = matches!(step, Step::RemoveDirectories | Step::AddDirectories);
            let queue = if is_ordered { 0 } else { update.change.ino };
            steps.entry(step).or_default().entry(queue).or_default().push(update);
        }

        for queues in steps.into_values() {
            let run = async |queue: Vec<Update>| {
                for update in queue {
                    let left_out = self.apply_if_it_fits(&update).await.map_err(|error| match error {
                        Error::Target(error) => Error::Target(error.during(shown(&update.change.path))),
                        other => other,
                    })?;
                    missing.borrow_mut().extend(left_out);
                }
                Ok::<_, Error>(())
            };
            futures::stream::iter(queues.into_values()).map(Ok).try_for_each_concurrent(AT_ONCE, run).await?;
        }
        Ok(missing.into_inner())
    }

    async fn apply_if_it_fits(&self, update: &Update) -> Result<Option<MissingFile>> {
        let change = &update.change;
        let applied = match self.judge(change) {
            Verdict::Apply => self.apply(update).await,
            Verdict::Skip => Ok(()),
            Verdict::ListAsMissing => return Ok(Some(MissingFile::too_deep(change))),
            Verdict::CompareEverything => Err(Error::NeedsFullComparison),
            Verdict::ApplyWithoutName => {
                let (ino, file) = self.create_staged(change).await?;
                contents::apply(self, ino, file, update).await
            }
        };

        match applied {
            Err(Error::Target(error)) if error.code == ErrorCode::ErrorNameTooLong && is_dir(change) => {
                // A rename would take a tree of the base too far down, or the directory's parent waits in the
                // staging directory, at another level than its path has.
                if self.base.is_some() {
                    return Err(Error::NeedsFullComparison);
                }
                self.too_deep.set(Some(depth::level(&change.path)));
                Ok(Some(MissingFile::too_deep(change)))
            }
            applied => applied.map(|()| None),
        }
    }

    async fn apply(&self, update: &Update) -> Result {
        let change = &update.change;
        let (ino, file) = match (change.action(), &change.other_path) {
            (Action::Removed, _) => return Ok(self.remove(change).await?),
            (Action::Added, Some(old_path)) => return Ok(self.attach(change, old_path).await?),
            (Action::Added, None) => self.add(change).await?,
            (Action::Permissions | Action::Updated, _) => (self.resolve(change, 0).await?, None),
        };
        contents::apply(self, ino, file, update).await
    }

    /// Whether a file has stayed in the tree with the data of this piece.
    fn has_piece(&self, ino: InodeNo, piece: &Piece) -> bool {
        match (&self.scratch, &piece.content) {
            (Some(scratch), Content::CloneOf(from)) => scratch.in_tree(*from) == Some(ino),
            _ => false,
        }
    }

    async fn descend(&self, mut ino: InodeNo, names: &[&[u8]]) -> FsResult<InodeNo> {
        for name in names {
            ino = match self.target.client.cached_name(ino, name) {
                Some((cached, _)) => cached,
                None => self.child(ino, name).await?.ok_or_else(diverged)?,
            };
        }
        Ok(ino)
    }

    async fn child(&self, dir: InodeNo, name: &[u8]) -> FsResult<Option<InodeNo>> {
        let found = unless(ErrorCode::ErrorNotFound, self.target.client.lookup(&ROOT, dir, name).await)?;
        Ok(found.map(|attr| InodeNo(attr.ino)))
    }

    /// The inode of the tree that has a path in the base.
    async fn known(&self, old_path: &[u8]) -> FsResult<InodeNo> {
        if old_path.is_empty() {
            return Ok(self.target.dir);
        }

        let base = self.base.as_ref().ok_or_else(diverged)?;
        base.in_tree(self.descend(base.root, &names_of(old_path)?).await?).ok_or_else(diverged)
    }

    /// The inode at a change's path, without its last `omitted` names.
    async fn resolve(&self, change: &SnapshotChange, omitted: usize) -> FsResult<InodeNo> {
        let names = names_of(&change.path)?;
        let range = names.len().saturating_sub(change.depth as usize)..names.len().saturating_sub(omitted);
        self.descend(self.known(&change.anchor).await?, names.get(range).ok_or_else(diverged)?).await
    }

    /// The directory and the name that a change adds or removes.
    async fn place<'c>(&self, change: &'c SnapshotChange) -> FsResult<(InodeNo, &'c [u8])> {
        Ok((self.resolve(change, 1).await?, names_of(&change.path)?.pop().ok_or_else(diverged)?))
    }

    /// The place of a change's inode in the staging directory.
    async fn staged(&self, change: &SnapshotChange) -> FsResult<(InodeNo, Vec<u8>)> {
        let create = async || {
            let dir = Create { kind: Kind::Dir.into(), ..Create::default() };
            self.create(self.target.dir, self.staging_name.as_bytes(), dir).await.map(|(ino, _)| ino)
        };
        Ok((*self.staging.get_or_try_init(create).await?, change.ino.to_string().into_bytes()))
    }

    async fn remove(&self, change: &SnapshotChange) -> FsResult<()> {
        let client = &self.target.client;
        let (dir, name) = self.place(change).await?;
        let present = unless(ErrorCode::ErrorStale, self.child(dir, name).await)?.flatten();
        if present != Some(self.known(&change.path).await?) {
            return Ok(());
        }

        if change.other_path.is_some() {
            let (staging, staged) = self.staged(change).await?;
            let moved = client.rename(&ROOT, dir, name, staging, &staged, true, false).await;
            if unless(ErrorCode::ErrorExists, moved)?.is_some() {
                return Ok(());
            }
        }

        if !is_dir(change) {
            return self.turns.run(dir, client.unlink(&ROOT, dir, name)).await;
        }

        client.rmdir(&ROOT, dir, name).await
    }

    /// Gives an inode of the base a new name.
    async fn attach(&self, change: &SnapshotChange, old_path: &[u8]) -> FsResult<()> {
        let ino = self.known(old_path).await?;
        let (dir, name) = self.place(change).await?;

        if self.child(dir, name).await? == Some(ino) {
            return Ok(());
        }

        let (staging, staged) = self.staged(change).await?;
        if !is_dir(change) && self.child(staging, &staged).await?.is_none() {
            return self.link(ino, dir, name).await;
        }

        // A link would count the file twice in a quota.
        self.target.client.rename(&ROOT, staging, &staged, dir, name, true, false).await
    }

    async fn link(&self, ino: InodeNo, dir: InodeNo, name: &[u8]) -> FsResult<()> {
        let linked = unless(ErrorCode::ErrorExists, self.target.client.link(&ROOT, ino, dir, name).await)?;
        if linked.is_some() || self.child(dir, name).await? == Some(ino) { Ok(()) } else { Err(diverged()) }
    }

    /// Adds a name of a new inode.
    async fn add(&self, change: &SnapshotChange) -> FsResult<(InodeNo, Option<Arc<OpenFile>>)> {
        let (dir, name) = self.place(change).await?;
        let names = change.attr.unwrap_or_default().nlink;
        if is_dir(change) || names == 1 {
            return self.create(dir, name, creation(change)).await;
        }

        // The staged name becomes the last one: one more could pass a quota, or the limit on hard links. A
        // repeated step therefore finds the file by its own name.
        if let Some(present) = self.child(dir, name).await? {
            return Ok((present, None));
        }

        let (ino, file) = self.create_staged(change).await?;
        if self.target.client.getattr(ino).await?.nlink >= names {
            let (staging, staged) = self.staged(change).await?;
            self.target.client.rename(&ROOT, staging, &staged, dir, name, true, false).await?;
            return Ok((ino, file));
        }
        self.link(ino, dir, name).await.map(|()| (ino, file))
    }

    async fn create_staged(&self, change: &SnapshotChange) -> FsResult<(InodeNo, Option<Arc<OpenFile>>)> {
        let (staging, staged) = self.staged(change).await?;
        self.create(staging, &staged, creation(change)).await
    }

    /// Creates an inode that only root can use, or finds the one that has stayed or that an earlier attempt has
    /// created.
    async fn create(
        &self,
        dir: InodeNo,
        name: &[u8],
        new: Create,
    ) -> FsResult<(InodeNo, Option<Arc<OpenFile>>)> {
        let client = &self.target.client;
        let kind = new.kind;
        let reuse = |present: Attr| {
            if present.kind == kind { Ok((InodeNo(present.ino), None)) } else { Err(diverged()) }
        };

        // A refused create would be a log entry.
        if self.scratch.is_some()
            && let Some(present) = unless(ErrorCode::ErrorNotFound, client.lookup(&ROOT, dir, name).await)?
        {
            return reuse(present);
        }

        let mode = if new.kind() == Kind::Symlink { 0o777 } else { 0o700 };
        let new =
            Create { parent: dir.get(), name: Bytes::copy_from_slice(name), mode, exclusive: true, ..new };
        let created = if new.open {
            let flags = OpenFlags { write: true, ..OpenFlags::default() };
            self.turns
                .run(dir, client.create_open(&ROOT, new, flags))
                .await
                .map(|(_, file)| (file.ino, Some(file)))
        } else {
            self.turns.run(dir, client.create(&ROOT, new)).await.map(|entry| (InodeNo(entry.attr.ino), None))
        };
        if let Some(created) = unless(ErrorCode::ErrorExists, created)? {
            return Ok(created);
        }

        reuse(client.lookup(&ROOT, dir, name).await?)
    }

    /// Takes a change from the list of a file's names, and removes that name instead of adding it.
    pub async fn omit(&self, change: &SnapshotChange) -> FsResult<()> {
        if self.judge(change) != Verdict::Apply {
            return Ok(());
        }
        if change.action() == Action::Updated {
            return self.set_times(self.resolve(change, 0).await?, &change.attr.unwrap_or_default()).await;
        }

        let (dir, name) = self.place(change).await?;
        unless(ErrorCode::ErrorNotFound, self.target.client.unlink(&ROOT, dir, name).await).map(drop)
    }

    /// Removes the staging directory, and gives the target the times of the new snapshot's root.
    pub async fn finish(&self, root: &Attr) -> Result {
        let name = self.staging_name.as_bytes();
        if self.child(self.target.dir, name).await?.is_some() {
            clear::remove_tree(self.target, self.target.dir, name).await?;
        }
        Ok(self.set_times(self.target.dir, root).await?)
    }

    async fn set_times(&self, ino: InodeNo, wanted: &Attr) -> FsResult<()> {
        let times =
            SetAttr { ino: ino.get(), atime: wanted.atime, mtime: wanted.mtime, ..SetAttr::default() };
        self.target.client.setattr(&ROOT, times).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listed_path_cannot_leave_the_target() {
        assert!(names_of(b"a/../../etc").is_err());
        assert_eq!(names_of(b"/a/..b").unwrap(), [&b"a"[..], b"..b"]);
    }
}
