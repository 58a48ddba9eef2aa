//! Registers delegated opens with the master, in order with the asynchronous metadata operations. No I/O.

use super::opens::{Opens, opens_in_any_mode};
use crate::session::requests::PendingRequest;
use crate::session::state::SessionState;
use dfs_proto::v1::{self, Request, hold, request};
use tokio::time::Instant;

impl SessionState {
    /// Whether a file has an open that the master has not answered yet, or does not know of.
    pub fn has_unregistered_open(&self, ino: u64) -> bool {
        self.handles.delegated_opens.opener(ino).is_some() || self.async_meta.tracker.is_being_opened(ino)
    }

    /// Whether a change of a file's permissions could make the master refuse such an open. `owner`: the
    /// file's, unless the change gives it another.
    pub fn endangers_open(&self, ino: u64, owner: Option<u32>) -> bool {
        let opener = self.handles.delegated_opens.opener(ino);
        opener.is_some_and(|opener| !opens_in_any_mode(opener, owner))
            || self.async_meta.tracker.is_being_opened(ino)
    }

    /// Registers delegated opens with the master. Requests that rely on them must be sent after the answers.
    pub fn register_opens(&mut self, opens: Opens) {
        // There may be very many opens. If nothing is held back, they skip the search for a queue position.
        let at_once = self.async_meta.queue.is_empty() && self.async_meta.replay.is_idle();
        for open in self.handles.delegated_opens.take(opens) {
            for _ in 0..open.count {
                let op = hold::Op::Open(v1::Open { ino: open.ino, read: true, ..v1::Open::default() });
                let op = Some(request::Op::Hold(v1::Hold { op: Some(op) }));
                let cred = Some(open.reader.clone().unwrap_or_default());
                let mut pending =
                    PendingRequest::new(Request { cred, op, ..Request::default() }, Instant::now());
                let place = self.async_meta.place([open.ino], None);
                self.async_meta.tracker.opens(place, open.ino);
                pending.place = Some(place);
                pending.birth = self.async_meta.tracker.birth(open.ino);

                if at_once {
                    self.requests.number(pending);
                } else {
                    self.async_meta.queue.push_for(open.ino, pending);
                }
            }
        }

        self.release();
    }
}
