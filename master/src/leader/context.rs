//! The master context: settings and the Raft node, which outlive a term, and the calls that propose a command
//! or confirm leadership.

use super::audit_settings::AuditSettings;
use super::authority::MasterAuthority;
use super::confined_settings::ConfinedSettings;
use super::refusals::Refusals;
use super::{LeaderResult, NotLeading, store_failed};
use crate::encryption::KeyStore;
use crate::raft;
use crate::state::{self, Applied};
use crate::time::ClusterClock;
use dfs_env::Env;
use dfs_proto::access::Authentication;
use dfs_proto::token::ClusterKey;
use dfs_proto::v1::{self, Command, ErrorCode, System, SystemAnswer, system_answer};
use dfs_proto::{FeatureLevel, FsError, FsResult};
use dfs_telemetry::trace;
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How long a confirmation, or the close of a session that said goodbye, may take before its peer is sent
/// elsewhere.
pub(crate) const RAFT_WAIT: Duration = Duration::from_secs(10);
/// The timeout of a system command. It is long, so that a briefly stalled disk does not end the term.
const SYSTEM_WAIT: Duration = Duration::from_secs(30);

/// What one master process keeps across terms: its environment, Raft node, key and settings.
///
/// The running master owns it; the supervisor and the leader state hold references. It has no lock.
pub struct MasterContext {
    pub env: Env,
    /// The clock of `env`.
    pub clock: Arc<ClusterClock>,
    pub node: Arc<raft::Node>,
    pub key: ClusterKey,
    pub keys: KeyStore,
    /// The result of the last check of the key files.
    pub key_warnings: watch::Sender<Vec<String>>,
    /// What a migration is doing or waiting for, while this master leads one.
    pub migration: watch::Sender<Option<String>>,
    /// None: authentication is off.
    pub authority: Option<MasterAuthority>,
    pub cluster_id: String,
    pub address: String,
    pub settings: Settings,
    pub refusals: Arc<Refusals>,
    /// True: the process is about to end.
    pub(super) stopping: watch::Sender<bool>,
}

/// The part of the configuration that the leader needs.
#[derive(Clone, Debug)]
pub struct Settings {
    /// This machine's name; empty if unknown.
    pub host: String,
    /// Those that must be equal on all masters, as text.
    pub common: BTreeMap<&'static str, String>,
    pub replicas: u32,
    pub chunk_size: u64,
    pub root_owner: (u32, u32),
    /// The highest feature level that a new cluster starts at.
    pub initial_level: FeatureLevel,
    pub session_ttl: Duration,
    /// How long a session stays dormant; zero: it ends at once.
    pub dormant: Duration,
    pub authentication: Authentication,
    pub certificate_lifetime: Duration,
    /// Networks of clients whose root is mapped to `nobody`.
    pub root_squash: Vec<IpNet>,
    /// Bytes a second that each daemon copies at most to make replicas; 0: no limit.
    pub repair_bandwidth: u64,
    /// How long a chunk daemon may be silent before it counts as dead.
    pub dead_after: Duration,
    /// The minimum time that unused chunks are kept.
    pub keep_deleted: Duration,
    /// The trash retention that a new cluster starts with.
    pub trash: Duration,
    /// The time between two automatic backups (zero: none are taken), and how many are kept.
    pub backup_every: Duration,
    pub backups_kept: usize,
    /// Bytes that are kept free on the disk of the data directory.
    pub reserve_bytes: u64,
    /// The write quorum of files that have none of their own; 0: the default of their replication factor.
    pub min_replicas: u32,
    /// The bandwidth limit for compaction, and how long a chunk must have lost no bytes before it is
    /// compacted.
    pub compaction_bandwidth: u64,
    pub compact_after: Duration,
    /// The bandwidth limit for each conversion between forms; 0: none.
    pub conversion_bandwidth: u64,
    pub audit: AuditSettings,
    pub confined: ConfinedSettings,
    pub protected_hardlinks: bool,
    /// The data directory.
    pub data: std::path::PathBuf,
}

impl MasterContext {
    /// What the services of one master share; no term is led yet.
    #[must_use]
    #[expect(clippy::too_many_arguments, reason = "one for each field that the caller opens")]
    pub fn new(
        env: Env,
        clock: Arc<ClusterClock>,
        node: Arc<raft::Node>,
        key: ClusterKey,
        keys: KeyStore,
        authority: Option<MasterAuthority>,
        address: String,
        settings: Settings,
    ) -> Arc<Self> {
        let cluster_id = key.cluster_id();
        let stopping = watch::Sender::new(false);
        let refusals = Refusals::observing(&env);
        Arc::new(Self {
            env,
            clock,
            node,
            key,
            keys,
            key_warnings: watch::Sender::default(),
            migration: watch::Sender::default(),
            authority,
            cluster_id,
            address,
            settings,
            refusals,
            stopping,
        })
    }

    /// Whether every peer must have a credential.
    pub fn requires_authentication(&self) -> bool {
        self.settings.authentication == Authentication::Required
    }

    /// The key for access tokens of version 2. None: authentication is off.
    pub fn token_key(&self) -> Option<ClusterKey> {
        let authority = self.authority.as_ref()?;
        // Every daemon has the oldest key.
        Some(authority.current().token_keys[0].clone())
    }

    /// Uses the certificate authorities of the applied state.
    pub async fn adopt_authorities(&self) -> std::io::Result<()> {
        let Some(authority) = &self.authority else { return Ok(()) };
        let row = state::access::row(&*self.node.kv())?;
        authority.adopt(&self.env, row.authorities.unwrap_or_default()).await
    }

    /// Completes when the shutdown begins.
    pub async fn stopped(&self) {
        drop(self.stopping.subscribe().wait_for(|stopping| *stopping).await);
    }

    /// Whether root squashing applies to the client at this address.
    pub fn squashes_root_of(&self, peer: &str) -> bool {
        let networks = &self.settings.root_squash;
        // An address that cannot be parsed is not trusted.
        !networks.is_empty()
            && peer.parse().map_or(true, |address: SocketAddr| {
                let ip = address.ip().to_canonical();
                networks.iter().any(|network| network.contains(&ip))
            })
    }

    /// The cluster row of the applied state; the default before the cluster's first command.
    pub fn cluster(&self) -> FsResult<v1::ClusterRow> {
        let row = state::cluster_row(&*self.node.kv());
        row.map(Option::unwrap_or_default).map_err(|error| store_failed("reading the cluster's row", &error))
    }

    /// The state of snapshots, trash and usage counters; the default if it cannot be read.
    pub fn tree(&self) -> v1::TreeState {
        self.cluster().ok().and_then(|cluster| cluster.tree).unwrap_or_default()
    }

    /// The feature level of the applied state.
    pub fn level(&self) -> FsResult<FeatureLevel> {
        self.cluster().map(|cluster| FeatureLevel::of(cluster.format))
    }

    /// Whether the state is of a level at which no cluster serves. A new cluster has no state yet.
    pub fn needs_migration(&self) -> FsResult<bool> {
        let format = self.cluster()?.format;
        Ok(format != 0 && FeatureLevel::of(format) < FeatureLevel::MINIMUM)
    }

    /// Begins the shutdown: streams end, and no new peer is served.
    pub fn stop(&self) {
        self.stopping.send_replace(true);
    }

    /// The leader as far as this master knows; empty if it is unknown or is this master.
    pub fn leader(&self) -> NotLeading {
        let leader = self.node.leadership().borrow().leader.clone().unwrap_or_default();
        NotLeading { leader: if leader == self.address { String::new() } else { leader } }
    }

    /// Proposes a command and waits until it is applied.
    fn propose(&self, command: Command) -> impl Future<Output = Result<Applied, NotLeading>> {
        self.propose_in_turn(None, Box::new(command), ())
    }

    /// Proposes a command of an identity, or of the leader, and waits until it is applied. `turn` is dropped
    /// as soon as later commands of its session can only be applied after it. The command is boxed: thousands
    /// may be in flight, and each nested future would reserve space for a copy.
    pub async fn propose_in_turn<T>(
        &self,
        identity: Option<u64>,
        command: Box<Command>,
        turn: T,
    ) -> Result<Applied, NotLeading> {
        let _phase = trace::phase("raft");
        let lost = |error| {
            tracing::debug!(%error, "a proposal failed");
            self.leader()
        };
        let lined_up = self.node.enqueue_for(identity, command).await.map_err(lost)?;
        drop(turn);
        self.node.applied(lined_up).await.map_err(lost)
    }

    /// Afterwards the applied state is at least as new as everything answered before the call.
    pub async fn confirm(&self) -> Result<(), NotLeading> {
        match tokio::time::timeout(RAFT_WAIT, self.node.confirm()).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => {
                tracing::debug!(%error, "leadership is not confirmed");
                Err(self.leader())
            }
            Err(_) => Err(self.leader()),
        }
    }

    /// As [`Self::confirm`], but it holds even if this machine was paused with its clock stopped. It takes
    /// 10 ms longer.
    pub async fn confirm_by_quorum(&self) -> Result<(), NotLeading> {
        self.node.outlast_lease().await;
        self.confirm().await
    }

    /// Proposes a system command and waits until it is applied. A refusal becomes `Failed`.
    pub async fn system(&self, op: v1::system::Op) -> LeaderResult<system_answer::Body> {
        use v1::command::Body;
        let command = Command { body: Some(Body::System(System { op: Some(op) })), ..Command::default() };
        let applied = tokio::time::timeout(SYSTEM_WAIT, self.propose(command)).await;
        let applied = applied.unwrap_or_else(|_| Err(self.leader()))?;

        let error = match applied {
            Applied::System(SystemAnswer { body: Some(system_answer::Body::Failure(failure)) }) => {
                failure.into()
            }
            Applied::System(SystemAnswer { body: Some(body) }) => return Ok(body),
            Applied::System(SystemAnswer { body: None }) | Applied::Answer(_) => {
                FsError::new(ErrorCode::ErrorIo, "the state machine gave no answer to a system command")
            }
        };
        Err(error.into())
    }
}

/// Describes the result of a system command that is not the expected answer.
pub fn cause_of(result: &LeaderResult<system_answer::Body>) -> String {
    match result {
        Ok(answer) => format!("unexpected answer {answer:?}"),
        Err(error) => error.to_string(),
    }
}
