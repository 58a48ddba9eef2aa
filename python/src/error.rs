//! Turns the library's errors into Python's.

use dfs_client::{FsError, FsResult};
use pyo3::exceptions::PyOSError;
use pyo3::prelude::*;
use std::path::Path;

/// The library's message adds only the path to these.
const SELF_EXPLANATORY: [i32; 5] = [libc::ENOENT, libc::EEXIST, libc::ENOTDIR, libc::EISDIR, libc::ELOOP];

pub fn os_error(py: Python<'_>, error: &FsError, path: &Path) -> PyErr {
    let errno = dfs_client::errno(error.code);
    let cause = if SELF_EXPLANATORY.contains(&errno) { "" } else { &error.message };
    with_errno(py, errno, cause, path)
}

/// `OSError` chooses its subclass by the errno.
pub fn with_errno(py: Python<'_>, errno: i32, cause: &str, path: &Path) -> PyErr {
    let name = || py.import("os")?.call_method1("strerror", (errno,))?.extract::<String>();
    let text = match name() {
        Ok(name) if cause.is_empty() => name,
        Ok(name) => format!("{name} ({cause})"),
        Err(exception) => return exception,
    };
    PyOSError::new_err((errno, text, path.as_os_str().to_owned()))
}

pub trait OrRaise<T> {
    fn or_raise(self, py: Python<'_>, path: &Path) -> PyResult<T>;
}

impl<T> OrRaise<T> for FsResult<T> {
    fn or_raise(self, py: Python<'_>, path: &Path) -> PyResult<T> {
        self.map_err(|error| os_error(py, &error, path))
    }
}
