//! Checks the write-back of pages that have outlived their lease, as recovery checks buffered data.
//!
//! The kernel usually writes changed pages back before a lease can be lost. It does not if this process was stopped,
//! its machine was suspended, or the buffer was full.

use super::baselines::SentCommit;
use super::plan::{Baseline, Conflict};
use crate::data::DataResult;
use crate::data::write::outage::{Buffered, Pieces};
use crate::vfs::ClientState;
use bytes::Bytes;
use dfs_proto::v1::ErrorCode;
use dfs_proto::{FsError, InodeNo};
use parking_lot::{MappedMutexGuard, MutexGuard};
use std::sync::Arc;
use std::time::Duration;

/// How many bytes of conflicting pages go into one saved file.
const SAVED_BYTES_MAX: usize = 64 << 20;
const WRITE_BACK_POLL: Duration = Duration::from_millis(20);

/// A file with stale pages that is open for writing.
#[derive(Default)]
pub(super) struct StaleFile {
    baseline: Baseline,
    /// The pages that are not saved yet, their bytes, and their last conflict.
    refused: Pieces,
    refused_bytes: usize,
    conflict: Option<Conflict>,
}

impl ClientState {
    /// The first call records what the caches know of the file, and must precede news of others' changes.
    fn stale_file(&self, ino: InodeNo) -> Option<MappedMutexGuard<'_, StaleFile>> {
        let leases = self.session.leases();
        let version = leases.stale_version(ino).filter(|_| self.files.is_written(ino))?;
        let attr = self.cache.attr_up_to(ino, version);
        let (mut slices, window) = self.data.layout_up_to(ino, version).unwrap_or_default();
        if let Some(own) = self.recovery.baselines.lock().get(&ino) {
            slices.extend(own.slices.iter().chain(own.uncertain_slices()));
        }

        let files = self.recovery.stale_files.lock();
        // The invalidation may have ended meanwhile.
        leases.stale_version(ino)?;
        let baseline = Baseline { attr, slices, window, ..Baseline::default() };
        Some(MutexGuard::map(files, |files| {
            files.entry(ino).or_insert(StaleFile { baseline, ..StaleFile::default() })
        }))
    }

    /// See [`Self::stale_file`].
    pub(in crate::vfs) fn record_stale_baseline(&self, ino: InodeNo) {
        drop(self.stale_file(ino));
    }

    /// Stale pages may overwrite what this client itself commits.
    pub(in crate::vfs) fn record_own_commit(&self, commit: &SentCommit) {
        if let Some(mut file) = self.stale_file(commit.ino) {
            file.baseline.slices.extend(&commit.effect.slices);
        }
    }

    /// The kernel has dropped the pages of a lost lease. Some kernels write copies of them back afterwards.
    pub(in crate::vfs) async fn stale_pages_dropped(&self, ino: InodeNo) {
        if let Some(state) = self.files.state(ino) {
            while Arc::strong_count(&state.write_backs) > 1 {
                tokio::time::sleep(WRITE_BACK_POLL).await;
            }
        }

        let mut files = self.recovery.stale_files.lock();
        let file = if self.session.leases().stale_pages_dropped(ino) { files.remove(&ino) } else { None };
        drop(files);
        if let Some(StaleFile { refused, conflict: Some(conflict), .. }) = file {
            self.save_unbuffered(ino, &conflict.into(), refused);
        }
    }

    /// Collects conflicting pages, because the kernel may write them back one by one.
    fn refuse_pages(&self, ino: InodeNo, conflict: Conflict, mut pages: Pieces) {
        if let Some(mut file) = self.stale_file(ino) {
            file.refused_bytes += pages.iter().map(|(_, bytes)| bytes.len()).sum::<usize>();
            file.refused.append(&mut pages);
            file.conflict = Some(conflict);
            if file.refused_bytes < SAVED_BYTES_MAX {
                return;
            }

            file.refused_bytes = 0;
            pages = std::mem::take(&mut file.refused);
        }
        self.save_unbuffered(ino, &conflict.into(), pages);
    }

    /// Buffers a write-back that needs a check, or saves it as a conflict. False: try again.
    pub(in crate::vfs) async fn write_back_stale(
        &self,
        ino: InodeNo,
        offset: u64,
        data: &[u8],
    ) -> DataResult<bool> {
        let leases = self.session.leases();
        let Some((term, version)) = leases.term_to_check(ino).zip(leases.stale_version(ino)) else {
            return Ok(false);
        };
        let baseline = self.stale_file(ino).map(|file| file.baseline.clone()).unwrap_or_default();
        let now = self.attr_for_recovery(ino).await?;

        if baseline.is_current(version, &now) {
            leases.trust_pages(ino, term);
        } else {
            let pages =
                Buffered { pieces: vec![(offset, Bytes::copy_from_slice(data))], ..Buffered::default() };
            let layout = self.slices_under(ino, &pages).await?;
            if let Err(conflict) = baseline.merge(&pages, &now, &layout, self.master.now()) {
                self.refuse_pages(ino, conflict, pages.pieces);
                return Err(FsError::new(ErrorCode::ErrorIo, conflict.to_string()).into());
            }
        }

        let buffer = || self.data.try_write(ino, offset, data);
        let Some(attempt) = leases.keeping_checked(ino, Some(term), buffer) else { return Ok(false) };
        let Some(buffered) = attempt else {
            self.data.room().await?;
            return Ok(false);
        };
        buffered?;
        Ok(true)
    }
}
