//! An open cache directory with its index, and verified reads of its records. Reads block.

use super::directory::Directory;
use super::error::CacheError;
use super::format::{DATA, UNIT, checksums_len};
use super::index::{Index, Piece};
use bytes::Bytes;
use parking_lot::Mutex;
use std::fs::File;
use std::io;

/// Checksums at most this far before their data are read in one call with it.
const NEAR: usize = 32 << 10;

pub(super) struct Store {
    pub(super) directory: Directory,
    /// Never held during I/O.
    pub(super) index: Mutex<Index>,
}

impl Store {
    pub(super) fn read(&self, pieces: &[Piece]) -> Result<Bytes, CacheError> {
        let mut parts = Vec::with_capacity(pieces.len());
        for neighbours in pieces.chunk_by(|one, next| one.segment == next.segment) {
            // Opened for each read: an open file would keep its space after its eviction.
            let file = self.directory.open_file(neighbours[0].segment, DATA)?;
            for piece in neighbours {
                parts.push(read_piece(&file, piece)?);
            }
        }
        Ok(if parts.len() == 1 { parts.remove(0) } else { parts.concat().into() })
    }
}

/// Reads and verifies only the units that the piece touches.
fn read_piece(file: &File, Piece { entry, range, .. }: &Piece) -> Result<Bytes, CacheError> {
    let start = range.start - range.start % UNIT;
    let len = range.end.next_multiple_of(UNIT).min(entry.len as usize) - start;
    let checksums_at = u64::from(entry.position) + checksums_len(start) as u64;
    let distance = checksums_len(entry.len as usize) - checksums_len(start) + start;

    let (checksums, data) = if distance <= NEAR {
        let both = read_at(file, checksums_at, distance + len)?;
        (both.slice(..checksums_len(len)), both.slice(distance..))
    } else {
        (
            read_at(file, checksums_at, checksums_len(len))?,
            read_at(file, checksums_at + distance as u64, len)?,
        )
    };

    if entry.key.at(entry.key.offset + start as u64).checksums(&data) != checksums {
        return Err(CacheError::Corrupt);
    }
    Ok(data.slice(range.start - start..range.end - start))
}

/// Reads into memory that was not zeroed first, which would cost as much as the read.
fn read_at(file: &File, position: u64, len: usize) -> io::Result<Bytes> {
    let mut bytes = Vec::with_capacity(len);
    while bytes.len() < len {
        let at = position + bytes.len() as u64;
        let read = || rustix::io::pread(file, rustix::buffer::spare_capacity(&mut bytes), at);
        if rustix::io::retry_on_intr(read)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    bytes.truncate(len);
    Ok(bytes.into())
}
