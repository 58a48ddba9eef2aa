//! The commands that wait for the log, in the order of start-time fair queuing. No I/O.
//!
//! Identities share the state machine's work equally, and so do the sessions of each identity. A session's
//! own commands keep their order. No caller can rely on more, because none learns that another's command is
//! queued.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Whose command it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flow {
    pub identity: u64,
    pub session: u64,
}

/// Takes turns among members by the work that each has caused.
#[derive(Default)]
struct Turns {
    /// The virtual time at which the last turn began. An idle member saves up no turns.
    clock: u64,
    /// The members that have commands, by the start of their next turn.
    waiting: BTreeSet<(u64, u64)>,
    /// When the last turns of the others ended. A synchronous caller is idle after each command.
    idle: BTreeMap<u64, u64>,
}

impl Turns {
    fn join(&mut self, member: u64) {
        let start = self.idle.remove(&member).unwrap_or(0).max(self.clock);
        self.waiting.insert((start, member));
    }

    fn first(&self) -> Option<u64> {
        self.waiting.first().map(|(_, member)| *member)
    }

    fn charge_first(&mut self, work: u64, has_more: bool) {
        let Some((start, member)) = self.waiting.pop_first() else { return };
        self.clock = start;
        if has_more {
            self.waiting.insert((start + work, member));
        } else {
            self.idle.insert(member, start + work);
        }
    }
}

/// The idle members are forgotten after this many commands.
const FORGET_EVERY: u64 = 4096;

pub struct FairQueue<T> {
    identities: Turns,
    sessions: BTreeMap<u64, Turns>,
    /// None is empty.
    queues: BTreeMap<Flow, VecDeque<T>>,
    popped: u64,
}

impl<T> FairQueue<T> {
    pub fn new() -> Self {
        Self { identities: Turns::default(), sessions: BTreeMap::new(), queues: BTreeMap::new(), popped: 0 }
    }

    pub fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    pub fn push(&mut self, flow: Flow, item: T) {
        let queue = self.queues.entry(flow).or_default();
        if queue.is_empty() {
            let sessions = self.sessions.entry(flow.identity).or_default();
            if sessions.waiting.is_empty() {
                self.identities.join(flow.identity);
            }
            sessions.join(flow.session);
        }
        queue.push_back(item);
    }

    fn next_flow(&self) -> Option<Flow> {
        let identity = self.identities.first()?;
        Some(Flow { identity, session: self.sessions.get(&identity)?.first()? })
    }

    /// The item whose turn it is.
    pub fn front(&mut self) -> Option<&mut T> {
        let flow = self.next_flow()?;
        self.queues.get_mut(&flow)?.front_mut()
    }

    /// Removes that item, and charges its work.
    pub fn pop(&mut self, work: u64) -> Option<T> {
        let flow = self.next_flow()?;
        let queue = self.queues.get_mut(&flow)?;
        let item = queue.pop_front();
        let has_more = !queue.is_empty();
        if !has_more {
            self.queues.remove(&flow);
        }

        let sessions = self.sessions.get_mut(&flow.identity)?;
        sessions.charge_first(work, has_more);
        self.identities.charge_first(work, !sessions.waiting.is_empty());

        self.popped += 1;
        if self.popped.is_multiple_of(FORGET_EVERY) {
            self.identities.idle.clear();
            self.sessions.retain(|_, sessions| {
                sessions.idle.clear();
                !sessions.waiting.is_empty()
            });
        }
        item
    }

    pub fn take_all(&mut self) -> Vec<T> {
        std::mem::replace(self, Self::new()).queues.into_values().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Queues items of the form (session, number).
    fn fill(queue: &mut FairQueue<(u64, u64)>, identity: u64, session: u64, count: u64) {
        for number in 0..count {
            queue.push(Flow { identity, session }, (session, number));
        }
    }

    #[test]
    fn an_identity_gains_nothing_by_more_sessions_and_each_keeps_its_order() {
        let mut queue = FairQueue::new();
        for session in 1..=10 {
            fill(&mut queue, 1, session, 1000);
        }
        fill(&mut queue, 2, 11, 5000);

        let mut served = [0; 12];
        for _ in 0..10_000 {
            let (session, number) = queue.pop(1).unwrap();
            assert_eq!(number, served[session as usize]);
            served[session as usize] += 1;
        }
        assert_eq!(served[1..=10], [500; 10]);
        assert_eq!(served[11], 5000);
    }

    #[test]
    fn a_newcomer_overtakes_a_backlog_but_has_saved_up_no_turns() {
        for identity in [1, 2] {
            let mut queue = FairQueue::new();
            fill(&mut queue, 1, 1, 1000);
            for _ in 0..500 {
                queue.pop(1);
            }
            fill(&mut queue, identity, 2, 100);
            assert_eq!([(); 4].map(|()| queue.pop(1).unwrap().0), [2, 1, 2, 1]);
        }
    }

    #[test]
    fn a_synchronous_caller_pays_for_its_last_command() {
        let mut queue = FairQueue::new();
        fill(&mut queue, 1, 1, 1);
        queue.pop(100);
        fill(&mut queue, 1, 1, 1);
        fill(&mut queue, 2, 2, 1000);
        assert_eq!(std::iter::from_fn(|| queue.pop(1)).position(|(session, _)| session == 1), Some(100));
    }
}
