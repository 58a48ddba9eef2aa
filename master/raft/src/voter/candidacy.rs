//! Candidacy: the conditions that bar this master from standing for election.

use crate::types::Raft;
use parking_lot::{Mutex, MutexGuard};
use std::sync::{Arc, OnceLock};

/// Why a master may not stand for election.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bar {
    /// It has not caught up (joining.rs).
    Joining = 1,
    /// The others say that it was removed from the group.
    Removed = 2,
    /// It has transferred leadership and is stopping.
    Transferring = 4,
    /// Its disk is full.
    DiskFull = 8,
    /// It has just started: it asks the others whether its directory is an older copy, or waits for their
    /// leader (`membership/rollback.rs`).
    Starting = 16,
    /// Another process is running as this master (`membership/relocation.rs`).
    Copy = 32,
    /// No other master accepts its new address yet. The terms of its futile elections would later unseat the
    /// leader.
    Moving = 64,
    /// It has just resigned, because the others could not connect to it (`membership/reachability.rs`).
    Unreachable = 128,
}

#[derive(Default)]
struct Down {
    bars: u8,
    /// How many checkpoints are being installed. There may be two, if a leader that timed out, or its
    /// successor, sends another.
    installing: u32,
}

impl Down {
    fn is_empty(&self) -> bool {
        self.bars == 0 && self.installing == 0
    }
}

/// The active bars. While there is one, openraft starts no election by itself.
#[derive(Default)]
pub struct Elections {
    down: Mutex<Down>,
    /// Known once Raft runs.
    raft: OnceLock<Raft>,
}

impl Elections {
    /// Applies the current bars, and all later changes, to `raft`.
    pub fn govern(&self, raft: &Raft) {
        drop(self.raft.set(raft.clone()));
        self.change(|_| {});
    }

    /// Bars this master from elections for this reason. Returns whether the bar is new.
    pub fn bar(&self, bar: Bar) -> bool {
        self.change(|down| {
            let new = down.bars & bar as u8 == 0;
            down.bars |= bar as u8;
            new
        })
    }

    /// Lifts a bar. Returns whether it was set.
    pub fn lift(&self, bar: Bar) -> bool {
        self.change(|down| {
            let was = down.bars & bar as u8 != 0;
            down.bars &= !(bar as u8);
            was
        })
    }

    /// Bars elections while this master installs a leader's checkpoint, until the returned guard is dropped.
    pub fn installing(self: &Arc<Self>) -> Installing {
        self.change(|down| down.installing += 1);
        Installing(Arc::clone(self))
    }

    /// Whether there is no bar.
    #[cfg(test)]
    pub fn allowed(&self) -> bool {
        self.down().is_empty()
    }

    /// Whether this master may accept a leadership transfer. The pause after a checkpoint does not count: it
    /// only waits for the leader's next message.
    pub fn may_take_over(&self) -> bool {
        self.down().bars == 0
    }

    fn down(&self) -> MutexGuard<'_, Down> {
        self.down.lock()
    }

    /// Changes the bars and updates openraft under the same lock, so that openraft sees the changes in order.
    fn change<T>(&self, change: impl FnOnce(&mut Down) -> T) -> T {
        let mut down = self.down();
        let answer = change(&mut down);
        if let Some(raft) = self.raft.get() {
            raft.runtime_config().elect(down.is_empty());
        }
        answer
    }
}

/// A leader's checkpoint is being installed.
pub struct Installing(Arc<Elections>);

impl Drop for Installing {
    fn drop(&mut self) {
        self.0.change(|down| down.installing -= 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_reason_is_enough_and_each_is_lifted_by_itself() {
        let elections = Elections::default();
        assert!(elections.allowed());
        assert!(elections.bar(Bar::Joining) && elections.bar(Bar::Removed) && !elections.bar(Bar::Removed));
        assert!(elections.lift(Bar::Joining) && !elections.allowed());
        assert!(elections.lift(Bar::Removed) && !elections.lift(Bar::Removed) && elections.allowed());
    }

    #[test]
    fn a_snapshot_that_is_installed_does_not_speak_for_the_next_one() {
        let elections = Arc::new(Elections::default());
        let first = elections.installing();
        let second = elections.installing();
        drop(first);
        assert!(!elections.allowed());
        drop(second);
        assert!(elections.allowed());
    }
}
