//! The series for the charts.

use crate::console::messages::{Form, Json, Reply};
use crate::console::request::request;
use crate::console::user::User;
use dfs_client::v1;
use dfs_proto::monitor::trends::{DAY, RECENT, Resolution};
use schemars::JsonSchema;
use serde::Serialize;

request! {
    pub struct TrendsRequest {
        /// The last 24 hours in place of the last 10 minutes.
        day: bool,
    }
}

/// Times are in milliseconds.
#[derive(Serialize, JsonSchema)]
pub struct Trends {
    from: u64,
    to: u64,
    step: u64,
    /// The oldest first. A step in which nothing was measured has none.
    points: Vec<TrendPoint>,
}

impl Trends {
    fn new(samples: &[v1::TrendSample], resolution: Resolution, now_ms: u64) -> Self {
        let from = now_ms.saturating_sub(resolution.span_ms);
        let shown = samples.iter().filter(|sample| (from..=now_ms).contains(&sample.start_ms));
        Self { from, to: now_ms, step: resolution.step_ms, points: shown.map(TrendPoint::from).collect() }
    }
}

#[derive(Serialize, JsonSchema)]
struct TrendPoint {
    /// When its step began.
    time: u64,
    /// Bytes per second from all chunk daemons.
    read: u64,
    /// Bytes per second that clients wrote, with all replicas.
    written: u64,
    /// Metadata requests per second.
    requests: f64,
    /// Their mean time in microseconds, if there were any.
    latency: Option<u64>,
    /// Bytes of files, snapshots and the trash, without redundancy.
    data: u64,
    /// Bytes on the chunk daemons' disks.
    stored: u64,
}

impl From<&v1::TrendSample> for TrendPoint {
    fn from(sample: &v1::TrendSample) -> Self {
        let measured_ms = sample.measured_ms.max(1);
        let rate = |bytes: u64| bytes.saturating_mul(1000) / measured_ms;
        Self {
            time: sample.start_ms,
            read: rate(sample.read_bytes),
            written: rate(sample.written_bytes),
            requests: sample.requests as f64 * 1000.0 / measured_ms as f64,
            latency: sample.request_micros.checked_div(sample.requests),
            data: sample.data_bytes,
            stored: sample.stored_bytes,
        }
    }
}

pub async fn list(user: User, Form(request): Form<TrendsRequest>) -> Reply<Trends> {
    let resolution = if request.day { DAY } else { RECENT };
    let since_ms = user.fs.now().millis().saturating_sub(resolution.span_ms);
    let reply = user.admin()?.ask(v1::TrendsRequest { since_ms }).await?;

    let samples = if request.day { &reply.day } else { &reply.recent };
    Ok(Json(Trends::new(samples, resolution, reply.now_ms)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_cover_the_measured_time_within_the_span() {
        let samples = [0, 500_000, 800_000].map(|start_ms| {
            let mut sample = v1::TrendSample::default();
            sample.start_ms = start_ms;
            sample.measured_ms = 2000;
            sample.read_bytes = 10;
            sample
        });

        let points = Trends::new(&samples, RECENT, 700_000).points;
        assert!(matches!(points[..], [TrendPoint { time: 500_000, read: 5, latency: None, .. }]));
    }
}
