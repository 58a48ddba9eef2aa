//! Python's buffers and paths as byte slices.

use pyo3::buffer::PyBuffer;
use pyo3::exceptions::PyBufferError;
use pyo3::prelude::*;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::ptr::NonNull;

pub fn bytes_of(path: &Path) -> &[u8] {
    path.as_os_str().as_bytes()
}

/// It becomes a `str`, as by `os.fsdecode`.
pub fn text_of(name: &[u8]) -> &OsStr {
    OsStr::from_bytes(name)
}

fn contiguous(buffer: &PyBuffer<u8>) -> PyResult<NonNull<[u8]>> {
    if buffer.len_bytes() == 0 {
        return Ok(NonNull::slice_from_raw_parts(NonNull::dangling(), 0));
    }
    buffer.as_slice_ptr().ok_or_else(|| PyBufferError::new_err("the buffer is not contiguous"))
}

pub fn readable(buffer: &PyBuffer<u8>) -> PyResult<&[u8]> {
    // SAFETY: the memory stays while the buffer is held. As with `os.write`, the caller must not change it from
    // another thread during the call.
    Ok(unsafe { contiguous(buffer)?.as_ref() })
}

pub fn writable(buffer: &mut PyBuffer<u8>) -> PyResult<&mut [u8]> {
    if buffer.readonly() {
        return Err(PyBufferError::new_err("the buffer is read-only"));
    }

    // SAFETY: as above, and it is writable. As with `os.readv`, the caller must not use it during the call.
    Ok(unsafe { contiguous(buffer)?.as_mut() })
}
