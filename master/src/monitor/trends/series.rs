//! The samples that one master knows. No I/O.

use dfs_proto::monitor::trends::{DAY, RECENT, Resolution};
use dfs_proto::v1::{TrendSample, TrendsReply};
use std::collections::BTreeMap;

struct Series {
    resolution: Resolution,
    by_start: BTreeMap<u64, TrendSample>,
}

impl Series {
    const fn new(resolution: Resolution) -> Self {
        Self { resolution, by_start: BTreeMap::new() }
    }

    fn record(&mut self, measured: &TrendSample) {
        let start_ms = measured.start_ms - measured.start_ms % self.resolution.step_ms;
        let sample = self.by_start.entry(start_ms).or_default();
        sample.start_ms = start_ms;
        sample.extend(measured);
        self.trim(start_ms);
    }

    /// Of two samples of one step, the more complete one wins. A sum would count copies twice.
    fn merge(&mut self, samples: Vec<TrendSample>, now_ms: u64) {
        for sample in samples {
            let own = self.by_start.entry(sample.start_ms).or_insert(sample);
            if sample.measured_ms > own.measured_ms {
                *own = sample;
            }
        }
        self.trim(now_ms);
    }

    /// Goes by number and not by age, so that a clock that is wrong for a moment does not wipe the series.
    fn trim(&mut self, now_ms: u64) {
        let Resolution { step_ms, span_ms, .. } = self.resolution;
        while self.by_start.len() as u64 > span_ms / step_ms + 1 {
            let ends = self.by_start.keys().take(1).chain(self.by_start.keys().next_back());
            let Some(&farthest) = ends.max_by_key(|start_ms| start_ms.abs_diff(now_ms)) else { return };
            self.by_start.remove(&farthest);
        }
    }

    fn since(&self, time_ms: u64) -> Vec<TrendSample> {
        let start_ms = time_ms - time_ms % self.resolution.step_ms;
        self.by_start.range(start_ms..).map(|(_, sample)| *sample).collect()
    }
}

pub struct Trends {
    recent: Series,
    day: Series,
}

impl Default for Trends {
    fn default() -> Self {
        Self { recent: Series::new(RECENT), day: Series::new(DAY) }
    }
}

impl Trends {
    pub fn record(&mut self, measured: &TrendSample) {
        self.recent.record(measured);
        self.day.record(measured);
    }

    /// Adds what another master or an earlier process knew.
    pub fn merge(&mut self, other: TrendsReply, now_ms: u64) {
        self.recent.merge(other.recent, now_ms);
        self.day.merge(other.day, now_ms);
    }

    pub fn since(&self, time_ms: u64) -> TrendsReply {
        let mut reply = TrendsReply::default();
        reply.recent = self.recent.since(time_ms);
        reply.day = self.day.since(time_ms);
        reply
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn measured_at(seconds: impl IntoIterator<Item = u64>) -> Trends {
        let mut trends = Trends::default();
        for second in seconds {
            let mut sample = TrendSample::default();
            sample.start_ms = second * 1000;
            sample.measured_ms = 1000;
            sample.requests = 1;
            trends.record(&sample);
        }
        trends
    }

    fn requests(samples: &[TrendSample]) -> Vec<(u64, u64)> {
        samples.iter().map(|sample| (sample.start_ms / 1000, sample.requests)).collect()
    }

    #[test]
    fn measurements_add_up_and_an_outage_has_no_sample() {
        let trends = measured_at([1, 2, 6, 181]);
        assert_eq!(requests(&trends.since(0).recent), [(0, 2), (5, 1), (180, 1)]);
        assert_eq!(requests(&trends.since(59_000).day), [(0, 3), (180, 1)]);
        assert_eq!(requests(&trends.since(60_000).day), [(180, 1)]);
    }

    #[test]
    fn copies_count_once() {
        let mut trends = measured_at([1, 61, 62]);
        for _ in 0..2 {
            trends.merge(measured_at([1, 2, 61, 121]).since(0), 0);
        }
        assert_eq!(requests(&trends.since(0).day), [(0, 2), (60, 2), (120, 1)]);
    }

    #[test]
    fn a_day_is_kept_whatever_the_clock_did() {
        let minutes = (0..2000).chain([9_000_000, 2000]);
        let day = measured_at(minutes.map(|minute| minute * 60)).since(0).day;
        assert_eq!(requests(&day), Vec::from_iter((560..=2000).map(|minute| (minute * 60, 1))));
    }
}
