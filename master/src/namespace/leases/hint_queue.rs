//! The lease hint queue: hints that wait to be added to the log or removed from it.

use super::table::Kind;
use dfs_proto::SessionId;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::{Notify, watch};

/// Changes of lease hints on their way into the log.
#[derive(Default)]
pub struct HintQueue {
    /// Hints that wait for the next command.
    pub notes: BTreeSet<(SessionId, Kind, u32)>,
    /// Hints that the command in flight adds.
    pub noting: BTreeSet<(SessionId, Kind, u32)>,
    /// Hints that the command in flight removes.
    pub forgetting: Vec<(SessionId, Kind, u32)>,
    /// Wakes the hint writer.
    pub hints_wanted: Arc<Notify>,
    /// Counts the commands that have ended.
    pub commands_ended: watch::Sender<u64>,
}

impl HintQueue {
    /// Takes the hints for the next command to add; `SessionTables::noted` follows.
    pub fn take_hint_updates(&mut self) -> BTreeSet<(SessionId, Kind, u32)> {
        self.noting = std::mem::take(&mut self.notes);
        self.noting.clone()
    }

    /// Whether the command in flight removes hints of a session.
    #[must_use]
    pub fn is_removing_hints_of(&self, session: SessionId) -> bool {
        self.forgetting.iter().any(|(of, ..)| *of == session)
    }

    /// Changes whenever hints were added or removed. The caller must check whether its own were among them.
    pub fn watch_hints(&self) -> watch::Receiver<u64> {
        self.commands_ended.subscribe()
    }
}
