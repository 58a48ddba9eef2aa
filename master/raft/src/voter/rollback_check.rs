//! The progress of rollback detection: which masters have been compared with this one since its start.
//! `membership/rollback.rs` runs the protocol.

use crate::types::Position;
use dfs_env::defect::{self, Defect};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeSet;
use tokio::sync::watch;

#[derive(Default)]
pub(crate) struct Checks {
    /// The position at the start; `None`: the master was or is not admitted, so there is nothing to detect.
    pub(crate) start: Option<Position>,
    /// The masters that have answered the query.
    pub(crate) answered: BTreeSet<u64>,
    /// The masters whose marks were compared. Their later marks cover what was acknowledged since the start.
    pub(crate) compared: BTreeSet<u64>,
}

/// What was checked since this master's start.
#[derive(Default)]
pub struct RollbackCheck {
    checks: Mutex<Checks>,
    pub(crate) in_first_round: watch::Sender<bool>,
}

impl RollbackCheck {
    pub(crate) fn checks(&self) -> MutexGuard<'_, Checks> {
        self.checks.lock()
    }

    /// Records the position of an admitted master's directory. Before Raft starts. False: there is nothing to
    /// detect.
    pub fn arm(&self, start: Position) -> bool {
        let armed = start != Position::default() && !defect::has(Defect::RollbackUnnoticed);
        if armed {
            self.checks().start = Some(start);
            self.in_first_round.send_replace(true);
        }
        armed
    }

    /// Whether appends and vote requests may be sent to master `id`.
    pub fn may_send(&self, id: u64) -> bool {
        !self.is_in_first_round() && self.is_checked_by(id)
    }

    /// Whether the other masters have yet to get their chance to report a rollback.
    pub fn is_in_first_round(&self) -> bool {
        *self.in_first_round.borrow()
    }

    pub(crate) fn is_checked_by(&self, id: u64) -> bool {
        let checks = self.checks();
        checks.start.is_none() || checks.answered.contains(&id)
    }

    /// Waits until the other masters had their chance to report a rollback; `FIRST_ROUND` at most.
    pub async fn first_round(&self) {
        if self.is_in_first_round() {
            drop(self.in_first_round.subscribe().wait_for(|active| !active).await);
        }
    }
}
