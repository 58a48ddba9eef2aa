//! Uploads and downloads of local files, as `dfs put` and `dfs get` make them.

use crate::buffer::{bytes_of, text_of};
use crate::error::{os_error, with_errno};
use crate::process::Process;
use crate::session::umask;
use dfs_client::transfer::{Cause, Control, Destination, Download, Observer, Options, TransferError, Upload};
use dfs_client::{Attr, FileSystem};
use pyo3::prelude::*;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::watch;

const ONE_FILE: Options = Options { recursive: false, preserve: false, keep_existing: false };

#[derive(Default)]
struct Moved(AtomicU64);

impl Observer for Moved {
    fn add_bytes(&self, bytes: u64) {
        self.0.fetch_add(bytes, Ordering::Relaxed);
    }

    fn file_done(&self) {}

    /// Only the entries of a tree are reported here.
    fn failed(&self, _: TransferError) {}
}

pub fn upload(
    py: Python<'_>,
    fs: FileSystem,
    local: &Path,
    path: &Path,
    place: Destination,
) -> PyResult<u64> {
    let umask = umask()?;
    run(py, local, path, async |control| {
        Upload { fs, umask, options: ONE_FILE, control }.path(local, place).await
    })
}

pub fn download(py: Python<'_>, fs: FileSystem, path: &Path, attr: Attr, local: &Path) -> PyResult<u64> {
    run(py, path, path, async |control| {
        Download { fs, options: ONE_FILE, control }.path(bytes_of(path), &attr, local).await
    })
}

/// Returns the bytes that were moved. After an interrupt, the transfer first removes its partial file.
/// An error of the cluster names `remote`.
fn run(
    py: Python<'_>,
    source: &Path,
    remote: &Path,
    work: impl AsyncFnOnce(Control<'_>) -> Result<(), TransferError> + Send,
) -> PyResult<u64> {
    let moved = Moved::default();
    let (interrupt, stop) = watch::channel(false);
    let transfer = async || work(Control { observer: &moved, stop }).await;
    let stop_gracefully = || interrupt.send(true).is_ok();

    match Process::current(py)?.wait_stopping(py, transfer, stop_gracefully)? {
        Ok(()) => Ok(moved.0.into_inner()),
        Err(TransferError::Entry { cause: Cause::Cluster(error), .. }) => Err(os_error(py, &error, remote)),
        Err(TransferError::Entry { path, cause }) => Err(exception(py, &cause, Path::new(text_of(&path)))),
        Err(other) => Err(with_errno(py, libc::EIO, &other.to_string(), source)),
    }
}

fn exception(py: Python<'_>, cause: &Cause, path: &Path) -> PyErr {
    let errno = match cause {
        Cause::Local(error) if let Some(errno) = error.raw_os_error() => {
            return with_errno(py, errno, "", path);
        }
        Cause::NotRecursive => libc::EISDIR,
        Cause::NotFile(_) | Cause::Special | Cause::Overlap => libc::EINVAL,
        _ => libc::EIO,
    };
    with_errno(py, errno, &cause.to_string(), path)
}
