//! The orphan reaper: the job that frees inodes that have no name and are not open.

use super::recall_guard;
use super::state::Namespace;
use crate::leader::job::{BackgroundJob, Progress, Total, record_error};
use crate::leader::{NotLeading, store_failed};
use crate::state;
use dfs_proto::InodeNo;
use dfs_proto::v1::{self, system};
use std::sync::Arc;
use std::time::Duration;

/// How often unused orphans are freed, and how many with one command.
const REAP_TICK: Duration = Duration::from_millis(50);
const REAP_BATCH: usize = 256;
/// After this many batches in a row that were not full, the job takes the longer pause. A database removes a
/// journal with each transaction, and each batch delays its commits by a log sync.
const TRICKLE_BATCHES: u32 = 4;
const TRICKLE_TICK: Duration = Duration::from_millis(250);
/// The rows freed by one command, so that other commands wait a few milliseconds at most.
const REAP_ROWS: u32 = 512;
const REAP_REST_MAX: Duration = Duration::from_millis(100);
/// How often the job scans the orphan table itself, for orphans whose unlink response was lost.
const ORPHAN_SCAN: Duration = Duration::from_secs(60);
const ORPHAN_PAGE: usize = 1024;

const FREED: Total = Total("freed_inodes");

/// The job that frees orphans that no session holds open.
pub struct OrphanReaper(pub Arc<Namespace>);

impl BackgroundJob for OrphanReaper {
    fn name(&self) -> &'static str {
        "orphans"
    }

    fn progress(&self) -> Progress {
        Progress::default().total(FREED)
    }

    async fn run(self) {
        let Self(namespace) = self;
        if namespace.reclaimed().await.is_err() {
            return;
        }

        let mut next_scan = namespace.now();
        let mut pace = Pace::default();
        loop {
            let now = namespace.now();
            let omitted = namespace.tables().opens.take_omitted();
            if now >= next_scan {
                next_scan = now + ORPHAN_SCAN;
                scan_orphans(&namespace, InodeNo(0)).await;
            } else if let Some(first) = omitted {
                scan_orphans(&namespace, InodeNo(first.get().saturating_sub(1))).await;
            }

            let batch = {
                let tables = &mut *namespace.tables();
                tables.release_abandoned(now.saturating_sub(namespace.leader.master.settings.session_ttl));
                tables.opens.take_unheld(REAP_BATCH, |ino| tables.dormant.hold_on(ino))
            };
            if reap(&namespace, &batch).await.is_err() {
                return;
            }

            if let Some(pause) = pace.pause_after(batch.len()) {
                tokio::time::sleep(pause).await;
            }
        }
    }
}

/// Decides when the next batch is taken.
#[derive(Default)]
struct Pace {
    partial_batches: u32,
}

impl Pace {
    fn pause_after(&mut self, orphans: usize) -> Option<Duration> {
        let is_partial = (1..REAP_BATCH).contains(&orphans);
        self.partial_batches = if is_partial { self.partial_batches.saturating_add(1) } else { 0 };

        let pause = if self.partial_batches >= TRICKLE_BATCHES { TRICKLE_TICK } else { REAP_TICK };
        (orphans < REAP_BATCH).then_some(pause)
    }
}

/// Frees inodes, large ones in steps. They cannot be opened meanwhile.
async fn reap(namespace: &Arc<Namespace>, batch: &[InodeNo]) -> Result<(), NotLeading> {
    let mut left = batch.to_vec();
    // Recall the leases, so that clients that still cache an inode find it gone.
    let _claim =
        if left.is_empty() { None } else { Some(recall_guard::Claim::to_free(namespace, &left).await?) };
    while !left.is_empty() {
        let began = namespace.now();
        let reap = v1::Reap { inos: left.iter().map(|ino| ino.get()).collect(), rows: REAP_ROWS };
        if let Err(error) = namespace.leader.master.system(system::Op::Reap(reap)).await {
            let error = error.into_failure()?;
            tracing::error!(%error, "freeing unnamed inodes");
            record_error("freeing unnamed inodes", &error);
            break;
        }

        let kv = namespace.kv();
        left.retain(|ino| match state::is_orphan(&*kv, *ino) {
            Ok(is_orphan) => is_orphan,
            Err(error) => {
                store_failed("reading an inode", &error);
                false
            }
        });

        if !left.is_empty() {
            // Leave half of the time to other commands.
            tokio::time::sleep((namespace.now() - began).min(REAP_REST_MAX)).await;
        }
    }

    FREED.add(batch.len() - left.len());
    namespace.tables().opens.reaped(batch);
    Ok(())
}

/// Adds the orphans above `after` to the open file table, as far as it has room.
async fn scan_orphans(namespace: &Namespace, mut after: InodeNo) {
    let is_from_start = after == InodeNo(0);
    let mut unlisted = 0;
    loop {
        let page = match state::orphans(&*namespace.kv(), after, ORPHAN_PAGE) {
            Ok(page) => page,
            Err(error) => {
                store_failed("reading the orphans", &error);
                return;
            }
        };

        {
            let tables = &mut *namespace.tables();
            for ino in &page {
                unlisted += usize::from(!tables.opens.found(*ino, |ino| tables.dormant.hold_on(ino)));
            }
            if is_from_start {
                tables.opens.counted_unlisted(unlisted);
            }
        }

        let Some(last) = page.last().filter(|_| page.len() == ORPHAN_PAGE) else { return };
        after = *last;
        if namespace.tables().opens.has_omitted_up_to(after) {
            return;
        }
        tokio::task::yield_now().await;
    }
}

/// Queues the inodes that have left the trash.
pub fn purged(namespace: &Namespace, report: &v1::TreeReport) {
    let mut tables = namespace.tables();
    for ino in &report.orphans {
        tables.opens.orphaned(InodeNo(*ino));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_steady_trickle_of_orphans_is_freed_less_often() {
        let mut pace = Pace::default();
        let batches = [1, 0, 5, 5, 5, 5, 25, REAP_BATCH, 5];
        let pauses_ms = batches.map(|orphans| pace.pause_after(orphans).unwrap_or_default().as_millis());
        assert_eq!(pauses_ms, [50, 50, 50, 50, 50, 250, 250, 0, 50]);
    }
}
