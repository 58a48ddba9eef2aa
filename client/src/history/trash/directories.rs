//! The directories of a restore from the trash: finds or recreates them, and keeps files out of those that are
//! more open than the ones they were in.

use super::last_removal::Removed;
use super::listing::{ancestors_of, parent_path};
use crate::history::clone::if_permitted;
use crate::history::exposure::{self, Permissions};
use crate::history::identity_roots::{IdentityRoots, Origin};
use crate::history::{History, Restored, Target, is_dir};
use bytes::Bytes;
use dfs_proto::tree::is_within;
use dfs_proto::v1::{Attr, ErrorCode, tree_change};
use dfs_proto::{FsError, FsResult, InodeNo};
use std::collections::{BTreeMap, BTreeSet};

pub(super) struct Directories<'c> {
    history: History<'c>,
    /// By their live paths, with the permissions that they have after the restore.
    known: BTreeMap<Vec<u8>, (InodeNo, Permissions)>,
    /// The entries that stand for them, by the same paths.
    pub sources: BTreeMap<Vec<u8>, Removed>,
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
    pub fn new(history: History<'c>, foreign: BTreeSet<&'c [u8]>) -> Self {
        Self {
            history,
            known: BTreeMap::new(),
            sources: BTreeMap::new(),
            unselected: BTreeMap::new(),
            searched: Vec::new(),
            created: Vec::new(),
            foreign,
            roots: IdentityRoots::new(history),
        }
    }

    /// Creates the missing directories of a path. Symlinks are not followed.
    pub async fn ensure(&mut self, path: &[u8], outcome: &mut Restored) -> FsResult<InodeNo> {
        let mut dir = InodeNo::ROOT;
        let mut walked = b"/".to_vec();
        for name in path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
            let target = Target::below(dir, &walked, Bytes::copy_from_slice(name));
            if !self.known.contains_key(&target.path) {
                let found = match self.history.find(&target).await? {
                    Some(attr) if is_dir(&attr) => self.adopt(&target, &attr, outcome).await?,
                    Some(_) => return Err(ErrorCode::ErrorNotDir.into()),
                    None => self.create(&target, outcome).await?,
                };
                self.known.insert(target.path.clone(), found);
            }

            dir = self.known[&target.path].0;
            walked = target.path;
        }

        Ok(dir)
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

    async fn create(&mut self, target: &Target, outcome: &mut Restored) -> FsResult<(InodeNo, Permissions)> {
        if self.foreign.contains(&target.path[..]) {
            let cause = "a directory above it is gone and not in your trash: \
                         have its owner or root restore that first, or restore to another path";
            return Err(FsError::new(ErrorCode::ErrorNotFound, cause));
        }

        let history = self.history;
        let source = self.find_source(&target.path).await?;
        let new = history.create_directory(target, source.as_ref()).await?;
        self.created.push((target.path.clone(), new));
        let Some(source) = source else { return Ok((InodeNo(new.ino), Permissions::new(&new, &[]))) };

        // Before its files inherit the number. `clone_attrs` only raises it.
        if source.versions < new.versions {
            let fewer = tree_change::Op::SetVersions(source.versions);
            if_permitted(history.client.change_tree(history.cred, InodeNo(new.ino), fewer).await)?;
        }

        self.roots.pass_on(&source, &new, Origin::Created, &target.path, outcome).await?;
        Ok((InodeNo(new.ino), history.permissions(&source).await?))
    }

    /// A directory above the selected entries may be in the trash too.
    async fn find_source(&mut self, path: &[u8]) -> FsResult<Option<Attr>> {
        if !self.sources.contains_key(path) && !self.searched.iter().any(|top| is_within(path, top)) {
            let entries = self.history.list_trash(path).read_removed().await?;
            let directories = entries.into_iter().filter(Removed::is_dir);
            self.unselected.extend(directories.map(|entry| (entry.path.to_vec(), entry)));
            self.searched.push(path.to_vec());
        }

        if let Some(entry) = self.unselected.remove(path) {
            self.sources.entry(path.to_vec()).or_insert(entry);
        }
        Ok(self.sources.get(path).map(|source| source.attr))
    }

    /// The entry's former directory, if there is one, whose users would no longer be the only ones to reach
    /// it at `path`. Those above `min_depth` do not count. The directories of `path` must be known.
    pub fn bypassed<'e>(&self, entry: &'e Removed, path: &[u8], min_depth: usize) -> Option<&'e [u8]> {
        let live = ancestors_of(path).filter_map(|dir| self.known.get(dir));
        let live: Vec<_> = live.map(|(_, permissions)| permissions).collect();

        let mut counted = entry.closed.iter().filter(|(depth, _)| *depth >= min_depth);
        let (depth, _) =
            counted.find(|(_, former)| exposure::bypasses(&live, former, self.history.cred.uid))?;
        let former = ancestors_of(&entry.path).find(|dir| depth_of(dir) == *depth);
        Some(former.unwrap_or(parent_path(&entry.path)))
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
pub(super) fn depth_of(path: &[u8]) -> usize {
    ancestors_of(path).count()
}
