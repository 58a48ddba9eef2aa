//! The name lock queue: wakes a mutation when the name lock table gives it its turn.

use super::name_locks::{Name, NameLockTable, Turn};
use dfs_proto::SessionId;
use std::collections::BTreeMap;
use tokio::sync::oneshot;

/// The name locks, and the mutations that wait for them.
#[derive(Default)]
pub struct NameQueue {
    names: NameLockTable,
    turns: BTreeMap<Turn, oneshot::Sender<()>>,
}

impl NameQueue {
    /// Queues for names; `async_session`: the session, if this is an asynchronous operation. None: it holds
    /// them already.
    pub fn take_names(
        &mut self,
        names: Vec<Name>,
        async_session: Option<SessionId>,
    ) -> (Turn, Option<oneshot::Receiver<()>>) {
        let (turn, first) = self.names.take(names, async_session);
        let waiting = (!first).then(|| {
            let (sender, waiting) = oneshot::channel();
            self.turns.insert(turn, sender);
            waiting
        });
        (turn, waiting)
    }

    /// Releases names, or stops waiting for them.
    pub fn give_back_names(&mut self, turn: Turn) {
        self.turns.remove(&turn);
        for next in self.names.give_back(turn) {
            if let Some(sender) = self.turns.remove(&next) {
                // A cancelled mutation releases its turn itself.
                let _gone = sender.send(());
            }
        }
    }
}
