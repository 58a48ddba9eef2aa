//! The cluster's state and activity, draining and alerts, for admins.

use super::messages::{Form, Json, Reply, text};
use super::user::User;
use crate::http::{Failure, Field, Parameters};
use dfs_client::v1;
use dfs_client::v1::change_node_request::Change;
use dfs_proto::monitor::health::{Health, overview_problems};
use serde::Serialize;

const CLIENTS_SHOWN: usize = 200;

/// Sizes are in bytes.
#[derive(Default, Serialize)]
pub struct Cluster {
    health: &'static str,
    /// The worst comes first.
    problems: Vec<String>,
    warnings: Vec<String>,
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
    conversions: [Conversion; 2],
    /// Also counts those that `clients` leaves out.
    client_count: usize,
    clients: Vec<Client>,
    alerts: Vec<Alert>,
}

impl Cluster {
    fn new(mut overview: v1::OverviewReply, alerts: Vec<v1::Alert>) -> Self {
        let (verdicts, problems): (Vec<_>, Vec<_>) = overview_problems(&overview).into_iter().unzip();
        let status = overview.status.take().unwrap_or_default();
        let health = match verdicts.first() {
            None | Some(Health::Healthy) => "Healthy",
            Some(Health::Degraded) => "Degraded",
            Some(Health::Unavailable) => "Unavailable",
        };
        let repair = status.repair.unwrap_or_default();
        let storage = status.storage.unwrap_or_default();

        Self {
            health,
            problems,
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
            masters: status.masters.into_iter().map(Master::from).collect(),
            nodes: status.nodes.into_iter().map(Daemon::from).collect(),
            forms: storage.forms.into_iter().map(StorageForm::from).collect(),
            conversions: [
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
            alerts: alerts.into_iter().filter(|alert| alert.open).map(Alert::from).collect(),
        }
    }
}

#[derive(Default, Serialize)]
struct Master {
    id: u64,
    address: String,
    leader: bool,
    voter: bool,
    silent: bool,
}

impl From<v1::MasterStatus> for Master {
    fn from(v1::MasterStatus { id, address, leader, voter, silent, .. }: v1::MasterStatus) -> Self {
        Self { id, address, leader, voter, silent }
    }
}

#[derive(Default, Serialize)]
struct Daemon {
    /// In hexadecimal. A JavaScript number would lose some of its 64 bits.
    id: String,
    address: String,
    host: String,
    state: String,
    draining: bool,
    chunks: u64,
    used: u64,
    free: u64,
}

impl From<v1::NodeStatus> for Daemon {
    fn from(node: v1::NodeStatus) -> Self {
        Self {
            id: format!("{:016x}", node.node),
            address: node.address,
            host: node.host,
            state: node.state,
            draining: node.draining,
            chunks: node.chunks,
            used: node.used_bytes,
            free: node.free_bytes,
        }
    }
}

#[derive(Default, Serialize)]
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

#[derive(Default, Serialize)]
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

#[derive(Default, Serialize)]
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

#[derive(Default, Serialize)]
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
    let alerts = admin.alerts().await.unwrap_or_default();
    Ok(Json(Cluster::new(overview, alerts)))
}

/// Rates per second, and the mean latency in microseconds.
#[derive(Default, Serialize)]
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

/// Answers when the leader has measured for two seconds, which paces the page's charts.
pub async fn measure_activity(user: User) -> Reply<Activity> {
    Ok(Json(user.admin()?.activity().await?.into()))
}

pub struct DaemonRequest {
    id: Option<u64>,
}

impl From<&Parameters> for DaemonRequest {
    fn from(form: &Parameters) -> Self {
        Self { id: u64::from_str_radix(form.text("id"), 16).ok() }
    }
}

pub async fn drain(user: User, Form(request): Form<DaemonRequest>) -> Reply {
    change_daemon(&user, &request, Change::Drain).await
}

pub async fn undrain(user: User, Form(request): Form<DaemonRequest>) -> Reply {
    change_daemon(&user, &request, Change::Undrain).await
}

async fn change_daemon(user: &User, request: &DaemonRequest, change: Change) -> Reply {
    let id = request.id.ok_or_else(|| Failure::bad_request("id: expected a chunk daemon's number"))?;
    user.admin()?.change_node(id, change).await?;
    Ok(Json(()))
}

pub struct AlertRequest {
    id: Field<u64>,
}

impl From<&Parameters> for AlertRequest {
    fn from(form: &Parameters) -> Self {
        Self { id: form.number("id") }
    }
}

pub async fn clear_alert(user: User, Form(request): Form<AlertRequest>) -> Reply {
    user.admin()?.clear_alert(request.id?.unwrap_or(0)).await?;
    Ok(Json(()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::console::messages::assert_matches_typedef;

    #[test]
    fn responses_have_the_keys_that_the_page_expects() {
        assert_matches_typedef::<Cluster>();
        assert_matches_typedef::<Master>();
        assert_matches_typedef::<Daemon>();
        assert_matches_typedef::<StorageForm>();
        assert_matches_typedef::<Conversion>();
        assert_matches_typedef::<Client>();
        assert_matches_typedef::<Alert>();
        assert_matches_typedef::<Activity>();
    }

    #[test]
    fn all_clients_are_counted_and_only_open_alerts_are_shown() {
        let sessions = vec![v1::SessionStatus::default(); CLIENTS_SHOWN + 1];
        let alerts = [(1, false), (2, true)].map(|(id, open)| v1::Alert { id, open, ..Default::default() });

        let cluster = Cluster::new(v1::StatusReply { sessions, ..Default::default() }.into(), alerts.into());
        assert_eq!(cluster.client_count, CLIENTS_SHOWN + 1);
        assert_eq!(cluster.clients.len(), CLIENTS_SHOWN);
        assert!(matches!(cluster.alerts[..], [Alert { id: 2, .. }]));
    }

    #[test]
    fn a_daemon_is_found_by_the_id_that_was_sent() {
        let sent = Daemon::from(v1::NodeStatus { node: u64::MAX - 1, ..Default::default() });
        assert_eq!(
            DaemonRequest::from(&Parameters::parse(&format!("id={}", sent.id))).id,
            Some(u64::MAX - 1)
        );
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
