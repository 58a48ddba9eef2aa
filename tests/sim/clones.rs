//! A site of one master and one chunk daemon is cloned, and both use the same faulty bucket (I21). Each
//! removes a tiered file that the other keeps, and uploads a new one. Once the clone is gone, the bucket must
//! hold only what the original needs. Four seeds in a row have every variant.

use crate::checkers::i21;
use crate::disk::SimDisk;
use crate::env::{Clocks, env};
use crate::mishaps::Outcome;
use crate::seeds::Report;
use crate::storage::SimStorage;
use crate::workload::Violation;
use crate::{bucket, forms, world};
use dfs_client::{Client, ClientConfig, FileSystem};
use dfs_env::Env;
use dfs_proto::InodeNo;
use dfs_proto::v1::tier_command::Action;
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::{Cred, SetAttr, TierPolicy};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

pub const VARIANTS: [&str; 4] = [
    "a running master was cloned",
    "a running site was cloned",
    "a stopped master was cloned",
    "a stopped site was cloned",
];

const ORIGINAL: u64 = 1;
const CLONE: u64 = 2;
const TICK: Duration = Duration::from_millis(10);
const CHECK_EVERY_TICKS: u64 = 50;
const RUN_END: Duration = Duration::from_secs(900);
const SESSION_TTL: Duration = Duration::from_secs(3);
/// Long enough for a removed file's objects to be deleted, if nothing keeps them.
const COLLECTION_S: u64 = 45;

fn masters_of(site: u64) -> Vec<String> {
    vec![world::addresses().remove(site as usize - 1)]
}

fn hosts_of(site: u64) -> [String; 2] {
    [format!("master-{site}"), format!("chunkd-{site}")]
}

struct Sites<'a> {
    sim: turmoil::Sim<'a>,
    seed: u64,
    steps: u64,
    original: Arc<SimStorage>,
    /// While it lives.
    clone: Option<Arc<SimStorage>>,
    objects: i21::Objects,
}

impl Sites<'_> {
    /// Returns the chunk daemon's disk.
    fn start(&mut self, site: u64, storage: Arc<SimStorage>) -> SimDisk {
        let seed = self.seed;
        let env = env(&storage.disk, &Clocks::new(seed ^ (site << 8)), seed ^ (site << 8));
        self.sim.host(format!("master-{site}"), move || {
            let env = env.clone();
            let storage = Arc::clone(&storage);
            async move {
                let mut config =
                    world::master_config(&env, 1, seed, SESSION_TTL, &masters_of(site), &storage);
                config.listen = masters_of(site).remove(0);
                config.replicas = 1;
                let _master = dfs_master::start(env, config).await?;
                std::future::pending().await
            }
        });
        world::start_chunkd(&mut self.sim, site, seed, &masters_of(site)).disk
    }

    fn start_clone(&mut self, disk: &SimDisk, has_daemon: bool) -> Outcome<()> {
        let storage = self.original.copy()?;
        self.start(CLONE, Arc::clone(&storage)).copy_from(disk);
        self.clone = Some(storage);

        if !has_daemon {
            self.sim.crash(format!("chunkd-{CLONE}"));
        }
        for original in hosts_of(ORIGINAL) {
            for clone in hosts_of(CLONE) {
                self.sim.partition(original.as_str(), clone);
            }
        }
        Ok(())
    }

    /// Runs one step on a machine of its own, under the checker.
    fn run(&mut self, step: impl AsyncFnOnce(Env) -> Outcome<()> + 'static) -> Outcome<()> {
        self.steps += 1;
        let (env, _) = world::client_env(self.steps, self.seed);
        self.sim.client(world::client_name(self.steps), async move { step(env).await });

        let mut ticks = 0_u64;
        while !self.sim.step()? {
            ticks += 1;
            if ticks.is_multiple_of(CHECK_EVERY_TICKS) {
                self.objects.observe("the original", self.needed())?;
                let of_clone = self.clone.as_deref().map(i21::chunk_objects).unwrap_or_default();
                self.objects.observe("the clone", of_clone)?;
            }
        }
        Ok(())
    }

    fn needed(&self) -> BTreeSet<String> {
        &i21::chunk_objects(&self.original) | &i21::backup_objects(&self.original)
    }

    fn wait(&mut self, seconds: u64) -> Outcome<()> {
        self.run(async move |_| {
            sleep(Duration::from_secs(seconds)).await;
            Ok(())
        })
    }

    fn change_tier(&mut self, action: Action) -> Outcome<()> {
        self.run(async move |env| {
            forms::change_tier(&env, masters_of(ORIGINAL), action).await;
            Ok(())
        })
    }

    fn upload(&mut self, site: u64, path: &'static str) -> Outcome<()> {
        self.run(async move |env| {
            let client = connect(env, site).await?;
            let cred = Cred::default();
            let fs = FileSystem::from_client(client.clone(), cred.clone());
            fs.write(path, format!("{path} of site {site}").repeat(100)).await?;

            let ino = fs.stat(path).await?.ino;
            let tier = Some(TierPolicy { tier: 1, ..TierPolicy::default() });
            client.setattr(&cred, SetAttr { ino, tier, ..SetAttr::default() }).await?;
            loop {
                let reply = client.query_tree(&cred, InodeNo(ino), Topic::Conversion, &[]).await?;
                if reply.storage.is_some_and(|report| report.forms.iter().any(|form| form.tier_bytes > 0)) {
                    return Ok(client.shutdown().await?);
                }
                sleep(Duration::from_secs(1)).await;
            }
        })
    }

    fn remove(&mut self, site: u64, path: &'static str) -> Outcome<()> {
        self.run(async move |env| {
            let fs = FileSystem::from_client(connect(env, site).await?, Cred::default());
            fs.remove(path).await?;
            Ok(fs.shutdown().await?)
        })
    }

    fn await_clean_bucket(&mut self) -> Outcome<()> {
        let mut unneeded = Vec::new();
        for _ in 0..40 {
            self.wait(3)?;
            let needed = self.needed();
            unneeded =
                bucket::state().objects.keys().filter(|name| !needed.contains(*name)).cloned().collect();
            // The marker and one claim stay.
            if unneeded.len() == 2 && i21::chunk_objects(&self.original).len() == 2 {
                return Ok(());
            }
        }
        Err(format!("space is not given back: {unneeded:?}").into())
    }

    fn play(&mut self, has_daemon: bool, is_stopped: bool) -> Outcome<()> {
        let mut random = SmallRng::seed_from_u64(self.seed);
        let disk = self.start(ORIGINAL, Arc::clone(&self.original));
        self.change_tier(Action::Add)?;
        self.upload(ORIGINAL, "/kept-by-the-original")?;
        self.upload(ORIGINAL, "/kept-by-the-clone")?;
        self.wait(random.random_range(0..10))?;

        if is_stopped {
            hosts_of(ORIGINAL).into_iter().for_each(|host| self.sim.crash(host));
        }
        self.start_clone(&disk, has_daemon)?;
        self.remove(CLONE, "/kept-by-the-original")?;
        if has_daemon {
            self.upload(CLONE, "/new")?;
        }
        if random.random() {
            self.sim.bounce(format!("master-{CLONE}"));
        }
        self.wait(COLLECTION_S)?;

        if is_stopped {
            hosts_of(ORIGINAL).into_iter().for_each(|host| self.sim.bounce(host));
        }
        let backups = i21::backup_objects(&self.original);
        self.remove(ORIGINAL, "/kept-by-the-clone")?;
        self.upload(ORIGINAL, "/new")?;
        bucket::state().faults_end = self.sim.elapsed() + Duration::from_secs(COLLECTION_S / 3);
        self.wait(COLLECTION_S)?;
        if i21::backup_objects(&self.original) == backups {
            return Err("the original takes no backups beside its clone".into());
        }

        hosts_of(CLONE).into_iter().for_each(|host| self.sim.crash(host));
        let of_clone = self.clone.take().as_deref().map(i21::chunk_objects).unwrap_or_default();
        self.wait(if has_daemon { 20 } else { 90 })?;
        let unneeded = &of_clone - &self.needed();
        if !has_daemon && unneeded.iter().any(|name| bucket::state().objects.contains_key(name)) {
            return Err("objects are still kept for a mere copy that is gone".into());
        }

        self.change_tier(Action::AdoptAlone)?;
        self.await_clean_bucket()
    }
}

async fn connect(env: Env, site: u64) -> Outcome<Client> {
    let config =
        ClientConfig { connect_timeout: Duration::from_secs(60), ..ClientConfig::new(masters_of(site)) };
    Ok(Client::connect(env, config).await?)
}

pub fn run(seed: u64) -> Result<Report, Violation> {
    bucket::state().random = SmallRng::seed_from_u64(seed);
    bucket::state().faults_end = RUN_END;
    let sim = world::network_builder(seed, TICK).simulation_duration(RUN_END).build();
    let mut sites = Sites {
        sim,
        seed,
        steps: 0,
        original: SimStorage::new(),
        clone: None,
        objects: i21::Objects::default(),
    };

    let variant = seed as usize % VARIANTS.len();
    sites
        .play(variant & 1 != 0, variant & 2 != 0)
        .map_err(|error| format!("step {}: {error}", sites.steps))?;

    let counts =
        [("operations", sites.steps), ("trace", world::digest(&sites.sim.elapsed())), (VARIANTS[variant], 1)];
    Ok(counts.into_iter().map(|(what, count)| (what.to_owned(), count)).collect())
}
