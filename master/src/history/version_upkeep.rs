//! The job that ends handovers of versions, and records the places of versions from before level 7.

use super::propose_step;
use crate::leader::LeaderResult;
use crate::leader::job::{PeriodicJob, Progress, Total};
use crate::namespace::state::Namespace;
use crate::state::{handovers, placement};
use dfs_proto::tree::HANDOVER_SECONDS;
use dfs_proto::v1::{self, tree_step};
use std::sync::Arc;
use std::time::Duration;

/// The time that a new leader gives clients to finish the saves that an outage has interrupted.
const GRACE: Duration = Duration::from_secs(15);

const EXPIRY: Total = Total("expiry_steps");
const PLACEMENT: Total = Total("placement_steps");

pub struct VersionUpkeep(pub Arc<Namespace>);

impl PeriodicJob for VersionUpkeep {
    const NAME: &'static str = "versions";
    const ACTIVITY: &'static str = "maintaining versions";
    const TICK: Duration = Duration::from_millis(500);

    fn progress(&self) -> Progress {
        Progress::default().total(EXPIRY).total(PLACEMENT)
    }

    async fn pass(&mut self) -> LeaderResult {
        let namespace = &*self.0;
        loop {
            let cluster = namespace.leader.master.cluster()?;
            let Some(tree) = cluster.tree else { return Ok(()) };

            let time = namespace.leader.master.clock.reading();
            let expire = v1::ExpireHandovers {
                keep_from_s: time.before(HANDOVER_SECONDS * 1000) / 1000,
                keep_until_s: time.now_ms / 1000 + HANDOVER_SECONDS,
            };

            let may_expire = tree.has_handovers && namespace.now() >= namespace.leader.elected + GRACE;
            if may_expire && handovers::is_pending(&*namespace.kv(), expire)? {
                propose_step(namespace, tree_step::Op::ExpireHandovers(expire)).await?;
                EXPIRY.add(1);
            } else if placement::is_pending(&tree) {
                propose_step(namespace, tree_step::Op::PlaceVersions(v1::PlaceVersions {})).await?;
                PLACEMENT.add(1);
            } else {
                return Ok(());
            }
        }
    }
}
