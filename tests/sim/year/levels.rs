//! Daily measurements, and the decision whether they have levelled off.

use crate::checkers::i22;
use crate::mishaps::Outcome;
use crate::seeds::Report;
use dfs_master::state::{Kv, keys};
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// The longest retention is the audit log's 30 days.
pub const WARM_UP_DAYS: usize = 35;
/// A peak may exceed the earlier one by one part in so many, and by its slack.
const TOLERANCE: u64 = 50;
const ROW_SLACK: u64 = 32;
/// One night's chunks with their replicas, because compaction does not keep to the week.
const DISK_SLACK: u64 = 4 << 20;

struct Series {
    by_day: Vec<u64>,
    slack: u64,
}

impl Series {
    /// Of the first and the second half of the days after the warm-up.
    fn peaks(&self) -> [u64; 2] {
        let steady = &self.by_day[WARM_UP_DAYS..];
        let (early, late) = steady.split_at(steady.len() / 2);
        [early, late].map(|days| days.iter().copied().max().unwrap_or(0))
    }

    fn grows(&self) -> bool {
        let [early, late] = self.peaks();
        late > early + early / TOLERANCE + self.slack
    }
}

/// Each table has its own series, so that a large one cannot hide the growth of a small one.
#[derive(Default)]
pub struct Levels(BTreeMap<String, Series>);

impl Levels {
    fn record(&mut self, name: &str, value: u64, slack: u64) {
        self.0.entry(name.to_owned()).or_insert(Series { by_day: Vec::new(), slack }).by_day.push(value);
    }

    /// `stored`: the bytes on the disks, beyond those of the archive.
    pub fn measure(&mut self, kv: &dyn Kv, stored: u64, archived: u64) -> Outcome<()> {
        let mut tables = [0_u64; 256];
        let mut bytes = 0;
        kv.scan(&[], &keys::everything().1, &mut |key, value| {
            tables[usize::from(key[0])] += 1;
            bytes += (key.len() + value.len()) as u64;
            ControlFlow::Continue(())
        })?;

        let rows: u64 = tables.iter().sum();
        let referenced = i22::referenced(kv)?.values().sum::<u64>() - archived;
        tracing::info!(stored, referenced, rows, bytes, "a day has ended");

        self.record("stored bytes", stored, DISK_SLACK);
        self.record("referenced bytes", referenced, 256 << 10);
        self.record("metadata bytes", bytes, 0);
        self.record("metadata rows", rows, 0);
        for (tag, rows) in tables.into_iter().enumerate() {
            self.record(&format!("table {tag:#04x}"), rows, ROW_SLACK);
        }
        Ok(())
    }

    /// Returns the peaks of the totals.
    pub fn check(&self) -> Outcome<Report> {
        let growing = self.0.iter().filter(|(_, series)| series.grows());
        let growing: Vec<_> = growing.map(|(name, series)| (name, &series.by_day)).collect();
        if !growing.is_empty() {
            return Err(format!("these do not level off: {growing:?}").into());
        }

        let mut report = Report::new();
        for (name, series) in self.0.iter().filter(|(name, _)| !name.starts_with("table")) {
            report
                .extend([format!("{name}, early"), format!("{name}, late")].into_iter().zip(series.peaks()));
        }
        Ok(report)
    }
}

#[test]
fn one_leaked_row_a_day_is_growth_and_a_weekly_cycle_is_not() {
    let year = |rows: fn(u64) -> u64| Series { by_day: (0..365).map(rows).collect(), slack: ROW_SLACK };
    assert!(year(|day| 1000 + day).grows());
    assert!(!year(|day| day.min(30) * 100 + day % 7 * 500).grows());
}
