//! Changes of a file whose client lost its session before it had synced them.
//!
//! A getattr callback shows such a change to other clients from when it is buffered until the masters end
//! the session. It is committed later or never. Only a `stat` during that time may show it without a place
//! in the file's history.

use crate::linear::Event;
use crate::shared::{File, FileOp};
use crate::storage::SimStorage;
use dfs_master::state;
use dfs_proto::SessionId;
use std::sync::Arc;
use std::time::Duration;

struct Change {
    client: u64,
    session: SessionId,
    op: FileOp,
    buffered: Duration,
    session_ended: Option<Duration>,
}

#[derive(Default)]
pub struct Unsynced(Vec<Change>);

/// Whether any master has applied the end of a session.
pub fn has_ended(masters: &[Arc<SimStorage>], session: SessionId) -> bool {
    masters.iter().any(|master| {
        let has_begun =
            matches!(state::cluster_row(master.kv()), Ok(Some(row)) if row.next_session > session.get());
        has_begun && matches!(state::session(master.kv(), session), Ok(None))
    })
}

impl Unsynced {
    /// A client has acknowledged a change.
    pub fn buffered(&mut self, client: u64, session: SessionId, op: FileOp, now: Duration) {
        self.0.push(Change { client, session, op, buffered: now, session_ended: None });
    }

    /// An `fsync` has succeeded in this session.
    pub fn synced(&mut self, session: SessionId) {
        self.0.retain(|change| change.session != session || change.session_ended.is_some());
    }

    /// Notes which sessions have ended. Call it whenever a `stat` begins, and at the end of the run.
    pub fn observe(&mut self, now: Duration, has_ended: impl Fn(SessionId) -> bool) {
        for change in self.0.iter_mut().filter(|change| change.session_ended.is_none()) {
            change.session_ended = has_ended(change.session).then_some(now);
        }
    }

    /// Lets each `stat` of a history show what another client buffered then, in a session that it lost.
    pub fn annotate(&self, mut history: Vec<Event<File>>) -> Vec<Event<File>> {
        for stat in &mut history {
            let (FileOp::Stat, Some((returned, shown))) = (&stat.op, &stat.returned) else { continue };
            let concurrent = self.0.iter().filter(|change| {
                let is_lost_later = change.session_ended.is_some_and(|ended| stat.called < ended);
                change.client != stat.client && change.buffered <= *returned && is_lost_later
            });
            let changes: Vec<_> = concurrent.map(|change| change.op.clone()).collect();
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
    let fits = |is_lost, time, op, result| {
        let write = Event { client: 2, called: at(0), returned: None, op: FileOp::Write(0, 7) };
        let mut unsynced = Unsynced::default();
        unsynced.buffered(2, SessionId(1), FileOp::Write(0, 7), at(2));
        unsynced.observe(at(5), |_| is_lost);
        let empty = query(9, FileOp::Read, FileResult::Bytes(Vec::new()));
        crate::linear::check(unsynced.annotate(vec![write, query(time, op, result), empty])).is_ok()
    };

    let size = |slots| FileResult::Shown(slots, 0o644);
    assert!(fits(true, 3, FileOp::Stat, size(1)));
    assert!(fits(true, 3, FileOp::Stat, size(0)));
    assert!(!fits(false, 3, FileOp::Stat, size(1)), "the session survived");
    assert!(!fits(true, 3, FileOp::Stat, size(2)), "another size");
    assert!(!fits(true, 1, FileOp::Stat, size(1)), "before the write was buffered");
    assert!(!fits(true, 5, FileOp::Stat, size(1)), "after the session's end");
    assert!(!fits(true, 3, FileOp::Read, FileResult::Bytes(vec![7])), "data that was read is durable");
}
