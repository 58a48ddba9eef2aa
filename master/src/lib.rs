//! The master: the metadata server of dfs. It holds the namespace, permissions and the chunk map, and
//! replicates them with Raft.
//!
//! This crate has the leader's services. It builds on the state machine ([`state`]), and on consensus with its
//! stores ([`raft`], [`storage`]). Each folder uses only folders above it in this table.
//!
//! | folder | job |
//! |---|---|
//! | `time/` | the cluster time, which replaces the machine's wall clock |
//! | `encryption/` | wrapping keys and data keys |
//! | `leader/` | state common to a term of leadership, and the supervisor of background jobs |
//! | `timekeeper/` | sets the cluster time from the servers' clocks |
//! | `chunks/` | chunk daemons, placement, and the jobs that seal, repair, compact and delete chunks |
//! | `space/` | what the stored bytes are used for, and which trash frees space |
//! | `namespace/` | client sessions, mutations, queries, leases and locks |
//! | `access/` | identities, join tokens, certificates and revocation |
//! | `history/` | scheduled snapshots and the expiry of the trash |
//! | `monitor/` | the audit log, intrusion alerts and `dfs top` |
//! | `backup/`, `fsck/` | backup and restore; the consistency check |
//! | `relief/` | the job that decides what gives way when space is short |
//! | `rpc/` | the gRPC services |
//!
//! `subsystems.rs` assembles the leader's parts after each election.

pub mod access;
pub mod backup;
pub mod chunks;
mod common_settings;
pub mod config;
pub mod encryption;
mod first_start;
mod fsck;
mod history;
mod key_files;
mod leader;
mod monitor;
pub mod namespace;
mod pacer;
mod relief;
mod rpc;
mod space;
mod subsystems;
mod time;
mod timekeeper;

use dfs_env::{Env, Listener};
use dfs_transport::rpc::{Tuning, incoming_identified, server as grpc_server};
use futures::future::BoxFuture;
use leader::context::{MasterContext, Settings};
use leader::supervisor::{self, Supervisor};
use raft::RaftConfig;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

pub use config::{Config, ConfigError};
pub use dfs_master_raft::{self as raft, storage};
pub use dfs_master_state as state;
pub use first_start::record_earlier_start;
pub use leader::audit_settings::AuditSettings;
pub use leader::confined_settings::ConfinedSettings;
pub use storage::start_error::StartError;
pub use storage::state_store::StateEngine;

/// How long a stop waits for streams to end, and for everything together.
const STREAMS_END: Duration = Duration::from_secs(2);
const STOP: Duration = Duration::from_secs(10);

/// A running master. Dropped without [`Master::shutdown`] it goes on until the runtime ends.
pub struct Master {
    master: Arc<MasterContext>,
    metrics: Arc<dyn dfs_telemetry::Source>,
    address: String,
    leader: JoinHandle<()>,
    trends: JoinHandle<()>,
    server: JoinHandle<Result<(), tonic::transport::Error>>,
    stop: Option<oneshot::Sender<()>>,
}

/// Starts a master: takes its port, opens its data, joins its group, serves.
///
/// # Errors
/// [`StartError::Usage`] for settings or a data directory that cannot be used, [`StartError::Failed`] for
/// anything else; one line each.
pub fn start(env: Env, config: Config) -> BoxFuture<'static, Result<Master, StartError>> {
    // Boxed, the whole master is compiled here, not again in each program that starts one.
    Box::pin(begin(env, config))
}

async fn begin(env: Env, config: Config) -> Result<Master, StartError> {
    config.validate().map_err(|error| StartError::Usage(error.to_string()))?;
    let clock = time::ClusterClock::new(Arc::clone(&env.clock));
    let env = Env { clock: Arc::clone(&clock) as _, ..env };
    let (authority, env) = access::offline::open_authority(env, &config)?;
    let keys = encryption::KeyStore::open(&env, config.encryption.clone()).await?;
    let known_masters = access::known_masters::of(&env, &config);
    let listener = listen(&env, &config.listen).await?;
    let bound = listener.address().map_err(|error| {
        StartError::Failed(format!("cannot determine the address of {}: {error}", config.listen))
    })?;
    let address = advertised(&config, &bound);
    record_start(&env, &config).await?;
    let node = raft::Node::start(env.clone(), raft_config(&config, &address)).await?;
    if let Err(error) = leader::keyring::check_at_start(&keys, &node).await {
        node.shutdown().await;
        return Err(error.into());
    }

    backup::verify::remove_leftover(&env, &config.data);

    // A simulated master has no machine.
    let host = if env.threads { std::fs::read_to_string("/proc/sys/kernel/hostname").ok() } else { None };
    let settings = Settings {
        host: host.unwrap_or_default().trim().to_owned(),
        common: common_settings::of(&config),
        replicas: config.replicas,
        chunk_size: config.chunk_size,
        root_owner: config.root_owner,
        initial_level: config.initial_level,
        session_ttl: Duration::from_millis(config.session_ttl_ms),
        authentication: config.authentication,
        certificate_lifetime: config.certificate_lifetime,
        root_squash: config.root_squash,
        repair_bandwidth: config.repair_bandwidth,
        dead_after: config.dead_after,
        min_replicas: config.min_replicas,
        dormant: config.dormant,
        keep_deleted: config.keep_deleted,
        trash: config.trash,
        backup_every: config.backup_every,
        backups_kept: config.backups_kept,
        reserve_bytes: config.reserve_bytes,
        compaction_bandwidth: config.compaction_bandwidth,
        conversion_bandwidth: config.conversion_bandwidth,
        compact_after: Duration::from_millis(config.compact_after_ms),
        audit: config.audit,
        confined: config.confined.clone(),
        protected_hardlinks: config.protected_hardlinks,
        data: config.data,
    };

    let master = MasterContext::new(
        env,
        clock,
        Arc::clone(&node),
        config.key,
        keys,
        authority,
        address.clone(),
        settings,
    );
    access::authority::follow(&master).await;
    tokio::spawn(access::known_masters::follow(Arc::clone(&master), known_masters));
    tokio::spawn(timekeeper::follower::follow(Arc::clone(&master)));
    tokio::spawn(key_files::watch(Arc::clone(&master), config.key_file));

    let supervisor = Supervisor::new(Arc::clone(&master));
    let trends = rpc::status::trends::TrendKeeper::load(&supervisor);
    let (stop, stopped) = oneshot::channel();
    let router = grpc_server(Tuning::default())
        .layer(rpc::gate::GateLayer(Arc::clone(&supervisor)))
        .add_service(node.service())
        .add_service(rpc::session_service(&supervisor))
        .add_service(rpc::control_service(&supervisor))
        .add_service(rpc::identities_service(&supervisor))
        .add_service(rpc::sharing_service(&supervisor))
        .add_service(rpc::backups_service(&supervisor))
        .add_service(rpc::monitor_service(&supervisor))
        .add_service(rpc::servers::maintenance_service(&supervisor))
        .add_service(rpc::servers::disks::service(&supervisor))
        .add_service(rpc::servers::limits::service(&supervisor))
        .add_service(rpc::jobs_service(&supervisor))
        .add_service(rpc::overview_service(&supervisor))
        .add_service(trends.service())
        .add_service(dfs_telemetry::log_service::service(Arc::clone(&master) as _))
        .add_service(rpc::admin_service(&supervisor));

    let server = tokio::spawn(async move {
        // The sender is dropped or used: either way it is time to stop.
        let stopped = async move { drop(stopped.await) };
        router.serve_with_incoming_shutdown(incoming_identified(listener), stopped).await
    });

    tokio::spawn(rpc::monitor::forward_refusals(Arc::clone(&supervisor)));
    let leader = tokio::spawn(supervisor::run(Arc::clone(&supervisor)));
    let trends = tokio::spawn(trends.run());
    Ok(Master { master, metrics: supervisor, address, leader, trends, server, stop: Some(stop) })
}

async fn record_start(env: &Env, config: &Config) -> Result<(), StartError> {
    // A simulated master has no machine.
    if !env.threads {
        return Ok(());
    }

    let config = config.clone();
    let recorded = env.blocking(move || Ok(first_start::record(&config))).await;
    recorded.map_err(|error| StartError::Failed(error.to_string()))?
}

async fn listen(env: &Env, address: &str) -> Result<Box<dyn Listener>, StartError> {
    env.net.listen(address).await.map_err(|error| {
        let why = if error.kind() == std::io::ErrorKind::AddrInUse {
            "the port is in use".to_owned()
        } else {
            error.to_string()
        };
        StartError::Failed(format!("cannot listen on {address}: {why}"))
    })
}

/// How others reach this master: with port 0 the port is known only now.
fn advertised(config: &Config, bound: &str) -> String {
    let wanted = config.advertised();
    match (wanted.rsplit_once(':'), bound.rsplit_once(':')) {
        (Some((host, "0")), Some((_, port))) => format!("{host}:{port}"),
        _ => wanted.to_owned(),
    }
}

fn raft_config(config: &Config, address: &str) -> RaftConfig {
    let mut peers = config.peers.clone();
    if peers.is_empty() {
        peers.insert(config.id, address.to_owned());
    }

    let election = Duration::from_millis(config.raft_election_ms);
    RaftConfig {
        id: config.id,
        address: address.to_owned(),
        peers,
        join: config.join,
        bootstrap: config.bootstrap.unwrap_or(false),
        dir: config.data.clone(),
        cluster_id: config.key.cluster_id(),
        key: config.key.clone(),
        reserve_bytes: config.reserve_bytes,
        state_cache_bytes: config.state_cache_bytes,
        state_engine: config.state_engine,
        snapshot_every_entries: config.snapshot_every_entries,
        heartbeat: Duration::from_millis(config.raft_heartbeat_ms),
        election: (election, election * 2),
        storage: config.storage.clone(),
    }
}

impl Master {
    /// `host:port` that clients, chunk daemons and other masters reach it by.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// This master's Raft node.
    #[must_use]
    pub fn node(&self) -> &Arc<raft::Node> {
        &self.master.node
    }

    /// What its metrics endpoint shows.
    #[must_use]
    pub fn metrics(&self) -> Arc<dyn dfs_telemetry::Source> {
        Arc::clone(&self.metrics)
    }

    /// Waits for a fatal error, such as a failed disk, and returns its cause.
    pub async fn failed(&self) -> String {
        tokio::select! {
            biased;
            cause = self.master.node.failed() => cause,
            cause = self.master.keys.failed() => cause,
        }
    }

    /// Transfers leadership if this master leads, stops serving, then stops the log. Abandons tasks that do
    /// not end in time.
    pub async fn shutdown(mut self) {
        if let Err(reason) = self.master.node.hand_over(true).await {
            tracing::info!(%reason, "stopping without a leadership transfer");
        }
        self.master.stop();

        let stop = async {
            if let Err(error) = (&mut self.leader).await {
                tracing::error!(%error, "the leader's task ended");
            }
            if let Err(error) = (&mut self.trends).await {
                tracing::error!(%error, "the task of the trends ended");
            }
            drop(self.stop.take());
            if tokio::time::timeout(STREAMS_END, &mut self.server).await.is_err() {
                // Streams of peers that do not read, and the other masters' streams.
                self.server.abort();
            }
            self.master.node.shutdown().await;
        };

        if tokio::time::timeout(STOP, stop).await.is_err() {
            tracing::warn!("stopped before all tasks had ended");
            self.leader.abort();
            self.trends.abort();
            self.server.abort();
        }
    }
}
