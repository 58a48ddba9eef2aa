//! Processes that have a master's id and are not that master, in a group that has grown from one master.

use crate::group::{Change, Group, host};
use crate::seeds::Report;
use crate::storage::SimStorage;
use crate::workload::Violation;
use dfs_master::raft::RaftConfig;
use dfs_master::state;
use std::sync::Arc;
use std::time::Duration;

const FOUNDED_APART: &str = "the first master created a file system out of the group's reach";
const FOUNDED_BESIDE: &str = "the first master created a file system while a leader called it";
const LEADER_COPIED: &str = "a copy of the leader ran";
const FOLLOWER_COPIED: &str = "a copy of a follower ran";
const MOVED: &str = "a master changed its address";
/// What the seeds together must have done.
pub const MUST: &[&str] = &[FOUNDED_APART, FOUNDED_BESIDE, LEADER_COPIED, FOLLOWER_COPIED, MOVED];

/// Long enough for an election, and for a leader to reach a restarted master.
const PHASE: Duration = Duration::from_secs(8);

/// One seed.
pub fn run(seed: u64) -> Result<Report, Violation> {
    let mut group = Group::start(seed, 1, 2, 100_000)?;
    for id in [2, 3] {
        group.load.borrow_mut().change = Some(Change::Add(id));
        if group.settle()?.members.iter().all(|member| member.id != id) {
            return Err(format!("master {id} was not added"));
        }
    }

    found_again(&mut group, seed % 2 == 1)?;
    run_copy(&mut group, seed)?;
    move_master(&mut group, seed)?;
    Ok(group.report())
}

fn must_write(group: &mut Group<'_>) -> Result<(), Violation> {
    let is_written = group.write(5, 3 * PHASE)?;
    group.load.borrow_mut().writing = false;
    if is_written { Ok(()) } else { Err("a majority of intact masters acknowledges nothing".to_owned()) }
}

/// The first master starts on a new disk: first with settings that let it found, then without.
fn found_again(group: &mut Group<'_>, is_apart: bool) -> Result<(), Violation> {
    group.count(if is_apart { FOUNDED_APART } else { FOUNDED_BESIDE });
    group.stop(1);
    must_write(group)?;

    let disk = SimStorage::new();
    group.load.borrow_mut().stranger = Some((1, Arc::clone(&disk)));
    group.split(if is_apart { &[1] } else { &[] });
    group.restart(1);
    group.run_for(PHASE / 4)?;
    group.split(&[]);
    group.run_for(PHASE)?;
    must_write(group)?;
    check_logs_are_apart(&disk, &group.masters[&2].storage)?;

    group.load.borrow_mut().stranger = None;
    group.load.borrow_mut().no_bootstrap = true;
    group.replace(1, &SimStorage::new())?;
    group.restart(1);
    group.settle().map(drop)
}

/// I21: a master of another history has applied nothing that the group has written.
fn check_logs_are_apart(stranger: &SimStorage, member: &SimStorage) -> Result<(), Violation> {
    let history = |of: &SimStorage| state::cluster_row(of.kv()).ok().flatten().map(|row| row.hash_key);
    if history(stranger).is_none() || history(stranger) == history(member) {
        return Err("I21: a master that had begun a log of its own has followed the group".to_owned());
    }

    match state::nodes(stranger.kv()).map_err(|error| error.to_string())?.len() {
        0 => Ok(()),
        rows => Err(format!("I21: a master of another history has applied {rows} of the group's rows")),
    }
}

/// A copy of a master runs, with the original's address in its settings or with its own. At first it reaches
/// only a master that is cut off from the rest, with which it would be a majority.
fn run_copy(group: &mut Group<'_>, seed: u64) -> Result<(), Violation> {
    let leader = group.settle()?;
    let follower = leader.id % 3 + 1;
    let cut_off = follower % 3 + 1;
    let (id, event) = if seed % 4 < 2 { (leader.id, LEADER_COPIED) } else { (follower, FOLLOWER_COPIED) };
    group.count(event);

    let disk = group.copy(id)?;
    let original = group.masters[&id].config.clone();
    let address = if seed % 2 == 1 { original.address.clone() } else { "copy:7100".to_owned() };
    let config = RaftConfig { address, storage: disk.setting(), ..original };
    group.split(&[cut_off]);
    // The original's seed would give the copy the same random numbers.
    group.start_on("copy", seed ^ (1 << 32), config, &disk, true);
    for other in [leader.id, follower] {
        group.sim.partition("copy", host(other));
    }
    must_write(group)?;
    group.run_for(2 * PHASE)?;

    group.split(&[]);
    for other in [leader.id, follower] {
        group.sim.repair("copy", host(other));
    }
    group.run_for(PHASE)?;
    must_write(group)?;
    group.settle()?;

    group.sim.crash("copy");
    if disk.applied().map_err(|error| error.to_string())? > Some(leader.last_log) {
        return Err(format!("I21: a copy of master {id} has taken part in the log"));
    }
    Ok(())
}

/// A master comes back at another address, and is then needed for a majority.
fn move_master(group: &mut Group<'_>, seed: u64) -> Result<(), Violation> {
    let id = seed % 3 + 1;
    let config = RaftConfig { address: "moved:7100".to_owned(), ..group.masters[&id].config.clone() };
    group.count(MOVED);
    group.stop(id);
    let disk = Arc::clone(&group.masters[&id].storage);
    group.start_on("moved", seed ^ (2 << 32), config, &disk, false);
    must_write(group)?;
    group.settle()?;

    group.stop(id % 3 + 1);
    must_write(group)
}
