//! The dictionaries by which fsspec describes files.

use crate::buffer::text_of;
use dfs_client::Described;
use dfs_client::v1::{Kind, Timestamp};
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::PyDict;

pub fn seconds(time: Option<Timestamp>) -> f64 {
    let time = time.unwrap_or_default();
    time.seconds as f64 + f64::from(time.nanos) / 1e9
}

/// fsspec's name for a type, and its bits in `st_mode`.
const fn type_of(kind: Kind) -> (&'static str, u32) {
    match kind {
        Kind::File => ("file", libc::S_IFREG),
        Kind::Dir => ("directory", libc::S_IFDIR),
        Kind::Symlink => ("link", libc::S_IFLNK),
        Kind::Char => ("other", libc::S_IFCHR),
        Kind::Block => ("other", libc::S_IFBLK),
        Kind::Fifo => ("other", libc::S_IFIFO),
        Kind::Socket => ("other", libc::S_IFSOCK),
        Kind::Unspecified => ("other", 0),
    }
}

/// It lacks the access time, because fsspec derives a file's checksum from all of it.
pub fn info<'py>(py: Python<'py>, described: &Described) -> PyResult<Bound<'py, PyDict>> {
    let (type_name, type_bits) = type_of(described.kind);
    let info = PyDict::new(py);
    info.set_item(intern!(py, "name"), text_of(&described.path))?;
    info.set_item(intern!(py, "type"), type_name)?;
    info.set_item(intern!(py, "islink"), described.link.is_some())?;
    if let Some(link) = &described.link {
        info.set_item(intern!(py, "destination"), text_of(link))?;
    }

    let Some(attr) = described.attr else { return Ok(info) };
    info.set_item(intern!(py, "size"), if described.kind == Kind::Dir { 0 } else { attr.size })?;
    info.set_item(intern!(py, "mode"), type_bits | attr.mode)?;
    info.set_item(intern!(py, "uid"), attr.uid)?;
    info.set_item(intern!(py, "gid"), attr.gid)?;
    info.set_item(intern!(py, "nlink"), attr.nlink)?;
    info.set_item(intern!(py, "ino"), attr.ino)?;
    info.set_item(intern!(py, "mtime"), seconds(attr.mtime))?;
    info.set_item(intern!(py, "created"), seconds(attr.btime))?;
    Ok(info)
}
