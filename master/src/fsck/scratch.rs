//! The scratch files of a check. A block is its length in four bytes, and a zstd frame with a checksum.
//!
//! They are in the data directory, because they hold names in the clear. They have no names themselves, so
//! the kernel frees them however the check or the process ends.

use super::progress::Figures;
use crate::state::{BlockFile, Scratch};
use crate::storage::disk_reserve::{DiskReserve, SpaceLevel};
use parking_lot::Mutex;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use zstd::bulk::{Compressor, Decompressor};
use zstd::zstd_safe::CParameter;

/// A file's newest blocks stay in memory until they have this size.
const WRITE_BYTES: usize = 256 << 10;
/// The same while the disk is full, so that a small state can still be checked then.
const UNWRITTEN_MAX: usize = if cfg!(test) { 1 << 20 } else { 16 << 20 };
/// A file is synced at this interval, so that its dirty pages do not delay the syncs of the log.
const SYNC_BYTES: u64 = 32 << 20;
/// The space that is left to the log and the store, beyond the reserve.
const HEADROOM: u64 = 64 << 20;
/// Far above any block.
const BLOCK_MAX: usize = 64 << 20;
const HEADER: usize = size_of::<u32>();

/// Called before each block. It may sleep, or end the check with an error.
pub type Pace = dyn Fn() -> io::Result<()> + Send + Sync;

pub struct DiskScratch {
    /// None with simulated storage.
    dir: Option<PathBuf>,
    reserve: Arc<DiskReserve>,
    figures: Arc<Figures>,
    pace: Arc<Pace>,
    compressor: Mutex<Compressor<'static>>,
    decompressor: Mutex<Decompressor<'static>>,
}

impl DiskScratch {
    pub fn new(
        dir: Option<PathBuf>,
        reserve: Arc<DiskReserve>,
        figures: Arc<Figures>,
        pace: Arc<Pace>,
    ) -> io::Result<Self> {
        let mut compressor = Compressor::new(1)?;
        compressor.set_parameter(CParameter::ChecksumFlag(true))?;
        let decompressor = Mutex::new(Decompressor::new()?);
        Ok(Self { dir, reserve, figures, pace, compressor: Mutex::new(compressor), decompressor })
    }

    fn count_block(&self, block: &[u8]) -> io::Result<()> {
        self.figures.processed_bytes.fetch_add(block.len() as u64, Relaxed);
        let holds_needed_space =
            self.reserve.level() != SpaceLevel::Plenty && self.figures.scratch_bytes.load(Relaxed) > 0;
        if holds_needed_space { Err(no_space()) } else { (self.pace)() }
    }
}

fn no_space() -> io::Error {
    let text = "no room for scratch files in the leader's data directory: free space and run it again";
    io::Error::new(io::ErrorKind::StorageFull, text)
}

fn failed(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("a scratch file in the leader's data directory: {error}"))
}

impl Scratch for DiskScratch {
    fn create(self: Arc<Self>) -> Box<dyn BlockFile> {
        Box::new(ScratchFile { scratch: self, file: None, written: 0, unwritten: Vec::new() })
    }
}

struct ScratchFile {
    scratch: Arc<DiskScratch>,
    file: Option<File>,
    written: u64,
    /// The whole blocks that follow those in the file.
    unwritten: Vec<u8>,
}

impl ScratchFile {
    fn write_out(&mut self) -> io::Result<()> {
        let bytes = self.unwritten.len() as u64;
        let Some(dir) = self.scratch.dir.as_ref().filter(|_| self.scratch.reserve.has(bytes + HEADROOM))
        else {
            return if self.unwritten.len() > UNWRITTEN_MAX { Err(no_space()) } else { Ok(()) };
        };

        let file = match self.file.take() {
            Some(file) => file,
            None => tempfile::tempfile_in(dir).map_err(|error| failed(&error))?,
        };
        let file = self.file.insert(file);
        file.write_all_at(&self.unwritten, self.written).map_err(|error| failed(&error))?;
        if self.written % SYNC_BYTES + bytes >= SYNC_BYTES {
            file.sync_data().map_err(|error| failed(&error))?;
        }

        self.unwritten = Vec::new();
        self.written += bytes;
        self.scratch.figures.scratch_bytes.fetch_add(bytes, Relaxed);
        Ok(())
    }

    fn read_at(&self, bytes: &mut [u8], position: u64) -> io::Result<()> {
        match &self.file {
            Some(file) if position < self.written => file.read_exact_at(bytes, position),
            _ => {
                let start = (position - self.written) as usize;
                bytes.copy_from_slice(&self.unwritten[start..start + bytes.len()]);
                Ok(())
            }
        }
    }

    fn read_block(&self, position: u64) -> io::Result<(Vec<u8>, u64)> {
        let mut header = [0; HEADER];
        self.read_at(&mut header, position)?;
        let length = u32::from_le_bytes(header) as usize;
        if !(1..=BLOCK_MAX).contains(&length) {
            return Err(io::Error::other("a block has an invalid length"));
        }

        let mut frame = vec![0; length];
        self.read_at(&mut frame, position + HEADER as u64)?;
        let block = self.scratch.decompressor.lock().decompress(&frame, BLOCK_MAX)?;
        Ok((block, position + (HEADER + length) as u64))
    }
}

impl BlockFile for ScratchFile {
    fn append(&mut self, block: &[u8]) -> io::Result<u64> {
        self.scratch.count_block(block)?;
        let frame = self.scratch.compressor.lock().compress(block)?;
        self.unwritten.extend_from_slice(&(frame.len() as u32).to_le_bytes());
        self.unwritten.extend_from_slice(&frame);

        if self.unwritten.len() >= WRITE_BYTES {
            self.write_out()?;
        }
        Ok(self.written + self.unwritten.len() as u64)
    }

    fn read(&self, position: u64) -> io::Result<(Vec<u8>, u64)> {
        let (block, next) = self.read_block(position).map_err(|error| failed(&error))?;
        self.scratch.count_block(&block)?;
        Ok((block, next))
    }
}

impl Drop for ScratchFile {
    fn drop(&mut self) {
        self.scratch.figures.scratch_bytes.fetch_sub(self.written, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;
    use std::sync::atomic::AtomicU64;

    /// Also returns the free bytes of its disk.
    fn file_in(dir: &Path) -> (ScratchFile, Arc<AtomicU64>) {
        let free = Arc::new(AtomicU64::new(1 << 30));
        let reported = Arc::clone(&free);
        let reserve = DiskReserve::over(dir, 4096, Box::new(move || Ok(reported.load(Relaxed))));
        let scratch =
            DiskScratch::new(Some(dir.into()), Arc::new(reserve), Arc::default(), Arc::new(|| Ok(())));
        (ScratchFile { scratch: Arc::new(scratch.unwrap()), file: None, written: 0, unwritten: vec![] }, free)
    }

    fn noise(bytes: usize) -> Vec<u8> {
        (0..bytes).map(|_| rand::random()).collect()
    }

    #[test]
    fn blocks_are_read_back_unless_they_are_corrupt_and_leave_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let (mut file, _) = file_in(dir.path());
        let blocks = [noise(9), noise(WRITE_BYTES), noise(70)];
        let ends = blocks.each_ref().map(|block| file.append(block).unwrap());
        for (index, start) in [0, ends[0], ends[1]].into_iter().enumerate() {
            assert_eq!(file.read(start).unwrap(), (blocks[index].clone(), ends[index]));
        }
        assert_eq!(dir.path().read_dir().unwrap().count(), 1, "only the ballast has a name");

        for (damaged, block) in [(0, 0), (1000, ends[0])] {
            file.file.as_ref().unwrap().write_all_at(&[0; 8], damaged).unwrap();
            assert!(file.read(block).is_err());
        }

        let figures = Arc::clone(&file.scratch.figures);
        assert_eq!(figures.scratch_bytes.load(Relaxed), ends[1]);
        drop(file);
        assert_eq!(figures.scratch_bytes.load(Relaxed), 0);
    }

    #[test]
    fn a_nearly_full_disk_is_not_used_and_memory_only_up_to_a_limit() {
        let dir = tempfile::tempdir().unwrap();
        let (mut file, free) = file_in(dir.path());
        free.store(HEADROOM, Relaxed);

        let block = noise(UNWRITTEN_MAX / 2);
        file.append(&block).unwrap();
        assert_eq!(file.read(0).unwrap().0, block);
        assert_eq!(file.append(&block).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert!(file.file.is_none());
    }

    #[test]
    fn the_check_ends_when_the_master_needs_its_space() {
        let dir = tempfile::tempdir().unwrap();
        let (mut file, free) = file_in(dir.path());
        file.append(&noise(WRITE_BYTES)).unwrap();

        free.store(0, Relaxed);
        file.scratch.reserve.look();
        assert_eq!(file.read(0).unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
}
