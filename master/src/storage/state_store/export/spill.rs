//! Runs: undo records in a temporary file, which an export reads back in key order.
//!
//! A block is a u64 length, a CRC-32C and a protobuf message. The file has no name, so the kernel frees it
//! however the export or the process ends.

use super::undo::Undo;
use crate::state::keys;
use crate::storage::disk_reserve::DiskReserve;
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

pub struct Run {
    /// The records below `end`.
    pub block: Undo,
    pub end: Vec<u8>,
    rest: Box<dyn Read + Send>,
}

fn write_file(dir: &Path, bytes: &[u8]) -> io::Result<File> {
    let file = tempfile::tempfile_in(dir)?;
    file.write_all_at(bytes, 0)?;
    Ok(file)
}

impl Run {
    /// Without room for a file, the run stays in memory: neither the entry that is being applied nor a
    /// checkpoint, which frees space, may fail. A full disk soon stops further changes.
    pub fn write(mut undo: Undo, dir: Option<&Path>, reserve: &DiskReserve) -> Self {
        let end = undo.end_of(BLOCK_BYTES);
        let block = undo.take_below(&end);

        let mut bytes = Vec::<u8>::new();
        let mut reached = end.clone();
        while reached < keys::everything().1 {
            reached = undo.end_of(BLOCK_BYTES);
            let [kept, gaps] = undo.take_below(&reached).records().map(|records| {
                records.iter().flat_map(|(key, value)| [key.clone(), value.clone()]).collect::<Vec<_>>()
            });

            let payload = Block { end: reached.clone(), kept, gaps }.encode_to_vec();
            bytes.put_u64_le(payload.len() as u64);
            bytes.put_u32_le(crc32c(&payload));
            bytes.extend(payload);
        }

        let file = dir.filter(|_| reserve.has(bytes.len() as u64)).map(|dir| write_file(dir, &bytes));
        if let Some(Err(error)) = &file {
            tracing::warn!(%error, "cannot write a temporary file; an export uses memory instead");
        }
        match file {
            Some(Ok(file)) => Self { block, end, rest: Box::new(file) },
            _ => Self { block, end, rest: Box::new(io::Cursor::new(bytes)) },
        }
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
            self.read_block()?;
        }
        Ok(taken)
    }

    fn read_block(&mut self) -> io::Result<()> {
        let mut header = [0_u8; HEADER_BYTES];
        self.rest.read_exact(&mut header)?;
        let mut numbers = header.as_slice();

        let mut payload = Vec::new();
        Read::take(&mut self.rest, numbers.get_u64_le()).read_to_end(&mut payload)?;
        if payload.is_empty() || crc32c(&payload) != numbers.get_u32_le() {
            return Err(invalid("a temporary file of an export is damaged"));
        }

        let Block { end, kept, gaps } = Block::decode(payload.as_slice())?;
        let [kept, gaps] = [kept, gaps].map(|list| {
            let mut items = list.into_iter();
            std::iter::from_fn(|| items.next().zip(items.next())).collect()
        });
        self.block = Undo::new(kept, gaps);
        self.end = end;
        Ok(())
    }
}
