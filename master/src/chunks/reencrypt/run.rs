//! The re-encryption driver: reads the extents, reserves the new chunk and copies the data into it.

use super::connection::within;
use super::plan::{self, Layout};
use super::reader::Reader;
use super::writer::Writer;
use crate::chunks::manager::ChunkManager;
use crate::chunks::rewrite::{self, Rewrite, RewriteError, RewrittenChunk};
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
        what: &Rewrite<'_>,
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
        self.build(what, &layout).await
    }

    /// Builds a chunk with one envelope for each run, and updates the target offsets.
    pub async fn rewrite_runs(
        &self,
        what: &Rewrite<'_>,
        runs: &mut [Run],
    ) -> Result<RewrittenChunk<'_>, RewriteError> {
        self.build(what, &Layout::of_runs(runs)).await
    }

    async fn build(&self, what: &Rewrite<'_>, layout: &Layout) -> Result<RewrittenChunk<'_>, RewriteError> {
        let manager = &*self.manager;
        let _turn = self.turn.acquire().await;
        let what = Rewrite { length: layout.length, ..*what };
        let made = rewrite::reserve(manager, &what, manager.current_key()).await?;
        let wait = repair::transfer_timeout(what.length, manager.leader.master.settings.compaction_bandwidth)
            + Duration::from_millis(GATHER_PIECE_MS * what.pieces.len() as u64);
        let Err(error) = within(wait, copy(manager, &made, layout)).await else { return Ok(made) };
        tracing::warn!(chunk = %made.id, %error, "a re-encryption did not create its chunk");
        record_error(format_args!("re-encrypting into chunk {}", made.id), &error);
        let lost = matches!(error.code, ErrorCode::ErrorCorrupt | ErrorCode::ErrorNoChunk);
        made.give_up().await?;
        Err(if lost { RewriteError::DataLost } else { RewriteError::Failed })
    }
}

async fn copy(manager: &ChunkManager, made: &RewrittenChunk<'_>, layout: &Layout) -> FsResult<()> {
    let mut reader = Reader::new(manager);
    let mut writer = Writer::open(manager, made).await?;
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
