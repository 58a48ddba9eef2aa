//! The job that counts the dead bytes inside extents, and seals open chunks that are mostly dead.

use super::plan::{self, Parts, Waiting};
use crate::chunks::manager::ChunkManager;
use crate::chunks::placement::Health;
use crate::leader::LeaderResult;
use crate::leader::job::{PeriodicJob, Progress, Total};
use crate::state::{self, FurtherUser, Kv};
use dfs_env::defect::{self, Defect};
use dfs_proto::limits::MOVES_PER_COMMAND;
use dfs_proto::v1::{self, ChunkState, ExtentRow, system};
use dfs_proto::{ByteLen, ByteOffset, ChunkId, InodeNo};
use parking_lot::Mutex;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// The pause after a page of extents: clients go first.
const PAUSE: Duration = Duration::from_millis(2);
/// Users read at once.
const PAGE: usize = 256;
const CHUNKS_PER_PASS: usize = 256;

const COUNTED: Total = Total("counted_chunks");
const SEALED: Total = Total("sealed_chunks");

/// The job's queue, which the chunk scanner fills. A leaf lock.
#[derive(Default)]
pub struct CutChunks(Mutex<Waiting>);

impl CutChunks {
    pub fn note(&self, manager: &ChunkManager, page: &[ChunkState]) {
        let now = manager.now();
        let writes_wait = manager.waiting_writes.are_waiting(now);
        let counts = counts_dead_bytes();
        for chunk in page {
            if plan::needs_seal(chunk, writes_wait, counts) || (counts && plan::needs_count(chunk)) {
                self.0.lock().note(chunk, now);
            }
        }
    }
}

/// False only under a deliberate defect of the simulator.
pub fn counts_dead_bytes() -> bool {
    !defect::has(Defect::DeadBytesKept)
}

pub struct DeadByteCounter {
    pub manager: Arc<ChunkManager>,
    pub queue: Arc<CutChunks>,
}

impl PeriodicJob for DeadByteCounter {
    const NAME: &'static str = "dead-bytes";
    const ACTIVITY: &'static str = "counting dead bytes";
    const TICK: Duration = Duration::from_secs(1);

    fn progress(&self) -> Progress {
        Progress::default()
            .reading("waiting_chunks", &self.queue, |queue| queue.0.lock().chunks())
            .total(COUNTED)
            .total(SEALED)
    }

    async fn pass(&mut self) -> LeaderResult {
        let manager = &*self.manager;
        let now = manager.now();
        let writes_wait = manager.waiting_writes.are_waiting(now);
        let usual = if writes_wait { Duration::ZERO } else { manager.leader.master.settings.compact_after };
        let after = manager.rewrites.required_idle_time(now, usual);

        let counts = counts_dead_bytes();
        let due = self.queue.0.lock().take_due(now, after, CHUNKS_PER_PASS);
        for id in &due {
            let Some(chunk) = state::chunk_state(&*manager.kv(), *id)? else { continue };
            if plan::needs_seal(&chunk, writes_wait, counts) {
                SEALED.add(seal_if_safe(manager, &chunk).into());
            } else if plan::needs_count(&chunk) && counts && !manager.rewrites.is_busy(*id) {
                count(manager, &chunk).await?;
                COUNTED.add(1);
            }
        }

        if writes_wait || (after.is_zero() && !due.is_empty()) {
            manager.scanner.request_scan();
        }
        Ok(())
    }
}

/// Has an open chunk sealed, unless that would give up the replica of an absent daemon.
pub fn seal_if_safe(manager: &ChunkManager, chunk: &ChunkState) -> bool {
    let all_respond = manager.nodes.holders(chunk).iter().all(|holder| holder.health < Health::Suspect);
    if all_respond {
        manager.tasks.seal(ChunkId(chunk.chunk), false);
    }
    all_respond
}

async fn count(manager: &ChunkManager, chunk: &ChunkState) -> LeaderResult {
    let kv = manager.kv();
    let id = ChunkId(chunk.chunk);
    let mut from = ByteOffset(0);
    loop {
        let page = state::extents(&*kv, id, from, MOVES_PER_COMMAND)?;
        let mut extents = Vec::new();
        for (at, extent) in &page {
            let parts = used_parts(&*kv, id, *at, extent).await?;
            let dead = extent.length - parts.iter().map(|part| part.end - part.start).sum::<u64>();
            if dead != extent.dead {
                extents.push(v1::DeadBytes { extent: at.get(), dead });
            }
        }

        let next = page.get(MOVES_PER_COMMAND - 1).map(|(at, _)| *at + ByteLen(1));
        if next.is_none() || !extents.is_empty() {
            let cut_bytes = next.is_none().then_some(chunk.cut_bytes);
            let op = v1::CountDead { chunk: chunk.chunk, extents, cut_bytes };
            manager.leader.master.system(system::Op::CountDead(op)).await?;
        }

        let Some(next) = next else { return Ok(()) };
        from = next;
        tokio::time::sleep(PAUSE).await;
    }
}

/// The parts of an extent that slices use, counted from its start; all of it if none is found.
///
/// It may miss a slice that is cut or cloned meanwhile. That slice does not move with the parts.
pub async fn used_parts(
    kv: &dyn Kv,
    chunk: ChunkId,
    at: ByteOffset,
    extent: &ExtentRow,
) -> io::Result<Vec<Range<u64>>> {
    let mut parts = Parts::default();
    let mut add = |ino: InodeNo, file_offset: ByteOffset| -> io::Result<()> {
        let slice = state::slices(kv, ino, file_offset, 1)?.pop().map(|(_, slice)| slice);
        let used = slice.filter(|slice| slice.chunk == chunk.get()).map_or(0..0, |slice| slice.used_range());
        if !used.is_empty() && at.get() <= used.start && used.end <= at.get() + extent.length {
            parts.add(used.start - at.get()..used.end - at.get());
        }
        Ok(())
    };

    if extent.has_first {
        add(InodeNo(extent.first_ino), ByteOffset(extent.first_offset))?;
    }
    let limit = (extent.others as usize).saturating_add(1).min(PAGE);
    let mut next =
        (extent.others > 0).then_some(FurtherUser { extent: at, ino: InodeNo(0), at: ByteOffset(0) });
    while let Some(from) = next {
        let mut page = state::further_users(kv, chunk, from, limit)?;
        page.retain(|user| user.extent == at);
        page.iter().try_for_each(|user| add(user.ino, user.at))?;
        next = page.get(limit - 1).map(|last| FurtherUser { at: last.at + ByteLen(1), ..*last });
        tokio::task::yield_now().await;
    }
    tokio::task::coop::consume_budget().await;

    let mut parts = parts.into_ranges();
    if parts.is_empty() {
        parts.push(0..extent.length);
    }
    Ok(parts)
}
