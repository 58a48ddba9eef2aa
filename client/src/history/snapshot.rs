//! Restoring from a snapshot: makes a live path equal to the snapshot's, and leaves unchanged files alone.
//!
//! 1. Unless it is forced, it finds what it would remove or replace, and refuses if the trash cannot keep that.
//! 2. It restores the names, top-down. What was closed since the snapshot stays closed.
//! 3. It gives the directories their attributes, bottom-up, and those that were removed their settings.
//! 4. It sets the inode flags, which would have blocked the other steps.

use super::clone::{Shortcoming, Turns, if_permitted};
use super::diff::is_same_inode;
use super::exposure::{Guards, SEARCH};
use super::identity_roots::{IdentityRoots, Origin};
use super::model::Model;
use super::originals::{Originals, Survivors};
use super::plan::{Comparison, Pair};
use super::{History, NewFiles, PARALLEL, Progress, RestoreOptions, Restored, Target, is_dir};
use bytes::Bytes;
use dfs_proto::tree::S3_SETTINGS;
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::{Attr, ErrorCode, TreeQuery};
use dfs_proto::{FsError, FsResult, InodeNo};
use futures::StreamExt;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A live directory that gets its attributes at the end.
struct Directory {
    path: Vec<u8>,
    model: Model,
    live: Attr,
    is_created: bool,
}

struct Restore<'c> {
    history: History<'c>,
    options: RestoreOptions,
    outcome: Restored,
    progress: Progress,
    /// The live inode for each file of the snapshot that has several names.
    links: BTreeMap<u64, InodeNo>,
    /// Top-down.
    directories: Vec<Directory>,
    /// The sources that have inode flags, each with its path and its live inode.
    flagged: Vec<(Vec<u8>, Attr, InodeNo)>,
    /// The restored settings of buckets, each with its source.
    settings: Vec<(Target, Attr)>,
    roots: IdentityRoots<'c>,
    /// Shared with the files that are restored in parallel.
    originals: Arc<Originals>,
}

impl History<'_> {
    /// Restores `source`, a file or directory in a snapshot. `live`: what `target` is now.
    ///
    /// # Errors
    /// [`NEEDS_FORCE`](super::NEEDS_FORCE), and the session's. The outcome lists the paths that failed.
    pub async fn restore_snapshot(
        self,
        source: Attr,
        target: Target,
        live: Option<Attr>,
        options: impl Into<RestoreOptions>,
    ) -> FsResult<Restored> {
        self.restore_snapshot_path(source, &[], target, live, options.into()).await
    }

    /// The same for only one path below `source`. `path` has its names, each with its inode in the snapshot.
    /// Missing directories are recreated, and symlinks are not followed.
    ///
    /// # Errors
    /// As [`History::restore_snapshot`], and those of the directories on the path.
    pub async fn restore_snapshot_path(
        self,
        source: Attr,
        path: &[(Bytes, Attr)],
        target: Target,
        live: Option<Attr>,
        options: RestoreOptions,
    ) -> FsResult<Restored> {
        let mut restore = Restore {
            history: self,
            options,
            outcome: Restored::default(),
            progress: Progress::current(),
            links: BTreeMap::new(),
            directories: Vec::new(),
            flagged: Vec::new(),
            settings: Vec::new(),
            roots: IdentityRoots::new(self),
            originals: Arc::new(Originals::new(self, &source, options).await?),
        };

        let guards = restore.originals.guards_in(self, target.dir).await?;
        let mut top = Pair { target, source, live, guards };
        for (name, source) in path {
            let (dir, guards) = restore.pass(&top).await?;
            let target = Target::below(InodeNo(dir.ino), &top.target.path, name.clone());
            top = Pair { live: self.find(&target).await?, target, source: *source, guards };
        }

        if !options.force {
            self.refuse_losses(&top, options, &restore.originals).await?;
        }

        restore.progress.begin(None);
        let mut pending = vec![top];
        while let Some(pair) = pending.pop() {
            restore.progress.advance(1);
            let result = restore.restore(&pair, &mut pending).await;
            restore.outcome.record(&pair.target.path, result)?;
        }

        restore.finish().await?;
        self.client.sync().await.map(|()| restore.outcome)
    }

    async fn restore_file(
        self,
        pair: &Pair,
        options: RestoreOptions,
        originals: &Originals,
        turns: &Turns,
    ) -> FsResult<RestoredFile> {
        let plan = self.plan(pair, options, originals).await?;
        let is_narrowed = plan.as_ref().is_some_and(|plan| plan.is_narrowed);
        let Some(plan) = plan.filter(|plan| !plan.is_current) else {
            let ino = InodeNo(pair.live.unwrap_or_default().ino);
            return Ok(RestoredFile { ino, is_changed: false, is_narrowed, shortcoming: None });
        };

        let (ino, shortcoming) = self.clone_to(&plan.model, &pair.target, pair.live.is_some(), turns).await?;
        Ok(RestoredFile { ino, is_changed: true, is_narrowed, shortcoming })
    }

    /// Restores a further name of a file that is restored already.
    async fn restore_link(
        self,
        pair: &Pair,
        ino: InodeNo,
        options: RestoreOptions,
        originals: &Originals,
    ) -> FsResult<RestoredFile> {
        let mut file = RestoredFile { ino, is_changed: false, is_narrowed: false, shortcoming: None };
        if pair.live.is_some_and(|live| live.ino == ino.get()) {
            return Ok(file);
        }

        // The file that has this name now may be more closed than the one that had the first, and this name's
        // directory more open.
        let restored = self.client.getattr(ino).await?;
        let further = Pair {
            target: pair.target.clone(),
            source: restored,
            live: pair.live,
            guards: pair.guards.clone(),
        };
        let (model, is_narrowed) = self.choose_model(&further, options, &Originals::default()).await?;
        let closed = model.kept_behind(&pair.guards, &originals.places(self, &pair.source).await?);
        if is_narrowed || closed != model {
            file.shortcoming = self.apply(&closed, &restored).await?;
            file.is_narrowed = true;
        }

        self.link_to(ino, &pair.target, pair.live.is_some()).await?;
        Ok(RestoredFile { is_changed: true, ..file })
    }

    /// Gives a directory the quotas and other settings that its original had when it was removed.
    async fn restore_settings(self, dir: &Directory) -> FsResult<Option<Shortcoming>> {
        let source = dir.model.attr.ino;
        let query = TreeQuery { ino: InodeNo::ROOT.get(), source, ..TreeQuery::default() };
        if !self.ask(Topic::KeptSettings, query).await?.unwrap_or_default().has_settings {
            return Ok(None);
        }

        let copied = self.client.copy_settings(self.cred, InodeNo(source), InodeNo(dir.live.ino)).await;
        if if_permitted(copied)? { Ok(None) } else { Ok(Some(Shortcoming::Settings)) }
    }
}

struct RestoredFile {
    ino: InodeNo,
    is_changed: bool,
    is_narrowed: bool,
    shortcoming: Option<Shortcoming>,
}

impl Restore<'_> {
    /// Goes through a directory above the restored path. One that exists stays as it is. Returns it, and the guards
    /// of its names.
    async fn pass(&mut self, pair: &Pair) -> FsResult<(Attr, Guards)> {
        let history = self.history;
        let Pair { target, source, live, guards } = pair;
        let Some(live) = live else { return self.open_directory(pair).await };
        if !is_dir(live) {
            return Err(ErrorCode::ErrorNotDir.into());
        }

        let present = history.permissions(live).await?;
        let passed = (*live, guards.with(present.clone()));
        if is_same_inode(source, live) {
            return Ok(passed);
        }

        history.check_owner(source, live)?;
        let former = history.permissions(source).await?;
        if !self.options.reopen && present.mode_within(&former, &[SEARCH]) != live.mode {
            let text = "a directory that more users can enter has taken its name: \
                        close or rename that, or restore to another path";
            return Err(
                FsError::new(ErrorCode::ErrorExists, text).during(String::from_utf8_lossy(&target.path))
            );
        }

        self.pass_on_identities(pair, live, Origin::Found).await?;
        Ok(passed)
    }

    async fn pass_on_identities(&mut self, pair: &Pair, live: &Attr, origin: Origin) -> FsResult<()> {
        if self.options.is_copy || is_same_inode(&pair.source, live) {
            return Ok(());
        }
        self.roots.pass_on(&pair.source, live, origin, &pair.target.path, &mut self.outcome).await
    }

    /// Makes a directory ready for its entries, and creates it if it is missing. Returns as [`Self::pass`].
    async fn open_directory(&mut self, pair: &Pair) -> FsResult<(Attr, Guards)> {
        let history = self.history;
        let Pair { target, source, live, guards } = pair;
        let (model, is_narrowed) = history.choose_model(pair, self.options, &self.originals).await?;

        // Only its owner and root can give it the model's permissions.
        let permissions = match live {
            Some(live) if !history.cred.is_root() && live.uid != history.cred.uid => {
                history.permissions(live).await?
            }
            _ => model.permissions(),
        };
        let inside = guards.with(permissions);

        let dir = if let Some(live) = live {
            history.check_owner(source, live)?;
            self.pass_on_identities(pair, live, Origin::Found).await?;
            history.close_directory(&model, live).await?;
            *live
        } else {
            let new = history.create_directory(target, Some(&model.attr)).await?;
            self.pass_on_identities(pair, &new, Origin::Created).await?;
            new
        };

        // Another directory that keeps its files also keeps its attributes.
        let is_foreign = live.is_some_and(|live| !is_same_inode(source, &live));
        if !is_foreign || self.options.new_files == NewFiles::Remove {
            self.note_flags(pair, InodeNo(dir.ino));
            let path = target.path.clone();
            self.directories.push(Directory { path, model, live: dir, is_created: live.is_none() });
        }
        self.outcome.kept_closed += u64::from(is_narrowed);
        Ok((dir, inside))
    }

    /// Restores one name, and queues what is below it.
    async fn restore(&mut self, pair: &Pair, pending: &mut Vec<Pair>) -> FsResult<()> {
        let history = self.history;
        let Pair { target, source, guards, .. } = pair;
        let mut live = pair.live;
        if let Some(other_kind) = live.take_if(|live| is_dir(live) != is_dir(source)) {
            if self.options.new_files == NewFiles::Keep && is_dir(&other_kind) {
                return Err(ErrorCode::ErrorIsDir.into());
            }
            self.remove(target.clone(), other_kind, guards).await?;
        }
        let pair = &Pair { target: target.clone(), source: *source, live, guards: guards.clone() };

        // A block of public access has taken grants from the bucket, and its settings depend on its owner.
        if let Some(bucket) = live.filter(|live| is_dir(live) && is_same_inode(source, live))
            && history.client.lookup(history.cred, InodeNo(bucket.ino), S3_SETTINGS).await.is_ok()
        {
            let inside = guards.with(history.permissions(&bucket).await?);
            return self.restore_entries(source, &bucket, &target.path, &inside, pending).await;
        }

        if is_dir(source) {
            let (dir, inside) = self.open_directory(pair).await?;
            self.outcome.restored += u64::from(live.is_none());
            return self.restore_entries(source, &dir, &target.path, &inside, pending).await;
        }

        if !self.links.contains_key(&source.ino)
            && let Some(ino) = Box::pin(self.link_survivor(pair)).await?
        {
            self.note_file(
                pair,
                &RestoredFile { ino, is_changed: true, is_narrowed: false, shortcoming: None },
            );
            return Ok(());
        }

        let file = match self.links.get(&source.ino) {
            Some(ino) => history.restore_link(pair, *ino, self.options, &self.originals).await?,
            None => history.restore_file(pair, self.options, &self.originals, &Turns::default()).await?,
        };
        self.links.insert(source.ino, file.ino);
        self.note_file(pair, &file);
        Ok(())
    }

    /// Restores a name as a hard link of its original. None: it needs a clone, or nothing. A file that had one
    /// name, and has been renamed, does not get a second.
    async fn link_survivor(&mut self, pair: &Pair) -> FsResult<Option<InodeNo>> {
        let history = self.history;
        let options = self.options;
        let Pair { target, source, live, guards } = pair;
        let is_in_place = live.is_some_and(|live| is_same_inode(source, &live));
        if source.nlink <= 1 || is_in_place || options.is_copy {
            return Ok(None);
        }

        let originals = &*self.originals;
        let roots = self.roots.all(source.ino).await?;
        let survivors = Survivors { history, originals, roots };
        let names = [(target, guards.clone())];
        let Some(ino) = survivors.find(source, &names).await? else { return Ok(None) };

        let Some(plan) = history.plan(pair, options, originals).await? else { return Ok(None) };
        if plan.is_narrowed || !survivors.link(ino, target, live.is_some()).await? {
            return Ok(None);
        }
        Ok(Some(ino))
    }

    fn note_file(&mut self, pair: &Pair, file: &RestoredFile) {
        self.outcome.restored += u64::from(file.is_changed);
        self.outcome.kept_closed += u64::from(file.is_narrowed);
        self.outcome.note(&pair.target.path, file.shortcoming);
        self.note_flags(pair, file.ino);

        if pair.target.name == S3_SETTINGS && !self.options.is_copy {
            self.settings.push((pair.target.clone(), pair.source));
        }
    }

    fn note_flags(&mut self, pair: &Pair, ino: InodeNo) {
        if pair.source.flags != 0 {
            self.flagged.push((pair.target.path.clone(), pair.source, ino));
        }
    }

    /// Restores a directory's plain files in parallel, and queues the rest.
    async fn restore_entries(
        &mut self,
        source: &Attr,
        dir: &Attr,
        path: &[u8],
        guards: &Guards,
        pending: &mut Vec<Pair>,
    ) -> FsResult<()> {
        let Self { history, options, .. } = *self;
        let Comparison { pairs, surplus } =
            history.compare(source, dir, path, guards, options.new_files).await?;

        let needs_order = |pair: &Pair| {
            is_dir(&pair.source) || pair.source.nlink > 1 || pair.live.as_ref().is_some_and(is_dir)
        };

        // What is replaced may be the renamed original of a file that is restored later.
        if options.force {
            for live in pairs.iter().filter_map(|pair| pair.live).filter(|live| !is_dir(live)) {
                Arc::make_mut(&mut self.originals).remember(history, &live, guards).await?;
            }
        }

        for (target, attr) in surplus {
            let removed = self.remove_surplus(target.clone(), attr, guards, &pairs).await;
            self.outcome.record(&target.path, removed)?;
        }

        let (ordered, files): (Vec<_>, Vec<_>) = pairs.into_iter().partition(needs_order);
        pending.extend(ordered);

        let originals = &*Arc::clone(&self.originals);
        let turns = &Turns::default();
        let restore =
            |pair: Pair| async move { (history.restore_file(&pair, options, originals, turns).await, pair) };
        let mut results = futures::stream::iter(files).map(restore).buffer_unordered(PARALLEL);
        while let Some((result, pair)) = results.next().await {
            self.progress.advance(1);
            if let Some(file) = self.outcome.record(&pair.target.path, result)? {
                self.note_file(&pair, &file);
            }
        }
        Ok(())
    }

    /// Spares a renamed home whose name another directory has taken. That could not get its identities.
    async fn remove_surplus(
        &mut self,
        target: Target,
        attr: Attr,
        guards: &Guards,
        pairs: &[Pair],
    ) -> FsResult<()> {
        let is_displaced =
            |pair: &&Pair| is_same_inode(&pair.source, &attr) && pair.live.as_ref().is_some_and(is_dir);
        if is_dir(&attr)
            && let Some(pair) = pairs.iter().find(is_displaced)
            && self.roots.is_occupied(pair.source.ino, attr.ino).await?
        {
            let text = "identities are confined to it, and another directory has its former name: \
                        remove or rename that first";
            return Err(FsError::new(ErrorCode::ErrorExists, text));
        }
        self.remove(target, attr, guards).await
    }

    async fn remove(&mut self, target: Target, attr: Attr, guards: &Guards) -> FsResult<()> {
        let History { client, cred } = self.history;
        let mut pending = vec![(target, attr, guards.clone())];
        let mut directories = Vec::new();
        while let Some((target, attr, guards)) = pending.pop() {
            if self.options.force {
                Arc::make_mut(&mut self.originals).remember(self.history, &attr, &guards).await?;
            }

            if is_dir(&attr) {
                let inside = guards.with(self.history.permissions(&attr).await?);
                for (name, entry) in self.history.entries(&attr).await? {
                    pending.push((
                        Target::below(InodeNo(attr.ino), &target.path, name),
                        entry,
                        inside.clone(),
                    ));
                }
                directories.push(target);
            } else {
                client.unlink(cred, target.dir, &target.name).await?;
                self.outcome.removed += 1;
            }
        }

        for target in directories.iter().rev() {
            client.rmdir(cred, target.dir, &target.name).await?;
            self.outcome.removed += 1;
        }
        Ok(())
    }

    async fn finish(&mut self) -> FsResult<()> {
        let history = self.history;
        let outcome = &mut self.outcome;

        // A directory that was renamed since the snapshot may have been removed after its copy was created.
        if outcome.removed > 0 && !self.options.is_copy {
            let mut roots = IdentityRoots::new(history);
            for dir in self.directories.iter().filter(|dir| dir.is_created) {
                if !outcome.failures.iter().any(|(path, _)| *path == dir.path) {
                    roots.pass_on(&dir.model.attr, &dir.live, Origin::Filled, &dir.path, outcome).await?;
                }
            }
        }

        for (target, source) in &self.settings {
            if self.directories.iter().any(|dir| dir.is_created && dir.live.ino == target.dir.get()) {
                outcome.record(&target.path, history.renew_bucket_settings(target.dir, source).await)?;
            }
        }

        // A directory's mode may forbid changes, and each change sets its times.
        for dir in self.directories.iter().rev() {
            let applied = history.apply(&dir.model, &dir.live).await;
            let shortcoming = outcome.record(&dir.path, applied)?;
            outcome.note(&dir.path, shortcoming.flatten());
        }

        // After the files, so that a tree that was over its quota returns whole.
        for dir in &self.directories {
            if dir.is_created && !self.options.is_copy {
                let shortcoming = outcome.record(&dir.path, history.restore_settings(dir).await)?;
                outcome.note(&dir.path, shortcoming.flatten());
            }
        }

        for (path, source, ino) in &self.flagged {
            let shortcoming = outcome.record(path, history.clone_flags(source, *ino).await)?;
            outcome.note(path, shortcoming.flatten());
        }
        Ok(())
    }
}
