//! A follower that lacks megabytes catches up at 5 Mbit/s, by the log or by a snapshot, also with a round
//! trip of two heartbeats. It must receive little twice, and must not unseat the leader.

use crate::bandwidth::SLOW;
use crate::group::{Group, host};
use crate::seeds::Report;
use crate::storage::SimStorage;
use crate::workload::Violation;
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use std::time::Duration;

const BY_LOG: &str = "caught up by the log";
const BY_SNAPSHOT: &str = "caught up by a snapshot";
const FAR: &str = "the round trip was longer than a heartbeat";
const EMPTY: &str = "the slow follower had an empty disk";
const NEW_LEADER: &str = "the leader had to search the slow follower's log";
/// What the seeds together must have done.
pub const MUST: [&str; 5] = [BY_LOG, BY_SNAPSHOT, FAR, EMPTY, NEW_LEADER];

const ROW_BYTES: usize = 40_000;
/// One entry that takes longer than an election time-out.
const LARGE_ROW_BYTES: usize = 1_500_000;
const ONE_WAY: Duration = Duration::from_millis(100);
const FILL_TIME: Duration = Duration::from_secs(30);

fn write_rows(group: &mut Group<'_>, sizes: impl IntoIterator<Item = usize>) -> Result<(), Violation> {
    group.load.borrow_mut().queued.extend(sizes);
    let written = group.run_until(FILL_TIME, |group| group.load.borrow().queued.is_empty())?;
    if written { Ok(()) } else { Err("the rows were not written".to_owned()) }
}

/// Runs one seed. Its low bits choose the variant.
pub fn run(seed: u64) -> Result<Report, Violation> {
    let [by_snapshot, far, empty] = [2, 1, 4].map(|bit| seed & bit != 0);
    let mut random = SmallRng::seed_from_u64(seed);
    let mut group = Group::start(seed, 3, 0, 100_000)?;
    let kept = random.random_range(20..60);
    write_rows(&mut group, vec![ROW_BYTES; kept])?;
    let first = group.settle()?;
    let slow = first.id % 3 + 1;
    group.stop(slow);
    let missed = random.random_range(60..100);
    write_rows(&mut group, [LARGE_ROW_BYTES].into_iter().chain(vec![ROW_BYTES; missed]))?;
    if by_snapshot {
        // The log is purged up to the older of two.
        group.snapshot()?;
        write_rows(&mut group, [0])?;
        group.snapshot()?;
    }
    if empty {
        group.count(EMPTY);
        group.replace(slow, &SimStorage::new())?;
    }
    if seed.is_multiple_of(3) {
        group.count(NEW_LEADER);
        group.stop(first.id);
        group.run_for(Duration::from_secs(3))?;
        group.restart(first.id);
    }
    write_rows(&mut group, [0])?;
    let leader = group.leader().ok_or("no master leads")?;
    if by_snapshot != (leader.purged > first.last_log) {
        return Err(format!("the log is not purged as the scenario needs it: {leader:?}"));
    }
    group.count(if by_snapshot { BY_SNAPSHOT } else { BY_LOG });
    if far {
        group.count(FAR);
        (1..=3)
            .filter(|id| *id != slow)
            .for_each(|id| group.sim.set_link_latency(host(id), host(slow), ONE_WAY));
    }

    let rows = missed + if by_snapshot || empty { kept } else { 0 };
    let needed = (LARGE_ROW_BYTES + rows * ROW_BYTES) as u64;
    let downlink = group.masters[&slow].downlink.clone();
    downlink.limit(Some(SLOW));
    group.load.borrow_mut().no_reads = true;
    let before = downlink.received();
    group.restart(slow);
    let bound = Duration::from_secs(10 + 2 * needed / SLOW);
    let has_all = |group: &Group<'_>| {
        let storage = &group.masters[&slow].storage;
        storage.is_member() && storage.applied().is_ok_and(|applied| applied >= Some(leader.last_log))
    };
    let caught_up = group.run_until(bound, has_all)?;
    let received = downlink.received() - before;
    let term = group.load.borrow().highest_term();
    if term != leader.term {
        return Err(format!("slow link: the follower started elections: term {} became {term}", leader.term));
    }
    if !caught_up || received > needed + needed / 10 {
        return Err(format!(
            "slow link: the follower received {received} bytes for {needed}; caught up within {bound:?}: {caught_up}"
        ));
    }
    group.settle()?;
    let mut report = group.report();
    report.extend([("bytes needed".to_owned(), needed), ("bytes received".to_owned(), received)]);
    Ok(report)
}
