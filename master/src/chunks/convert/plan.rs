//! Conversion policy: when a chunk's files are examined, and which chunks are converted together. Times are
//! since boot.

use super::examined::Examined;
use crate::chunks::compact::plan::is_sparse;
use crate::state::forms::policy::Storage;
use dfs_proto::ChunkId;
use dfs_proto::limits::{GATHER_SOURCES_MAX, REWRITES_MIN};
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{ChunkState, ConversionStatus, Form};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Conversions at once for each tier.
pub const TIER_AT_ONCE: usize = 2;
/// The most entries of each set. The scanner finds the overflow again.
const QUEUED_MAX: usize = 1 << 16;
/// How long the result of an examination is used if the queue was full.
const RESULT_TTL_IF_FULL: Duration = Duration::from_secs(600);
/// An open chunk is examined after this many merge delays.
const OPEN_DELAYS: u32 = 3;
/// The merge delay while a user waits, and how long one request shortens it.
const HURRIED_DELAY: Duration = Duration::from_secs(1);
const HURRY: Duration = Duration::from_secs(5);
/// The first backoff, and how often it doubles. After `ISOLATE_AFTER` failures a chunk is converted by
/// itself: it may lack bytes.
const BACKOFF: Duration = Duration::from_secs(1);
const DOUBLINGS: u32 = 5;
const ISOLATE_AFTER: u32 = 3;

/// What the sources of one conversion have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Transition {
    pub target: Storage,
    /// The tier that has the only copy of the sources; 0: they are local.
    pub source_tier: u32,
    pub replicas: u32,
    pub data_key: u32,
    /// The sources are sparse and keep their form.
    pub is_compaction: bool,
}

impl Transition {
    pub fn of(chunk: &ChunkState, target: Storage) -> Self {
        let source_tier = if chunk.form().tier_only { chunk.form().tier } else { 0 };
        Self {
            target,
            source_tier,
            replicas: chunk.wanted_replicas.max(1),
            data_key: chunk.data_key,
            is_compaction: chunk.form == Some(target.form) && is_sparse(chunk),
        }
    }

    /// The tiers that it reads or writes.
    pub fn tiers(self) -> impl Iterator<Item = u32> {
        [self.target.form.tier, self.source_tier].into_iter().filter(|tier| *tier != 0)
    }

    /// Each tier has its own slots, so a slow bucket delays nothing else.
    fn pool(self) -> Option<u32> {
        self.tiers().next()
    }
}

#[derive(Debug, PartialEq, Eq)]
pub struct Batch {
    pub transition: Transition,
    pub chunks: Vec<ChunkId>,
    /// It runs beyond the first few, and so gives way to clients as a compaction does.
    pub yields: bool,
}

/// Why a conversion failed. `cause` may name hosts, and is for admins.
#[derive(Debug)]
pub enum Failure {
    NoPlace(String),
    Failed { cause: String },
}

struct Waiting {
    bytes: u64,
    since: Duration,
    retry_at: Duration,
    failures: u32,
}

#[derive(Default)]
pub struct Queue {
    examined: Examined,
    unexamined: BTreeSet<ChunkId>,
    /// Chunks whose objects are missing or corrupt. They are rewritten from their local files.
    pub damaged: BTreeSet<ChunkId>,
    waiting: BTreeMap<Transition, BTreeMap<ChunkId, Waiting>>,
    running: BTreeMap<Option<u32>, usize>,
    /// How many of those that use no bucket yield, and how many may run in all.
    yielding: usize,
    pub local_slots: usize,
    hurry_until: Duration,
    /// Without a bucket, and with one.
    status: [ConversionStatus; 2],
    /// The latest failure, for users who wait.
    pub delay: String,
}

impl Queue {
    /// Takes a row from the scanner, in the order of the ids. `delay`: how long small chunks wait for others
    /// to merge with. A change of `pressure` has it examined again.
    pub fn note(&mut self, chunk: &ChunkState, pressure: u64, now: Duration, delay: Duration) {
        if chunk.live == 0 {
            return self.forget(ChunkId(chunk.chunk));
        }

        let is_open = chunk.phase() != Phase::Sealed;
        let if_changed = if is_open { now + delay * OPEN_DELAYS } else { now };
        for due in self.examined.note(chunk, pressure, if_changed, now) {
            self.reexamine(due);
        }
    }

    /// The scanner has read the last chunk.
    pub fn end_scan(&mut self, now: Duration) {
        for due in self.examined.end_scan(now) {
            self.reexamine(due);
        }
    }

    pub fn reexamine(&mut self, chunk: ChunkId) {
        if self.unexamined.len() < QUEUED_MAX {
            self.unexamined.insert(chunk);
        } else if !self.unexamined.contains(&chunk) {
            self.expire_by(chunk, Duration::ZERO);
        }
    }

    /// A user waits for this chunk.
    pub fn hurry(&mut self, chunk: ChunkId, now: Duration) {
        self.hurry_until = now + HURRY;
        if !self.waiting.values().any(|chunks| chunks.contains_key(&chunk)) {
            self.reexamine(chunk);
        }
    }

    pub fn expire_by(&mut self, chunk: ChunkId, time: Duration) {
        self.examined.expire_by(chunk, time);
    }

    /// Begins an examination. A change during it has the chunk examined again.
    pub fn next_unexamined(&mut self) -> Option<ChunkId> {
        self.unexamined.pop_first()
    }

    /// Replaces a chunk's entries with the bytes that are due now.
    pub fn set_due(&mut self, chunk: ChunkId, due: &BTreeMap<Transition, u64>, now: Duration) {
        self.waiting.retain(|transition, chunks| {
            due.contains_key(transition) || chunks.remove(&chunk).is_none() || !chunks.is_empty()
        });

        for (transition, bytes) in due {
            let chunks = self.waiting.entry(*transition).or_default();
            if chunks.len() < QUEUED_MAX {
                chunks
                    .entry(chunk)
                    .or_insert(Waiting { bytes: 0, since: now, retry_at: now, failures: 0 })
                    .bytes = *bytes;
            } else {
                self.expire_by(chunk, now + RESULT_TTL_IF_FULL);
            }
        }
    }

    pub fn forget(&mut self, chunk: ChunkId) {
        self.damaged.remove(&chunk);
        self.set_due(chunk, &BTreeMap::new(), Duration::ZERO);
    }

    /// Starts the next conversion: chunks of one transition that fill half of `capacity`, or that have waited for
    /// `delay`.
    pub fn next_batch(
        &mut self,
        now: Duration,
        delay: Duration,
        capacity: u64,
        is_reachable: impl Fn(u32) -> bool,
        is_busy: impl Fn(ChunkId) -> bool,
    ) -> Option<Batch> {
        let delay = if now < self.hurry_until { delay.min(HURRIED_DELAY) } else { delay };
        let may_run = |transition: &Transition| {
            let running = self.running.get(&transition.pool()).copied().unwrap_or(0);
            let slots = transition.pool().map_or(self.local_slots.max(REWRITES_MIN), |_| TIER_AT_ONCE);
            running < slots && transition.tiers().all(&is_reachable)
        };

        let batches = self.waiting.iter().filter(|(transition, _)| may_run(transition)).filter_map(
            |(transition, all)| {
                let mut ready = all
                    .iter()
                    .filter(|(id, waiting)| waiting.retry_at <= now && !is_busy(**id))
                    .take(2 * GATHER_SOURCES_MAX);
                let (id, first) = ready.next()?;
                let mut chunks = vec![*id];
                let mut bytes = first.bytes;
                let mut is_full = first.failures >= ISOLATE_AFTER;

                for (id, waiting) in
                    ready.filter(|(_, waiting)| first.failures.max(waiting.failures) < ISOLATE_AFTER)
                {
                    if bytes + waiting.bytes <= capacity && chunks.len() < GATHER_SOURCES_MAX {
                        chunks.push(*id);
                        bytes += waiting.bytes;
                    } else {
                        is_full = true;
                    }
                }

                let is_large_enough = is_full || 2 * bytes >= capacity;
                (is_large_enough || first.since + delay <= now)
                    .then_some((first.retry_at, Batch { transition: *transition, chunks, yields: false }))
            },
        );

        let (_, mut batch) = batches.min_by_key(|(ready_at, _)| *ready_at)?;
        let running = self.running.entry(batch.transition.pool()).or_default();
        batch.yields = batch.transition.pool().is_none() && *running - self.yielding >= REWRITES_MIN;
        *running += 1;
        self.yielding += usize::from(batch.yields);
        Some(batch)
    }

    /// Ends a conversion of so many bytes.
    pub fn end(&mut self, batch: &Batch, result: Result<u64, Failure>, now: Duration) {
        self.running.entry(batch.transition.pool()).and_modify(|running| *running -= 1);
        self.yielding -= usize::from(batch.yields);
        for id in &batch.chunks {
            if result.is_ok() {
                self.set_due(*id, &BTreeMap::new(), now);
                self.reexamine(*id);
            } else if let Some(waiting) =
                self.waiting.get_mut(&batch.transition).and_then(|chunks| chunks.get_mut(id))
            {
                waiting.failures += u32::from(matches!(result, Err(Failure::Failed { .. })));
                waiting.retry_at = now + BACKOFF * (1 << waiting.failures.clamp(1, DOUBLINGS));
            }
        }

        let status = &mut self.status[usize::from(batch.transition.pool().is_some())];
        status.failed += u64::from(result.is_err());
        (self.delay, status.error) = match result {
            Ok(bytes) => {
                status.converted += u64::from(bytes > 0);
                status.converted_bytes += bytes;
                Default::default()
            }
            Err(Failure::NoPlace(need)) => (need.clone(), need),
            Err(Failure::Failed { cause }) => {
                ("a conversion has failed; `dfs status` shows the cause".to_owned(), cause)
            }
        };
    }

    pub fn unexamined_chunks(&self) -> u64 {
        self.unexamined.len() as u64
    }

    /// A figure of the status, over all conversions.
    pub fn total(&self, figure: fn(ConversionStatus) -> u64) -> u64 {
        figure(self.status(false)) + figure(self.status(true))
    }

    pub fn bytes_due_for(&self, form: Form) -> u64 {
        let transitions = self.waiting.iter().filter(|(transition, _)| transition.target.form == form);
        transitions.flat_map(|(_, chunks)| chunks.values()).map(|waiting| waiting.bytes).sum()
    }

    /// The tiers with a running conversion.
    pub fn busy_tiers(&self) -> Vec<u32> {
        self.running.iter().filter_map(|(pool, count)| pool.filter(|_| *count > 0)).collect()
    }

    /// The progress of the conversions that use a bucket, or of the others.
    pub fn status(&self, tiering: bool) -> ConversionStatus {
        let waiting = self
            .waiting
            .iter()
            .filter(|(transition, _)| transition.pool().is_some() == tiering)
            .flat_map(|(_, chunks)| chunks.values());

        let running = self
            .running
            .iter()
            .filter(|(pool, _)| pool.is_some() == tiering)
            .map(|(_, count)| *count as u64)
            .sum();

        let waiting_bytes = waiting.map(|waiting| waiting.bytes).sum();
        let status = &self.status[usize::from(tiering)];
        ConversionStatus {
            waiting_bytes,
            running,
            error: if waiting_bytes > 0 { status.error.clone() } else { String::new() },
            ..*status
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELAY: Duration = Duration::from_secs(10);

    fn add(queue: &mut Queue, chunk: u64, tier: u32, bytes: u64) {
        let form = Form { data: 4, parity: 2, tier, tier_only: false };
        let transition = Transition::of(&ChunkState::default(), Storage { form, ..Storage::default() });
        queue.set_due(ChunkId(chunk), &[(transition, bytes)].into(), Duration::ZERO);
    }

    #[test]
    fn small_chunks_are_merged_until_their_conversion_keeps_failing() {
        let mut queue = Queue::default();
        (1..=3).for_each(|chunk| add(&mut queue, chunk, 0, 10));
        assert_eq!(queue.next_batch(DELAY / 2, DELAY, 100, |_| true, |_| false), None);
        for (round, count) in (1..).zip([3, 3, 3, 1]) {
            let batch = queue.next_batch(DELAY * round, DELAY, 100, |_| true, |_| false).expect("due");
            assert_eq!(batch.chunks.len(), count);
            queue.end(&batch, Err(Failure::Failed { cause: "lost".to_owned() }), DELAY * round);
        }
        assert_eq!(
            queue.next_batch(DELAY * 4, DELAY, 100, |_| true, |_| false).expect("due").chunks,
            [ChunkId(2)]
        );
    }

    #[test]
    fn a_large_cluster_runs_more_conversions_and_these_yield() {
        let mut queue = Queue { local_slots: 6, ..Queue::default() };
        (0..30).for_each(|chunk| add(&mut queue, chunk, 0, 100));
        let batches: Vec<_> =
            std::iter::from_fn(|| queue.next_batch(DELAY, DELAY, 100, |_| true, |_| false)).collect();
        assert_eq!(
            batches.iter().map(|batch| batch.yields).collect::<Vec<_>>(),
            [false, false, false, false, true, true]
        );

        queue.end(&batches[0], Ok(100), DELAY);
        assert!(!queue.next_batch(DELAY, DELAY, 100, |_| true, |_| false).unwrap().yields);
    }

    #[test]
    fn a_slow_or_unreachable_tier_takes_no_other_slots() {
        let mut queue = Queue::default();
        let mut started = Vec::new();
        (0..30).for_each(|chunk| add(&mut queue, chunk.into(), chunk % 3, 100));
        while let Some(batch) =
            queue.next_batch(DELAY, DELAY, 100, |tier| tier == 1, |chunk| started.contains(&chunk))
        {
            started.extend(batch.chunks);
        }
        assert_eq!(
            [0, 1, 2].map(|tier| started.iter().filter(|chunk| chunk.get() % 3 == tier).count()),
            [REWRITES_MIN, TIER_AT_ONCE, 0]
        );
    }
}
