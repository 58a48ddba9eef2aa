//! The re-encryption driver: reads the extents, reserves the new chunk and copies the data into it.

use super::connection::within;
use super::plan::{self, Layout};
use super::reader::Reader;
use super::writer::Writer;
use crate::chunks::manager::ChunkManager;
use crate::chunks::rewrite::{self, ChunkSpec, RewriteError, RewrittenChunk};
use crate::chunks::{repair, replicas};
use crate::leader::job::record_error;
use crate::leader::store_failed;
use crate::state::{self, FurtherUser, Kv};
use dfs_proto::limits::GATHER_PIECE_MS;
use dfs_proto::v1::{ErrorCode, Move, Run, SliceRow};
use dfs_proto::{ByteLen, ByteOffset, ChunkId, FsResult, InodeNo, NodeId};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Extents read at once.
const PAGE: usize = 256;

/// Builds encrypted chunks, one at a time. The compaction and defragmentation jobs share it.
pub struct Reencryptor {
    manager: Arc<ChunkManager>,
    turn: Semaphore,
}

impl Reencryptor {
    pub fn new(manager: Arc<ChunkManager>) -> Self {
        Self { manager, turn: Semaphore::new(1) }
    }

    /// Builds a chunk with one envelope for each extent. Updates the target offsets, and drops the moves of
    /// extents that are not copied.
    pub async fn rewrite_extents(
        &self,
        spec: &ChunkSpec<'_>,
        moves: &mut Vec<Move>,
    ) -> Result<RewrittenChunk<'_>, RewriteError> {
        let kv = self.manager.kv();
        let unreadable = |error| {
            store_failed("reading an extent", &error);
            RewriteError::Failed
        };

        let mut layout = Layout::default();
        for page in std::mem::take(moves).chunks(PAGE) {
            for extent in page {
                let data = read_extent(&*kv, ChunkId(extent.chunk), ByteOffset(extent.extent));
                moves.extend(layout.add_extent(extent, data.map_err(unreadable)?));
            }
            tokio::task::yield_now().await;
        }
        self.build(spec, &layout).await
    }

    /// Builds a chunk with one envelope for each run, and updates the target offsets.
    pub async fn rewrite_runs(
        &self,
        spec: &ChunkSpec<'_>,
        runs: &mut [Run],
    ) -> Result<RewrittenChunk<'_>, RewriteError> {
        self.build(spec, &Layout::of_runs(runs)).await
    }

    async fn build(&self, spec: &ChunkSpec<'_>, layout: &Layout) -> Result<RewrittenChunk<'_>, RewriteError> {
        let manager = &*self.manager;
        let _turn = self.turn.acquire().await;
        let spec = ChunkSpec { length: layout.length, ..*spec };
        let new_chunk = rewrite::reserve(manager, &spec, manager.current_key()).await?;

        let reads_bucket = spec.sources.iter().any(|source| source.form().tier_only);
        let wait = repair::transfer_timeout(spec.length, manager.leader.master.settings.compaction_bandwidth)
            + dfs_bucket::transfer_allowance(if reads_bucket { spec.length } else { 0 })
            + Duration::from_millis(GATHER_PIECE_MS * spec.pieces.len() as u64);
        let Err(error) = within(wait, copy(manager, &new_chunk, layout)).await else { return Ok(new_chunk) };
        tracing::warn!(chunk = %new_chunk.id, %error, "a re-encryption did not create its chunk");
        record_error(format_args!("re-encrypting into chunk {}", new_chunk.id), &error);
        let lacks_data = matches!(error.code, ErrorCode::ErrorCorrupt | ErrorCode::ErrorNoChunk);
        new_chunk.abandon().await?;
        Err(if lacks_data { RewriteError::DataLost } else { RewriteError::Failed })
    }
}

async fn copy(manager: &ChunkManager, new_chunk: &RewrittenChunk<'_>, layout: &Layout) -> FsResult<()> {
    let mut reader = Reader::new(manager);
    let mut writer = Writer::open(manager, new_chunk).await?;
    for slices in &layout.envelopes {
        for slice in slices {
            for piece in plan::split_into_reads(*slice) {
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
            let Some(slice) = read_extent(&*kv, id, at)? else { continue };
            for piece in plan::split_into_reads(slice) {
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
fn read_extent(kv: &dyn Kv, chunk: ChunkId, at: ByteOffset) -> io::Result<Option<SliceRow>> {
    let Some((_, extent)) = state::extents(kv, chunk, at, 1)?.pop().filter(|(found, _)| *found == at) else {
        return Ok(None);
    };

    let mut user =
        FurtherUser { extent: at, ino: InodeNo(extent.first_ino), at: ByteOffset(extent.first_offset) };
    if !extent.has_first {
        user = state::further_users(kv, chunk, user, 1)?.pop().unwrap_or(user);
    }

    let slice = state::slices(kv, user.ino, user.at, 1)?.pop().map(|(_, slice)| slice);
    Ok(slice.and_then(|slice| plan::whole_extent(chunk, at, &extent, slice)))
}
