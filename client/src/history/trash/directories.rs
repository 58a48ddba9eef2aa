//! The directories of a restore from the trash: finds or recreates them, and keeps files out of those that are
//! more open than the ones they were in.

use super::destination;
use super::last_removal::Removed;
use super::listing::{ancestors_of, parent_path};
use crate::history::clone::if_permitted;
use crate::history::exposure::{self, Guards, Permissions};
use crate::history::identity_roots::{IdentityRoots, Origin, RootSet};
use crate::history::{History, Restored, Target, is_dir};
use bytes::Bytes;
use dfs_proto::tree::is_within;
use dfs_proto::v1::{Attr, ErrorCode, tree_change};
use dfs_proto::{FsError, FsResult, InodeNo};
use std::collections::{BTreeMap, BTreeSet};

pub(super) struct Directories<'c> {
    history: History<'c>,
    /// What was removed at and below `path` is restored at and below `to`.
    path: &'c [u8],
    to: &'c [u8],
    /// By their live paths, with the permissions that they have after the restore.
    known: BTreeMap<Vec<u8>, (InodeNo, Permissions)>,
    /// Those that stay as they are, with all below them. With an error: why each entry there fails.
    left_out: BTreeMap<Vec<u8>, Option<FsError>>,
    /// Those that are more open than the ones whose names they have, so that entries were left out.
    pub bypassed: BTreeSet<Vec<u8>>,
    /// The entries that stand for them, by the same paths.
    sources: BTreeMap<Vec<u8>, Removed>,
    /// The entries of directories that were not selected. They stay for the rest of their trees.
    unselected: BTreeMap<Vec<u8>, Removed>,
    /// The paths at and below which those were looked for.
    searched: Vec<Vec<u8>>,
    /// Those that it has created, top-down.
    created: Vec<(Vec<u8>, Attr)>,
    /// Those that it must not create.
    foreign: BTreeSet<&'c [u8]>,
    roots: IdentityRoots<'c>,
}

impl<'c> Directories<'c> {
    pub fn new(history: History<'c>, path: &'c [u8], to: &'c [u8], foreign: BTreeSet<&'c [u8]>) -> Self {
        Self {
            history,
            path,
            to,
            known: BTreeMap::new(),
            left_out: BTreeMap::new(),
            bypassed: BTreeSet::new(),
            sources: BTreeMap::new(),
            unselected: BTreeMap::new(),
            searched: Vec::new(),
            created: Vec::new(),
            foreign,
            roots: IdentityRoots::new(history),
        }
    }

    /// Whether the entries get their former paths back.
    pub fn is_in_place(&self) -> bool {
        self.path == self.to
    }

    /// The directory in which an entry gets the path `live`. None: it would reach more users there.
    pub async fn admit(
        &mut self,
        entry: &Removed,
        live: &[u8],
        outcome: &mut Restored,
    ) -> FsResult<Option<InodeNo>> {
        // The user has chosen the directories of another path.
        let former = if self.path == self.to { &entry.ancestors[..] } else { &[] };
        let Some(dir) = self.ensure(parent_path(live), former, outcome).await? else { return Ok(None) };
        if !self.note_bypass(entry, live) {
            return Ok(Some(dir));
        }

        if entry.is_dir() {
            self.left_out.insert(live.to_vec(), None);
        }
        Ok(None)
    }

    /// Finds or creates the directory of an admitted entry. None: more users can enter the one that has its
    /// name, which therefore gets neither its entries, nor its identities, nor its settings.
    pub async fn restore(
        &mut self,
        entry: Removed,
        live: &[u8],
        has_entries: bool,
        outcome: &mut Restored,
    ) -> FsResult<Option<InodeNo>> {
        if has_entries && self.has_open_substitute(&entry.attr, live).await? {
            self.bypassed.insert(live.to_vec());
            self.left_out.insert(live.to_vec(), None);
            return Ok(None);
        }

        self.sources.insert(live.to_vec(), entry);
        self.ensure(live, &[], outcome).await
    }

    pub fn has_created(&self, dir: InodeNo) -> bool {
        self.created.iter().any(|(_, new)| new.ino == dir.get())
    }

    pub async fn identity_roots(&mut self) -> FsResult<RootSet> {
        self.roots.all(InodeNo::ROOT.get()).await.cloned()
    }

    /// What guards an admitted path after the restore.
    pub fn guards_of(&self, path: &[u8]) -> Guards {
        self.guards(path).into_iter().fold(Guards::default(), |guards, dir| guards.with(dir.clone()))
    }

    async fn has_open_substitute(&self, source: &Attr, path: &[u8]) -> FsResult<bool> {
        let history = self.history;
        let dir = self.known.get(parent_path(path)).map_or(InodeNo::ROOT, |(dir, _)| *dir);
        let Some(name) = path.rsplit(|byte| *byte == b'/').next().filter(|name| !name.is_empty()) else {
            return Ok(false);
        };
        let target = Target { dir, name: Bytes::copy_from_slice(name), path: path.to_vec() };
        let Some(live) = history.find(&target).await?.filter(is_dir) else { return Ok(false) };
        // Closing it would not help, and `adopt` says so.
        if history.check_owner(source, &live).is_err() {
            return Ok(false);
        }

        let present = history.permissions(&live).await?;
        let former = history.permissions(source).await?;
        let mut guards = self.guards(path);
        guards.push(&present);
        Ok(exposure::bypasses(&guards, &former, history.cred.uid))
    }

    /// Creates the missing directories of a path. Symlinks are not followed. `former`: the directories that had
    /// its names, top-down. None: one of them is left out.
    async fn ensure(
        &mut self,
        path: &[u8],
        former: &[u64],
        outcome: &mut Restored,
    ) -> FsResult<Option<InodeNo>> {
        let mut dir = InodeNo::ROOT;
        let mut walked = b"/".to_vec();
        for (depth, name) in path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()).enumerate() {
            let target = Target::below(dir, &walked, Bytes::copy_from_slice(name));
            if !self.known.contains_key(&target.path) && !self.left_out.contains_key(&target.path) {
                self.enter(&target, outcome).await;
            }
            if let Some(cause) = self.left_out.get(&target.path) {
                return cause.clone().map_or(Ok(None), Err);
            }

            dir = self.known[&target.path].0;
            if let Some(former) = former.get(depth) {
                self.roots.check_vacant(*former, dir.get()).await?;
            }
            walked = target.path;
        }

        Ok(Some(dir))
    }

    /// Makes a directory known, or leaves it out.
    async fn enter(&mut self, target: &Target, outcome: &mut Restored) {
        let entered = match self.history.find(target).await {
            Ok(Some(attr)) if is_dir(&attr) => self.adopt(target, &attr, outcome).await.map(Some),
            Ok(Some(_)) => Err(ErrorCode::ErrorNotDir.into()),
            Ok(None) => self.create(target, outcome).await,
            Err(error) => Err(error),
        };

        if let Ok(Some(found)) = entered {
            self.known.insert(target.path.clone(), found);
        } else {
            self.left_out.insert(target.path.clone(), entered.err());
        }
    }

    async fn adopt(
        &mut self,
        target: &Target,
        live: &Attr,
        outcome: &mut Restored,
    ) -> FsResult<(InodeNo, Permissions)> {
        if let Some(source) = self.sources.get(&target.path) {
            self.history.check_owner(&source.attr, live)?;
            self.roots.pass_on(&source.attr, live, Origin::Found, &target.path, outcome).await?;
        }
        Ok((InodeNo(live.ino), self.history.permissions(live).await?))
    }

    /// None: it would reach more users than before.
    async fn create(
        &mut self,
        target: &Target,
        outcome: &mut Restored,
    ) -> FsResult<Option<(InodeNo, Permissions)>> {
        if self.foreign.contains(&target.path[..]) {
            let cause = "a directory above it is gone and not in your trash: \
                         have its owner or root restore that first, or restore to another path";
            return Err(FsError::new(ErrorCode::ErrorNotFound, cause));
        }

        let history = self.history;
        let source = self.find_source(&target.path).await?;
        if source.as_ref().is_some_and(|source| self.note_bypass(source, &target.path)) {
            return Ok(None);
        }

        let source = source.map(|source| source.attr);
        let new = history.create_directory(target, source.as_ref()).await?;
        self.created.push((target.path.clone(), new));
        let Some(source) = source else { return Ok(Some((InodeNo(new.ino), Permissions::new(&new, &[])))) };

        // Before its files inherit the number. `clone_attrs` only raises it.
        if source.versions < new.versions {
            let fewer = tree_change::Op::SetVersions(source.versions);
            if_permitted(history.client.change_tree(history.cred, InodeNo(new.ino), fewer).await)?;
        }

        self.roots.pass_on(&source, &new, Origin::Created, &target.path, outcome).await?;
        Ok(Some((InodeNo(new.ino), history.permissions(&source).await?)))
    }

    /// A directory above the selected entries may be in the trash too.
    async fn find_source(&mut self, path: &[u8]) -> FsResult<Option<Removed>> {
        if !self.sources.contains_key(path) && !self.searched.iter().any(|top| is_within(path, top)) {
            let entries = self.history.list_trash(path).read_removed().await?;
            let directories = entries.into_iter().filter(Removed::is_dir);
            self.unselected.extend(directories.map(|entry| (entry.path.to_vec(), entry)));
            self.searched.push(path.to_vec());
        }

        if let Some(entry) = self.unselected.remove(path) {
            self.sources.entry(path.to_vec()).or_insert(entry);
        }
        Ok(self.sources.get(path).cloned())
    }

    /// The permissions of the directories above a path, which must be known.
    fn guards(&self, path: &[u8]) -> Vec<&Permissions> {
        ancestors_of(path).filter_map(|dir| self.known.get(dir)).map(|(_, permissions)| permissions).collect()
    }

    /// Whether the users of one of an entry's former directories would no longer be the only ones to reach it
    /// at `live`. That directory is then among the bypassed ones.
    fn note_bypass(&mut self, entry: &Removed, live: &[u8]) -> bool {
        let is_in_place = entry.path == live;
        // The user has chosen what is above another path.
        let min_depth = if is_in_place { 0 } else { depth_of(self.path) };

        let guards = self.guards(live);
        let mut counted = entry.closed.iter().filter(|(depth, _)| *depth >= min_depth);
        let found = counted.find(|(_, former)| exposure::bypasses(&guards, former, self.history.cred.uid));
        let Some((depth, _)) = found else { return false };

        let former = ancestors_of(&entry.path).find(|dir| depth_of(dir) == *depth);
        let former = former.unwrap_or(parent_path(&entry.path));
        self.bypassed.insert(if is_in_place {
            former.to_vec()
        } else {
            destination(former, self.path, self.to)
        });
        true
    }

    /// Gives the directories their attributes and settings, once they are filled.
    pub async fn finish(&self, outcome: &mut Restored) -> FsResult<()> {
        let history = self.history;
        for (path, live) in self.created.iter().rev() {
            let Some(source) = self.sources.get(path) else { continue };
            let restore = async {
                let shortcoming = history.apply(&history.model(&source.attr).await?, live).await?;
                Ok(history.clone_flags(&source.attr, InodeNo(live.ino)).await?.or(shortcoming))
            };

            let shortcoming = outcome.record(path, restore.await)?;
            outcome.note(path, shortcoming.flatten());
        }

        // Last, so that a tree that was over its quota returns whole.
        for (path, source) in self.sources.iter().filter(|(_, source)| source.has_settings) {
            let takes_its_place = source.path == *path || self.created.iter().any(|(new, _)| new == path);
            if takes_its_place && let Some((dir, _)) = self.known.get(path) {
                history.client.restore_settings(history.cred, source.key, *dir).await?;
            }
        }
        Ok(())
    }
}

/// The number of names in a path.
fn depth_of(path: &[u8]) -> usize {
    ancestors_of(path).count()
}
