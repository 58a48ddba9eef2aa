//! What keeps tiered data from being read although the leader reaches the bucket: chunk daemons that do not,
//! and objects that are missing, corrupt or refused. No I/O.

use dfs_proto::v1::{ErrorCode, TierReport};
use dfs_proto::{ChunkId, FsError, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;

const SUSPECTS_MAX: usize = 4096;
/// Checking a corrupt block downloads it, so the pause grows with the age of the fault, up to this.
const CORRUPT_PAUSE_MAX: Duration = Duration::from_secs(3600);

/// Why the leader cannot read a block.
#[derive(Clone)]
pub struct Fault {
    pub offset: u64,
    pub error: FsError,
    pub is_only_copy: bool,
}

/// A chunk with a block that someone could not read. Times are since boot.
struct Suspect {
    tier: u32,
    offset: u64,
    since: Duration,
    due_at: Duration,
    /// None until the leader has confirmed it.
    fault: Option<Fault>,
    was_corrupt: bool,
}

#[derive(Default)]
pub struct Readability {
    /// From the latest heartbeat of each daemon.
    reports: BTreeMap<NodeId, Vec<TierReport>>,
    suspects: BTreeMap<ChunkId, Suspect>,
}

impl Readability {
    pub fn record_reports(&mut self, node: NodeId, reports: &[TierReport], now: Duration) {
        for report in reports {
            for block in &report.failed_blocks {
                self.suspect(report.tier, ChunkId(block.chunk), block.offset, now);
            }
        }
        self.reports.insert(node, reports.to_vec());
    }

    /// Every daemon that has sent a heartbeat, with its report on a tier.
    pub fn reports(&self, tier: u32) -> impl Iterator<Item = (NodeId, Option<&TierReport>)> {
        self.reports.iter().map(move |(node, all)| (*node, all.iter().find(|report| report.tier == tier)))
    }

    pub fn failing_daemons(&self, tier: u32) -> Vec<NodeId> {
        let has_error = |report: &TierReport| !report.error.is_empty();
        self.reports(tier)
            .filter_map(|(node, report)| report.is_some_and(has_error).then_some(node))
            .collect()
    }

    /// None: there are too many.
    fn suspect(&mut self, tier: u32, chunk: ChunkId, offset: u64, now: Duration) -> Option<&mut Suspect> {
        if self.suspects.len() >= SUSPECTS_MAX {
            return self.suspects.get_mut(&chunk);
        }
        let new = Suspect { tier, offset, since: now, due_at: now, fault: None, was_corrupt: false };
        Some(self.suspects.entry(chunk).or_insert(new))
    }

    /// Returns how long the chunk has been suspect.
    pub fn record_fault(&mut self, tier: u32, chunk: ChunkId, fault: Fault, now: Duration) -> Duration {
        let Some(suspect) = self.suspect(tier, chunk, fault.offset, now) else { return Duration::ZERO };
        let age = now.saturating_sub(suspect.since);
        let is_corrupt = fault.error.code == ErrorCode::ErrorCorrupt;

        suspect.due_at = if is_corrupt { now + (age / 4).min(CORRUPT_PAUSE_MAX) } else { now };
        suspect.offset = fault.offset;
        suspect.was_corrupt |= is_corrupt;
        suspect.fault = Some(fault);
        age
    }

    pub fn was_corrupt(&self, chunk: ChunkId) -> bool {
        self.suspects.get(&chunk).is_some_and(|suspect| suspect.was_corrupt)
    }

    pub fn clear(&mut self, chunk: ChunkId) {
        self.suspects.remove(&chunk);
    }

    pub fn suspects(&self) -> Vec<ChunkId> {
        self.suspects.keys().copied().collect()
    }

    /// The blocks to check, the longest due first.
    pub fn due(&self, tier: u32, now: Duration) -> Vec<(ChunkId, u64)> {
        let mut due: Vec<_> =
            self.suspects.iter().filter(|(_, each)| each.tier == tier && each.due_at <= now).collect();
        due.sort_by_key(|(_, suspect)| suspect.due_at);
        due.into_iter().map(|(chunk, suspect)| (*chunk, suspect.offset)).collect()
    }

    pub fn describe_faults(&self, tier: u32) -> Option<String> {
        let of_tier = self.suspects.values().filter(|suspect| suspect.tier == tier);
        let faults: Vec<_> = of_tier.filter_map(|suspect| suspect.fault.as_ref()).collect();
        let cause = &faults.first()?.error.message;
        Some(format!("{} chunks have unreadable objects ({cause}): run `dfs fsck --deep`", faults.len()))
    }

    pub fn unavailable_chunks(&self) -> u64 {
        let faults = self.suspects.values().filter_map(|suspect| suspect.fault.as_ref());
        faults.filter(|fault| fault.is_only_copy).count() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::FailedBlock;

    #[test]
    fn a_reported_block_counts_once_it_is_confirmed_and_a_corrupt_one_is_checked_ever_more_rarely() {
        let at = Duration::from_secs;
        let mut state = Readability::default();
        let failed_blocks = vec![FailedBlock { chunk: 7, offset: 0 }];
        let report = TierReport { tier: 1, failed_blocks, ..TierReport::default() };
        state.record_reports(NodeId(1), &[report], at(0));
        assert_eq!(state.describe_faults(1), None);
        assert_eq!(state.due(1, at(0)), [(ChunkId(7), 0)]);

        let fault = Fault { offset: 0, error: ErrorCode::ErrorCorrupt.into(), is_only_copy: true };
        state.record_fault(1, ChunkId(7), fault, at(400));
        assert_eq!(state.unavailable_chunks(), 1);
        assert_eq!(state.describe_faults(2), None);
        assert_eq!([499, 500].map(|now| state.due(1, at(now)).len()), [0, 1]);

        state.clear(ChunkId(7));
        assert_eq!(state.unavailable_chunks(), 0);
    }
}
