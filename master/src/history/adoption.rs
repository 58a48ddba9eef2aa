//! The job that gives everything below a moved directory the versions and replicas of its new place.

use super::propose_step;
use crate::leader::LeaderResult;
use crate::leader::job::{BACKOFF, BackgroundJob, Progress, Total, report_for_retry};
use crate::namespace::recall_guard::Claim;
use crate::namespace::state::Namespace;
use crate::state::adoption;
use dfs_proto::InodeNo;
use dfs_proto::v1::tree_step;
use std::sync::Arc;

const STEPS: Total = Total("steps");

pub struct Adoption(pub Arc<Namespace>);

impl Adoption {
    /// Takes one step of each unfinished move. Returns whether there was any.
    async fn round(&self) -> LeaderResult<bool> {
        let namespace = &self.0;
        let mut last = 0;
        while let Some(step) = adoption::next_step(&*namespace.kv(), last)? {
            last = step.top;
            let changing: Vec<_> = step.recalled.iter().copied().map(InodeNo).collect();
            let _claim = Claim::by_leader(namespace, &changing).await?;
            propose_step(namespace, tree_step::Op::Adopt(step)).await?;
            STEPS.add(1);
        }
        Ok(last != 0)
    }
}

impl BackgroundJob for Adoption {
    fn name(&self) -> &'static str {
        "moved-directories"
    }

    fn progress(&self) -> Progress {
        Progress::default().total(STEPS)
    }

    async fn run(self) {
        loop {
            match self.round().await {
                Ok(true) => {}
                // Nothing announces the rename of a client that has gone before its response.
                Ok(false) => drop(tokio::time::timeout(BACKOFF, self.0.adoption_began.notified()).await),
                Err(error) => {
                    if report_for_retry("raising the settings of a moved directory", error).is_err() {
                        return;
                    }
                    tokio::time::sleep(BACKOFF).await;
                }
            }
        }
    }
}
