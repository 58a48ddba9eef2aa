//! Erasure coding and a cloud tier under all faults. A client keeps changing its files and their policies.
//! Afterwards the data must reach its forms by itself and read back equal, and its removal must empty the
//! disks and the bucket.

use crate::checkers::Watch;
use crate::disk::SimDisk;
use crate::faults::Plan;
use crate::seeds::Report;
use crate::storage::SimStorage;
use crate::workload::{Model, Violation, Workload, during, verify_dir};
use crate::world::{self, FAULTS_END};
use crate::{bucket, chunks, strikes};
use dfs_client::{Client, ClientConfig};
use dfs_env::Env;
use dfs_proto::InodeNo;
use dfs_proto::v1::admin_client::AdminClient;
use dfs_proto::v1::tier_command::Action;
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::{self, Cred, ErasurePolicy, SetAttr, TierPolicy};
use dfs_transport::rpc::{Tuning, connect};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// One daemon may lose its disk while another one's rots, so the codes have two parity fragments.
const CHUNKDS: u64 = 5;
const DIR: &str = "dir";
/// Most of a run is waiting for grace periods, which a long tick makes cheap.
const TICK: Duration = Duration::from_millis(5);
const THINK: Duration = Duration::from_millis(100);
const SETTLE_S: u32 = 120;
const CORRUPTED: &str = "a disk corrupted a new fragment";
pub const FORMS: [&str; 4] = [
    "chunks in fragments",
    "chunks in the tier",
    "chunks in fragments and the tier",
    "chunks in replicas and the tier",
];

pub fn must() -> impl Iterator<Item = &'static str> {
    bucket::FAULTS.into_iter().chain(FORMS).chain([CORRUPTED])
}

pub fn run(seed: u64) -> Result<Report, Violation> {
    let mut sim = world::network_with_tick(seed, TICK);
    let mut cluster = world::start_cluster_of(&mut sim, seed, world::SESSION_TTL, CHUNKDS);
    let masters = cluster.storages();
    let disks: Vec<_> = cluster.disks().collect();
    bucket::state().random = SmallRng::seed_from_u64(seed);

    // Only encoding and re-encryption append to a reserved chunk, and the latter reads nothing back.
    for (number, (_, disk)) in (0..).zip(&disks).filter(|_| seed < crate::encryption::FIRST_SEED) {
        let master = Arc::clone(&masters[0]);
        let mut random = SmallRng::seed_from_u64(seed * CHUNKDS + number);
        disk.corrupt_fragments(Box::new(move |chunk| {
            dfs_master::state::is_reserved(master.kv(), chunk).expect("the state is in memory")
                && random.random_ratio(1, 20)
        }));
    }

    let (mut env, clocks) = world::client_env(1, seed);
    let name = world::client_name(1);
    let operations = Rc::new(Cell::new(0));

    // It is on the machine of a chunk daemon.
    env.disk = Arc::new(disks[0].1.clone());
    let done = Rc::clone(&operations);
    sim.client(name.clone(), async move {
        let ((), workload) =
            tokio::join!(change_tier(&env, world::addresses(), Action::Add), work(&env, &masters[0], seed));
        let workload = workload?;
        done.set(workload.done);
        Ok(settle(&env, workload.name_changes().0, workload.model(), &masters, &disks).await?)
    });

    cluster.clients.push((name.clone(), clocks));
    let mut plan = Plan::new(seed, &world::masters(), &cluster.chunkds(), &[name]);
    let mut watch = Watch::new(cluster.storages(), cluster.disks());
    strikes::drive(&mut sim, &mut plan, &cluster, &mut watch, seed)?;
    watch.at_end(&BTreeMap::new())?;

    let mut report = world::report(operations.get(), &plan, &sim.elapsed());
    report.append(&mut bucket::state().fired);
    report.insert(CORRUPTED.to_owned(), cluster.disks().map(|(_, disk)| disk.corrupted_fragments()).sum());
    for form in watch.forms.seen.values() {
        let kind = [form.tier == 0, form.tier_only, form.is_coded()].iter().position(|is| *is).unwrap_or(3);
        *report.entry(FORMS[kind].to_owned()).or_default() += 1;
    }
    Ok(report)
}

/// Without a cache, so that every read reaches the daemons.
pub async fn client(env: &Env) -> Result<Client, Violation> {
    let config = ClientConfig {
        connect_timeout: Duration::from_secs(60),
        read_cache: 0,
        ..ClientConfig::new(world::addresses())
    };
    during("connect", Client::connect(env.clone(), config).await)
}

/// The end of the simulation bounds its attempts.
pub async fn change_tier(env: &Env, masters: Vec<String>, action: Action) {
    let location = v1::BucketLocation::parse("s3://bucket", "http://simulated", "none").ok();
    let command = v1::TierCommand {
        action: action.into(),
        name: "cold".to_owned(),
        keys: None,
        connection: None,
        settings: Some(v1::TierSettings {
            location,
            bytes_per_second: 8 << 20,
            cache_bytes: 16 << 20,
            backup_every_s: 8,
            backups_kept: 1,
        }),
    };

    let request = async |address: &str| -> turmoil::Result {
        let mut master = AdminClient::new(connect(env, address, Tuning::default()).await?);
        let v1::StatusReply { now_ms, challenge, .. } =
            master.status(v1::StatusRequest::default()).await?.into_inner();
        let proof = world::key().proof("tier", command.digest(), now_ms, challenge).to_vec().into();
        Ok(master
            .change_tier(v1::ChangeTierRequest { command: Some(command.clone()), now_ms, proof })
            .await
            .map(drop)?)
    };

    for address in masters.iter().cycle() {
        if matches!(timeout(Duration::from_secs(3), request(address)).await, Ok(Ok(()))) {
            return;
        }
        sleep(THINK).await;
    }
}

async fn work(env: &Env, master: &Arc<SimStorage>, seed: u64) -> Result<Workload, Violation> {
    let client = client(env).await?;
    let cred = Cred::default();
    let mut random = SmallRng::seed_from_u64(seed);
    let mut workload = Workload::new(client.clone(), master, DIR, seed).await?;
    while turmoil::sim_elapsed() < Some(FAULTS_END) || workload.done < 30 {
        workload.step().await?;
        sleep(THINK).await;
        let has_daemons =
            dfs_master::state::nodes(master.kv()).is_ok_and(|nodes| nodes.len() as u64 >= CHUNKDS);
        if !(has_daemons && workload.done.is_multiple_of(6)) {
            continue;
        }

        let after_s = random.random_range(0..5_u32).saturating_sub(2);
        let has_tier = dfs_master::state::forms::tiers::read(master.kv()).is_ok_and(|row| row.last_tier > 0);
        let (data, parity) = [(0, 0), (2, 2), (3, 2)][random.random_range(0..3)];
        let tier = TierPolicy {
            tier: (has_tier && random.random()).into(),
            after_s,
            keep_local: random.random(),
            warm_until_s: 0,
        };

        let policy = SetAttr {
            erasure: Some(ErasurePolicy { data, parity, after_s }),
            tier: Some(tier),
            ..SetAttr::default()
        };

        for ino in workload
            .model()
            .values()
            .map(|(ino, _)| *ino)
            .filter(|_| random.random_ratio(1, 3))
            .chain([workload.name_changes().0])
        {
            during("set", client.setattr(&cred, SetAttr { ino: ino.get(), ..policy }).await)?;
            during("hurry", client.query_tree(&cred, ino, Topic::Conversion, &[]).await)?;
        }
    }

    verify_dir(&client, DIR, workload.model()).await?;
    during("shutdown", client.shutdown().await).map(|()| workload)
}

/// Polls until nothing is left.
pub async fn await_empty(
    what: &str,
    left: impl AsyncFn() -> Result<Vec<String>, Violation>,
) -> Result<(), Violation> {
    for _ in 0..SETTLE_S {
        if left().await?.is_empty() {
            return Ok(());
        }
        sleep(Duration::from_secs(1)).await;
    }
    Err(format!("{what} after {SETTLE_S} s: {:?}", left().await?))
}

async fn settle(
    env: &Env,
    dir: InodeNo,
    model: &Model,
    masters: &[Arc<SimStorage>],
    disks: &[(String, SimDisk)],
) -> Result<(), Violation> {
    let client = client(env).await?;
    let cred = Cred::default();
    for (name, (ino, _)) in model {
        await_empty(&format!("{name} lacks its form"), async || {
            let report = during("query", client.query_tree(&cred, *ino, Topic::Storage, &[]).await)?.storage;
            Ok(report
                .iter()
                .filter(|report| report.pending_bytes > 0)
                .map(|report| format!("{report:?}"))
                .collect())
        })
        .await?;
    }

    world::healed(masters, disks).await?;
    verify_dir(&client, DIR, model).await?;
    if let Some(first) = dfs_master::state::check_invariants(masters[0].kv()).first() {
        return Err(format!("I10: {first}"));
    }

    for name in model.keys() {
        during("unlink", client.unlink(&cred, dir, name.as_bytes()).await)?;
    }
    during("shutdown", client.shutdown().await)?;
    await_empty("space is not given back", async || {
        let objects: Vec<_> = bucket::state().objects.keys().cloned().collect();
        // The marker, one claim and one backup with its manifest stay.
        let is_clean = objects.len() == 4 && !objects.iter().any(|name| name.contains("/chunks"));
        Ok(chunks::on_disks(disks)
            .keys()
            .map(ToString::to_string)
            .chain(objects.into_iter().filter(|_| !is_clean))
            .collect())
    })
    .await
}
