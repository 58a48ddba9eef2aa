//! Disks and storage classes under all faults. An operator keeps classifying, draining, removing and adding the
//! three disks of each daemon, while a client changes its files and their policies. Afterwards all data must reach
//! disks of its class by itself, and read back equal.

use crate::checkers::Watch;
use crate::chunks::chunk_of;
use crate::disk::SimDisk;
use crate::faults::Plan;
use crate::forms::{await_empty, client};
use crate::seeds::Report;
use crate::storage::SimStorage;
use crate::workload::{Violation, Workload, during, verify_dir};
use crate::world::{self, FAULTS_END};
use crate::{operator, strikes};
use dfs_env::{Disk as _, Env};
use dfs_master::state;
use dfs_proto::ChunkId;
use dfs_proto::storage::{NEW_DISK, StorageClass};
use dfs_proto::v1::disks_client::DisksClient;
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::{
    ChangeDiskRequest, ClassPolicy, Cred, Disk, DiskChange, ErasurePolicy, ErrorCode, SetAttr,
};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const CHUNKDS: u64 = 5;
const DIR: &str = "dir";
const TICK: Duration = Duration::from_millis(5);
const THINK: Duration = Duration::from_millis(100);
/// Each daemon's disks, with their usual classes.
const DISKS: [(&str, &str); 3] = [("/data/a", "ssd"), ("/data/b", "hdd"), ("/data/c", "none")];

const RECLASSIFIED: &str = "a disk with chunks got another class";
const REMOVED: &str = "a drained disk was removed";
const IN_CLASS: &str = "replicas on disks of their class";
pub const MUST: [&str; 3] = [RECLASSIFIED, REMOVED, IN_CLASS];

struct Site {
    env: Env,
    masters: Vec<Arc<SimStorage>>,
    disks: Vec<(String, SimDisk)>,
    counts: Rc<RefCell<Report>>,
}

fn class(name: &str) -> StorageClass {
    name.parse().expect("a class")
}

fn usual_class(path: &Path) -> StorageClass {
    class(DISKS.iter().find(|(dir, _)| path.starts_with(dir)).expect("a disk").1)
}

pub fn run(seed: u64) -> Result<Report, Violation> {
    let mut sim = world::network_with_tick(seed, TICK);
    let three_disks = |config: &mut dfs_chunkd::Config| config.data = DISKS.map(|(dir, _)| dir.into()).into();
    let mut cluster = world::start_cluster_with(&mut sim, seed, world::SESSION_TTL, CHUNKDS, three_disks);

    let (env, clocks) = world::client_env(1, seed);
    let name = world::client_name(1);
    let counts = Rc::default();
    let site = Site {
        env,
        masters: cluster.storages(),
        disks: cluster.disks().collect(),
        counts: Rc::clone(&counts),
    };
    sim.client(name.clone(), async move {
        let ((), workload) = tokio::join!(site.operate(seed), site.work(seed));
        Ok(site.settle(&workload?).await?)
    });

    cluster.clients.push((name.clone(), clocks));
    let mut plan = Plan::new(seed, &world::masters(), &cluster.chunkds(), &[name]);
    let mut watch = Watch::new(cluster.storages(), cluster.disks());
    strikes::drive(&mut sim, &mut plan, &cluster, &mut watch, seed)?;
    watch.at_end(&BTreeMap::new())?;

    let mut report = world::report(0, &plan, &sim.elapsed());
    report.append(&mut counts.borrow_mut());
    Ok(report)
}

impl Site {
    fn count(&self, what: &str, more: u64) {
        *self.counts.borrow_mut().entry(what.to_owned()).or_default() += more;
    }

    /// Empty while no master leads.
    async fn list(&self) -> Vec<Disk> {
        let list =
            async |channel, _| Ok(DisksClient::new(channel).list(dfs_proto::v1::ListDisksRequest {}).await?);
        let disks = operator::ask(&self.env, list).await.map(|reply| reply.into_inner().disks);
        disks.into_iter().flatten().filter(|disk| disk.is_current).collect()
    }

    /// False: it was refused, or its outcome is unknown.
    async fn change(&self, disk: &Disk, change: DiskChange, class: StorageClass) -> bool {
        let path = disk.dir.clone().unwrap_or_default().path;
        let request = ChangeDiskRequest {
            node: disk.node,
            path,
            change: change.into(),
            class: class.0,
            ..Default::default()
        };
        let send = async |channel, signer: operator::Signer| {
            let (now_ms, proof) = signer.sign(&request.purpose());
            Ok(DisksClient::new(channel)
                .change(ChangeDiskRequest { now_ms, proof, ..request.clone() })
                .await?)
        };
        operator::ask(&self.env, send).await.is_some()
    }

    /// Adds each disk that its daemon does not list, as `dfs disk add` does. Returns whether all are listed.
    fn add_missing(&self, listed: &[Disk]) -> bool {
        for (host, machine) in
            self.disks.iter().filter(|(host, _)| listed.iter().any(|disk| disk.host == *host))
        {
            let own = || listed.iter().filter(|disk| disk.host == *host).filter_map(|disk| disk.dir.as_ref());
            for (dir, class) in
                DISKS.iter().filter(|(dir, _)| own().all(|one| one.path != *dir || one.failed))
            {
                let _may_be_full =
                    machine.replace(&Path::new(dir).join(NEW_DISK), format!("{class}\n").as_bytes());
            }
        }
        listed.len() == self.disks.len() * DISKS.len()
    }

    /// Puts all disks into use with their usual classes. Returns what was not so.
    async fn restore_disks(&self) -> Vec<String> {
        let listed = self.list().await;
        let mut left = Vec::from_iter((!self.add_missing(&listed)).then(|| format!("{listed:?}")));
        for (disk, dir) in listed.iter().filter_map(|disk| Some((disk, disk.dir.as_ref()?))) {
            let usual = usual_class(Path::new(&dir.path));
            let change = if dir.draining { DiskChange::Undrain } else { DiskChange::SetClass };
            if dir.draining || dir.failed || dir.class != usual.0 {
                self.change(disk, change, usual).await;
                left.push(format!("{disk:?}"));
            }
        }
        left
    }

    async fn operate(&self, seed: u64) {
        let mut random = SmallRng::seed_from_u64(!seed);
        while turmoil::sim_elapsed() < Some(FAULTS_END) {
            sleep(THINK).await;
            let listed = self.list().await;
            self.add_missing(&listed);

            let mut changes = Vec::new();
            for (disk, dir) in listed.iter().filter_map(|disk| Some((disk, disk.dir.as_ref()?))) {
                let usual = usual_class(Path::new(&dir.path));
                if dir.drained {
                    changes.push((disk, DiskChange::Remove, usual, REMOVED));
                } else if dir.class == 0 && usual != StorageClass::NONE {
                    changes.push((disk, DiskChange::SetClass, usual, ""));
                } else if dir.used_bytes > 0 && random.random_ratio(1, 12) {
                    let other = class(DISKS.choose(&mut random).expect("three").1);
                    let changes_class = random.random() && other.0 != dir.class;
                    changes.push(if changes_class {
                        (disk, DiskChange::SetClass, other, RECLASSIFIED)
                    } else {
                        (disk, DiskChange::Drain, usual, "")
                    });
                }
            }

            let apply = async |(disk, change, class, what): (_, _, _, &str)| {
                if self.change(disk, change, class).await && !what.is_empty() {
                    self.count(what, 1);
                }
            };
            futures::future::join_all(changes.into_iter().map(apply)).await;
        }
    }

    async fn work(&self, seed: u64) -> Result<Workload, Violation> {
        let client = client(&self.env).await?;
        let mut random = SmallRng::seed_from_u64(seed);
        let mut workload = Workload::new(client.clone(), &self.masters[0], DIR, seed).await?;
        while turmoil::sim_elapsed() < Some(FAULTS_END) || workload.done < 30 {
            workload.step().await?;
            sleep(THINK).await;
            if !workload.done.is_multiple_of(6) {
                continue;
            }

            let [hot, cold] = [(); 2].map(|()| class(DISKS.choose(&mut random).expect("three").1).0);
            let cold_after_s = random.random_range(1..10);
            let (data, parity) = if random.random_ratio(1, 5) { (2, 2) } else { (0, 0) };
            let policy = SetAttr {
                classes: Some(ClassPolicy {
                    class: hot,
                    cold_class: cold,
                    cold_after_s,
                    ..ClassPolicy::default()
                }),
                erasure: Some(ErasurePolicy { data, parity, after_s: 0 }),
                ..SetAttr::default()
            };

            let files = workload.model().values().map(|(ino, _)| *ino).filter(|_| random.random_ratio(1, 3));
            for ino in files.chain([workload.name_changes().0]) {
                match client.setattr(&Cred::default(), SetAttr { ino: ino.get(), ..policy }).await {
                    // Too few hosts have the class now.
                    Err(error) if error.code == ErrorCode::ErrorInvalid => {}
                    result => drop(during("set", result)?),
                }
            }
        }

        verify_dir(&client, DIR, workload.model()).await?;
        self.count("operations", workload.done);
        during("shutdown", client.shutdown().await).map(|()| workload)
    }

    /// The files of used chunks that are on a disk of another class, and how many are on one of their own.
    fn misplaced(&self) -> (Vec<String>, u64) {
        let row = |id| state::chunk_state(self.masters[0].kv(), id).expect("the state is in memory");
        let mut misplaced = Vec::new();
        let mut in_class = 0;
        for (host, path) in
            self.disks.iter().flat_map(|(host, disk)| disk.paths().into_iter().map(move |path| (host, path)))
        {
            let Some(chunk) = chunk_of(&path).and_then(row).filter(|chunk| chunk.class != 0) else {
                continue;
            };
            let is_used = row(ChunkId(chunk.fragment_of)).map_or(chunk.live, |whole| whole.live) > 0;
            if is_used && chunk.storage_class() == usual_class(&path) {
                in_class += 1;
            } else if is_used {
                misplaced.push(format!("{host}:{} has class {}", path.display(), chunk.storage_class()));
            }
        }
        (misplaced, in_class)
    }

    async fn settle(&self, workload: &Workload) -> Result<(), Violation> {
        await_empty("disks are not in use", async || Ok(self.restore_disks().await)).await?;

        let client = client(&self.env).await?;
        await_empty("data is not in its class", async || {
            let (mut left, _) = self.misplaced();
            for (name, (ino, _)) in workload.model() {
                let report =
                    during("query", client.query_tree(&Cred::default(), *ino, Topic::Storage, &[]).await)?;
                left.extend(
                    report
                        .storage
                        .filter(|report| report.pending_bytes > 0)
                        .map(|report| format!("{name}: {report:?}")),
                );
            }
            Ok(left)
        })
        .await?;
        self.count(IN_CLASS, self.misplaced().1);

        world::healed(&self.masters, &self.disks).await?;
        verify_dir(&client, DIR, workload.model()).await?;
        during("shutdown", client.shutdown().await)?;

        // The last reads have restarted the delays of cold data.
        world::healed(&self.masters, &self.disks).await?;
        world::rest(&self.masters).await
    }
}
