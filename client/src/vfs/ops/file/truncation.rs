//! Orders a truncation with this client's appends and reads.

use crate::vfs::open_files::FileState;
use std::sync::atomic::Ordering;
use tokio::sync::MutexGuard;

/// A truncation in progress. Appends wait for it, and reads that overlap it start again.
pub(in crate::vfs) struct Truncation<'f> {
    file: &'f FileState,
    _no_appends: MutexGuard<'f, ()>,
}

impl<'f> Truncation<'f> {
    pub async fn begin(file: &'f FileState) -> Self {
        let no_appends = file.append.lock().await;
        file.truncations.fetch_add(1, Ordering::SeqCst);
        Self { file, _no_appends: no_appends }
    }
}

impl Drop for Truncation<'_> {
    fn drop(&mut self) {
        self.file.truncations.fetch_add(1, Ordering::SeqCst);
    }
}
