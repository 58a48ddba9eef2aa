//! Prometheus metrics: counters, and the exposition that is built for each scrape.

use dfs_env::Env;
use dfs_transport::tls::MutualTls;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::{counter, gauge};
use prometheus_client::registry::{Metric, Registry};
use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A count that only grows.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    #[must_use]
    pub const fn new() -> Self {
        Self(AtomicU64::new(0))
    }

    pub fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The hits and misses of a cache.
#[derive(Debug, Default)]
pub struct Lookups([Counter; 2]);

impl Lookups {
    #[must_use]
    pub const fn new() -> Self {
        Self([Counter::new(), Counter::new()])
    }

    pub fn count(&self, is_hit: bool) {
        self.0[usize::from(is_hit)].add(1);
    }
}

/// The value of a gauge.
pub trait Value {
    fn to_f64(self) -> f64;
}

macro_rules! values {
    ($($type:ty => $convert:expr),*) => {
        $(impl Value for $type {
            fn to_f64(self) -> f64 {
                $convert(self)
            }
        })*
    };
}
values!(f64 => f64::from, bool => f64::from, u64 => |value| value as f64, usize => |value| value as f64);

type Label = [(&'static str, String); 1];

/// One scrape. Names get the prefix `dfs_`, and those of counters the suffix `_total`. A label must never
/// hold a user's text.
pub struct Scrape(Registry);

impl Scrape {
    pub(crate) fn new() -> Self {
        Self(Registry::with_prefix("dfs"))
    }

    pub(crate) fn add(&mut self, name: &str, help: &str, metric: impl Metric) {
        self.0.register(name, help, metric);
    }

    pub fn gauge(&mut self, name: &str, help: &str, value: impl Value) {
        self.add(name, help, gauge::ConstGauge::new(value.to_f64()));
    }

    pub fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.add(name, help, counter::ConstCounter::new(value));
    }

    /// A gauge for each value of a label.
    pub fn gauges(
        &mut self,
        name: &str,
        help: &str,
        label: &'static str,
        values: impl IntoIterator<Item = (impl Display, impl Value)>,
    ) {
        let family = Family::<Label, gauge::Gauge<f64, AtomicU64>>::default();
        for (key, value) in values {
            family.get_or_create(&[(label, key.to_string())]).set(value.to_f64());
        }
        self.add(name, help, family);
    }

    /// A counter for each value of a label.
    pub fn counters(&mut self, name: &str, help: &str, label: &'static str, values: &[(&str, u64)]) {
        let family = Family::<Label, counter::Counter>::default();
        for (key, value) in values {
            family.get_or_create(&[(label, (*key).to_owned())]).inc_by(*value);
        }
        self.add(name, help, family);
    }

    pub fn lookups(&mut self, name: &str, help: &str, Lookups([misses, hits]): &Lookups) {
        self.counters(name, help, "result", &[("hit", hits.get()), ("miss", misses.get())]);
    }

    /// A counter of seconds for each value of a label.
    pub fn times(&mut self, name: &str, help: &str, label: &'static str, times: &[(&str, Duration)]) {
        let family = Family::<Label, counter::Counter<f64>>::default();
        for (key, time) in times {
            family.get_or_create(&[(label, (*key).to_owned())]).inc_by(time.as_secs_f64());
        }
        self.add(name, help, family);
    }

    /// Adds the expiry of the process's certificate, if it has one.
    pub fn certificate(&mut self, env: &Env) {
        if let Some(tls) = MutualTls::of(env) {
            self.gauge(
                "certificate_expiry_timestamp_seconds",
                "When the certificate of this process expires",
                tls.credential().subject.expires_ms / 1000,
            );
        }
    }

    /// The Prometheus text format, which every scraper reads. The library writes OpenMetrics, which differs
    /// for these metrics only in the comments of a counter: they lack the suffix `_total`.
    pub(crate) fn into_text(self) -> String {
        let mut text = String::new();
        prometheus_client::encoding::text::encode_registry(&mut text, &self.0)
            .expect("a string takes any text");
        let family = |family: &str| {
            let name = family.split(' ').next().unwrap_or_default();
            let comments = if family.contains(&format!("# TYPE {name} counter\n")) { 2 } else { 0 };
            format!("# HELP {}", family.replacen(name, &format!("{name}_total"), comments))
        };
        text.split("# HELP ").skip(1).map(family).collect()
    }
}
