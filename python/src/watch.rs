//! The changes below a directory.

use crate::buffer::text_of;
use crate::error::{OrRaise, with_errno};
use crate::info::seconds;
use crate::process::{Owned, Process, lock};
use pyo3::prelude::*;
use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::Mutex as AsyncMutex;

/// The fields of `dfs.Change`.
type Change = (&'static str, OsString, Option<OsString>, bool, f64, String);

#[pyclass(frozen, module = "dfs._native")]
pub struct Watch {
    path: PathBuf,
    stream: Owned<AsyncMutex<dfs_client::Watch>>,
    /// As of the last call. Locked only with the GIL.
    position: Mutex<String>,
}

impl Watch {
    pub fn wrap(path: PathBuf, watch: dfs_client::Watch) -> Self {
        let position = Mutex::new(watch.position().to_string());
        Self { path, stream: Owned::new(AsyncMutex::new(watch)), position }
    }
}

#[pymethods]
impl Watch {
    fn position(&self) -> String {
        lock(&self.position).clone()
    }

    /// None: there was no change within the timeout.
    fn next(&self, py: Python<'_>, timeout: Option<Duration>) -> PyResult<Option<Change>> {
        let Some(stream) = self.stream.get() else {
            return Err(with_errno(py, libc::EBADF, "the watch belongs to the parent process", &self.path));
        };

        let (next, position) = Process::current(py)?.wait(py, async || {
            let mut watch = stream.lock().await;
            let next = tokio::time::timeout(timeout.unwrap_or(Duration::MAX), watch.next()).await;
            (next.ok(), watch.position())
        })?;
        *lock(&self.position) = position.to_string();

        let Some(change) = next.transpose().or_raise(py, &self.path)? else { return Ok(None) };
        let path = text_of(&change.path).to_owned();
        let new_path = change.new_path.map(|path| text_of(&path).to_owned());
        let time = seconds(Some(change.time));
        Ok(Some((change.kind.name(), path, new_path, change.is_dir, time, change.position.to_string())))
    }
}
