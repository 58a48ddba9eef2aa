//! Verified reads from a chunk file: the whole checksum units that cover a range, with their stored
//! checksums.
//!
//! The reader verifies every unit, so corruption is detected at the replica that has it. The receiver of a
//! daemon's response verifies it again, end to end, which detects corruption in transit.

use crate::format::{
    CHUNK_HEADER_AT, Entry, FILE_HEADER, FileHeader, FormatError, RECORD_HEADER_MAX, Record, RecordKind,
    TRAILER, Trailer,
};
use bytes::Bytes;
use dfs_env::DiskFile;
use dfs_proto::checksum::{crc32c, crc32c_append};
use dfs_proto::error::ErrorCode;
use dfs_proto::limits::CHECKSUM_UNIT;
use dfs_proto::{ChunkId, FsError, FsResult, v1};
use std::io;
use std::ops::Range;

/// From how many records on one long read (headers and payloads together) is cheaper than two for each
/// record.
const SPAN_RECORDS: usize = 8;
/// The same for up to this many bytes from a record's start. Each read may wait in the disk's queue.
const SPAN_BYTES: usize = 256 << 10;

/// Bytes of a chunk.
#[derive(Debug, PartialEq, Eq)]
pub struct Piece {
    /// The chunk offset of the first byte.
    pub start: u64,
    /// Short ones that follow each other are one.
    pub units: Vec<v1::Unit>,
    pub data: Bytes,
}

/// The part of a record's payload that a read needs: whole units.
struct Wanted {
    entry: Entry,
    payload: Range<usize>,
}

impl Wanted {
    fn new(entry: Entry, offset: u64, end: u64) -> Self {
        let length = entry.length as usize;
        // Both lie inside the record, whose length is a u32.
        let inside =
            |at: u64| usize::try_from(at.saturating_sub(entry.offset)).map_or(length, |at| at.min(length));
        let from = inside(offset) / CHECKSUM_UNIT * CHECKSUM_UNIT;
        let to = inside(end).next_multiple_of(CHECKSUM_UNIT).min(length);
        Self { entry, payload: from..to }
    }

    fn add_units(&self, record: &Record, units: &mut Vec<v1::Unit>) {
        let mut at = self.payload.start;
        while at < self.payload.end {
            let length = (self.payload.end - at).min(CHECKSUM_UNIT);
            let checksum = record.checksums[at / CHECKSUM_UNIT];
            units.push(v1::Unit { length: u32::try_from(length).expect("at most a unit"), checksum });
            at += length;
        }
    }
}

/// The records of an index that hold bytes of `[offset, end)`.
#[must_use]
pub fn covering(index: &[Entry], offset: u64, end: u64) -> &[Entry] {
    let from = index.partition_point(|entry| entry.end() <= offset);
    let to = index.partition_point(|entry| entry.offset < end);
    &index[from..to.max(from)]
}

/// An open chunk file. All calls block.
#[derive(Clone, Copy)]
pub struct ChunkFile<'f> {
    pub file: &'f dyn DiskFile,
    pub chunk: ChunkId,
}

impl ChunkFile<'_> {
    /// The error for a record that is not what it should be.
    #[must_use]
    pub fn corrupt(&self, offset: u64, cause: impl std::fmt::Display) -> FsError {
        corrupt(self.chunk, offset, cause)
    }

    /// The file's header.
    ///
    /// # Errors
    /// What the disk says; inside: why the bytes are no header of this chunk.
    pub fn file_header(&self) -> io::Result<Result<FileHeader, FormatError>> {
        let mut bytes = [0; FILE_HEADER];
        self.file.read_exact_at(&mut bytes, CHUNK_HEADER_AT)?;
        let header = FileHeader::decode(&bytes);
        Ok(header.and_then(
            |header| {
                if header.chunk == self.chunk { Ok(header) } else { Err(FormatError::Place) }
            },
        ))
    }

    /// A sealed file's trailer, when it is valid.
    ///
    /// # Errors
    /// What the disk says.
    pub fn trailer(&self, file_len: u64) -> io::Result<Option<Trailer>> {
        Ok(self.read_trailer(file_len)?.ok())
    }

    fn read_trailer(&self, file_len: u64) -> io::Result<Result<Trailer, FormatError>> {
        let Some(at) = file_len.checked_sub(TRAILER as u64) else { return Ok(Err(FormatError::Short)) };
        let mut bytes = [0; TRAILER];
        self.file.read_exact_at(&mut bytes, at)?;
        Ok(Trailer::decode(&bytes, self.chunk, file_len))
    }

    /// A sealed file's index from its footer, or why there is none.
    ///
    /// # Errors
    /// What the disk says.
    pub fn footer(&self) -> io::Result<Result<Vec<Entry>, FormatError>> {
        let file_len = self.file.len()?;
        let trailer = match self.read_trailer(file_len)? {
            Ok(trailer) => trailer,
            Err(cause) => return Ok(Err(cause)),
        };

        let length = file_len - TRAILER as u64 - trailer.index_position;
        let mut bytes = vec![0; usize::try_from(length).map_err(io::Error::other)?];
        self.file.read_exact_at(&mut bytes, trailer.index_position)?;
        Ok(trailer.decode_index(&bytes))
    }

    /// The header of an indexed record, checked.
    ///
    /// # Errors
    /// ERROR_CORRUPT; what the disk says.
    pub fn record_header(&self, entry: &Entry) -> FsResult<Record> {
        let mut bytes = [0; RECORD_HEADER_MAX];
        let bytes = &mut bytes[..entry.header_len()];
        self.file
            .read_exact_at(bytes, entry.position)
            .map_err(|error| unreadable(self.chunk, entry.offset, &error))?;
        self.parse_header(bytes, entry)
    }

    /// The header of an indexed record in bytes that were read, checked against the index.
    fn parse_header(&self, bytes: &[u8], entry: &Entry) -> FsResult<Record> {
        match Record::decode(bytes, self.chunk, entry.position) {
            Ok(record) if record.entry() == *entry && record.kind == RecordKind::Data => Ok(record),
            Ok(_) => Err(self.corrupt(entry.offset, "the record here is not the one in the index")),
            Err(error) => Err(self.corrupt(entry.offset, error)),
        }
    }

    /// Reads whole units that cover `[offset, end)`, which lies in these records.
    ///
    /// # Errors
    /// ERROR_CORRUPT when something is damaged; what the disk says.
    pub fn units(&self, entries: &[Entry], offset: u64, end: u64) -> FsResult<Piece> {
        let Piece { start, units, data } = self.unverified_units(entries, offset, end)?;
        // Before the stored ones are checked: so a bit that flips at any moment is found by one or the other.
        let joined = join(&units, &data);
        let mut at = 0;
        for unit in &units {
            let end = at + unit.length as usize;
            if crc32c(&data[at..end]) != unit.checksum {
                return Err(self.corrupt(start + at as u64, "its checksum does not match"));
            }
            at = end;
        }
        Ok(Piece { start, units: joined, data })
    }

    /// As [`Self::units`], but leaves the payload unchecked: for a caller that authenticates it.
    ///
    /// # Errors
    /// ERROR_CORRUPT when a record header is damaged; disk errors.
    pub fn unverified_units(&self, entries: &[Entry], offset: u64, end: u64) -> FsResult<Piece> {
        let failed = |offset, error: &io::Error| unreadable(self.chunk, offset, error);
        let wanted: Vec<Wanted> = entries.iter().map(|entry| Wanted::new(*entry, offset, end)).collect();
        let (Some(first), Some(last)) = (wanted.first(), wanted.last()) else {
            return Err(self.corrupt(offset, "the index has no record for it"));
        };

        let start = first.entry.offset + first.payload.start as u64;
        let mut units = Vec::new();
        let length = wanted.iter().map(|part| part.payload.len()).sum();
        let mut data = Vec::with_capacity(length);
        if wanted.len() > SPAN_RECORDS || (first.payload.start == 0 && length <= SPAN_BYTES) {
            let from = first.entry.position;
            let span = last.entry.payload_position() + last.payload.end as u64 - from;
            let span = usize::try_from(span).map_err(|_| self.corrupt(offset, "its index"))?;
            let mut bytes = Vec::new();
            self.file.append_exact_at(&mut bytes, span, from).map_err(|error| failed(offset, &error))?;

            for part in &wanted {
                let outside = || self.corrupt(part.entry.offset, "its place in the index");
                let at = part.entry.position.checked_sub(from).and_then(|at| usize::try_from(at).ok());
                let at = at.ok_or_else(outside)?;
                let payload = at + part.entry.header_len();
                let header = bytes.get(at..payload).ok_or_else(outside)?;
                part.add_units(&self.parse_header(header, &part.entry)?, &mut units);
                let found = bytes.get(payload + part.payload.start..payload + part.payload.end);
                data.extend_from_slice(found.ok_or_else(outside)?);
            }
        } else {
            for part in &wanted {
                part.add_units(&self.record_header(&part.entry)?, &mut units);
                let from = part.entry.payload_position() + part.payload.start as u64;
                self.file
                    .append_exact_at(&mut data, part.payload.len(), from)
                    .map_err(|error| failed(part.entry.offset, &error))?;
            }
        }

        Ok(Piece { start, units, data: Bytes::from(data) })
    }
}

/// The same bytes in fewer units. A megabyte that was written byte by byte has more checksums than a message
/// may carry.
fn join(units: &[v1::Unit], data: &[u8]) -> Vec<v1::Unit> {
    let mut joined: Vec<v1::Unit> = Vec::new();
    let mut at = 0;
    for unit in units {
        let end = at + unit.length as usize;
        match joined.last_mut() {
            Some(last) if (last.length + unit.length) as usize <= CHECKSUM_UNIT => {
                last.checksum = crc32c_append(last.checksum, &data[at..end]);
                last.length += unit.length;
            }
            _ => joined.push(*unit),
        }
        at = end;
    }

    joined
}

/// The error for a record that is not what it should be.
#[must_use]
pub fn corrupt(chunk: ChunkId, offset: u64, cause: impl std::fmt::Display) -> FsError {
    let text = format!("chunk {chunk}: the record at offset {offset} is damaged: {cause}");
    FsError::new(ErrorCode::ErrorCorrupt, text)
}

/// A file that ends inside what the index promises is damaged, and so is one that the medium does not give
/// back, or that is gone; other errors are the system's.
#[must_use]
pub fn unreadable(chunk: ChunkId, offset: u64, error: &io::Error) -> FsError {
    if error.kind() == io::ErrorKind::UnexpectedEof {
        return corrupt(chunk, offset, "the file ends before it");
    }
    if error.kind() == io::ErrorKind::NotFound {
        return corrupt(chunk, offset, "its file is gone");
    }
    if error.raw_os_error() == Some(libc::EIO) {
        return corrupt(chunk, offset, error);
    }
    FsError::new(ErrorCode::ErrorIo, format!("chunk {chunk}: reading at offset {offset}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::encode_footer;
    use dfs_env::disk::{Disk, OpenMode, RealDisk};
    use dfs_proto::Epoch;

    #[test]
    fn a_rejected_trailer_names_its_cause() {
        let directory = tempfile::tempdir().unwrap();
        let file = RealDisk.open(&directory.path().join("chunk"), OpenMode::CreateNew).unwrap();
        let footer_of = |chunk| ChunkFile { file: &*file, chunk: ChunkId(chunk) }.footer().unwrap();
        assert_eq!(footer_of(7), Err(FormatError::Short));

        let position = FILE_HEADER as u64;
        file.write_all_at(&encode_footer(ChunkId(7), Epoch(1), position, &[], 0), position).unwrap();
        assert_eq!(footer_of(7), Ok(Vec::new()));
        assert_eq!(footer_of(8), Err(FormatError::Place));

        file.write_all_at(&[0xff], position + TRAILER as u64 / 2).unwrap();
        assert_eq!(footer_of(7), Err(FormatError::Checksum));
    }
}
