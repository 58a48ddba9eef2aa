//! Getattr callbacks: the leader asks the holder of a write lease for an inode's attributes instead of
//! recalling the lease.

use dfs_proto::{SessionId, v1};
use std::collections::BTreeMap;
use tokio::sync::oneshot;

/// The getattr callbacks that have no response yet.
#[derive(Default)]
pub struct GetattrCallbacks {
    /// By number: the session that was asked, and the query that waits.
    asked: BTreeMap<u64, (SessionId, oneshot::Sender<v1::Told>)>,
    last_number: u64,
}

impl GetattrCallbacks {
    /// The number of a new callback; the first is 1.
    pub fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Registers callback `number` to `holder`. The receiver gets the response.
    pub fn expect(&mut self, number: u64, holder: SessionId) -> oneshot::Receiver<v1::Told> {
        let (sender, answer) = oneshot::channel();
        self.asked.insert(number, (holder, sender));
        answer
    }

    /// Fails the callbacks to a session.
    pub fn cancel(&mut self, session: SessionId) {
        self.asked.retain(|_, (asked, _)| *asked != session);
    }

    /// Delivers a session's response to a callback.
    pub fn deliver(&mut self, session: SessionId, reply: v1::Told) {
        if self.asked.get(&reply.ask).is_some_and(|(asked, _)| *asked == session)
            && let Some((_, sender)) = self.asked.remove(&reply.ask)
        {
            // The query may have been cancelled.
            let _gone = sender.send(reply);
        }
    }
}
