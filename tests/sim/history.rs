//! Worlds with history (I14, I15): the trash, versions and a quota are on, and both clients take snapshots of
//! the root under all faults.
//!
//! A snapshot must show the taker's directory as its model had it. Meanwhile the clients run a *relay*: in
//! turns, each appends one buffered byte to a file of its own. The two sizes in a snapshot must be those of
//! one instant between the call and its return.

use crate::storage::SimStorage;
use crate::workload::{Model, Violation, Workload, during, list, read_whole};
use dfs_client::history::History;
use dfs_client::{Client, FileSystem};
use dfs_master::state::{cluster_row, release};
use dfs_proto::InodeNo;
use dfs_proto::v1::tree_change::Op;
use dfs_proto::v1::{CreateSnapshot, Cred, Quota, TreeReport};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// These seeds have history. The second range is encrypted too.
pub const FIRST_SEED: u64 = 500_000;
pub const FIRST_ENCRYPTED_SEED: u64 = 1_500_000;
pub const VERIFIED: &str = "a snapshot was verified";
const OPERATIONS_PER_SNAPSHOT: u64 = 12;
const KEPT: usize = 3;
/// The trash expires by the leader's wall clock, which a fault can set back by 120 s.
const RELEASE_WAIT_S: u64 = 90 + 120;
const RELAY_PAUSE: Duration = Duration::from_millis(20);

const fn is_on(seed: u64) -> bool {
    seed % crate::encryption::FIRST_SEED >= FIRST_SEED
}

pub const fn trash(seed: u64) -> Duration {
    Duration::from_secs(if is_on(seed) { 3 } else { 0 })
}

/// What the clients know of each other without the cluster.
#[derive(Default)]
pub struct Shared {
    relayed: AtomicU64,
    finished: AtomicU64,
    pub verified: AtomicU64,
}

pub struct Historian {
    client: Client,
    id: u64,
    shared: Arc<Shared>,
    relay: JoinHandle<Result<(), Violation>>,
    /// Name, root and model.
    snapshots: Vec<(String, InodeNo, Model)>,
}

async fn relay(fs: FileSystem, id: u64, shared: Arc<Shared>) -> Result<(), Violation> {
    let file = during("create", fs.create(format!("/relay-{id}")).await)?;
    while turmoil::sim_elapsed().expect("in the simulation") < crate::world::FAULTS_END {
        let turn = shared.relayed.load(Relaxed);
        if turn % 2 == id - 1 {
            during("relay", file.write_at(turn / 2, b"x").await)?;
            shared.relayed.fetch_add(1, Relaxed);
        }
        sleep(RELAY_PAUSE).await;
    }
    during("close", file.close().await)
}

impl Historian {
    pub async fn start(
        client: &Client,
        id: u64,
        seed: u64,
        shared: Arc<Shared>,
        dir: InodeNo,
    ) -> Result<Option<Self>, Violation> {
        if !is_on(seed) {
            return Ok(None);
        }

        let relay = tokio::spawn(relay(
            FileSystem::from_client(client.clone(), Cred::default()),
            id,
            Arc::clone(&shared),
        ));

        let historian = Self { client: client.clone(), id, shared, relay, snapshots: Vec::new() };
        match (seed + id) % 3 {
            0 => drop(historian.change(dir, Op::SetVersions(2)).await?),
            1 => drop(
                historian
                    .change(dir, Op::SetQuota(Quota { bytes: Some(200 << 20), files: Some(1000) }))
                    .await?,
            ),
            _ => {}
        }
        Ok(Some(historian))
    }

    async fn change(&self, ino: InodeNo, op: Op) -> Result<TreeReport, Violation> {
        during(&format!("{op:?}"), self.client.change_tree(&Cred::default(), ino, op).await)
    }

    pub async fn after_step(&mut self, workload: &Workload) -> Result<(), Violation> {
        if !workload.done.is_multiple_of(OPERATIONS_PER_SNAPSHOT) {
            return Ok(());
        }

        let name = format!("{}-{}", self.id, workload.done);
        let called = self.shared.relayed.load(Relaxed);
        let create =
            Op::CreateSnapshot(CreateSnapshot { name: name.clone().into(), ..CreateSnapshot::default() });
        let root =
            InodeNo(self.change(InodeNo::ROOT, create).await?.snapshots[0].attr.unwrap_or_default().ino);
        let returned = self.shared.relayed.load(Relaxed);
        let size = async |name: &[u8]| {
            self.client.lookup(&Cred::default(), root, name).await.map_or(0, |attr| attr.size)
        };
        let first = size(b"relay-1").await;

        let second = size(b"relay-2").await;
        if !(called..=returned).contains(&(first + second)) || !(second..=second + 1).contains(&first) {
            return Err(format!(
                "I14: snapshot {name} has {first} + {second} relayed bytes, taken between {called} and {returned}"
            ));
        }

        self.snapshots.push((name, root, workload.model().clone()));
        // The first one stays to the end.
        if self.snapshots.len() > KEPT { self.verify_and_delete(1).await } else { Ok(()) }
    }

    async fn verify_and_delete(&mut self, index: usize) -> Result<(), Violation> {
        let (name, root, model) = self.snapshots.remove(index);
        let cred = Cred::default();
        let dir = InodeNo(
            during(
                "I14: lookup",
                self.client.lookup(&cred, root, format!("dir-{}", self.id).as_bytes()).await,
            )?
            .ino,
        );

        let names = list(&self.client, dir).await?;
        if !names.iter().eq(model.keys()) {
            return Err(format!("I14: snapshot {name} lists {names:?}, expected {:?}", model.keys()));
        }

        for (file, (_, bytes)) in &model {
            if read_whole(&self.client, &cred, dir, file).await? != *bytes {
                return Err(format!("I14: {file} differs in snapshot {name}"));
            }
        }

        self.shared.verified.fetch_add(1, Relaxed);
        self.change(InodeNo::ROOT, Op::DeleteSnapshot(name.into())).await.map(drop)
    }

    /// Verifies the remaining snapshots with a client that has nothing cached. Then deletes everything, and
    /// requires all space back.
    pub async fn finish(mut self, fresh: Client, dir: InodeNo, master: &SimStorage) -> Result<(), Violation> {
        (&mut self.relay).await.map_err(|error| error.to_string())??;
        self.client = fresh;
        while !self.snapshots.is_empty() {
            self.verify_and_delete(0).await?;
        }
        self.shared.finished.fetch_add(1, Relaxed);

        while self.shared.finished.load(Relaxed) < 2 {
            sleep(RELAY_PAUSE).await;
        }
        if let Some(first) = dfs_master::state::check_invariants(master.kv()).first() {
            return Err(format!("I15: {first}"));
        }

        let client = &self.client;
        let cred = &Cred::default();
        let relay = format!("relay-{}", self.id);
        for (dir, name) in
            list(client, dir).await?.iter().map(|name| (dir, name)).chain([(InodeNo::ROOT, &relay)])
        {
            during("unlink", client.unlink(cred, dir, name.as_bytes()).await)?;
        }

        if during("trash", History { client, cred }.trash(format!("/{relay}").as_bytes()).await)?.len() != 1 {
            return Err(format!("I14: {relay} is not in the trash"));
        }

        during("shutdown", client.shutdown().await)?;
        let row = || cluster_row(master.kv()).ok().flatten().unwrap_or_default();
        for _ in 0..RELEASE_WAIT_S {
            if (row().files, row().live_bytes, row().chunks) == (3, 0, 0)
                && !release::is_pending(master.kv()).unwrap_or(true)
            {
                return Ok(());
            }
            sleep(Duration::from_secs(1)).await;
        }
        Err(format!("space is left after all history was deleted: {:?}", row()))
    }
}
