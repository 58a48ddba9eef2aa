//! The gateway's own metrics. The telemetry library counts requests and their latency.

use crate::Gateway;
use dfs_telemetry::{Counter, Scrape, Source};

#[derive(Default)]
pub struct Metrics {
    /// By the first digit of the status, from 2.
    responses: [Counter; 4],
    pub received_bytes: Counter,
    pub sent_bytes: Counter,
    pub refused_connections: Counter,
    pub failed_authentications: Counter,
    pub expired_objects: Counter,
    pub failed_expiries: Counter,
    pub failed_locks: Counter,
}

impl Metrics {
    pub fn count_response(&self, status: hyper::StatusCode) {
        let class = usize::from(status.as_u16() / 100).clamp(2, 5);
        self.responses[class - 2].add(1);
    }
}

impl Source for Gateway {
    fn scrape(&self, scrape: &mut Scrape) {
        let metrics = &self.metrics;
        let responses: Vec<_> = ["2xx", "3xx", "4xx", "5xx"]
            .into_iter()
            .zip(metrics.responses.iter().map(Counter::get))
            .collect();
        scrape.counters("gateway_responses", "HTTP responses", "status", &responses);
        scrape.counter("gateway_received_bytes", "The bodies of requests", metrics.received_bytes.get());
        scrape.counter("gateway_sent_bytes", "The bodies of responses", metrics.sent_bytes.get());
        scrape.counter(
            "gateway_refused_connections",
            "Connections beyond a limit",
            metrics.refused_connections.get(),
        );
        scrape.counter(
            "gateway_failed_authentications",
            "Requests with a wrong key, signature or link",
            metrics.failed_authentications.get(),
        );
        scrape.counter(
            "gateway_expired_objects",
            "Objects and versions that lifecycle rules have deleted",
            metrics.expired_objects.get(),
        );
        scrape.counter(
            "gateway_failed_expiries",
            "Keys to which a lifecycle rule could not be applied",
            metrics.failed_expiries.get(),
        );
        scrape.counter(
            "gateway_failed_locks",
            "Files from mounts that could not get their default retention",
            metrics.failed_locks.get(),
        );
        scrape.gauge("gateway_identities", "Identities that were used recently", self.tenants.count());
    }

    fn ready(&self) -> Result<(), &'static str> {
        self.tenants.reaches_leader().then_some(()).ok_or("no leader accepts the gateway")
    }
}
