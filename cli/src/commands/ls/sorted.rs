//! Sorts a directory's entries by name. Those of a large one go through a temporary file, in sorted runs.

use dfs_client::v1::{DirEntry, DirPage};
use prost::Message;
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// The entries that are sorted in memory, and those of a run that are read back at once.
const RUN_ENTRIES: usize = if cfg!(test) { 7 } else { 16_384 };
const BLOCK_ENTRIES: usize = if cfg!(test) { 3 } else { 64 };

#[derive(Default)]
struct Run {
    loaded: VecDeque<DirEntry>,
    /// Where the further entries are in the file.
    blocks: VecDeque<Range<u64>>,
}

/// Takes all entries, and then returns them in order.
#[derive(Default)]
pub struct Sorter {
    unsorted: Vec<DirEntry>,
    runs: Vec<Run>,
    /// The next entry of each run, by name and run.
    heads: BTreeMap<(Vec<u8>, usize), DirEntry>,
    file: Option<File>,
    written: u64,
}

impl Sorter {
    pub fn add(&mut self, entries: Vec<DirEntry>) -> io::Result<()> {
        self.unsorted.extend(entries);
        if self.unsorted.len() >= RUN_ENTRIES { self.end_run() } else { Ok(()) }
    }

    pub fn pop(&mut self) -> io::Result<Option<DirEntry>> {
        if !self.unsorted.is_empty() {
            self.end_run()?;
        }
        let Some(((_, run), entry)) = self.heads.pop_first() else { return Ok(None) };
        self.advance(run)?;
        Ok(Some(entry))
    }

    fn end_run(&mut self) -> io::Result<()> {
        let mut entries = std::mem::take(&mut self.unsorted);
        entries.sort_unstable_by(|a, b| a.name.cmp(&b.name));

        // Without a usable temporary directory, the run stays in memory.
        let stored = if entries.len() >= RUN_ENTRIES { self.store(&entries).ok() } else { None };
        self.runs.push(stored.unwrap_or_else(|| Run { loaded: entries.into(), ..Run::default() }));
        self.advance(self.runs.len() - 1)
    }

    fn store(&mut self, entries: &[DirEntry]) -> io::Result<Run> {
        let file = self.file.take().map_or_else(tempfile::tempfile, Ok)?;
        let file = self.file.insert(file);

        let mut run = Run::default();
        for block in entries.chunks(BLOCK_ENTRIES) {
            let bytes = DirPage { entries: block.to_vec(), end: false }.encode_to_vec();
            let start = self.written;
            file.write_all_at(&bytes, start)?;
            self.written += bytes.len() as u64;
            run.blocks.push_back(start..self.written);
        }
        Ok(run)
    }

    /// Moves a run's next entry to the heads.
    fn advance(&mut self, index: usize) -> io::Result<()> {
        let run = &mut self.runs[index];
        if run.loaded.is_empty()
            && let Some((file, block)) = self.file.as_ref().zip(run.blocks.pop_front())
        {
            let mut bytes = vec![0_u8; (block.end - block.start) as usize];
            file.read_exact_at(&mut bytes, block.start)?;
            run.loaded = DirPage::decode(bytes.as_slice())?.entries.into();
        }

        if let Some(entry) = run.loaded.pop_front() {
            self.heads.insert((entry.name.to_vec(), index), entry);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_come_back_in_order_with_or_without_a_usable_file() {
        let entry = |ino: u64| DirEntry { name: format!("{ino:03}").into(), ino, ..DirEntry::default() };
        for is_writable in [true, false] {
            let file = (!is_writable).then(|| File::open("/dev/null").unwrap());
            let mut sorter = Sorter { file, ..Sorter::default() };
            for number in 0..100 {
                sorter.add(vec![entry(number * 37 % 100)]).unwrap();
            }

            assert_eq!(sorter.runs.iter().all(|run| run.loaded.len() < BLOCK_ENTRIES), is_writable);
            assert!(std::iter::from_fn(|| sorter.pop().unwrap()).eq((0..100).map(entry)));
        }
    }
}
