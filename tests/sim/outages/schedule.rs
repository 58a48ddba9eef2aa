//! The faults of one seed and their times. They are known in advance, so that the programs can be busy when
//! a fault begins or ends, and nearly idle in between.

use super::CLIENTS;
use crate::vm::Pause;
use crate::world;
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use std::ops::Range;
use std::time::Duration;

/// The programs have opened their files by then.
const FIRST_FAULT: Duration = Duration::from_secs(8);
/// The programs are busy for this long before and after a fault begins or ends.
const BUSY: Duration = Duration::from_millis(1_200);
const OUTAGES_PER_SEED: u64 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A client reaches no other machine.
    Cut(usize),
    CutFromMasters(usize),
    CutFromDaemons(usize),
    PauseClient(usize, Pause),
    /// Two of the three chunk daemons do not respond.
    DaemonsAway,
    KillMasters,
    KillLeader,
    PauseLeader(Pause),
    /// The leader reaches no other master, and one client reaches only that leader.
    IsolateLeaderWith(usize),
}

impl Fault {
    /// The faults that take turns in [`Schedule::outages`].
    pub const fn outages(client: usize) -> [Self; 8] {
        [
            Self::Cut(client),
            Self::DaemonsAway,
            Self::PauseClient(client, Pause::ClockStops),
            Self::CutFromDaemons(client),
            Self::KillMasters,
            Self::CutFromMasters(client),
            Self::PauseLeader(Pause::ClockStops),
            Self::PauseClient(client, Pause::ClockRuns),
        ]
    }

    pub const fn name(self) -> &'static str {
        match self {
            Self::Cut(_) => "cut of a client",
            Self::CutFromMasters(_) => "cut from the masters",
            Self::CutFromDaemons(_) => "cut from the daemons",
            Self::PauseClient(_, Pause::ClockRuns) => "pause of a client",
            Self::PauseClient(_, Pause::ClockStops) => "pause of a client and its clock",
            Self::DaemonsAway => "outage of two daemons",
            Self::KillMasters => "outage of all masters",
            Self::KillLeader => "crash of the leader",
            Self::PauseLeader(Pause::ClockRuns) => "pause of the leader",
            Self::PauseLeader(Pause::ClockStops) => "pause of the leader and its clock",
            Self::IsolateLeaderWith(_) => "isolation of the leader with a client",
        }
    }

    /// The client whose keep-alives do not reach a majority of the masters.
    fn silenced(self) -> Option<usize> {
        match self {
            Self::Cut(client)
            | Self::CutFromMasters(client)
            | Self::PauseClient(client, _)
            | Self::IsolateLeaderWith(client) => Some(client),
            _ => None,
        }
    }

    fn prevents_storing(self, client: usize) -> bool {
        self.silenced() == Some(client)
            || [Self::CutFromDaemons(client), Self::DaemonsAway, Self::KillMasters].contains(&self)
    }
}

pub struct Schedule {
    pub tick: Duration,
    pub session_ttl: Duration,
    pub faults: Vec<(Fault, Range<Duration>)>,
}

/// A random time in a range of milliseconds. It is a multiple of every schedule's tick.
fn draw(random: &mut SmallRng, millis: Range<u64>) -> Duration {
    Duration::from_millis(random.random_range(millis) / 10 * 10)
}

/// Shorter than a session, about as long, longer, or longer than a soft client waits.
fn outage_length(random: &mut SmallRng) -> Duration {
    let millis = match random.random_range(0..8) {
        0 => 1_000..18_000,
        1 => 18_000..25_000,
        2..6 => 25_000..50_000,
        _ => 62_000..120_001,
    };
    draw(random, millis)
}

impl Schedule {
    /// Outages of 1 to 120 s. Some overlap with an election or with the cut of a second client, and some are
    /// followed by a cut while the client recovers.
    pub fn outages(seed: u64) -> Self {
        let random = &mut SmallRng::seed_from_u64(seed);
        let mut faults = Vec::new();
        let mut start = FIRST_FAULT;
        for round in 0..OUTAGES_PER_SEED {
            let client = random.random_range(0..CLIENTS);
            let kinds = Fault::outages(client);
            // Any eight seeds in a row have every kind.
            let turn = if round == 0 { seed } else { random.random() };
            let fault = kinds[usize::try_from(turn).expect("64 bits") % kinds.len()];
            let mut end = start + outage_length(random);
            faults.push((fault, start..end));

            let has_all_masters = !matches!(fault, Fault::KillMasters | Fault::PauseLeader(_));
            if has_all_masters && random.random_bool(0.4) {
                let at = end.min(start + draw(random, 0..40_000));
                faults.push((Fault::KillLeader, at..at + Duration::from_secs(2)));
            }

            if fault.silenced().is_some() && random.random_bool(0.4) {
                let (victim, at) = if random.random() {
                    (client, end + draw(random, 10..1_500))
                } else {
                    ((client + 1) % CLIENTS, end.min(start + draw(random, 0..30_000)))
                };
                let until = at + draw(random, 15_000..35_000);
                faults.push((Fault::Cut(victim), at..until));
                end = end.max(until);
            }
            start = end + draw(random, 4_000..10_000);
        }

        Self { tick: Duration::from_millis(10), session_ttl: world::SESSION_TTL, faults }
    }

    /// A leader is paused and deposed. When it resumes, it hears from a client before it hears from the
    /// other masters. The tick is short enough for a round of heartbeats to fit into the leader lease.
    pub fn paused_leaders(seed: u64) -> Self {
        let random = &mut SmallRng::seed_from_u64(seed);
        let client = random.random_range(0..CLIENTS);
        let outlasts_session = random.random_bool(0.75);
        let end = FIRST_FAULT + draw(random, if outlasts_session { 12_000..18_000 } else { 1_000..8_000 });
        let pause = if seed.is_multiple_of(3) { Pause::ClockRuns } else { Pause::ClockStops };

        let mut faults = vec![
            (Fault::IsolateLeaderWith(client), FIRST_FAULT..end + draw(random, 100..2_000)),
            (Fault::PauseLeader(pause), FIRST_FAULT..end),
        ];
        let shares_hypervisor = seed % 3 == 2;
        if shares_hypervisor {
            faults.push((Fault::PauseClient(client, pause), FIRST_FAULT..end));
        }
        Self { tick: Duration::from_millis(1), session_ttl: Duration::from_secs(8), faults }
    }

    /// When the programs stop.
    pub fn end(&self) -> Duration {
        self.faults.iter().map(|(_, time)| time.end).max().unwrap_or_default() + 3 * BUSY
    }

    /// How long the programs may idle from now on.
    pub fn idle_time(&self, now: Duration) -> Duration {
        let changes = self.faults.iter().flat_map(|(_, time)| [time.start, time.end]);
        changes.filter(|at| now < *at + BUSY).min().unwrap_or_default().saturating_sub(now + BUSY)
    }

    pub fn may_lose_session(&self, client: usize) -> bool {
        self.faults.iter().any(|(fault, _)| fault.silenced() == Some(client))
    }

    /// Whether one fault kept a client from storing data for the whole of this time.
    pub fn prevents_storing(&self, client: usize, time: &Range<Duration>) -> bool {
        let covers = |outage: &Range<Duration>| outage.start < time.start && time.end < outage.end;
        self.faults.iter().any(|(fault, outage)| fault.prevents_storing(client) && covers(outage))
    }

    /// Whether a call at this time can have been answered under a leader lease that outlived its term.
    pub fn meets_stale_leader(&self, call: &Range<Duration>) -> bool {
        const LEADER_LEASE: Duration = Duration::from_millis(10);
        let mut pauses =
            self.faults.iter().filter(|(fault, _)| *fault == Fault::PauseLeader(Pause::ClockStops));
        pauses.any(|(_, pause)| call.start < pause.end + LEADER_LEASE && pause.end <= call.end)
    }
}
