//! The seal protocol for one chunk, as a pure state machine (invariants I2 and I4).
//!
//! ```text
//!  Open ──Fence by Raft──▶ Fenced ──fence orders──▶ Asking ──all answered, or time up──┐
//!                             ▲                                                         ▼
//!                             │ a daemon reports, or time passes    no replica long enough? ──▶ Parked
//!                             └──────────────────────────────────────────────────────────────────┘
//!                                                               else Sealed by Raft ──▶ cut orders ──▶ Done
//! ```
//!
//! 1. Raft raises the epoch. Commits of the old epoch are refused from then on, so the committed length is
//!    final.
//! 2. The daemons persist the new epoch, refuse appends below it, and report the length of their replicas.
//! 3. Raft records the committed length as the chunk's length, and the daemons that hold at least that much
//!    as its replicas. If none does, the chunk waits for a daemon to return: it is never shortened. A chunk
//!    that no file uses does not wait. It is sealed as the state has it, and dropped like any other.
//! 4. Only then do the daemons truncate the excess. A crash before that leaves a fenced chunk, which resumes
//!    at step 2.
//!
//! A chunk with nothing committed or prepared goes from step 1 to step 3 without waiting for a daemon. Its
//! replicas are still truncated.
//!
//! Prepared commits may cover bytes beyond the committed length (`state/ops/data/prepared.rs`). A client that
//! reported such bytes as durable had them on every replica, so every undamaged replica that responds has
//! them. They are kept if most of the responding replicas have them: the others then cannot count, and other
//! files need the replicas.
//!
//! If exactly half have them, the others are damaged or never received them. These are filled before anything
//! is decided, because relying on the longer half alone would put committed data at risk. So a replica made
//! by such a fill is sealed before Raft says so.
//!
//! If their disks lack the space, another daemon gets the whole chunk and replaces them. While no daemon has
//! space, the chunk waits: synced data is not dropped for lack of space, and no replica is given up before
//! its replacement exists.
//!
//! Any other replica that is already sealed is newer than the state, which was restored from a backup. Sealed
//! bytes never change, so the chunk takes that replica's length, which covers all that the backup knows. If
//! no replica is sealed yet, the chunk takes the length of most replicas, because a newer backup may be
//! restored later and refer to more of it.
//!
//! `run.rs` carries out the actions.

use crate::state::restored;
use dfs_env::defect::{self, Defect};
use dfs_proto::limits::REPLICAS_MAX;
use dfs_proto::v1::ChunkState;
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::{ByteLen, Epoch, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// The most attempts to copy prepared bytes to replicas that lack them: a disk may be busy, or a daemon not
/// yet back.
const FILLS: u32 = 4;

/// An input of the seal protocol.
#[derive(Clone, PartialEq, Debug)]
pub enum Event {
    /// Raft raised the epoch. Carries the chunk's current state and the end offsets of its prepared commits.
    Fenced(ChunkState, Vec<ByteLen>),
    /// A daemon refuses appends below the epoch from now on. Its replica has this length.
    Answered(NodeId, ByteLen),
    /// A daemon has sealed its replica already, at this length: the cluster got further with the chunk than
    /// this state, which was restored from a backup.
    FoundSealed(NodeId, ByteLen),
    /// A daemon failed or is unreachable.
    Failed(NodeId),
    /// The wait for daemons is over.
    TimeUp,
    /// A fill succeeded, failed or was unnecessary. Carries the current values of what `Fenced` carried.
    Filled(ChunkState, Vec<ByteLen>),
    /// The replicas that lack prepared bytes have no disk space for them. Either another daemon got the whole
    /// chunk and is a stray in the next attempt, or no daemon has space yet.
    NoSpace,
    /// Raft recorded the length and the replicas.
    Sealed,
    /// Raft refused: another attempt got further with this chunk.
    Refused,
}

/// What to do next.
#[derive(Clone, PartialEq, Debug)]
pub enum Action {
    /// Propose the fence.
    Fence,
    /// Order these daemons to fence, and wait for them.
    Ask { epoch: Epoch, nodes: Vec<NodeId> },
    /// Order `nodes` to copy the chunk up to this length from `from`, and wait for them.
    Fill { length: ByteLen, from: Vec<NodeId>, nodes: Vec<NodeId> },
    /// Nothing until the next event.
    Wait,
    /// Propose the seal.
    Seal { epoch: Epoch, length: ByteLen, nodes: Vec<NodeId> },
    /// Order these daemons to truncate and close their replicas. The seal does not depend on the outcome.
    Cut { epoch: Epoch, length: ByteLen, nodes: Vec<NodeId> },
    /// The chunk is empty: have these daemons truncate what they received, in the background. The chunk is
    /// dropped only after a grace period, and a full cluster needs the space now.
    Discard { nodes: Vec<NodeId> },
    /// No replica is long enough, or there was no space to extend one: retry after a while, or when a daemon
    /// reports.
    Park,
    /// Nothing is left to do.
    Done,
}

#[derive(Debug)]
enum Step {
    Fencing,
    Asking { answers: BTreeMap<NodeId, Answer>, missing: BTreeSet<NodeId> },
    Sealing { nodes: Vec<NodeId>, length: ByteLen },
    Ended,
}

/// What a daemon holds.
#[derive(Clone, Copy, Debug)]
struct Answer {
    length: ByteLen,
    sealed: bool,
}

/// One attempt to seal one chunk.
#[derive(Debug)]
pub struct Sealing {
    chunk: ChunkState,
    /// The end offsets of its prepared commits.
    prepared: Vec<ByteLen>,
    /// Unlisted daemons that report a sealed replica.
    strays: Vec<NodeId>,
    /// The remaining attempts to fill replicas that lack prepared bytes.
    fills_left: u32,
    step: Step,
}

impl Sealing {
    /// Starts from a chunk's applied state. `prepared`: the end offsets of its prepared commits. `strays`:
    /// unlisted daemons that have a sealed replica, after a restore from an older backup or a fill on another
    /// daemon.
    #[must_use]
    pub fn begin(chunk: ChunkState, prepared: Vec<ByteLen>, strays: Vec<NodeId>) -> (Self, Action) {
        let phase = chunk.phase();
        let mut sealing = Self { chunk, prepared, strays, fills_left: FILLS, step: Step::Ended };
        let action = match phase {
            Phase::Open => {
                sealing.step = Step::Fencing;
                Action::Fence
            }
            Phase::Fenced => sealing.ask(),
            Phase::Sealed => Action::Done,
        };
        (sealing, action)
    }

    /// The replicas that are not among `nodes`.
    #[must_use]
    pub fn given_up(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        self.chunk.nodes.iter().copied().map(NodeId).filter(|node| !nodes.contains(node)).collect()
    }

    /// Handles one event and returns the next action. Events that do not fit the step are late responses and
    /// are ignored.
    pub fn on(&mut self, event: Event) -> Action {
        match (&mut self.step, event) {
            // After a fill all are asked again: any of them may have gone meanwhile.
            (Step::Fencing, Event::Fenced(chunk, prepared))
            | (Step::Asking { .. }, Event::Filled(chunk, prepared)) => {
                self.chunk = chunk;
                self.prepared = prepared;
                if self.chunk.phase() == Phase::Fenced { self.ask() } else { self.end() }
            }
            (
                Step::Asking { answers, missing },
                event @ (Event::Answered(node, length) | Event::FoundSealed(node, length)),
            ) => {
                if missing.remove(&node) {
                    answers.insert(node, Answer { length, sealed: matches!(event, Event::FoundSealed(..)) });
                }
                if missing.is_empty() { self.judge() } else { Action::Wait }
            }
            (Step::Asking { missing, .. }, Event::Failed(node)) => {
                missing.remove(&node);
                if missing.is_empty() { self.judge() } else { Action::Wait }
            }
            (Step::Asking { .. }, Event::TimeUp) => self.judge(),
            (Step::Asking { .. }, Event::NoSpace) => {
                self.step = Step::Ended;
                Action::Park
            }
            (Step::Sealing { nodes, length }, Event::Sealed) => {
                let nodes = std::mem::take(nodes);
                let length = *length;
                self.step = Step::Ended;
                if length == ByteLen(0) {
                    return Action::Discard { nodes };
                }
                Action::Cut { epoch: self.epoch(), length, nodes }
            }
            (_, Event::Refused) => self.end(),
            _ => Action::Wait,
        }
    }

    /// Whether nothing is committed to the chunk. A lost replica then looks like one that received nothing.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.chunk.committed == 0
    }

    /// Whether no file has or can get data in the chunk: it has no live bytes, takes no more commits, and has
    /// none prepared.
    fn is_unused(&self) -> bool {
        self.chunk.live == 0 && self.prepared.is_empty()
    }

    fn ask(&mut self) -> Action {
        let mut nodes: Vec<NodeId> = self.chunk.nodes.iter().copied().map(NodeId).collect();
        if self.is_new() && self.prepared.is_empty() {
            // Every replica is long enough for an empty chunk. The raised epoch alone keeps later bytes
            // invisible.
            return self.seal(nodes, ByteLen(0));
        }
        let strays = self.strays.iter().filter(|stray| !self.chunk.nodes.contains(&stray.get()));
        nodes.extend(strays);
        self.step = Step::Asking { answers: BTreeMap::new(), missing: nodes.iter().copied().collect() };
        Action::Ask { epoch: self.epoch(), nodes }
    }

    fn judge(&mut self) -> Action {
        let Step::Asking { answers, .. } = &self.step else { return Action::Wait };
        let enough = |answer: &&Answer| answer.length >= self.committed();
        // The longest sealed replica decides: it cannot be truncated, but others can be copied from it.
        let final_length =
            answers.values().filter(|answer| answer.sealed).filter(enough).map(|one| one.length);
        let final_length = final_length.max();

        // How many replicas reach `end`, and how many are considered.
        let count = |end: &ByteLen| {
            // For a new chunk, a lost replica looks like one that received nothing.
            let all = answers.values().filter(enough).filter(|answer| answer.length > ByteLen(0));
            (all.clone().filter(|answer| answer.length >= *end).count(), all.count())
        };

        let is_kept = |end: &ByteLen| {
            let (have, all) = count(end);
            2 * have > all && !defect::has(Defect::PreparedDropped)
        };
        let is_tied = |end: &ByteLen| {
            let (have, all) = count(end);
            have > 0 && 2 * have == all && !defect::has(Defect::PreparedDropped)
        };
        let was_open = restored::was_open(&self.chunk);
        let may_fill = self.fills_left > 0 && !was_open && final_length.is_none();
        if let Some(length) = self.prepared.iter().copied().filter(is_tied).max().filter(|_| may_fill) {
            return self.fill(length);
        }

        let written = answers.values().map(|answer| answer.length).filter(|_| was_open);
        let kept = self.prepared.iter().copied().chain(written).filter(is_kept).max();
        let length = final_length.unwrap_or_else(|| self.committed().max(kept.unwrap_or_default()));
        let fits = |answer: &Answer| {
            if answer.sealed { answer.length == length } else { answer.length >= length }
        };
        let listed = |node: &NodeId| self.chunk.nodes.contains(&node.get());
        let counts = |node: &NodeId, answer: &Answer| fits(answer) && (answer.sealed || listed(node));
        let long = answers.iter().filter(|(node, answer)| counts(node, answer)).map(|(node, _)| *node);
        let long: Vec<NodeId> = long.take(REPLICAS_MAX as usize).collect();
        if !long.is_empty() {
            return self.seal(long, length);
        }

        if self.is_unused() {
            // Otherwise the chunk would stay for ever if its daemons never return, and they could not be
            // removed.
            let nodes = self.chunk.nodes.iter().copied().map(NodeId).collect();
            return self.seal(nodes, self.committed());
        }

        self.step = Step::Ended;
        Action::Park
    }

    /// Extends the shorter replicas from the others.
    fn fill(&mut self, length: ByteLen) -> Action {
        let Step::Asking { answers, .. } = &self.step else { return Action::Wait };
        let has = |node: &NodeId| answers.get(node).is_some_and(|answer| answer.length >= length);
        let (from, nodes): (Vec<NodeId>, Vec<NodeId>) = answers.keys().copied().partition(has);
        self.fills_left -= 1;
        Action::Fill { length, from, nodes }
    }

    fn seal(&mut self, nodes: Vec<NodeId>, length: ByteLen) -> Action {
        self.step = Step::Sealing { nodes: nodes.clone(), length };
        Action::Seal { epoch: self.epoch(), length, nodes }
    }

    fn end(&mut self) -> Action {
        self.step = Step::Ended;
        Action::Done
    }

    fn epoch(&self) -> Epoch {
        Epoch(self.chunk.epoch)
    }

    fn committed(&self) -> ByteLen {
        ByteLen(self.chunk.committed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn chunk(phase: Phase, epoch: u32, committed: u64) -> ChunkState {
        ChunkState {
            chunk: 5,
            epoch,
            phase: phase.into(),
            session: 1,
            committed,
            live: committed,
            nodes: vec![1, 2, 3],
            capacity: 100,
            ..ChunkState::default()
        }
    }

    fn nodes(nodes: &[u64]) -> Vec<NodeId> {
        nodes.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn seals_at_the_committed_length_with_every_replica_that_is_long_enough() {
        let (mut sealing, action) = Sealing::begin(chunk(Phase::Open, 1, 40), Vec::new(), Vec::new());
        assert_eq!(action, Action::Fence);
        let asked = sealing.on(Event::Fenced(chunk(Phase::Fenced, 2, 50), Vec::new()));
        assert_eq!(asked, Action::Ask { epoch: Epoch(2), nodes: nodes(&[1, 2, 3]) });
        assert_eq!(sealing.on(Event::Answered(NodeId(1), ByteLen(60))), Action::Wait);
        assert_eq!(sealing.on(Event::Answered(NodeId(2), ByteLen(49))), Action::Wait);
        let seal = sealing.on(Event::Answered(NodeId(3), ByteLen(50)));
        assert_eq!(seal, Action::Seal { epoch: Epoch(2), length: ByteLen(50), nodes: nodes(&[1, 3]) });
        let cut = sealing.on(Event::Sealed);
        assert_eq!(cut, Action::Cut { epoch: Epoch(2), length: ByteLen(50), nodes: nodes(&[1, 3]) });
    }

    #[test]
    fn goes_on_without_daemons_that_do_not_answer() {
        let (mut sealing, _) = Sealing::begin(chunk(Phase::Fenced, 2, 50), Vec::new(), Vec::new());
        assert_eq!(sealing.on(Event::Failed(NodeId(1))), Action::Wait);
        assert_eq!(sealing.on(Event::Answered(NodeId(2), ByteLen(50))), Action::Wait);
        let seal = Action::Seal { epoch: Epoch(2), length: ByteLen(50), nodes: nodes(&[2]) };
        assert_eq!(sealing.on(Event::TimeUp), seal);
        assert_eq!(sealing.on(Event::Answered(NodeId(3), ByteLen(90))), Action::Wait, "too late");
    }

    #[test]
    fn waits_rather_than_shorten() {
        let (mut sealing, _) = Sealing::begin(chunk(Phase::Fenced, 2, 50), Vec::new(), Vec::new());
        sealing.on(Event::Answered(NodeId(1), ByteLen(49)));
        sealing.on(Event::Failed(NodeId(2)));
        assert_eq!(sealing.on(Event::Failed(NodeId(3))), Action::Park);
    }

    #[test]
    fn waits_for_nobody_once_no_file_uses_it() {
        let unused = ChunkState { live: 0, ..chunk(Phase::Fenced, 2, 50) };
        let (mut sealing, asked) = Sealing::begin(unused.clone(), Vec::new(), Vec::new());
        assert_eq!(asked, Action::Ask { epoch: Epoch(2), nodes: nodes(&[1, 2, 3]) }, "they may have it");
        sealing.on(Event::Answered(NodeId(1), ByteLen(49)));
        let seal = Action::Seal { epoch: Epoch(2), length: ByteLen(50), nodes: nodes(&[1, 2, 3]) };
        assert_eq!(sealing.on(Event::TimeUp), seal);
        // Prepared bytes may still become part of a file.
        let (mut sealing, _) = Sealing::begin(unused, vec![ByteLen(60)], Vec::new());
        assert_eq!(sealing.on(Event::TimeUp), Action::Park);
    }

    #[test]
    fn keeps_what_is_prepared_as_far_as_replicas_have_it() {
        let prepared = vec![ByteLen(70), ByteLen(60), ByteLen(90)];
        let (mut sealing, _) = Sealing::begin(chunk(Phase::Fenced, 2, 50), prepared.clone(), Vec::new());
        sealing.on(Event::Answered(NodeId(1), ByteLen(65)));
        sealing.on(Event::Answered(NodeId(2), ByteLen(90)));

        let seal = sealing.on(Event::Answered(NodeId(3), ByteLen(70)));
        assert_eq!(seal, Action::Seal { epoch: Epoch(2), length: ByteLen(70), nodes: nodes(&[2, 3]) });
        assert!(matches!(sealing.on(Event::Sealed), Action::Cut { length: ByteLen(70), .. }));

        // Most replicas lack the bytes, so they were never acknowledged as durable.
        let (mut sealing, _) = Sealing::begin(chunk(Phase::Fenced, 2, 50), prepared.clone(), Vec::new());
        sealing.on(Event::Answered(NodeId(1), ByteLen(50)));
        sealing.on(Event::Answered(NodeId(2), ByteLen(90)));

        let seal = sealing.on(Event::Answered(NodeId(3), ByteLen(50)));
        assert_eq!(seal, Action::Seal { epoch: Epoch(2), length: ByteLen(50), nodes: nodes(&[1, 2, 3]) });
        // Nothing else is in the chunk: the daemons are asked all the same.
        let (mut sealing, _) = Sealing::begin(chunk(Phase::Open, 1, 0), Vec::new(), Vec::new());
        let asked = sealing.on(Event::Fenced(chunk(Phase::Fenced, 2, 0), prepared));
        assert_eq!(asked, Action::Ask { epoch: Epoch(2), nodes: nodes(&[1, 2, 3]) });

        for node in [1, 2] {
            sealing.on(Event::Answered(NodeId(node), ByteLen(0)));
        }

        let seal = sealing.on(Event::Answered(NodeId(3), ByteLen(65)));
        assert_eq!(
            seal,
            Action::Seal { epoch: Epoch(2), length: ByteLen(60), nodes: nodes(&[3]) },
            "two are empty"
        );

        let (mut sealing, _) = Sealing::begin(chunk(Phase::Fenced, 2, 0), vec![ByteLen(9)], Vec::new());
        for node in [1, 2] {
            sealing.on(Event::Failed(NodeId(node)));
        }

        let seal = sealing.on(Event::Answered(NodeId(3), ByteLen(0)));
        assert_eq!(seal, Action::Seal { epoch: Epoch(2), length: ByteLen(0), nodes: nodes(&[3]) });
        assert_eq!(sealing.on(Event::Sealed), Action::Discard { nodes: nodes(&[3]) });
    }

    #[test]
    fn what_half_of_the_replicas_have_of_prepared_bytes_the_others_get_first() {
        let filled = || Event::Filled(chunk(Phase::Fenced, 2, 50), vec![ByteLen(60), ByteLen(90)]);
        let half_with = |filled: Event| {
            let prepared = vec![ByteLen(60), ByteLen(90)];
            let (mut sealing, _) = Sealing::begin(chunk(Phase::Fenced, 2, 50), prepared, Vec::new());
            sealing.on(Event::Failed(NodeId(1)));
            sealing.on(Event::Answered(NodeId(2), ByteLen(70)));
            let fill = sealing.on(Event::Answered(NodeId(3), ByteLen(95)));
            assert_eq!(fill, Action::Fill { length: ByteLen(90), from: nodes(&[3]), nodes: nodes(&[2]) });
            let asked = sealing.on(filled);
            assert_eq!(asked, Action::Ask { epoch: Epoch(2), nodes: nodes(&[1, 2, 3]) });
            sealing.on(Event::Failed(NodeId(1)));
            sealing
        };

        let half = || half_with(filled());
        let seal = |length, those: &[u64]| Action::Seal {
            epoch: Epoch(2),
            length: ByteLen(length),
            nodes: nodes(those),
        };

        let mut sealing = half();
        sealing.on(Event::FoundSealed(NodeId(2), ByteLen(90)));
        assert_eq!(sealing.on(Event::Answered(NodeId(3), ByteLen(95))), seal(90, &[2, 3]));

        // The long replica is lost before the short one is filled: that is no worse than before.
        let mut sealing = half();
        sealing.on(Event::Answered(NodeId(2), ByteLen(70)));
        assert_eq!(sealing.on(Event::Failed(NodeId(3))), seal(60, &[2]));

        // The short one is lost.
        let mut sealing = half();
        sealing.on(Event::Failed(NodeId(2)));
        assert_eq!(sealing.on(Event::Answered(NodeId(3), ByteLen(95))), seal(90, &[3]));

        // The fill keeps failing, and the committed bytes need both replicas.
        let mut sealing = half();
        for _ in 1..FILLS {
            sealing.on(Event::Answered(NodeId(2), ByteLen(70)));
            assert!(matches!(sealing.on(Event::Answered(NodeId(3), ByteLen(95))), Action::Fill { .. }));
            sealing.on(filled());
            sealing.on(Event::Failed(NodeId(1)));
        }

        sealing.on(Event::Answered(NodeId(2), ByteLen(70)));
        assert_eq!(sealing.on(Event::Answered(NodeId(3), ByteLen(95))), seal(60, &[2, 3]));
        // The client is alive and has resent the bytes.
        let mut sealing = half_with(Event::Filled(chunk(Phase::Fenced, 2, 50), Vec::new()));
        sealing.on(Event::Answered(NodeId(2), ByteLen(70)));
        assert_eq!(sealing.on(Event::Answered(NodeId(3), ByteLen(95))), seal(50, &[2, 3]));
    }

    #[test]
    fn prepared_bytes_without_space_wait_until_another_daemon_has_them() {
        let begin = |strays| Sealing::begin(chunk(Phase::Fenced, 2, 50), vec![ByteLen(90)], strays).0;
        let mut sealing = begin(Vec::new());
        sealing.on(Event::Failed(NodeId(1)));
        sealing.on(Event::Answered(NodeId(2), ByteLen(70)));
        assert!(matches!(sealing.on(Event::Answered(NodeId(3), ByteLen(95))), Action::Fill { .. }));
        assert_eq!(sealing.on(Event::NoSpace), Action::Park);
        let mut sealing = begin(nodes(&[7]));
        sealing.on(Event::Failed(NodeId(1)));
        sealing.on(Event::Answered(NodeId(2), ByteLen(70)));
        sealing.on(Event::Answered(NodeId(3), ByteLen(95)));
        let seal = sealing.on(Event::FoundSealed(NodeId(7), ByteLen(90)));
        assert_eq!(seal, Action::Seal { epoch: Epoch(2), length: ByteLen(90), nodes: nodes(&[3, 7]) });
    }

    #[test]
    fn a_chunk_without_committed_bytes_needs_no_daemon() {
        let (mut sealing, action) = Sealing::begin(chunk(Phase::Fenced, 2, 0), Vec::new(), Vec::new());
        assert_eq!(action, Action::Seal { epoch: Epoch(2), length: ByteLen(0), nodes: nodes(&[1, 2, 3]) });
        assert_eq!(sealing.on(Event::Sealed), Action::Discard { nodes: nodes(&[1, 2, 3]) });
    }

    #[test]
    fn takes_the_length_of_what_was_sealed_after_the_backup_that_the_state_is_of() {
        let (mut sealing, _) = Sealing::begin(chunk(Phase::Fenced, 900, 50), Vec::new(), Vec::new());
        assert_eq!(sealing.on(Event::Answered(NodeId(1), ByteLen(60))), Action::Wait);
        assert_eq!(sealing.on(Event::FoundSealed(NodeId(2), ByteLen(80))), Action::Wait);

        let seal = sealing.on(Event::FoundSealed(NodeId(3), ByteLen(80)));
        assert_eq!(seal, Action::Seal { epoch: Epoch(900), length: ByteLen(80), nodes: nodes(&[2, 3]) });
        let cut = sealing.on(Event::Sealed);
        assert_eq!(cut, Action::Cut { epoch: Epoch(900), length: ByteLen(80), nodes: nodes(&[2, 3]) });

        // The chunk may have moved to daemons that the backup does not list.
        let (mut sealing, action) = Sealing::begin(chunk(Phase::Fenced, 900, 50), Vec::new(), nodes(&[3, 7]));
        assert_eq!(action, Action::Ask { epoch: Epoch(900), nodes: nodes(&[1, 2, 3, 7]) });
        for gone in [1, 2, 3] {
            sealing.on(Event::Failed(NodeId(gone)));
        }

        let seal = sealing.on(Event::FoundSealed(NodeId(7), ByteLen(80)));
        assert_eq!(seal, Action::Seal { epoch: Epoch(900), length: ByteLen(80), nodes: nodes(&[7]) });
        // A sealed replica that is too short belongs to another history and is ignored.
        let (mut sealing, _) = Sealing::begin(chunk(Phase::Fenced, 900, 50), Vec::new(), Vec::new());
        sealing.on(Event::FoundSealed(NodeId(1), ByteLen(40)));
        sealing.on(Event::Failed(NodeId(2)));

        let seal = sealing.on(Event::Answered(NodeId(3), ByteLen(70)));
        assert_eq!(seal, Action::Seal { epoch: Epoch(900), length: ByteLen(50), nodes: nodes(&[3]) });
    }

    #[test]
    fn keeps_what_was_written_after_the_backup_that_the_state_is_of() {
        let (mut sealing, _) = Sealing::begin(chunk(Phase::Fenced, 2000, 50), Vec::new(), Vec::new());
        sealing.on(Event::Answered(NodeId(1), ByteLen(80)));
        sealing.on(Event::Answered(NodeId(2), ByteLen(90)));
        let seal = sealing.on(Event::Answered(NodeId(3), ByteLen(80)));
        assert_eq!(seal, Action::Seal { epoch: Epoch(2000), length: ByteLen(80), nodes: nodes(&[1, 2, 3]) });
    }

    #[test]
    fn stops_when_somebody_else_went_further() {
        assert_eq!(Sealing::begin(chunk(Phase::Sealed, 2, 50), Vec::new(), Vec::new()).1, Action::Done);
        let (mut sealing, _) = Sealing::begin(chunk(Phase::Open, 1, 50), Vec::new(), Vec::new());
        assert_eq!(sealing.on(Event::Fenced(chunk(Phase::Sealed, 3, 50), Vec::new())), Action::Done);
        let (mut sealing, _) = Sealing::begin(chunk(Phase::Fenced, 2, 0), Vec::new(), Vec::new());
        assert_eq!(sealing.on(Event::Refused), Action::Done);
    }

    proptest! {
        #[test]
        fn never_lists_a_replica_that_is_too_short(
            committed in 1_u64..20,
            events in prop::collection::vec((1_u64..5, 0_u64..25, 0_u8..6), 0..12),
        ) {
            let (mut sealing, _) = Sealing::begin(chunk(Phase::Fenced, 2, committed), Vec::new(), Vec::new());
            let mut first = BTreeMap::new();
            for (node, length, what) in events {
                let action = match what {
                    0 => sealing.on(Event::TimeUp),
                    1 => { first.entry(node).or_insert(None); sealing.on(Event::Failed(NodeId(node))) }
                    _ => {
                        first.entry(node).or_insert(Some(length));
                        sealing.on(Event::Answered(NodeId(node), ByteLen(length)))
                    }
                };
                match action {
                    Action::Seal { length, nodes, .. } => {
                        prop_assert_eq!(length, ByteLen(committed));
                        prop_assert!(!nodes.is_empty());
                        for node in nodes {
                            prop_assert!(first[&node.get()].is_some_and(|long| long >= committed));
                        }
                        return Ok(());
                    }
                    Action::Park => {
                        let mut lengths = first.range(1..4).filter_map(|(_, length)| *length);
                        prop_assert!(lengths.all(|length| length < committed));
                        return Ok(());
                    }
                    Action::Wait => {}
                    other => prop_assert!(false, "{:?}", other),
                }
            }
        }
    }
}
