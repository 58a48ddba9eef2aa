//! The scanner job: reads the chunk table page by page and feeds the seal, repair, compaction and conversion
//! queues.

use super::dead_daemons::DeadDaemons;
use super::plan::{ScanSummary, count, count_stripe, needs_another};
use crate::chunks::manager::ChunkManager;
use crate::chunks::placement::Candidate;
use crate::chunks::repair::targets::MoveTargets;
use crate::chunks::stripe::Stripe;
use crate::chunks::{repair, replicas, write_quorum};
use crate::leader::job::{BackgroundJob, Progress, Total};
use crate::leader::store_failed;
use crate::state;
use dfs_proto::v1::ChunkState;
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::{ChunkId, SessionId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Chunks read at once, the pause after each page, and the pause after a full scan.
const PAGE: usize = 512;
const PAUSE: Duration = Duration::from_millis(20);
const REST: Duration = Duration::from_secs(5);

const FINISHED: Total = Total("finished_scans");
const SCANNED: Total = Total("scanned_chunks");

/// The job that scans all chunks, over and over.
pub struct ChunkScanner(pub Arc<ChunkManager>);

impl BackgroundJob for ChunkScanner {
    fn name(&self) -> &'static str {
        "chunk-scan"
    }

    fn progress(&self) -> Progress {
        Progress::default().total(FINISHED).total(SCANNED)
    }

    async fn run(self) {
        let Self(manager) = self;
        let mut dead_daemons = DeadDaemons::default();
        for walk in 0_u64.. {
            let mut scan_summary = ScanSummary::default();
            let mut empty = BTreeSet::new();
            let mut after = ChunkId(0);
            loop {
                let page = match state::chunks(&*manager.kv(), after, PAGE) {
                    Ok(page) => page,
                    Err(error) => {
                        store_failed("reading the chunks", &error);
                        break;
                    }
                };

                let candidates = manager.nodes.candidates();
                let targets = MoveTargets::new(&candidates);
                let current_key = manager.current_key();
                let uses_forms = manager.uses_forms();
                for chunk in page.iter().filter(|chunk| !chunk.is_fragment()) {
                    if uses_forms {
                        manager.conversions.queue().note(
                            chunk,
                            manager.now(),
                            manager.leader.master.settings.compact_after,
                        );
                    }

                    let needed = replicas::is_needed(&manager, chunk);
                    count(&mut scan_summary, &manager.nodes, chunk, needed);
                    // An earlier leader may have had a lower quorum. Later scans would also seal the chunks
                    // of files with a lower quorum of their own.
                    let outdated =
                        walk == 0 && chunk.phase() == Phase::Open && is_below_quorum(&manager, chunk);
                    let has_old_key = chunk.phase() == Phase::Open && chunk.data_key < current_key;
                    if outdated || has_old_key || should_seal(&manager, chunk, &candidates) {
                        manager.jobs.seal(ChunkId(chunk.chunk), false);
                    }

                    manager.compactions.note(chunk, current_key, manager.now());
                    if chunk.phase() == Phase::Sealed && needed {
                        if let Some(stripe) = Stripe::of(&manager, chunk) {
                            count_stripe(&mut scan_summary, &manager.nodes, &stripe);
                            repair::consider_stripe(&manager, &stripe, &targets);
                        } else if !repair::consider_state(&manager, chunk, &targets) {
                            scan_summary.lost += u64::from(chunk.live > 0);
                        }
                        if chunk.live == 0 && replicas::is_held(&manager, ChunkId(chunk.chunk)) {
                            scan_summary.held_bytes += chunk.local_bytes(chunk.committed);
                        }
                    }

                    if chunk.phase() == Phase::Sealed && chunk.committed == 0 {
                        empty.insert(ChunkId(chunk.chunk));
                    }
                }

                SCANNED.add(page.len());
                let Some(last) = page.last().filter(|_| page.len() == PAGE) else { break };
                after = ChunkId(last.chunk);
                dead_daemons.queue_page(&manager);
                tokio::time::sleep(PAUSE).await;
            }

            *manager.scan_summary.lock() = scan_summary;
            *manager.empty.lock() = empty;
            FINISHED.add(1);
            manager.repairs.expire_backoffs(manager.now());
            tokio::select! {
                () = tokio::time::sleep(REST) => {}
                () = manager.walk.notified() => {}
            }
        }
    }
}

fn is_below_quorum(manager: &ChunkManager, chunk: &ChunkState) -> bool {
    chunk.nodes.len() < write_quorum::required(manager, 0, chunk.wanted_replicas)
}

/// Whether a chunk is open although it can take no more appends, or although it needs another replica: only
/// sealed chunks are repaired. A parked fenced chunk waits for its daemons.
fn should_seal(manager: &ChunkManager, chunk: &ChunkState, candidates: &[Candidate]) -> bool {
    chunk.phase() == Phase::Open
        && (chunk.committed >= chunk.capacity
            || !manager.sessions.exists(SessionId(chunk.session))
            || needs_another(chunk, &manager.nodes.holders(chunk), candidates))
}
