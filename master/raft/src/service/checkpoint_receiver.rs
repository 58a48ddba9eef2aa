//! The follower's side of a checkpoint transfer: receives, verifies and installs the file.
//!
//! No step depends on the connection or the leader that began it. A leader asks for the [`report`], and sends
//! what is missing or waits.

use super::{RaftService, install, refuse};
use crate::codec::{InboxRow, PartRow};
use crate::replica::ReplicaState;
use crate::storage::checkpoint::{self, Kept, ReadPosition};
use crate::storage::partial_checkpoint::{PartialCheckpoint, TransferId};
use crate::storage::raft_meta::Vote;
use crate::storage::state_store::StateEngine;
use crate::types::Raft;
use dfs_proto::units::format_bytes;
use dfs_proto::v1;
use openraft::Snapshot;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tonic::{Status, Streaming};

/// The timeout for the next part of a checkpoint.
const PART_TIME: Duration = Duration::from_secs(30);
/// The space that sled needs for a byte of rows, with a margin.
const SLED_FACTOR: u64 = 4;
/// The space that an LSM store needs for 100 bytes of a compressed checkpoint, with a margin.
const LSM_PERCENT: u64 = 250;

static LACKS_SPACE: dfs_env::LogRateLimit = dfs_env::LogRateLimit::new();

/// The checkpoint that this master is getting.
#[derive(Default)]
pub struct Inbox {
    content: Content,
    /// The number of the stream that may write. A new one supersedes one whose connection hangs.
    stream: u64,
    position: ReadPosition,
    was_damaged: bool,
}

#[derive(Default)]
enum Content {
    #[default]
    Empty,
    Partial(PartialCheckpoint),
    Verifying(TransferId),
    Installing(TransferId),
    /// Raft did not install it, because its sender was deposed. The next leader need not send it again.
    Verified(TransferId, Box<Kept>),
}

impl Inbox {
    /// Where a transfer can resume.
    fn received(&self) -> Option<PartRow> {
        match &self.content {
            Content::Partial(partial) => Some(PartRow { file: partial.id, offset: partial.received }),
            Content::Verified(file, _) => Some(PartRow { file: *file, offset: file.length }),
            Content::Empty | Content::Verifying(_) | Content::Installing(_) => None,
        }
    }

    fn discard(&mut self) {
        if let Content::Partial(partial) = std::mem::take(&mut self.content) {
            drop(partial.into_draft());
        }
    }

    fn content_of(&mut self, stream: u64) -> io::Result<&mut Content> {
        if stream == self.stream { Ok(&mut self.content) } else { Err(superseded()) }
    }
}

fn superseded() -> io::Error {
    io::Error::other("the transfer of this checkpoint was superseded")
}

fn check_space(shared: &ReplicaState, purpose: &str, bytes: u64) -> io::Result<()> {
    if shared.disk_reserve.has(bytes) {
        return Ok(());
    }

    let lacking = format_bytes(shared.disk_reserve.shortfall(bytes));
    let text = format!("the receiving master's disk needs {lacking} more free space for {purpose}");
    if let Some(suppressed) = LACKS_SPACE.now() {
        tracing::warn!(suppressed, "cannot catch up: {text}");
    }
    Err(io::Error::new(io::ErrorKind::StorageFull, text))
}

/// About the size of the store that is built from a checkpoint.
fn store_bytes(engine: StateEngine, file_bytes: u64, row_bytes: u64) -> u64 {
    match engine {
        StateEngine::Sled => SLED_FACTOR * row_bytes,
        StateEngine::Fjall => row_bytes.min(file_bytes * LSM_PERCENT / 100),
    }
}

/// Picks up what an earlier process received. Blocks.
pub fn recover(shared: &ReplicaState) -> io::Result<()> {
    if let Some(partial) = PartialCheckpoint::recover(&shared.snapshots)? {
        shared.inbox.lock().content = Content::Partial(partial);
    }
    Ok(())
}

/// Drops a checkpoint that the applied state has overtaken. Blocks.
pub fn discard_obsolete(shared: &ReplicaState) {
    let mut inbox = shared.inbox.lock();
    if inbox.received().is_some_and(|at| at.file.index <= shared.applied_index()) {
        inbox.discard();
    }
}

/// The answer to a leader that has a checkpoint to send. Blocks.
pub fn report(shared: &ReplicaState) -> io::Result<InboxRow> {
    let inbox = shared.inbox.lock();
    let mut row = InboxRow {
        applied: shared.applied().0.map(|id| id.index),
        received: inbox.received(),
        was_damaged: inbox.was_damaged,
        ..InboxRow::default()
    };

    let offset = inbox.position.load(Ordering::Relaxed);
    match inbox.content {
        Content::Verifying(file) => row.verifying = Some(PartRow { file, offset }),
        Content::Installing(file) => row.installing = Some(PartRow { file, offset }),
        Content::Empty | Content::Partial(_) | Content::Verified(..) => {}
    }
    Ok(row)
}

/// Admits a stream, and returns its number. Blocks.
fn begin(shared: &ReplicaState, start: PartRow) -> io::Result<u64> {
    let mut inbox = shared.inbox.lock();
    if matches!(inbox.content, Content::Verifying(_) | Content::Installing(_)) {
        return Err(io::Error::other("this master is still installing a checkpoint"));
    }
    inbox.stream += 1;
    inbox.was_damaged = false;

    if start.offset == 0 {
        inbox.discard();
        inbox.content = Content::Partial(PartialCheckpoint::create(&shared.snapshots, start.file)?);
    } else if inbox.received().is_none_or(|at| at.file != start.file || at.offset < start.offset) {
        return Err(superseded());
    }

    check_space(shared, "the checkpoint", start.file.length.saturating_sub(start.offset))?;
    Ok(inbox.stream)
}

fn write(shared: &ReplicaState, stream: u64, offset: u64, bytes: &[u8]) -> io::Result<()> {
    check_space(shared, "the checkpoint", bytes.len() as u64)?;
    let mut inbox = shared.inbox.lock();
    let Content::Partial(partial) = inbox.content_of(stream)? else { return Err(superseded()) };
    partial.write_at(offset, bytes)
}

pub async fn next_part(parts: &mut Streaming<v1::SnapshotPart>) -> Result<v1::SnapshotPart, Status> {
    match tokio::time::timeout(PART_TIME, parts.message()).await {
        Ok(Ok(Some(part))) => Ok(part),
        Ok(Ok(None)) => Err(Status::aborted("the checkpoint ended before its last part")),
        Ok(Err(status)) => Err(status),
        Err(_) => Err(Status::deadline_exceeded("timed out waiting for the next part of the checkpoint")),
    }
}

/// Writes the parts of one stream to the inbox. Returns the stream's number.
pub async fn receive(
    service: &RaftService,
    call: u64,
    start: PartRow,
    mut part: v1::SnapshotPart,
    mut parts: Streaming<v1::SnapshotPart>,
) -> Result<u64, Status> {
    let RaftService { shared, auth, .. } = service;
    let stream = shared.blocking(move |shared| begin(shared, start)).await.map_err(refuse)?;
    let mut offset = start.offset;
    if !part.last {
        tracing::info!(offset, bytes = start.file.length, "receiving a checkpoint");
    }

    loop {
        auth.open_part(call, offset, &part)?;
        if part.last {
            return Ok(stream);
        }

        let data = part.data;
        let length = data.len() as u64;
        shared.blocking(move |shared| write(shared, stream, offset, &data)).await.map_err(refuse)?;
        offset += length;
        part = next_part(&mut parts).await?;
    }
}

/// Verifies the file and puts it in place. It is durable before Raft learns of it, because Raft purges
/// the log up to it at once and a restart after a crash must find it. Blocks.
fn verify(shared: &ReplicaState, stream: u64) -> io::Result<(TransferId, Kept)> {
    let mut inbox = shared.inbox.lock();
    let (file, data) = match inbox.content_of(stream)? {
        Content::Partial(partial) => (partial.id, partial.data()?),
        Content::Verified(file, kept) => (*file, kept.1.clone()),
        Content::Empty | Content::Verifying(_) | Content::Installing(_) => return Err(superseded()),
    };

    // The master builds the new state store before it deletes the old one.
    let needed = store_bytes(shared.store.engine(), data.length()?, data.row_bytes()?);
    check_space(shared, "the new state store", needed)?;

    let position = Arc::clone(&inbox.position);
    position.store(0, Ordering::Relaxed);
    let content = std::mem::replace(&mut inbox.content, Content::Verifying(file));
    drop(inbox);

    let verified = match content {
        Content::Partial(partial) => shared
            .snapshots
            .keep_watched(partial.into_draft(), &shared.cluster, &position)
            .map(|(kept, _)| kept),
        Content::Verified(_, kept) => Ok(*kept),
        Content::Empty | Content::Verifying(_) | Content::Installing(_) => Err(superseded()),
    };

    let mut inbox = shared.inbox.lock();
    position.store(0, Ordering::Relaxed);
    inbox.was_damaged = verified.is_err();
    inbox.content = if verified.is_ok() { Content::Installing(file) } else { Content::Empty };
    verified.map(|(meta, data)| (file, (meta, data.watched(&position))))
}

/// Verifies and installs what a stream has completed. Returns this master's vote. Must not be cancelled.
pub async fn finish(raft: Raft, shared: Arc<ReplicaState>, stream: u64, vote: Vote) -> io::Result<Vote> {
    let (file, kept) = shared.blocking(move |shared| verify(shared, stream)).await?;
    let snapshot = Snapshot { meta: kept.0.clone(), snapshot: Box::new(kept.1.clone()) };
    let response = install(&raft, &shared.elections, vote, snapshot).await;

    let content = if shared.applied_index() >= checkpoint::index_of(&kept) {
        tracing::info!(snapshot = %kept.0.snapshot_id, "installed a checkpoint");
        Content::Empty
    } else {
        Content::Verified(file, Box::new(kept))
    };
    shared.inbox.lock().content = content;
    Ok(response.map_err(io::Error::other)?.map_err(io::Error::other)?.vote)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_compressed_store_needs_no_space_for_uncompressed_rows() {
        assert_eq!(store_bytes(StateEngine::Fjall, 760, 2_580), 1_900);
        assert_eq!(store_bytes(StateEngine::Fjall, 2_580, 2_580), 2_580);
        assert_eq!(store_bytes(StateEngine::Sled, 760, 2_580), 10_320);
    }
}
