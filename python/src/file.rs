//! Open files. They have no position, which `dfs/files.py` keeps.

use crate::buffer::{bytes_of, readable, writable};
use crate::error::{OrRaise, with_errno};
use crate::process::{Owned, Process, lock};
use crate::session::call;
use dfs_client::discovery::Choices;
use dfs_client::{Attr, ErrorCode, FileSystem, FsResult, InodeNo, OpenOptions};
use pyo3::buffer::PyBuffer;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

/// How a file is opened.
#[derive(Clone, Copy, FromPyObject)]
pub struct Mode {
    reads: bool,
    writes: bool,
    appends: bool,
    pub creates: bool,
    truncates: bool,
    is_exclusive: bool,
    /// It has no name until it is committed.
    is_unseen: bool,
    permissions: u32,
}

impl Mode {
    pub async fn open(self, fs: &FileSystem, path: &[u8]) -> FsResult<dfs_client::File> {
        if self.is_unseen {
            return fs.create_unnamed(path, self.permissions).await;
        }

        let options = OpenOptions::new()
            .read(self.reads)
            .write(self.writes)
            .append(self.appends)
            .create(self.creates)
            .truncate(self.truncates)
            .create_new(self.is_exclusive)
            .mode(self.permissions);
        fs.open(path, options).await
    }
}

#[pyclass(frozen, module = "dfs._native")]
pub struct File {
    choices: Choices,
    path: PathBuf,
    mode: Mode,
    /// At the time of the open.
    attr: Attr,
    /// None: it is closed. Locked only with the GIL.
    open: Mutex<Option<Owned<Arc<dfs_client::File>>>>,
}

impl File {
    pub fn wrap(
        py: Python<'_>,
        choices: Choices,
        path: PathBuf,
        mode: Mode,
        file: dfs_client::File,
    ) -> PyResult<Self> {
        let attr = Process::current(py)?.wait(py, async || file.stat().await)?.or_raise(py, &path)?;
        Ok(Self { choices, path, mode, attr, open: Mutex::new(Some(Owned::new(Arc::new(file)))) })
    }

    /// A forked child opens a file for reading again, in its own session.
    fn handle(&self, py: Python<'_>) -> PyResult<Arc<dfs_client::File>> {
        let own = lock(&self.open).as_ref().map(|open| open.get().cloned());
        match own {
            Some(Some(file)) => return Ok(file),
            Some(None) if !self.mode.writes => {}
            _ => return Err(with_errno(py, libc::EBADF, "", &self.path)),
        }

        let file = Arc::new(call(py, &self.choices, &self.path, async |fs| {
            let inode = fs.inode_by_number(InodeNo(self.attr.ino)).await?;
            if inode.attr().generation != self.attr.generation {
                return Err(ErrorCode::ErrorStale.into());
            }
            inode.read().await
        })?);
        *lock(&self.open) = Some(Owned::new(Arc::clone(&file)));
        Ok(file)
    }

    fn run<T: Send>(
        &self,
        py: Python<'_>,
        work: impl AsyncFnOnce(&dfs_client::File) -> FsResult<T> + Send,
    ) -> PyResult<T> {
        let file = self.handle(py)?;
        Process::current(py)?.wait(py, async || work(&file).await)?.or_raise(py, &self.path)
    }
}

#[pymethods]
impl File {
    fn size(&self, py: Python<'_>) -> PyResult<u64> {
        self.run(py, async |file| Ok(file.stat().await?.size))
    }

    fn read_into(&self, py: Python<'_>, offset: u64, mut buffer: PyBuffer<u8>) -> PyResult<usize> {
        let buffer = writable(&mut buffer)?;
        self.run(py, async |file| file.read_into(offset, buffer).await)
    }

    fn read_to_end<'py>(&self, py: Python<'py>, offset: u64) -> PyResult<Bound<'py, PyBytes>> {
        let range = offset..self.size(py)?.max(offset);
        let file = self.handle(py)?;
        file.will_read(range.clone());
        read_bytes(py, &file, range)?.or_raise(py, &self.path)
    }

    /// Returns the offset after the data. A file that is open for appending ignores `offset`.
    fn write(&self, py: Python<'_>, offset: u64, buffer: PyBuffer<u8>) -> PyResult<u64> {
        let data = readable(&buffer)?;
        let start = self.run(py, async |file| {
            if self.mode.appends {
                return file.append(data).await;
            }
            file.write_at(offset, data).await.map(|()| offset)
        })?;
        Ok(start + data.len() as u64)
    }

    fn truncate(&self, py: Python<'_>, size: u64) -> PyResult<()> {
        self.run(py, async |file| file.set_len(size).await)
    }

    fn sync(&self, py: Python<'_>) -> PyResult<()> {
        self.run(py, async |file| file.sync().await)
    }

    /// Gives an unseen file its name.
    fn publish(&self, py: Python<'_>) -> PyResult<()> {
        self.run(py, async |file| file.publish(bytes_of(&self.path), !self.mode.is_exclusive).await)
    }

    /// Releases the file. With `syncs`, it first waits until the data is durable.
    fn close(&self, py: Python<'_>, syncs: bool) -> PyResult<()> {
        let open = lock(&self.open).take();
        let Some(file) = open.and_then(|open| open.get().cloned()) else { return Ok(()) };
        if !syncs {
            return Ok(());
        }

        let close = async move || match Arc::try_unwrap(file) {
            Ok(file) => file.close().await,
            // Another thread is using it, and releases it afterwards.
            Err(shared) => shared.sync().await,
        };
        Process::current(py)?.wait(py, close)?.or_raise(py, &self.path)
    }
}

/// Reads straight into a new `bytes`. The outer error is Python's own.
pub fn read_bytes<'py>(
    py: Python<'py>,
    file: &dfs_client::File,
    range: Range<u64>,
) -> PyResult<FsResult<Bound<'py, PyBytes>>> {
    let process = Process::current(py)?;
    let length = usize::try_from(range.end - range.start)?;
    let mut filled = Ok(0);
    let bytes = PyBytes::new_with(py, length, |buffer| {
        filled = process.wait(py, async || file.read_into(range.start, buffer).await)?;
        Ok(())
    })?;

    // The file may have been truncated meanwhile.
    Ok(filled
        .map(|filled| if filled == length { bytes } else { PyBytes::new(py, &bytes.as_bytes()[..filled]) }))
}
