//! Asynchronous resizes in the session: the open for writing that precedes them, and the order of the file's later
//! commits.

use crate::async_meta::tracker::{self, Barrier};
use crate::session::requests::PendingRequest;
use crate::session::state::SessionState;
use crate::session::{PendingOp, Session};
use dfs_proto::error::ErrorCode;
use dfs_proto::v1::{self, Cred, hold, mutation, request};
use dfs_proto::{FsError, FsResult, InodeNo};
use tokio::time::Instant;

impl SessionState {
    /// Whether a change of a file's size or owner, or a version, depends on the outcome of an unanswered request.
    pub(super) fn is_unsafe_to_pipeline(&self, change: &mutation::Op, op: &PendingOp) -> bool {
        let ops = &self.async_meta;
        // The master does not order an open with mutations. These need the open, or could cause its refusal.
        let follows_open = match change {
            mutation::Op::SetAttr(set) => set.by_handle || set.uid.is_some(),
            // The data that it would follow waits for the open.
            mutation::Op::Tree(_) => !op.after_bytes,
            other => matches!(other, mutation::Op::Fallocate(_)),
        };
        // The program may just have copied the data that it now destroys.
        let follows_copy = tracker::empties(change) && ops.tracker.has_uncertain_name();
        // The file's commits wait for a resize, which therefore must not wait for data.
        let follows_data =
            tracker::resized(change).is_some() && !(ops.queue.is_empty() && ops.replay.is_over());
        follows_copy || follows_data || (follows_open && ops.tracker.is_being_opened(op.ino.get()))
    }
}

impl Session {
    /// Queues the open of a write-leased file without waiting for it. The file's commits and its close wait
    /// for the answer. False: ask the master.
    pub(crate) fn open_async(&self, cred: &Cred, open: v1::Open) -> bool {
        let mut state = self.shared.state();
        let now = Instant::now();
        let ino = open.ino;
        let ops = &state.async_meta;
        let is_settled = ops.replay.is_idle() && ops.tracker.of(ino) == Barrier::Nothing;
        // For a user identity the master also checks the file's path.
        let is_path_settled = self.user().is_none() || !ops.tracker.is_changing_any_rights();
        let may_be_async = is_settled
            && is_path_settled
            && state.connection.welcomed
            && ops.tracker.is_allowed(now)
            && self.leases().may_write(InodeNo(ino));
        if !may_be_async {
            return false;
        }

        let place = state.async_meta.place([ino], None);
        state.async_meta.tracker.opens_to_write(place, ino);

        let op = Some(request::Op::Hold(v1::Hold { op: Some(hold::Op::Open(open)) }));
        let request = v1::Request { cred: Some(cred.clone()), op, ..v1::Request::default() };
        state.requests.number(PendingRequest { place: Some(place), ..PendingRequest::new(request, now) });
        drop(state);
        self.shared.wake_soon();
        true
    }

    /// Waits until a file's open and its resizes are answered. `ErrorConflict`: its buffered writes relied on one that was
    /// refused.
    pub(crate) async fn await_resizes(&self, ino: InodeNo, written: Option<v1::Timestamp>) -> FsResult<()> {
        let (count, barriers) = {
            let tracker = &self.shared.state().async_meta.tracker;
            (tracker.refused_resizes.count(), [tracker.write_open(ino.get()), tracker.last_resize(ino.get())])
        };
        for barrier in barriers.into_iter().filter(|barrier| *barrier != Barrier::Nothing) {
            self.shared.catch_up(|_| barrier, None).await?;
        }

        if self.shared.state().async_meta.tracker.refused_resizes.bars(ino.get(), count, written) {
            return Err(FsError::new(
                ErrorCode::ErrorConflict,
                "the masters refused a resize that the writes relied on",
            ));
        }
        Ok(())
    }

    /// Calls `drop_writes` if a file's buffered writes relied on a refused resize. Later writes can be
    /// committed again.
    pub(crate) fn settle_refused_resize(&self, ino: InodeNo, drop_writes: impl FnOnce()) {
        if self.shared.state().async_meta.tracker.refused_resizes.bars(ino.get(), u64::MAX, None) {
            drop_writes();
            let now = self.shared.now();
            self.shared.state().async_meta.tracker.refused_resizes.writes_dropped(ino.get(), now);
        }
    }
}
