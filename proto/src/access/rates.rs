//! Rate limits: their bounds, the requests that count as operations, and the schedule that spaces out their use.

use crate::v1::{self, ChangeLimitRequest, Rates, Resource, hold, mutation, query, request};
use std::time::Duration;

/// The most limits of a cluster. Each client is sent those of all users.
pub const LIMITS_MAX: usize = 1024;
/// The lowest bandwidth. Below it, one call of a program would wait for minutes.
pub const BANDWIDTH_MIN: u64 = 64 << 10;
/// A client takes this many parts of a rate in a second.
pub const PARTS_PER_SECOND: u64 = 10;

impl Resource {
    pub const ALL: [Self; 3] = [Self::Read, Self::Write, Self::Ops];
}

impl Rates {
    /// None: there is no limit.
    #[must_use]
    pub fn of(&self, resource: Resource) -> Option<u64> {
        let rate = match resource {
            Resource::Read => self.read,
            Resource::Write => self.write,
            Resource::Ops => self.ops,
        };
        (rate > 0).then_some(rate)
    }
}

impl ChangeLimitRequest {
    /// What its signature covers, and the audit log shows.
    #[must_use]
    pub fn purpose(&self) -> String {
        let mut text = match self.uid {
            Some(uid) => format!("limit user {uid}"),
            None => format!("limit identity {}", self.identity),
        };
        for (name, rate) in [("read", self.read), ("write", self.write), ("ops", self.ops)] {
            text.extend(rate.map(|rate| format!(" {name}={rate}")));
        }
        text
    }
}

impl mutation::Op {
    /// Whether a limit on operations counts it. Storing accepted data never counts.
    #[must_use]
    pub fn is_limited(&self) -> bool {
        !matches!(self, Self::Commit(_) | Self::AllocChunks(_) | Self::Touch(_) | Self::ReserveInos(_))
            && !self.keeps_version()
    }
}

impl request::Op {
    /// The same for any request. Nor do those count that find data, or give something up.
    #[must_use]
    pub fn is_limited(&self) -> bool {
        match self {
            Self::Mutation(v1::Mutation { op }) => op.as_ref().is_some_and(mutation::Op::is_limited),
            Self::Query(v1::Query { op }) => {
                !matches!(op, Some(query::Op::GetSlices(_) | query::Op::GetChunks(_) | query::Op::StatFs(_)))
            }
            Self::Hold(v1::Hold { op }) => matches!(op, Some(hold::Op::Open(_))),
        }
    }
}

/// Spaces out the use of a rate (the generic cell rate algorithm). It holds the time up to which that is used.
#[derive(Clone, Copy, Debug, Default)]
pub struct Schedule(Duration);

impl Schedule {
    /// How long `amount` must wait for what was taken before. Up to `burst` of unused time is made up for.
    pub fn take(&mut self, amount: u64, rate: u64, burst: Duration, now: Duration) -> Duration {
        let start = self.0.max(now.saturating_sub(burst));
        let takes = Duration::try_from_secs_f64(amount as f64 / rate as f64).unwrap_or(Duration::MAX);
        self.0 = start.saturating_add(takes);
        start.saturating_sub(now)
    }

    /// Forgives what is used beyond a time.
    pub fn limit_to(&mut self, time: Duration) {
        self.0 = self.0.min(time);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schedule_makes_up_only_for_a_short_pause() {
        let mut schedule = Schedule::default();
        let mut wait =
            |now| schedule.take(10, 10, Duration::from_secs(2), Duration::from_secs(now)).as_secs();
        assert_eq!([100; 5].map(&mut wait), [0, 0, 0, 1, 2]);
        assert_eq!([103, 104, 900, 900, 900, 900].map(wait), [0, 0, 0, 0, 0, 1]);
    }
}
