//! The job that counts usage after an upgrade or a repair, and releases the history of deleted snapshots.

use super::step;
use crate::chunks::job_error::repeat;
use crate::leader::LeaderResult;
use crate::leader::supervisor::BackgroundJob;
use crate::namespace::state::Namespace;
use crate::state::release;
use dfs_proto::FeatureLevel;
use dfs_proto::v1::{self, tree_step};
use std::sync::Arc;
use std::time::Duration;

const TICK: Duration = Duration::from_millis(500);

pub struct Upkeep(pub Arc<Namespace>);

impl BackgroundJob for Upkeep {
    async fn run(self) {
        repeat("counting usage or releasing a snapshot", TICK, || pass(&self.0)).await;
    }
}

async fn pass(namespace: &Namespace) -> LeaderResult {
    loop {
        let cluster = namespace.leader.master.cluster()?;
        if FeatureLevel::of(cluster.format) >= FeatureLevel::V4
            && cluster.tree.is_none_or(|tree| tree.uncounted.is_some())
        {
            step(namespace, tree_step::Op::CountUsage(v1::CountUsage {})).await?;
        } else if release::is_pending(&*namespace.kv())? {
            step(namespace, tree_step::Op::ReleaseHistory(v1::ReleaseHistory {})).await?;
        } else {
            return Ok(());
        }
    }
}
