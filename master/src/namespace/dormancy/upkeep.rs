//! The job that removes the records of dormant sessions, and logs the time that passes for them.

use crate::leader::LeaderError;
use crate::leader::supervisor::BackgroundJob;
use crate::namespace::state::Namespace;
use dfs_proto::v1::dormancy_step::{Op, Remove};
use std::sync::Arc;
use std::time::Duration;

const TICK: Duration = Duration::from_millis(500);
/// How often the dormancy clock is logged. An election extends a record's life by at most this.
const CLOCK_INTERVAL: Duration = Duration::from_secs(60);

static REFUSED: dfs_env::LogRateLimit = dfs_env::LogRateLimit::new();

pub struct DormancyUpkeep(pub Arc<Namespace>);

impl BackgroundJob for DormancyUpkeep {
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
                if let Some(suppressed) = REFUSED.now() {
                    tracing::warn!(%error, suppressed, "dormant sessions cannot be ended yet");
                }
            } else if !removal.sessions.is_empty() {
                tracing::info!(sessions = ?removal.sessions, "dormant sessions have ended");
                let mut tables = namespace.tables();
                tables.dormant.removal_logged(&removal);
                tables.opens.review_held();
            }
        }
    }
}
