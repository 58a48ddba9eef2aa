//! After a crash: opens the files again that have lost nothing, under the handles that the kernel has.

use super::plan::{lose, mark_losses};
use super::records::NAMES;
use crate::fuse::convert::open_flags;
use crate::fuse::ops::files::File;
use crate::fuse::state::MountState;
use crate::procfs;
use dfs_client::OpenFlags;
use dfs_proto::takeover::crash_record::Kind;
use dfs_proto::takeover::{CrashRecord, DirHandle};
use dfs_proto::v1::{Cred, ErrorCode, Failure};
use dfs_proto::{FsError, FsResult, InodeNo};
use futures::StreamExt;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const AT_ONCE: usize = 64;
const LOGGED_MAX: usize = 256;
const INVALIDATION_WAIT: Duration = Duration::from_secs(1);
const HANDLES: [Kind; 3] = [Kind::File, Kind::LostFile, Kind::Directory];

impl MountState {
    fn recorded(&self, kinds: &[Kind]) -> Vec<CrashRecord> {
        let Some(records) = self.crash.records() else { return Vec::new() };
        kinds.iter().flat_map(|kind| records.all(*kind)).collect()
    }

    /// No request may be read meanwhile. It can wait until the leases of the crashed process have ended.
    pub async fn reopen_after_crash(&self) -> FsResult<()> {
        self.inodes.expect_unknown();
        if let Some(mut records) = self.crash.records() {
            mark_losses(&mut records, self.inodes.root(), |thread| Some(procfs::process_of(thread)?.0));
        }

        let handles = self.recorded(&HANDLES);
        let next = handles.iter().map(|handle| handle.id).max().unwrap_or(0) + 1;
        handles.iter().for_each(|handle| self.inodes.adopt(InodeNo(handle.ino)));
        self.dirs.restore(
            self.recorded(&[Kind::Directory])
                .iter()
                .map(|dir| (dir.id, self.restore_dir(self.saved_dir(dir)))),
            next,
        );

        let reopen = async |saved: CrashRecord| (saved, self.reopen(&saved).await);
        let mut results =
            futures::stream::iter(self.recorded(&[Kind::File])).map(reopen).buffer_unordered(AT_ONCE);
        let mut files = Vec::new();
        while let Some((saved, result)) = results.next().await {
            match (result, self.crash.records()) {
                (Ok(file), _) => files.push((saved.id, file)),
                (Err(error), Some(mut records)) if !is_outage(&error) => {
                    lose(&mut records, saved, Kind::LostFile);
                }
                (Err(error), _) => return Err(error),
            }
        }

        let failed = self.recorded(&[Kind::LostFile]).len();
        tracing::warn!(continued = files.len(), failed, "recovering the open files of a crashed dfs-mount");
        let changed: Vec<_> = self
            .recorded(&[Kind::LostChange])
            .iter()
            .map(|change| change.ino)
            .filter(|ino| *ino != NAMES.get())
            .collect();
        if !changed.is_empty() {
            let inodes = &changed[..changed.len().min(LOGGED_MAX)];
            tracing::error!(
                count = changed.len(),
                ?inodes,
                "the crash may have lost unsynced changes: see `find -inum`"
            );
        }

        self.files.restore(files.into_iter(), next);
        Ok(())
    }

    /// The permission was checked at the first open, and outlasts a chmod.
    fn opener(&self, saved: &CrashRecord) -> Cred {
        let root = Cred::default();
        if self.client.taken_for(&root).is_root() {
            return root;
        }

        let rights = procfs::rights(saved.thread);
        let groups = if rights.ids == Some((saved.uid, saved.gid)) { rights.groups } else { Vec::new() };
        Cred { uid: saved.uid, gid: saved.gid, groups }
    }

    fn loss_of(&self, handle: &CrashRecord) -> Option<Failure> {
        let records = self.crash.records()?;
        let has_lost_names = records.of(Kind::LostChange, NAMES.get()).any(|loss| handle.id <= loss.id);
        let is_changed_dir = handle.kind() == Kind::Directory && records.has(Kind::LostChange, handle.ino);
        (has_lost_names || is_changed_dir).then(|| FsError::from(ErrorCode::ErrorIo).into())
    }

    fn saved_dir(&self, saved: &CrashRecord) -> DirHandle {
        DirHandle {
            handle: saved.id,
            ino: saved.ino,
            cred: Some(self.opener(saved)),
            noatime: saved.flags & libc::O_NOATIME != 0,
            fsync_error: self.loss_of(saved),
        }
    }

    async fn reopen(&self, saved: &CrashRecord) -> FsResult<File> {
        let flags = OpenFlags { truncate: false, ..open_flags(saved.flags) };
        let open = self.client.open(&self.opener(saved), InodeNo(saved.ino), flags).await?;
        open.errors().restore([None, self.loss_of(saved)]);

        let file = self.new_file(open, saved.flags, saved.is_direct, saved.thread);
        if file.writes_directly {
            file.refusal.assume_crashed();
        }
        Ok(file)
    }

    /// No lease covers the pages of the files that were open. Those of other files go with their next open.
    pub async fn invalidate_after_crash(self: &Arc<Self>) {
        let inodes: BTreeSet<_> = self.recorded(&HANDLES).iter().map(|handle| InodeNo(handle.ino)).collect();
        let fs = Arc::clone(self);
        let invalidation =
            self.runtime.spawn(futures::stream::iter(inodes).for_each_concurrent(AT_ONCE, move |ino| {
                let fs = Arc::clone(&fs);
                async move { fs.cache.invalidate_pages(ino).await }
            }));

        // A page can be locked for a request that has not been read yet.
        let _continues = tokio::time::timeout(INVALIDATION_WAIT, invalidation).await;
    }
}

fn is_outage(error: &FsError) -> bool {
    matches!(error.code, ErrorCode::ErrorTimedOut | ErrorCode::ErrorUnavailable)
}
