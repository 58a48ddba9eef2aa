//! Membership upkeep on the leader: promotes learners, finishes interrupted changes, and warns about the
//! group of masters.

pub(crate) mod rival;

use super::job::{BackgroundJob, Progress, record_error};
use super::state::LeaderState;
use crate::raft::ChangeError;
use dfs_proto::v1::MasterStatus;
use std::sync::Arc;
use std::time::Duration;

/// How often the job checks whether an added master has caught up.
const TICK: Duration = Duration::from_millis(250);
/// The other masters are polled for their free space once in this many rounds.
const SPACE_PROBE_ROUNDS: u32 = 4;

/// Clears the cached free space of the other masters when the term ends.
struct SpaceProbeGuard(Arc<LeaderState>);

impl Drop for SpaceProbeGuard {
    fn drop(&mut self) {
        self.0.master.node.invalidate_space_probe();
    }
}

/// The job that finishes membership changes of earlier leaders, promotes learners that have caught up, and
/// polls the masters' free space.
pub struct MembershipKeeper(pub Arc<LeaderState>);

impl BackgroundJob for MembershipKeeper {
    fn name(&self) -> &'static str {
        "membership"
    }

    fn progress(&self) -> Progress {
        Progress::default().reading("voters", &self.0, |leader| count_members(leader, true)).reading(
            "learners",
            &self.0,
            |leader| count_members(leader, false),
        )
    }

    async fn run(self) {
        let node = Arc::clone(&self.0.master.node);
        tokio::select! {
            biased;
            () = self.maintain() => {}
            never = node.resign_if_unreachable() => match never {},
        }
    }
}

impl MembershipKeeper {
    async fn maintain(self) {
        let Self(leader) = self;
        let _guard = SpaceProbeGuard(Arc::clone(&leader));
        let mut last_logged = String::new();
        let mut round = 0_u32;
        loop {
            tokio::time::sleep(TICK).await;
            round += 1;
            let lacks_space = !leader.master.node.has_disk_space();
            if lacks_space || round.is_multiple_of(SPACE_PROBE_ROUNDS) {
                leader.master.node.manage_disk_space().await;
            }
            rival::give_way(&leader).await;
            match leader.master.node.maintain_members().await {
                Ok(()) => last_logged.clear(),
                Err(ChangeError::Elsewhere(_)) => return,
                Err(ChangeError::Refused(reason)) => {
                    record_error("changing the group of masters", &reason);
                    if reason != last_logged {
                        tracing::warn!(%reason, "the group of masters cannot be changed yet");
                        last_logged = reason;
                    }
                }
            }
        }
    }
}

fn count_members(leader: &LeaderState, is_voter: bool) -> u64 {
    leader.master.node.status().members.iter().filter(|member| member.voter == is_voter).count() as u64
}

/// Warnings about the group of masters.
pub fn warnings(masters: &[MasterStatus], is_silent: impl Fn(u64) -> bool) -> Vec<String> {
    let voters = masters.iter().filter(|master| master.voter).count();
    let mut warnings = Vec::new();
    if voters.is_multiple_of(2) {
        warnings.push(format!("{voters} masters vote, which tolerate no more failures than {}", voters - 1));
    }
    for master in masters.iter().filter(|master| is_silent(master.id)) {
        warnings.push(format!("master {} at {} does not answer", master.id, master.address));
    }
    for master in masters.iter().filter(|master| !master.voter) {
        warnings
            .push(format!("master {} at {} is catching up and does not vote yet", master.id, master.address));
    }
    warnings
}
