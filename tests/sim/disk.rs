//! A disk that forgets: what was not synced when its machine crashed is lost, or torn, as the seed decides.
//!
//! ```text
//!   write ──► pending ──sync_data──► durable        names ──► live ──sync_dir──► durable
//!                │ crash: a prefix survives,            │ crash: back to durable
//!                ▼ the last one torn                    ▼
//! ```
//!
//! It may be slow for a while, or full, and it sees every record that a daemon writes, also one that is cut
//! again.

use crate::chunks::{Replica, chunk_of, parse};
use crate::pages::Pages;
use dfs_chunkd::store::format::{FILE_HEADER, FileHeader, Record, RecordKind};
use dfs_env::disk::{Disk, DiskFile, OpenMode, Space};
use dfs_proto::{ChunkId, Epoch};
use parking_lot::Mutex;
use rand::{Rng, RngExt, SeedableRng, rngs::SmallRng};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const CAPACITY: u64 = 4 << 30;

enum Change {
    Write { offset: usize, bytes: Vec<u8> },
    SetLen(usize),
}

/// `live` is `durable` with everything that is pending.
#[derive(Default)]
struct Content {
    live: Pages,
    durable: Pages,
    pending: Vec<Change>,
    /// What a checker read in it, until it changes.
    replica: Option<Arc<Replica>>,
}

fn apply(bytes: &mut Pages, change: &Change) {
    match change {
        Change::Write { offset, bytes: new } => bytes.write_at(new, *offset),
        Change::SetLen(length) => bytes.set_len(*length),
    }
}

type Shared = Arc<Mutex<Content>>;

#[derive(Default)]
struct Names {
    live: BTreeMap<PathBuf, Shared>,
    durable: BTreeMap<PathBuf, Shared>,
}

/// What a crash did; a run in which no crash ever lost anything tested nothing.
#[derive(Default, Clone, Copy, Debug)]
pub struct Losses {
    pub writes_lost: u64,
    pub writes_torn: u64,
    pub names_lost: u64,
}

/// The disk of one simulated machine. It outlives its machine's crashes.
#[derive(Clone, Default)]
pub struct SimDisk {
    names: Arc<Mutex<Names>>,
    medium: Arc<Mutex<Medium>>,
}

/// How the disk is, and what it has seen of chunk files since its machine started.
#[derive(Default)]
struct Medium {
    /// How long a call takes.
    lag: Duration,
    /// Nothing may grow any more.
    full: bool,
    refused: u64,
    /// Decides which records of new fragments are stored wrong, and counts them.
    corruption: Option<(Corrupts, u64)>,
    epochs: BTreeMap<ChunkId, Epoch>,
    /// Records of an epoch that had ended.
    violations: Vec<String>,
}

impl Medium {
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
    /// The machine stops here: keeps a random prefix of each file's unsynced writes, tears the next one, and
    /// takes back names that were not synced.
    pub fn crash(&self, seed: u64) -> Losses {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut losses = Losses::default();
        let mut names = self.names.lock();
        losses.names_lost +=
            names.live.keys().filter(|name| !names.durable.contains_key(*name)).count() as u64;
        names.live = names.durable.clone();

        // An epoch that was not synced may be lost.
        self.medium.lock().epochs.clear();
        for content in names.live.values() {
            let mut content = content.lock();
            let pending = std::mem::take(&mut content.pending);
            let kept = random.random_range(0..=pending.len());
            let mut survivor = std::mem::take(&mut content.durable);
            for change in &pending[..kept] {
                apply(&mut survivor, change);
            }

            losses.writes_lost += (pending.len() - kept) as u64;
            if let Some(Change::Write { offset, bytes }) = pending.get(kept)
                && random.next_u32().is_multiple_of(2)
            {
                let torn = random.random_range(0..bytes.len().max(1));
                apply(&mut survivor, &Change::Write { offset: *offset, bytes: bytes[..torn].to_vec() });
                losses.writes_torn += 1;
            }

            content.live = survivor.clone();
            content.durable = survivor;
            content.replica = None;
        }

        losses
    }

    /// Takes a copy of each file of another disk.
    pub fn copy_from(&self, other: &Self) {
        let mut names = self.names.lock();
        for (name, content) in &other.names.lock().live {
            let live = content.lock().live.clone();
            let copy = Content { durable: live.clone(), live, ..Content::default() };
            names.live.insert(name.clone(), Arc::new(Mutex::new(copy)));
        }
        names.durable = names.live.clone();
    }

    /// Everything below a directory is gone, as with a new disk.
    pub fn wipe(&self, below: &Path) {
        let mut names = self.names.lock();
        names.live.retain(|name, _| !name.starts_with(below));
        names.durable.retain(|name, _| !name.starts_with(below));
        self.medium.lock().epochs.clear();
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
        content.live.flip(bit);
        content.durable.flip(bit);
        content.replica = None;
        Some((*path).clone())
    }

    /// The bytes of all files.
    pub fn used(&self) -> u64 {
        self.names.lock().live.values().map(|content| content.lock().live.len() as u64).sum()
    }

    /// Whether a crash now could lose bytes of a file that outlives it.
    pub fn is_dirty(&self) -> bool {
        self.names.lock().durable.values().any(|content| !content.lock().pending.is_empty())
    }

    /// From now on every call takes this long.
    pub fn slow_down(&self, lag: Duration) {
        self.medium.lock().lag = lag;
    }

    /// From now on nothing may grow; or it may again. Answers how many writes were refused.
    pub fn fill(&self, full: bool) -> u64 {
        let mut medium = self.medium.lock();
        medium.full = full;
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
            let Content { live, replica, .. } = &mut *content;
            (chunk, Arc::clone(replica.get_or_insert_with(|| Arc::new(parse(chunk, live)))))
        };
        chunks.map(read).collect()
    }
}

impl Disk for SimDisk {
    fn machine(&self) -> String {
        format!("{:p}", Arc::as_ptr(&self.medium))
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let mut names = self.names.lock();
        let content = match (names.live.get(path), mode) {
            (Some(_), OpenMode::CreateNew) => return Err(io::ErrorKind::AlreadyExists.into()),
            (Some(content), _) => Arc::clone(content),
            (None, OpenMode::CreateNew) => Arc::clone(names.live.entry(path.to_owned()).or_default()),
            (None, _) => return Err(io::ErrorKind::NotFound.into()),
        };
        let medium = Arc::clone(&self.medium);
        Ok(Arc::new(SimFile { content, medium, chunk: chunk_of(path) }))
    }

    fn create_dir_all(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        // Directories are the prefixes of file names.
        let names = self.names.lock();
        let depth = path.components().count();
        let mut found: Vec<PathBuf> = names
            .live
            .keys()
            .filter(|name| name.starts_with(path) && name.components().count() > depth)
            .map(|name| name.components().take(depth + 1).collect())
            .collect();
        found.dedup();
        Ok(found)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut names = self.names.lock();
        let content = names.live.remove(from).ok_or(io::ErrorKind::NotFound)?;
        names.live.insert(to.to_owned(), content);
        if let Some(chunk) = chunk_of(to) {
            self.medium.lock().epochs.remove(&chunk);
        }
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        if let Some(chunk) = chunk_of(path) {
            self.medium.lock().epochs.remove(&chunk);
        }
        self.names.lock().live.remove(path).map(|_| ()).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.names.lock().live.retain(|name, _| !name.starts_with(path));
        Ok(())
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let mut names = self.names.lock();
        let below = |name: &Path| name.parent() == Some(path);
        let Names { live, durable } = &mut *names;
        durable.retain(|name, _| !below(name));
        durable.extend(
            live.iter()
                .filter(|(name, _)| below(name))
                .map(|(name, content)| (name.clone(), Arc::clone(content))),
        );
        Ok(())
    }

    fn space(&self, _path: &Path) -> io::Result<Space> {
        let used = self.used();
        let free = if self.medium.lock().full { 0 } else { CAPACITY.saturating_sub(used) };
        Ok(Space { total_bytes: CAPACITY, free_bytes: free })
    }

    fn lag(&self) -> Duration {
        self.medium.lock().lag
    }
}

struct SimFile {
    content: Shared,
    medium: Arc<Mutex<Medium>>,
    chunk: Option<ChunkId>,
}

impl SimFile {
    fn change(&self, mut change: Change) -> io::Result<()> {
        let mut content = self.content.lock();
        let mut medium = self.medium.lock();
        let end = match &change {
            Change::Write { offset, bytes } => offset + bytes.len(),
            Change::SetLen(length) => *length,
        };
        if medium.full && end > content.live.len() {
            medium.refused += 1;
            return Err(io::ErrorKind::StorageFull.into());
        }

        if let (Some(chunk), Change::Write { offset, bytes }) = (self.chunk, &mut change) {
            medium.written(chunk, bytes, *offset);
            let is_data = |record: Record| record.kind == RecordKind::Data;
            if let Some((corrupts, count)) = &mut medium.corruption
                && turmoil::sim_elapsed() < Some(crate::world::FAULTS_END)
                && Record::decode(bytes, chunk, *offset as u64).is_ok_and(is_data)
                && corrupts(chunk)
            {
                *bytes.last_mut().expect("a record") ^= 1;
                *count += 1;
            }
        }

        apply(&mut content.live, &change);
        content.pending.push(change);
        content.replica = None;
        Ok(())
    }
}

fn position(offset: u64) -> io::Result<usize> {
    usize::try_from(offset).map_err(io::Error::other)
}

impl DiskFile for SimFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        Ok(self.content.lock().live.read_at(buffer, position(offset)?))
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.change(Change::Write { offset: position(offset)?, bytes: bytes.to_vec() })
    }

    fn write_vectored_at(&self, parts: &[io::IoSlice<'_>], offset: u64) -> io::Result<()> {
        let mut bytes = Vec::with_capacity(parts.iter().map(|part| part.len()).sum());
        parts.iter().for_each(|part| bytes.extend_from_slice(part));
        self.change(Change::Write { offset: position(offset)?, bytes })
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.content.lock().live.len() as u64)
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.change(Change::SetLen(position(length)?))
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut content = self.content.lock();
        let Content { live, durable, pending, .. } = &mut *content;
        if !pending.is_empty() {
            pending.clear();
            *durable = live.clone();
        }
        Ok(())
    }
}
