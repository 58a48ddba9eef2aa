//! Which time the servers' clocks show, as a pure decision. Each machine has one vote, and clients have none.

use super::{EARLIEST_MS, TOLERANCE_MS};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// The start of 9999.
const LATEST_MS: u64 = 253_370_764_800_000;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Server {
    address: String,
    /// A chunk daemon's `host` setting. None: it is a master.
    host: Option<String>,
}

impl Server {
    pub fn master(address: &str) -> Self {
        Self { address: address.to_owned(), host: None }
    }

    pub fn daemon(address: &str, host: &str) -> Self {
        Self { address: address.to_owned(), host: Some(host.to_owned()) }
    }

    fn address_without_port(&self) -> &str {
        self.address.rsplit_once(':').map_or(&self.address, |(name, _)| name)
    }
}

/// A server and the time on its wall clock.
#[derive(Clone, Debug)]
pub struct Witness {
    pub server: Server,
    pub time_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Support {
    /// As many machines show another time.
    Disputed,
    /// Nobody disagrees, but all witnesses may share one clock.
    OneMachine,
    /// At least two machines show it, and fewer show any other time.
    Majority,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verdict {
    pub time_ms: u64,
    pub support: Support,
    /// The time is that of this master's machine.
    pub is_own: bool,
}

/// The fewest machines that these servers can be on. A master may share one with a daemon whose address
/// differs, so masters and daemons are not added up.
pub fn count_machines<'s>(servers: impl IntoIterator<Item = &'s Server>) -> usize {
    let mut masters = BTreeSet::new();
    let mut daemon_addresses = BTreeSet::new();
    let mut daemon_hosts = BTreeSet::new();
    for server in servers {
        if let Some(host) = &server.host {
            daemon_addresses.insert(server.address_without_port());
            daemon_hosts.insert(host);
        } else {
            masters.insert(server.address_without_port());
        }
    }
    masters.len().max(daemon_addresses.len().min(daemon_hosts.len()))
}

/// The time of the most machines. A tie goes to the nearest time that is not before `current_ms`. None: no
/// clock is set.
pub fn decide(own: &Witness, others: &[Witness], current_ms: u64) -> Option<Verdict> {
    let mut all: Vec<&Witness> = others.iter().filter(|other| other.server != own.server).collect();
    all.push(own);
    all.retain(|witness| (EARLIEST_MS..LATEST_MS).contains(&witness.time_ms));
    all.sort_by_key(|witness| witness.time_ms);

    let mut candidates = Vec::new();
    for group in all.chunk_by(|earlier, later| later.time_ms - earlier.time_ms <= TOLERANCE_MS) {
        let has_own = group.iter().any(|witness| witness.server == own.server);
        let time_ms = if has_own { own.time_ms } else { group[group.len() / 2].time_ms };
        candidates.push((count_machines(group.iter().map(|witness| &witness.server)), time_ms));
    }
    candidates.sort_by_key(|&(machines, time_ms)| {
        let is_behind = time_ms + TOLERANCE_MS < current_ms;
        (Reverse(machines), is_behind, time_ms.abs_diff(current_ms))
    });

    let &(machines, time_ms) = candidates.first()?;
    let support = match candidates.get(1) {
        Some((rivals, _)) if *rivals == machines => Support::Disputed,
        _ if machines == 1 => Support::OneMachine,
        _ => Support::Majority,
    };
    Some(Verdict { time_ms, support, is_own: time_ms == own.time_ms })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::DAY_MS;

    const TODAY: u64 = 20_000;

    /// The day and its support, for a master on machine a and daemons given as (machine, day).
    fn decided(own_day: u64, daemons: &[(&str, u64)]) -> Option<(u64, Support)> {
        let own = Witness { server: Server::master("10.0.0.1:7100"), time_ms: own_day * DAY_MS };
        let witness = |(port, (host, day)): (usize, &(&str, u64))| Witness {
            server: Server::daemon(&format!("{host}:{port}"), host),
            time_ms: day * DAY_MS,
        };
        let others: Vec<_> = daemons.iter().enumerate().map(witness).collect();
        decide(&own, &others, TODAY * DAY_MS).map(|verdict| (verdict.time_ms / DAY_MS, verdict.support))
    }

    #[test]
    fn two_machines_outvote_one_with_many_servers() {
        for wrong in [TODAY - 60, TODAY, TODAY + 60] {
            let daemons = [("a", wrong), ("a", wrong), ("a", wrong), ("b", TODAY + 1), ("c", TODAY + 1)];
            assert_eq!(decided(wrong, &daemons), Some((TODAY + 1, Support::Majority)));
        }
    }

    #[test]
    fn a_machine_does_not_confirm_itself() {
        assert_eq!(decided(TODAY, &[("a", TODAY), ("a", TODAY)]), Some((TODAY, Support::OneMachine)));
    }

    #[test]
    fn a_tie_goes_to_the_smallest_step_forward() {
        for wrong in [TODAY - 1, TODAY + 60] {
            assert_eq!(decided(wrong, &[("b", TODAY + 5)]), Some((TODAY + 5, Support::Disputed)));
            assert_eq!(decided(TODAY, &[("b", wrong)]), Some((TODAY, Support::Disputed)));
        }
    }

    #[test]
    fn a_clock_that_was_never_set_has_no_vote() {
        assert_eq!(decided(0, &[("b", 0), ("c", u64::MAX / DAY_MS)]), None);
        assert_eq!(decided(0, &[("b", TODAY)]), Some((TODAY, Support::OneMachine)));
    }
}
