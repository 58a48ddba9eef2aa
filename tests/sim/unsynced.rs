//! Changes of a file whose client lost its session before it had synced them.
//!
//! A getattr callback shows such a change to other clients. It disappears with the session, and is committed later or never.
//! Only a `stat` during that time may show it without a place in the file's history.

use crate::linear::Event;
use crate::shared::{File, FileOp};
use std::time::Duration;

#[derive(Default)]
pub struct Unsynced {
    /// Changes that are not known to be synced, with their sessions.
    pending: Vec<(Event<File>, u64)>,
    /// Changes whose session is lost, with the end of their client's first operation on the file after the loss.
    orphaned: Vec<(Event<File>, Duration)>,
}

impl Unsynced {
    /// Records an operation that ends with an `fsync`, and the client's session before and after it.
    pub fn record(&mut self, event: &Event<File>, (before, after): (u64, u64), now: Duration) {
        if !event.op.reads() {
            self.pending.push((event.clone(), before));
        }
        self.pending.retain(|(change, session)| {
            if change.client != event.client {
                return true;
            }
            if *session != after {
                self.orphaned.push((change.clone(), now));
            }
            *session == after && event.returned.is_none()
        });
    }

    /// Lets each `stat` of a history show the orphaned changes that another client buffered at its time.
    pub fn annotate(&self, mut history: Vec<Event<File>>) -> Vec<Event<File>> {
        for stat in &mut history {
            let (FileOp::Stat, Some((returned, shown))) = (&stat.op, &stat.returned) else { continue };
            let concurrent = self.orphaned.iter().filter(|(change, lost)| {
                change.client != stat.client && change.called <= *returned && stat.called <= *lost
            });
            let changes: Vec<_> = concurrent.map(|(change, _)| change.op.clone()).collect();
            if !changes.is_empty() {
                stat.op = FileOp::StatOfUnsynced(changes, shown.clone());
            }
        }
        history
    }
}

#[test]
fn only_a_lost_session_explains_a_size_that_goes_back() {
    use crate::shared::FileResult;
    let at = Duration::from_secs;
    let query =
        |time, op, result| Event { client: 1, called: at(time), returned: Some((at(time), result)), op };
    let fits = |sessions, time, op, result| {
        let write = Event { client: 2, called: at(2), returned: None, op: FileOp::Write(0, 7) };
        let mut unsynced = Unsynced::default();
        unsynced.record(&write, sessions, at(5));
        let empty = query(9, FileOp::Read, FileResult::Bytes(Vec::new()));
        crate::linear::check(unsynced.annotate(vec![write, query(time, op, result), empty])).is_ok()
    };
    let size = |slots| FileResult::Shown(slots, 0o644);
    assert!(fits((1, 2), 3, FileOp::Stat, size(1)));
    assert!(fits((1, 2), 3, FileOp::Stat, size(0)));
    assert!(!fits((1, 1), 3, FileOp::Stat, size(1)), "the session survived");
    assert!(!fits((1, 2), 3, FileOp::Stat, size(2)), "another size");
    assert!(!fits((1, 2), 1, FileOp::Stat, size(1)), "before the write");
    assert!(!fits((1, 2), 6, FileOp::Stat, size(1)), "after the loss");
    assert!(!fits((1, 2), 3, FileOp::Read, FileResult::Bytes(vec![7])), "data that was read is durable");
}
