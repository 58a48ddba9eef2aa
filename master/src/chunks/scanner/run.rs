//! The scanner job: reads the chunk table page by page and feeds the seal, repair, compaction and conversion
//! queues.

use super::dead_daemons::DeadDaemons;
use super::plan::{ScanSummary, count, count_stripe, count_without_source, needs_another};
use crate::chunks::classes::Width;
use crate::chunks::compact::Compactions;
use crate::chunks::dead_bytes::CutChunks;
use crate::chunks::manager::ChunkManager;
use crate::chunks::placement::Candidate;
use crate::chunks::repair::targets::MoveTargets;
use crate::chunks::space::ledger::Ledger;
use crate::chunks::stripe::{Member, Stripe};
use crate::chunks::{repair, replicas, write_quorum};
use crate::leader::job::{BackgroundJob, Progress, Total};
use crate::leader::store_failed;
use crate::state;
use dfs_proto::v1::ChunkState;
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::{ByteLen, ChunkId, SessionId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Chunks read at once, the pause after each page, and the pause after a full scan.
const PAGE: usize = 512;
const PAUSE: Duration = Duration::from_millis(20);
const REST: Duration = Duration::from_secs(5);
/// How long a full chunk is left to its client, which may still commit earlier records. A seal that the client
/// has requested is lost if the leader changes.
const FULL_GRACE: Duration = Duration::from_secs(60);
/// After this many pages, about a second, a scan does what would otherwise wait for its end.
const INTERIM_PAGES: u64 = 32;

const FINISHED: Total = Total("finished_scans");
const SCANNED: Total = Total("scanned_chunks");

/// The job that scans all chunks, over and over.
pub struct ChunkScanner {
    pub manager: Arc<ChunkManager>,
    pub compactions: Arc<Compactions>,
    pub cut_chunks: Arc<CutChunks>,
    /// For garbage collection: the sealed chunks that never held a byte.
    pub empty_chunks: watch::Sender<BTreeSet<ChunkId>>,
}

/// What one scan has found so far.
#[derive(Default)]
struct Scan {
    /// It is this leader's first.
    is_first: bool,
    examined: u64,
    summary: ScanSummary,
    empty_chunks: BTreeSet<ChunkId>,
    full_chunks: FullChunks,
}

/// The open chunks that are full, and when a scan first found each so.
#[derive(Default)]
struct FullChunks {
    last_scan: BTreeMap<ChunkId, Duration>,
    this_scan: BTreeMap<ChunkId, Duration>,
}

impl FullChunks {
    /// Returns whether the chunk has been open and full for too long.
    fn note(&mut self, chunk: &ChunkState, now: Duration) -> bool {
        if chunk.phase() != Phase::Open || chunk.committed < chunk.capacity {
            return false;
        }

        let id = ChunkId(chunk.chunk);
        let since = self.last_scan.get(&id).copied().unwrap_or(now);
        self.this_scan.insert(id, since);
        now >= since + FULL_GRACE
    }

    fn for_next_scan(self) -> Self {
        Self { last_scan: self.this_scan, this_scan: BTreeMap::new() }
    }
}

impl BackgroundJob for ChunkScanner {
    fn name(&self) -> &'static str {
        "chunk-scan"
    }

    fn progress(&self) -> Progress {
        Progress::default().total(FINISHED).total(SCANNED)
    }

    async fn run(self) {
        let manager = &*self.manager;
        let mut dead_daemons = DeadDaemons::default();
        let mut scan = Scan { is_first: true, ..Scan::default() };
        loop {
            if let Err(error) = self.scan_all(&mut scan, &mut dead_daemons).await {
                store_failed("reading the chunks", &error);
            }

            let Scan { summary, empty_chunks, full_chunks, .. } = std::mem::take(&mut scan);
            scan.full_chunks = full_chunks.for_next_scan();
            *manager.scanner.summary() = summary;
            self.empty_chunks.send_replace(empty_chunks);
            manager.repairs.expire_backoffs(manager.now());

            tokio::select! {
                () = tokio::time::sleep(REST) => {}
                () = manager.scanner.wake.notified() => {}
            }
        }
    }
}

impl ChunkScanner {
    async fn scan_all(&self, scan: &mut Scan, dead_daemons: &mut DeadDaemons) -> std::io::Result<()> {
        let mut ledger = Ledger::begin(&self.manager)?;
        let mut after = ChunkId(0);
        for pages in 1_u64.. {
            let page = state::chunks(&*self.manager.kv(), after, PAGE)?;
            self.scan_page(scan, &page);
            self.cut_chunks.note(&self.manager, &page);
            ledger.add_page(&self.manager, &page)?;
            SCANNED.add(page.len());

            let Some(last) = page.last().filter(|_| page.len() == PAGE) else { break };
            after = ChunkId(last.chunk);
            dead_daemons.queue_page(&self.manager);
            if is_interim_due(pages) {
                self.report_interim(scan);
            }
            tokio::time::sleep(PAUSE).await;
        }

        self.manager.conversions.queue().end_scan(self.manager.now());
        self.manager.space.publish(ledger, self.manager.now());
        FINISHED.add(1);
        Ok(())
    }

    fn report_interim(&self, scan: &Scan) {
        let manager = &*self.manager;
        manager.repairs.expire_backoffs(manager.now());
        if scan.is_first {
            *manager.scanner.summary() = ScanSummary { partial: Some(scan.examined), ..scan.summary.clone() };
        }
    }

    fn scan_page(&self, scan: &mut Scan, page: &[ChunkState]) {
        let manager = &*self.manager;
        let candidates = manager.nodes.candidates();
        let classes: BTreeSet<_> = page.iter().map(ChunkState::storage_class).collect();
        let in_classes: Vec<_> =
            classes.iter().map(|class| manager.nodes.candidates_in(*class, ByteLen(0))).collect();
        let widths: BTreeMap<_, _> =
            classes.iter().copied().zip(in_classes.iter().map(|own| Width::of_roomy(own))).collect();
        let cluster_width = Width::of_roomy(&candidates);
        let targets: BTreeMap<_, _> =
            classes.into_iter().zip(in_classes.iter().map(|own| MoveTargets::new(own))).collect();

        let full_classes = manager.classes.full(manager.now());
        let trash_bytes = manager.leader.master.tree().trash_bytes;
        let current_key = manager.current_key();
        let below_key = manager.rewrite_below_key();
        let uses_forms = manager.uses_forms();
        let merge_delay = manager.leader.master.settings.compact_after;

        for chunk in page.iter().filter(|chunk| !chunk.is_fragment()) {
            let id = ChunkId(chunk.chunk);
            let targets = &targets[&chunk.storage_class()];
            scan.examined += 1;
            if uses_forms {
                // The data of removed files leaves a full class, and a removal changes no chunk's row.
                let pressure =
                    if full_classes.contains(&chunk.storage_class()) { trash_bytes + 1 } else { 0 };
                manager.conversions.queue().note(chunk, pressure, manager.now(), merge_delay);
            }
            let is_needed = replicas::is_needed(manager, chunk);
            count(&mut scan.summary, &manager.nodes, chunk, is_needed);

            // An earlier leader may have had a lower quorum. Later scans would also seal the chunks of files
            // with a lower quorum of their own.
            let is_open = chunk.phase() == Phase::Open;
            let has_old_quorum = scan.is_first && is_open && is_below_quorum(manager, chunk);
            let has_old_key = is_open && chunk.data_key < current_key;
            let stays_full = scan.full_chunks.note(chunk, manager.now());
            if has_old_quorum || has_old_key || stays_full || should_seal(manager, chunk, &candidates) {
                manager.tasks.seal(id, false);
            }
            self.compactions.note(chunk, below_key, manager.now());
            if chunk.live > 0 && (below_key..current_key).contains(&chunk.data_key) {
                scan.summary.deferred_rewrites += 1;
            }

            let is_sealed = chunk.phase() == Phase::Sealed;
            if is_sealed && is_needed {
                let stripe = Stripe::of(manager, chunk);
                if chunk.class != 0 {
                    let holders = match &stripe {
                        Some(stripe) => {
                            stripe.members.iter().flat_map(|member| member.holders.clone()).collect()
                        }
                        None => manager.nodes.holders(chunk),
                    };
                    let wanted =
                        stripe.as_ref().map_or(chunk.wanted_replicas as usize, |stripe| stripe.members.len());
                    manager.classes.check_spread(
                        id,
                        &holders,
                        wanted,
                        widths[&chunk.storage_class()],
                        cluster_width,
                    );
                }

                if let Some(stripe) = stripe {
                    count_stripe(&mut scan.summary, &manager.nodes, &stripe);
                    repair::consider_stripe(manager, &stripe, targets);
                } else if !repair::consider_state(manager, chunk, targets) && chunk.live > 0 {
                    count_without_source(
                        &mut scan.summary,
                        &manager.nodes,
                        &Member::of(manager, chunk.clone()),
                    );
                } else if chunk.live > 0 && !manager.repairs.faults(id).is_empty() {
                    let member = Member::of(manager, chunk.clone());
                    scan.summary.unavailable += u64::from(member.is_on_failed_disks(&manager.nodes));
                }
                if chunk.live == 0 && replicas::is_held(manager, id) {
                    scan.summary.held_bytes += chunk.local_bytes(chunk.committed);
                }
            }
            if is_sealed && chunk.committed == 0 {
                scan.empty_chunks.insert(id);
            }
        }
    }
}

/// Also after the first full page, because until then the empty summary of a new leader looks like health.
const fn is_interim_due(pages: u64) -> bool {
    pages == 1 || pages.is_multiple_of(INTERIM_PAGES)
}

fn is_below_quorum(manager: &ChunkManager, chunk: &ChunkState) -> bool {
    chunk.nodes.len() < write_quorum::required(manager, 0, chunk.wanted_replicas)
}

/// Whether a chunk is open although it can take no more appends, or although it needs another replica: only
/// sealed chunks are repaired. A parked fenced chunk waits for its daemons.
fn should_seal(manager: &ChunkManager, chunk: &ChunkState, candidates: &[Candidate]) -> bool {
    if chunk.phase() != Phase::Open {
        return false;
    }
    if !manager.sessions.exists(SessionId(chunk.session)) {
        return true;
    }

    let member = Member::of(manager, chunk.clone());
    let needs_repair = !member.faults.is_empty() || needs_another(chunk, &member.holders, candidates);
    needs_repair && !member.must_stay_open(&manager.nodes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_chunk_is_left_to_its_client_for_a_while() {
        let full =
            ChunkState { phase: Phase::Open.into(), committed: 9, capacity: 9, ..ChunkState::default() };
        let mut chunks = FullChunks::default();
        for (seconds, is_due) in [(100, false), (159, false), (160, true)] {
            assert_eq!(chunks.note(&full, Duration::from_secs(seconds)), is_due);
            chunks = chunks.for_next_scan();
        }

        assert!(!chunks.note(&ChunkState { committed: 8, ..full }, Duration::from_secs(999)));
    }

    #[test]
    fn a_scan_reports_as_soon_as_it_needs_a_second_page() {
        let due: Vec<u64> = (1..=2 * INTERIM_PAGES).filter(|pages| is_interim_due(*pages)).collect();
        assert_eq!(due, [1, INTERIM_PAGES, 2 * INTERIM_PAGES]);
    }
}
