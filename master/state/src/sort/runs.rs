//! Sorted runs of encoded records, and their merge.
//!
//! In a block, a record is the length of the prefix that it shares with the one before, the length of the
//! rest, and the rest.

use super::record::{Decode, Encode, take};
use super::scratch::{BlockFile, Workspace};
use std::cmp::Ordering;
use std::collections::binary_heap::{BinaryHeap, PeekMut};
use std::mem;
use std::ops::Range;
use std::sync::Arc;

const BLOCK_BYTES: usize = if cfg!(test) { 100 } else { 32 << 10 };
/// The memory for the records that arrive out of order.
const BUFFER_BYTES: usize = if cfg!(test) { 200 } else { 2 << 20 };
/// The runs that are merged at once. Each needs a block in memory.
const FAN_IN: usize = if cfg!(test) { 4 } else { 64 };

#[derive(Clone)]
pub struct Run {
    workspace: Workspace,
    file: Arc<dyn BlockFile>,
    blocks: Range<u64>,
}

/// Writes runs into one file.
struct Writer {
    workspace: Workspace,
    file: Option<Box<dyn BlockFile>>,
    block: Vec<u8>,
    /// The current run, and its last record.
    blocks: Range<u64>,
    last: Vec<u8>,
    finished: Vec<Range<u64>>,
}

impl Writer {
    fn new(workspace: &Workspace) -> Self {
        Self {
            workspace: workspace.clone(),
            file: None,
            block: Vec::new(),
            blocks: 0..0,
            last: Vec::new(),
            finished: Vec::new(),
        }
    }

    fn write(&mut self, record: &[u8]) {
        let shared = self.last.iter().zip(record).take_while(|(old, new)| old == new).count();
        let rest = &record[shared..];
        (shared as u64, rest.len() as u64).encode(&mut self.block);
        self.block.extend_from_slice(rest);
        self.last.truncate(shared);
        self.last.extend_from_slice(rest);

        if self.block.len() >= BLOCK_BYTES {
            self.end_block();
        }
    }

    fn end_block(&mut self) {
        let file = self.file.get_or_insert_with(|| self.workspace.create());
        if let Some(end) = self.workspace.attempt(|| file.append(&self.block)) {
            self.blocks.end = end;
        }
        self.block.clear();
    }

    fn end_run(&mut self) {
        if !self.block.is_empty() {
            self.end_block();
        }
        if !self.blocks.is_empty() {
            self.finished.push(self.blocks.clone());
        }
        self.blocks.start = self.blocks.end;
        self.last.clear();
    }

    /// Returns the runs, and begins a new file.
    fn finish(&mut self) -> Vec<Run> {
        self.end_run();
        let Some(file) = self.file.take() else { return Vec::new() };
        let file = Arc::<dyn BlockFile>::from(file);
        self.blocks = 0..0;
        self.block = Vec::new();

        let run = |blocks| Run { workspace: self.workspace.clone(), file: Arc::clone(&file), blocks };
        mem::take(&mut self.finished).into_iter().map(run).collect()
    }
}

pub struct Reader {
    /// The blocks that are left. None: the reader has passed the last record.
    run: Option<Run>,
    block: Vec<u8>,
    /// Where the next record begins in the block.
    next: usize,
    record: Vec<u8>,
}

impl Reader {
    pub fn new(run: Option<Run>) -> Self {
        let mut reader = Self { run, block: Vec::new(), next: 0, record: Vec::new() };
        reader.advance();
        reader
    }

    #[inline]
    pub fn current(&self) -> Option<&[u8]> {
        self.run.is_some().then_some(self.record.as_slice())
    }

    pub fn starts_with(&self, prefix: &[u8]) -> bool {
        self.run.is_some() && self.record.starts_with(prefix)
    }

    /// Passes the records below `least`. Returns whether there were any.
    pub fn skip_to(&mut self, least: &[u8]) -> bool {
        let mut has_moved = false;
        while self.run.is_some() && self.record.as_slice() < least {
            self.advance();
            has_moved = true;
        }
        has_moved
    }

    pub fn advance(&mut self) {
        if self.next == self.block.len() && self.read_block().is_none() {
            self.run = None;
            return;
        }

        let mut bytes = &self.block[self.next..];
        let (shared, rest): (u64, u64) = Decode::decode(&mut bytes);
        self.record.truncate(shared as usize);
        self.record.extend_from_slice(take(&mut bytes, rest as usize));
        self.next = self.block.len() - bytes.len();
    }

    fn read_block(&mut self) -> Option<()> {
        let run = self.run.as_mut().filter(|run| !run.blocks.is_empty())?;
        (self.block, run.blocks.start) = run.workspace.attempt(|| run.file.read(run.blocks.start))?;
        self.next = 0;
        Some(())
    }
}

/// Puts the reader with the least record on top of a heap.
struct LeastFirst(Box<Reader>);

impl Ord for LeastFirst {
    fn cmp(&self, other: &Self) -> Ordering {
        other.0.record.cmp(&self.0.record)
    }
}

impl PartialOrd for LeastFirst {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for LeastFirst {
    fn eq(&self, other: &Self) -> bool {
        self.0.record == other.0.record
    }
}

impl Eq for LeastFirst {}

fn merge(runs: &[Run], writer: &mut Writer) {
    let mut heap: BinaryHeap<_> =
        runs.iter().map(|run| LeastFirst(Box::new(Reader::new(Some(run.clone()))))).collect();

    while let Some(mut least) = heap.peek_mut() {
        if let Some(record) = least.0.current() {
            writer.write(record);
            least.0.advance();
        } else {
            PeekMut::pop(least);
        }
    }
    writer.end_run();
}

/// Records that arrive in order extend the current run, so sorted input needs no buffer and no merge.
pub struct Sorter {
    writer: Writer,
    buffer: Vec<u8>,
    /// The start and end of each record in the buffer.
    places: Vec<(u32, u32)>,
}

impl Sorter {
    pub fn new(workspace: &Workspace) -> Self {
        Self { writer: Writer::new(workspace), buffer: Vec::new(), places: Vec::new() }
    }

    pub fn append(&mut self, record: &[u8]) {
        self.writer.write(record);
    }

    pub fn push(&mut self, record: &[u8]) {
        if record >= self.writer.last.as_slice() {
            self.writer.write(record);
            return;
        }

        let start = self.buffer.len() as u32;
        self.buffer.extend_from_slice(record);
        self.places.push((start, self.buffer.len() as u32));
        if self.buffer.len() + size_of_val(self.places.as_slice()) >= BUFFER_BYTES {
            self.begin_run();
        }
    }

    /// Begins a run with the buffered records.
    fn begin_run(&mut self) {
        let buffer = mem::take(&mut self.buffer);
        let mut places = mem::take(&mut self.places);
        let record = |(start, end): (u32, u32)| &buffer[start as usize..end as usize];
        places.sort_unstable_by_key(|place| record(*place));

        self.writer.end_run();
        for place in places {
            self.writer.write(record(place));
        }
    }

    /// Merges all records into one run. None: there are none.
    pub fn finish(&mut self) -> Option<Run> {
        self.begin_run();
        let mut runs = self.writer.finish();
        while runs.len() > 1 {
            for some in runs.chunks(FAN_IN) {
                merge(some, &mut self.writer);
            }
            runs = self.writer.finish();
        }
        runs.pop()
    }
}
