//! Parallel transfers between the cluster and local files or pipes. A file gets its name only when it is whole.

mod access;
mod bucket;
mod download;
mod error;
pub mod overlap;
pub mod ranges;
mod recheck;
mod source;
mod upload;

pub use access::Access;
pub use bucket::{is_bucket, is_bucket_default};
pub use download::Download;
pub use error::{Cause, TransferError};
pub use upload::{Destination, Upload, fill};

use crate::FileSystem;
use dfs_proto::limits::XATTR_VALUE_MAX;
use error::{About, Result, failed};
use futures::StreamExt;
use overlap::{ClusterOperand, LocalOperand, Symlink};
use rustix::io::Errno;
use std::fs::Metadata;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use tokio::sync::{mpsc, watch};

/// How much is read or written in one step, in bytes.
pub const STEP: usize = 1 << 20;
/// How many files are moved at a time.
const FILES_AT_ONCE: usize = 16;
/// How many files may wait for their turn.
const FILES_WAITING: usize = 256;

/// The options of a transfer.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Whole trees.
    pub recursive: bool,
    /// Modes and modification times stay what they are.
    pub preserve: bool,
    /// What is there stays.
    pub keep_existing: bool,
}

/// Learns how a transfer goes.
pub trait Observer: Sync {
    /// Bytes have been moved.
    fn add_bytes(&self, bytes: u64);
    /// A file is complete.
    fn file_done(&self);
    /// An entry of a tree has failed. The others continue.
    fn failed(&self, error: TransferError);
}

/// How a caller follows and stops a transfer.
pub struct Control<'o> {
    /// Gets the progress.
    pub observer: &'o dyn Observer,
    /// Once it is true, the transfer removes its partial files and ends.
    pub stop: watch::Receiver<bool>,
}

impl Control<'_> {
    fn is_stopped(&self) -> bool {
        *self.stop.borrow()
    }

    async fn unless_interrupted<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let mut stop = self.stop.clone();
        let stopped = async move { stop.wait_for(|stopped| *stopped).await.is_ok() };
        tokio::select! {
            biased;
            true = stopped => Err(TransferError::Interrupted),
            result = work => result,
        }
    }

    /// An interrupt is reported once, at the end.
    fn record(&self, result: Result) {
        match result {
            Ok(()) | Err(TransferError::Interrupted) => {}
            Err(error) => self.observer.failed(error),
        }
    }

    /// Moves a tree: `walk` finds what is in it and sends it; several at a time are moved by `work`.
    async fn tree<J, W: Future<Output = Result>, M: Future<Output = Result>>(
        &self,
        walk: impl FnOnce(mpsc::Sender<J>) -> W,
        work: impl Fn(J) -> M,
    ) -> Result {
        let (sender, receiver) = mpsc::channel(FILES_WAITING);
        let jobs = tokio_stream::wrappers::ReceiverStream::new(receiver);
        let work = &work;
        let moving = jobs.for_each_concurrent(FILES_AT_ONCE, |job| async move {
            if !self.is_stopped() {
                self.record(work(job).await);
            }
        });

        let (walked, ()) = tokio::join!(walk(sender), moving);
        walked?;
        if self.is_stopped() { Err(TransferError::Interrupted) } else { Ok(()) }
    }
}

/// A name for what is not whole yet, next to where it will be.
#[must_use]
pub fn temporary_name(name: &[u8], random: u64) -> Vec<u8> {
    let kept = &name[..name.len().min(200)];
    [b".", kept, format!(".{random:016x}.part").as_bytes()].concat()
}

/// Fails if a local path is, through a mount, what it is copied from or to, or is above or below that.
pub async fn refuse_overlap(fs: &FileSystem, local: &Path, in_cluster: ClusterOperand) -> Result {
    let operand = LocalOperand { path: local.to_owned(), symlink: Symlink::Followed, excludes: None };
    match Box::pin(overlap::find(fs, &[operand], &[in_cluster])).await.about(bytes_of(local))? {
        Some(_) => Err(failed(bytes_of(local), Cause::Overlap)),
        None => Ok(()),
    }
}

/// Who may use a local file, whose access ACL `get_acl` reads.
fn local_access(
    meta: &Metadata,
    get_acl: impl FnOnce(&mut [u8]) -> rustix::io::Result<usize>,
) -> std::io::Result<Access> {
    let mut value = vec![0; XATTR_VALUE_MAX];
    let acl = match get_acl(&mut value) {
        Ok(length) => Some(value[..length].to_vec()),
        Err(Errno::NODATA | Errno::OPNOTSUPP) => None,
        Err(error) => return Err(error.into()),
    };
    Ok(Access { uid: meta.uid(), gid: meta.gid(), mode: meta.mode() & 0o777, acl })
}

fn bytes_of(local: &Path) -> &[u8] {
    local.as_os_str().as_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn temporary_names_are_hidden_and_never_too_long() {
        assert_eq!(temporary_name(b"a", 255), b".a.00000000000000ff.part");
        assert!(temporary_name(&[b'x'; 255], u64::MAX).len() <= dfs_proto::limits::NAME_MAX);
    }
}
