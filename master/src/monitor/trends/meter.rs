//! Measures the cluster from what the leader knows anyway: its requests, and the daemons' heartbeats.

use crate::chunks::nodes::millis;
use crate::monitor::Monitor;
use dfs_proto::v1::{Activity, TrendSample};
use parking_lot::Mutex;
use std::time::Duration;

/// The requests since the last measurement. A leaf lock.
#[derive(Default)]
pub struct RequestMeter(Mutex<Activity>);

impl RequestMeter {
    pub fn count(&self, op: &str, activity: Activity) {
        // A lock waits for another program, which says nothing about the cluster.
        let micros = if op == "lock" { 0 } else { activity.micros };
        self.0.lock().add(Activity { micros, ..activity });
    }
}

impl Monitor {
    /// Measures the time since the last call. None: the state cannot be read.
    pub fn measure(&self, elapsed: Duration) -> Option<TrendSample> {
        let requests = std::mem::take(&mut *self.requests.0.lock());
        let nodes = &self.namespace.chunks.nodes;

        let mut sample = TrendSample::default();
        sample.start_ms = self.now_ms();
        sample.measured_ms = millis(elapsed);
        sample.requests = requests.operations;
        sample.request_micros = requests.micros;
        sample.data_bytes = self.master.cluster().ok()?.live_bytes;
        sample.stored_bytes = nodes.space().chunks;

        let bytes = |rate: u64| rate.saturating_mul(millis(elapsed)) / 1000;
        let daemons = nodes.loads().into_iter().filter(|daemon| daemon.state == "up");
        for load in daemons.filter_map(|daemon| daemon.load) {
            sample.read_bytes = sample.read_bytes.saturating_add(bytes(load.read_bytes_per_second));
            sample.written_bytes = sample.written_bytes.saturating_add(bytes(load.written_bytes_per_second));
        }
        Some(sample)
    }
}
