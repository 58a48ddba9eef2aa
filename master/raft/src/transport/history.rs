//! The cluster history in Raft messages (I21): masters of different file systems refuse each other.
//!
//! Raft takes two entries with one term, leader and index for the same entry. Two file systems that one
//! master has created begin with such entries, so a leader would append its log to the other's.

use crate::codec::{Body, Envelope};
use crate::commands;
use crate::state::Kv;
use dfs_env::defect::{self, Defect};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tonic::Status;

/// The history of a master that has none yet, or is of a release that sends none.
const UNKNOWN: u64 = 0;

/// The history of this master's log.
#[derive(Default)]
pub struct KnownHistory {
    history: AtomicU64,
    /// It comes from the applied state. Until then it is that of the first leader that named one.
    is_applied: AtomicBool,
    /// This master creates a file system by itself, so no other master can know the history before it does.
    founds_alone: AtomicBool,
}

impl KnownHistory {
    pub fn get(&self) -> u64 {
        self.history.load(Ordering::Acquire)
    }

    pub fn set_founds_alone(&self) {
        self.founds_alone.store(true, Ordering::Release);
    }

    /// Takes the history from the state, once the cluster's first command is applied.
    pub fn read_from(&self, kv: &dyn Kv) -> io::Result<()> {
        if !self.is_applied.load(Ordering::Acquire)
            && let Some(history) = commands::applied_history(kv)?
        {
            self.history.store(history, Ordering::Release);
            self.is_applied.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// Refuses a message of another history. `id` is this master's.
    pub fn check(&self, id: u64, message: &Envelope) -> Result<(), Status> {
        if defect::has(Defect::ForeignLogAccepted) {
            return Ok(());
        }

        let theirs = message.history;
        if self.get() == UNKNOWN {
            let may_change_raft = message.is_from_leader() || matches!(message.body, Some(Body::Vote(_)));
            if may_change_raft && self.founds_alone.load(Ordering::Acquire) {
                return Err(Status::unavailable(format!("master {id} is creating a new file system")));
            }
            if message.is_from_leader() {
                // If another leader came first, the comparison below decides.
                let _ = self.history.compare_exchange(UNKNOWN, theirs, Ordering::AcqRel, Ordering::Acquire);
            }
        }

        let ours = self.get();
        if ours == theirs || ours == UNKNOWN || theirs == UNKNOWN {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "master {id} has cluster history {ours:016x}, but master {} has {theirs:016x}: stop the one that \
             has created another file system, empty its data directory, and start it with \
             `bootstrap = false`",
            message.from
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{AppendRow, ProbeRow};

    fn append(history: u64) -> Envelope {
        Envelope { history, body: Some(Body::Append(AppendRow::default())), ..Envelope::default() }
    }

    #[test]
    fn an_empty_master_keeps_to_the_history_of_its_first_leader() {
        let known = KnownHistory::default();
        let probe = Envelope { body: Some(Body::Probe(ProbeRow::default())), ..append(8) };
        known.check(1, &probe).unwrap();
        known.check(1, &append(7)).unwrap();
        known.check(1, &append(UNKNOWN)).unwrap();

        assert!(known.check(1, &append(8)).is_err());
        assert!(known.check(1, &probe).is_err());
    }

    #[test]
    fn a_sole_founder_follows_nobody_before_it_knows_its_history() {
        let known = KnownHistory::default();
        known.set_founds_alone();
        assert!(known.check(1, &append(7)).is_err());
        assert!(known.check(1, &append(UNKNOWN)).is_err());
    }
}
