//! The metrics of a client, and the accounting of its reads and writes.

use super::{Client, ClientState};
use dfs_env::Env;
use dfs_proto::InodeNo;
use dfs_proto::v1::{Activity, Resource};
use dfs_telemetry::{Counter, Scrape, Source};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

pub(super) struct Metrics {
    env: Env,
    read_bytes: Counter,
    written_bytes: Counter,
    pub(super) versions_not_kept: Counter,
}

impl Metrics {
    pub(super) const fn new(env: Env) -> Self {
        Self {
            env,
            read_bytes: Counter::new(),
            written_bytes: Counter::new(),
            versions_not_kept: Counter::new(),
        }
    }
}

/// A read or write in progress.
pub(super) struct Transfer<'c> {
    client: &'c ClientState,
    ino: InodeNo,
    uid: u32,
    began: Option<Instant>,
}

impl ClientState {
    pub(super) fn transfer(&self, ino: InodeNo, uid: u32) -> Transfer<'_> {
        Transfer { client: self, ino, uid, began: self.session.monitoring().begin() }
    }

    /// A transfer of the kernel's write-back, which names no user. It counts for the file's writer.
    pub(super) fn write_back_transfer(&self, ino: InodeNo) -> Transfer<'_> {
        let is_counted =
            self.session.rate_limits().is_limited() || self.session.monitoring().begin().is_some();
        let writer = if is_counted { self.session.writer_of(ino) } else { None };
        self.transfer(ino, writer.map_or(0, |writer| writer.uid))
    }

    /// Charges a read to the rate limits.
    pub(super) fn charge_read(&self, uid: u32, bytes: u64) {
        let reader = &self.data.reader;
        let limit =
            self.session.rate_limits().charge_read(uid, bytes, || reader.peers().bandwidth.received());
        reader.follow_rate_limit(limit);
    }

    fn scrape_waits(&self, scrape: &mut Scrape) {
        let sums = self.session.monitoring().waits.sums();
        let (counts, times): (Vec<_>, Vec<_>) = sums
            .map(|(cause, sum)| {
                ((cause.name(), sum.operations), (cause.name(), Duration::from_micros(sum.micros)))
            })
            .unzip();
        scrape.counters("mount_leader_waits", "Calls that waited for the leader", "cause", &counts);
        scrape.times("mount_leader_wait_seconds", "Time that calls waited for the leader", "cause", &times);
    }
}

impl Transfer<'_> {
    /// Whether a rate limit holds up a write.
    pub(super) fn must_wait_to_write(&self) -> bool {
        self.client.session.rate_limits().must_wait(self.uid, Resource::Write)
    }

    pub(super) fn await_rate(&self, resource: Resource) -> impl Future<Output = ()> {
        self.client.session.await_rate(self.uid, resource)
    }

    pub(super) fn read(&self, bytes: usize) {
        self.client.charge_read(self.uid, bytes as u64);
        self.client.metrics.read_bytes.add(bytes as u64);
        self.report(bytes as u64, 0);
    }

    pub(super) fn wrote(&self, bytes: usize) {
        self.client.session.rate_limits().charge(self.uid, Resource::Write, bytes as u64);
        self.client.metrics.written_bytes.add(bytes as u64);
        self.report(0, bytes as u64);
    }

    fn report(&self, read_bytes: u64, written_bytes: u64) {
        if let Some(began) = self.began {
            let done = Activity { read_bytes, written_bytes, ..Activity::of_one(began.elapsed()) };
            self.client.session.monitoring().record(self.ino, self.uid, done);
        }
    }
}

impl Client {
    /// Its metrics and readiness, for [`dfs_telemetry::start`]. They do not keep the client alive.
    #[must_use]
    pub fn metrics(&self) -> Arc<dyn Source> {
        Arc::new(ClientSource(Arc::downgrade(&self.inner)))
    }
}

struct ClientSource(Weak<ClientState>);

impl Source for ClientSource {
    fn ready(&self) -> Result<(), &'static str> {
        self.0
            .upgrade()
            .filter(|client| client.session.is_connected())
            .map(drop)
            .ok_or("not connected to a leader")
    }

    fn scrape(&self, scrape: &mut Scrape) {
        let Some(client) = self.0.upgrade().map(|inner| Client { inner }) else { return };
        let metrics = &client.inner.metrics;
        let saves = &client.inner.recovery.saves;
        for (name, help, value) in [
            ("mount_read_bytes", "Data read, except from the kernel's page cache", metrics.read_bytes.get()),
            ("mount_written_bytes", "Data written", metrics.written_bytes.get()),
            ("mount_master_requests", "Requests to the leader", client.requests()),
            (
                "mount_async_operations",
                "Metadata operations acknowledged before the leader's response",
                client.async_op_count(),
            ),
            (
                "mount_replayed_operations",
                "Asynchronous operations that were sent twice",
                client.replayed_op_count(),
            ),
            (
                "mount_write_conflicts",
                "Files whose written data conflicted after an outage",
                saves.conflicts.get(),
            ),
            (
                "mount_versions_not_kept",
                "Closes that could not keep a version",
                metrics.versions_not_kept.get(),
            ),
            ("mount_write_conflicts_saved", "Saved copies of conflicting data", saves.saved.get()),
            (
                "mount_prepared_commits",
                "Commits logged in parallel with their data",
                client.prepared_commit_count(),
            ),
            (
                "mount_delegated_lock_operations",
                "Locks acquired or released without the leader",
                client.local_lock_count(),
            ),
        ] {
            scrape.counter(name, help, value);
        }

        let reads =
            [("chunkd", client.daemon_read_count()), ("short_circuit", client.short_circuit_reads().all)];
        scrape.counters("mount_chunk_reads", "Reads from replicas", "source", &reads);
        client.inner.scrape_waits(scrape);
        client.inner.data.scrape(scrape);
        scrape.certificate(&metrics.env);
    }
}
