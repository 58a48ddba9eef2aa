//! The job that indexes trash entries by path and directory.

use super::propose_step;
use crate::leader::LeaderResult;
use crate::leader::job::{PeriodicJob, Progress, Total};
use crate::namespace::state::Namespace;
use crate::state::history::trash::index;
use dfs_proto::FeatureLevel;
use dfs_proto::v1::{self, tree_step};
use std::sync::Arc;
use std::time::Duration;

const STEPS: Total = Total("indexing_steps");

pub struct TrashIndexer(pub Arc<Namespace>);

impl PeriodicJob for TrashIndexer {
    const NAME: &'static str = "trash-index";
    const ACTIVITY: &'static str = "indexing the trash";
    const TICK: Duration = Duration::from_secs(1);

    fn progress(&self) -> Progress {
        Progress::default().total(STEPS)
    }

    async fn pass(&mut self) -> LeaderResult {
        loop {
            let cluster = self.0.leader.master.cluster()?;
            if !cluster.tree.as_ref().is_some_and(index::is_behind) {
                return Ok(());
            }

            let notes_paths = self.0.leader.master.level()? >= FeatureLevel::V8;
            propose_step(&self.0, tree_step::Op::IndexTrash(v1::IndexTrash { notes_paths })).await?;
            STEPS.add(1);
        }
    }
}
