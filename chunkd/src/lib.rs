//! The chunk daemon: stores append-only, replicated, checksummed chunks.
//!
//! * `store/`: the chunk files on local disks.
//! * `server/`: the gRPC service for clients and other daemons.
//! * `replication/`: append forwarding, and the commands that build a chunk: copy, rewrite and convert.
//! * `forms/`: the erasure codec, and reads from fragments and cloud tiers. `replication/` builds on it.
//! * `read_stream.rs`: verified reads from another daemon, for both.
//! * `control_stream.rs`: heartbeats to the leader and commands from it.
//! * `stop_notice.rs`: the request for maintenance at a clean stop.
//! * `access.rs`: the checks of peers and access tokens.
//! * `data_dir/`: the identity, cluster history and Raft term of the data directories.
//! * `disks/`: adds, drains, levels and removes disks while the daemon runs.

mod access;
pub mod config;
mod control_stream;
mod data_dir;
mod disks;
mod forms;
mod metrics;
mod read_stream;
mod replication;
mod server;
mod settings_file;
mod stop_notice;
pub mod store;
mod succession;
mod traffic;

pub use config::Config;
pub use data_dir::erase::erase;
pub use data_dir::identity::StartError;
pub use settings_file::SettingsFile;

use access::Access;
use control_stream::{ControlStream, NodeInfo};
use data_dir::disk_states::DiskStates;
use data_dir::identity::{Claim, DiskProbe, Locks};
use dfs_env::Env;
use dfs_proto::limits::MESSAGE_MAX;
use dfs_proto::v1;
use dfs_transport::rpc::{self, Tuning};
use dfs_transport::tls::renewal::Renewer;
use disks::Disks;
use futures::future::{BoxFuture, join};
use replication::copy::Copier;
use server::{ChunkService, Context};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use store::Store;
use store::dirs::{DataDir, Dirs};
use store::disk_watchdog::HUNG;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// How long a clean stop waits for connections to end, and for the disk.
const STOP_CONNECTIONS: Duration = Duration::from_secs(2);
const STOP_SYNC: Duration = Duration::from_secs(15);

/// A running chunk daemon. Dropping it stops it without a last sync.
pub struct Daemon {
    address: String,
    node: u64,
    store: Store,
    awaiting_admission: Arc<AtomicBool>,
    attached: Arc<AtomicBool>,
    control: ControlStream,
    stop: watch::Sender<bool>,
    tasks: Vec<JoinHandle<()>>,
    locks: Locks,
}

/// The cluster that a daemon with these settings would serve. Reads no data directory.
///
/// # Errors
/// The cluster key or the credential cannot be used.
pub fn cluster_id(env: Env, config: &Config) -> Result<String, StartError> {
    Ok(Access::open(env, config)?.0.cluster_id)
}

impl Daemon {
    /// Opens the data directories, listens, and begins to look for the leading master. Reads are served
    /// from here on. So are appends that name this daemon; others need the leader's admission.
    ///
    /// # Errors
    /// [`StartError`]: one clear line, for exit status 2 or 1.
    pub fn start(env: Env, config: Config) -> BoxFuture<'static, Result<Self, StartError>> {
        // Boxed, the whole daemon is compiled here, not again in each program that starts one.
        Box::pin(Self::begin(env, config))
    }

    async fn begin(env: Env, config: Config) -> Result<Self, StartError> {
        let (access, env) = Access::open(env, &config)?;
        let cluster = access.cluster_id.clone();
        let access = Arc::new(access);

        // Before anything is claimed: a start on a port in use creates no data directory.
        let listener =
            env.net.listen(&config.listen).await.map_err(|error| {
                StartError::Failed(format!("cannot listen on {}: {error}", config.listen))
            })?;
        let (claim, states) = claim_directories(&env, &config.data, &cluster).await?;

        let listening = listener
            .address()
            .map_err(|error| StartError::Failed(format!("cannot listen on {}: {error}", config.listen)))?;
        let address = config.advertise.unwrap_or(listening);
        let reserve = config.reserve.get();
        let dirs =
            Dirs::new(env.clone(), claim.dirs, config.capacity.map(dfs_proto::units::ByteSize::get), reserve)
                .with_patience(Duration::from_millis(config.patience_ms));
        let store = Store::open(env.clone(), dirs, &cluster).await;
        let (stop, stopping) = watch::channel(false);

        let copier = Arc::new(Copier::new(env.clone(), store.clone(), access.cluster_key.clone()));
        let context = Arc::new(Context::new(
            env.clone(),
            store.clone(),
            Arc::clone(&access),
            Arc::clone(&copier.forms),
            claim.node,
            address.clone(),
            stopping.clone(),
        ));

        let awaiting_admission = Arc::clone(&context.awaiting_admission);
        let incoming = server::framed::divert(Arc::clone(&context), listener);
        let service = v1::chunk_server::ChunkServer::new(ChunkService(Arc::clone(&context)))
            .max_decoding_message_size(MESSAGE_MAX)
            .max_encoding_message_size(MESSAGE_MAX);
        let mut stopped = stopping.clone();
        let logs = dfs_telemetry::log_service::service(access.clone());

        let serving = rpc::server(Tuning::default())
            .add_service(service)
            .add_service(server::backup_store::service(&context, reserve))
            .add_service(server::revocation_store::service(&context))
            .add_service(logs)
            .serve_with_incoming_shutdown(incoming, async move {
                drop(stopped.wait_for(|stopping| *stopping).await);
            });

        let info = NodeInfo {
            node: claim.node,
            instance: env.random(),
            address: address.clone(),
            host: config.host.unwrap_or_else(hostname),
            rack: config.rack,
        };

        let masters = control_stream::known_masters(&env, &config.masters, &store);
        let terms = Arc::new(claim.terms);
        let renewer = Renewer::new(&env, &config.masters);
        let learned_masters = Arc::default();
        let attached = Arc::default();
        let history = Arc::new(claim.history);
        let disks = Arc::new(Disks::new(
            store.clone(),
            Arc::clone(&terms),
            Arc::clone(&history),
            cluster.clone(),
            claim.node,
            states,
        ));

        let control = ControlStream {
            env,
            store: store.clone(),
            copier,
            access,
            masters,
            learned_masters,
            info,
            terms,
            history,
            disks: Arc::clone(&disks),
            awaiting_admission: Arc::clone(&awaiting_admission),
            attached: Arc::clone(&attached),
        };

        let scrubbed = store.clone();
        let mut stopped = stopping.clone();
        let scrub = async move {
            tokio::select! {
                _ = join(disks.run(), scrubbed.scrub(config.scrub_bandwidth.map(dfs_proto::units::ByteSize::get))) => {}
                _ = stopped.wait_for(|stopping| *stopping) => {}
            }
        };

        let mut stopped = stopping.clone();
        let mut tasks = vec![
            tokio::spawn(async move {
                if let Err(error) = serving.await {
                    tracing::error!(%error, "the server ended");
                }
                context.drained().await;
            }),
            tokio::spawn(control.clone().run(stopping)),
            tokio::spawn(scrub),
        ];

        if let Some(renewer) = renewer {
            tasks.push(tokio::spawn(async move {
                tokio::select! {
                    () = renewer.run(|| true) => {}
                    _ = stopped.wait_for(|stopping| *stopping) => {}
                }
            }));
        }

        tracing::info!(node = claim.node, address, cluster, "chunk daemon started");
        Ok(Self {
            address,
            node: claim.node,
            store,
            awaiting_admission,
            attached,
            control,
            stop,
            tasks,
            locks: claim.locks,
        })
    }

    /// Puts those of the settings' data directories into use that have the file `NEW-DISK`.
    pub async fn add_marked_disks(&mut self, data: &[PathBuf]) {
        let added = data.iter().map(|path| self.control.disks.add_if_marked(path.clone()));
        for dir in futures::future::join_all(added).await.into_iter().flatten() {
            self.locks.add(dir);
        }
    }

    /// Makes a daemon take all appends without the leader's admission, for tests that run no master.
    #[doc(hidden)]
    pub fn assume_admitted(&self) {
        self.awaiting_admission.store(false, Ordering::Relaxed);
    }

    /// What others reach this daemon by.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// This daemon's number.
    #[must_use]
    pub fn node(&self) -> u64 {
        self.node
    }

    /// Its metrics and readiness.
    #[must_use]
    pub fn metrics(&self) -> Arc<dyn dfs_telemetry::Source> {
        Arc::new(metrics::Metrics {
            node: self.node,
            store: self.store.clone(),
            attached: Arc::clone(&self.attached),
        })
    }

    /// The chunks it holds, for checkers.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// As [`Self::shutdown`], and asks the leader to defer repair until the daemon is back, at most so long.
    pub async fn shutdown_for(self, absence: Duration) {
        let control = self.control.clone();
        join(self.shutdown(), stop_notice::send(&control, absence)).await;
    }

    /// Ends all streams, makes everything durable that was written, and lets go of the data directories.
    /// Bounded.
    pub async fn shutdown(mut self) {
        self.stop.send_replace(true);
        let ended = futures::future::join_all(self.tasks.iter_mut());
        if tokio::time::timeout(STOP_CONNECTIONS, ended).await.is_err() {
            tracing::debug!("some connections did not end in time and are dropped");
        }
        for task in &self.tasks {
            task.abort();
        }
        if tokio::time::timeout(STOP_SYNC, self.store.sync_all()).await.is_err() {
            tracing::warn!("the disk did not finish the last sync within {STOP_SYNC:?}");
        }
    }
}

/// Takes possession of the data directories that have not been removed.
async fn claim_directories(
    env: &Env,
    data: &[PathBuf],
    cluster: &str,
) -> Result<(Claim, DiskStates), StartError> {
    let DiskProbe { good: mut paths, hung, has_identity } = match data {
        // Without it there is nothing to serve.
        [only] => DiskProbe { good: vec![only.clone()], ..DiskProbe::default() },
        all => data_dir::identity::answering(env, all, HUNG).await,
    };

    if !hung.is_empty() && !has_identity {
        // The others would get the number of another daemon.
        let text = "no responding disk holds this daemon's identity: check the disks of the data directories"
            .to_owned();
        return Err(StartError::Failed(text));
    }

    let claiming = env.clone();
    let id = cluster.to_owned();
    let mut claim_all = move || -> Result<_, StartError> {
        let mut states = DiskStates::read(&*claiming.disk, &paths);
        states.leave_out_removed(&*claiming.disk, &mut paths);
        let claim = data_dir::identity::claim(&claiming, &paths, &id)?;

        // A directory may be new, or have been away.
        let working: Vec<_> = claim.dirs.iter().filter(|dir| !dir.has_failed()).cloned().collect();
        if states.version > 0
            && let Err(error) = states.store(&*claiming.disk, &working)
        {
            tracing::warn!(%error, "cannot record the states of the disks");
        }
        Ok((claim, states))
    };
    let (mut claim, states) = env
        .blocking(move || Ok(claim_all()))
        .await
        .map_err(|error| StartError::Failed(error.to_string()))??;

    for path in data.iter().filter(|path| states.removed.contains(*path)) {
        tracing::info!(dir = %path.display(), "this data directory was removed: take it out of `data`");
    }
    for path in hung.into_iter().filter(|path| !states.removed.contains(path)) {
        tracing::error!(
            dir = %path.display(),
            "the disk of this data directory does not respond; continuing without it"
        );
        let dir = DataDir::new(path, Some("its disk did not respond at startup".to_owned()));
        dir.set_unread(true);
        claim.dirs.push(dir);
    }
    Ok((claim, states))
}

/// This machine's name.
fn hostname() -> String {
    let mut name = [0_u8; 256];
    // SAFETY: the buffer is writable and one byte longer than the length passed, so the name ends with a zero
    // byte.
    let result = unsafe { libc::gethostname(name.as_mut_ptr().cast(), name.len() - 1) };
    if result != 0 {
        tracing::warn!(
            "cannot read the hostname; using \"localhost\" as the failure domain: set `host` in the settings"
        );
        return "localhost".to_owned();
    }
    let length = name.iter().position(|byte| *byte == 0).unwrap_or(name.len());
    String::from_utf8_lossy(&name[..length]).into_owned()
}
