//! The space report, with the warning and the metrics that follow from it.

use crate::chunks::manager::ChunkManager;
use crate::chunks::space::{self, USEFUL_BYTES_MIN, rooms};
use crate::leader::store_failed;
use crate::state::history::retained;
use crate::state::kv::Tx;
use crate::state::trim;
use crate::state::usage::allowance;
use dfs_proto::units::format_bytes;
use dfs_proto::v1::{HistoryAccount, SpaceReport, StoredBytes};
use dfs_telemetry::Scrape;
use std::io;
use std::time::Duration;

/// How long a caller waits for a new count. A large cluster takes longer, and shows its last one.
const COUNT_WAIT: Duration = Duration::from_secs(1);
/// A cluster is nearly full when less than one of so many bytes is free.
const FREE_SHARE_MIN: u64 = 10;
/// The limit for counting exceeded allowances.
const ALLOWANCES_MAX: usize = 1000;

/// Has the chunks counted again, and returns whether that ended in time.
pub async fn recount_chunks(chunks: &ChunkManager) -> bool {
    let now = chunks.now();
    let mut ledgers = chunks.space.ledger.subscribe();
    chunks.scanner.request_scan();

    let counted = ledgers.wait_for(|ledger| ledger.as_ref().is_some_and(|ledger| ledger.began >= now));
    tokio::time::timeout(COUNT_WAIT, counted).await.is_ok()
}

async fn recount_history(chunks: &ChunkManager) -> bool {
    let now = chunks.now();
    let mut surveys = chunks.space.survey.subscribe();
    chunks.space.request_survey(now);

    let counted = surveys.wait_for(|survey| survey.as_ref().is_some_and(|survey| survey.began >= now));
    tokio::time::timeout(COUNT_WAIT, counted).await.is_ok()
}

pub async fn recount(chunks: &ChunkManager) {
    tokio::join!(recount_chunks(chunks), recount_history(chunks));
}

/// None: this leader has not counted everything yet.
pub fn collect(chunks: &ChunkManager) -> Option<SpaceReport> {
    let ledger = chunks.space.ledger.borrow().clone()?;
    let survey = chunks.space.survey.borrow().clone()?;

    let mut report = SpaceReport::default();
    let mut live = ledger.referenced;
    report.snapshots = Some(live.split_off(survey.snapshots));
    report.versions = Some(live.split_off(survey.versions));
    report.trash = Some(live.split_off(survey.trash));
    report.live = Some(live);

    report.backups = Some(ledger.backups);
    report.automatic_backups = Some(ledger.automatic_backups);
    report.awaiting_compaction = Some(ledger.awaiting_compaction);
    report.awaiting_deletion = Some(ledger.awaiting_deletion);

    let committed = report.uses().map(|(_, bytes)| bytes.local).sum();
    let local = chunks.nodes.space().chunks.saturating_sub(committed);
    report.overhead = Some(StoredBytes { local, ..StoredBytes::default() });

    let with_trash = space::available_bytes(chunks, chunks.leader.master.tree().trash_bytes);
    report.free_trash_bytes = with_trash.saturating_sub(space::unused_or_held_bytes(chunks));
    report.age_s = chunks.now().saturating_sub(ledger.began.min(survey.began)).as_secs();
    Some(report)
}

pub fn allowance_warning(chunks: &ChunkManager) -> Option<String> {
    let used_up = used_up_allowances(chunks);
    (used_up > 0).then(|| {
        format!(
            "snapshots, alerts or S3 versions use up the history allowance of {used_up} quotas, which keep no \
             further trash, versions or snapshots: see `dfs quota ls`"
        )
    })
}

fn used_up_allowances(chunks: &ChunkManager) -> usize {
    count_used_up(chunks).unwrap_or_else(|error| {
        store_failed("reading the history allowances", &error);
        0
    })
}

fn count_used_up(chunks: &ChunkManager) -> io::Result<usize> {
    let kv = chunks.kv();
    let accounts = allowance::exceeded(&*kv, HistoryAccount::default(), ALLOWANCES_MAX)?;
    if accounts.is_empty() {
        return Ok(0);
    }

    let protected = super::protected(&chunks.leader)?;
    let tx = Tx::new(&*kv);
    let mut count = 0;
    for account in accounts {
        let is_used_up = if protected.is_charged_to(account) {
            trim::is_overdrawn(&tx, &protected, account)?
        } else {
            allowance::is_used_up(&allowance::read(&tx, account)?)
        };
        count += usize::from(is_used_up);
    }
    Ok(count)
}

/// The warning of a nearly full cluster. Like statfs, it divides the space by the replication factor.
pub fn nearly_full(chunks: &ChunkManager) -> Option<String> {
    let replicas = u64::from(chunks.leader.replicas.max(1));
    let total = rooms::capacity_bytes(chunks);
    let free = rooms::replicable_bytes(chunks, |_| 0);

    // Compaction keeps only a tenth free, however much more it could free.
    let ledger = chunks.space.ledger.borrow().clone().filter(|_| space::is_freed_in_time(chunks));
    let ledger = ledger.filter(|_| free >= total / FREE_SHARE_MIN / 2).unwrap_or_default();
    if rooms::replicable_bytes(chunks, |room| ledger.recoverable.on(room.node)) >= total / FREE_SHARE_MIN {
        return None;
    }

    let remedies = collect(chunks).map_or_else(String::new, |report| remedies(&report, replicas));
    let largest = largest_snapshot(chunks, replicas).unwrap_or_default();
    Some(format!(
        "the cluster is nearly full: {} of {} are unused; {remedies}{largest}remove files or add space, and \
         see `dfs df`",
        format_bytes(free),
        format_bytes(total)
    ))
}

/// `dfs snapshot ls` shows only what a snapshot holds alone, and not what it shares with the trash.
fn largest_snapshot(chunks: &ChunkManager, replicas: u64) -> Option<String> {
    let survey = chunks.space.survey.borrow().clone()?;
    let (id, bytes) = survey.by_snapshot.iter().max_by_key(|(_, bytes)| **bytes)?;
    let bytes = Some(bytes / replicas).filter(|bytes| *bytes >= USEFUL_BYTES_MIN)?;

    let kv = chunks.kv();
    let (dir, name) = retained::snapshot_place(&*kv, *id).ok()??;
    let path = allowance::shown_path(&*kv, dir).ok()?;
    let name = String::from_utf8_lossy(&name);
    Some(format!("snapshot '{}' of {path} keeps most, {}; ", name.escape_debug(), format_bytes(bytes)))
}

fn remedies(report: &SpaceReport, replicas: u64) -> String {
    let mut remedies = [
        (report.snapshots, "deleting snapshots would free"),
        (report.versions, "deleting versions would free"),
        (report.backups, "releasing backups would free"),
        (report.trash, "purging the trash would free"),
        (report.automatic_backups, "automatic backups give way and free"),
        (report.awaiting_compaction, "compaction frees up to"),
        (report.awaiting_deletion, "garbage collection will free"),
    ]
    .map(|(bytes, remedy)| (bytes.unwrap_or_default().local / replicas, remedy));
    remedies.sort_by_key(|(bytes, _)| std::cmp::Reverse(*bytes));

    let useful = remedies.iter().filter(|(bytes, _)| *bytes >= USEFUL_BYTES_MIN);
    useful.map(|(bytes, remedy)| format!("{remedy} {}; ", format_bytes(*bytes))).collect()
}

pub fn scrape(scrape: &mut Scrape, chunks: &ChunkManager) {
    scrape.gauge(
        "cluster_available_bytes",
        "The free space of statfs, with what the trash and automatic backups give up for writes",
        space::available_bytes(chunks, chunks.leader.master.tree().trash_bytes),
    );
    scrape.gauge(
        "cluster_used_up_allowances",
        "Quotas whose snapshots, alerts and S3 versions exceed their history allowance",
        used_up_allowances(chunks),
    );
    scrape.gauges(
        "cluster_space_bytes",
        "The space of the chunks by its use, over all replicas",
        "use",
        collect(chunks).iter().flat_map(SpaceReport::uses).map(|(name, bytes)| (name, bytes.local)),
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remedy_that_frees_most_on_the_daemons_comes_first() {
        let stored = |local| Some(StoredBytes { logical: 1 << 40, local, tier: 1 << 40 });
        let mut report = SpaceReport::default();
        report.snapshots = stored(6 << 20);
        report.trash = stored(3 << 30);
        report.versions = stored(0);

        let expected = "purging the trash would free 1 GiB; deleting snapshots would free 2 MiB; ";
        assert_eq!(remedies(&report, 3), expected);
    }
}
