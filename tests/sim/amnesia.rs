//! Masters that forget: empty disks and older copies of a data directory, in groups of three to six, with a
//! former leader that is ready to form a majority with them.

use crate::bandwidth;
use crate::group::{Change, Group};
use crate::seeds::Report;
use crate::storage::SimStorage;
use crate::workload::Violation;
use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::SliceRandom};
use std::time::Duration;

const WIPED: &str = "a master was wiped beside a former leader";
const TWO_WIPED: &str = "two of five masters were wiped";
const RESTARTED: &str = "the former leader was restarted";
const CHANGING: &str = "a master was wiped around a membership change";
const GREW: &str = "the group grew";
const SHRANK: &str = "the group shrank";
const LEADER_WIPED: &str = "a leader was wiped";
const IDLE_WIPED: &str = "a follower of an idle leader was wiped";
const FOLLOWER_BACK: &str = "a follower went back in time";
const FOUNDING_BACK: &str = "a follower went back to the founding of the cluster";
const LEADER_BACK: &str = "a leader went back in time";
/// What the seeds together must have done.
pub const MUST_WIPE: [&str; 8] =
    [WIPED, TWO_WIPED, RESTARTED, CHANGING, GREW, SHRANK, LEADER_WIPED, IDLE_WIPED];
pub const MUST_ROLL_BACK: [&str; 3] = [FOLLOWER_BACK, FOUNDING_BACK, LEADER_BACK];

/// Long enough for an election, and for a former leader to use a majority if it has one.
const PHASE: Duration = Duration::from_secs(6);
/// Enough for a starting master's query to be answered, but not for it to catch up over a slow link.
const CONTACT: Duration = Duration::from_millis(100);

struct Run<'a> {
    group: Group<'a>,
    random: SmallRng,
}

/// The masters at the start of a round.
struct Sides {
    /// The leader first; the largest set that is no majority of an odd group.
    minority: Vec<u64>,
    majority: Vec<u64>,
}

/// One seed with empty disks.
pub fn wipes(seed: u64) -> Result<Report, Violation> {
    let size = if seed % 2 == 1 { 3 } else { 5 };
    let mut run = Run::start(seed, size)?;
    run.wipe_beside_former_leader(None)?;

    let grows = size == 3 || seed.is_multiple_of(4);
    let change =
        if grows { Change::Add(size + 1) } else { Change::Remove(run.random.random_range(1..=size)) };
    run.wipe_beside_former_leader(Some(change))?;
    run.wipe_beside_former_leader(None)?;
    run.wipe_one()?;

    let members = run.group.settle()?.members.len() as u64;
    if members != size {
        run.group.count(if members > size { GREW } else { SHRANK });
    }
    Ok(run.group.report())
}

/// One seed with older copies.
pub fn rollbacks(seed: u64) -> Result<Report, Violation> {
    let mut run = Run::start(seed, if seed % 2 == 1 { 3 } else { 5 })?;
    run.roll_back_follower(seed % 4 >= 2)?;
    run.roll_back_leader()?;
    run.restart_leader_beside_stopped_master()?;
    run.group.settle()?;
    Ok(run.group.report())
}

impl Run<'_> {
    fn start(seed: u64, size: u64) -> Result<Self, Violation> {
        // With few entries between snapshots a wiped master is sent one, else the whole log.
        let snapshot_every = if seed % 4 < 2 { 40 } else { 100_000 };
        Ok(Self {
            group: Group::start(seed, size, 1, snapshot_every)?,
            random: SmallRng::seed_from_u64(seed),
        })
    }

    fn sides(&mut self) -> Result<Sides, Violation> {
        let leader = self.group.settle()?;
        let mut minority: Vec<u64> = leader.members.iter().map(|member| member.id).collect();
        minority.shuffle(&mut self.random);
        minority.sort_by_key(|id| *id != leader.id);
        let majority = minority.split_off((minority.len() - 1) / 2);
        Ok(Sides { minority, majority })
    }

    fn must_write(&mut self, rows: usize) -> Result<(), Violation> {
        let written = self.group.write(rows, 3 * PHASE)?;
        if written { Ok(()) } else { Err("a majority of intact masters acknowledges nothing".to_owned()) }
    }

    /// The leader is cut off and the others go on. Then some of those lose their disks and come back on the
    /// former leader's side.
    fn wipe_beside_former_leader(&mut self, change: Option<Change>) -> Result<(), Violation> {
        let Sides { mut minority, majority } = self.sides()?;
        self.must_write(5)?;
        if change.is_some() {
            self.group.count(CHANGING);
            self.group.load.borrow_mut().change = change;
            // A removal takes some 30 ms, an addition some 300.
            let most = if matches!(change, Some(Change::Add(_))) { 500 } else { 80 };
            self.group.run_for(Duration::from_millis(self.random.random_range(0..most)))?;
        }

        self.group.split(&minority);
        let restarted = self.random.random_bool(0.5);
        if restarted {
            self.group.count(RESTARTED);
            self.group.stop(minority[0]);
        }
        if change.is_some() {
            // The new membership may have no majority on this side.
            self.group.write(10, PHASE)?;
        } else {
            self.must_write(10)?;
        }

        let two = change.is_none() && minority.len() == 2 && self.random.random_bool(0.5);
        let wiped = &majority[..if two { 2 } else { 1 }];
        self.group.count(if two { TWO_WIPED } else { WIPED });
        for id in wiped {
            self.group.replace(*id, &SimStorage::new())?;
            minority.push(*id);
        }

        self.group.split(&minority);
        wiped.iter().chain(restarted.then_some(&minority[0])).for_each(|id| self.group.restart(*id));
        self.group.run_for(PHASE)?;
        self.group.split(&[]);
        Ok(())
    }

    /// Any one master loses its disk while nothing is written.
    fn wipe_one(&mut self) -> Result<(), Violation> {
        let Sides { minority, majority } = self.sides()?;
        let (id, event) = if self.random.random_bool(0.5) {
            (minority[0], LEADER_WIPED)
        } else {
            (majority[0], IDLE_WIPED)
        };
        self.group.count(event);
        self.group.replace(id, &SimStorage::new())?;
        self.group.restart(id);
        Ok(())
    }

    /// As with a wiped master, but it comes back on an older copy and briefly reaches the masters that know
    /// better.
    fn roll_back_follower(&mut self, to_founding: bool) -> Result<(), Violation> {
        let Sides { mut minority, majority } = self.sides()?;
        let copies = majority.iter().map(|id| self.group.copy(*id)).collect::<Result<Vec<_>, _>>()?;
        self.group.load.borrow_mut().row_bytes = 20_000;
        self.group.split(&minority);
        self.must_write(20)?;
        self.group.load.borrow_mut().row_bytes = 0;

        let leader = self.group.leader().map(|leader| leader.id);
        let mut followers = majority.iter().copied().zip(copies).filter(|(id, _)| Some(*id) != leader);
        let (id, copy) = followers.next().expect("a majority has two masters");
        let founding = self.group.founding.remove(&id).filter(|_| to_founding);
        self.group.count(if founding.is_some() { FOUNDING_BACK } else { FOLLOWER_BACK });
        self.group.replace(id, &founding.unwrap_or(copy))?;
        self.group.masters[&id].downlink.limit(Some(bandwidth::SLOW));
        self.group.restart(id);
        self.group.run_for(CONTACT)?;
        minority.push(id);
        self.group.split(&minority);
        self.group.masters[&id].downlink.limit(None);
        self.group.run_for(PHASE)?;
        self.group.split(&[]);
        Ok(())
    }

    /// The leader comes back at once on a copy from earlier in its term.
    fn roll_back_leader(&mut self) -> Result<(), Violation> {
        let id = self.sides()?.minority[0];
        let copy = self.group.copy(id)?;
        self.must_write(10)?;
        self.group.count(LEADER_BACK);
        self.group.replace(id, &copy)?;
        self.group.restart(id);
        self.must_write(20)
    }

    /// The stopped master may hold entries that a restarted leader has forgotten, so the leader must not
    /// write in its old term.
    fn restart_leader_beside_stopped_master(&mut self) -> Result<(), Violation> {
        let Sides { minority, majority } = self.sides()?;
        let term = self.group.load.borrow().highest_term();
        self.group.stop(majority[0]);
        self.group.stop(minority[0]);
        self.group.restart(minority[0]);
        self.must_write(5)?;
        if self.group.load.borrow().highest_term() == term {
            return Err(format!(
                "I11: the leader resumed term {term} before every voter had checked its directory"
            ));
        }
        self.group.restart(majority[0]);
        Ok(())
    }
}
