//! JSON of health, jobs, activity, logs, the audit log and alerts.

use super::values::{Name, Time, if_set, list};
use crate::format;
use dfs_client::v1;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;

/// The cluster's health. It is also printed if no leader answers.
#[derive(Serialize, JsonSchema)]
pub struct Health {
    /// `healthy`, `degraded` or `unavailable`.
    pub status: &'static str,
    /// A message for each problem, the worst first.
    pub problems: Vec<String>,
    /// The number of open intrusion alerts. Null if no leader answers.
    pub open_alerts: Option<u64>,
}

/// A background job of the leader.
#[derive(Serialize, JsonSchema)]
pub struct Job {
    /// Its name, such as `repair`.
    pub name: String,
    /// Its figures by name: current amounts, and totals since the leader's election.
    pub progress: BTreeMap<String, u64>,
    /// The number of its errors since the election.
    pub errors: u64,
    /// The last of them, even if the job has succeeded since. Null if there was none.
    pub last_error: Option<JobError>,
}

/// An error of a background job.
#[derive(Serialize, JsonSchema)]
pub struct JobError {
    /// When it occurred, by the leader's clock.
    pub time: Time,
    /// What failed, and why.
    pub message: String,
}

impl From<&v1::JobStatus> for Job {
    fn from(job: &v1::JobStatus) -> Self {
        Self {
            name: job.name.clone(),
            progress: job.progress.iter().map(|figure| (figure.name.clone(), figure.value)).collect(),
            errors: job.errors,
            last_error: job.last_error.as_ref().map(|error| JobError {
                time: Time::from_millis(error.time_ms),
                message: error.message.clone(),
            }),
        }
    }
}

/// The cluster's activity during one interval.
#[derive(Serialize, JsonSchema)]
pub struct Top {
    /// The length of the interval.
    pub interval_ms: u64,
    /// All clients together.
    pub total: Rates,
    /// The busiest clients.
    pub clients: Vec<ClientRates>,
    /// The busiest users.
    pub users: Vec<UserRates>,
    /// The busiest directories.
    pub directories: Vec<DirectoryRates>,
    /// The chunk daemons.
    pub nodes: Vec<NodeLoad>,
    /// Why clients waited for the leader, the longest waits in all first.
    pub waits: Vec<ClientWaits>,
}

impl From<&v1::TopReply> for Top {
    fn from(reply: &v1::TopReply) -> Self {
        Self {
            interval_ms: reply.elapsed_ms,
            total: Rates::new(reply, reply.total),
            clients: reply.clients.iter().map(|row| ClientRates::new(reply, row)).collect(),
            users: reply.users.iter().map(|row| UserRates::new(reply, row)).collect(),
            directories: reply.directories.iter().map(|row| DirectoryRates::new(reply, row)).collect(),
            nodes: list(&reply.daemons),
            waits: reply.waits.iter().map(|row| ClientWaits::new(reply, row)).collect(),
        }
    }
}

/// Mean rates during the interval.
#[derive(Serialize, JsonSchema)]
pub struct Rates {
    /// The rate of operations, with one decimal.
    pub operations_per_second: f64,
    /// The read throughput.
    pub read_bytes_per_second: u64,
    /// The write throughput.
    pub written_bytes_per_second: u64,
    /// The mean time of an operation. Null if there was none.
    pub latency_micros: Option<u64>,
}

impl Rates {
    pub fn new(reply: &v1::TopReply, activity: Option<v1::Activity>) -> Self {
        let sum = activity.unwrap_or_default();
        let elapsed_ms = reply.elapsed_ms.max(1);

        Self {
            operations_per_second: (sum.operations.saturating_mul(10_000) / elapsed_ms) as f64 / 10.0,
            read_bytes_per_second: sum.read_bytes.saturating_mul(1000) / elapsed_ms,
            written_bytes_per_second: sum.written_bytes.saturating_mul(1000) / elapsed_ms,
            latency_micros: sum.micros.checked_div(sum.operations),
        }
    }
}

/// The activity of one client.
#[derive(Serialize, JsonSchema)]
pub struct ClientRates {
    /// Its session.
    pub session: u64,
    /// The name that it reports.
    pub client: Name,
    /// The host that it reports.
    pub host: String,
    /// Its identity. Null without a credential.
    pub identity: Option<String>,
    #[serde(flatten)]
    pub rates: Rates,
}

impl ClientRates {
    pub fn new(reply: &v1::TopReply, row: &v1::TopRow) -> Self {
        Self {
            session: row.id,
            client: Name::new(&row.name),
            host: row.host.clone(),
            identity: if_set(&row.identity),
            rates: Rates::new(reply, row.activity),
        }
    }
}

/// The calls of one client that waited for the leader for one cause.
#[derive(Serialize, JsonSchema)]
pub struct ClientWaits {
    /// The cause, as in the metric `dfs_mount_leader_waits_total`.
    pub cause: String,
    #[serde(flatten)]
    pub client: ClientRates,
}

impl ClientWaits {
    pub fn new(reply: &v1::TopReply, row: &v1::WaitRow) -> Self {
        let client = ClientRates::new(reply, &row.client.clone().unwrap_or_default());
        Self { cause: row.cause().name().to_owned(), client }
    }
}

/// The activity of one user.
#[derive(Serialize, JsonSchema)]
pub struct UserRates {
    /// The user.
    pub uid: u64,
    /// Its name on this machine, or else its number.
    pub user: String,
    #[serde(flatten)]
    pub rates: Rates,
}

impl UserRates {
    pub fn new(reply: &v1::TopReply, row: &v1::TopRow) -> Self {
        Self { uid: row.id, user: user_of(row), rates: Rates::new(reply, row.activity) }
    }
}

/// The name of the user that a row is about.
pub fn user_of(row: &v1::TopRow) -> String {
    u32::try_from(row.id).map_or_else(|_| row.id.to_string(), format::accounts::user_name)
}

/// A change at or below a watched directory.
#[derive(Serialize, JsonSchema)]
pub struct WatchedChange {
    /// With `--from`, a watch resumes after this change.
    pub position: String,
    /// When the cluster stored it.
    pub time: Time,
    /// `create`, `write`, `attributes`, `rename`, `exchange`, `remove` or `missed`.
    pub op: &'static str,
    /// The path at that time. It begins with the directory as it was typed.
    pub path: Name,
    /// The other path of a `rename` or an `exchange`. Null otherwise.
    pub new_path: Option<Name>,
    /// Whether it concerns a directory.
    pub is_dir: bool,
}

impl From<&dfs_client::Change> for WatchedChange {
    fn from(change: &dfs_client::Change) -> Self {
        Self {
            position: change.position.to_string(),
            time: Time::new(change.time),
            op: change.kind.name(),
            path: Name::new(&change.path),
            new_path: change.new_path.as_deref().map(Name::new),
            is_dir: change.is_dir,
        }
    }
}

/// The activity in one directory.
#[derive(Serialize, JsonSchema)]
pub struct DirectoryRates {
    /// The directory.
    pub path: Name,
    #[serde(flatten)]
    pub rates: Rates,
}

impl DirectoryRates {
    pub fn new(reply: &v1::TopReply, row: &v1::TopRow) -> Self {
        Self { path: Name::new(&row.name), rates: Rates::new(reply, row.activity) }
    }
}

/// The disk load of a chunk daemon.
#[derive(Serialize, JsonSchema)]
pub struct NodeLoad {
    /// Its id.
    pub node: String,
    /// Its advertised address.
    pub address: String,
    /// `up`, `suspect` or `dead`.
    pub state: String,
    /// Whether the leader considers it slow.
    pub slow: bool,
    /// The mean number of calls in flight on a disk.
    pub queue: f64,
    /// The latency of disk reads, if measured.
    pub read_micros: Option<u64>,
    /// The latency of disk writes, if measured.
    pub write_micros: Option<u64>,
    /// The read throughput.
    pub read_bytes_per_second: u64,
    /// The write throughput.
    pub written_bytes_per_second: u64,
}

impl From<&v1::DaemonLoad> for NodeLoad {
    fn from(daemon: &v1::DaemonLoad) -> Self {
        let load = daemon.load.unwrap_or_default();

        Self {
            node: format::node_id(daemon.node),
            address: daemon.address.clone(),
            state: daemon.state.clone(),
            slow: daemon.slow,
            queue: load.queue_thousandths as f64 / 1000.0,
            read_micros: load.read_micros,
            write_micros: load.write_micros,
            read_bytes_per_second: load.read_bytes_per_second,
            written_bytes_per_second: load.written_bytes_per_second,
        }
    }
}

/// A line of a server's log.
#[derive(Serialize, JsonSchema)]
pub struct LogLine {
    /// When it was logged.
    pub time: Time,
    /// `master` or `chunkd`.
    pub role: &'static str,
    /// The server's address.
    pub address: String,
    /// The severity, such as `INFO`.
    pub level: String,
    /// The text.
    pub message: String,
}

/// A server whose log level was changed. With `--follow`, log lines are printed instead.
#[derive(Serialize, JsonSchema)]
pub struct LogFilter {
    /// `master` or `chunkd`.
    pub role: &'static str,
    /// The server's address.
    pub address: String,
    /// Its filter now.
    pub filter: String,
}

/// A record of the audit log.
#[derive(Serialize, JsonSchema)]
pub struct AuditRecord {
    /// Its number, for `--from`.
    pub record: u64,
    /// When it was written.
    pub time: Time,
    /// The caller's identity, if it had one.
    pub identity: Option<String>,
    /// The calling user, if the request had one.
    pub uid: Option<u32>,
    /// The caller's address; may be empty.
    pub address: String,
    /// The operation.
    pub op: String,
    /// The path from the cluster's root; may be empty.
    pub path: Name,
    /// The target of a rename.
    pub new_path: Option<Name>,
    /// The inode, if any.
    pub ino: Option<u64>,
    /// Further arguments, if any.
    pub detail: Option<String>,
    /// Why the request was refused, if it was.
    pub error: Option<String>,
    /// The number of further equal events that this record stands for.
    pub repeats: u64,
}

impl AuditRecord {
    pub fn new(number: u64, time: v1::Timestamp, record: &v1::AuditRecord) -> Self {
        let actor = record.actor.clone().unwrap_or_default();

        Self {
            record: number,
            time: Time::new(time),
            identity: if_set(&actor.identity),
            uid: actor.uid,
            address: actor.address,
            op: record.op.clone(),
            path: Name::new(&record.path),
            new_path: (!record.new_path.is_empty()).then(|| Name::new(&record.new_path)),
            ino: if_set(&record.ino),
            detail: if_set(&record.detail),
            error: if_set(&record.error),
            repeats: record.repeats,
        }
    }
}

/// A verified audit log.
#[derive(Serialize, JsonSchema)]
pub struct AuditVerified {
    /// Always true: otherwise the command fails.
    pub intact: bool,
    /// The number of the oldest record.
    pub first: u64,
    /// The number of records.
    pub records: u64,
    /// The value for a later `--anchor`.
    pub anchor: String,
}

/// An intrusion alert.
#[derive(Serialize, JsonSchema)]
pub struct Alert {
    /// The number for `dfs alerts clear`.
    pub id: u64,
    /// When it was raised.
    pub time: Time,
    /// When it closes by itself.
    pub until: Time,
    /// Whether it is open.
    pub open: bool,
    /// `failed_authentication`, `revoked_credential`, `denials` or `mass_change`.
    pub rule: &'static str,
    /// The number of events.
    pub count: u64,
    /// The caller's identity, if it had one.
    pub identity: Option<String>,
    /// The calling user, if known.
    pub uid: Option<u32>,
    /// The caller's address.
    pub address: String,
    /// The path of the last event; may be empty.
    pub path: Name,
    /// The name of the locked snapshots that it took, if any.
    pub snapshot: Option<String>,
    /// The directories that it protects, with the paths that they had then.
    pub directories: Vec<Name>,
    /// Whether it keeps the identity from writing.
    pub read_only: bool,
}

/// The alert that was closed.
#[derive(Serialize, JsonSchema)]
pub struct AlertCleared {
    /// Its number.
    pub id: u64,
    /// Always false.
    pub open: bool,
}
