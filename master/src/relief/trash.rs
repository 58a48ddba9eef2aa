//! Takes the plan's steps for the trash, and finds out for which writes the trash frees nothing.
//!
//! Protected trash never gives way if the alert's author has an allowance: the author could fill the cluster,
//! and wait for somebody else to write.

use super::plan::{self, Demand, Space, Step};
use super::read_space;
use super::shortage::{Need, Stalls, shortage};
use crate::backup::automatic::status;
use crate::chunks::compact::EXPEDITE;
use crate::chunks::manager::ChunkManager;
use crate::chunks::space::garbage::{self, Pending};
use crate::chunks::space::rooms::{self, ByDaemon};
use crate::chunks::{space, write_quorum};
use crate::history::propose_step;
use crate::leader::LeaderResult;
use crate::leader::job::{Progress, Total};
use crate::namespace::state::Namespace;
use crate::space::report;
use crate::space::search::{self, Found, Rank, Shortage};
use dfs_proto::tree::PURGE_MAX;
use dfs_proto::v1::{TrashKeys, tree_step};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const PURGED: Total = Total("purged_entries");

/// How long a purge or a deletion may take to show in the counts.
const COUNT_LAG: Duration = Duration::from_secs(4);
/// How long waiting writes rely on compactions that have not announced any relief.
const COMPACTION_PATIENCE: Duration = Duration::from_secs(15);
/// Useless entries are skipped for so many times as long as it took to read them.
const SKIP_FACTOR: u32 = 20;

/// What the trash does for a need.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// The need is met, or will be.
    Met,
    AfterBackups,
    Hopeless,
}

/// Times are since boot.
pub struct TrashRelief {
    namespace: Arc<Namespace>,
    chunks: Arc<ChunkManager>,
    pending: Pending,
    stalls: Stalls,
    /// Since when allocations have failed with the reclaim gate open.
    full_since: Option<Duration>,
    /// For each rank: where its search begins, and until when.
    skips: BTreeMap<Rank, (u64, Duration)>,

    /// These three are as of the previous pass.
    passed_at: Duration,
    written_bytes: u64,
    last_trash: u64,
}

impl TrashRelief {
    pub fn new(namespace: Arc<Namespace>) -> Self {
        Self {
            chunks: Arc::clone(&namespace.chunks),
            passed_at: namespace.now(),
            namespace,
            pending: Pending::default(),
            stalls: Stalls::default(),
            full_since: None,
            skips: BTreeMap::new(),
            written_bytes: 0,
            last_trash: 0,
        }
    }

    pub fn progress() -> Progress {
        Progress::default().total(PURGED)
    }

    /// Returns whether the trash waits for the backups to give way.
    pub async fn pass(&mut self) -> LeaderResult<bool> {
        // Until the reclaim gate opens, a purge frees nothing.
        if !self.chunks.sessions.is_reclaimed() {
            return Ok(false);
        }

        let now = self.chunks.now();
        let since = self.full_since.unwrap_or(now);
        self.full_since = self.chunks.waiting_writes.are_waiting(now).then_some(since);
        let expected = self.expected_need(now);
        let newest = self.chunks.leader.master.tree().last_trash;
        let before_the_writes = std::mem::replace(&mut self.last_trash, newest);

        let mut hopeless = Vec::new();
        let mut waits = false;
        for (quorum, _) in self.chunks.waiting_writes.quorums(now) {
            let doublings = self.stalls.doublings(now, self.written_bytes);
            let outcome = self.relieve(Need::Failed { quorum, doublings }, newest).await?;
            waits |= outcome == Outcome::AfterBackups;
            if outcome == Outcome::Hopeless || !space::is_freed_in_time(&self.chunks) {
                hopeless.push(quorum);
            }
        }
        self.chunks.waiting_writes.set_beyond_trash(hopeless);

        let outcome = self.relieve(expected, before_the_writes).await?;
        Ok(waits || outcome == Outcome::AfterBackups)
    }

    /// How long a purge takes to free space.
    fn lead_time(&self) -> Duration {
        let settings = &self.chunks.leader.master.settings;
        settings.session_ttl.max(settings.keep_deleted) + COUNT_LAG
    }

    fn expected_need(&mut self, now: Duration) -> Need {
        let total = self.chunks.space.pacing().written_bytes;
        let written = total.wrapping_sub(std::mem::replace(&mut self.written_bytes, total));
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.passed_at, now));
        let bytes = (written / elapsed.as_secs().max(1)).saturating_mul(self.lead_time().as_secs());

        // Repair writes too, if there is a daemon to write to.
        let replicas = self.chunks.leader.replicas.max(1);
        let lacks_replicas = self.chunks.scanner.summary().under_replicated > 0;
        let is_repairing = lacks_replicas && rooms::read(&self.chunks).len() >= replicas as usize;
        Need::Expected {
            bytes: if is_repairing { u64::MAX } else { bytes },
            replicas: replicas as usize,
            quorum: write_quorum::required(&self.chunks, 0, replicas),
        }
    }

    /// Purges what a need takes of the entries up to `last`.
    async fn relieve(&mut self, need: Need, last: u64) -> LeaderResult<Outcome> {
        match shortage(need, &rooms::read(&self.chunks), |_| 0) {
            None => return Ok(Outcome::Met),
            Some(shortage) if shortage.wants.len() < shortage.required => return Ok(Outcome::Hopeless),
            Some(_) => {}
        }

        let has_failed = matches!(need, Need::Failed { .. });
        let has_trash = self.chunks.leader.master.tree().trash_bytes > 0;
        if !has_trash && !has_failed {
            return Ok(Outcome::Hopeless);
        }

        let is_counted = report::recount_chunks(&self.chunks).await;
        let mut pending = self.pending_bytes(is_counted);
        let shortage = shortage(need, &rooms::read(&self.chunks), |node| pending.on(node));
        let Some(shortage) = shortage else { return Ok(Outcome::Met) };
        if !has_trash {
            return Ok(Outcome::Hopeless);
        }

        let mut found = self.search(&shortage, Rank::Unheld, last).await?;
        let situation = status::situation(&self.chunks)?;
        let space = Space { unheld_trash_bytes: found.bytes(), ..read_space(&self.chunks, Demand::Trash) };
        match plan::next_step(&situation.row, situation.newest_usable(), space) {
            Step::PurgeUnheldTrash => {}
            Step::PurgeOldestTrash => found = self.search(&shortage, Rank::Unprotected, last).await?,
            Step::Keep | Step::Forget(_) | Step::Replace | Step::Release(_) => {
                return Ok(Outcome::AfterBackups);
            }
        }
        if found.keys.is_empty() && has_failed && !self.chunks.space.is_freeing(self.chunks.now()) {
            found = self.search(&shortage, Rank::All, last).await?;
        }
        if found.keys.is_empty() {
            return Ok(Outcome::Hopeless);
        }

        self.purge(&found).await?;
        pending.add_all(&found.freed);
        let lag = if is_counted { COUNT_LAG } else { self.lead_time() };
        self.pending.note(pending, self.chunks.now() + lag);

        let freed = found.bytes() / u64::from(self.chunks.leader.replicas.max(1));
        let usable = rooms::writable_bytes(&self.chunks, |_| 0) + freed / 2;
        let memory = self.lead_time() * 2;
        self.stalls.note_purge(self.chunks.now(), self.written_bytes.saturating_add(usable), memory);
        Ok(Outcome::Met)
    }

    /// What the daemons will delete without a further purge.
    fn pending_bytes(&mut self, is_counted: bool) -> ByDaemon {
        let now = self.chunks.now();
        let is_freeing = self.chunks.space.is_freeing(now);
        let ledger = self.chunks.space.ledger.borrow().clone();

        if let Some(ledger) = ledger.filter(|_| is_counted || is_freeing) {
            let is_overdue = self.full_since.is_some_and(|since| now > since + COMPACTION_PATIENCE);
            let mut bytes = ledger.idle.clone();
            if is_freeing || !is_overdue {
                bytes.add_all(&ledger.recoverable);
                bytes.add_all(&garbage::borrowed_bytes(&self.chunks, false));
            }
            self.pending.note(bytes, now + COUNT_LAG);
        }
        self.pending.highest(now)
    }

    async fn search(&mut self, shortage: &Shortage, rank: Rank, last: u64) -> LeaderResult<Found> {
        let began = self.chunks.now();
        let skip = self.skips.get(&rank).copied().filter(|(_, until)| began < *until);
        let first = skip.map_or(0, |(first, _)| first);
        let found = search::find(&self.chunks, shortage, rank, (first, last)).await?;

        let until = began + self.chunks.now().saturating_sub(began) * SKIP_FACTOR;
        self.skips.insert(rank, (found.first_useful, skip.map_or(until, |(_, until)| until)));
        Ok(found)
    }

    async fn purge(&self, found: &Found) -> LeaderResult {
        tracing::warn!(
            entries = found.keys.len(),
            bytes = found.bytes(),
            "the chunk daemons are nearly full; purging the oldest trash entries"
        );

        for batch in found.keys.chunks(PURGE_MAX) {
            self.chunks.space.note_freeing(self.chunks.now());
            propose_step(&self.namespace, tree_step::Op::PurgeTrash(TrashKeys { keys: batch.to_vec() }))
                .await?;
            PURGED.add(batch.len());
        }
        self.chunks.rewrites.expedite(self.chunks.now() + EXPEDITE);
        Ok(())
    }
}
