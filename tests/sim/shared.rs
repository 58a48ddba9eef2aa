//! Several clients at work on the same few names and files. What each saw and did, and when, is recorded;
//! every object's history must be linearizable (`linear.rs`). That is I5 as programs see it: a cache that
//! answered with something old is an operation that fits nowhere.

use crate::checkers::Watch;
use crate::env::Clocks;
use crate::linear::{self, Event, Object};
use crate::seeds::Report;
use crate::storage::SimStorage;
use crate::strikes;
use crate::unsynced::{self, Unsynced};
use crate::workload::Violation;
use crate::world;
use bytes::Bytes;
use dfs_client::{Client, ClientConfig, OpenFile, OpenFlags, Privileges};
use dfs_proto::v1::{Attr, Create, Cred, ErrorCode, Kind, Lock, SetAttr, lock};
use dfs_proto::{FsResult, InodeNo};
use parking_lot::Mutex as StdMutex;
use rand::{Rng, RngExt, SeedableRng, rngs::SmallRng};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

/// What a client did about locks without asking.
pub const DELEGATED_LOCKS: &str = "locks taken or given up alone";

pub const RANGE_LEASES: &str = "range leases";

/// What the clients do.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mix {
    Everything,
    /// They mostly write, and often to a slot of their own, so that they get range leases.
    Writes,
}

const NAMES: usize = 3;
const FILES: usize = 2;
/// A file is at most this many slots long; a write fills one.
const SLOTS: usize = 4;
const SLOT: usize = 8;
/// The extended attribute that is set.
const XATTR: &[u8] = b"user.label";
const THINK: Duration = Duration::from_millis(20);
/// In every third seed clients change the names one after the other, each for so long, and others look at
/// them rarely: so each gets to change them without asking.
const SHIFT: Duration = Duration::from_millis(700);
const RARELY: u32 = 24;
/// How long a session lives in every second seed: so short that clients that are cut off lose theirs, and
/// with them what they have not flushed; so they flush every write. In the others nobody is cut off for that
/// long, and writes are kept.
const SHORT_TTL: Duration = Duration::from_secs(4);
const LONG_TTL: Duration = Duration::from_secs(20);
/// How long an operation may take before its client gives it up.
const PATIENCE: Duration = Duration::from_secs(12);
/// The same for one that changes nothing: nothing is unknown when it is given up.
const READ_PATIENCE: Duration = Duration::from_millis(300);

// ---- the objects ----

/// A directory of a few names, each with a number for what it stands for.
#[derive(Clone, Debug)]
pub struct Dir;

#[derive(Clone, Debug)]
pub enum DirOp {
    Make(usize, u32),
    Remove(usize),
    Rename(usize, usize),
    Look(usize),
    List,
}

#[derive(Clone, Debug, PartialEq)]
pub enum DirResult {
    Done,
    Refused,
    Seen(Option<u32>),
    Listed([bool; NAMES]),
}

impl Object for Dir {
    type State = [Option<u32>; NAMES];
    type Op = DirOp;
    type Result = DirResult;

    fn initial() -> Self::State {
        [None; NAMES]
    }

    fn apply(state: &Self::State, op: &DirOp) -> (Self::State, DirResult) {
        let mut now = *state;
        let result = match *op {
            DirOp::Make(name, _) if state[name].is_some() => DirResult::Refused,
            DirOp::Make(name, number) => {
                now[name] = Some(number);
                DirResult::Done
            }
            DirOp::Remove(name) | DirOp::Rename(name, _) if state[name].is_none() => DirResult::Refused,
            DirOp::Remove(name) => {
                now[name] = None;
                DirResult::Done
            }
            DirOp::Rename(from, to) => {
                now[to] = now[from].take();
                DirResult::Done
            }
            DirOp::Look(name) => DirResult::Seen(state[name]),
            DirOp::List => DirResult::Listed(state.map(|name| name.is_some())),
        };
        (now, result)
    }
}

/// A file of a few slots.
#[derive(Clone, Debug)]
pub struct File;

#[derive(Clone, Debug)]
pub enum FileOp {
    Write(usize, u64),
    Truncate(usize),
    Chmod(u32),
    /// Sets an extended attribute, or removes it.
    SetXattr(Option<u64>),
    Read,
    Stat,
    /// A `Stat` with this result, which may include one of these changes (`unsynced.rs`).
    StatOfUnsynced(Vec<Self>, FileResult),
    Xattr,
}

#[derive(Clone, Debug, PartialEq)]
pub enum FileResult {
    Done,
    Bytes(Vec<u64>),
    Shown(usize, u32),
    Xattr(Option<u64>),
    /// There was nothing to remove.
    Refused,
}

impl FileOp {
    pub const fn reads(&self) -> bool {
        matches!(self, Self::Read | Self::Stat | Self::StatOfUnsynced(..) | Self::Xattr)
    }
}

impl Object for File {
    type State = (Vec<u64>, u32, Option<u64>);
    type Op = FileOp;
    type Result = FileResult;

    fn initial() -> Self::State {
        (Vec::new(), 0o644, None)
    }

    fn apply(state: &Self::State, op: &FileOp) -> (Self::State, FileResult) {
        let (mut slots, mut mode, mut xattr) = state.clone();
        let result = match *op {
            FileOp::Write(slot, value) => {
                slots.resize(slots.len().max(slot + 1), 0);
                slots[slot] = value;
                FileResult::Done
            }
            FileOp::Truncate(size) => {
                slots.resize(size, 0);
                FileResult::Done
            }
            FileOp::Chmod(to) => {
                mode = to;
                FileResult::Done
            }
            FileOp::SetXattr(None) if xattr.is_none() => FileResult::Refused,
            FileOp::SetXattr(value) => {
                xattr = value;
                FileResult::Done
            }
            FileOp::Read => FileResult::Bytes(slots.clone()),
            FileOp::Stat => FileResult::Shown(slots.len(), mode),
            FileOp::StatOfUnsynced(ref changes, ref shown) => changes
                .iter()
                .map(|change| Self::apply(&Self::apply(state, change).0, &FileOp::Stat).1)
                .find(|result| result == shown)
                .unwrap_or(FileResult::Shown(slots.len(), mode)),
            FileOp::Xattr => FileResult::Xattr(xattr),
        };
        ((slots, mode, xattr), result)
    }
}

/// The locks on a file, each over the whole of it.
#[derive(Clone, Debug)]
pub struct Locks;

/// A session and one of its owners of locks.
type Locker = (u64, u64);

#[derive(Clone, Debug)]
pub enum LockOp {
    /// Without waiting; true: nobody else may have any.
    Take(Locker, bool),
    Give(Locker),
    /// Whether a lock to write would have to wait.
    Look(Locker),
    /// The masters free what a lost session had.
    End(u64),
}

#[derive(Clone, Debug, PartialEq)]
pub enum LockResult {
    Done,
    Refused,
    Free(bool),
}

impl Object for Locks {
    type State = BTreeMap<Locker, bool>;
    type Op = LockOp;
    type Result = LockResult;

    fn initial() -> Self::State {
        BTreeMap::new()
    }

    fn apply(state: &Self::State, op: &LockOp) -> (Self::State, LockResult) {
        let mut now = state.clone();
        let others = |who: Locker| {
            state.iter().filter(move |(other, _)| **other != who).map(|(_, exclusive)| *exclusive)
        };
        let result = match *op {
            LockOp::Take(who, exclusive) if others(who).any(|other| exclusive || other) => {
                LockResult::Refused
            }
            LockOp::Take(who, exclusive) => {
                now.insert(who, exclusive);
                LockResult::Done
            }
            LockOp::Give(who) => {
                now.remove(&who);
                LockResult::Done
            }
            LockOp::Look(who) => LockResult::Free(others(who).next().is_none()),
            LockOp::End(session) => {
                now.retain(|(of, _), _| *of != session);
                LockResult::Done
            }
        };
        (now, result)
    }
}

// ---- the clients ----

#[derive(Default)]
struct Histories {
    dir: Vec<Event<Dir>>,
    files: [Vec<Event<File>>; FILES],
    unsynced: [Unsynced; FILES],
    locks: [Vec<Event<Locks>>; FILES],
    /// Operations that ended well.
    done: u64,
    told_early: u64,
    noted: u64,
    locked_alone: u64,
    range_leases: u64,
    finished: u64,
    /// Numbers that were handed out: every value is written once.
    next: u64,
    masters: Vec<Arc<SimStorage>>,
}

impl Histories {
    fn observe_sessions(&mut self, now: Duration) {
        for changes in &mut self.unsynced {
            changes.observe(now, |session| unsynced::has_ended(&self.masters, session));
        }
    }
}

struct Worker {
    number: u64,
    client: Client,
    cred: Cred,
    dir: InodeNo,
    files: Vec<Arc<OpenFile>>,
    random: SmallRng,
    histories: Arc<StdMutex<Histories>>,
    /// Writes are flushed before they count, and nobody looks at the file here meanwhile: bytes that are not
    /// flushed may be lost with a session, and the client reports that later. By file: whether some may be
    /// left of a write that was given up.
    flush: Option<Arc<[Mutex<bool>; FILES + 1]>>,
    /// Reads go on while changes wait for a cluster that does not answer.
    only_reads: bool,
    mix: Mix,
    /// How many clients take shifts; 0: nobody does.
    shifts: u64,
    /// Whose locks it takes, and when it asked for the last one that it was answered about.
    session: (u64, Duration),
}

fn now() -> Duration {
    turmoil::sim_elapsed().expect("in the simulation")
}

fn name(name: usize) -> Vec<u8> {
    format!("n{name}").into_bytes()
}

/// None: there is no such extended attribute.
fn or_absent<T>(result: FsResult<T>) -> FsResult<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.code == ErrorCode::ErrorNoData => Ok(None),
        Err(error) => Err(error),
    }
}

/// What an operation ended with: an answer, a refusal, or nobody knows.
fn seen<T>(result: Result<FsResult<T>, tokio::time::error::Elapsed>) -> Option<Result<T, ErrorCode>> {
    match result {
        Ok(Ok(value)) => Some(Ok(value)),
        Ok(Err(error)) => match error.code {
            ErrorCode::ErrorNotFound | ErrorCode::ErrorExists => Some(Err(error.code)),
            _ => None,
        },
        Err(_) => None,
    }
}

impl Worker {
    fn fresh(&self) -> u64 {
        let mut histories = self.histories.lock();
        histories.next += 1;
        histories.next
    }

    async fn step(&mut self) {
        if self.mix == Mix::Writes && self.random.random_range(0..12) > 0 {
            return self.parallel_step().await;
        }

        match self.random.random_range(0..5) {
            0..2 => self.dir_step().await,
            2..4 => self.file_step().await,
            // Locks end with a session.
            _ if self.flush.is_none() && !self.only_reads => self.lock_step().await,
            _ => {}
        }
    }

    async fn parallel_step(&mut self) {
        let which = self.random.random_range(0..FILES);
        let own = usize::try_from(self.number).expect("few") % SLOTS;
        let op = match self.random.random_range(0..12) {
            0..2 => FileOp::Stat,
            _ if self.only_reads => return,
            2 => FileOp::Truncate(self.random.random_range(0..2)),
            3..6 => FileOp::Write(self.random.random_range(0..SLOTS), self.fresh()),
            _ => FileOp::Write(own, self.fresh()),
        };
        self.record_file_op(which, op).await;
    }

    /// Whether the names are somebody else's to change now.
    fn is_off(&self) -> bool {
        let shift = now().as_millis() / SHIFT.as_millis();
        self.shifts > 0 && shift % u128::from(self.shifts) != u128::from(self.number - 1)
    }

    async fn dir_step(&mut self) {
        let off = self.is_off();
        if off && self.random.random_range(0..RARELY) > 0 {
            return;
        }

        let one = self.random.random_range(0..NAMES);
        let other = self.random.random_range(0..NAMES - 1);
        let other = if other >= one { other + 1 } else { other };
        let op = match self.random.random_range(if self.only_reads || off { 5..10 } else { 0..10 }) {
            0..3 => DirOp::Make(one, u32::try_from(self.fresh()).expect("few")),
            3 => DirOp::Remove(one),
            4 => DirOp::Rename(one, other),
            5..9 => DirOp::Look(one),
            _ => DirOp::List,
        };

        let called = now();
        let reads = matches!(op, DirOp::Look(_) | DirOp::List);
        let patience = if reads { READ_PATIENCE } else { PATIENCE };
        let ended = tokio::time::timeout(patience, self.dir_op(&op)).await;
        let result = seen(ended).map(|result| result.unwrap_or(DirResult::Refused));
        tracing::trace!(?op, ?called, ?result, "ended");

        let mut histories = self.histories.lock();
        histories.done += u64::from(result.is_some());
        let returned = result.map(|result| (now(), result));
        if returned.is_some() || !reads {
            histories.dir.push(Event { client: self.number, called, returned, op });
        }
    }

    /// As with files: an acknowledged operation may be lost with a session, and the client reports that
    /// later.
    async fn dir_op(&self, op: &DirOp) -> FsResult<DirResult> {
        let Some(flush) = &self.flush else { return self.dir_op_now(op).await };
        let mut left = flush[FILES].lock().await;
        if *left {
            self.client.fsync(self.dir).await?;
        }
        *left = !matches!(op, DirOp::Look(_) | DirOp::List);
        let result = self.dir_op_now(op).await;
        self.client.fsync(self.dir).await?;
        *left = false;
        result
    }

    async fn dir_op_now(&self, op: &DirOp) -> FsResult<DirResult> {
        let client = &self.client;
        let cred = &self.cred;
        let dir = self.dir;
        match *op {
            DirOp::Make(one, number) => {
                let make = Create {
                    parent: dir.get(),
                    name: name(one).into(),
                    kind: Kind::Char.into(),
                    rdev: number,
                    mode: 0o644,
                    exclusive: true,
                    ..Create::default()
                };
                client.create(cred, make).await.map(|_| DirResult::Done)
            }
            DirOp::Remove(one) => client.unlink(cred, dir, &name(one)).await.map(|()| DirResult::Done),
            DirOp::Rename(from, to) => {
                let renamed = client.rename(cred, dir, &name(from), dir, &name(to), false, false).await;
                renamed.map(|()| DirResult::Done)
            }
            DirOp::Look(one) => match client.lookup(cred, dir, &name(one)).await {
                Ok(attr) => Ok(DirResult::Seen(Some(attr.rdev))),
                Err(error) if error.code == ErrorCode::ErrorNotFound => Ok(DirResult::Seen(None)),
                Err(error) => Err(error),
            },
            DirOp::List => {
                let page = client.read_dir(cred, dir, 0, 100, true).await?;
                let mut names = [false; NAMES];
                for (at, listed) in names.iter_mut().enumerate() {
                    *listed = page.entries.iter().any(|entry| entry.name == name(at));
                }
                Ok(DirResult::Listed(names))
            }
        }
    }

    async fn file_step(&mut self) {
        let which = self.random.random_range(0..FILES);
        let op = match self.random.random_range(if self.only_reads { 7..12 } else { 0..12 }) {
            0..4 => FileOp::Write(self.random.random_range(0..SLOTS), self.fresh()),
            4 => FileOp::Truncate(self.random.random_range(0..=SLOTS)),
            5 => FileOp::Chmod([0o600, 0o644, 0o640][self.random.random_range(0..3)]),
            6 => FileOp::SetXattr(self.random.random_bool(0.7).then(|| self.fresh())),
            7..10 => FileOp::Read,
            10 => FileOp::Stat,
            _ => FileOp::Xattr,
        };
        self.record_file_op(which, op).await;
    }

    async fn record_file_op(&self, which: usize, op: FileOp) {
        let called = now();
        self.histories.lock().observe_sessions(called);
        let reads = op.reads();
        let patience = if reads { READ_PATIENCE } else { PATIENCE };
        let ended = tokio::time::timeout(patience, self.file_op(which, &op)).await;
        let result = seen(ended).and_then(Result::ok);
        tracing::trace!(which, ?op, ?called, ?result, "ended");

        let mut histories = self.histories.lock();
        histories.done += u64::from(result.is_some());
        let returned = result.map(|result| (now(), result));
        let event = Event { client: self.number, called, returned, op };
        if event.returned.is_some() || !reads {
            histories.files[which].push(event);
        }
    }

    /// Several locks on one file, one after the other, as a database has it.
    async fn lock_step(&mut self) {
        let which = self.random.random_range(0..FILES);
        for _ in 0..self.random.random_range(1..5) {
            let owner = self.random.random_range(0..2);
            let choice = self.random.random_range(0..8);
            let of = |session: u64| match (choice, (session, owner)) {
                (0..2, who) => LockOp::Take(who, true),
                (2..4, who) => LockOp::Take(who, false),
                (4..7, who) => LockOp::Give(who),
                (_, who) => LockOp::Look(who),
            };

            let session = self.session_now();
            let called = now();
            let op = of(session);
            // It is not given up: a lock that nobody waits for any more is given back some time later.
            let result = self.lock_op(which, &op).await;
            tracing::trace!(which, ?op, ?called, ?result, "ended");

            let next = self.session_now();
            if result.is_ok() && next == session {
                self.session.1 = called;
            }

            let mut histories = self.histories.lock();
            histories.done += u64::from(result.is_ok());
            let returned = result.ok().map(|result| (now(), result)).filter(|_| next == session);
            let event = |op, returned| Event { client: self.number, called, returned, op };
            histories.locks[which].push(event(op, returned));
            if next != session {
                // Nobody knows in which of them it was done.
                histories.locks[which].push(event(of(next), None));
            }
        }
    }

    /// The client's session. One that was cut off for too long is lost, and with it its locks, some time
    /// after its last answer.
    fn session_now(&mut self) -> u64 {
        let session = self.client.session().get();
        let (before, seen) = self.session;
        if before != session {
            self.session = (session, now());
            for locks in &mut self.histories.lock().locks {
                let client = self.number;
                let op = LockOp::End(before);
                locks.push(Event { client, called: seen, returned: None, op });
            }
        }
        session
    }

    async fn lock_op(&self, which: usize, op: &LockOp) -> FsResult<LockResult> {
        let ino = self.files[which].ino;
        let lock = |(_, owner): Locker, kind: lock::Type| Lock {
            owner,
            end: u64::MAX,
            r#type: kind.into(),
            ..Lock::default()
        };

        let wanted = match *op {
            LockOp::Take(who, exclusive) => {
                lock(who, if exclusive { lock::Type::Write } else { lock::Type::Read })
            }
            LockOp::Give(who) => lock(who, lock::Type::Unlock),
            LockOp::End(_) => unreachable!("the masters do that"),
            LockOp::Look(who) => {
                let found = self.client.getlk(ino, lock(who, lock::Type::Write)).await?;
                return Ok(LockResult::Free(!found.held));
            }
        };

        match self.client.setlk(ino, wanted).await {
            Ok(()) => Ok(LockResult::Done),
            Err(error) if error.code == ErrorCode::ErrorWouldBlock => Ok(LockResult::Refused),
            Err(error) => Err(error),
        }
    }

    async fn file_op(&self, which: usize, op: &FileOp) -> FsResult<FileResult> {
        let Some(flush) = &self.flush else { return self.file_op_now(which, op).await };
        let mut left = flush[which].lock().await;
        if *left {
            self.fsync(which).await?;
        }
        *left = !op.reads();

        let result = self.file_op_now(which, op).await?;
        if !op.reads() {
            let unsynced = &mut self.histories.lock().unsynced[which];
            unsynced.buffered(self.number, self.client.session(), op.clone(), now());
        }
        self.fsync(which).await?;
        *left = false;
        Ok(result)
    }

    async fn fsync(&self, which: usize) -> FsResult<()> {
        self.client.fsync(self.files[which].ino).await?;
        self.histories.lock().unsynced[which].synced(self.client.session());
        Ok(())
    }

    async fn file_op_now(&self, which: usize, op: &FileOp) -> FsResult<FileResult> {
        let client = &self.client;
        let cred = &self.cred;
        let file = &self.files[which];
        match *op {
            FileOp::Write(slot, value) => {
                client.write(file, (slot * SLOT) as u64, &value.to_le_bytes(), &Privileges::Keep).await?;
                Ok(FileResult::Done)
            }
            FileOp::Truncate(size) => {
                let ino = file.ino.get();
                let bytes = (size * SLOT) as u64;
                // Some as ftruncate(2) does: where the file ends already that is decided here.
                let by_handle = size % 2 == 0;
                let set = SetAttr { ino, size: Some(bytes), by_handle, ..SetAttr::default() };
                client.setattr(cred, set).await.map(|_| FileResult::Done)
            }
            FileOp::Chmod(mode) => {
                let set = SetAttr { ino: file.ino.get(), mode: Some(mode), ..SetAttr::default() };
                client.setattr(cred, set).await.map(|_| FileResult::Done)
            }
            FileOp::SetXattr(Some(value)) => {
                client.setxattr(cred, file.ino, XATTR, &value.to_le_bytes(), false, false).await?;
                Ok(FileResult::Done)
            }
            FileOp::SetXattr(None) => or_absent(client.removexattr(cred, file.ino, XATTR).await)
                .map(|gone| if gone.is_some() { FileResult::Done } else { FileResult::Refused }),
            FileOp::Xattr => {
                let value = or_absent(client.getxattr(cred, file.ino, XATTR).await)?;
                let number = |value: Bytes| u64::from_le_bytes(value[..].try_into().expect("a number"));
                Ok(FileResult::Xattr(value.map(number)))
            }
            FileOp::Read => {
                let bytes = client.read(file, 0, SLOTS * SLOT + 1).await?;
                let slots = bytes.chunks(SLOT).map(|slot| {
                    let mut value = [0; SLOT];
                    value[..slot.len()].copy_from_slice(slot);
                    u64::from_le_bytes(value)
                });
                Ok(FileResult::Bytes(slots.collect()))
            }
            FileOp::Stat | FileOp::StatOfUnsynced(..) => {
                let attr = client.getattr(file.ino).await?;
                Ok(FileResult::Shown(usize::try_from(attr.size).expect("small") / SLOT, attr.mode))
            }
        }
    }
}

// ---- the world ----

/// Runs one seed: three to five clients under faults, for half a minute.
pub fn run(seed: u64, mix: Mix, faults: world::Faults) -> Result<Report, Violation> {
    let mut sim = world::network(seed);
    let mut cluster =
        world::start_cluster(&mut sim, seed, if loses_sessions(seed) { SHORT_TTL } else { LONG_TTL });
    let histories =
        Arc::new(StdMutex::new(Histories { masters: cluster.storages(), ..Histories::default() }));
    let clients: Vec<String> = (1..=3 + seed % 3).map(|id| format!("client-{id}")).collect();
    for (id, host) in (1..).zip(&clients) {
        let clocks =
            start_client(&mut sim, id, host, clients.len() as u64, seed, mix, Arc::clone(&histories));
        cluster.clients.push((host.clone(), clocks));
    }

    let mut plan = faults(seed, &world::masters(), &cluster.chunkds(), &clients);
    let mut watch = Watch::new(cluster.storages(), cluster.disks());
    strikes::drive(&mut sim, &mut plan, &cluster, &mut watch, seed)?;

    let mut histories = histories.lock();
    histories.observe_sessions(sim.elapsed());
    linear::check(histories.dir.clone()).map_err(|why| format!("the directory's history: {why}"))?;
    for (which, history) in histories.files.iter().enumerate() {
        linear::check(histories.unsynced[which].annotate(history.clone()))
            .map_err(|why| format!("the history of file {which}: {why}"))?;
    }

    for (which, history) in histories.locks.iter().enumerate() {
        linear::check(history.clone())
            .map_err(|why| format!("the history of file {which}'s locks: {why}"))?;
    }
    if histories.done < 100 {
        return Err(format!("only {} operations ended", histories.done));
    }

    let mut report = world::report(
        histories.done,
        &plan,
        &format!("{:?}", (&histories.dir, &histories.files, &histories.locks)),
    );
    report.insert(world::ASYNC_OPERATIONS.to_owned(), histories.told_early);
    report.insert(world::NOTED.to_owned(), histories.noted);
    report.insert(DELEGATED_LOCKS.to_owned(), histories.locked_alone);
    report.insert(RANGE_LEASES.to_owned(), histories.range_leases);
    Ok(report)
}

fn loses_sessions(seed: u64) -> bool {
    seed.is_multiple_of(2)
}

fn start_client(
    sim: &mut turmoil::Sim<'_>,
    id: u64,
    host: &str,
    clients: u64,
    seed: u64,
    mix: Mix,
    histories: Arc<StdMutex<Histories>>,
) -> Arc<Clocks> {
    let (env, clocks) = world::client_env(id, seed);
    let name = host.to_owned();
    sim.client(host, async move {
        let config = ClientConfig {
            name,
            connect_timeout: Duration::from_secs(60),
            operation_timeout: Some(Duration::from_secs(60)),
            ..ClientConfig::new(world::addresses())
        };

        let client = Client::connect(env, config).await?;
        let cred = Cred::default();
        let dir = shared(&client, &cred, InodeNo::ROOT, b"shared", Kind::Dir).await?;
        let mut files = Vec::new();
        for which in 0..FILES {
            let ino =
                shared(&client, &cred, InodeNo::ROOT, format!("f{which}").as_bytes(), Kind::File).await?;
            let flags = OpenFlags { read: true, write: true, ..OpenFlags::default() };
            files.push(client.open(&cred, ino, flags).await?);
        }

        let flush = loses_sessions(seed).then(|| Arc::new([const { Mutex::const_new(false) }; FILES + 1]));
        let worker = |only_reads: bool| Worker {
            number: id,
            client: client.clone(),
            cred: cred.clone(),
            dir,
            files: files.clone(),
            random: SmallRng::seed_from_u64(seed ^ (id << 40) ^ u64::from(only_reads)),
            histories: Arc::clone(&histories),
            flush: flush.clone(),
            only_reads,
            mix,
            shifts: if seed.is_multiple_of(3) { clients } else { 0 },
            session: (client.session().get(), now()),
        };
        tokio::join!(work(worker(false)), work(worker(true)));

        {
            let mut histories = histories.lock();
            histories.finished += 1;
            histories.told_early += client.async_op_count();
            histories.noted += client.prepared_commit_count();
            histories.range_leases += client.range_lease_count();
            histories.locked_alone += client.local_lock_count();
        }

        // Nobody leaves while others work: a session that ends says nothing about leases.
        while histories.lock().finished < clients {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        tokio::time::sleep(Duration::from_secs(3)).await;
        Ok(())
    });

    clocks
}

async fn work(mut worker: Worker) {
    while now() < world::FAULTS_END + Duration::from_secs(5) {
        worker.step().await;
        let pause = THINK * (worker.random.next_u32() % 4);
        tokio::time::sleep(pause).await;
    }
}

/// What all clients share: the first client creates it.
async fn shared(client: &Client, cred: &Cred, dir: InodeNo, name: &[u8], kind: Kind) -> FsResult<InodeNo> {
    let make = Create {
        parent: dir.get(),
        name: name.to_vec().into(),
        kind: kind.into(),
        mode: if kind == Kind::Dir { 0o755 } else { 0o644 },
        exclusive: true,
        ..Create::default()
    };

    let number = |attr: Attr| InodeNo(attr.ino);
    match client.create(cred, make).await {
        Err(error) if error.code == ErrorCode::ErrorExists => {
            client.lookup(cred, dir, name).await.map(number)
        }
        made => made.map(|made| number(made.attr)),
    }
}
