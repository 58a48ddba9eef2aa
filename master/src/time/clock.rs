//! The clock that shows the cluster time, and what it knows of other servers' clocks.

use super::vote::{Server, Witness};
use super::{Reading, SNAP_MS};
use dfs_env::Clock;
use dfs_env::defect::{self, Defect};
use dfs_proto::limits::TOKEN_TTL_MS;
use dfs_proto::v1::{TimeSteps, Timestamp};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};

/// The most servers whose clocks are remembered.
const WITNESSES_MAX: usize = 256;
/// How long a server's report counts: more than two surveys of the masters.
const FRESH_MS: i64 = 12_000;

struct Report {
    time_ms: u64,
    boot_ms: i64,
}

/// Runs with the boot clock, so setting the machine's wall clock does not move it. Its locks are leaf locks.
pub struct ClusterClock {
    machine: Arc<dyn Clock>,
    /// The cluster time at boot. It changes only while `steps` is locked.
    base_ms: AtomicI64,
    steps: Mutex<TimeSteps>,
    /// How far the time that most servers show is ahead, while the step to it is pending.
    pending_ms: AtomicI64,
    reports: Mutex<BTreeMap<Server, Report>>,
}

impl ClusterClock {
    /// Begins at the machine's time.
    pub fn new(machine: Arc<dyn Clock>) -> Arc<Self> {
        let clock = Self {
            machine,
            base_ms: AtomicI64::new(0),
            steps: Mutex::default(),
            pending_ms: AtomicI64::new(0),
            reports: Mutex::default(),
        };
        clock.set(clock.machine_ms());
        Arc::new(clock)
    }

    fn boot_ms(&self) -> i64 {
        i64::try_from(self.machine.boot().as_millis()).unwrap_or(i64::MAX)
    }

    /// The wall clock of this machine.
    pub fn machine_ms(&self) -> u64 {
        self.machine.system_ms()
    }

    /// The time to measure retention with. Take it after reading the rows that it judges.
    pub fn reading(&self) -> Reading {
        let steps = self.steps.lock();
        Reading { now_ms: self.system_ms(), steps: steps.clone() }
    }

    pub fn set(&self, now_ms: u64) {
        let _steps = self.steps.lock();
        self.store(now_ms);
    }

    /// Changes the time and its steps at once.
    pub fn set_reading(&self, reading: Reading) {
        let mut steps = self.steps.lock();
        *steps = reading.steps;
        self.store(reading.now_ms);
    }

    pub fn set_steps(&self, steps: TimeSteps) {
        *self.steps.lock() = steps;
    }

    fn store(&self, now_ms: u64) {
        self.base_ms.store(now_ms.cast_signed().saturating_sub(self.boot_ms()), Relaxed);
        self.set_pending(0);
    }

    pub fn set_pending(&self, step_ms: i64) {
        self.pending_ms.store(step_ms, Relaxed);
    }

    /// The time that most servers show.
    pub fn majority_ms(&self) -> u64 {
        self.system_ms().saturating_add_signed(self.pending_ms.load(Relaxed))
    }

    /// When an access token's lifetime begins. The daemons check it with their own clocks.
    pub fn token_time_ms(&self) -> u64 {
        self.system_ms().max(self.majority_ms())
    }

    /// Whether a token that is issued now has already expired on a clock that shows this time.
    pub fn is_past_new_tokens(&self, time_ms: u64) -> bool {
        time_ms.saturating_sub(self.token_time_ms()) >= TOKEN_TTL_MS
    }

    /// The time to check a signature against. A pending step must not lock the operator out.
    pub fn nearest_to(&self, signed_ms: u64) -> u64 {
        std::cmp::min_by_key(self.system_ms(), self.majority_ms(), |time_ms| time_ms.abs_diff(signed_ms))
    }

    /// Records what a server's wall clock has just shown; 0 if its release does not report that.
    pub fn record(&self, server: &Server, time_ms: u64) {
        let report = Report { time_ms, boot_ms: self.boot_ms() };
        let mut reports = self.reports.lock();
        if let Some(known) = reports.get_mut(server) {
            *known = report;
        } else if reports.len() < WITNESSES_MAX {
            reports.insert(server.clone(), report);
        }
    }

    /// What the clocks of the recently heard servers show now.
    pub fn witnesses(&self) -> Vec<Witness> {
        let mut reports = self.reports.lock();
        let boot_ms = self.boot_ms();
        reports.retain(|_, report| boot_ms - report.boot_ms < FRESH_MS);

        let witness = |(server, report): (&Server, &Report)| Witness {
            server: server.clone(),
            time_ms: report.time_ms.saturating_add_signed(boot_ms - report.boot_ms),
        };
        reports.iter().map(witness).collect()
    }
}

impl Clock for ClusterClock {
    fn system(&self) -> SystemTime {
        let wall = self.machine.system();
        let base = Timestamp::from_millis(self.base_ms.load(Relaxed).max(0).cast_unsigned());
        let steady = base.to_system() + self.machine.boot();

        let distance = wall.duration_since(steady).unwrap_or_else(|behind| behind.duration());
        let is_close = distance <= Duration::from_millis(SNAP_MS);
        if is_close || defect::has(Defect::OwnClockTrusted) { wall } else { steady }
    }

    fn boot(&self) -> Duration {
        self.machine.boot()
    }
}
