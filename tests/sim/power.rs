//! The power of everything goes, clients included, again and again at random moments, and all machines forget
//! what was not synced. Whatever was acknowledged by an fsync must be there afterwards, every name and every
//! byte (I8); and what is left of the names and modes that were changed since, in two directories of each
//! client, is what there was at one moment: its first changes, in their order, and none after.
//! Under a new name is everything that was written before the file got it.

use crate::checkers::Watch;
use crate::env::Clocks;
use crate::seals::Seals;
use crate::seeds::Report;
use crate::storage::SimStorage;
use crate::strikes::{self, Cluster, Damage};
use crate::workload::{Violation, list, read_whole};
use crate::world;
use dfs_client::{Attr, Client, ClientConfig, OpenFlags, Privileges};
use dfs_proto::error::ErrorCode;
use dfs_proto::v1::{Create, Cred, Kind, SetAttr};
use dfs_proto::{FsResult, InodeNo};
use parking_lot::Mutex;
use rand::{Rng, RngExt, SeedableRng, rngs::SmallRng};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How long a power cut waits for something to lose.
const AMBUSH: Duration = Duration::from_secs(3);
/// How long a call of a disk takes at most, in milliseconds: what is under way when the power goes.
const LAG_MS: u64 = 25;
/// Power cuts in one world.
const CUTS: u64 = 8;
const CLIENTS: u64 = 2;
const NAMES_MAX: usize = 8;
/// The second directory of a client, within its first.
const SUB: &str = "sub";
const THINK: Duration = Duration::from_millis(10);
/// Sessions of clients that died end soon.
const SESSION_TTL: Duration = Duration::from_secs(4);
/// How long everything has been up, and everybody has found what must be there, when the power goes again; in
/// milliseconds.
const UP_MS: std::ops::Range<u64> = 0..2_500;
/// How long it stays dark.
const DARK_MS: std::ops::Range<u64> = 50..1_500;

/// A file as it may be after a crash.
#[derive(Clone, Debug, Default, Hash)]
struct File {
    /// As it was fsynced last.
    base: Vec<u8>,
    /// What was written since, and may be there or not.
    later: Vec<(usize, Vec<u8>)>,
}

impl File {
    fn synced(&mut self) {
        self.has_first(self.later.len());
    }

    /// The first of what was written since is surely there.
    fn has_first(&mut self, writes: usize) {
        for (offset, bytes) in self.later.drain(..writes) {
            let end = offset + bytes.len();
            if self.base.len() < end {
                self.base.resize(end, 0);
            }
            self.base[offset..end].copy_from_slice(&bytes);
        }
    }

    fn end(&self) -> usize {
        let ends = self.later.iter().map(|(offset, bytes)| offset + bytes.len());
        ends.chain([self.base.len()]).max().unwrap_or_default()
    }

    /// Whether a file may read like this.
    fn check(&self, seen: &[u8]) -> Result<(), String> {
        if seen.len() < self.base.len() || seen.len() > self.end() {
            return Err(format!("{} bytes, {} to {} expected", seen.len(), self.base.len(), self.end()));
        }

        let may = |at: usize, byte: u8| {
            let later = |(offset, bytes): &(usize, Vec<u8>)| {
                at.checked_sub(*offset).and_then(|at| bytes.get(at)) == Some(&byte)
            };
            // Beyond the end that was synced, a hole that a later write left.
            self.base.get(at).copied().unwrap_or(0) == byte || self.later.iter().any(later)
        };

        match (0..seen.len()).find(|at| !may(*at, seen[*at])) {
            Some(at) => Err(format!("byte {at} of {} is none that was ever written there", seen.len())),
            None => Ok(()),
        }
    }
}

/// What everybody sees under a name.
#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq)]
struct Look {
    kind: Kind,
    mode: u32,
}

impl Look {
    fn new(kind: Kind) -> Self {
        let mode = match kind {
            Kind::Dir => 0o755,
            Kind::Symlink => 0o777,
            _ => 0o644,
        };
        Self { kind, mode }
    }
}

/// A change of names or of what they show.
#[derive(Clone, Debug, Hash)]
enum Change {
    Create(String, u64, Look),
    Remove(String),
    /// With how much was written to the file since it was synced.
    Rename(String, String, usize),
    Chmod(String, u32),
}

/// What names stand for: files by their number. Those in the second directory begin with its name.
type Names = BTreeMap<String, (u64, Look)>;

impl Change {
    fn apply(&self, names: &mut Names) {
        match self {
            Self::Create(name, file, look) => drop(names.insert(name.clone(), (*file, *look))),
            Self::Remove(name) => drop(names.remove(name)),
            Self::Rename(from, to, _) => {
                if let Some(file) = names.remove(from) {
                    names.insert(to.clone(), file);
                }
            }
            Self::Chmod(name, mode) => {
                if let Some((_, look)) = names.get_mut(name) {
                    look.mode = *mode;
                }
            }
        }
    }
}

/// What a client knows of its directory. It outlives the client.
#[derive(Debug, Default, Hash)]
struct Dir {
    names: Names,
    files: BTreeMap<u64, File>,
    /// What is surely on disk, and what was done since; the last one perhaps not at all.
    durable: Names,
    changes: Vec<Change>,
    last: u64,
    operations: u64,
    syncs: u64,
    /// Changes that were sent again, as bytes that come before them were not committed with them.
    sent_again: u64,
    /// Commits that the masters noted while their bytes were on their way.
    noted: u64,
    /// Since the last power cut it has found all that must be there.
    verified: bool,
    /// It has ended.
    left: bool,
}

impl Dir {
    /// The file behind a name.
    fn file(&mut self, name: &str) -> &mut File {
        self.files.entry(self.names[name].0).or_default()
    }

    /// Everything that was done is on disk.
    fn is_durable(&mut self) {
        self.durable = self.names.clone();
        self.changes.clear();
    }

    /// Goes on from what a crash has left: the first changes since the last sync, however many.
    fn found(&mut self, names: &[(String, Look)]) -> Result<(), String> {
        for left in (0..=self.changes.len()).rev() {
            let mut then = self.durable.clone();
            self.changes[..left].iter().for_each(|change| change.apply(&mut then));
            if then
                .iter()
                .map(|(name, (_, look))| (name, look))
                .eq(names.iter().map(|(name, look)| (name, look)))
            {
                self.has_what_renamed_files_had(left);
                self.names = then;
                self.is_durable();
                return Ok(());
            }
        }

        Err(format!("lists {names:?}, expected {:?} and the first of {:?}", self.durable, self.changes))
    }

    /// Bytes are there before a new name for them is. `left`: how many changes are.
    fn has_what_renamed_files_had(&mut self, left: usize) {
        let mut names = self.durable.clone();
        let mut written = BTreeMap::new();
        for change in &self.changes[..left] {
            if let Change::Rename(from, _, writes) = change {
                written.insert(names[from].0, *writes);
            }
            change.apply(&mut names);
        }
        for (file, writes) in written {
            self.files.entry(file).or_default().has_first(writes);
        }
    }
}

#[derive(Default)]
struct Shared {
    dirs: [Dir; CLIENTS as usize],
    over: bool,
}

type State = Arc<Mutex<Shared>>;

/// Runs one seed to its end.
pub fn run(seed: u64) -> Result<Report, Violation> {
    let mut sim = world::network(seed);
    let mut cluster = world::start_cluster(&mut sim, seed, SESSION_TTL);
    let state = State::default();
    for id in 1..=CLIENTS {
        let clocks = start_client(&mut sim, id, seed, Arc::clone(&state), &cluster);
        cluster.clients.push((world::client_name(id), clocks));
    }

    start_auditor(&mut sim, seed, Arc::clone(&state), &cluster);
    let mut watch = Watch::new(cluster.storages(), cluster.disks());
    let (damage, cuts) = drive(&mut sim, &cluster, &mut watch, &state, seed)?;
    watch.at_end(&BTreeMap::new())?;

    let state = state.lock();
    let sum = |what: fn(&Dir) -> u64| state.dirs.iter().map(what).sum::<u64>();
    let operations = sum(|dir| dir.operations);
    let syncs = sum(|dir| dir.syncs);
    if syncs < 20 {
        return Err(format!("only {syncs} files were synced"));
    }

    let mut report: Report = damage.0.into_iter().map(|(what, count)| (what.to_owned(), count)).collect();
    report.insert("operations".to_owned(), operations);
    report.insert("files synced".to_owned(), syncs);
    report.insert(world::SENT_AGAIN.to_owned(), sum(|dir| dir.sent_again));
    report.insert(world::NOTED.to_owned(), sum(|dir| dir.noted));
    report.insert("power cuts survived".to_owned(), cuts);
    report.insert("trace".to_owned(), world::digest(&(&state.dirs, sim.elapsed())));
    Ok(report)
}

fn drive(
    sim: &mut turmoil::Sim<'_>,
    cluster: &Cluster,
    watch: &mut Watch,
    state: &State,
    seed: u64,
) -> Result<(Damage, u64), Violation> {
    let mut random = SmallRng::seed_from_u64(!seed);
    for machine in &cluster.machines {
        machine.disk.slow_down(Duration::from_millis(random.random_range(0..=LAG_MS)));
    }
    for master in &cluster.masters {
        master.storage.set_sync_time(Duration::from_millis(random.random_range(0..=LAG_MS)));
    }

    let mut damage = Damage::default();
    let mut cuts = 0;
    let mut next_cut: Option<Duration> = None;
    let mut up_again: Option<Duration> = None;
    let hosts: Vec<&str> = cluster.clients.iter().map(|(host, _)| host.as_str()).collect();

    loop {
        let now = sim.elapsed();
        if up_again.take_if(|up| now >= *up).is_some() {
            strikes::restore_power(sim, cluster);
            hosts.iter().for_each(|host| sim.bounce(*host));
        }

        let verified = state.lock().dirs.iter().all(|dir| dir.verified);
        if verified && next_cut.is_none() {
            if cuts == CUTS {
                state.lock().over = true;
            }
            next_cut =
                Some(now + Duration::from_micros(random.random_range(UP_MS.start * 1000..UP_MS.end * 1000)));
        }

        // Half of the time it waits for the moment when there is something to lose.
        let ready = |cut: Duration| {
            let waits = cut.subsec_micros().is_multiple_of(2) && now < cut + AMBUSH;
            now >= cut && (!waits || cluster.machines.iter().any(|machine| machine.disk.is_dirty()))
        };
        if cuts < CUTS && next_cut.take_if(|cut| ready(*cut)).is_some() {
            hosts.iter().for_each(|host| sim.crash(*host));
            strikes::cut_power(sim, cluster, &mut random, &mut damage)?;
            watch.observe()?;
            cuts += 1;
            state.lock().dirs.iter_mut().for_each(|dir| dir.verified = false);
            up_again = Some(now + Duration::from_millis(random.random_range(DARK_MS)));
        }

        if sim.step().map_err(|error| format!("after {now:?}, {cuts} power cuts: {error}"))? {
            return Ok((damage, cuts));
        }
    }
}

fn config(name: &str) -> ClientConfig {
    ClientConfig {
        name: name.to_owned(),
        connect_timeout: Duration::from_secs(60),
        ..ClientConfig::new(world::addresses())
    }
}

fn start_client(
    sim: &mut turmoil::Sim<'_>,
    id: u64,
    seed: u64,
    state: State,
    cluster: &Cluster,
) -> Arc<Clocks> {
    let (env, clocks) = world::client_env(id, seed);
    let master = Arc::clone(&cluster.masters[0].storage);
    sim.host(world::client_name(id), move || {
        let env = env.clone();
        let state = Arc::clone(&state);
        let master = Arc::clone(&master);
        async move {
            let name = world::client_name(id);
            let client = Client::connect(env.clone(), config(&name)).await?;
            let mut worker = Worker::new(client, &master, &name, id, env.random(), state).await?;
            worker.verify().await.map_err(|what| format!("{name}: {what}"))?;

            let mut sent_again = 0;
            let mut noted = 0;
            while !worker.state.lock().over {
                worker.step().await.map_err(|what| format!("{name}: {what}"))?;
                let all = (worker.client.replayed_op_count(), worker.client.prepared_commit_count());
                worker.with(|dir| {
                    dir.sent_again += all.0 - std::mem::replace(&mut sent_again, all.0);
                    dir.noted += all.1 - std::mem::replace(&mut noted, all.1);
                });
                tokio::time::sleep(THINK).await;
            }

            worker.client.shutdown().await?;
            worker.with(|dir| {
                dir.files.values_mut().for_each(File::synced);
                dir.is_durable();
                dir.left = true;
            });
            Ok(())
        }
    });

    clocks
}

/// Waits for the last power cut to be over, looks at everything, and then waits until all is whole.
fn start_auditor(sim: &mut turmoil::Sim<'_>, seed: u64, state: State, cluster: &Cluster) {
    let (env, _) = world::client_env(CLIENTS + 1, seed);
    let masters = cluster.storages();
    let disks = cluster.disks().collect::<Vec<_>>();
    sim.client("auditor", async move {
        while !state.lock().dirs.iter().all(|dir| dir.left) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }

        let client = Client::connect(env, config("auditor")).await?;
        for id in 1..=CLIENTS {
            let name = world::client_name(id);
            let mut worker =
                Worker::new(client.clone(), &masters[0], &name, id, seed, Arc::clone(&state)).await?;
            worker.verify().await.map_err(|what| format!("the auditor in {name}: {what}"))?;
        }

        client.shutdown().await?;
        world::healed(&masters, &disks).await?;
        world::rest(&masters).await?;
        Ok(())
    });
}

struct Worker {
    client: Client,
    cred: Cred,
    dir: InodeNo,
    sub: InodeNo,
    index: usize,
    random: SmallRng,
    seals: Seals,
    state: State,
}

fn new(dir: InodeNo, name: &str, look: Look) -> Create {
    Create {
        parent: dir.get(),
        name: name.as_bytes().to_vec().into(),
        kind: look.kind.into(),
        mode: look.mode,
        exclusive: true,
        ..Create::default()
    }
}

/// A directory that a client has made, or makes now.
async fn own_dir(client: &Client, parent: InodeNo, name: &str) -> Result<InodeNo, Violation> {
    let cred = Cred::default();
    let made = match client.create(&cred, new(parent, name, Look::new(Kind::Dir))).await {
        Err(error) if error.code == ErrorCode::ErrorExists => {
            during("lookup", client.lookup(&cred, parent, name.as_bytes()).await)?.ino
        }
        made => during("mkdir", made)?.attr.ino,
    };
    Ok(InodeNo(made))
}

fn during<T>(what: &str, result: FsResult<T>) -> Result<T, Violation> {
    result.map_err(|error| format!("{what} failed: {error}"))
}

impl Worker {
    async fn new(
        client: Client,
        master: &Arc<SimStorage>,
        name: &str,
        id: u64,
        seed: u64,
        state: State,
    ) -> Result<Self, Violation> {
        let cred = Cred::default();
        let dir = own_dir(&client, InodeNo::ROOT, name).await?;
        let sub = own_dir(&client, dir, SUB).await?;
        let index = usize::try_from(id - 1).expect("few");
        let random = SmallRng::seed_from_u64(seed ^ id);
        let seals = Seals::new(&client, master, !seed);
        Ok(Self { client, cred, dir, sub, index, random, seals, state })
    }

    /// The directory of a name, and the name there.
    fn place<'n>(&self, name: &'n str) -> (InodeNo, &'n str) {
        match name.split_once('/') {
            Some((_, name)) => (self.sub, name),
            None => (self.dir, name),
        }
    }

    async fn lookup(&self, name: &str) -> Result<Attr, Violation> {
        let (dir, name) = self.place(name);
        during("lookup", self.client.lookup(&self.cred, dir, name.as_bytes()).await)
    }

    fn with<T>(&self, what: impl FnOnce(&mut Dir) -> T) -> T {
        what(&mut self.state.lock().dirs[self.index])
    }

    /// Compares everything with what must be there, and goes on from what is.
    async fn verify(&mut self) -> Result<(), Violation> {
        let mut names = list(&self.client, self.dir).await?;
        names.retain(|name| name != SUB);
        names.extend(list(&self.client, self.sub).await?.iter().map(|name| format!("{SUB}/{name}")));

        let mut looks = Vec::new();
        for name in names {
            let attr = self.lookup(&name).await?;
            looks.push((name, Look { kind: attr.kind(), mode: attr.mode }));
        }
        self.with(|dir| dir.found(&looks)).map_err(|what| format!("I8: {what}"))?;

        for (name, _) in looks.into_iter().filter(|(_, look)| look.kind == Kind::File) {
            let (dir, short) = self.place(&name);
            let seen = read_whole(&self.client, &self.cred, dir, short).await?;
            self.with(|dir| {
                let file = dir.file(&name);
                file.check(&seen).map_err(|what| format!("I8: {name}: {what}"))?;
                *file = File { base: seen, later: Vec::new() };
                Ok::<_, Violation>(())
            })?;
        }

        self.with(|dir| dir.verified = true);
        Ok(())
    }

    async fn step(&mut self) -> Result<(), Violation> {
        let names: Vec<(String, Kind)> =
            self.with(|dir| dir.names.iter().map(|(name, (_, look))| (name.clone(), look.kind)).collect());
        let known = (!names.is_empty()).then(|| names[self.random.random_range(0..names.len())].clone());
        match (self.random.random_range(0..12), known) {
            (0, Some((name, kind))) => self.remove(name, kind).await?,
            (1, Some((name, kind))) => {
                if kind == Kind::File {
                    self.write(&name, false).await?;
                    self.seals.perhaps();
                }
                self.rename(name).await?;
            }
            (2..=4, Some((name, Kind::File))) => self.write_perhaps_synced(&name).await?,
            (5, Some((name, Kind::File))) => self.keep_log(&name).await?,
            (6, Some((name, Kind::Dir))) => self.chmod(name).await?,
            (_, Some((name, Kind::File))) if names.len() >= NAMES_MAX => {
                self.write_perhaps_synced(&name).await?;
            }
            (_, Some((name, kind))) if names.len() >= NAMES_MAX => self.remove(name, kind).await?,
            (7, _) => drop(self.create(Kind::Dir).await?),
            (8, _) => drop(self.create(Kind::Symlink).await?),
            _ => {
                let name = self.create(Kind::File).await?;
                self.write_perhaps_synced(&name).await?;
            }
        }

        self.with(|dir| dir.operations += 1);
        Ok(())
    }

    fn fresh(&mut self) -> String {
        let place = if self.random.random_range(0..3) == 0 { "sub/" } else { "" };
        self.with(|dir| {
            dir.last += 1;
            format!("{place}f{:04}", dir.last)
        })
    }

    /// A change begins. Answers how to say that it has ended.
    fn begin(&self, change: Change) -> impl FnOnce() {
        self.with(|dir| dir.changes.push(change.clone()));
        move || self.with(|dir| change.apply(&mut dir.names))
    }

    /// Makes something; its name.
    async fn create(&mut self, kind: Kind) -> Result<String, Violation> {
        let name = self.fresh();
        let (dir, short) = self.place(&name);
        let look = Look::new(kind);
        let target = if kind == Kind::Symlink { "somewhere" } else { "" };
        let create = Create { target: target.into(), ..new(dir, short, look) };
        let done = self.begin(Change::Create(name.clone(), self.with(|dir| dir.last), look));
        during("create", self.client.create(&self.cred, create).await)?;
        done();
        Ok(name)
    }

    /// Of a directory: what is set on a file that was just written to comes with its bytes, or right after
    /// them.
    async fn chmod(&mut self, name: String) -> Result<(), Violation> {
        let mode = [0o600, 0o640, 0o750][self.random.random_range(0..3)];
        let ino = self.lookup(&name).await?.ino;
        let done = self.begin(Change::Chmod(name, mode));
        let change = SetAttr { ino, mode: Some(mode), ..SetAttr::default() };
        during("chmod", self.client.setattr(&self.cred, change).await)?;
        done();
        Ok(())
    }

    async fn write_perhaps_synced(&mut self, name: &str) -> Result<(), Violation> {
        let sync = self.random.random_range(0..3) > 0;
        self.write(name, sync).await
    }

    /// As databases do: small writes, each of them synced.
    async fn keep_log(&mut self, name: &str) -> Result<(), Violation> {
        for _ in 0..self.random.random_range(3..12) {
            self.write(name, true).await?;
        }
        Ok(())
    }

    async fn write(&mut self, name: &str, sync: bool) -> Result<(), Violation> {
        let end = self.with(|dir| dir.file(name).end());
        let offset =
            if self.random.next_u32().is_multiple_of(2) { end } else { self.random.random_range(0..=end) };
        let length = match self.random.random_range(0..20) {
            0 => 3 << 18,
            1..5 => self.random.random_range(1..40 << 10),
            _ => self.random.random_range(1..600),
        };

        let mut bytes = vec![0; length];
        self.random.fill_bytes(&mut bytes);
        let attr = self.lookup(name).await?;
        let flags = OpenFlags { read: true, write: true, ..OpenFlags::default() };
        let file = during("open", self.client.open(&self.cred, InodeNo(attr.ino), flags).await)?;
        self.with(|dir| {
            dir.file(name).later.push((offset, bytes.clone()));
        });
        during("write", self.client.write(&file, offset as u64, &bytes, &Privileges::Keep).await)?;

        if sync {
            during("fsync", self.client.fsync(file.ino).await)?;
            self.with(|dir| {
                dir.file(name).synced();
                dir.is_durable();
                dir.syncs += 1;
            });
        }
        during("release", self.client.release(file).await)
    }

    async fn remove(&mut self, name: String, kind: Kind) -> Result<(), Violation> {
        let (dir, short) = self.place(&name);
        let done = self.begin(Change::Remove(name.clone()));
        if kind == Kind::Dir {
            during("rmdir", self.client.rmdir(&self.cred, dir, short.as_bytes()).await)?;
        } else {
            during("unlink", self.client.unlink(&self.cred, dir, short.as_bytes()).await)?;
        }
        done();
        Ok(())
    }

    async fn rename(&mut self, from: String) -> Result<(), Violation> {
        let to = self.fresh();
        let written = self.with(|dir| dir.file(&from).later.len());
        let done = self.begin(Change::Rename(from.clone(), to.clone(), written));
        let (dir, old) = self.place(&from);
        let (new_dir, new) = self.place(&to);
        let renamed =
            self.client.rename(&self.cred, dir, old.as_bytes(), new_dir, new.as_bytes(), false, false);
        during("rename", renamed.await)?;
        done();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_those_of_one_moment_since_the_last_sync() {
        let name = |name: &str| name.to_owned();
        let look = Look::new(Kind::File);
        let seen = |names: &[&str]| names.iter().map(|seen| (name(seen), look)).collect::<Vec<_>>();
        let mut dir = Dir { durable: Names::from([(name("a"), (1, look))]), ..Dir::default() };
        dir.changes = vec![
            Change::Create(name("b"), 2, look),
            Change::Remove(name("a")),
            Change::Chmod(name("b"), 0o600),
            Change::Rename(name("b"), name("c"), 1),
        ];

        for wrong in [seen(&[]), seen(&["c", "d"]), seen(&["a", "c"]), seen(&["c"])] {
            assert!(dir.found(&wrong).is_err(), "{wrong:?}");
        }
        assert_eq!(dir.found(&seen(&["b"])), Ok(()));
        assert_eq!((dir.names.clone(), dir.changes.len()), (Names::from([(name("b"), (2, look))]), 0));
        assert!(dir.found(&seen(&["a", "b"])).is_err(), "that is over");

        let later = vec![(0, b"x".to_vec()), (1, b"y".to_vec())];
        dir.files.insert(2, File { base: Vec::new(), later });
        dir.changes = vec![Change::Rename(name("b"), name("c"), 1)];
        assert_eq!(dir.found(&seen(&["c"])), Ok(()));
        assert_eq!(dir.file("c").base, b"x", "what was written before the file was renamed");
    }

    #[test]
    fn a_file_has_what_was_synced_or_what_was_written_since() {
        let mut file = File { base: b"abc".to_vec(), later: vec![(1, b"X".to_vec()), (4, b"Z".to_vec())] };
        for good in [b"abc".as_slice(), b"aXc", b"abc\0Z", b"aXc\0"] {
            assert_eq!(file.check(good), Ok(()), "{good:?}");
        }
        for bad in [b"ab".as_slice(), b"abX", b"abc\0Zz", b"abcdZ", b"\0\0\0"] {
            assert!(file.check(bad).is_err(), "{bad:?}");
        }
        file.synced();
        assert_eq!(file.base, b"aXc\0Z");
        assert!(file.check(b"abc\0Z").is_err(), "what was synced over is gone");
    }
}
