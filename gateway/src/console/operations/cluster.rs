//! The cluster's state, activity and alerts.

use super::daemons::Daemon;
use super::remedies::Finding;
use crate::console::history::needs_force;
use crate::console::messages::{Form, Json, Reply, text};
use crate::console::request::request;
use crate::console::user::User;
use crate::http::{Failure, Field};
use dfs_client::{ErrorCode, FsResult, v1};
use dfs_proto::monitor::health::{Health, diagnose};
use dfs_proto::monitor::status::{master_role, master_state};
use schemars::JsonSchema;
use serde::Serialize;

const CLIENTS_SHOWN: usize = 200;

/// Sizes are in bytes.
#[derive(Serialize, JsonSchema)]
pub struct Cluster {
    /// `Healthy`, `Degraded` or `Unavailable`.
    health: &'static str,
    /// The worst comes first.
    problems: Vec<String>,
    warnings: Vec<String>,
    /// The problems and then the warnings, each with its remedy.
    findings: Vec<Finding>,
    files: u64,
    chunks: u64,
    data: u64,
    total: u64,
    free: u64,
    replicas: u32,
    under_replicated: u64,
    copying: u64,
    repair_rate: u64,
    masters: Vec<Master>,
    nodes: Vec<Daemon>,
    forms: Vec<StorageForm>,
    conversions: Vec<Conversion>,
    /// Also counts those that `clients` leaves out.
    client_count: usize,
    clients: Vec<Client>,
    /// The open ones.
    alerts: Vec<Alert>,
    /// Why the alerts are unknown. `alerts` is then empty.
    alerts_error: Option<String>,
}

impl Cluster {
    fn new(mut overview: v1::OverviewReply, alerts: FsResult<Vec<v1::Alert>>) -> Self {
        let problems = diagnose(&overview);
        let findings = problems.iter().map(Finding::from).chain(Finding::warnings(&overview)).collect();
        let alerts_error = alerts.as_ref().err().map(|error| Failure::from(error.clone()).to_string());

        let status = overview.status.take().unwrap_or_default();
        let health = match problems.first().map(|problem| problem.health) {
            None | Some(Health::Healthy) => "Healthy",
            Some(Health::Degraded) => "Degraded",
            Some(Health::Unavailable) => "Unavailable",
        };
        let repair = status.repair.unwrap_or_default();
        let storage = status.storage.unwrap_or_default();

        Self {
            health,
            problems: problems.into_iter().map(|problem| problem.text).collect(),
            findings,
            warnings: status.warnings,
            files: status.files,
            chunks: status.chunks,
            data: status.live_bytes,
            total: status.total_bytes,
            free: status.free_bytes,
            replicas: status.replicas,
            under_replicated: status.under_replicated,
            copying: repair.copying,
            repair_rate: repair.bytes_per_second,
            masters: status.masters.iter().map(|master| Master::new(master, &status.masters)).collect(),
            nodes: status.nodes.into_iter().map(|node| Daemon::new(node, &overview)).collect(),
            forms: storage.forms.into_iter().map(StorageForm::from).collect(),
            conversions: vec![
                Conversion::new("Erasure coding", storage.coding),
                Conversion::new("Tiering", storage.tiering),
            ],
            client_count: status.sessions.len(),
            clients: status
                .sessions
                .into_iter()
                .take(CLIENTS_SHOWN)
                .map(|session| Client::new(session, &overview))
                .collect(),
            alerts_error,
            alerts: alerts.into_iter().flatten().filter(|alert| alert.open).map(Alert::from).collect(),
        }
    }
}

#[derive(Serialize, JsonSchema)]
struct Master {
    id: u64,
    address: String,
    leader: bool,
    voter: bool,
    silent: bool,
    /// `leader`, `follower` or `learner`.
    role: &'static str,
    /// `up`, `behind` or `down`.
    state: &'static str,
}

impl Master {
    fn new(master: &v1::MasterStatus, all: &[v1::MasterStatus]) -> Self {
        let v1::MasterStatus { id, address, leader, voter, silent, .. } = master.clone();
        Self {
            id,
            address,
            leader,
            voter,
            silent,
            role: master_role(master),
            state: master_state(master, all),
        }
    }
}

#[derive(Serialize, JsonSchema)]
struct StorageForm {
    name: String,
    data: u64,
    local: u64,
    tier: u64,
}

impl From<v1::FormUsage> for StorageForm {
    fn from(usage: v1::FormUsage) -> Self {
        Self {
            name: usage.name(),
            data: usage.logical_bytes,
            local: usage.local_bytes,
            tier: usage.tier_bytes,
        }
    }
}

#[derive(Serialize, JsonSchema)]
struct Conversion {
    name: &'static str,
    waiting: u64,
    converted: u64,
    error: String,
}

impl Conversion {
    fn new(name: &'static str, job: Option<v1::ConversionStatus>) -> Self {
        let job = job.unwrap_or_default();
        Self { name, waiting: job.waiting_bytes, converted: job.converted_bytes, error: job.error }
    }
}

#[derive(Serialize, JsonSchema)]
struct Client {
    name: String,
    host: String,
    identity: String,
    opens: u64,
    requests: u64,
    dormant: bool,
}

impl Client {
    fn new(session: v1::SessionStatus, overview: &v1::OverviewReply) -> Self {
        let dormant = overview.is_dormant(&session);
        let v1::SessionStatus { client, host, identity, opens, requests, .. } = session;
        Self { name: client, host, identity, opens, requests, dormant }
    }
}

#[derive(Serialize, JsonSchema)]
struct Alert {
    id: u64,
    rule: &'static str,
    identity: String,
    address: String,
    time: u64,
    path: String,
}

impl From<v1::Alert> for Alert {
    fn from(alert: v1::Alert) -> Self {
        let rule = alert.rule().name();
        let v1::Actor { identity, address, .. } = alert.actor.unwrap_or_default();
        Self { id: alert.id, rule, identity, address, time: alert.raised_ms, path: text(&alert.path) }
    }
}

pub async fn describe(user: User) -> Reply<Cluster> {
    let admin = user.admin()?;
    let overview = admin.overview().await?;
    let alerts = admin.alerts().await;
    Ok(Json(Cluster::new(overview, alerts)))
}

/// Rates per second, and the mean latency in microseconds.
#[derive(Serialize, JsonSchema)]
pub struct Activity {
    read: u64,
    written: u64,
    operations: u64,
    latency: u64,
}

impl From<v1::TopReply> for Activity {
    fn from(sample: v1::TopReply) -> Self {
        let total = sample.total.unwrap_or_default();
        let rate = |count: u64| count.saturating_mul(1000) / sample.elapsed_ms.max(1);
        Self {
            read: rate(total.read_bytes),
            written: rate(total.written_bytes),
            operations: rate(total.operations),
            latency: total.micros.checked_div(total.operations).unwrap_or(0),
        }
    }
}

pub async fn measure_activity(user: User) -> Reply<Activity> {
    Ok(Json(user.admin()?.activity().await?.into()))
}

request! {
    pub struct AlertRequest {
        /// The alert's id.
        id: Field<u64>,
        /// Closes it even if a history allowance then deletes what it protects. Otherwise that gets status 428.
        force: bool,
    }
}

pub async fn clear_alert(user: User, Form(request): Form<AlertRequest>) -> Reply {
    let admin = user.admin()?;
    let id = request.id?.unwrap_or(0);
    let cleared = if request.force { admin.force_clear_alert(id).await } else { admin.clear_alert(id).await };
    match cleared {
        Ok(()) => Ok(Json(())),
        Err(error) if error.code == ErrorCode::ErrorInvalid && !request.force => {
            Err(needs_force(&error.message))
        }
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_query_for_alerts_is_reported() {
        let error = dfs_client::FsError::new(v1::ErrorCode::ErrorIo, "the store has failed");
        let cluster = Cluster::new(v1::OverviewReply::default(), Err(error));
        assert!(cluster.alerts_error.unwrap().contains("store has failed"));
    }

    #[test]
    fn all_clients_are_counted_and_only_open_alerts_are_shown() {
        let sessions = vec![v1::SessionStatus::default(); CLIENTS_SHOWN + 1];
        let alerts = [(1, false), (2, true)].map(|(id, open)| v1::Alert { id, open, ..Default::default() });

        let mut overview = v1::OverviewReply::default();
        overview.status = Some(v1::StatusReply { sessions, ..Default::default() });
        let cluster = Cluster::new(overview, Ok(alerts.into()));
        assert_eq!(cluster.client_count, CLIENTS_SHOWN + 1);
        assert_eq!(cluster.clients.len(), CLIENTS_SHOWN);
        assert!(matches!(cluster.alerts[..], [Alert { id: 2, .. }]));
    }

    #[test]
    fn a_daemon_that_has_not_reported_is_not_shown_as_drained() {
        let node = |total_bytes| v1::NodeStatus { total_bytes, draining: true, ..Default::default() };
        let mut overview = v1::OverviewReply::default();
        overview.status = Some(v1::StatusReply { nodes: vec![node(0), node(1)], ..Default::default() });

        let shown = serde_json::to_value(Cluster::new(overview, Ok(Vec::new()))).unwrap();
        assert_eq!([0, 1].map(|index| shown["nodes"][index]["drained"].as_bool()), [Some(false), Some(true)]);
    }

    #[test]
    fn activity_is_per_second_and_may_be_zero() {
        let total = Some(v1::Activity { operations: 10, micros: 70, ..Default::default() });
        let activity = Activity::from(v1::TopReply { elapsed_ms: 2000, total, ..Default::default() });
        assert_eq!(activity.operations, 5);
        assert_eq!(activity.latency, 7);
        assert_eq!(Activity::from(v1::TopReply::default()).latency, 0);
    }
}
