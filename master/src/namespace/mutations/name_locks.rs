//! Name locks: serialise the mutations of a directory entry. A name keeps its inode from a mutation's lookup
//! until it is applied, so the mutation recalls the leases of the right inode.
//!
//! A mutation takes all its names at once, and each name is granted in order of arrival. No mutation waits
//! for a later one, so they cannot deadlock.
//!
//! Asynchronous metadata operations name their inodes themselves and are applied in order. Those of one
//! session therefore share a turn: after a lost session there may be thousands, each depending on the one
//! before.

use bytes::Bytes;
use dfs_proto::{InodeNo, SessionId};
use std::collections::{BTreeMap, VecDeque};

/// A name in a directory.
pub type Name = (InodeNo, Bytes);

/// A change's turn for its names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Turn(u64);

/// All turns that were taken and not released.
#[derive(Debug, Default)]
pub struct NameLockTable {
    next: u64,
    lines: BTreeMap<Name, Line>,
    turns: BTreeMap<Turn, Taken>,
}

/// The queue for one name.
#[derive(Debug, Default)]
struct Line {
    turns: VecDeque<Turn>,
    /// How many hold the name: the first, and those right behind it that share its turn.
    leading: usize,
}

#[derive(Debug)]
struct Taken {
    names: Vec<Name>,
    /// For an asynchronous operation, its session. Such operations of one session share a turn.
    async_session: Option<SessionId>,
    /// The number of names that it still waits for.
    awaits: usize,
}

impl NameLockTable {
    /// Queues for names; `async_session`: the session, if this is an asynchronous operation. True: it holds
    /// all of them already.
    pub fn take(&mut self, mut names: Vec<Name>, async_session: Option<SessionId>) -> (Turn, bool) {
        let turn = Turn(self.next);
        self.next += 1;
        names.sort_unstable();
        names.dedup();

        let mut awaits = names.len();
        for name in &names {
            let line = self.lines.entry(name.clone()).or_default();
            let first = line.turns.front().and_then(|first| self.turns.get(first));
            let shares =
                first.is_none_or(|first| async_session.is_some() && first.async_session == async_session);
            if shares && line.leading == line.turns.len() {
                line.leading += 1;
                awaits -= 1;
            }
            line.turns.push_back(turn);
        }

        self.turns.insert(turn, Taken { names, async_session, awaits });
        (turn, awaits == 0)
    }

    /// Releases a turn, granted or still waiting. Returns the turns that are granted as a result.
    pub fn give_back(&mut self, turn: Turn) -> Vec<Turn> {
        let mut next = Vec::new();
        for name in self.turns.remove(&turn).map_or_else(Vec::new, |taken| taken.names) {
            let Some(line) = self.lines.get_mut(&name) else { continue };
            let Some(at) = line.turns.iter().position(|other| *other == turn) else { continue };
            line.turns.remove(at);
            if line.turns.is_empty() {
                self.lines.remove(&name);
                continue;
            }

            line.leading -= usize::from(at < line.leading);
            if line.leading == 0 {
                next.extend(lead(line, &mut self.turns));
            }
        }

        next.sort_unstable();
        next
    }
}

/// Grants a name to the next turns in its queue. Returns those that wait for no other name.
fn lead(line: &mut Line, turns: &mut BTreeMap<Turn, Taken>) -> Vec<Turn> {
    let mut come = Vec::new();
    let mut first = None;
    for turn in &line.turns {
        let Some(taken) = turns.get_mut(turn) else { break };
        let shares_first_session = taken.async_session.is_some() && taken.async_session == first;
        if line.leading > 0 && !shares_first_session {
            break;
        }
        first = taken.async_session;
        line.leading += 1;
        taken.awaits -= 1;
        come.extend((taken.awaits == 0).then_some(*turn));
    }
    come
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn name(name: u8) -> Name {
        (InodeNo(1), Bytes::copy_from_slice(&[name]))
    }

    #[test]
    fn a_rename_waits_for_both_of_its_names() {
        let mut names = NameLockTable::default();
        let (a, first) = names.take(vec![name(1)], None);
        let (b, second) = names.take(vec![name(2)], None);
        let (both, third) = names.take(vec![name(2), name(1), name(1)], None);
        let (last, fourth) = names.take(vec![name(2)], None);
        assert_eq!((first, second, third, fourth), (true, true, false, false));
        assert_eq!(names.give_back(a), []);
        assert_eq!(names.give_back(b), [both]);
        assert_eq!(names.give_back(both), [last]);
        assert_eq!(names.give_back(last), []);
        assert!(names.lines.is_empty() && names.turns.is_empty());
    }

    #[test]
    fn asynchronous_operations_wait_only_for_other_sessions() {
        let mut names = NameLockTable::default();
        let async_session = |session| Some(SessionId(session));
        let (other, _) = names.take(vec![name(1)], None);
        let (make, first) = names.take(vec![name(1)], async_session(5));
        let (rename, second) = names.take(vec![name(1), name(2)], async_session(5));
        let (theirs, third) = names.take(vec![name(2)], async_session(6));
        assert_eq!((first, second, third), (false, false, false));
        assert_eq!(names.give_back(other), [make, rename]);
        assert!(names.take(vec![name(1)], async_session(5)).1);
        assert_eq!(names.give_back(make), [], "it is the other one's turn already");
        assert_eq!(names.give_back(rename), [theirs]);
    }

    proptest! {
        #[test]
        fn nobody_shares_a_name_but_with_his_own_and_everybody_gets_his_turn(
            steps in prop::collection::vec(
                (prop::collection::vec(0_u8..4, 0..3), any::<bool>(), 0_usize..8),
                1..60,
            ),
        ) {
            let mut names = NameLockTable::default();
            let mut has: BTreeSet<Turn> = BTreeSet::new();
            let mut waits: BTreeSet<Turn> = BTreeSet::new();
            for (wanted, give_back, which) in steps {
                let came = if give_back {
                    // A waiter may give up too.
                    let all: Vec<Turn> = has.union(&waits).copied().collect();
                    let Some(turn) = all.get(which % all.len().max(1)).copied() else { continue };
                    has.remove(&turn);
                    waits.remove(&turn);
                    names.give_back(turn)
                } else {
                    let async_session = (which < 2).then_some(SessionId(which as u64));
                    let (turn, first) = names.take(wanted.into_iter().map(name).collect(), async_session);
                    waits.insert(turn);
                    if first { vec![turn] } else { Vec::new() }
                };
                for turn in came {
                    prop_assert!(waits.remove(&turn), "a turn comes once");
                    has.insert(turn);
                }
                let taken = |turn: &Turn| &names.turns[turn];
                for (one, other) in
                    has.iter().flat_map(|one| has.range(..one).map(move |other| (taken(one), taken(other))))
                {
                    let share = one.async_session.is_some() && one.async_session == other.async_session;
                    prop_assert!(
                        share || !one.names.iter().any(|name| other.names.contains(name)),
                        "two have one name"
                    );
                }
            }
            while let Some(turn) = has.pop_first() {
                for next in names.give_back(turn) {
                    waits.remove(&next);
                    has.insert(next);
                }
            }
            prop_assert!(waits.is_empty(), "some never got their turn");
            prop_assert!(names.lines.is_empty() && names.turns.is_empty());
        }
    }
}
