//! The job that compares the cluster time with the servers' clocks, and logs its steps.

use super::plan::{self, Action, Streak};
use crate::leader::LeaderResult;
use crate::leader::context::MasterContext;
use crate::leader::job::{PeriodicJob, Progress};
use crate::state;
use crate::time::TOLERANCE_MS;
use crate::time::vote::{self, Server, Support, Verdict, Witness};
use dfs_env::Clock;
use dfs_proto::v1::{SetTime, Timestamp, system};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// The most pages of rows that one pass corrects after a rewind.
const PAGES_PER_PASS: usize = 16;

pub struct Timekeeper {
    master: Arc<MasterContext>,
    streak: Streak,
}

impl Timekeeper {
    pub fn new(master: Arc<MasterContext>) -> Self {
        Self { master, streak: Streak::default() }
    }
}

impl PeriodicJob for Timekeeper {
    const NAME: &'static str = "cluster-time";
    const ACTIVITY: &'static str = "setting the cluster time";
    const TICK: Duration = Duration::from_millis(500);

    fn progress(&self) -> Progress {
        Progress::default().reading("unconfirmed_seconds", &self.master, |master| {
            master.clock.reading().unconfirmed_ms() / 1000
        })
    }

    async fn pass(&mut self) -> LeaderResult {
        let master = &*self.master;
        let clock = &master.clock;
        let Some(verdict) = take_vote(master, clock.system_ms()) else { return Ok(()) };

        match self.streak.next(verdict, clock.system_ms(), clock.boot()) {
            Action::Wait(step_ms) => {
                clock.set_pending(step_ms);
                return Ok(());
            }
            Action::Step => {
                let is_far_back = verdict.time_ms + TOLERANCE_MS < clock.system_ms();
                step(master, verdict, false).await?;
                if is_far_back {
                    update_state(master, true).await?;
                    // The term begins again. Its memory has times of the future, such as the floor below
                    // which it refuses signatures.
                    return Err(master.leader().into());
                }
            }
            Action::Keep => align(master, verdict),
            Action::Confirm => {
                align(master, verdict);
                count_downtime(master, verdict.support)?;
            }
        }
        update_state(master, false).await?;
        log_checkpoint(master, verdict.support).await
    }
}

async fn log_checkpoint(master: &MasterContext, support: Support) -> LeaderResult {
    let reading = master.clock.reading();
    let unlogged_ms = reading.now_ms.saturating_sub(master.cluster()?.now.map_or(0, Timestamp::millis));
    if plan::is_checkpoint_due(support, unlogged_ms) {
        let checkpoint = SetTime { skips: reading.steps.skips, ..SetTime::default() };
        master.system(system::Op::SetTime(checkpoint)).await?;
    }
    Ok(())
}

/// Follows the small corrections of a machine's clock that is right, so that they do not add up to a step.
fn align(master: &MasterContext, verdict: Verdict) {
    master.clock.set_pending(0);
    if verdict.is_own {
        master.clock.set(master.clock.system_ms());
    }
}

fn count_downtime(master: &MasterContext, support: Support) -> io::Result<()> {
    let mut reading = master.clock.reading();
    let has_effect = reading.steps.skips.iter().any(|skip| plan::is_confirmed(skip, support));
    if has_effect && plan::may_confirm(support, &servers(master)?) {
        reading.steps.skips.retain(|skip| !plan::is_confirmed(skip, support));
        master.clock.set_steps(reading.steps);
    }
    Ok(())
}

/// All masters and registered chunk daemons.
pub(super) fn servers(master: &MasterContext) -> io::Result<Vec<Server>> {
    let masters = master.node.status().members.into_iter().map(|member| Server::master(&member.address));
    let daemons = state::nodes(&*master.node.kv())?;
    Ok(masters.chain(daemons.iter().map(|row| Server::daemon(&row.address, &row.host))).collect())
}

pub(super) fn take_vote(master: &MasterContext, current_ms: u64) -> Option<Verdict> {
    let others = master.clock.witnesses();
    let own = Witness { server: Server::master(&master.address), time_ms: master.clock.machine_ms() };
    vote::decide(&own, &others, current_ms)
}

/// Sets the clock. After a step back, [`update_state`] must follow.
pub(super) async fn step(master: &MasterContext, verdict: Verdict, is_downtime: bool) -> LeaderResult {
    let began = master.clock.boot();
    let before = master.clock.reading();
    let step_ms = verdict.time_ms.cast_signed() - before.now_ms.cast_signed();
    let mut after = before.stepped_to(verdict.time_ms, is_downtime);

    // The skip is logged before any stamp beyond it, so that the next leader cannot miss it.
    if step_ms > 0 {
        let skips = after.steps.skips.clone();
        let advance = SetTime { skips, advance_to_ms: Some(after.now_ms), ..SetTime::default() };
        if let Err(error) = master.system(system::Op::SetTime(advance)).await {
            // A master with a full disk must still serve reads. `update_state` tries again.
            error.into_failure()?;
        }
    }

    after.now_ms += u64::try_from(master.clock.boot().saturating_sub(began).as_millis()).unwrap_or(0);
    master.clock.set_reading(after);

    let seconds = step_ms / 1000;
    if is_downtime || step_ms.unsigned_abs() <= TOLERANCE_MS {
        tracing::info!(seconds, support = ?verdict.support, "set the cluster time");
    } else {
        tracing::warn!(seconds, support = ?verdict.support, "the cluster time follows a jump of the clocks");
    }
    Ok(())
}

/// Logs the skips, and takes a state whose time is in the future back to the cluster time.
pub(super) async fn update_state(master: &MasterContext, follows_step: bool) -> LeaderResult {
    for _ in 0..PAGES_PER_PASS {
        let cluster = master.cluster()?;
        let logged = cluster.time.unwrap_or_default();
        let reading = master.clock.reading();
        let ahead_ms = cluster.now.map_or(0, Timestamp::millis).saturating_sub(reading.now_ms);
        let rewind_to_ms = (ahead_ms > TOLERANCE_MS).then_some(reading.now_ms);

        let skips = reading.steps.skips;
        if rewind_to_ms.is_none() && logged.skips == skips && logged.restamp_from.is_empty() {
            break;
        }

        let set = SetTime { skips, advance_to_ms: None, rewind_to_ms, follows_step };
        master.system(system::Op::SetTime(set)).await?;
        master.clock.set_steps(master.cluster()?.time.unwrap_or_default());
        if rewind_to_ms.is_some() {
            tracing::warn!(seconds = ahead_ms / 1000, "the metadata's time was in the future; set it back");
        }
    }
    Ok(())
}
