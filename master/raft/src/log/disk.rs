//! The write-ahead log on disk, built on the `raft-log` library.
//!
//! `raft-log` writes records into chunk files, fdatasyncs them on its own thread before it calls back, and
//! fsyncs the directory when it creates or removes a file. This crate adds four things:
//!
//! * a checksum on each payload's length (`storage/log_record.rs`);
//! * detection of torn writes before the log is opened (`torn_tail.rs`);
//! * a journal in which small appends are synced, from level 7 on (`journal/`);
//! * preallocated blocks beyond the end of the last file, so that admitted entries still fit when another
//!   process fills the disk.
//!
//! A leader syncs an entry before it replicates it. Doing both at once is faster, but openraft 0.9 resumes a
//! leader's term after a restart, so a leader must never lose an entry that a follower has.

use super::journal::{self, Extent, Journal};
use super::torn_tail::cut_torn_tail;
use crate::startup::REMEDY;
use crate::storage::disk_reserve::{DiskReserve, SpaceLevel};
use crate::storage::files::{drop_from_page_cache, invalid};
use crate::storage::identity::KnownLevel;
use crate::storage::log_record::{NoUserData, StoredId, StoredPayload, StoredVote};
use crate::storage::raft_meta::{LogId, Vote};
use crate::types::{self, StorageIOError};
use dfs_proto::FeatureLevel;
use openraft::storage::LogFlushed;
use parking_lot::{Mutex, MutexGuard};
use raft_log::api::raft_log_writer::RaftLogWriter;
use raft_log::{ChunkId, RaftLog, Segment, Types};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};
use tokio::sync::oneshot;

/// A log file is closed at this size; entries of the open one are also kept in memory.
pub(super) const FILE_BYTES: usize = 32 << 20;
/// How many bytes are preallocated beyond the end of the last file.
const AHEAD_BYTES: u64 = 1 << 20;
/// The preallocation is checked once for so many bytes, because each check is a system call.
const HOLD_STEP: u64 = 16 << 10;
/// An upper bound for the size of a record without its payload, and of a commit record.
const SMALL_BYTES: u64 = 128;
/// Memory for entries of closed files.
const CACHE_BYTES: usize = 16 << 20;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogTypes;

/// The waiter for a flush.
pub enum Flushed {
    Raft(LogFlushed<types::TypeConfig>),
    Caller(oneshot::Sender<io::Result<()>>),
}

/// What the library's thread does after a write, and before the next.
pub struct AfterWrite {
    /// None: the library has synced the write.
    unsynced: Option<Unsynced>,
    done: Flushed,
}

/// A write that the journal makes durable.
struct Unsynced {
    journal: Arc<Mutex<Journal>>,
    file: Arc<fs::File>,
    extent: Extent,
}

impl raft_log::Callback for AfterWrite {
    fn send(self, written: io::Result<()>) {
        let sync = |write: Unsynced| write.journal.lock().sync(&write.file, write.extent);
        self.done.send(written.and_then(|()| self.unsynced.map_or(Ok(()), sync)));
    }
}

/// Where a write may be synced.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SyncIn {
    /// Only after such a sync does the library remove purged files.
    LogFile,
    Journal,
}

impl raft_log::Callback for Flushed {
    fn send(self, result: io::Result<()>) {
        match self {
            Self::Raft(callback) => callback.log_io_completed(result),
            // A caller that went away needs no answer.
            Self::Caller(sender) => drop(sender.send(result)),
        }
    }
}

impl Types for LogTypes {
    type LogId = StoredId;
    type LogPayload = StoredPayload;
    type Vote = StoredVote;
    type Callback = AfterWrite;
    type UserData = NoUserData;

    fn log_index(id: &StoredId) -> u64 {
        id.2
    }

    fn payload_size(payload: &StoredPayload) -> u64 {
        payload.data.len() as u64
    }
}

/// The log and the file that it writes.
struct Open {
    log: RaftLog<LogTypes>,
    /// The end offset, in bytes since the start of the log.
    end: u64,
    /// The last file and its start offset; None: not looked up yet.
    last: Option<(Arc<fs::File>, u64)>,
    /// The offset up to which the last file is known to have blocks.
    held_to: u64,
    /// Held during its syncs, and locked before the disk reserve.
    journal: Arc<Mutex<Journal>>,
    level: Arc<KnownLevel>,
    disk_reserve: Arc<DiskReserve>,
}

impl Open {
    /// Writes and syncs records of at most `bytes` bytes, into preallocated blocks.
    fn write(
        &mut self,
        bytes: u64,
        sync_in: SyncIn,
        done: Flushed,
        encode: impl FnOnce(&mut RaftLog<LogTypes>) -> io::Result<Segment>,
    ) -> io::Result<()> {
        self.try_to_hold(bytes);
        let written = encode(&mut self.log)?;
        let from = std::mem::replace(&mut self.end, written.offset + written.size);
        if self.last.as_ref().is_some_and(|(_, begin)| self.end >= begin + FILE_BYTES as u64) {
            // A new file has begun, and is not written before the old one is synced.
            self.try_to_hold(0);
        }

        // Releases below level 7 would ignore the journal.
        let may_journal = sync_in == SyncIn::Journal && self.level.recorded() >= FeatureLevel::V7;
        let unsynced = if may_journal { self.for_journal(from) } else { None };
        self.log.flush(unsynced.is_none(), Some(AfterWrite { unsynced, done }))
    }

    /// The bytes from `from` on, unless they are many or have begun a new file.
    fn for_journal(&self, from: u64) -> Option<Unsynced> {
        let (file, begin) = self.last.as_ref()?;
        let offset = from.checked_sub(*begin)?.try_into().ok()?;
        let length = (self.end - from).try_into().ok()?;
        (length <= journal::WRITE_BYTES_MAX).then(|| Unsynced {
            journal: Arc::clone(&self.journal),
            file: Arc::clone(file),
            extent: Extent { file: *begin, offset, length },
        })
    }

    fn close(mut self) -> io::Result<()> {
        self.log.flush(true, None)?;
        self.log.wait_worker_idle()?;
        self.journal.lock().close()
    }

    fn try_to_hold(&mut self, bytes: u64) {
        if let Err(error) = self.hold(bytes) {
            // The write may still find free space, and reports an error if it does not.
            tracing::warn!(%error, "cannot reserve disk space for the Raft log");
        }
    }

    fn hold(&mut self, bytes: u64) -> io::Result<()> {
        let (file, begin) = match self.last.take().filter(|(_, begin)| self.end < begin + FILE_BYTES as u64) {
            Some(last) => last,
            None => {
                self.held_to = 0;
                let stat = self.log.stat().open_chunk;
                let path = self.log.config().wal.chunk_path(stat.chunk_id);
                (Arc::new(fs::OpenOptions::new().read(true).append(true).open(path)?), stat.global_start)
            }
        };

        let upto = self.end + bytes - begin;
        if upto >= FILE_BYTES as u64 {
            // These bytes start a new file, which briefly has no preallocated blocks. If space is low,
            // release the ballast for it.
            self.disk_reserve.look();
        }

        let (file, _) = self.last.insert((file, begin));
        let wanted = (upto + AHEAD_BYTES).next_multiple_of(HOLD_STEP);
        if wanted > self.held_to {
            self.disk_reserve.hold(file, wanted, SpaceLevel::None)?;
            self.held_to = wanted;
        }
        Ok(())
    }
}

/// The open log. Its lock is held while records are encoded or looked up, never while they are synced.
#[derive(Clone)]
pub struct DiskLog {
    open: Arc<Mutex<Option<Open>>>,
    /// Raft's commit index, written with the next entries. Never locked together with `open`.
    committed: Arc<Mutex<Option<StoredId>>>,
}

fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, "the Raft log is closed")
}

impl DiskLog {
    /// Opens the log in a directory, which is created if missing. `disk_reserve` is the disk's reserve.
    ///
    /// # Errors
    /// When a file cannot be read or written, or holds damage that is not a torn last write.
    pub fn open(dir: &Path, disk_reserve: &Arc<DiskReserve>) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        fs::File::open(dir.parent().unwrap_or(dir))?.sync_all()?;
        let files = log_files(dir)?;
        // A killed process may have left unsynced bytes in the page cache. They count from now on, so sync
        // them. After a failed sync the kernel marks pages clean but may still serve them. Evict them, so
        // that reads return what is on the disk.
        for path in &files {
            let file = fs::File::open(path)?;
            file.sync_data()?;
            drop_from_page_cache(&file);
        }

        fs::File::open(dir)?.sync_all()?;
        let mut config =
            raft_log::Config::new(dir.to_str().ok_or_else(|| invalid("a path that is not UTF-8"))?);
        journal::recover(dir, |begin| config.wal.chunk_path(ChunkId(begin)).into())?;

        // raft-log creates a file before it has synced the previous one, and writes to it only afterwards. So
        // the last write went to the last file that is not empty.
        for path in files.iter().rev() {
            if fs::metadata(path)?.len() > 0 {
                cut_torn_tail(path)?;
                break;
            }
        }

        config.log_cache_capacity = Some(CACHE_BYTES);
        config.wal.read_buffer_size = Some(1 << 20);
        config.wal.chunk_max_size = Some(FILE_BYTES);

        // Batches are made before the log sees them; waiting for more here would only add to every fsync.
        config.wal.flush_batch_wait = Some(std::time::Duration::ZERO);
        let log = RaftLog::open(Arc::new(config)).map_err(|error| {
            // The cause in full: what raft-log was doing, and where.
            io::Error::new(
                error.kind(),
                format!("the Raft log in {} is damaged or cannot be read ({error}): {REMEDY}", dir.display()),
            )
        })?;

        let end = log.stat().open_chunk.global_end;
        let open = Open {
            log,
            end,
            last: None,
            held_to: 0,
            journal: Arc::new(Mutex::new(Journal::new(dir, Arc::clone(disk_reserve)))),
            level: Arc::default(),
            disk_reserve: Arc::clone(disk_reserve),
        };
        Ok(Self { open: Arc::new(Mutex::new(Some(open))), committed: Arc::default() })
    }

    /// Lets the log use the formats that the data directory's feature level allows.
    pub fn follow_level(&self, level: Arc<KnownLevel>) {
        if let Some(open) = self.open.lock().as_mut() {
            open.level = level;
        }
    }

    fn with_open<T>(&self, act: impl FnOnce(&mut Open) -> io::Result<T>) -> io::Result<T> {
        let mut guard: MutexGuard<'_, _> = self.open.lock();
        act(guard.as_mut().ok_or_else(closed)?)
    }

    fn with<T>(&self, act: impl FnOnce(&RaftLog<LogTypes>) -> io::Result<T>) -> io::Result<T> {
        self.with_open(|open| act(&open.log))
    }

    /// The last purged and the last log id.
    pub fn ends(&self) -> io::Result<(Option<LogId>, Option<LogId>)> {
        self.with(|log| {
            let state = log.log_state();
            let purged: Option<LogId> = state.purged().map(Into::into);
            Ok((purged, state.last().map(Into::into).or(purged)))
        })
    }

    /// The offsets that the log's files span, in bytes since its creation.
    pub fn span(&self) -> io::Result<std::ops::Range<u64>> {
        self.with_open(|open| Ok(open.end.saturating_sub(open.log.on_disk_size())..open.end))
    }

    pub fn vote(&self) -> io::Result<Option<Vote>> {
        self.with(|log| Ok(log.log_state().vote().map(|vote| vote.0)))
    }

    /// The last entry that the log knows to be committed; later ones may be, too.
    pub fn committed(&self) -> io::Result<Option<LogId>> {
        self.with(|log| Ok(log.log_state().committed().map(Into::into)))
    }

    /// Records the commit index with the next append. It is not worth a sync of its own.
    pub fn save_committed(&self, committed: &LogId) {
        *self.committed.lock() = Some(committed.into());
    }

    /// Changes the log and waits until the change is on disk.
    async fn synced(
        &self,
        act: impl FnOnce(&mut RaftLog<LogTypes>) -> io::Result<Segment>,
    ) -> io::Result<()> {
        let (sender, receiver) = oneshot::channel();
        self.with_open(|open| open.write(SMALL_BYTES, SyncIn::LogFile, Flushed::Caller(sender), act))?;
        receiver.await.map_err(|_| closed())?
    }

    pub async fn save_vote(&self, vote: Vote) -> io::Result<()> {
        self.synced(|log| log.save_vote(StoredVote(vote))).await
    }

    /// Removes the entries from `index` on.
    pub async fn truncate(&self, index: u64) -> io::Result<()> {
        self.synced(|log| log.truncate(index)).await
    }

    /// Removes the entries up to and including `upto`.
    pub async fn purge(&self, upto: &LogId) -> io::Result<()> {
        self.synced(|log| log.purge(upto.into())).await
    }

    /// Appends entries; `done` is called when they are on disk.
    pub fn append(&self, entries: Vec<(StoredId, StoredPayload)>, done: Flushed) -> io::Result<()> {
        let committed = *self.committed.lock();
        let bytes = entries.iter().map(|(_, payload)| SMALL_BYTES + payload.data.len() as u64).sum();
        self.with_open(|open| {
            open.write(bytes, SyncIn::Journal, done, |log| {
                let mut end = log.append(entries)?;
                // After the entries: if it came first, a power loss could tear it and leave complete entries
                // after the damage.
                if let Some(committed) = committed {
                    let state = log.log_state();
                    if state.committed() < Some(&committed) && Some(&committed) <= state.last() {
                        end = log.commit(committed)?;
                    }
                }
                Ok(end)
            })
        })
    }

    /// Reads the entries in `[from, to)`, and stops once they total `max_bytes`.
    pub fn read(&self, from: u64, to: u64, max_bytes: usize) -> io::Result<Vec<(LogId, StoredPayload)>> {
        self.with(|log| {
            let mut found = Vec::new();
            let mut bytes = 0;
            for entry in log.read(from, to) {
                let (id, payload) = entry?;
                bytes += payload.data.len();
                found.push(((&id).into(), payload));
                if bytes >= max_bytes {
                    break;
                }
            }
            Ok(found)
        })
    }

    /// Syncs what is left and releases the directory.
    pub fn close(&self) {
        if let Some(Err(error)) = self.open.lock().take().map(Open::close) {
            tracing::warn!(%error, "cannot close the Raft log cleanly; the next start recovers it");
        }
    }
}

/// Shorthand for openraft's error about reading the log.
pub fn read_error(error: &io::Error) -> types::StorageError {
    StorageIOError::read_logs(openraft::AnyError::new(error)).into()
}

/// Shorthand for openraft's error about writing the log.
pub fn write_error(error: &io::Error) -> types::StorageError {
    StorageIOError::write_logs(openraft::AnyError::new(error)).into()
}

pub(super) fn log_files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files: Vec<PathBuf> = fs::read_dir(dir)?
        .map(|entry| entry.map(|entry| entry.path()))
        .filter(|path| path.as_ref().is_ok_and(|path| path.extension().is_some_and(|e| e == "wal")))
        .collect::<Result<_, _>>()?;
    files.sort();
    Ok(files)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::log::torn_tail::SECTOR;
    use proptest::prelude::*;
    use raft_log::codeq::{Decode, Encode};

    pub fn open(dir: &Path) -> io::Result<DiskLog> {
        DiskLog::open(dir, &Arc::new(DiskReserve::unlimited()))
    }

    pub fn id(index: u64) -> StoredId {
        StoredId(1, 1, index)
    }

    pub async fn append(log: &DiskLog, indices: std::ops::Range<u64>, size: usize) {
        for index in indices {
            let (sender, receiver) = oneshot::channel();
            let data = vec![u8::try_from(index % 250).unwrap() + 1; size].into();
            log.append(vec![(id(index), StoredPayload { kind: 1, data })], Flushed::Caller(sender)).unwrap();
            receiver.await.unwrap().unwrap();
        }
    }

    pub fn indices(log: &DiskLog) -> Vec<u64> {
        log.read(0, u64::MAX, usize::MAX).unwrap().iter().map(|(id, _)| id.index).collect()
    }

    async fn filled(entries: u64, size: usize) -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let log = open(dir.path()).unwrap();
        log.save_vote(Vote::new_committed(1, 1)).await.unwrap();
        append(&log, 0..entries, size).await;
        log.close();
        let file = log_files(dir.path()).unwrap().pop().unwrap();
        (dir, file)
    }

    #[tokio::test]
    async fn what_was_synced_is_there_after_reopening() {
        let (dir, _) = filled(10, 100).await;
        let log = open(dir.path()).unwrap();
        assert_eq!(log.vote().unwrap(), Some(Vote::new_committed(1, 1)));
        assert_eq!(indices(&log), (0..10).collect::<Vec<_>>());
        log.purge(&(&id(3)).into()).await.unwrap();
        log.truncate(8).await.unwrap();
        log.close();
        let log = open(dir.path()).unwrap();
        assert_eq!(indices(&log), [4, 5, 6, 7]);
        assert_eq!(log.ends().unwrap(), (Some((&id(3)).into()), Some((&id(7)).into())));
    }

    #[tokio::test]
    async fn the_file_that_is_written_has_blocks_ahead_of_its_end_also_after_a_new_one_began() {
        let dir = tempfile::tempdir().unwrap();
        let disk_reserve = Arc::new(DiskReserve::open(&dfs_env::Env::real(), dir.path(), 4 << 20));
        let place = dir.path().join("log");
        let log = DiskLog::open(&place, &disk_reserve).unwrap();
        let ahead = || {
            let file = fs::metadata(log_files(&place).unwrap().pop().unwrap()).unwrap();
            std::os::unix::fs::MetadataExt::blocks(&file) * 512 - file.len()
        };

        for megabyte in 0..34 {
            append(&log, megabyte..megabyte + 1, 1 << 20).await;
            assert!(ahead() >= AHEAD_BYTES, "after {megabyte} MiB");
        }
        assert_eq!(log_files(&place).unwrap().len(), 2);

        log.close();
        let log = DiskLog::open(&place, &disk_reserve).unwrap();
        assert_eq!(indices(&log), (0..34).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn a_last_record_cut_short_anywhere_loses_only_itself() {
        for cut in [1, 3, 20, 50, 115] {
            let (dir, file) = filled(5, 100).await;
            let length = fs::metadata(&file).unwrap().len();
            fs::OpenOptions::new().write(true).open(&file).unwrap().set_len(length - cut).unwrap();
            let log = open(dir.path()).unwrap();
            assert_eq!(indices(&log), [0, 1, 2, 3], "cut {cut}");
            append(&log, 4..6, 10).await;
            log.close();
            assert_eq!(indices(&open(dir.path()).unwrap()), (0..6).collect::<Vec<_>>());
        }
    }

    #[tokio::test]
    async fn a_last_record_with_an_unwritten_sector_is_cut_off() {
        let (dir, file) = filled(3, 3000).await;
        let mut bytes = fs::read(&file).unwrap();
        let sector = (bytes.len() - 1500) / SECTOR * SECTOR;
        bytes[sector..sector + SECTOR].fill(0);
        fs::write(&file, &bytes).unwrap();
        assert_eq!(indices(&open(dir.path()).unwrap()), [0, 1]);
    }

    #[tokio::test]
    async fn a_torn_record_that_filled_a_file_is_cut_off_only_while_the_next_file_is_empty() {
        let dir = tempfile::tempdir().unwrap();
        let log = open(dir.path()).unwrap();
        append(&log, 0..1, FILE_BYTES - 2000).await;
        append(&log, 1..2, 3000).await;
        log.close();

        let [full, next] = log_files(dir.path()).unwrap().try_into().unwrap();
        let mut bytes = fs::read(&full).unwrap();
        let sector = (bytes.len() - 1500) / SECTOR * SECTOR;
        bytes[sector..].fill(0);
        fs::write(&full, &bytes).unwrap();
        assert!(open(dir.path()).is_err(), "the record was synced before the next file was written");

        fs::write(&next, []).unwrap();
        let log = open(dir.path()).unwrap();
        assert_eq!(indices(&log), [0]);
        append(&log, 1..3, 3000).await;
        log.close();
        assert_eq!(indices(&open(dir.path()).unwrap()), [0, 1, 2]);
    }

    #[tokio::test]
    async fn a_flipped_bit_is_refused_wherever_it_is() {
        let (dir, file) = filled(6, 64).await;
        let whole = fs::read(&file).unwrap();
        // Every byte of the last three records. A record has 52 bytes of framing.
        let from = whole.len() - 3 * (52 + 64);
        for at in from..whole.len() {
            let mut bytes = whole.clone();
            bytes[at] ^= 0x10;
            fs::write(&file, &bytes).unwrap();

            let error = match open(dir.path()) {
                Err(error) => error.to_string(),
                // A flip in the last record's type may yield a record that extends beyond the end of the
                // file.
                Ok(log) => {
                    assert!(indices(&log).len() >= 5, "byte {at}: {:?}", indices(&log));
                    log.close();
                    for file in log_files(dir.path()).unwrap() {
                        fs::remove_file(file).unwrap();
                    }
                    assert!(at >= whole.len() - (52 + 64), "byte {at} of {} was not refused", whole.len());
                    continue;
                }
            };
            assert!(error.contains("damaged") && !error.contains('\n'), "{error}");
        }
    }

    #[tokio::test]
    async fn a_copy_of_the_first_record_cannot_reset_the_vote_and_the_entries() {
        let (dir, file) = filled(3, 64).await;
        let mut bytes = fs::read(&file).unwrap();
        let mut rest = bytes.as_slice();
        raft_log::RaftLogRecord::<LogTypes>::decode(&mut rest).unwrap();
        let first_length = bytes.len() - rest.len();
        let damage = format!("damaged at byte {} ", bytes.len());
        bytes.extend_from_within(..first_length);
        fs::write(&file, &bytes).unwrap();

        let error = open(dir.path()).map(|log| (log.vote(), log.ends())).unwrap_err().to_string();

        assert!(error.contains(&damage), "{error}");
        assert_eq!(fs::read(&file).unwrap(), bytes);
    }

    #[tokio::test]
    async fn what_is_committed_is_noted_with_the_next_entries_and_hides_no_damage_before_it() {
        let dir = tempfile::tempdir().unwrap();
        let log = open(dir.path()).unwrap();
        append(&log, 0..3, 64).await;
        log.save_committed(&(&id(1)).into());
        assert_eq!(log.committed().unwrap(), None);

        append(&log, 3..4, 64).await;
        // A commit index beyond the end of the log is ignored.
        log.save_committed(&(&id(9)).into());
        append(&log, 4..5, 64).await;
        log.save_committed(&(&id(3)).into());
        append(&log, 5..6, 64).await;
        log.close();

        let file = log_files(dir.path()).unwrap().pop().unwrap();
        let whole = fs::read(&file).unwrap();
        let log = open(dir.path()).unwrap();
        assert_eq!((log.committed().unwrap(), indices(&log)), (Some((&id(3)).into()), (0..6).collect()));

        log.close();
        for later in log_files(dir.path()).unwrap().into_iter().filter(|path| *path > file) {
            fs::remove_file(later).unwrap();
        }

        // The last entry and the commit record after it: type, log id, checksum.
        for at in whole.len() - (52 + 64) - 36..whole.len() {
            let mut bytes = whole.clone();
            bytes[at] ^= 0x10;
            fs::write(&file, &bytes).unwrap();
            let error = open(dir.path()).err().map(|error| error.to_string()).unwrap_or_default();
            assert!(error.contains("damaged"), "byte {at} of {}: {error:?}", whole.len());
        }
    }

    proptest! {
        #[test]
        fn records_survive_the_way_through_bytes(
            numbers: (u64, u64, u64),
            kind in 0_u32..3,
            data: Vec<u8>,
            committed: bool,
        ) {
            let mut bytes = Vec::new();
            let id = StoredId(numbers.0, numbers.1, numbers.2);
            let payload = StoredPayload { kind, data: data.into() };
            let vote = StoredVote(if committed {
                Vote::new_committed(numbers.0, numbers.1)
            } else {
                Vote::new(numbers.0, numbers.1)
            });
            id.encode(&mut bytes).unwrap();
            payload.encode(&mut bytes).unwrap();
            vote.encode(&mut bytes).unwrap();
            let mut rest = bytes.as_slice();
            prop_assert_eq!(StoredId::decode(&mut rest).unwrap(), id);
            prop_assert_eq!(StoredPayload::decode(&mut rest).unwrap(), payload);
            prop_assert_eq!(StoredVote::decode(&mut rest).unwrap(), vote);
            prop_assert!(rest.is_empty());
        }
    }
}
