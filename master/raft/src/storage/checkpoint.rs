//! Checkpoint files (Raft snapshots): the state as of one log entry.
//!
//! ```text
//! header   "dfsSNAP1"  u32 length  AppliedRow (protobuf, length bytes)  u32 CRC-32C of all before
//! block    u32 length > 0  payload  u32 CRC-32C of length and payload      any number of them
//!          payload: rows in key order, each u32 key length, u32 value length, key, value
//! end      u32 0  u64 number of rows  u32 CRC-32C of the twelve bytes before
//! ```
//!
//! From feature level 7 the magic is "dfsSNAP2". Each payload is then one zstd frame, and the end also has the
//! size of all uncompressed payloads, as a u64 after the number of rows.
//!
//! Numbers are little endian. A file is written under a temporary name, fsynced, read back from the medium
//! and verified. Only then is it renamed into place and the directory fsynced.
//!
//! The two newest checkpoints are kept. The log is purged at most up to the older one, so one unreadable file
//! loses nothing. A master that has just received a checkpoint has no log before it. Until its next
//! checkpoint it must not lose both that file and its state store; if it does, it gets everything from the
//! other masters again. A master that trusts its state store keeps a checkpoint only for a transfer.

use super::files::{create_anew, invalid, settle};
use super::raft_meta::{self, AppliedRow, SnapshotMeta};
use super::state_store::export::Rows;
use bytes::{Buf, Bytes};
use dfs_env::defect::{self, Defect};
use dfs_env::disk::{OpenMode, if_exists};
use dfs_env::{Disk, DiskFile};
use dfs_proto::FeatureLevel;
use dfs_proto::checksum::{crc32c, crc32c_append};
use prost::Message;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

const MAGIC: &[u8; 8] = b"dfsSNAP1";
const COMPRESSED_MAGIC: &[u8; 8] = b"dfsSNAP2";
const ZSTD_LEVEL: i32 = 1;
/// A file is synced after this many bytes. One sync of gigabytes would hold up those of the Raft log.
pub const SYNC_BYTES: u64 = 32 << 20;
/// How often a long step logs its progress.
pub const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// The target size of a block, and its maximum size (a row is never split).
pub const BLOCK_BYTES: usize = 256 << 10;
const BLOCK_MAX: u32 = 64 << 20;
const EXTENSION: &str = "snapshot";
/// Ends the name of a partly received checkpoint. Earlier releases remove it like any `.tmp` file.
pub const PARTIAL_SUFFIX: &str = ".partial.tmp";

/// A checkpoint's bytes: in memory, or a file that stays readable after it is unlinked.
#[derive(Clone)]
pub struct CheckpointData(Source, ReadPosition);

/// The offset that the latest reader of a checkpoint has reached.
pub type ReadPosition = Arc<AtomicU64>;

/// Takes a row's key and value.
pub type EachRow<'a> = dyn FnMut(&[u8], &[u8]) -> io::Result<()> + 'a;

#[derive(Clone)]
enum Source {
    File(Arc<dyn DiskFile>, PathBuf),
    Memory(Bytes),
}

impl CheckpointData {
    fn of(source: Source) -> Self {
        Self(source, ReadPosition::default())
    }

    /// The same bytes, whose readers report to `position`.
    pub fn watched(self, position: &ReadPosition) -> Self {
        Self(self.0, Arc::clone(position))
    }

    /// No bytes at all.
    pub fn empty() -> Self {
        Self::of(Source::Memory(Bytes::new()))
    }

    /// The bytes of a file.
    ///
    /// # Errors
    /// When it cannot be opened.
    pub fn file(disk: &dyn Disk, path: &Path) -> io::Result<Self> {
        Ok(Self::of(Source::File(disk.open(path, OpenMode::Read)?, path.to_owned())))
    }

    /// None: the bytes are in memory.
    pub(super) fn path(&self) -> Option<&Path> {
        match &self.0 {
            Source::File(_, path) => Some(path),
            Source::Memory(_) => None,
        }
    }

    pub fn memory(bytes: Bytes) -> Self {
        Self::of(Source::Memory(bytes))
    }

    /// Up to `length` bytes from `offset`; empty at the end.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn read_at(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        match &self.0 {
            Source::Memory(bytes) => {
                let from = usize::try_from(offset).unwrap_or(usize::MAX).min(bytes.len());
                Ok(bytes.slice(from..(from + length).min(bytes.len())))
            }
            Source::File(file, _) => {
                let mut buffer = vec![0; length];
                let mut done = 0;
                while done < length {
                    match file.read_at(&mut buffer[done..], offset + done as u64)? {
                        0 => break,
                        n => done += n,
                    }
                }

                buffer.truncate(done);
                Ok(buffer.into())
            }
        }
    }

    /// The length in bytes.
    ///
    /// # Errors
    /// When the file cannot be asked.
    pub fn length(&self) -> io::Result<u64> {
        match &self.0 {
            Source::Memory(bytes) => Ok(bytes.len() as u64),
            Source::File(file, _) => file.len(),
        }
    }

    /// About the size without compression. It is the length if the file's end is damaged.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn row_bytes(&self) -> io::Result<u64> {
        const END_BYTES: usize = 24;

        let length = self.length()?;
        let end = self.read_at(length.saturating_sub(END_BYTES as u64), END_BYTES)?;
        if end.len() < END_BYTES || self.read_at(0, MAGIC.len())? != COMPRESSED_MAGIC.as_slice() {
            return Ok(length);
        }

        let mut numbers = &end[4..];
        let rows = numbers.get_u64_le();
        let totals = Totals { is_compressed: true, rows, bytes: numbers.get_u64_le() };
        Ok(if end == totals.end() { totals.bytes } else { length })
    }

    /// The length of the header and the blocks that precede the first damaged or missing byte.
    pub fn intact_length(&self) -> u64 {
        let Ok(mut reader) = self.open() else { return 0 };
        while matches!(reader.stored_block(), Ok(Some(_))) {}
        reader.checked_bytes
    }

    /// Opens the checkpoint from its beginning.
    ///
    /// # Errors
    /// When the header is damaged.
    pub fn open(&self) -> io::Result<CheckpointReader> {
        CheckpointReader::new(Box::new(Cursor { data: self.clone(), offset: 0, logged: Instant::now() }))
    }

    /// Reads everything and checks every checksum.
    ///
    /// # Errors
    /// When anything is damaged or missing.
    pub fn verify(&self) -> io::Result<AppliedRow> {
        self.open()?.verify()
    }
}

/// Reads a checkpoint block by block, checking each.
pub struct CheckpointReader {
    from: io::BufReader<Box<dyn Read + Send>>,
    pub header: AppliedRow,
    totals: Totals,
    /// The length of the header and of the blocks read so far.
    checked_bytes: u64,
}

/// What a checkpoint's end records.
struct Totals {
    is_compressed: bool,
    rows: u64,
    bytes: u64,
}

impl Totals {
    fn new(is_compressed: bool) -> Self {
        Self { is_compressed, rows: 0, bytes: 0 }
    }

    fn end(&self) -> Vec<u8> {
        let mut end = [0_u32.to_le_bytes().as_slice(), &self.rows.to_le_bytes()].concat();
        if self.is_compressed {
            end.extend(self.bytes.to_le_bytes());
        }
        end.extend(crc32c(&end).to_le_bytes());
        end
    }
}

struct Cursor {
    data: CheckpointData,
    offset: u64,
    logged: Instant,
}

impl Read for Cursor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.data.read_at(self.offset, buffer.len())?;
        buffer[..bytes.len()].copy_from_slice(&bytes);
        self.offset += bytes.len() as u64;

        self.data.1.store(self.offset, Ordering::Relaxed);
        if self.logged.elapsed() >= PROGRESS_INTERVAL {
            self.logged = Instant::now();
            tracing::info!(offset = self.offset, bytes = self.data.length()?, "reading a checkpoint");
        }
        Ok(bytes.len())
    }
}

fn number(from: &mut impl Read) -> io::Result<u32> {
    let mut bytes = [0; 4];
    from.read_exact(&mut bytes)?;
    Ok(u32::from_le_bytes(bytes))
}

impl CheckpointReader {
    /// Reads the header.
    pub fn new(data: Box<dyn Read + Send>) -> io::Result<Self> {
        let mut from = io::BufReader::with_capacity(BLOCK_BYTES, data);
        let mut magic = [0; 8];
        from.read_exact(&mut magic)?;

        let length = number(&mut from)?;
        let is_compressed = &magic == COMPRESSED_MAGIC;
        if !(is_compressed || &magic == MAGIC) || length > 1 << 20 {
            return Err(invalid("not a checkpoint file"));
        }

        let mut row = vec![0; length as usize];
        from.read_exact(&mut row)?;
        let sum = crc32c_append(crc32c_append(crc32c(&magic), &length.to_le_bytes()), &row);
        if number(&mut from)? != sum {
            return Err(invalid("the checkpoint's header is damaged"));
        }
        let header = AppliedRow::read(&row)?;
        Ok(Self { from, header, totals: Totals::new(is_compressed), checked_bytes: 16 + u64::from(length) })
    }

    /// Reads the rest and checks every checksum.
    pub(crate) fn verify(mut self) -> io::Result<AppliedRow> {
        while self.each_row(&mut |_, _| Ok(()))? {}
        Ok(self.header)
    }

    /// The next rows; None after the last.
    ///
    /// # Errors
    /// When the block is damaged or the end is missing.
    pub fn block(&mut self) -> io::Result<Option<Rows>> {
        let mut rows = Rows::new();
        let has_block = self.each_row(&mut |key, value| {
            rows.push((key.to_vec(), value.to_vec()));
            Ok(())
        })?;
        Ok(has_block.then_some(rows))
    }

    /// The next block's payload as the file has it; None at the end.
    fn stored_block(&mut self) -> io::Result<Option<Vec<u8>>> {
        let length = number(&mut self.from)?;
        if length == 0 {
            return Ok(None);
        }
        if length > BLOCK_MAX {
            return Err(invalid("a block of the checkpoint is damaged"));
        }

        let mut payload = vec![0; length as usize];
        self.from.read_exact(&mut payload)?;
        if number(&mut self.from)? != crc32c_append(crc32c(&length.to_le_bytes()), &payload) {
            return Err(invalid("a block of the checkpoint is damaged"));
        }

        self.checked_bytes += 8 + u64::from(length);
        Ok(Some(payload))
    }

    /// Passes the rows of the next block to `each`, without copying them. False after the last block.
    ///
    /// # Errors
    /// When the block is damaged, the end is missing, or `each` fails.
    pub fn each_row(&mut self, each: &mut EachRow<'_>) -> io::Result<bool> {
        let Some(mut payload) = self.stored_block()? else {
            let expected = self.totals.end();
            let mut end = vec![0; expected.len()];
            self.from.read_exact(&mut end[4..])?;
            return if end == expected { Ok(false) } else { Err(invalid("the checkpoint's end is damaged")) };
        };

        if self.totals.is_compressed {
            payload = zstd::bulk::decompress(&payload, BLOCK_MAX as usize)
                .map_err(|error| invalid(format!("a block of the checkpoint is damaged: {error}")))?;
        }
        self.totals.bytes += payload.len() as u64;

        let mut rest = payload.as_slice();
        while !rest.is_empty() {
            let key = number(&mut rest)? as usize;
            let value = number(&mut rest)? as usize;
            if key.checked_add(value).is_none_or(|both| both > rest.len()) {
                return Err(invalid("a row of the checkpoint is damaged"));
            }
            each(&rest[..key], &rest[key..key + value])?;
            self.totals.rows += 1;
            rest = &rest[key + value..];
        }

        Ok(true)
    }
}

/// The rows of a checkpoint one by one.
pub struct RowIter {
    reader: CheckpointReader,
    block: std::vec::IntoIter<(Vec<u8>, Vec<u8>)>,
    ended: bool,
}

impl From<CheckpointReader> for RowIter {
    fn from(reader: CheckpointReader) -> Self {
        Self { reader, block: Rows::new().into_iter(), ended: false }
    }
}

impl Iterator for RowIter {
    type Item = io::Result<(Vec<u8>, Vec<u8>)>;
    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(row) = self.block.next() {
                return Some(Ok(row));
            }
            if self.ended {
                return None;
            }

            match self.reader.block() {
                Ok(Some(rows)) => self.block = rows.into_iter(),
                Ok(None) => self.ended = true,
                Err(error) => {
                    self.ended = true;
                    return Some(Err(error));
                }
            }
        }
    }
}

/// A checkpoint being written: raw bytes, in order.
pub enum Draft {
    File(DraftFile),
    Memory(Vec<u8>),
}

/// A file that is removed unless it is renamed first.
pub struct DraftFile {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) path: PathBuf,
    pub(super) length: u64,
}

impl Draft {
    /// Takes the bytes written to memory since the last call. Empty for a file.
    pub fn take(&mut self) -> Vec<u8> {
        match self {
            Self::File(_) => Vec::new(),
            Self::Memory(bytes) => std::mem::take(bytes),
        }
    }
}

impl Write for Draft {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::File(draft) => {
                draft.file.write_all_at(bytes, draft.length)?;
                draft.length += bytes.len() as u64;
            }
            Self::Memory(buffer) => buffer.extend_from_slice(bytes),
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl DraftFile {
    /// Its bytes, under the name that it has.
    pub(super) fn data_at(&self, path: &Path) -> CheckpointData {
        CheckpointData::of(Source::File(Arc::clone(&self.file), path.to_owned()))
    }
}

impl Drop for DraftFile {
    fn drop(&mut self) {
        // If removal fails, the next start removes it.
        drop(self.disk.remove(&self.path));
    }
}

/// Writes a checkpoint's header, blocks and end.
pub struct CheckpointWriter {
    pub draft: Draft,
    totals: Totals,
    unsynced_bytes: u64,
}

impl CheckpointWriter {
    /// Begins an uncompressed checkpoint, which every release reads.
    ///
    /// # Errors
    /// When the draft cannot be written.
    pub fn new(draft: Draft, header: &AppliedRow) -> io::Result<Self> {
        Self::at_level(draft, header, FeatureLevel::V1)
    }

    /// Begins a checkpoint in the newest format that `level` allows.
    ///
    /// # Errors
    /// When the draft cannot be written.
    pub fn at_level(mut draft: Draft, header: &AppliedRow, level: FeatureLevel) -> io::Result<Self> {
        let totals = Totals::new(level >= FeatureLevel::V7);
        let magic = if totals.is_compressed { COMPRESSED_MAGIC } else { MAGIC };

        let row = header.encode_to_vec();
        let length = u32::try_from(row.len()).map_err(invalid)?;
        let mut bytes = [magic.as_slice(), &length.to_le_bytes(), &row].concat();
        bytes.extend(crc32c(&bytes).to_le_bytes());
        draft.write_all(&bytes)?;
        Ok(Self { draft, totals, unsynced_bytes: 0 })
    }

    /// How many rows were written.
    pub fn rows(&self) -> u64 {
        self.totals.rows
    }

    /// Adds rows; they follow those of earlier calls in key order.
    ///
    /// # Errors
    /// When the draft cannot be written.
    pub fn block(&mut self, rows: &[(Vec<u8>, Vec<u8>)]) -> io::Result<()> {
        if rows.is_empty() {
            return Ok(());
        }

        let mut bytes = vec![0; 4];
        for (key, value) in rows {
            for length in [key.len(), value.len()] {
                bytes.extend(u32::try_from(length).map_err(invalid)?.to_le_bytes());
            }
            bytes.extend(key);
            bytes.extend(value);
        }

        self.totals.rows += rows.len() as u64;
        self.totals.bytes += bytes.len() as u64 - 4;
        if self.totals.is_compressed {
            let frame = zstd::bulk::compress(&bytes[4..], ZSTD_LEVEL)?;
            bytes.truncate(4);
            bytes.extend(frame);
        }

        let length = u32::try_from(bytes.len() - 4).map_err(invalid)?;
        bytes[..4].copy_from_slice(&length.to_le_bytes());
        bytes.extend(crc32c(&bytes).to_le_bytes());
        self.draft.write_all(&bytes)?;

        self.unsynced_bytes += bytes.len() as u64;
        if let Draft::File(draft) = &self.draft
            && self.unsynced_bytes >= SYNC_BYTES
        {
            self.unsynced_bytes = 0;
            draft.file.sync_data()?;
        }
        Ok(())
    }

    /// What was written to memory since the last call.
    pub fn take(&mut self) -> Vec<u8> {
        self.draft.take()
    }

    /// Writes the end.
    ///
    /// # Errors
    /// When the draft cannot be written.
    pub fn finish(mut self) -> io::Result<Draft> {
        self.draft.write_all(&self.totals.end())?;
        Ok(self.draft)
    }
}

/// The checkpoints that a master keeps.
#[derive(Clone)]
pub struct Checkpoints {
    pub(super) disk: Arc<dyn Disk>,
    pub(crate) dir: PathBuf,
}

/// A checkpoint that is in place.
pub type Kept = (SnapshotMeta, CheckpointData);

/// The index of a checkpoint's last entry.
pub fn index_of((meta, _): &Kept) -> u64 {
    meta.last_log_id.map_or(0, |id| id.index)
}

/// The name of the checkpoint of one log entry.
pub fn snapshot_id(last: Option<&raft_meta::LogId>) -> String {
    last.map_or_else(
        || format!("{:020}-0-0", 0),
        |id| format!("{:020}-{}-{}", id.index, id.leader_id.term, id.leader_id.node_id),
    )
}

impl Checkpoints {
    /// Opens a checkpoint directory, creating it if missing, and removes unfinished files.
    ///
    /// # Errors
    /// When the directory cannot be worked with.
    pub fn open(disk: Arc<dyn Disk>, dir: PathBuf) -> io::Result<Self> {
        disk.create_dir_all(&dir)?;
        disk.sync_dir(dir.parent().unwrap_or(&dir))?;
        for path in disk.list(&dir)? {
            let is_resumable = path.to_string_lossy().ends_with(PARTIAL_SUFFIX);
            if !is_resumable && path.extension().is_some_and(|extension| extension == "tmp") {
                disk.remove(&path)?;
            }
        }

        // A killed process may have left a checkpoint whose name is not durable. It counts from now on.
        disk.sync_dir(&dir)?;
        Ok(Self { disk, dir })
    }

    /// Newest first: names begin with the padded index.
    fn files(&self) -> io::Result<Vec<PathBuf>> {
        Ok(self.disk.list(&self.dir)?.into_iter().rev().filter(|path| is_checkpoint(path)).collect())
    }

    /// The checkpoints whose header can be read, newest first.
    ///
    /// # Errors
    /// When the directory cannot be read.
    pub fn list(&self) -> io::Result<Vec<Kept>> {
        let mut found = Vec::new();
        for path in self.files()? {
            // A newer checkpoint may just have replaced it.
            let Some(data) = if_exists(CheckpointData::file(&*self.disk, &path))? else { continue };
            match data.open() {
                Ok(reader) => found.push((reader.header.snapshot_meta(), data)),
                Err(error) => tracing::warn!(file = %path.display(), %error, "cannot use a checkpoint"),
            }
        }
        Ok(found)
    }

    /// Moves aside the checkpoints with an unreadable header, which would otherwise count among the two
    /// retained ones. Returns whether there were any.
    ///
    /// # Errors
    /// When a file cannot be opened or renamed.
    pub fn put_unreadable_aside(&self) -> io::Result<bool> {
        let mut any = false;
        for path in self.files()? {
            let data = CheckpointData::file(&*self.disk, &path)?;
            if let Err(error) = data.open() {
                tracing::warn!(file = %path.display(), %error, "cannot use a checkpoint; moving it aside");
                self.put_aside(&data)?;
                any = true;
            }
        }
        Ok(any)
    }

    /// Moves a damaged checkpoint aside, where an operator can inspect it and Raft does not find it.
    ///
    /// # Errors
    /// When it cannot be renamed.
    pub fn put_aside(&self, data: &CheckpointData) -> io::Result<()> {
        let path = data.path().ok_or_else(not_a_file)?;
        self.disk.rename(path, &path.with_extension("damaged"))?;
        self.disk.sync_dir(&self.dir)
    }

    /// Deletes a checkpoint.
    ///
    /// # Errors
    /// When it cannot be deleted.
    pub fn remove(&self, data: &CheckpointData) -> io::Result<()> {
        self.disk.remove(data.path().ok_or_else(not_a_file)?)
    }

    /// Creates a draft to write a checkpoint to. `name` distinguishes concurrent drafts.
    ///
    /// # Errors
    /// When the file cannot be made.
    pub fn draft(&self, name: &str) -> io::Result<Draft> {
        let path = self.dir.join(format!("{name}.tmp"));
        let file = create_anew(&*self.disk, &path)?;
        Ok(Draft::File(DraftFile { disk: Arc::clone(&self.disk), file, path, length: 0 }))
    }

    /// Syncs a finished draft, verifies it on the medium, renames it into place and deletes all but the two
    /// newest checkpoints. Returns the checkpoint, and the index up to which the log may now be purged.
    ///
    /// # Errors
    /// When it cannot be written or does not read back as it was written.
    pub fn keep(&self, draft: Draft, cluster: &str) -> io::Result<(Kept, Option<u64>)> {
        self.keep_watched(draft, cluster, &ReadPosition::default())
    }

    /// [`Self::keep`] that reports the progress of the verification.
    ///
    /// # Errors
    /// As that.
    pub fn keep_watched(
        &self,
        draft: Draft,
        cluster: &str,
        position: &ReadPosition,
    ) -> io::Result<(Kept, Option<u64>)> {
        let Draft::File(draft) = draft else { return Err(not_a_file()) };
        if !defect::has(Defect::CheckpointUnsynced) {
            settle(&*draft.file)?;
        }

        let row = checked(&draft.data_at(&draft.path).watched(position), cluster)?;
        let place = self.dir.join(format!("{}.{EXTENSION}", row.snapshot));
        self.disk.rename(&draft.path, &place)?;
        self.disk.sync_dir(&self.dir)?;

        for old in self.files()?.iter().skip(2) {
            // A local checkpoint and one from the leader may be put in place concurrently.
            if_exists(self.disk.remove(old))?;
        }

        let barrier = if defect::has(Defect::PurgedEarly) { 0 } else { 1 };
        let older = self.list()?.get(barrier).and_then(|(meta, _)| meta.last_log_id).map(|id| id.index);
        Ok(((row.snapshot_meta(), draft.data_at(&place)), older))
    }

    /// Whether the data is one of these checkpoints already.
    pub fn holds(&self, data: &CheckpointData) -> bool {
        data.path().is_some_and(|path| path.parent() == Some(&self.dir) && is_checkpoint(path))
    }
}

fn is_checkpoint(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == EXTENSION)
}

fn not_a_file() -> io::Error {
    io::Error::other("the checkpoint is not a file")
}

fn checked(data: &CheckpointData, cluster: &str) -> io::Result<AppliedRow> {
    let row = data.verify()?;
    if row.cluster != cluster {
        return Err(invalid(format!("a checkpoint of cluster {}, this is cluster {cluster}", row.cluster)));
    }
    // It becomes a file name.
    if row.snapshot != snapshot_id(row.last().as_ref()) {
        return Err(invalid("a checkpoint with a wrong name"));
    }
    Ok(row)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::raft_meta::{LogId, StoredMembership};
    use openraft::CommittedLeaderId;
    use proptest::prelude::*;

    fn temporary() -> (tempfile::TempDir, Checkpoints) {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = crate::tests::checkpoints_in(dir.path());
        (dir, snapshots)
    }

    fn meta(index: u64) -> SnapshotMeta {
        let last = LogId::new(CommittedLeaderId::new(1, 1), index);
        SnapshotMeta {
            last_log_id: Some(last),
            last_membership: StoredMembership::default(),
            snapshot_id: snapshot_id(Some(&last)),
        }
    }

    fn write(snapshots: &Checkpoints, index: u64, blocks: &[Rows]) -> (Kept, Option<u64>) {
        write_at(snapshots, index, blocks, FeatureLevel::V1)
    }

    fn write_at(
        snapshots: &Checkpoints,
        index: u64,
        blocks: &[Rows],
        level: FeatureLevel,
    ) -> (Kept, Option<u64>) {
        let header = AppliedRow::of_snapshot(&meta(index), "c");
        let mut writer = CheckpointWriter::at_level(snapshots.draft("d").unwrap(), &header, level).unwrap();
        for block in blocks {
            writer.block(block).unwrap();
        }
        snapshots.keep(writer.finish().unwrap(), "c").unwrap()
    }

    #[test]
    fn the_two_newest_are_kept_and_the_older_one_bounds_the_purge() {
        let (dir, snapshots) = temporary();
        let rows = vec![vec![(vec![1], vec![2])]];
        assert_eq!(write(&snapshots, 5, &rows).1, None);
        assert_eq!(write(&snapshots, 9, &rows).1, Some(5));
        let ((kept, data), older) = write(&snapshots, 12, &rows);
        assert_eq!((kept, older), (meta(12), Some(9)));
        assert!(snapshots.holds(&data));
        let listed: Vec<_> = snapshots.list().unwrap().into_iter().map(|(meta, _)| meta).collect();
        assert_eq!(listed, [meta(12), meta(9)]);

        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2, "no draft is left");
    }

    #[test]
    fn another_clusters_snapshot_is_refused() {
        let (_dir, snapshots) = temporary();
        let header = AppliedRow::of_snapshot(&meta(1), "other");
        let draft = CheckpointWriter::new(snapshots.draft("d").unwrap(), &header).unwrap().finish().unwrap();
        assert!(snapshots.keep(draft, "c").map(drop).unwrap_err().to_string().contains("cluster other"));
    }

    #[test]
    fn only_level_7_compresses_and_the_size_of_the_rows_stays_known() {
        let rows: Rows = (0..100).map(|key| (vec![key], vec![7; 991])).collect();
        let written = |level| {
            let ((_, data), _) = write_at(&temporary().1, 1, std::slice::from_ref(&rows), level);
            data
        };

        let plain = written(FeatureLevel::V6);
        assert_eq!(plain.read_at(0, 8).unwrap(), MAGIC.as_slice());
        assert!(plain.row_bytes().unwrap() > 100_000);

        let compressed = written(FeatureLevel::V7);
        assert!(compressed.length().unwrap() < 5_000);
        assert_eq!(compressed.row_bytes().unwrap(), 100_000);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn a_snapshot_reads_back_and_no_flipped_bit_does(
            blocks in prop::collection::vec(
                prop::collection::vec((any::<Vec<u8>>(), any::<Vec<u8>>()), 0..4),
                0..4,
            ),
            flip: prop::sample::Index,
            bit in 0_u8..8,
            level in 6_u32..=7,
        ) {
            let (_dir, snapshots) = temporary();
            let ((_, data), _) = write_at(&snapshots, 3, &blocks, FeatureLevel::of(level));
            let rows: Vec<_> = RowIter::from(data.open().unwrap()).collect::<Result<_, _>>().unwrap();
            prop_assert_eq!(rows, blocks.concat());
            let mut bytes = data.read_at(0, data.length().unwrap().try_into().unwrap()).unwrap().to_vec();
            let at = flip.index(bytes.len());
            bytes[at] ^= 1 << bit;
            prop_assert!(CheckpointData::of(Source::Memory(bytes.into())).verify().is_err());
        }
    }
}
