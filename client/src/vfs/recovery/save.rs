//! Saves conflicting data as a file in `.dfs-conflicts-UID`, a directory that only that user can enter.
//!
//! The directory lies in the mount's root. If the client may not create it there, it lies in the topmost
//! directory on the file's path that allows it. The file's own directory, which a program may scan, is thus
//! the last choice.

use super::plan::span;
use crate::data::write::outage::{OutageHooks, Pieces};
use crate::session::FailedOp;
use crate::vfs::task_tracker::Background;
use crate::vfs::{Client, ClientState, OpenFile, OpenFlags, Privileges, own_cred};
use bytes::Bytes;
use dfs_proto::limits::DEPTH_MAX;
use dfs_proto::v1::{self, Attr, Cred, ErrorCode, Kind, mutation};
use dfs_proto::{FsError, FsResult, InodeNo};
use dfs_telemetry::Counter;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};

/// How much of the file's name goes into the copy's, which has a suffix.
const NAME_PART_MAX: usize = 180;
/// How many ranges the log lists.
const RANGES_MAX: usize = 16;
const SAVES_AT_ONCE: usize = 16;
/// The pause after no directory has accepted a copy.
const SAVE_PAUSE: Duration = Duration::from_secs(5);
/// How long a failed fsync or close waits for the copy, so that the program can find it.
const REPORT_WAIT: Duration = Duration::from_secs(2);

/// The saves in progress.
pub(in crate::vfs) struct Saves {
    pub tasks: Background,
    pub conflicts: Counter,
    pub saved: Counter,
    slots: Semaphore,
    next_id: AtomicU64,
    /// The path and the bytes in memory of each unfinished save.
    pending: Mutex<BTreeMap<u64, (String, u64)>>,
}

impl Default for Saves {
    fn default() -> Self {
        Self {
            tasks: Background::default(),
            conflicts: Counter::new(),
            saved: Counter::new(),
            slots: Semaphore::new(SAVES_AT_ONCE),
            next_id: AtomicU64::new(1),
            pending: Mutex::default(),
        }
    }
}

impl Saves {
    pub(super) fn pending(&self) -> MutexGuard<'_, BTreeMap<u64, (String, u64)>> {
        self.pending.lock()
    }

    /// Fails while conflicting data is only in memory.
    pub async fn check_finished(&self) -> FsResult<()> {
        self.wait_briefly().await;
        match self.pending().values().next() {
            Some((path, _)) => {
                Err(FsError::new(ErrorCode::ErrorIo, format!("conflicting data of {path} is not saved yet")))
            }
            None => Ok(()),
        }
    }

    pub async fn wait_briefly(&self) {
        let _in_time = tokio::time::timeout(REPORT_WAIT, self.tasks.idle()).await;
    }
}

/// A file with conflicting data.
pub(super) struct Origin {
    pub path: String,
    pub name: Bytes,
    pub owner: Cred,
    /// Where the conflict directory may lie, the best place first.
    pub places: Vec<InodeNo>,
    pub cause: FsError,
}

impl Origin {
    fn log_saved(&self, content: &Content, copy: &str) {
        let Self { path, cause, .. } = self;
        tracing::error!(path, copy, ranges = content.ranges(), %cause, "conflicting data was saved");
    }
}

pub(super) enum Content {
    Buffered(Pieces),
    /// A whole file, which did not get its new name.
    Committed(Arc<OpenFile>, u64),
}

impl Content {
    fn memory(&self) -> u64 {
        match self {
            Self::Buffered(pieces) => pieces.iter().map(|(_, bytes)| bytes.len() as u64).sum(),
            Self::Committed(..) => 0,
        }
    }

    fn ranges(&self) -> String {
        let pieces = match self {
            Self::Buffered(pieces) => pieces,
            Self::Committed(_, size) => return format!("0..{size}"),
        };
        let mut runs = pieces.chunk_by(|before, piece| span(before).end == piece.0);
        let describe = |run: &[(u64, Bytes)]| format!("{}..{}", run[0].0, span(&run[run.len() - 1]).end);
        let mut ranges: Vec<String> = runs.by_ref().take(RANGES_MAX).map(describe).collect();
        ranges.extend(runs.next().map(|_| "and more".to_owned()));
        ranges.join(" ")
    }
}

impl OutageHooks for ClientState {
    fn is_cut_off(&self) -> bool {
        self.config.operation_timeout.is_some_and(|timeout| self.session.is_silent_for(timeout))
    }

    fn begin_save(&self, ino: InodeNo, cause: &FsError) -> oneshot::Sender<Pieces> {
        let (sender, receiver) = oneshot::channel::<Pieces>();
        let Some(inner) = self.recovery.client.upgrade() else { return sender };
        let origin = self.origin_of(ino, cause);
        let entry = self.journal().and_then(|journal| journal.detach(ino));

        // Not in the caller: creating the copy waits for operations that wait for the conflicting data.
        self.recovery.saves.tasks.spawn(async move {
            let client = Client { inner };
            if let Some(pieces) = receiver.await.ok().filter(|pieces| !pieces.is_empty()) {
                client.save(&origin, &Content::Buffered(pieces)).await;
            }

            if let Some((journal, entry)) = client.inner.journal().zip(entry) {
                journal.finish(entry);
            }
        });
        sender
    }
}

impl ClientState {
    pub(super) fn save_pieces(&self, ino: InodeNo, cause: &FsError, pieces: Pieces) {
        // The receiver is gone only while the client shuts down.
        let _gone = self.begin_save(ino, cause).send(pieces);
    }

    /// The same for data that was refused before it was buffered, and that the journal therefore lacks.
    pub(super) fn save_unbuffered(&self, ino: InodeNo, cause: &FsError, pieces: Pieces) {
        let Some(inner) = self.recovery.client.upgrade().filter(|_| !pieces.is_empty()) else { return };
        let origin = self.origin_of(ino, cause);
        self.recovery
            .saves
            .tasks
            .spawn(async move { Client { inner }.save(&origin, &Content::Buffered(pieces)).await });
    }

    /// Saves the data that depends on a refused operation, unless it was refused for lack of space. Call this
    /// before the caches forget the operation.
    pub(in crate::vfs) fn save_refused(&self, FailedOp { change, made, error, .. }: &FailedOp) {
        if matches!(error.code, ErrorCode::ErrorNoSpace | ErrorCode::ErrorQuota) {
            return;
        }

        let ino = InodeNo(made.ino);
        match change {
            mutation::Op::Create(create) => {
                self.recovery.paths.refused().put(ino, (InodeNo(create.parent), create.name.clone()));
                if self.data.dirty(ino).is_some() {
                    let text = format!("the file could not be created: {error}");
                    self.data.reject(ino, &FsError::new(ErrorCode::ErrorIo, text));
                }
            }
            // The operation failed because its data did, and that data is already saved.
            _ if error.code == ErrorCode::ErrorIo => {}
            mutation::Op::Rename(rename) => {
                self.save_file(ino, Some((InodeNo(rename.parent), rename.name.clone())), error);
            }
            mutation::Op::Link(link) => self.save_file(InodeNo(link.ino), None, error),
            _ => {}
        }
    }

    /// Copies a file that did not get its new name. The program regards its old name as free.
    fn save_file(&self, ino: InodeNo, old_name: Option<(InodeNo, Bytes)>, error: &FsError) {
        let Some(inner) = self.recovery.client.upgrade() else { return };
        let origin = self.origin_of(ino, &error.clone().during("the file did not get this name"));
        self.recovery.saves.tasks.spawn(async move {
            let client = Client { inner };
            if let Err(error) = client.save_committed(ino, old_name, &origin).await {
                tracing::warn!(path = origin.path, %error, "cannot copy a file that did not get its name");
            }
        });
    }

    /// Whether a directory, or one above it, may keep this user out. An unknown one may.
    fn may_hide(&self, home: InodeNo, uid: u32) -> bool {
        let is_top = |dir: &Attr| [self.recovery.paths.root(), InodeNo::ROOT].contains(&InodeNo(dir.ino));
        let lets_in = |dir: &Attr| dir.uid == uid || (!dir.has_acl && dir.mode & 0o011 == 0o011);
        let above = |dir: &Attr| self.cache.last_attr(InodeNo(dir.parent));

        // Stale attributes can form a cycle.
        let dirs = std::iter::successors(self.cache.last_attr(home), above).take(DEPTH_MAX as usize);
        !dirs.take_while(lets_in).any(|dir| is_top(&dir))
    }

    fn origin_of(&self, ino: InodeNo, cause: &FsError) -> Origin {
        let entries = self.entries_to(ino);
        let name = entries.last().map_or_else(|| format!("inode-{ino}").into(), |(_, name)| name.clone());
        let mut places = vec![self.recovery.paths.root()];
        places.extend(entries.iter().map(|(dir, _)| *dir));
        places.dedup();
        let owner = self.data_owner(ino, entries.last().map(|(dir, _)| *dir));
        Origin { path: self.path_of(ino), name, owner, places, cause: cause.clone() }
    }

    /// Who gets a file's saved data. `home`: its directory, if the caller knows it.
    pub(super) fn data_owner(&self, ino: InodeNo, home: Option<InodeNo>) -> Cred {
        let before_loss = self.recovery.baselines.lock().get(&ino).and_then(|baseline| baseline.attr);
        let file = before_loss.or_else(|| self.cache.last_attr(ino));
        let writer = self.session.writer_of(ino).map(|writer| self.taken_for(&writer));
        let has_root = self.taken_for(&own_cred()).is_root();
        let is_hidden = || {
            let home = home.or_else(|| self.cache.last_name(ino).map(|(dir, _)| dir));
            file.zip(home).is_some_and(|(file, home)| self.may_hide(home, file.uid))
        };
        let prefers_root = has_root && (writer.is_some() || is_hidden());
        let has_several_writers = self.session.has_several_writers(ino);
        self.taken_for(&recipient(file.as_ref(), writer, has_several_writers, prefers_root))
    }
}

fn may_read(file: &Attr, user: &Cred) -> bool {
    user.uid == file.uid || dfs_proto::posix::permissions::Permissions::from(*file).lets_read(user)
}

/// The writer, if that user may read the file; otherwise root or the file's owner.
fn recipient(
    file: Option<&Attr>,
    writer: Option<Cred>,
    has_several_writers: bool,
    prefers_root: bool,
) -> Cred {
    let may_see_data =
        |writer: &Cred| !has_several_writers || file.is_some_and(|file| may_read(file, writer));
    let writer = writer.filter(may_see_data);

    let Some(file) = file else { return writer.unwrap_or_default() };
    match writer {
        Some(writer) if may_read(file, &writer) => writer,
        _ if prefers_root => own_cred(),
        // Squashed, root is `nobody`, a user that many share.
        Some(writer) if file.uid == 0 => writer,
        _ => Cred { uid: file.uid, gid: file.gid, groups: Vec::new() },
    }
}

impl Client {
    async fn save_committed(
        &self,
        ino: InodeNo,
        old_name: Option<(InodeNo, Bytes)>,
        origin: &Origin,
    ) -> FsResult<()> {
        let Some((file, size)) = self.open_committed(ino, old_name, &origin.owner).await? else {
            return Ok(());
        };
        self.save(origin, &Content::Committed(Arc::clone(&file), size)).await;
        self.release(file).await
    }

    /// Opens a file that did not get its new name, and returns its size. None: it needs no copy.
    pub(super) async fn open_committed(
        &self,
        ino: InodeNo,
        old_name: Option<(InodeNo, Bytes)>,
        owner: &Cred,
    ) -> FsResult<Option<(Arc<OpenFile>, u64)>> {
        let inner = &self.inner;
        let attr = match &old_name {
            Some((dir, name)) => inner.retry(|| inner.lookup_at_master(owner, *dir, name)).await?,
            None => inner.retry(|| inner.fetch_attr(ino)).await?,
        };
        // A file that another client has moved or replaced is that client's concern.
        if attr.ino != ino.get() || attr.kind() != Kind::File || attr.size == 0 {
            return Ok(None);
        }

        let flags = OpenFlags { read: true, ..OpenFlags::default() };
        let file = inner.retry(|| self.open_classified(owner, ino, flags)).await?;
        Ok(Some((file, attr.size)))
    }

    /// One attempt to save conflicting data. It logs the result.
    pub(super) async fn save_once(&self, origin: &Origin, content: &Content) -> FsResult<()> {
        let Origin { path, cause, owner, .. } = origin;
        let saved = self.save_anywhere(origin, content).await;
        if let Err(error) = &saved {
            tracing::error!(path, uid = owner.uid, %cause, %error, "conflicting data cannot be saved yet");
        }
        saved.map(|copy| origin.log_saved(content, &copy))
    }

    /// Saves and reports conflicting data. While no directory accepts it, it stays in memory, up to
    /// `write_memory`.
    async fn save(&self, origin: &Origin, content: &Content) {
        let Origin { path, cause, .. } = origin;
        let saves = &self.inner.recovery.saves;
        let id = saves.next_id.fetch_add(1, Ordering::Relaxed);
        saves.conflicts.add(1);
        saves.pending().insert(id, (path.clone(), content.memory()));

        let may_wait = || {
            let memory: u64 = saves.pending().values().map(|(_, bytes)| bytes).sum();
            memory <= self.inner.config.write_memory && self.inner.session.fatal_error().is_none()
        };
        let mut saved = self.save_once(origin, content).await;
        while saved.is_err() && may_wait() {
            tokio::time::sleep(SAVE_PAUSE).await;
            saved = self.save_anywhere(origin, content).await.map(|copy| origin.log_saved(content, &copy));
        }

        saves.pending().remove(&id);
        match saved {
            Ok(()) => saves.saved.add(1),
            Err(error) => {
                tracing::error!(path, %cause, %error, "conflicting data could not be saved and is lost");
            }
        }
    }

    /// Returns the path of the copy.
    async fn save_anywhere(&self, origin: &Origin, content: &Content) -> FsResult<String> {
        let _slot = self.inner.recovery.saves.slots.acquire().await;
        let mut saved = Err(ErrorCode::ErrorNotFound.into());
        for place in &origin.places {
            saved = self.save_in(*place, origin, content).await;
            if saved.is_ok() {
                break;
            }
        }
        saved
    }

    async fn save_in(&self, place: InodeNo, origin: &Origin, content: &Content) -> FsResult<String> {
        let inner = &self.inner;
        let dir = inner.retry(|| self.conflict_dir(place, &origin.owner)).await?;
        let (name, copy) = inner.retry(|| self.create_copy(dir, origin)).await?;

        let filled = self.fill(&copy, &origin.owner, content).await;
        self.release(copy).await?;
        if filled.is_err() {
            self.unlink(&origin.owner, dir, &name).await?;
        }
        filled?;

        let place = inner.path_of(place);
        let name = String::from_utf8_lossy(&name);
        Ok(format!("{}/{}/{name}", place.trim_end_matches('/'), conflict_dir_name(&origin.owner)))
    }

    /// Finds or creates a user's conflict directory in `place`.
    async fn conflict_dir(&self, place: InodeNo, owner: &Cred) -> FsResult<InodeNo> {
        let has_root = self.inner.taken_for(&own_cred()).is_root();
        let creator = if has_root { own_cred() } else { owner.clone() };
        let name = Bytes::from(conflict_dir_name(owner));

        // Not `create`, which would take a deferred error of `place` away from the programs.
        let dir = match self.create_sync(&creator, private_inode(place, name.clone(), Kind::Dir)).await {
            Ok(created) => created.attr,
            Err(error) => self.lookup(&creator, place, &name).await.map_err(|_| error)?,
        };

        let is_new = has_root && is_private_dir(&dir, 0) && dir.size == 0;
        if is_new && !owner.is_root() {
            let chown = v1::SetAttr {
                ino: dir.ino,
                uid: Some(owner.uid),
                gid: Some(owner.gid),
                ..v1::SetAttr::default()
            };
            self.setattr(&creator, chown).await?;
        } else if !is_private_dir(&dir, owner.uid) {
            return Err(FsError::new(
                ErrorCode::ErrorAccess,
                "the conflict directory is not private to its user",
            ));
        }
        Ok(InodeNo(dir.ino))
    }

    async fn create_copy(&self, dir: InodeNo, origin: &Origin) -> FsResult<(Bytes, Arc<OpenFile>)> {
        let number = self.inner.recovery.saves.next_id.fetch_add(1, Ordering::Relaxed);
        let suffix = format!(".{}-{}-{number}", self.inner.master.now().seconds, self.session());
        let stem = &origin.name[..origin.name.len().min(NAME_PART_MAX)];
        let name = Bytes::from([stem, suffix.as_bytes()].concat());

        let flags = OpenFlags { write: true, ..OpenFlags::default() };
        let (_, copy) =
            self.create_open(&origin.owner, private_inode(dir, name.clone(), Kind::File), flags).await?;
        Ok((name, copy))
    }

    async fn fill(&self, copy: &OpenFile, owner: &Cred, content: &Content) -> FsResult<()> {
        let inner = &self.inner;
        match content {
            Content::Buffered(pieces) => {
                for (offset, bytes) in pieces {
                    inner.retry(|| self.write_classified(copy, *offset, bytes, &Privileges::Keep)).await?;
                }
            }
            Content::Committed(file, size) => {
                let mut done = 0;
                while done < *size {
                    match inner
                        .retry(|| self.copy_range_classified(owner, file, done, copy, done, size - done))
                        .await?
                    {
                        0 => break,
                        copied => done += copied,
                    }
                }
            }
        }

        inner.retry(|| self.fsync_classified(copy.ino)).await
    }
}

fn conflict_dir_name(owner: &Cred) -> String {
    format!(".dfs-conflicts-{}", owner.uid)
}

fn private_inode(parent: InodeNo, name: Bytes, kind: Kind) -> v1::Create {
    let mode = if kind == Kind::Dir { 0o700 } else { 0o600 };
    v1::Create {
        parent: parent.get(),
        name,
        kind: kind.into(),
        mode,
        exclusive: true,
        ..v1::Create::default()
    }
}

/// Another user may have taken the name in a shared directory.
fn is_private_dir(attr: &Attr, uid: u32) -> bool {
    attr.kind() == Kind::Dir && attr.uid == uid && attr.mode & 0o777 == 0o700
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_writer_who_may_not_read_the_file_gets_no_other_writers_data() {
        let write_only = Attr { kind: Kind::File.into(), mode: 0o622, ..Attr::default() };
        let readable = Attr { mode: 0o666, ..write_only };
        let uids = |has_several_writers| {
            let writer = Cred { uid: 8, gid: 8, groups: Vec::new() };
            let files = [Some(&write_only), None, Some(&readable)];
            files.map(|file| recipient(file, Some(writer.clone()), has_several_writers, false).uid)
        };
        assert_eq!(uids(false), [8, 8, 8]);
        assert_eq!(uids(true), [0, 0, 8]);
    }

    #[test]
    fn a_copy_goes_to_a_user_who_could_read_the_file() {
        let uid_for = |mode, writer: Option<u32>, prefers_root| {
            let file = Attr { kind: Kind::File.into(), uid: 7, gid: 7, mode, ..Attr::default() };
            recipient(
                Some(&file),
                writer.map(|uid| Cred { uid, gid: uid, groups: Vec::new() }),
                false,
                prefers_root,
            )
            .uid
        };
        assert_eq!([0, 7, 8].map(|writer| uid_for(0o666, Some(writer), true)), [0, 7, 8]);
        assert_eq!([Some(8), None].map(|writer| uid_for(0o622, writer, true)), [0, 0]);
        assert_eq!([Some(8), None].map(|writer| uid_for(0o622, writer, false)), [7, 7]);
    }
}
