//! Two tenants and their neighbour share small daemons under all faults (I22, I23), with the trash, versions,
//! snapshots, clones, quotas, alerts and automatic backups on. Every third seed is encrypted, and every
//! fourth has an erasure code. In another fourth, a tenant leaves a dormant session. Afterwards the clocks
//! pass the end of each retention in turn.

mod links;
mod programs;
mod site;

pub use site::{authenticated, create_identity};

use crate::checkers::{Watch, i22, i23, whole};
use crate::disk::SimDisk;
use crate::env::{self, Clocks};
use crate::faults::Plan;
use crate::idle::{self, HOUR};
use crate::mishaps::Outcome;
use crate::seeds::Report;
use crate::storage::SimStorage;
use crate::workload::Violation;
use crate::{strikes, world};
use dfs_client::FileSystem;
use dfs_env::Env;
use dfs_master::state::{self, Kv};
use dfs_proto::InodeNo;
use dfs_proto::v1::alert::Rule;
use dfs_proto::v1::{Cred, SetAttr};
use dfs_transport::tls::Credential;
use programs::{Program, Results};
use site::{Member, NEIGHBOUR, TENANTS};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const REFUSED: &str = "a quota refused a write";
const ALERTED: &str = "trash expired beside an open alert";
const BACKED_UP: &str = "an automatic backup was taken";
const ENCRYPTED: &str = "the data was encrypted";
const CODED: &str = "a chunk was erasure-coded";
const SHORT: &str = "a daemon was nearly full";
const DORMANT: &str = "a session was dormant";
pub const MUST: [&str; 8] = [SHORT, DORMANT, REFUSED, ALERTED, BACKED_UP, ENCRYPTED, CODED, world::COMPACTED];

const TICK: Duration = Duration::from_millis(20);
const POLL: Duration = Duration::from_millis(100);
/// The last fault has healed by then.
const CALM: Duration = world::FAULTS_END.saturating_add(Duration::from_secs(10));
/// Background work gets so many rounds. Each skips a minute, and with it the grace periods.
const ROUNDS: u32 = 40;
const ROUND: Duration = Duration::from_secs(2);

/// What the machines share without the cluster.
struct World {
    seed: u64,
    masters: Vec<Arc<SimStorage>>,
    disks: Vec<(String, SimDisk)>,
    credentials: RefCell<BTreeMap<&'static str, Credential>>,
    results: RefCell<Vec<Results>>,
    report: RefCell<Report>,
}

pub fn run(seed: u64) -> Result<Report, Violation> {
    let mut network = world::network_builder(seed, TICK);
    let mut sim = network.simulation_duration(Duration::from_secs(600)).build();
    let mut cluster = site::start(&mut sim, seed);
    let shared = Rc::new(World {
        seed,
        masters: cluster.storages(),
        disks: cluster.disks().collect(),
        credentials: RefCell::default(),
        results: RefCell::default(),
        report: RefCell::default(),
    });

    sim.client("admin", Rc::clone(&shared).administer());
    for member in TENANTS.into_iter().chain([NEIGHBOUR]) {
        let clocks = Clocks::new(member.seed(seed));
        cluster.clients.push((member.name.to_owned(), Arc::clone(&clocks)));
        sim.client(member.name, Rc::clone(&shared).work(member, clocks));
    }

    let clients: Vec<_> = cluster.clients.iter().map(|(name, _)| name.clone()).collect();
    let mut plan = Plan::new(seed, &shared.master_hosts(), &cluster.chunkds(), &clients);
    let mut watch = Watch::new(cluster.storages(), cluster.disks());
    strikes::drive(&mut sim, &mut plan, &cluster, &mut watch, seed)?;
    watch.at_end(&BTreeMap::new())?;

    shared.count(CODED, watch.forms.seen.len() as u64);
    shared.count(world::COMPACTED, watch.compacted());
    let mut report = world::report(0, &plan, &sim.elapsed());
    report.extend(shared.report.take());
    Ok(report)
}

async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        sleep(POLL).await;
    }
}

impl World {
    fn kv(&self) -> &dyn Kv {
        self.masters[0].kv()
    }

    fn master_hosts(&self) -> Vec<String> {
        world::masters()[..self.masters.len()].to_vec()
    }

    fn count(&self, what: &str, times: u64) {
        *self.report.borrow_mut().entry(what.to_owned()).or_default() += times;
    }

    async fn work(self: Rc<Self>, member: Member, clocks: Arc<Clocks>) -> Outcome<()> {
        until(|| self.credentials.borrow().contains_key(member.name)).await;
        let credential = self.credentials.borrow_mut().remove(member.name).expect("it has arrived");
        let (env, client) = member.connect(credential, &clocks, self.seed).await?;
        let program = Program::new(FileSystem::from_client(client.clone(), member.cred()), member, self.seed);
        tracing::info!("begins");

        let outcome = if member.name == NEIGHBOUR.name {
            // The links find the leader through the program's session.
            let is_sharing = Cell::new(true);
            let links = async { links::run(&env, &client).await.map(|()| is_sharing.set(false)) };
            let files =
                program.run_neighbour(|| is_sharing.get() || self.results.borrow().len() < TENANTS.len());
            tokio::try_join!(links, files).map(|((), results)| results)
        } else {
            drop(client);
            let vanishes = member.name == TENANTS[1].name && self.seed % 4 == 3;
            program.run_tenant(self.kv(), vanishes).await
        };
        let results = outcome.map_err(|error| format!("I23: {}: {error}", member.name))?;
        tracing::info!("is done");

        self.count("operations", results.operations);
        self.count(REFUSED, results.refusals);
        self.results.borrow_mut().push(results);
        Ok(())
    }

    async fn administer(self: Rc<Self>) -> Outcome<()> {
        let (env, _) = world::client_env(1, site::authenticated(self.seed));
        let mut expected = self.set_up(&env).await?;
        let mut fullest = 0;
        while self.results.borrow().len() <= TENANTS.len() || env::now() < CALM {
            fullest = self.disks.iter().map(|(_, disk)| disk.used()).fold(fullest, u64::max);
            sleep(POLL).await;
        }
        self.count(SHORT, (fullest > site::CAPACITY / 10 * 9).into());
        until(|| state::sessions(self.kv()).is_ok_and(|sessions| sessions.is_empty())).await;
        self.count(DORMANT, state::dormancy::load(self.kv())?.sessions.len() as u64);

        for mut results in self.results.take() {
            expected.files.append(&mut results.files);
            expected.history.removed.append(&mut results.history.removed);
            expected.history.listed.append(&mut results.history.listed);
        }
        self.count(BACKED_UP, state::automatic_backups::read(self.kv())?.complete().count() as u64);
        self.count(ENCRYPTED, state::cluster_row(self.kv())?.map_or(0, |row| row.data_key.into()));
        self.pass_retentions(expected.history).await?;

        let fs = FileSystem::from_client(site::client(&env, self.seed).await?, Cred::default());
        for (path, data) in expected.files {
            if fs.read(&path).await? != data {
                return Err(format!("{path} differs from what was written").into());
            }
        }
        Ok(fs.shutdown().await?)
    }

    async fn set_up(&self, env: &Env) -> Outcome<Results> {
        let admin = site::client(env, self.seed).await?;
        let fs = FileSystem::from_client(admin.clone(), Cred::default());
        until(|| state::nodes(self.kv()).is_ok_and(|nodes| nodes.len() as u64 >= site::DAEMONS)).await;
        site::prepare(&fs, self.seed).await?;

        for member in [NEIGHBOUR].into_iter().chain(TENANTS) {
            let credential = member.create(env, &admin).await?;
            self.credentials.borrow_mut().insert(member.name, credential);
        }

        // The only snapshots of the neighbour's files: the scheduled one, and the admin's.
        let mut expected = Results::default();
        for (dir, snapshots) in [("/", 1), ("/home", 0), (NEIGHBOUR.dir, 1)] {
            expected.history.listed.push((InodeNo(fs.stat(dir).await?.ino), snapshots));
        }

        // A chunk whose dead bytes are all inside one extent.
        fs.write("/log", vec![1_u8; 100_000]).await?;
        fs.inode("/log").await?.set(SetAttr { size: Some(100), ..SetAttr::default() }).await?;
        expected.files.insert("/log".to_owned(), vec![1; 100]);

        fs.shutdown().await?;
        Ok(expected)
    }

    /// The trash and a dormant session last a day, and an alert three.
    async fn pass_retentions(&self, mut history: i23::History) -> Outcome<()> {
        self.settle(22 * HOUR, || {
            history.check(self.kv(), NEIGHBOUR.dir)?;
            TENANTS.iter().try_for_each(|tenant| i23::check_contained(self.kv(), tenant.dir, tenant.quota))
        })
        .await?;
        if let Some(first) = state::check_invariants(self.kv()).first() {
            return Err(format!("I15: {first}").into());
        }

        history.removed.clear();
        self.settle(3 * HOUR, || history.check(self.kv(), NEIGHBOUR.dir)).await?;
        let alerts = state::audit::read::alerts(self.kv())?.alerts;
        self.count(ALERTED, alerts.iter().any(|alert| alert.open && alert.rule() == Rule::MassChange).into());

        self.settle(48 * HOUR, || {
            history.check(self.kv(), "/")?;
            i22::check(self.kv(), &self.disks)?;
            Ok(self.masters.iter().try_for_each(|master| whole::check(master, &self.disks))?)
        })
        .await
    }

    /// Skips some time, and lets the jobs run until the check passes.
    async fn settle(&self, mut time: Duration, check: impl Fn() -> Outcome<()>) -> Outcome<()> {
        let daemons: Vec<_> = self.disks.iter().map(|(host, _)| host.clone()).collect();
        for _ in 0..ROUNDS {
            idle::skip(time, &self.master_hosts(), &daemons).await;
            sleep(ROUND).await;

            let Err(error) = check() else { return Ok(()) };
            tracing::info!(%error, "not settled");
            time = HOUR / 60;
        }
        check()
    }
}
