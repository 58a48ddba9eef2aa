//! The time at the start of a term. A leader whose clock is far from the last logged time cannot tell
//! downtime from a wrong clock, so it asks the other servers before it serves.

use super::run::{servers, step, take_vote, update_state};
use crate::leader::context::MasterContext;
use crate::leader::{LeaderResult, upgrade};
use crate::time::vote::{Server, Support, count_machines};
use crate::time::{EARLIEST_MS, Reading, TOLERANCE_MS};
use dfs_env::Clock;
use dfs_proto::v1::Timestamp;
use futures::future::join_all;
use std::time::Duration;

/// The longest wait for other clocks. A chunk daemon that runs tries to attach every second.
const WAIT: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(10);

/// Sets the clock before the term's first command. Returns whether [`decide`] must follow.
pub fn hold(master: &MasterContext) -> LeaderResult<bool> {
    let cluster = master.cluster()?;
    master.clock.set_steps(cluster.time.unwrap_or_default());
    let Some(logged_ms) = cluster.now.map(Timestamp::millis) else { return Ok(false) };

    let machine_ms = master.clock.machine_ms();
    let is_doubtful = machine_ms.abs_diff(logged_ms) > TOLERANCE_MS;
    // The earlier of the two: at a time in the future, the daemons' certificates could look expired.
    let holds_logged_time = is_doubtful && (logged_ms < machine_ms || machine_ms < EARLIEST_MS);
    master.clock.set(if holds_logged_time { logged_ms } else { machine_ms });

    // The state of an old level has no skips, although its leader may have followed a wrong clock. With no
    // other machine to tell, all earlier time waits for its confirmation.
    if master.needs_migration()? && count_machines(&servers(master)?) <= 1 {
        master.clock.set_steps(Reading::default().stepped_to(master.clock.system_ms(), true).steps);
    }
    Ok(is_doubtful)
}

/// Hears the other clocks, and steps to their time.
pub async fn decide(master: &MasterContext) -> LeaderResult {
    let status = master.node.status();
    let peers: Vec<_> = status.members.iter().filter(|member| member.id != status.id).collect();
    let servers = servers(master)?;

    let questions: Vec<_> = peers.iter().map(|peer| upgrade::ask_time(master, &peer.address)).collect();
    let asking = futures::future::join(join_all(questions), std::future::pending::<()>());
    let listening = async {
        while !has_heard_enough(master, &servers) {
            tokio::time::sleep(POLL).await;
        }
    };
    tokio::select! {
        biased;
        () = master.stopped() => return Err(master.leader().into()),
        _ = tokio::time::timeout(WAIT, listening) => {}
        _ = asking => {}
    }

    let logged_ms = master.cluster()?.now.map_or(0, Timestamp::millis).max(master.clock.system_ms());
    let Some(verdict) = take_vote(master, logged_ms) else { return Ok(()) };
    if verdict.time_ms.abs_diff(logged_ms) <= TOLERANCE_MS {
        master.clock.set(verdict.time_ms);
        return Ok(());
    }

    master.clock.set(logged_ms);
    step(master, verdict, true).await?;
    if let Err(error) = update_state(master, true).await {
        // The job tries again, and reports the failure.
        error.into_failure()?;
    }
    Ok(())
}

fn has_heard_enough(master: &MasterContext, servers: &[Server]) -> bool {
    let heard = master.clock.witnesses().len();
    let is_majority_possible = count_machines(servers) > 1;
    let has_majority = take_vote(master, 0).is_some_and(|verdict| verdict.support == Support::Majority);
    has_majority || heard + 1 >= servers.len() || (heard > 0 && !is_majority_possible)
}
