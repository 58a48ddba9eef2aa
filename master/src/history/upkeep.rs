//! The job that counts usage after an upgrade or a repair, and releases the history of deleted snapshots. After the
//! first count of a cluster from below level 4, it turns the trash on.

use super::{change_tree, propose_step};
use crate::leader::LeaderResult;
use crate::leader::job::{PeriodicJob, Progress, Total};
use crate::namespace::state::Namespace;
use crate::state::release;
use crate::state::usage::{self, recount};
use dfs_proto::InodeNo;
use dfs_proto::v1::{self, SetTrash, tree_change, tree_step};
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
            let master = &namespace.leader.master;
            let cluster = master.cluster()?;
            // A full disk refuses that change, and must not hold up the release.
            if usage::awaits_trash(&*namespace.kv(), &master.tree())? && master.node.has_disk_space() {
                let default = SetTrash { seconds: Some(master.settings.trash.as_secs()) };
                change_tree(&self.0, InodeNo::ROOT, tree_change::Op::SetTrash(default)).await?;
                continue;
            }

            // They take turns, because users can cause either without end.
            let counts = recount::is_pending(&*namespace.kv(), &cluster)?;
            if counts {
                let count = v1::CountUsage { link_key: master.env.random() };
                propose_step(namespace, tree_step::Op::CountUsage(count)).await?;
                COUNTING.add(1);
            }

            if release::is_pending(&*namespace.kv())? {
                propose_step(namespace, tree_step::Op::ReleaseHistory(v1::ReleaseHistory {})).await?;
                RELEASE.add(1);
            } else if !counts {
                return Ok(());
            }
        }
    }
}
