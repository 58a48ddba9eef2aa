//! The calls by path. A `Client` holds only its settings, so it is as good in a forked child as in its parent.

use crate::buffer::{bytes_of, readable, text_of};
use crate::error::{OrRaise, os_error};
use crate::file::{File, Mode, read_bytes};
use crate::info::{info, seconds};
use crate::session::{call, change};
use crate::transfer;
use crate::watch::Watch;
use dfs_client::discovery::Choices;
use dfs_client::v1::tree_change::Op;
use dfs_client::v1::{CreateSnapshot, Kind, SetAttr};
use dfs_client::{Contents, ErrorCode, FileSystem, FsError, FsResult, Span};
use futures::{StreamExt, stream};
use pyo3::buffer::PyBuffer;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// How many files one call reads or writes at a time.
const AT_ONCE: usize = 32;

#[pyclass(frozen, module = "dfs._native")]
pub struct Client {
    choices: Choices,
    creates_parents: bool,
}

#[pymethods]
impl Client {
    #[new]
    fn new(
        masters: Option<String>,
        credential: Option<PathBuf>,
        config_file: Option<PathBuf>,
        timeout_s: Option<u64>,
        creates_parents: bool,
    ) -> Self {
        Self { choices: Choices { masters, credential, config_file, timeout_s }, creates_parents }
    }

    fn info<'py>(&self, py: Python<'py>, path: PathBuf) -> PyResult<Bound<'py, PyDict>> {
        info(py, &call(py, &self.choices, &path, async |fs| fs.describe(bytes_of(&path)).await)?)
    }

    fn is_link(&self, py: Python<'_>, path: PathBuf) -> PyResult<bool> {
        let attr = call(py, &self.choices, &path, async |fs| fs.stat_link(bytes_of(&path)).await)?;
        Ok(attr.kind() == Kind::Symlink)
    }

    fn entries<'py>(
        &self,
        py: Python<'py>,
        path: PathBuf,
        with_attrs: bool,
    ) -> PyResult<Vec<Bound<'py, PyDict>>> {
        let list = async |fs: &FileSystem| fs.describe_entries(bytes_of(&path), with_attrs).await;
        call(py, &self.choices, &path, list)?.iter().map(|entry| info(py, entry)).collect()
    }

    /// It runs on the caller's thread, which is faster than a task for one file.
    fn read_one<'py>(
        &self,
        py: Python<'py>,
        path: PathBuf,
        start: Option<i64>,
        end: Option<i64>,
    ) -> PyResult<Bound<'py, PyBytes>> {
        let read = async |fs: &FileSystem| fs.read_span(bytes_of(&path), Span { start, end }).await;
        into_bytes(py, Ok(call(py, &self.choices, &path, read)?))?.or_raise(py, &path)
    }

    /// Returns the bytes or the exception of each span.
    fn read<'py>(
        &self,
        py: Python<'py>,
        spans: Vec<(PathBuf, Option<i64>, Option<i64>)>,
    ) -> PyResult<Vec<Bound<'py, PyAny>>> {
        let Some((first, ..)) = spans.first() else { return Ok(Vec::new()) };
        let read = async |fs: &FileSystem| {
            let reads = spans.iter().map(|(path, start, end)| {
                read_span(fs.clone(), bytes_of(path).to_vec(), Span { start: *start, end: *end })
            });

            // In a task, the steps of a read need no hand-over between threads.
            let all = stream::iter(reads.collect::<Vec<_>>()).buffered(AT_ONCE).collect::<Vec<_>>();
            let task = AbortOnDrop(tokio::spawn(all));
            task.join().await
        };

        let mut results = Vec::new();
        for ((path, ..), contents) in spans.iter().zip(call(py, &self.choices, first, read)?) {
            results.push(match into_bytes(py, contents)? {
                Ok(bytes) => bytes.into_any(),
                Err(error) => os_error(py, &error, path).into_value(py).into_bound(py).into_any(),
            });
        }
        Ok(results)
    }

    /// Each file appears whole or not at all.
    fn write(&self, py: Python<'_>, files: Vec<(PathBuf, PyBuffer<u8>)>, replace: bool) -> PyResult<()> {
        let Some((first, _)) = files.first() else { return Ok(()) };
        let contents: Vec<_> = files.iter().map(|(_, buffer)| readable(buffer)).collect::<PyResult<_>>()?;

        let write = async |fs: &FileSystem| {
            let writes = files.iter().zip(contents).map(async |((path, _), data)| {
                let path = bytes_of(path);
                let file = self.create(fs, path, async || fs.create_unnamed(path, 0o666).await).await?;
                file.write_at(0, data).await?;
                file.publish(path, replace).await?;
                file.close().await
            });
            Ok(stream::iter(writes).buffered(AT_ONCE).collect::<Vec<_>>().await)
        };

        let results = change(py, &self.choices, first, write)?;
        files.iter().zip(results).try_for_each(|((path, _), result)| result.or_raise(py, path))
    }

    fn open(&self, py: Python<'_>, path: PathBuf, mode: Mode) -> PyResult<File> {
        let name = bytes_of(&path);
        let file = if mode.creates {
            change(py, &self.choices, &path, async |fs| {
                self.create(fs, name, async || mode.open(fs, name).await).await
            })?
        } else {
            call(py, &self.choices, &path, async |fs| mode.open(fs, name).await)?
        };
        File::wrap(py, self.choices.clone(), path, mode, file)
    }

    fn mkdir(&self, py: Python<'_>, path: PathBuf, mode: u32, parents: bool) -> PyResult<()> {
        let name = bytes_of(&path);
        change(py, &self.choices, &path, async |fs| {
            let mkdir = async || fs.mkdir(name, mode).await.map(drop);
            if parents { fs.creating_parents(name, mkdir).await } else { mkdir().await }
        })
    }

    fn ensure_dir(&self, py: Python<'_>, path: PathBuf, mode: u32) -> PyResult<()> {
        change(py, &self.choices, &path, async |fs| fs.create_dir_all(bytes_of(&path), mode).await)
    }

    /// Removes an empty directory, or with `is_dir` off anything else.
    fn remove(&self, py: Python<'_>, path: PathBuf, is_dir: bool) -> PyResult<()> {
        call(py, &self.choices, &path, async |fs| fs.remove_of_type(bytes_of(&path), is_dir).await)
    }

    fn remove_all(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        call(py, &self.choices, &path, async |fs| fs.remove_all(bytes_of(&path)).await)
    }

    fn rename(&self, py: Python<'_>, source: PathBuf, target: PathBuf) -> PyResult<()> {
        let from = bytes_of(&source);
        let to = bytes_of(&target);
        change(py, &self.choices, &source, async |fs| {
            fs.stat_link(from).await?;
            self.create(fs, to, async || fs.rename(from, to).await).await
        })
    }

    /// For a directory it creates an empty one, as fsspec expects.
    fn copy(&self, py: Python<'_>, source: PathBuf, target: PathBuf) -> PyResult<()> {
        let from = bytes_of(&source);
        let to = bytes_of(&target);
        let original = call(py, &self.choices, &source, async |fs| fs.inode(from).await)?;

        change(py, &self.choices, &target, async |fs| {
            if original.is_dir() {
                return fs.create_dir_all(to, original.mode_without_acl().await? | 0o700).await;
            }
            self.create(fs, to, async || fs.copy_file(from, to).await).await
        })
    }

    fn upload(&self, py: Python<'_>, local: PathBuf, path: PathBuf) -> PyResult<u64> {
        let name = bytes_of(&path);
        let (fs, place) = change(py, &self.choices, &path, async |fs| {
            Ok((fs.clone(), self.create(fs, name, async || fs.destination(name).await).await?))
        })?;
        transfer::upload(py, fs, &local, &path, place)
    }

    fn download(&self, py: Python<'_>, path: PathBuf, local: PathBuf) -> PyResult<u64> {
        let name = bytes_of(&path);
        let (fs, attr) = call(py, &self.choices, &path, async |fs| Ok((fs.clone(), fs.stat(name).await?)))?;
        transfer::download(py, fs, &path, attr, &local)
    }

    fn symlink(&self, py: Python<'_>, target: PathBuf, path: PathBuf) -> PyResult<()> {
        let name = bytes_of(&path);
        change(py, &self.choices, &path, async |fs| {
            self.create(fs, name, async || fs.symlink(bytes_of(&target), name).await).await
        })
    }

    fn read_link(&self, py: Python<'_>, path: PathBuf) -> PyResult<OsString> {
        let target = call(py, &self.choices, &path, async |fs| fs.read_link(bytes_of(&path)).await)?;
        Ok(text_of(&target).to_owned())
    }

    fn chmod(&self, py: Python<'_>, path: PathBuf, mode: u32) -> PyResult<()> {
        self.set(py, &path, SetAttr { mode: Some(mode & 0o7777), ..SetAttr::default() })
    }

    fn set_times_to_now(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        self.set(py, &path, SetAttr { atime_now: true, mtime_now: true, ..SetAttr::default() })
    }

    fn create_snapshot(&self, py: Python<'_>, path: PathBuf, name: OsString) -> PyResult<()> {
        let create = CreateSnapshot { name: name.into_vec().into(), ..CreateSnapshot::default() };
        self.change_snapshots(py, &path, Op::CreateSnapshot(create))
    }

    fn delete_snapshot(&self, py: Python<'_>, path: PathBuf, name: OsString) -> PyResult<()> {
        self.change_snapshots(py, &path, Op::DeleteSnapshot(name.into_vec().into()))
    }

    /// The name and the time of each, oldest first.
    fn snapshots(&self, py: Python<'_>, path: PathBuf) -> PyResult<Vec<(OsString, f64)>> {
        let list = async |fs: &FileSystem| fs.inode(as_dir(&path)).await?.history().await;
        let snapshots = call(py, &self.choices, &path, list)?;
        Ok(snapshots.iter().map(|(one, _)| (text_of(&one.name).to_owned(), seconds(one.created))).collect())
    }

    fn watch(&self, py: Python<'_>, path: PathBuf, position: Option<&str>) -> PyResult<Watch> {
        let watch = call(py, &self.choices, &path, async |fs| {
            fs.watch(bytes_of(&path), position.map(str::parse).transpose()?).await
        })?;
        Ok(Watch::wrap(path, watch))
    }
}

impl Client {
    /// Runs a call that creates `path`.
    async fn create<T>(
        &self,
        fs: &FileSystem,
        path: &[u8],
        call: impl AsyncFn() -> FsResult<T>,
    ) -> FsResult<T> {
        if self.creates_parents { fs.creating_parents(path, call).await } else { call().await }
    }

    fn set(&self, py: Python<'_>, path: &Path, attrs: SetAttr) -> PyResult<()> {
        call(py, &self.choices, path, async |fs| fs.inode(bytes_of(path)).await?.set(attrs).await.map(drop))
    }

    fn change_snapshots(&self, py: Python<'_>, path: &Path, op: Op) -> PyResult<()> {
        call(py, &self.choices, path, async |fs| fs.inode(as_dir(path)).await?.change_tree(op).await)
    }
}

/// With a trailing slash, a path leads only to a directory.
fn as_dir(path: &Path) -> Vec<u8> {
    [bytes_of(path), b"/"].concat()
}

async fn read_span(fs: FileSystem, path: Vec<u8>, span: Span) -> FsResult<Contents> {
    fs.read_span(path, span).await
}

/// The outer error is Python's own, such as `KeyboardInterrupt`.
fn into_bytes(py: Python<'_>, contents: FsResult<Contents>) -> PyResult<FsResult<Bound<'_, PyBytes>>> {
    match contents {
        Ok(Contents::Small(bytes)) => Ok(Ok(PyBytes::new(py, &bytes))),
        Ok(Contents::Large(file, range)) => read_bytes(py, &file, range),
        Err(error) => Ok(Err(error)),
    }
}

/// An interrupted call must not go on reading.
struct AbortOnDrop<T>(tokio::task::JoinHandle<T>);

impl<T> AbortOnDrop<T> {
    async fn join(mut self) -> FsResult<T> {
        (&mut self.0).await.map_err(|error| FsError::new(ErrorCode::ErrorIo, error.to_string()))
    }
}

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}
