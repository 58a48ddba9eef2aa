//! Monitoring on the leader: audit records of what changes nothing, the log's retention, intrusion alerts,
//! `dfs top`, the limits of `dfs watch`, and trends.

mod alerts;
mod attribution;
mod detector;
mod recorder;
pub mod requests;
mod retention;
pub mod slots;
pub mod top;
pub mod trends;

use crate::leader::LeaderResult;
use crate::leader::context::MasterContext;
use crate::leader::job::JobSet;
use crate::namespace::state::Namespace;
use crate::state::audit::read;
use dfs_proto::v1::{self, Directives, audit_step, system};
use std::io;
use std::sync::Arc;
use tokio::sync::{Mutex, watch};

/// The most watches at a time, in all and for one user of an identity.
const WATCHES_MAX: usize = 1024;
const WATCHES_OF_CALLER_MAX: usize = 64;

/// The leader's state for monitoring. The term owns it. Its locks are leaf locks, except `changing_alerts`.
pub struct Monitor {
    namespace: Arc<Namespace>,
    master: Arc<MasterContext>,
    /// What every client is sent.
    pub directives: watch::Sender<Directives>,
    /// The identities that alerts have made read-only.
    read_only: watch::Sender<Vec<String>>,
    /// Held from the read of the alerts until their change is applied.
    changing_alerts: Mutex<()>,
    /// Held while the snapshot of an alert is taken or deleted. Taken before `changing_alerts`.
    changing_snapshots: Mutex<()>,
    pub watches: slots::Slots,
    /// Held while a watch reads the log, so that all of them together use at most one processor.
    pub watch_turn: Mutex<()>,
    queue: recorder::Queue,
    watchers: top::Watchers,
    requests: trends::RequestMeter,
}

impl Monitor {
    pub fn load(namespace: Arc<Namespace>) -> io::Result<Arc<Self>> {
        let monitor = Self {
            master: Arc::clone(&namespace.leader.master),
            namespace,
            directives: watch::Sender::default(),
            read_only: watch::Sender::default(),
            changing_alerts: Mutex::default(),
            changing_snapshots: Mutex::default(),
            watches: slots::Slots::new("dfs watch", WATCHES_MAX, WATCHES_OF_CALLER_MAX),
            watch_turn: Mutex::default(),
            queue: recorder::Queue::new(),
            watchers: top::Watchers::new(),
            requests: trends::RequestMeter::default(),
        };
        monitor.refresh().map(|()| Arc::new(monitor))
    }

    pub fn spawn_jobs(self: &Arc<Self>, jobs: &mut JobSet) {
        jobs.spawn(recorder::Recorder(Arc::clone(self)));
        jobs.spawn(retention::Retention(Arc::clone(self)));
        jobs.spawn(alerts::IntrusionDetection::new(Arc::clone(self)));
        jobs.spawn(alerts::AlertKeeper(Arc::clone(self)));
    }

    /// Whether the audit log gets new records.
    pub fn is_recording(&self) -> bool {
        self.master.settings.audit.enabled
    }

    /// Updates what the request path reads from memory.
    pub fn refresh(&self) -> io::Result<()> {
        let kv = self.namespace.kv();
        let directives = Directives {
            report_activity: self.watchers.is_recent(self.namespace.now()),
            report_opens: self.master.settings.audit.enabled && read::state(&*kv)?.open_directories > 0,
            is_low_on_space: self.master.node.is_low_on_disk_space(),
            limits: self.namespace.leader.rates.refresh(&*kv)?,
            slow_nodes: self
                .namespace
                .chunks
                .nodes
                .loads()
                .iter()
                .filter(|daemon| daemon.slow)
                .map(|daemon| daemon.node)
                .collect(),
        };

        if *self.directives.borrow() != directives {
            self.directives.send_replace(directives);
        }

        let restricting =
            read::alerts(&*kv)?.alerts.into_iter().filter(|alert| alert.open && alert.read_only);
        let stopped = restricting.filter_map(|alert| Some(alert.actor?.identity)).collect();
        self.read_only.send_replace(crate::state::access::sharing::with_relatives(&*kv, stopped)?);
        Ok(())
    }

    fn now_ms(&self) -> u64 {
        self.master.env.clock.system_ms()
    }

    async fn propose_step(&self, op: audit_step::Op) -> LeaderResult {
        self.master.system(system::Op::AuditStep(v1::AuditStep { op: Some(op) })).await.map(drop)
    }
}
