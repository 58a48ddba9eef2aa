//! The leader's directives, and the reports that they ask for.

pub mod caller;
pub mod rates;
pub mod waits;
mod watching;

use super::Session;
use dfs_proto::monitor::REPORTED_FILES_MAX;
use dfs_proto::v1::{self, Activity, Cred, Directives, FileActivity, WaitCause, hold};
use dfs_proto::{InodeNo, limits};
use parking_lot::Mutex;
use rates::RateLimits;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::time::Instant;
use waits::WaitCounts;

/// The room in a report for the users whose files do not fit.
const USERS_MAX: usize = 256;

#[derive(Default)]
pub struct Monitoring {
    reports_activity: AtomicBool,
    reports_opens: AtomicBool,
    is_low_on_space: AtomicBool,
    slow_nodes: Mutex<Vec<u64>>,
    /// By inode and uid, since the last report.
    activity: Mutex<BTreeMap<(u64, u32), Activity>>,
    rates: RateLimits,
    pub waits: WaitCounts,
    /// Those since the last report.
    pub unreported_waits: WaitCounts,
}

impl Monitoring {
    pub fn follow(&self, directives: Directives) {
        self.reports_activity.store(directives.report_activity, Ordering::Relaxed);
        self.reports_opens.store(directives.report_opens, Ordering::Relaxed);
        self.is_low_on_space.store(directives.is_low_on_space, Ordering::Relaxed);
        *self.slow_nodes.lock() = directives.slow_nodes;
        self.rates.follow(directives.limits);
    }

    pub fn is_slow(&self, node: u64) -> bool {
        self.slow_nodes.lock().contains(&node)
    }

    /// The start of a read or write, if the leader wants them reported.
    pub fn begin(&self) -> Option<Instant> {
        self.reports_activity.load(Ordering::Relaxed).then(Instant::now)
    }

    pub fn record(&self, ino: InodeNo, uid: u32, done: Activity) {
        let mut activity = self.activity.lock();
        let key = (ino.get(), uid);
        let key = if activity.len() < REPORTED_FILES_MAX - USERS_MAX || activity.contains_key(&key) {
            key
        } else if activity.len() < REPORTED_FILES_MAX || activity.contains_key(&(0, uid)) {
            (0, uid)
        } else {
            (0, 0)
        };
        activity.entry(key).or_default().add(done);
    }

    pub fn record_wait(&self, cause: WaitCause, wait: Activity) {
        self.waits.add(cause, wait);
        if self.reports_activity.load(Ordering::Relaxed) {
            self.unreported_waits.add(cause, wait);
        }
    }

    pub fn has_report(&self) -> bool {
        !self.unreported_waits.is_empty() || !self.activity.lock().is_empty()
    }

    pub fn take_report(&self) -> Vec<FileActivity> {
        let taken = std::mem::take(&mut *self.activity.lock());
        taken
            .into_iter()
            .map(|((ino, uid), activity)| FileActivity { ino, uid, activity: Some(activity) })
            .collect()
    }
}

impl Session {
    pub(crate) fn monitoring(&self) -> &Monitoring {
        &self.shared.monitoring
    }

    /// Whether the masters' disks are nearly full. A program must then learn of a refusal from the call itself.
    pub fn masters_are_low_on_space(&self) -> bool {
        self.monitoring().is_low_on_space.load(Ordering::Relaxed)
    }

    /// Whether some directory's opens are audited.
    pub(crate) fn audits_opens(&self) -> bool {
        self.monitoring().reports_opens.load(Ordering::Relaxed)
    }

    /// Whether opens are audited and the leader lags behind. An open then waits for it, which bounds the
    /// queue of reports.
    pub(super) fn has_report_backlog(&self) -> bool {
        self.audits_opens() && self.shared.window.available_permits() < limits::SESSION_WINDOW / 2
    }

    /// Reports a delegated open for the audit log, if the leader asks for that. Does not wait.
    pub(crate) async fn report_open(&self, cred: &Cred, ino: InodeNo) {
        if self.audits_opens()
            && let Err(error) =
                self.hold_later(cred, hold::Op::ReportOpen(v1::ReportOpen { ino: ino.get() })).await
        {
            tracing::debug!(%error, "an open was not reported");
        }
    }
}
