//! Re-encryption: a rewrite in which the data passes through the leader, because chunk daemons have no keys.
//! It retires data keys and defragments encrypted files.
//!
//! ```text
//!   ReserveChunk ──▶ read, decrypt (reader.rs) ──▶ encrypt, append, seal, verify (writer.rs) ──▶ Relocate or Defragment
//! ```
//!
//! Reservation, placement and failure handling are those of any rewrite (`rewrite.rs`).

mod reader;
mod writer;

use super::manager::ChunkManager;
use super::rewrite::{self, Rewrite, RewriteError, RewrittenChunk};
use super::{repair, replicas};
use crate::leader::job::record_error;
use crate::leader::store_failed;
use crate::state::{self, FurtherUser, Kv};
use bytes::Bytes;
use dfs_env::rpc::{self, Tuning};
use dfs_proto::access::scoped_token::{Grant, WHOLE};
use dfs_proto::encryption::{RECORD_PLAINTEXT, stored_len};
use dfs_proto::limits::{CHUNK_SIZE_MAX, FETCH_PROGRESS_MS, GATHER_PIECE_MS, MESSAGE_MAX, TOKEN_TTL_MS};
use dfs_proto::token::Rights;
use dfs_proto::v1::chunk_client::ChunkClient;
use dfs_proto::v1::{ErrorCode, Move, Run, SliceRow};
use dfs_proto::{ByteLen, ByteOffset, ChunkId, FsError, FsResult, InodeNo, NodeId, SessionId};
use reader::Reader;
use std::io;
use std::time::Duration;
use tonic::transport::Channel;
use writer::Writer;

/// How long a daemon may take for one request.
const PROGRESS: Duration = Duration::from_millis(FETCH_PROGRESS_MS);
/// Extents read at once.
const PAGE: usize = 256;

type Outcome<'t> = Result<RewrittenChunk<'t>, RewriteError>;

/// The contents of a new chunk.
#[derive(Default)]
struct Contents {
    /// For each envelope, the slices that make up its plaintext.
    envelopes: Vec<Vec<SliceRow>>,
    length: u64,
}

impl Contents {
    /// Adds an envelope, and returns its offset.
    fn add(&mut self, slices: Vec<SliceRow>) -> u64 {
        let offset = self.length;
        self.length += stored_len(slices.iter().map(|slice| slice.length).sum());
        self.envelopes.push(slices);
        offset
    }
}

/// Builds a chunk with one envelope for each extent. Updates the target offsets, and drops the moves of
/// extents that are gone.
pub(super) async fn extents<'t>(
    manager: &'t ChunkManager,
    what: &Rewrite<'_>,
    moves: &mut Vec<Move>,
) -> Outcome<'t> {
    let kv = manager.kv();
    let mut contents = Contents::default();
    for page in std::mem::take(moves).chunks(PAGE) {
        for extent in page {
            match whole_extent(&*kv, ChunkId(extent.chunk), ByteOffset(extent.extent)) {
                // The overhead may exceed the largest chunk. What stays behind is found again.
                Ok(Some(slice)) if contents.length + stored_len(slice.length) <= CHUNK_SIZE_MAX => {
                    moves.push(Move { to_offset: contents.add(vec![slice]), ..*extent });
                }
                Ok(_) => {}
                Err(error) => {
                    store_failed("reading an extent", &error);
                    return Err(RewriteError::Failed);
                }
            }
        }

        tokio::task::yield_now().await;
    }

    make(manager, what, &contents).await
}

/// Builds a chunk with one envelope for each run, and updates the target offsets.
pub(super) async fn runs<'t>(manager: &'t ChunkManager, what: &Rewrite<'_>, runs: &mut [Run]) -> Outcome<'t> {
    let mut contents = Contents::default();
    for run in runs {
        run.to_offset = contents.add(run.slices.clone());
    }
    make(manager, what, &contents).await
}

async fn make<'t>(manager: &'t ChunkManager, what: &Rewrite<'_>, contents: &Contents) -> Outcome<'t> {
    let _turn = manager.reencryption.acquire().await;
    let what = Rewrite { length: contents.length, ..*what };
    let made = rewrite::reserve(manager, &what, manager.current_key()).await?;
    let wait = repair::transfer_timeout(what.length, manager.leader.master.settings.compaction_bandwidth)
        + Duration::from_millis(GATHER_PIECE_MS * what.pieces.len() as u64);
    let Err(error) = within(wait, copy(manager, &made, contents)).await else { return Ok(made) };
    tracing::warn!(chunk = %made.id, %error, "a re-encryption did not create its chunk");
    record_error(format_args!("re-encrypting into chunk {}", made.id), &error);
    let lost = matches!(error.code, ErrorCode::ErrorCorrupt | ErrorCode::ErrorNoChunk);
    made.give_up().await?;
    Err(if lost { RewriteError::DataLost } else { RewriteError::Failed })
}

async fn copy(manager: &ChunkManager, made: &RewrittenChunk<'_>, contents: &Contents) -> FsResult<()> {
    let mut reader = Reader::new(manager);
    let mut writer = Writer::open(manager, made).await?;
    for slices in &contents.envelopes {
        for slice in slices {
            for piece in pieces(*slice) {
                writer.write(&reader.read(&piece).await?, false).await?;
            }
        }
        writer.write(&[], true).await?;
    }
    writer.finish().await
}

/// Authenticates the live data in one replica of an encrypted chunk, and records a fault. False: it has one,
/// or could not be read.
pub async fn is_authentic(manager: &ChunkManager, id: ChunkId, node: NodeId) -> bool {
    let Some(chunk) = replicas::read(manager, id).filter(|chunk| chunk.data_key != 0) else { return true };
    let kv = manager.kv();
    let mut reader = Reader::new(manager);
    let mut from = ByteOffset(0);
    let check = async {
        while let Some((at, _)) = state::extents(&*kv, id, from, 1)?.pop() {
            from = at + ByteLen(1);
            let Some(slice) = whole_extent(&*kv, id, at)? else { continue };
            for piece in pieces(slice) {
                reader.read_replica(&chunk, node, &piece).await?;
            }
        }
        FsResult::Ok(())
    };

    check
        .await
        .inspect_err(|error| tracing::warn!(chunk = %id, %error, "a replica was not authenticated"))
        .is_ok()
}

/// A slice of all the data in an extent. None: the extent is gone, or its users have just changed.
fn whole_extent(kv: &dyn Kv, chunk: ChunkId, at: ByteOffset) -> io::Result<Option<SliceRow>> {
    let Some((_, extent)) = state::extents(kv, chunk, at, 1)?.pop().filter(|(found, _)| *found == at) else {
        return Ok(None);
    };

    let mut user =
        FurtherUser { extent: at, ino: InodeNo(extent.first_ino), at: ByteOffset(extent.first_offset) };
    if !extent.has_first {
        user = state::further_users(kv, chunk, user, 1)?.pop().unwrap_or(user);
    }

    let slice = state::slices(kv, user.ino, user.at, 1)?.pop().map(|(_, slice)| slice);
    Ok(slice.filter(|slice| (slice.chunk, slice.extent) == (chunk.get(), at.get())).map(|slice| SliceRow {
        chunk_offset: at.get(),
        length: slice.envelope.map_or(extent.length, |envelope| envelope.length),
        ..slice
    }))
}

/// Cuts a slice into pieces of one read each.
fn pieces(slice: SliceRow) -> impl Iterator<Item = SliceRow> {
    (0..slice.length).step_by(RECORD_PLAINTEXT as usize).map(move |skipped| SliceRow {
        chunk_offset: slice.chunk_offset + skipped,
        length: (slice.length - skipped).min(RECORD_PLAINTEXT),
        ..slice
    })
}

fn unavailable(cause: impl std::fmt::Display) -> FsError {
    FsError::new(ErrorCode::ErrorUnavailable, cause.to_string())
}

async fn within<T>(bound: Duration, work: impl Future<Output = FsResult<T>>) -> FsResult<T> {
    tokio::time::timeout(bound, work).await.map_err(|_| unavailable(format!("no result within {bound:?}")))?
}

fn address(manager: &ChunkManager, node: NodeId) -> FsResult<String> {
    manager
        .nodes
        .address(node)
        .ok_or_else(|| unavailable(format!("chunk daemon {:016x} is unavailable", node.get())))
}

async fn connect(manager: &ChunkManager, address: &str) -> FsResult<ChunkClient<Channel>> {
    let channel =
        rpc::connect(&manager.leader.master.env, address, Tuning::default()).await.map_err(unavailable)?;
    Ok(ChunkClient::new(channel).max_decoding_message_size(MESSAGE_MAX))
}

pub(super) fn token(manager: &ChunkManager, chunk: ChunkId, rights: Rights) -> Bytes {
    let master = &manager.leader.master;
    let expiry_ms = master.env.clock.system_ms() + TOKEN_TTL_MS;
    match master.token_key() {
        Some(key) => Grant { rights, chunk, expiry_ms, identity: 0, range: WHOLE }.sign(&key).into(),
        None => master.key.issue(SessionId(0), chunk, rights, expiry_ms).into(),
    }
}
