//! Counts the calls that wait for the leader, by cause, for the metrics and `dfs top`.

use crate::session::Session;
use dfs_proto::v1::{self, Activity, WaitCause, hold, mutation, request};
use parking_lot::Mutex;
use tokio::time::Instant;

type ByCause = [Activity; WaitCause::ALL.len()];

/// A leaf lock.
#[derive(Default)]
pub struct WaitCounts(Mutex<ByCause>);

impl WaitCounts {
    pub fn add(&self, cause: WaitCause, wait: Activity) {
        self.0.lock()[cause as usize].add(wait);
    }

    /// The sums of all known causes.
    pub fn sums(&self) -> impl Iterator<Item = (WaitCause, Activity)> + use<> {
        WaitCause::ALL.into_iter().zip(*self.0.lock()).skip(1)
    }

    pub fn is_empty(&self) -> bool {
        self.0.lock().iter().all(|sum| sum.operations == 0)
    }

    /// Removes and returns the sums that are not zero.
    pub fn take(&self) -> Vec<v1::Waits> {
        let sums = WaitCause::ALL.into_iter().zip(std::mem::take(&mut *self.0.lock()));
        let counted = sums.filter(|(_, sum)| sum.operations > 0);
        counted.map(|(cause, sum)| v1::Waits { cause: cause.into(), activity: Some(sum) }).collect()
    }
}

/// A wait, which is counted when this is dropped.
#[must_use]
pub struct Waiting<'s> {
    session: &'s Session,
    cause: WaitCause,
    began: Instant,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.session.monitoring().record_wait(self.cause, Activity::of_one(self.began.elapsed()));
    }
}

impl Session {
    pub(crate) fn waiting(&self, cause: WaitCause) -> Waiting<'_> {
        Waiting { session: self, cause, began: Instant::now() }
    }
}

/// The cause that a request has by its kind. None: no program waits for it, or it can be asynchronous, and
/// its caller knows why it is not.
pub(in crate::session) fn cause_of(op: &request::Op) -> Option<WaitCause> {
    match op {
        request::Op::Query(_) => Some(WaitCause::NotCached),
        request::Op::Hold(hold) => match hold.op.as_ref()? {
            hold::Op::Open(_) => Some(WaitCause::Open),
            hold::Op::Lock(_) | hold::Op::GetLock(_) | hold::Op::ReleaseLocks(_) => Some(WaitCause::Lock),
            hold::Op::TakeLease(_) => Some(WaitCause::Lease),
            hold::Op::TakeCredit(_) => Some(WaitCause::Quota),
            hold::Op::Close(_)
            | hold::Op::SealChunk(_)
            | hold::Op::CancelLock(_)
            | hold::Op::TakeRate(_)
            | hold::Op::ReportOpen(_) => None,
        },
        request::Op::Mutation(change) => match change.op.as_ref()? {
            op if op.keeps_version() => None,
            mutation::Op::Tree(_) | mutation::Op::Fallocate(_) | mutation::Op::CopyRange(_) => {
                Some(WaitCause::Operation)
            }
            _ => None,
        },
    }
}
