//! The job that removes the records of dormant sessions, and logs the time that passes for them.
//!
//! That time is measured on the leaders' boot clocks, so a wrong wall clock cannot shorten the period.

use crate::leader::LeaderError;
use crate::leader::job::{BackgroundJob, Progress, Total, record_error};
use crate::namespace::state::Namespace;
use dfs_proto::v1::dormancy_step::{Op, Remove};
use std::sync::Arc;
use std::time::Duration;

const TICK: Duration = Duration::from_millis(500);
/// How often the dormancy clock is logged. An election extends a record's life by at most this.
const CLOCK_INTERVAL: Duration = Duration::from_secs(60);

const ENDED: Total = Total("ended_sessions");

static REFUSED: dfs_env::LogRateLimit = dfs_env::LogRateLimit::new();

pub struct DormancyUpkeep(pub Arc<Namespace>);

impl BackgroundJob for DormancyUpkeep {
    fn name(&self) -> &'static str {
        "dormant-sessions"
    }

    fn progress(&self) -> Progress {
        Progress::default()
            .reading("dormant_sessions", &self.0, |namespace| {
                namespace.tables().dormant.records().len() as u64
            })
            .total(ENDED)
    }

    async fn run(self) {
        let Self(namespace) = self;
        let master = &namespace.leader.master;
        let mut logged_at = namespace.now();
        loop {
            tokio::time::sleep(TICK).await;
            let _turn = namespace.contest_turn.lock().await;
            let now = namespace.now();

            let removal = {
                let dormant = &mut namespace.tables().dormant;
                let removal = dormant.removals(master.settings.dormant, now);
                let clock_is_due = !dormant.records().is_empty() && now >= logged_at + CLOCK_INTERVAL;
                if removal == Remove::default() && !clock_is_due {
                    continue;
                }
                dormant.begin_removal(&removal);
                removal
            };

            let command = namespace.dormancy_step(Op::Remove(removal.clone()));
            let logged = master.system(command).await;
            if matches!(logged, Err(LeaderError::NotLeading(_))) {
                return;
            }

            logged_at = now;
            if let Err(error) = logged {
                record_error("ending dormant sessions", &error);
                if let Some(suppressed) = REFUSED.now() {
                    tracing::warn!(%error, suppressed, "dormant sessions cannot be ended yet");
                }
            } else if !removal.sessions.is_empty() {
                tracing::info!(sessions = ?removal.sessions, "dormant sessions have ended");
                ENDED.add(removal.sessions.len());
                let mut tables = namespace.tables();
                tables.dormant.removal_logged(&removal);
                tables.opens.review_held();
            }
        }
    }
}
