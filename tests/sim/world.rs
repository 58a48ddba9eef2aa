//! The simulated cluster: three masters, four chunk daemons and two clients, on turmoil's network, from one
//! seed.

use crate::authentication;
use crate::bandwidth::Downlink;
use crate::checkers::{Watch, i7, whole};
use crate::disk::SimDisk;
use crate::env::{Clocks, env};
use crate::faults::Plan;
use crate::seeds::Report;
use crate::storage::SimStorage;
use crate::strikes::{self, Cluster, Machine, Master};
use crate::workload::{Model, Violation, Workload, verify_dir};
use crate::{encryption, ghost, history};
use dfs_client::{Client, ClientConfig};
use dfs_env::Disk;
use dfs_proto::token::ClusterKey;
use dfs_proto::units::ByteSize;
use dfs_proto::{ByteOffset, InodeNo};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

const MASTERS: u64 = 3;
const CHUNKDS: u64 = 4;
const CLIENTS: u64 = 2;
const MASTER_PORT: u16 = 7100;
const CHUNKD_PORT: u16 = 7200;
/// Small chunks, so that many are sealed in a short run; larger than a record, so that crashes find some in
/// the middle.
const CHUNK_SIZE: u64 = 3 << 19;
/// Faults stop here; afterwards the cluster must settle and recover fully.
pub const FAULTS_END: Duration = Duration::from_secs(25);
/// How often a daemon came by at a leader that was replaced, and how often two masters' states were compared.
pub const OLD_LEADER: &str = "an old leader was met";
pub const COMPARED: &str = "states compared";
pub const COMPACTED: &str = "a chunk was compacted";
pub const DEFRAGMENTED: &str = "a file was defragmented";
/// How many commits the masters noted while their bytes were on their way.
pub const NOTED: &str = "noted beside its bytes";
/// How many metadata operations the clients acknowledged before the masters applied them.
pub const ASYNC_OPERATIONS: &str = "told before it was made";
/// How many of them were sent again, as bytes that come before them were not committed with them.
pub const SENT_AGAIN: &str = "sent again after its bytes";
/// How often a client read a chunk from the disk of its machine.
pub const READ_HERE: &str = "read without a daemon";
const THINK: Duration = Duration::from_millis(15);
/// Compaction must happen within a short run, too.
const COMPACT_AFTER_MS: u64 = 1_000;
pub const SESSION_TTL: Duration = Duration::from_secs(20);
/// How many times in a row, a tenth of a second apart, masters must be alike to be at rest; and how often it
/// is looked.
const STABLE_ROUNDS: u32 = 20;
const CATCH_UP: u32 = 600;
/// Seconds until everything must be whole again.
const HEALED: u32 = 150;
/// When every world begins.
pub const EPOCH: Duration = Duration::from_secs(1_700_000_000);
const RUN_END: Duration = Duration::from_secs(300);

#[derive(Default)]
struct Progress {
    operations: u64,
    told_early: u64,
    noted: u64,
    sent_again: u64,
    reads_here: u64,
    defragmented: u64,
    models: Vec<(String, Model)>,
    /// Of each directory, how many changes of its names.
    acknowledged: BTreeMap<InodeNo, u64>,
    finished: u64,
    history: Arc<history::Shared>,
}

const KEY: &[u8] = b"a key for simulated clusters";

pub fn key() -> ClusterKey {
    ClusterKey::new(KEY).expect("long enough")
}

pub fn masters() -> Vec<String> {
    (1..=MASTERS).map(|id| format!("master-{id}")).collect()
}

pub fn addresses() -> Vec<String> {
    masters().iter().map(|host| format!("{host}:{MASTER_PORT}")).collect()
}

/// What makes the faults of a seed, from masters, chunk daemons and clients.
pub type Faults = fn(u64, &[String], &[String], &[String]) -> Plan;

/// Runs one seed to its end.
pub fn run(seed: u64, faults: Faults) -> Result<Report, Violation> {
    let mut sim = network(seed);
    let mut cluster = start_cluster(&mut sim, seed, SESSION_TTL);
    let progress = Arc::new(Mutex::new(Progress::default()));
    for id in 1..=CLIENTS {
        let clocks = start_client(&mut sim, id, seed, Arc::clone(&progress), &cluster);
        cluster.clients.push((client_name(id), clocks));
    }

    let clients: Vec<String> = (1..=CLIENTS).map(client_name).collect();
    let mut plan = faults(seed, &masters(), &cluster.chunkds(), &clients);
    let mut watch = Watch::new(cluster.storages(), cluster.disks());
    let damage = strikes::drive(&mut sim, &mut plan, &cluster, &mut watch, seed)?;
    let progress = progress.lock();
    watch.at_end(&progress.acknowledged)?;

    if progress.operations < 50 {
        return Err(format!("only {} operations were done", progress.operations));
    }

    let mut report = report(progress.operations, &plan, &(&progress.models, sim.elapsed()));
    report.extend(damage.0.into_iter().map(|(what, count)| (what.to_owned(), count)));
    report.insert(OLD_LEADER.to_owned(), cluster.greeted.load(Ordering::Relaxed));
    report.insert(COMPARED.to_owned(), watch.compared());
    report.insert(COMPACTED.to_owned(), watch.compacted());
    report.insert(DEFRAGMENTED.to_owned(), progress.defragmented);
    report.insert(ASYNC_OPERATIONS.to_owned(), progress.told_early);

    let identities = dfs_master::state::access::identities(cluster.storages()[0].kv());
    report.insert(authentication::REGISTERED.to_owned(), identities.map_or(0, |all| all.len() as u64));
    report.insert(history::VERIFIED.to_owned(), progress.history.verified.load(Ordering::Relaxed));
    report.insert(NOTED.to_owned(), progress.noted);
    report.insert(SENT_AGAIN.to_owned(), progress.sent_again);
    report.insert(READ_HERE.to_owned(), progress.reads_here);

    let row =
        dfs_master::state::cluster_row(cluster.storages()[0].kv()).map_err(|error| error.to_string())?;
    report.insert(encryption::ROTATED.to_owned(), row.map_or(0, |row| row.data_key.saturating_sub(1).into()));
    Ok(report)
}

/// Masters and chunk daemons, running, and no clients yet.
pub fn start_cluster(sim: &mut turmoil::Sim<'_>, seed: u64, session_ttl: Duration) -> Cluster {
    start_cluster_of(sim, seed, session_ttl, CHUNKDS)
}

pub fn start_cluster_of(
    sim: &mut turmoil::Sim<'_>,
    seed: u64,
    session_ttl: Duration,
    chunkds: u64,
) -> Cluster {
    start_cluster_with(sim, seed, session_ttl, chunkds, |_| ())
}

pub fn start_cluster_with(
    sim: &mut turmoil::Sim<'_>,
    seed: u64,
    session_ttl: Duration,
    chunkds: u64,
    adjust: fn(&mut dfs_chunkd::Config),
) -> Cluster {
    let masters: Vec<_> =
        (1..=MASTERS).map(|id| start_master(sim, id, seed, session_ttl, &addresses())).collect();
    // In two of five worlds, some or all masters trust their state store, as with fjall.
    let durable = match seed % 5 {
        3 => 2,
        4 => masters.len(),
        _ => 0,
    };
    masters.iter().take(durable).for_each(|master| master.storage.make_durable());

    let known = [addresses(), vec![format!("{}:{MASTER_PORT}", ghost::HOST)]].concat();
    let machines = (1..=chunkds).map(|id| start_chunkd_with(sim, id, seed, &known, adjust)).collect();
    let greeted = Arc::new(AtomicU64::new(0));
    ghost::start(sim, seed, MASTER_PORT, Arc::clone(&greeted));
    encryption::start_operator(sim, seed);
    Cluster { masters, machines, clients: Vec::new(), greeted }
}

/// A client's machine.
pub fn client_name(id: u64) -> String {
    format!("client-{id}")
}

/// What a seed did, with a digest of what happened.
pub fn report(operations: u64, plan: &Plan, happened: &impl Hash) -> Report {
    let faults = plan.fired().iter().map(|(fault, count)| ((*fault).to_owned(), *count));
    let all = [("operations".to_owned(), operations), ("trace".to_owned(), digest(happened))];
    all.into_iter().chain(faults).collect()
}

/// A digest of what happened.
pub fn digest(happened: &impl Hash) -> u64 {
    let mut trace = DefaultHasher::new();
    happened.hash(&mut trace);
    trace.finish()
}

/// The network, and the order of everything, from a seed.
pub fn network<'a>(seed: u64) -> turmoil::Sim<'a> {
    network_with_tick(seed, Duration::from_millis(1))
}

pub fn network_with_tick<'a>(seed: u64, tick: Duration) -> turmoil::Sim<'a> {
    network_builder(seed, tick).build()
}

pub fn network_builder(seed: u64, tick: Duration) -> turmoil::Builder {
    let mut builder = turmoil::Builder::new();
    builder
        .rng_seed(seed)
        // Not that of this machine, which is another every time.
        .epoch(SystemTime::UNIX_EPOCH + EPOCH)
        .enable_random_order()
        .tick_duration(tick)
        .simulation_duration(RUN_END)
        .min_message_latency(Duration::from_micros(100))
        .max_message_latency(Duration::from_millis(5))
        .tcp_capacity(1 << 16);
    builder
}

/// What the world is to a client.
pub fn client_env(id: u64, seed: u64) -> (dfs_env::Env, Arc<Clocks>) {
    let clocks = Clocks::new(seed ^ (id << 24));
    let env = env(&SimDisk::default(), &clocks, seed ^ (id << 24));
    (authentication::secure(env, seed, dfs_proto::v1::Role::Admin), clocks)
}

/// One master of the group at these addresses.
pub fn start_master(
    sim: &mut turmoil::Sim<'_>,
    id: u64,
    seed: u64,
    session_ttl: Duration,
    group: &[String],
) -> Master {
    start_master_with(sim, id, seed, session_ttl, group, |_| ())
}

pub fn start_master_with(
    sim: &mut turmoil::Sim<'_>,
    id: u64,
    seed: u64,
    session_ttl: Duration,
    group: &[String],
    adjust: impl Fn(&mut dfs_master::Config) + Copy + 'static,
) -> Master {
    let group = group.to_vec();
    // In every third world a sync takes no time: then more is done.
    let storage = SimStorage::with_sync_time(Duration::from_millis(seed % 3));
    let clocks = Clocks::new(seed ^ (id << 8));
    let mut env = env(&storage.disk, &clocks, seed ^ (id << 8));
    let downlink = Downlink::of(&mut env);
    let host = format!("master-{id}");
    let kept = Arc::clone(&storage);

    sim.host(host.as_str(), move || {
        let env = env.clone();
        let storage = Arc::clone(&kept);
        let group = group.clone();
        async move {
            let mut config = master_config(&env, id, seed, session_ttl, &group, &storage);
            adjust(&mut config);
            let _master = dfs_master::start(env, config).await?;
            std::future::pending::<()>().await;
            Ok(())
        }
    });

    Master { host, storage, downlink, clocks }
}

pub fn master_config(
    env: &dfs_env::Env,
    id: u64,
    seed: u64,
    session_ttl: Duration,
    group: &[String],
    storage: &SimStorage,
) -> dfs_master::Config {
    let listen = format!("master-{id}:{MASTER_PORT}");
    let mut config = dfs_master::Config::new(id, &listen, Path::new("/data"), key());
    config.peers = (1..).zip(group.iter().cloned()).collect();
    config.encryption = encryption::configure(env, seed);
    config.chunk_size = CHUNK_SIZE;
    config.trash = history::trash(seed);

    // Snapshots and purges must happen within a short run.
    config.snapshot_every_entries = 200;
    config.compact_after_ms = COMPACT_AFTER_MS;
    config.session_ttl_ms = u64::try_from(session_ttl.as_millis()).expect("short");
    config.authentication = authentication::mode(seed);
    config.raft_heartbeat_ms = 100;
    config.raft_election_ms = 500;
    config.storage = storage.setting();
    config
}

pub fn start_chunkd(sim: &mut turmoil::Sim<'_>, id: u64, seed: u64, masters: &[String]) -> Machine {
    start_chunkd_with(sim, id, seed, masters, |_| ())
}

pub fn start_chunkd_with(
    sim: &mut turmoil::Sim<'_>,
    id: u64,
    seed: u64,
    masters: &[String],
    adjust: fn(&mut dfs_chunkd::Config),
) -> Machine {
    let masters = masters.to_vec();
    let host = format!("chunkd-{id}");
    let disk = SimDisk::default();
    disk.replace(Path::new("/etc/key"), KEY).expect("an empty disk takes a file");

    let clocks = Clocks::new(seed ^ (id << 16));
    let env = env(&disk, &clocks, seed ^ (id << 16));
    let credential = authentication::install(&env, seed);
    let name = host.clone();
    sim.host(host.as_str(), move || {
        let env = env.clone();
        let name = name.clone();
        let masters = masters.clone();
        let credential = credential.clone();
        async move {
            let mut config = dfs_chunkd::Config {
                listen: format!("{name}:{CHUNKD_PORT}"),
                advertise: Some(format!("{name}:{CHUNKD_PORT}")),
                masters,
                data: vec!["/data".into()],
                cluster_key_file: "/etc/key".into(),
                credential,
                authentication: None,
                tls: false,
                host: Some(name),
                rack: String::new(),
                capacity: None,
                reserve: ByteSize(0),
                scrub_bandwidth: Some(ByteSize(16 << 20)),
                telemetry: dfs_chunkd::config::Telemetry::default(),
                patience_ms: 1_500,
            };
            adjust(&mut config);

            let data = config.data.clone();
            let mut daemon = dfs_chunkd::Daemon::start(env, config).await?;
            if data.len() > 1 {
                loop {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    daemon.add_marked_disks(&data).await;
                }
            }
            std::future::pending::<()>().await;
            Ok(())
        }
    });

    Machine { host, disk, clocks }
}

/// Waits until all masters have applied the same entries, and no more come; then they must have the same
/// state. Compared at that moment: a chunk may be compacted in the very next one.
pub async fn rest(masters: &[Arc<SimStorage>]) -> Result<(), Violation> {
    let mut alike = 0;
    for _ in 0..CATCH_UP {
        tokio::time::sleep(Duration::from_millis(100)).await;
        alike = if i7::alike(masters)? { alike + 1 } else { 0 };
        if alike == STABLE_ROUNDS {
            return i7::check(masters);
        }
    }
    Err(format!("after {CATCH_UP} tenths of a second the masters are not at rest"))
}

/// Waits until everything that faults took has been made up for: a dead daemon is given up after some time,
/// and a scrub finds bits that flipped.
pub async fn healed(masters: &[Arc<SimStorage>], disks: &[(String, SimDisk)]) -> Result<(), Violation> {
    let mut left = Ok(());
    for _ in 0..HEALED {
        // They need not be alike: the checkers of the end look at all of them.
        left = masters.iter().try_for_each(|master| whole::check(master, disks));
        if left.is_ok() {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    left.map_err(|what| format!("after {HEALED} seconds: {what}"))
}

fn start_client(
    sim: &mut turmoil::Sim<'_>,
    id: u64,
    seed: u64,
    progress: Arc<Mutex<Progress>>,
    cluster: &Cluster,
) -> Arc<Clocks> {
    let (mut env, clocks) = client_env(id, seed);
    let masters = cluster.storages();
    let disks = cluster.disks().collect::<Vec<_>>();
    if id == 1 {
        // It is on the machine of a chunk daemon.
        env.disk = Arc::new(disks[0].1.clone());
    }

    sim.client(client_name(id), async move {
        let config = ClientConfig {
            name: client_name(id),
            connect_timeout: Duration::from_secs(60),
            ..ClientConfig::new(addresses())
        };

        let client = Client::connect(env.clone(), config.clone()).await?;
        let name = format!("dir-{id}");
        let mut workload = Workload::new(client.clone(), &masters[0], &name, seed ^ id).await?;
        let shared = Arc::clone(&progress.lock().history);
        let dir = workload.name_changes().0;

        let mut historian = history::Historian::start(&client, id, seed, shared, dir).await?;
        while turmoil::sim_elapsed().expect("in the simulation") < FAULTS_END + Duration::from_secs(5) {
            workload.step().await.map_err(|violation| format!("{name}: {violation}"))?;
            if let Some(historian) = &mut historian {
                historian.after_step(&workload).await?;
            }
            // A program thinks between two operations; without this a run is thousands of them and takes
            // minutes.
            tokio::time::sleep(THINK).await;
        }

        let scattered = workload.scattered();
        {
            let mut progress = progress.lock();
            progress.operations += workload.done;
            progress.told_early += client.async_op_count();
            progress.noted += client.prepared_commit_count();
            progress.sent_again += client.replayed_op_count();
            progress.reads_here += client.short_circuit_reads().all;
            // A world with history also changes the directory outside the workload.
            progress.acknowledged.extend(historian.is_none().then(|| workload.name_changes()));
            progress.models.push((name, workload.into_model()));
            progress.finished += 1;
        }

        // Both clients are done: each must see what the other did.
        while progress.lock().finished < CLIENTS {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }

        let models = progress.lock().models.clone();
        for (name, model) in &models {
            verify_dir(&client, name, model)
                .await
                .map_err(|violation| format!("client-{id} in {name}: {violation}"))?;
        }

        client.shutdown().await?;
        healed(&masters, &disks).await?;
        rest(&masters).await?;
        for ino in scattered {
            let pieces = dfs_master::state::slices(masters[0].kv(), ino, ByteOffset(0), 2)?;
            progress.lock().defragmented += u64::from(pieces.len() == 1);
        }

        if let Some(historian) = historian {
            historian.finish(Client::connect(env, config).await?, dir, &masters[0]).await?;
            rest(&masters).await?;
        }
        Ok(())
    });

    clocks
}
