//! The job that counts usage after an upgrade or a repair, and releases the history of deleted snapshots.

use super::propose_step;
use crate::leader::LeaderResult;
use crate::leader::job::{PeriodicJob, Progress, Total};
use crate::namespace::state::Namespace;
use crate::state::release;
use crate::state::usage::recount;
use dfs_proto::v1::{self, tree_step};
use std::sync::Arc;
use std::time::Duration;

const COUNTING: Total = Total("counting_steps");
const RELEASE: Total = Total("release_steps");

pub struct Upkeep(pub Arc<Namespace>);

impl PeriodicJob for Upkeep {
    const NAME: &'static str = "usage-and-snapshots";
    const ACTIVITY: &'static str = "counting usage or releasing a snapshot";
    const TICK: Duration = Duration::from_millis(500);

    fn progress(&self) -> Progress {
        Progress::default().total(COUNTING).total(RELEASE)
    }

    async fn pass(&mut self) -> LeaderResult {
        let namespace = &*self.0;
        loop {
            let cluster = namespace.leader.master.cluster()?;
            if recount::is_pending(&*namespace.kv(), &cluster)? {
                propose_step(namespace, tree_step::Op::CountUsage(v1::CountUsage {})).await?;
                COUNTING.add(1);
            } else if release::is_pending(&*namespace.kv())? {
                propose_step(namespace, tree_step::Op::ReleaseHistory(v1::ReleaseHistory {})).await?;
                RELEASE.add(1);
            } else {
                return Ok(());
            }
        }
    }
}
