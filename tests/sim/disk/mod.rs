//! A disk that forgets: what was not synced when its machine crashed is lost, or torn, as the seed decides.
//!
//! ```text
//!   write ──► pending ──sync_data──► durable        names ──► live ──sync_dir──► durable
//! ```
//!
//! A crash of a chunk daemon's disk keeps a prefix of each file's pending writes, tears the next one, and takes
//! back all unsynced names. A master's disk keeps any pending sectors, and a prefix of the changes of names.
//!
//! It may be slow for a while, or full, and it sees every record that a daemon writes, also one that is cut
//! again.

mod calls;
mod content;
mod names;
pub mod trap;

use crate::chunks::{Replica, chunk_of, parse};
use crate::pages::Pages;
use content::Content;
use dfs_chunkd::store::format::{FILE_HEADER, FileHeader, Record, RecordKind};
use dfs_proto::{ChunkId, Epoch};
use names::{Names, Shared};
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::IndexedRandom};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use trap::Trap;

const CAPACITY: u64 = 4 << 30;
/// A vote takes less than this in the log, and an entry more.
const SHORT_WRITE: usize = 64;

/// What a crash did; a run in which no crash ever lost anything tested nothing.
#[derive(Default, Clone, Copy, Debug)]
pub struct Losses {
    pub writes_lost: u64,
    pub writes_torn: u64,
    /// Sectors that survived although an earlier one did not.
    pub writes_reordered: u64,
    pub names_lost: u64,
}

/// The disk of one simulated machine. It outlives its machine's crashes.
#[derive(Clone, Default)]
pub struct SimDisk {
    names: Arc<Mutex<Names>>,
    medium: Arc<Mutex<Medium>>,
    is_of_master: bool,
}

/// How the disk is, and what it has seen of chunk files since its machine started.
#[derive(Default)]
struct Medium {
    /// How long a call takes.
    lag: Duration,
    /// Nothing may grow any more.
    full: bool,
    /// The files may occupy only this much.
    capacity: Option<u64>,
    refused: u64,
    fails_syncs: bool,
    trap: Option<Trap>,
    is_halted: bool,
    /// Counts the power cuts of a master's machine.
    boots: u64,
    /// Decides which records of new fragments are stored wrong, and counts them.
    corruption: Option<(Corrupts, u64)>,
    epochs: BTreeMap<ChunkId, Epoch>,
    /// Records of an epoch that had ended.
    violations: Vec<String>,
}

impl Medium {
    fn on_chunk_write(&mut self, chunk: ChunkId, bytes: &mut [u8], offset: usize) {
        self.written(chunk, bytes, offset);

        let is_data = |record: Record| record.kind == RecordKind::Data;
        if let Some((corrupts, count)) = &mut self.corruption
            && turmoil::sim_elapsed() < Some(crate::world::FAULTS_END)
            && Record::decode(bytes, chunk, offset as u64).is_ok_and(is_data)
            && corrupts(chunk)
        {
            *bytes.last_mut().expect("a record") ^= 1;
            *count += 1;
        }
    }

    fn written(&mut self, chunk: ChunkId, mut bytes: &[u8], offset: usize) {
        if offset == 0
            && let Some(Ok(header)) = bytes.get(..FILE_HEADER).map(FileHeader::decode)
        {
            self.raise(chunk, header.epoch);
            return;
        }

        let mut position = offset as u64;
        while let Ok(record) = Record::decode(bytes, chunk, position) {
            let epoch = self.epochs.get(&chunk).copied().unwrap_or(Epoch(0));
            if record.kind == RecordKind::Data && record.epoch < epoch {
                self.violations.push(format!(
                    "a record of epoch {} was written to chunk {chunk} after epoch {epoch} began",
                    record.epoch
                ));
            }

            self.raise(chunk, record.epoch);
            let length = usize::try_from(record.end_position() - position).unwrap_or(usize::MAX);
            position = record.end_position();
            bytes = bytes.get(length..).unwrap_or_default();
        }
    }

    fn raise(&mut self, chunk: ChunkId, epoch: Epoch) {
        let known = self.epochs.entry(chunk).or_insert(epoch);
        *known = epoch.max(*known);
    }
}

type Corrupts = Box<dyn FnMut(ChunkId) -> bool + Send>;

impl SimDisk {
    pub fn of_master() -> Self {
        Self { is_of_master: true, ..Self::default() }
    }

    /// The machine loses its power.
    pub fn crash(&self, seed: u64) -> Losses {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut names = self.names.lock();
        if self.is_of_master {
            let kept = random.random_range(0..=names.unsynced_changes());
            names.persist_oldest(kept);
            self.medium.lock().boots += 1;
        }

        let mut losses = Losses { names_lost: names.crash(), ..Losses::default() };
        for content in names.live.values() {
            if self.is_of_master {
                content.lock().crash_out_of_order(&mut random, &mut losses);
            } else {
                content.lock().crash_in_order(&mut random, &mut losses);
            }
        }

        // An epoch that was not synced may be lost.
        self.medium.lock().epochs.clear();
        self.resume();
        losses
    }

    /// Takes calls again after a trap has halted it.
    pub fn resume(&self) {
        self.medium.lock().is_halted = false;
    }

    pub fn set_trap(&self, trap: Option<Trap>) {
        self.medium.lock().trap = trap;
    }

    /// Whether a trap is set and has not struck.
    pub fn has_trap(&self) -> bool {
        self.medium.lock().trap.is_some()
    }

    /// From now on every sync fails; or works again.
    pub fn fail_syncs(&self, fails: bool) {
        self.medium.lock().fails_syncs = fails;
    }

    /// Takes a copy of each file of another disk.
    pub fn copy_from(&self, other: &Self) {
        let mut names = self.names.lock();
        for (name, content) in &other.names.lock().live {
            let copy = Content::of(content.lock().live.clone());
            names.live.insert(name.clone(), Arc::new(Mutex::new(copy)));
        }
        names.durable = names.live.clone();
    }

    /// Everything below a directory is gone, as with a new disk.
    pub fn wipe(&self, below: &Path) {
        self.names.lock().wipe(below);
        self.medium.lock().epochs.clear();
    }

    /// Puts the bytes of a short write to a file in the place of the last write of that length. False: no two
    /// have one length.
    pub fn repeat_short_write(&self, path: &Path, seed: u64) -> bool {
        let names = self.names.lock();
        let mut content = names.live[path].lock();
        let in_file = content.writes.iter().filter(|write| write.end <= content.live.len());
        let short: Vec<_> = in_file.filter(|write| write.len() < SHORT_WRITE).cloned().collect();
        let Some((last, earlier)) = short.split_last() else { return false };

        let alike: Vec<_> = earlier.iter().filter(|write| write.len() == last.len()).collect();
        let Some(source) = alike.choose(&mut SmallRng::seed_from_u64(seed)) else { return false };
        let bytes = content.live.to_vec();
        content.sync();
        content.overwrite_medium(&bytes[source.start..source.end], last.start);
        content.forget_cached();
        true
    }

    /// Flips one bit of one of the files that `may` be changed; of which.
    pub fn rot(&self, seed: u64, may: impl Fn(&Path, &Pages) -> bool) -> Option<PathBuf> {
        let mut random = SmallRng::seed_from_u64(seed);
        let names = self.names.lock();
        let files: Vec<_> =
            names.live.iter().filter(|(path, content)| may(path, &content.lock().live)).collect();
        let (path, content) = files.get(random.random_range(0..files.len().max(1)))?;
        let mut content = content.lock();
        let bit = random.random_range(0..content.live.len() * 8);
        content.flip(bit);
        Some((*path).clone())
    }

    /// The bytes of all files.
    pub fn used(&self) -> u64 {
        self.names.lock().occupied()
    }

    /// Whether a crash now could lose bytes of a file that outlives it.
    pub fn is_dirty(&self) -> bool {
        self.names.lock().durable.values().any(|content| content.lock().is_dirty())
    }

    /// From now on every call takes this long.
    pub fn slow_down(&self, lag: Duration) {
        self.medium.lock().lag = lag;
    }

    /// From now on nothing may grow; or it may again. Answers how many writes were refused.
    pub fn fill(&self, full: bool) -> u64 {
        let mut medium = self.medium.lock();
        medium.full = full;
        medium.capacity = None;
        std::mem::take(&mut medium.refused)
    }

    /// From now on, an appended record is stored wrong, without an error, if `corrupts` says so for its
    /// chunk.
    pub fn corrupt_fragments(&self, corrupts: Corrupts) {
        self.medium.lock().corruption = Some((corrupts, 0));
    }

    pub fn corrupted_fragments(&self) -> u64 {
        self.medium.lock().corruption.as_ref().map_or(0, |(_, count)| *count)
    }

    /// What was written although it must not be, since the last call.
    pub fn violations(&self) -> Vec<String> {
        std::mem::take(&mut self.medium.lock().violations)
    }

    /// Whether some file as its machine sees it is like this.
    pub fn any(&self, like: impl Fn(&Path, &Pages) -> bool) -> bool {
        self.names.lock().live.iter().any(|(path, content)| like(path, &content.lock().live))
    }

    /// Whether a file or a directory has this name.
    pub fn has(&self, path: &Path) -> bool {
        self.names.lock().below(path).next().is_some()
    }

    pub fn paths(&self) -> Vec<PathBuf> {
        self.names.lock().live.keys().cloned().collect()
    }

    /// The bytes of the files of this name in any directory.
    pub fn named(&self, name: &str) -> Vec<Vec<u8>> {
        let names = self.names.lock();
        let named = names.live.iter().filter(|(path, _)| path.ends_with(name));
        named.map(|(_, content)| content.lock().live.to_vec()).collect()
    }

    /// Every chunk file as its machine sees it. One that has not changed is not read again.
    pub fn replicas(&self) -> Vec<(ChunkId, Arc<Replica>)> {
        let names = self.names.lock();
        let chunks = names.live.iter().filter_map(|(path, content)| Some((chunk_of(path)?, content)));
        let read = |(chunk, content): (ChunkId, &Shared)| {
            let mut content = content.lock();
            let content = &mut *content;
            (chunk, Arc::clone(content.replica.get_or_insert_with(|| Arc::new(parse(chunk, &content.live)))))
        };
        chunks.map(read).collect()
    }
}
