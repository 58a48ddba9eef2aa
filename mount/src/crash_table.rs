//! The crash table: what a new process must know to continue a crashed mount (`docs/WIRE.md`).
//!
//! It is a file in memory, which lasts as long as a holder has its descriptor. Each change is one write within
//! one page, so a kill never leaves half of one.

use dfs_proto::takeover::{CrashHeader, CrashRecord};
use nix::sys::memfd::{MFdFlags, memfd_create};
use prost::Message;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;

/// Its last character is the format's version.
const MAGIC: u64 = u64::from_le_bytes(*b"DFSCRSH1");
const HEADER_AT: u64 = 64;
const SLOTS_AT: u64 = 64 << 10;
const SLOT_BYTES: usize = 64;

/// The generation of a mount that has ended in an orderly way, or cannot be recovered.
pub const ENDED: u64 = 0;
/// The generation of a mount that has never crashed.
pub const FIRST: u64 = 1;

/// The numbers at the table's start, by their offsets.
#[derive(Clone, Copy)]
pub enum Word {
    Magic = 0,
    /// Each recovery raises it.
    Generation = 8,
    /// The id of a recent FUSE request.
    Request = 16,
    /// The id of the process that last began to serve the mount.
    Process = 24,
    /// That of its identity, or 0.
    Identity = 32,
    /// The id of that process's journal, or 0.
    Journal = 40,
}

pub struct CrashTable(File);

impl CrashTable {
    pub fn create(header: &CrashHeader) -> io::Result<Self> {
        let header = header.encode_length_delimited_to_vec();
        if HEADER_AT + header.len() as u64 > SLOTS_AT {
            return Err(io::Error::other("the crash table's header is too long"));
        }

        let table = Self(memfd_create(c"dfs-crash-table", MFdFlags::MFD_CLOEXEC)?.into());
        table.0.set_len(SLOTS_AT)?;
        table.0.write_all_at(&header, HEADER_AT)?;
        table.set(Word::Magic, MAGIC)?;
        table.set(Word::Generation, FIRST)?;
        Ok(table)
    }

    pub fn open(descriptor: OwnedFd) -> io::Result<Self> {
        let table = Self(descriptor.into());
        if table.get(Word::Magic)? != MAGIC {
            return Err(io::Error::other("the crash table has an unknown format"));
        }
        Ok(table)
    }

    /// Fails if another process has claimed it. A claim ends with its process.
    pub fn claim(&self) -> io::Result<()> {
        // SAFETY: the descriptor is open, and the call touches no memory.
        match unsafe { libc::lockf(self.0.as_raw_fd(), libc::F_TLOCK, 0) } {
            0 => Ok(()),
            _ => Err(io::Error::other("another process is recovering it")),
        }
    }

    pub fn get(&self, word: Word) -> io::Result<u64> {
        let mut bytes = [0; 8];
        self.0.read_exact_at(&mut bytes, word as u64)?;
        Ok(u64::from_le_bytes(bytes))
    }

    pub fn set(&self, word: Word, value: u64) -> io::Result<()> {
        self.0.write_all_at(&value.to_le_bytes(), word as u64)
    }

    pub fn generation(&self) -> u64 {
        self.get(Word::Generation).unwrap_or(ENDED)
    }

    /// Makes the holders close their descriptors.
    pub fn end(&self) {
        if let Err(error) = self.set(Word::Generation, ENDED) {
            tracing::warn!(%error, "cannot release the holders of the mount");
        }
    }

    fn read(&self, from: u64, to: u64) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; usize::try_from(to.saturating_sub(from)).map_err(io::Error::other)?];
        self.0.read_exact_at(&mut bytes, from).map(|()| bytes)
    }

    pub fn header(&self) -> io::Result<CrashHeader> {
        Ok(CrashHeader::decode_length_delimited(&self.read(HEADER_AT, SLOTS_AT)?[..])?)
    }

    /// The record of each slot. That of a free one is empty.
    pub fn records(&self) -> io::Result<Vec<CrashRecord>> {
        let slots = self.read(SLOTS_AT, self.0.metadata()?.len())?;
        slots.chunks(SLOT_BYTES).map(|slot| Ok(CrashRecord::decode_length_delimited(slot)?)).collect()
    }

    pub fn write(&self, slot: usize, record: &CrashRecord) -> io::Result<()> {
        let mut bytes = [0; SLOT_BYTES];
        record.encode_length_delimited(&mut &mut bytes[..])?;
        self.0.write_all_at(&bytes, SLOTS_AT + (slot * SLOT_BYTES) as u64)
    }
}

impl AsFd for CrashTable {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn another_process_reads_what_was_written(
            (ino, id, flags, uid, gid, thread) in any::<(u64, u64, i32, u32, u32, u32)>(),
            kind in 0..8,
            slot in 0..200_usize,
        ) {
            let header = CrashHeader { root: ino, ..CrashHeader::default() };
            let record = CrashRecord { kind, ino, id, flags, is_direct: true, uid, gid, thread };
            let written = CrashTable::create(&header)?;
            written.write(slot, &record)?;

            let read = CrashTable::open(written.0.into())?;
            prop_assert_eq!((read.header()?, read.generation()), (header, FIRST));
            prop_assert_eq!(read.records()?, [vec![CrashRecord::default(); slot], vec![record]].concat());
        }
    }

    #[test]
    fn version_1_is_read_and_no_other() {
        let open = |magic: &[u8]| {
            let file = tempfile::tempfile().expect("temporary file");
            file.write_all_at(magic, 0).expect("written");
            file.write_all_at(&[6, 8, 1, 16, 7, 24, 9], 65_536).expect("written");
            CrashTable::open(file.into()).and_then(|table| table.records()).ok()
        };
        assert_eq!(
            open(b"DFSCRSH1"),
            Some(vec![CrashRecord { kind: 1, ino: 7, id: 9, ..CrashRecord::default() }])
        );
        assert_eq!(open(b"DFSCRSH2"), None);
    }
}
