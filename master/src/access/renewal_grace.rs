//! The grace period of a renewal: the time in which the other copies of a credential can follow it.
//!
//! ```text
//!   a copy is renewed ──the cluster serves for a quarter of a lifetime──▶ expired copies are superseded
//! ```
//!
//! Only the time in which a leader serves counts, so no outage uses it up. The period is shorter than the time
//! between two renewals of one copy, so it has normally ended before the next.

use super::{AccessControl, identity_rules};
use crate::chunks::nodes::millis;
use crate::leader::LeaderResult;
use crate::leader::job::{PeriodicJob, Progress, record_error};
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

const LIFETIME_DIVISOR: u32 = 4;
/// The served time is stored in steps. An election loses at most one.
const STEPS_MIN: u32 = 10;
const STEP_MAX: Duration = Duration::from_hours(1);
/// The most rows in one command.
const ROWS_MAX: usize = 256;

impl AccessControl {
    async fn count_grace(&self, served: Duration, grace: Duration) -> Result<(), Status> {
        let mut waiting = self.identities()?;
        waiting.retain(identity_rules::is_in_grace);

        for rows in waiting.chunks(ROWS_MAX) {
            self.change(|_, changed| {
                for row in rows {
                    if let Some(current) = self.identity(row.id)?.filter(identity_rules::is_in_grace) {
                        changed.push(identity_rules::count_grace(current, millis(served), millis(grace)));
                    }
                }
                Ok(())
            })
            .await?;
        }
        Ok(())
    }
}

/// The job that counts the served time.
pub struct RenewalGrace {
    access: Arc<AccessControl>,
    /// It adds up ticks, because a clock would also count the time of a suspended machine.
    uncounted: Duration,
}

impl RenewalGrace {
    pub const fn new(access: Arc<AccessControl>) -> Self {
        Self { access, uncounted: Duration::ZERO }
    }
}

impl PeriodicJob for RenewalGrace {
    const NAME: &'static str = "renewal-grace";
    const ACTIVITY: &'static str = "counting the grace periods of renewals";
    const TICK: Duration = Duration::from_secs(1);

    fn progress(&self) -> Progress {
        Progress::default()
    }

    async fn pass(&mut self) -> LeaderResult {
        let grace = self.access.master.settings.certificate_lifetime / LIFETIME_DIVISOR;
        self.uncounted += Self::TICK;
        if self.uncounted < STEP_MAX.min(grace / STEPS_MIN) {
            return Ok(());
        }

        let served = std::mem::take(&mut self.uncounted);
        if let Err(status) = self.access.count_grace(served, grace).await {
            record_error(Self::ACTIVITY, status.message());
        }
        Ok(())
    }
}
