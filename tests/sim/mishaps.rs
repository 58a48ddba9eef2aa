//! An operator's mishaps on a cluster of one master and three chunk daemons: the master starts on an empty
//! disk (I11), too few daemons are up (I12), files are removed after a backup (I14). The seed chooses the
//! files, the victims and the times.

use crate::chunks;
use crate::disk::SimDisk;
use crate::seeds::Report;
use crate::storage::SimStorage;
use crate::strikes::Master;
use crate::workload::{Model, Violation, Workload, verify_dir};
use crate::world;
use dfs_client::{Client, ClientConfig};
use dfs_env::Env;
use dfs_master::state;
use dfs_proto::v1::admin_client::AdminClient;
use dfs_proto::v1::backups_client::BackupsClient;
use dfs_proto::v1::maintenance_client::MaintenanceClient;
use dfs_proto::v1::{
    BackupRequest, ChunkState, Cred, ReleaseBackupRequest, SetAttr, SetMaintenanceRequest, StatusRequest,
    TakeBackupRequest,
};
use dfs_proto::{ChunkId, InodeNo};
use dfs_transport::rpc::{Tuning, connect};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use std::cell::Cell;
use std::error::Error;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

pub const WRITE_REFUSED: &str = "a write was refused below the quorum";
pub const REPAIR_DEFERRED: &str = "maintenance deferred the repair of a chunk";
pub const HELD: &str = "a backup held a chunk that no file used";

const SESSION_TTL: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(8);
/// Long enough for a chunk to be sealed, compacted and dropped.
const COLLECTION: Duration = Duration::from_secs(30);

pub type Outcome<T> = Result<T, Box<dyn Error>>;

pub struct Site<'a> {
    pub sim: turmoil::Sim<'a>,
    pub master: Master,
    disks: Vec<(String, SimDisk)>,
    random: SmallRng,
    seed: u64,
    steps: u64,
}

impl Site<'_> {
    pub fn start(seed: u64) -> Result<Self, Violation> {
        let mut sim = world::network(seed);
        let addresses = world::addresses()[..1].to_vec();
        let master = world::start_master(&mut sim, 1, seed, SESSION_TTL, &addresses);
        let machines = (1..=3).map(|id| world::start_chunkd(&mut sim, id, seed, &addresses));
        let disks = machines.map(|machine| (machine.host, machine.disk)).collect();
        let mut site = Self { sim, master, disks, random: SmallRng::seed_from_u64(seed), seed, steps: 0 };
        site.wait(Duration::from_secs(4))?;
        Ok(site)
    }

    /// Runs one step on a machine of its own, to its end.
    pub fn run<T: 'static>(
        &mut self,
        step: impl AsyncFnOnce(Env) -> Outcome<T> + 'static,
    ) -> Result<T, Violation> {
        self.steps += 1;
        let (env, _) = world::client_env(self.steps, self.seed);
        let result = Rc::new(Cell::new(None));
        let slot = Rc::clone(&result);
        self.sim.client(world::client_name(self.steps), async move {
            slot.set(Some(step(env).await.map_err(|error| error.to_string())));
            Ok(())
        });
        self.sim.run().map_err(|error| error.to_string())?;
        result.take().expect("the step has ended")
    }

    fn wait(&mut self, time: Duration) -> Result<(), Violation> {
        self.run(async move |_| {
            sleep(time).await;
            Ok(())
        })
    }

    fn wait_up_to(&mut self, seconds: u64) -> Result<(), Violation> {
        let time = Duration::from_millis(self.random.random_range(0..seconds * 1000));
        self.wait(time)
    }

    /// Fills a new directory, durably.
    fn write(&mut self, name: &'static str) -> Result<Model, Violation> {
        let storage = Arc::clone(&self.master.storage);
        let seed = self.random.random();
        self.run(async move |env| {
            let client = client(env).await?;
            let mut workload = Workload::new(client.clone(), &storage, name, seed).await?;
            for _ in 0..25 {
                workload.step().await?;
            }
            client.shutdown().await?;
            Ok(workload.into_model())
        })
    }

    fn verify(&mut self, name: &'static str, model: Model) -> Result<(), Violation> {
        self.run(async move |env| Ok(verify_dir(&client(env).await?, name, &model).await?))
    }

    fn remove_all_but_one(&mut self, name: &'static str, model: Model) -> Result<(), Violation> {
        self.run(async move |env| {
            let client = client(env).await?;
            let dir = client.lookup(&Cred::default(), InodeNo::ROOT, name.as_bytes()).await?;
            for name in model.keys().skip(1) {
                client.unlink(&Cred::default(), InodeNo(dir.ino), name.as_bytes()).await?;
            }
            Ok(client.shutdown().await?)
        })
    }

    fn restart_master_on(&mut self, disk: &SimStorage) -> Result<Arc<SimStorage>, Violation> {
        self.sim.crash(self.master.host.as_str());
        let former = SimStorage::new();
        let swapped =
            former.copy_from(&self.master.storage).and_then(|()| self.master.storage.copy_from(disk));
        swapped.map_err(|error| error.to_string())?;
        self.sim.bounce(self.master.host.as_str());
        Ok(former)
    }

    fn chunks(&self) -> Result<Vec<ChunkState>, Violation> {
        state::chunks(self.master.storage.kv(), ChunkId(0), usize::MAX).map_err(|error| error.to_string())
    }

    fn live_chunks(&self) -> Result<Vec<ChunkState>, Violation> {
        Ok(self.chunks()?.into_iter().filter(|chunk| chunk.live > 0).collect())
    }

    /// How many disks have the committed bytes of each chunk.
    fn copies(&self, chunks: &[ChunkState]) -> Vec<usize> {
        let on_disks = chunks::on_disks(&self.disks);
        let count = |chunk: &ChunkState| {
            let replicas =
                on_disks.get(&ChunkId(chunk.chunk)).into_iter().flat_map(|replicas| replicas.values());
            replicas.filter(|replica| replica.length >= chunk.committed).count()
        };
        chunks.iter().map(count).collect()
    }

    fn report(&self, event: Option<(&str, u64)>) -> Report {
        let counts = [("operations", self.steps), ("trace", world::digest(&self.sim.elapsed()))];
        counts.into_iter().chain(event).map(|(what, count)| (what.to_owned(), count)).collect()
    }
}

async fn client(env: Env) -> Outcome<Client> {
    let masters = ClientConfig::new(&world::addresses()[..1]);
    let config = ClientConfig {
        connect_timeout: Duration::from_secs(30),
        operation_timeout: Some(TIMEOUT),
        ..masters
    };
    Ok(Client::connect(env, config).await?)
}

/// The master starts once on an empty disk, and a client writes to it.
pub fn empty_master(seed: u64) -> Result<Report, Violation> {
    let mut site = Site::start(seed)?;
    let model = site.write("old")?;
    site.wait_up_to(5)?;

    let real = site.restart_master_on(&SimStorage::new())?;
    site.wait_up_to(5)?;
    let acknowledged = site.write("new").is_ok();
    site.wait(COLLECTION)?;
    site.restart_master_on(&real)?;
    site.wait(SESSION_TTL * 2)?;
    site.verify("old", model).map_err(|why| format!("I11: after a start on an empty disk: {why}"))?;

    if acknowledged {
        return Err("I11: the chunk daemons took writes for a master of another history".to_owned());
    }
    Ok(site.report(None))
}

/// Chunk daemons fail one after the other while clients write.
pub fn lost_quorum(seed: u64) -> Result<Report, Violation> {
    let mut site = Site::start(seed)?;
    let first = site.random.random_range(0..3);
    let victims = [first, (first + 1) % 3].map(|index| site.disks[index].0.clone());
    site.sim.crash(victims[0].as_str());
    site.wait_up_to(12)?;

    let model = site.write("two")?;
    site.sim.crash(victims[1].as_str());
    site.wait_up_to(12)?;

    let refused = site.write("one").is_err();
    if site.copies(&site.live_chunks()?).iter().any(|copies| *copies < 2) {
        return Err("I12: bytes were committed with one replica of three".to_owned());
    }

    for victim in victims {
        site.sim.bounce(victim);
    }
    site.wait(COLLECTION)?;
    if site.copies(&site.live_chunks()?).iter().any(|copies| *copies < 3) {
        return Err("what was written with two replicas was not repaired".to_owned());
    }

    site.verify("two", model)?;
    Ok(site.report(Some((WRITE_REFUSED, refused.into()))))
}

/// Files need all three replicas, and a chunk daemon fails before compaction and defragmentation move their
/// data.
pub fn strict_quorum(seed: u64) -> Result<Report, Violation> {
    let mut site = Site::start(seed)?;
    site.run(async |env| {
        let client = client(env).await?;
        let strict = SetAttr { ino: InodeNo::ROOT.get(), min_replicas: Some(3), ..SetAttr::default() };
        client.setattr(&Cred::default(), strict).await?;
        Ok(client.shutdown().await?)
    })?;

    let model = site.write("three")?;
    let victim = site.disks[site.random.random_range(0..3)].0.clone();
    site.sim.crash(victim);
    site.wait(COLLECTION / 2)?;
    site.remove_all_but_one("three", model)?;
    site.wait(COLLECTION)?;

    if site.copies(&site.live_chunks()?).iter().any(|copies| *copies < 3) {
        return Err("I12: data was moved to fewer replicas than its file's min_replicas".to_owned());
    }
    Ok(site.report(None))
}

/// A chunk daemon loses power under maintenance and never returns, and the master restarts. Repair must wait
/// for the end of the window, and no longer.
pub fn maintenance(seed: u64) -> Result<Report, Violation> {
    let mut site = Site::start(seed)?;
    let model = site.write("files")?;
    let spare = world::start_chunkd(&mut site.sim, 4, seed, &world::addresses()[..1]);
    site.disks.push((spare.host, spare.disk));
    site.wait(COLLECTION)?;

    let chunks = site.live_chunks()?;
    let (victim, _) = site.disks.remove(site.random.random_range(0..3));
    let copies_left = site.copies(&chunks);
    let rows = state::nodes(site.master.storage.kv()).map_err(|error| error.to_string())?;
    let node = rows.iter().find(|row| row.host == victim).ok_or("a daemon is not registered")?.node;
    site.run(async move |env| {
        let seconds = 2 * COLLECTION.as_secs();
        let purpose = format!("maintenance of node {node:016x} for {seconds} s");
        let (_, now_ms, proof) = admin(&env, &purpose, 0).await?;
        let channel = connect(&env, &world::addresses()[0], Tuning::default()).await?;
        let request = SetMaintenanceRequest { node, seconds, now_ms, proof };
        Ok(MaintenanceClient::new(channel).set(request).await.map(drop)?)
    })?;

    site.sim.crash(victim);
    site.wait_up_to(15)?;
    site.sim.bounce(site.master.host.as_str());
    site.wait(COLLECTION)?;
    if site.copies(&chunks).iter().zip(&copies_left).any(|(now, before)| now > before) {
        return Err("a chunk of a daemon under maintenance was copied".to_owned());
    }

    site.wait(COLLECTION * 2)?;
    if site.copies(&site.live_chunks()?).iter().any(|copies| *copies < 3) {
        return Err("a chunk was not repaired after the maintenance".to_owned());
    }

    site.verify("files", model)?;
    let deferred = copies_left.iter().filter(|copies| **copies < 3).count();
    Ok(site.report(Some((REPAIR_DEFERRED, deferred as u64))))
}

/// Most files are removed after a backup, so that the rest is compacted. The master restarts meanwhile.
pub fn backup(seed: u64) -> Result<Report, Violation> {
    let mut site = Site::start(seed)?;
    let model = site.write("files")?;
    // Compaction must have come to rest: else the backup refers to other chunks than these.
    site.wait(COLLECTION / 2)?;

    let needed = site.live_chunks()?;
    let hold = site.run(async |env| {
        let (mut master, now_ms, proof) = admin(&env, "backup", 0).await?;
        let mut parts = master.backup(BackupRequest { now_ms, proof }).await?.into_inner();
        let mut hold = None;
        while let Some(part) = parts.message().await? {
            hold = part.hold;
        }
        Ok(hold.map_or(0, |hold| hold.id))
    })?;

    site.remove_all_but_one("files", model)?;
    site.wait_up_to(10)?;
    site.sim.bounce(site.master.host.as_str());
    site.wait(COLLECTION)?;
    if site.copies(&needed).contains(&0) {
        return Err("I14: a chunk that a backup refers to was deleted".to_owned());
    }

    let idle =
        |site: &Site<'_>| Ok::<_, Violation>((site.chunks()?.len() - site.live_chunks()?.len()) as u64);
    let held = idle(&site)?;
    site.run(async move |env| {
        let (mut master, now_ms, proof) = admin(&env, "release backup", hold).await?;
        Ok(master.release_backup(ReleaseBackupRequest { id: hold, now_ms, proof }).await.map(drop)?)
    })?;
    site.wait(SESSION_TTL * 2)?;

    if idle(&site)? > 0 {
        return Err("chunks stay after their backup was released".to_owned());
    }
    Ok(site.report(Some((HELD, held))))
}

/// An automatic backup holds removed files. The leader replaces it after its release, across power cuts.
pub fn automatic_backup(seed: u64) -> Result<Report, Violation> {
    let mut site = Site::start(seed)?;
    let model = site.write("files")?;
    site.wait(COLLECTION / 2)?;

    let needed = site.live_chunks()?;
    let id = site.run(async |env| {
        let (_, now_ms, proof) = admin(&env, "take backup", 0).await?;
        let mut master = BackupsClient::new(connect(&env, &world::addresses()[0], Tuning::default()).await?);
        let mut reply = master.take(TakeBackupRequest { now_ms, proof }).await?.into_inner();
        Ok(reply.message().await?.ok_or("no backup was taken")?.id)
    })?;

    site.remove_all_but_one("files", model)?;
    site.sim.bounce(site.master.host.as_str());
    site.wait(COLLECTION)?;
    if site.copies(&needed).contains(&0) {
        return Err("I14: a chunk that an automatic backup refers to was deleted".to_owned());
    }

    let held = site.chunks()?.len() - site.live_chunks()?.len();
    site.run(async move |env| {
        let (mut master, now_ms, proof) = admin(&env, "release backup", id).await?;
        Ok(master.release_backup(ReleaseBackupRequest { id, now_ms, proof }).await.map(drop)?)
    })?;
    site.wait_up_to(2)?;
    site.sim.bounce(site.master.host.as_str());
    for (host, disk) in &site.disks {
        site.sim.crash(host.as_str());
        disk.crash(seed);
        site.sim.bounce(host.as_str());
    }
    site.wait(COLLECTION)?;

    let row = state::automatic_backups::read(site.master.storage.kv()).map_err(|error| error.to_string())?;
    let newest = row.newest().filter(|newest| newest.is_held()).ok_or("the backup was not replaced")?;
    for (host, disk) in &site.disks {
        let copies = disk.named(&format!("{}.backup", newest.key().file_stem()));
        if !copies.iter().any(|copy| dfs_proto::checksum::crc32c(copy) == newest.checksum) {
            return Err(format!("{host} lacks an intact copy of the newest backup"));
        }
        if disk.any(|path, _| path.to_string_lossy().ends_with(&format!("-{id:020}.backup"))) {
            return Err(format!("{host} keeps a backup that was replaced"));
        }
    }
    Ok(site.report(Some((HELD, held as u64))))
}

/// The leader's Admin service, with the time and the signature of one command.
async fn admin(
    env: &Env,
    purpose: &str,
    number: u64,
) -> Outcome<(AdminClient<tonic::transport::Channel>, u64, bytes::Bytes)> {
    let mut master = AdminClient::new(connect(env, &world::addresses()[0], Tuning::default()).await?);
    let challenge = master.status(StatusRequest::default()).await?.into_inner().challenge;
    let now_ms = env.clock.system_ms();
    Ok((master, now_ms, world::key().proof(purpose, number, now_ms, challenge).to_vec().into()))
}
