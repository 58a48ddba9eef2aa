//! Runs: undo records in a temporary file, which an export reads back in key order.
//!
//! A block is a u64 length, a CRC-32C and a protobuf message. The file has no name, so the kernel frees it
//! however the export or the process ends. It is written a few blocks at a time, because entries wait
//! meanwhile.

use super::undo::Undo;
use crate::state::keys;
use crate::storage::files::invalid;
use bytes::{Buf, BufMut};
use dfs_proto::checksum::crc32c;
use prost::Message;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

const BLOCK_BYTES: usize = if cfg!(test) { 8 } else { 16 << 10 };
const HEADER_BYTES: usize = 12;

/// In the lists, each key is followed by its value.
#[derive(Message)]
struct Block {
    #[prost(bytes = "vec", tag = "1")]
    end: Vec<u8>,
    #[prost(bytes = "vec", repeated, tag = "2")]
    kept: Vec<Vec<u8>>,
    #[prost(bytes = "vec", repeated, tag = "3")]
    gaps: Vec<Vec<u8>>,
}

/// The records in key order: `block`, then the blocks in `file`, then `unwritten`.
pub struct Run {
    /// The records below `end`.
    pub block: Undo,
    pub end: Vec<u8>,
    file: Option<BlockFile>,
    unwritten: Undo,
}

struct BlockFile {
    file: File,
    read: u64,
    written: u64,
}

/// Splits off the first block of records, with its end.
fn take_block(undo: &mut Undo) -> (Undo, Vec<u8>) {
    let end = undo.end_of(BLOCK_BYTES);
    (undo.take_below(&end), end)
}

impl Run {
    /// The records stay in memory until [`Self::spill`] writes them.
    pub fn new(mut undo: Undo) -> Self {
        let (block, end) = take_block(&mut undo);
        Self { block, end, file: None, unwritten: undo }
    }

    /// About the memory of the records that wait to be written.
    pub fn unwritten_bytes(&self) -> usize {
        self.unwritten.bytes()
    }

    /// Writes blocks until `bytes` of memory are freed.
    ///
    /// # Errors
    /// When the file cannot be written. The remaining records stay in memory.
    pub fn spill(&mut self, dir: &Path, bytes: usize) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            absent => absent.insert(BlockFile { file: tempfile::tempfile_in(dir)?, read: 0, written: 0 }),
        };

        let goal = self.unwritten.bytes().saturating_sub(bytes);
        while self.unwritten.bytes() > goal {
            let (block, end) = take_block(&mut self.unwritten);
            file.append(&block, end).inspect_err(|_| self.unwritten.put_back(block))?;
        }
        Ok(())
    }

    fn is_at_last_block(&self) -> bool {
        self.end >= keys::everything().1
    }

    pub fn is_spent(&self) -> bool {
        self.block.bytes() == 0 && self.is_at_last_block()
    }

    /// Splits off the records below a key, which must not be above `end`.
    pub fn take_below(&mut self, key: &[u8]) -> io::Result<Undo> {
        debug_assert!(key <= self.end.as_slice());
        let taken = self.block.take_below(key);
        if key == self.end.as_slice() && !self.is_at_last_block() {
            (self.block, self.end) = match self.file.as_mut().filter(|file| file.read < file.written) {
                Some(file) => file.next()?,
                None => take_block(&mut self.unwritten),
            };
        }
        Ok(taken)
    }
}

impl BlockFile {
    fn append(&mut self, block: &Undo, end: Vec<u8>) -> io::Result<()> {
        let [kept, gaps] = block.records().map(|records| {
            records.iter().flat_map(|(key, value)| [key.clone(), value.clone()]).collect::<Vec<_>>()
        });
        let payload = Block { end, kept, gaps }.encode_to_vec();

        let mut bytes = Vec::<u8>::new();
        bytes.put_u64_le(payload.len() as u64);
        bytes.put_u32_le(crc32c(&payload));
        bytes.extend(payload);

        self.file.write_all_at(&bytes, self.written)?;
        self.written += bytes.len() as u64;
        Ok(())
    }

    /// Reads the next block, with its end.
    fn next(&mut self) -> io::Result<(Undo, Vec<u8>)> {
        let mut header = [0_u8; HEADER_BYTES];
        self.file.read_exact(&mut header)?;
        let mut numbers = header.as_slice();

        let mut payload = Vec::new();
        Read::take(&mut self.file, numbers.get_u64_le()).read_to_end(&mut payload)?;
        if payload.is_empty() || crc32c(&payload) != numbers.get_u32_le() {
            return Err(invalid("a temporary file of an export is damaged"));
        }
        self.read += (HEADER_BYTES + payload.len()) as u64;

        let Block { end, kept, gaps } = Block::decode(payload.as_slice())?;
        let [kept, gaps] = [kept, gaps].map(|list| {
            let mut items = list.into_iter();
            std::iter::from_fn(|| items.next().zip(items.next())).collect()
        });
        Ok((Undo::new(kept, gaps), end))
    }
}
