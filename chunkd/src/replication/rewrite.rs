//! Chunk rewrite for compaction: builds a new chunk from pieces of others at the leader's command.
//!
//! Each daemon rewrites independently. It reads local replicas where it can and other daemons otherwise, and
//! verifies all data. The leader uses the new chunk only if all daemons return the same digest. Until then
//! nothing refers to it: the daemon reports it when it is complete, and the leader deletes it if it is no
//! longer needed.

use super::copy::{Copier, CopyStart, StagedHandle, TargetReplica, Throttle};
use crate::read_stream::{self, ReadStream, requested};
use crate::store::commands::CommandOutcome;
use crate::store::dirs::WantedClass;
use bytes::Bytes;
use dfs_proto::address::node_at;
use dfs_proto::checksum::unit_checksums;
use dfs_proto::error::ErrorCode;
use dfs_proto::limits::{
    BUSY_DISKS_MAX, CHECKSUM_UNIT, COMPACTION_BESIDE, DEFRAGMENT_SOURCES_MAX, FETCH_PROGRESS_MS,
    FETCH_TOKEN_MS, GATHER_PIECES_MAX, RECORD_MAX,
};
use dfs_proto::storage::StorageClass;
use dfs_proto::storage::locator;
use dfs_proto::{ByteLen, ChunkId, Epoch, FsError, FsResult, v1};
use std::collections::BTreeMap;
use std::time::Duration;

/// Scattered pieces are read in the order of their sources, so many bytes at a time. That saves seeks, and
/// loading the same indexes again and again.
const SORTED_BYTES: usize = 16 << 20;
/// Each wait takes a tick of the timer, so one for every small piece would keep the rate far below its limit.
const WAITS_PER_SECOND: u64 = 100;

/// Bytes of one record of the new chunk, and where they are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Part {
    source: usize,
    offset: u64,
    length: usize,
    ino: u64,
    file_offset: u64,
}

/// Pieces cut into what fits into a record.
fn parts(pieces: &[v1::GatherPiece]) -> impl Iterator<Item = Part> + '_ {
    pieces.iter().flat_map(|piece| {
        (0..piece.length).step_by(RECORD_MAX).map(move |skipped| Part {
            source: piece.source as usize,
            offset: piece.offset + skipped,
            length: usize::try_from(piece.length - skipped).unwrap_or(RECORD_MAX).min(RECORD_MAX),
            ino: piece.ino,
            file_offset: piece.file_offset.wrapping_add(skipped),
        })
    })
}

/// Parts that follow each other in one source and are read at once: how many of them, and their length.
fn leading_run(parts: &[Part]) -> (usize, usize) {
    let mut count = 0;
    let mut length = 0;
    for part in parts {
        let follows = part.source == parts[0].source && part.offset == parts[0].offset + length as u64;
        if !follows || length + part.length > RECORD_MAX {
            break;
        }
        count += 1;
        length += part.length;
    }
    (count, length)
}

/// Assembles the records of the new chunk. Data that is contiguous in a file is merged into one record, up to
/// the maximum length.
struct Records {
    /// Where in the chunk the last one begins.
    offset: u64,
    done: Vec<v1::FetchedRecord>,
    /// The bytes of the last one, and of which file they are.
    last: Vec<Bytes>,
    length: usize,
    ino: u64,
    file_offset: u64,
}

impl Records {
    fn new(offset: u64) -> Self {
        Self { offset, done: Vec::new(), last: Vec::new(), length: 0, ino: 0, file_offset: 0 }
    }

    fn push(&mut self, part: &Part, payload: Bytes) {
        let follows =
            (self.ino, self.file_offset.wrapping_add(self.length as u64)) == (part.ino, part.file_offset);
        if !follows || self.length + payload.len() > RECORD_MAX {
            self.end();
        }
        if self.last.is_empty() {
            self.ino = part.ino;
            self.file_offset = part.file_offset;
        }
        self.length += payload.len();
        self.last.push(payload);
    }

    /// Nothing more comes to the last one.
    fn end(&mut self) {
        let payload = match &mut self.last[..] {
            [] => return,
            [one] => std::mem::take(one),
            several => several.concat().into(),
        };

        self.done.push(v1::FetchedRecord {
            offset: self.offset,
            ino: self.ino,
            file_offset: self.file_offset,
            checksums: unit_checksums(&payload),
            payload,
        });

        self.offset += self.length as u64;
        self.length = 0;
        self.last.clear();
    }
}

/// An order that can be carried out: pieces of sources that are named, as long together as is said.
fn check(order: &v1::GatherOrder) -> FsResult<()> {
    let bad =
        |text: &str| Err(FsError::new(ErrorCode::ErrorInvalid, format!("chunk {}: {text}", order.chunk)));
    if order.sources.len() > DEFRAGMENT_SOURCES_MAX || order.pieces.len() > GATHER_PIECES_MAX {
        return bad("too many sources or pieces in one rewrite command");
    }

    let has_source = |piece: &v1::GatherPiece| (piece.source as usize) < order.sources.len();
    let has_valid_range =
        |piece: &v1::GatherPiece| piece.length > 0 && piece.offset.checked_add(piece.length).is_some();
    if !order.pieces.iter().all(|piece| has_source(piece) && has_valid_range(piece)) {
        return bad("a piece is empty");
    }

    let sum = order.pieces.iter().try_fold(0_u64, |sum, piece| sum.checked_add(piece.length));
    if order.length == 0 || sum != Some(order.length) {
        return bad("the pieces do not add up to its length");
    }
    Ok(())
}

/// Validates a command, and then runs its work within its deadline.
pub async fn run_validated<T>(
    order: &v1::GatherOrder,
    work: impl Future<Output = FsResult<T>>,
) -> FsResult<T> {
    check(order)?;
    let wait = Duration::from_millis(if order.wait_ms > 0 { order.wait_ms } else { FETCH_TOKEN_MS });
    let late =
        |_| FsError::new(ErrorCode::ErrorTimedOut, format!("the rewrite did not finish within {wait:?}"));
    tokio::time::timeout(wait, work).await.map_err(late)?
}

/// The remote sources of a rewrite: a stream to each daemon, and how often each has failed.
#[derive(Default)]
pub struct Readers {
    open: BTreeMap<String, ReadStream>,
    failed: BTreeMap<String, u64>,
}

impl Copier {
    /// Executes a rewrite command. Returns when the chunk is complete, installed and durable.
    ///
    /// # Errors
    /// ERROR_INVALID; ERROR_NO_SPACE; ERROR_UNAVAILABLE or ERROR_CORRUPT when a piece is not to be had; what
    /// the disk says.
    pub async fn rewrite_chunk(&self, order: v1::GatherOrder) -> FsResult<CommandOutcome> {
        run_validated(&order, self.rewrite_pieces(&order)).await
    }

    async fn rewrite_pieces(&self, order: &v1::GatherOrder) -> FsResult<CommandOutcome> {
        let target = TargetReplica {
            chunk: ChunkId(order.chunk),
            epoch: Epoch(order.epoch),
            capacity: ByteLen(order.length),
            length: order.length,
            class: WantedClass::preferably(StorageClass(order.class)),
        };

        let settled = match self.begin(&target, false).await? {
            CopyStart::Exists(settled) => settled,
            CopyStart::Staged(draft) => {
                self.copy_pieces(&draft, order).await?;
                self.install(target.chunk, draft).await?
            }
        };

        // Report the chunk: the leader may have stopped waiting for the response.
        self.store.note(target.chunk);
        tracing::debug!(chunk = %target.chunk, length = settled.length, "gathered");
        Ok(settled)
    }

    async fn copy_pieces(&self, draft: &StagedHandle, order: &v1::GatherOrder) -> FsResult<()> {
        let parts: Vec<Part> = parts(&order.pieces).collect();
        let is_scattered = !parts.is_sorted_by_key(|part| (part.source, part.offset));
        let window = if is_scattered { SORTED_BYTES } else { RECORD_MAX };
        let mut left = &parts[..];
        let mut readers = Readers::default();
        let mut records = Records::new(draft.length());
        let own_throttle = Throttle::default();
        let throttle = if order.is_conversion { &own_throttle } else { &self.rewrite_throttle };

        while !left.is_empty() {
            let mut length = 0;
            let fitting = left.iter().take_while(|part| {
                length += part.length;
                length <= window
            });
            let (now, later) = left.split_at(fitting.count());
            left = later;

            let payloads = self.read_parts(order, now, &mut readers, throttle).await?;
            for (part, payload) in now.iter().zip(payloads) {
                records.push(part, payload);
            }
            if left.is_empty() {
                records.end();
            }
            if !records.done.is_empty() {
                self.add(draft, std::mem::take(&mut records.done)).await?;
            }
        }

        Ok(())
    }

    /// The bytes of each part, within the bandwidth limit.
    async fn read_parts(
        &self,
        order: &v1::GatherOrder,
        parts: &[Part],
        readers: &mut Readers,
        throttle: &Throttle,
    ) -> FsResult<Vec<Bytes>> {
        let mut places: Vec<usize> = (0..parts.len()).collect();
        places.sort_by_key(|place| (parts[*place].source, parts[*place].offset));
        let sorted: Vec<Part> = places.iter().map(|place| parts[*place]).collect();

        let mut payloads = vec![Bytes::new(); parts.len()];
        let mut done = 0;
        let mut unthrottled = 0;
        while let Some(first) = sorted.get(done) {
            let (count, length) = leading_run(&sorted[done..]);
            let mut bytes =
                self.read_source(&order.sources[first.source], readers, first.offset, length).await?;
            if length < CHECKSUM_UNIT {
                // A short piece would keep the buffer of its whole units.
                bytes = Bytes::copy_from_slice(&bytes);
            }
            for place in &places[done..done + count] {
                payloads[*place] = bytes.split_to(parts[*place].length);
            }
            done += count;

            let beside_clients = COMPACTION_BESIDE * self.store.disk_count().clamp(1, BUSY_DISKS_MAX) as u64;
            let limit = match order.bytes_per_second {
                limit if order.is_conversion || !self.store.should_throttle() => limit,
                // No limit.
                0 => beside_clients,
                limit => limit.min(beside_clients),
            };
            unthrottled += length as u64;
            if unthrottled >= limit / WAITS_PER_SECOND || done == parts.len() {
                throttle.pass(std::mem::take(&mut unthrottled), limit).await;
            }
        }
        Ok(payloads)
    }

    /// Bytes of a chunk: from here, else from the first of the others that has them.
    pub(crate) async fn read_source(
        &self,
        source: &v1::GatherSource,
        readers: &mut Readers,
        offset: u64,
        length: usize,
    ) -> FsResult<Bytes> {
        let chunk = ChunkId(source.chunk);
        let is_good = |found: v1::ChunkFound| found.sealed && !found.damaged;
        let mut cause = None;
        if self.store.found(chunk).is_some_and(is_good) {
            match self.store.read(chunk, offset, length).await {
                Ok(piece) => return requested(piece.start, &piece.data, offset, length),
                Err(error) => cause = Some(error),
            }
        }

        if let Some(locator) =
            v1::Locator::from_leader(&source.locator).filter(|locator| locator.form().is_coded())
        {
            let read = self.forms.read_fragments(&locator, offset..offset + length as u64).await;
            if read.is_ok() || locator.form().tier == 0 {
                return read;
            }
        }

        // Each failure may cost seconds, and there may be very many pieces: those that failed before are
        // asked last.
        let mut addresses: Vec<&String> = source.addresses.iter().collect();
        addresses.sort_by_key(|address| readers.failed.get(*address));

        for address in addresses {
            let was_open = readers.open.contains_key(address);
            let mut read = self.read_from_peer(address, source, &mut readers.open, offset, length).await;
            if read.is_err() && was_open {
                // A token that has expired, a daemon that was started again: a new stream may do.
                readers.open.remove(address);
                read = self.read_from_peer(address, source, &mut readers.open, offset, length).await;
            }

            match read {
                Ok(bytes) => return Ok(bytes),
                Err(error) => {
                    tracing::info!(%chunk, source = address, %error, "a source of a rewrite failed");
                    readers.open.remove(address);
                    *readers.failed.entry(address.clone()).or_default() += 1;
                    cause = Some(error.during(address));
                }
            }
        }

        // It says nothing about the disk here.
        let cause = cause.unwrap_or_else(|| ErrorCode::ErrorNoChunk.into());
        let code = match cause.code {
            code @ (ErrorCode::ErrorCorrupt | ErrorCode::ErrorNoChunk) => code,
            _ => ErrorCode::ErrorUnavailable,
        };
        Err(FsError { code, ..cause }
            .during(format!("chunk {chunk}: no source has {length} bytes at {offset}")))
    }

    /// Waits for as long as the peer is downloading the data from a bucket.
    async fn read_from_peer(
        &self,
        address: &str,
        source: &v1::GatherSource,
        readers: &mut BTreeMap<String, ReadStream>,
        offset: u64,
        length: usize,
    ) -> FsResult<Bytes> {
        loop {
            match self.ask_peer(address, source, readers, offset, length).await {
                Err(error) if error.code == ErrorCode::ErrorBusy => {
                    tokio::time::sleep(dfs_bucket::BUSY_PAUSE).await;
                }
                result => return result,
            }
        }
    }

    async fn ask_peer(
        &self,
        address: &str,
        source: &v1::GatherSource,
        readers: &mut BTreeMap<String, ReadStream>,
        offset: u64,
        length: usize,
    ) -> FsResult<Bytes> {
        let bound = Duration::from_millis(FETCH_PROGRESS_MS);
        let chunk = ChunkId(source.chunk);
        let reading = async {
            let reader = match readers.entry(address.to_owned()) {
                std::collections::btree_map::Entry::Occupied(reader) => reader.into_mut(),
                std::collections::btree_map::Entry::Vacant(place) => {
                    place.insert(ReadStream::open(read_stream::connect(&self.env, address).await?).await?)
                }
            };
            let token =
                locator::wrap(read_stream::token(&self.env, self.key.as_ref(), chunk), &source.locator);
            let node = node_at(address, source.addresses.iter().zip(&source.nodes));
            reader.read(node, chunk, token, offset, length).await
        };

        let late = |_| FsError::new(ErrorCode::ErrorTimedOut, format!("no data received within {bound:?}"));
        tokio::time::timeout(bound, reading).await.map_err(late)?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn piece(source: u32, offset: u64, length: u64) -> v1::GatherPiece {
        v1::GatherPiece { source, offset, length, ino: 7, file_offset: 1000 }
    }

    #[test]
    fn pieces_become_records_and_neighbours_are_read_at_once() {
        let long = RECORD_MAX as u64 + 10;
        let all: Vec<Part> =
            parts(&[piece(0, 5, 10), piece(0, 15, 10), piece(0, 30, 10), piece(1, 40, long)]).collect();
        let shown: Vec<_> = all.iter().map(|part| (part.source, part.offset, part.length)).collect();
        assert_eq!(
            shown,
            [(0, 5, 10), (0, 15, 10), (0, 30, 10), (1, 40, RECORD_MAX), (1, 40 + RECORD_MAX as u64, 10)]
        );
        assert_eq!((all[4].ino, all[4].file_offset), (7, 1000 + RECORD_MAX as u64));
        assert_eq!(
            (leading_run(&all), leading_run(&all[2..]), leading_run(&all[3..])),
            ((2, 20), (1, 10), (1, RECORD_MAX))
        );
    }

    #[test]
    fn what_follows_in_a_file_becomes_one_record() {
        let mut records = Records::new(100);
        let long = vec![7; RECORD_MAX - 2];
        for (ino, file_offset, bytes) in
            [(1, 5, &b"ab"[..]), (1, 7, b"c"), (1, 9, b"d"), (2, 10, b"e"), (2, 11, b"f"), (2, 12, &long)]
        {
            let part = Part { source: 0, offset: 0, length: bytes.len(), ino, file_offset };
            records.push(&part, Bytes::copy_from_slice(bytes));
        }

        records.end();
        let shown = |record: &v1::FetchedRecord| {
            (record.offset, record.ino, record.file_offset, record.payload.len())
        };
        let all: Vec<_> = records.done.iter().map(shown).collect();
        assert_eq!(all, [(100, 1, 5, 3), (103, 1, 9, 1), (104, 2, 10, RECORD_MAX)]);
        assert_eq!(records.done[0].payload, b"abc"[..]);
        assert_eq!(records.done[0].checksums, unit_checksums(b"abc"));
    }

    #[test]
    fn inconsistent_rewrite_commands_are_refused() {
        let order = |pieces: Vec<v1::GatherPiece>, length| v1::GatherOrder {
            length,
            sources: vec![v1::GatherSource::default()],
            pieces,
            ..v1::GatherOrder::default()
        };
        assert_eq!(check(&order(vec![piece(0, 0, 5), piece(0, 9, 5)], 10)), Ok(()));

        for bad in [
            order(vec![], 0),
            order(vec![piece(0, 0, 5)], 6),
            order(vec![piece(1, 0, 5)], 5),
            order(vec![piece(0, 0, 0), piece(0, 0, 5)], 5),
            order(vec![piece(0, u64::MAX, 5)], 5),
        ] {
            assert_eq!(check(&bad).map_err(|error| error.code), Err(ErrorCode::ErrorInvalid), "{bad:?}");
        }
    }
}
