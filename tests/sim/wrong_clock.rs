//! One machine's clock is wrong by months and is corrected (I20). Then the cluster is off for a year, and
//! every retention must end. The seed chooses the cluster, the machine, the error and the restarts.

use crate::checkers::i20::Retained;
use crate::env::Clocks;
use crate::mishaps::Outcome;
use crate::seeds::Report;
use crate::strikes::Master;
use crate::workload::Violation;
use crate::world;
use dfs_client::{Client, ClientConfig, FileSystem};
use dfs_env::Env;
use dfs_proto::InodeNo;
use dfs_proto::v1::admin_client::AdminClient;
use dfs_proto::v1::tree_change::Op;
use dfs_proto::v1::{BackupRequest, CreateSnapshot, Cred, SetTrash, StatusRequest, Timestamp};
use dfs_transport::rpc::{Tuning, connect};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use std::sync::Arc;
use std::time::Duration;

const AHEAD: &str = "a clock was ahead";
const BEHIND: &str = "a clock was behind";
const FROM_BOOT: &str = "a clock was wrong from boot";
const REWOUND: &str = "the time was set back";
const EXPIRED: &str = "retention ended after a power-off";
pub const MUST: [&str; 5] = [AHEAD, BEHIND, FROM_BOOT, REWOUND, EXPIRED];

const DAY_MS: u64 = 86_400_000;
/// The numbers of masters and chunk daemons. The last cluster has a single clock.
const SHAPES: [(u64, u64); 4] = [(3, 3), (1, 3), (1, 1), (1, 0)];
/// Seconds in which the cluster time follows the clocks.
const SETTLED_S: u64 = 20;

struct Site<'a> {
    sim: turmoil::Sim<'a>,
    addresses: Vec<String>,
    masters: Vec<Master>,
    /// Masters first.
    servers: Vec<(String, Arc<Clocks>)>,
    retained: Retained,
    seed: u64,
    clients: u64,
}

impl Site<'_> {
    fn start(seed: u64, masters: u64, daemons: u64) -> Self {
        let mut sim = world::network_with_tick(seed, Duration::from_millis(5));
        let addresses = world::addresses()[..masters as usize].to_vec();
        let start_master = |id| world::start_master(&mut sim, id, seed, world::SESSION_TTL, &addresses);
        let masters: Vec<_> = (1..=masters).map(start_master).collect();

        let mut servers: Vec<_> =
            masters.iter().map(|master| (master.host.clone(), Arc::clone(&master.clocks))).collect();
        let daemons = (1..=daemons).map(|id| world::start_chunkd(&mut sim, id, seed, &addresses));
        servers.extend(daemons.map(|machine| (machine.host, machine.clocks)));
        Self { sim, addresses, masters, servers, retained: Retained::default(), seed, clients: 0 }
    }

    fn wait(&mut self, seconds: u64) -> Outcome<()> {
        let end = self.sim.elapsed() + Duration::from_secs(seconds);
        while self.sim.elapsed() < end {
            self.sim.step()?;
        }
        Ok(())
    }

    fn restart(&mut self) {
        for (host, _) in &self.servers {
            self.sim.bounce(host.as_str());
        }
    }

    /// Runs [`work`] on a machine whose clock is right.
    fn work(&mut self, expects_real_time: bool) -> Outcome<()> {
        self.clients += 1;
        let (env, _) = world::client_env(self.clients, self.seed);
        let working = work(env, self.addresses.clone(), self.clients, expects_real_time);
        self.sim.client(world::client_name(self.clients), working);
        self.sim.run()?;
        self.wait(2)
    }

    fn read(&self) -> Outcome<Retained> {
        Ok(Retained::read(self.masters[0].storage.kv())?)
    }

    fn check(&mut self) -> Outcome<()> {
        let later = self.read()?;
        Ok(self.retained.advance(later)?)
    }
}

/// Adds a trash entry, a locked snapshot and a backup, and tries to delete the earlier snapshots.
async fn work(env: Env, masters: Vec<String>, round: u64, expects_real_time: bool) -> Outcome<()> {
    let config = ClientConfig { connect_timeout: Duration::from_secs(30), ..ClientConfig::new(&masters) };
    let client = Client::connect(env.clone(), config).await?;
    let fs = FileSystem::from_client(client.clone(), Cred::default());
    let change = async |op| client.change_tree(&Cred::default(), InodeNo::ROOT, op).await;

    change(Op::SetTrash(SetTrash { seconds: Some(DAY_MS / 1000) })).await?;
    fs.mkdir("/removed", 0o755).await?;
    fs.sync().await?;
    fs.remove("/removed/").await?;

    let locked_until = Some(Timestamp::from_millis(fs.now().millis() + DAY_MS));
    let create = CreateSnapshot { name: round.to_string().into(), locked_until, ..CreateSnapshot::default() };
    let snapshot = change(Op::CreateSnapshot(create)).await?.snapshots.remove(0);
    for earlier in 1..round {
        let _judged_by_the_checker = change(Op::DeleteSnapshot(earlier.to_string().into())).await;
    }

    let modified_ms = snapshot.attr.and_then(|root| root.mtime).map_or(0, Timestamp::millis);
    let error_s = modified_ms.abs_diff(env.clock.system_ms()) / 1000;
    if expects_real_time && error_s > 60 {
        return Err(format!("I20: a new timestamp is wrong by {error_s} s").into());
    }

    back_up(&env, &client.leader()).await?;
    Ok(client.shutdown().await?)
}

async fn back_up(env: &Env, leader: &str) -> Outcome<()> {
    let mut master = AdminClient::new(connect(env, leader, Tuning::default()).await?);
    let status = master.status(StatusRequest::default()).await?.into_inner();
    let proof = world::key().proof("backup", 0, status.now_ms, status.challenge).to_vec().into();
    let mut parts = master.backup(BackupRequest { now_ms: status.now_ms, proof }).await?.into_inner();
    while parts.message().await?.is_some() {}
    Ok(())
}

pub fn run(seed: u64) -> Result<Report, Violation> {
    simulate(seed).map_err(|error| error.to_string())
}

fn simulate(seed: u64) -> Outcome<Report> {
    let mut random = SmallRng::seed_from_u64(seed);
    let (masters, daemons) = SHAPES[seed as usize % SHAPES.len()];
    let mut site = Site::start(seed, masters, daemons);
    let mut events = Vec::new();
    site.wait(6)?;
    site.work(true)?;
    site.check()?;

    for _ in 0..2 {
        let candidates = if random.random_bool(0.8) { masters } else { masters + daemons };
        let clocks = Arc::clone(&site.servers[random.random_range(0..candidates) as usize].1);
        let (sign, direction) = if random.random() { (1, AHEAD) } else { (-1, BEHIND) };
        let error_ms = sign * random.random_range(100 * DAY_MS..300 * DAY_MS).cast_signed();
        events.push(direction);

        clocks.jump(error_ms);
        if random.random() {
            site.restart();
            events.push(FROM_BOOT);
        }
        site.wait(if random.random() { 3 } else { SETTLED_S })?;
        site.work(daemons > 0)?;
        site.check()?;

        clocks.jump(-error_ms);
        if random.random() {
            site.restart();
        }
        site.wait(SETTLED_S)?;
        site.work(true)?;
        site.check()?;
    }

    let cluster = dfs_master::state::cluster_row(site.masters[0].storage.kv())?.unwrap_or_default();
    events.extend(cluster.time.iter().flat_map(|steps| &steps.rewinds).map(|_| REWOUND));
    if daemons > 1 {
        power_off_for_a_year(&mut site)?;
        events.push(EXPIRED);
    }

    let mut report = Report::new();
    report.insert("operations".to_owned(), site.clients);
    report.insert("trace".to_owned(), world::digest(&site.sim.elapsed()));
    report.extend(events.into_iter().map(|event| (event.to_owned(), 1)));
    Ok(report)
}

fn power_off_for_a_year(site: &mut Site<'_>) -> Outcome<()> {
    for (_, clocks) in &site.servers {
        clocks.jump(365 * DAY_MS.cast_signed());
    }
    site.restart();
    site.wait(2 * SETTLED_S)?;
    site.work(false)?;

    match site.read()?.0.intersection(&site.retained.0).next() {
        Some((kind, number)) => Err(format!("{kind} {number} is still kept after a year").into()),
        None => Ok(()),
    }
}
