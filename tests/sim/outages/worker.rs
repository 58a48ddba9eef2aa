//! One client, and what its programs have in common.

use super::{BUFFERED, CLIENTS, Journal, SESSION_LOST, Schedule, TIMED_OUT, own_files, shared_files};
use crate::contention::ROOT;
use crate::env::{Clocks, now};
use crate::mishaps::Outcome;
use crate::shared::DELEGATED_LOCKS;
use crate::vm::Vm;
use crate::world;
use dfs_client::{Client, ClientConfig, InodeNo, OpenFile, OpenFlags, Privileges, v1};
use dfs_proto::{FsError, FsResult, SessionId};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const RECORD_SIZE: usize = size_of::<u64>();
const THINK_MS: u64 = 600;
const IDLE_MS: u64 = 30_000;

pub struct Worker {
    pub id: usize,
    pub client: Client,
    pub schedule: Rc<Schedule>,
    pub journal: Rc<RefCell<Journal>>,
    is_hard: bool,
    random: RefCell<SmallRng>,
    clocks: Arc<Clocks>,
    /// How long the clock had been stopped when [`Self::may_be_stale`] last looked.
    stopped: Cell<Duration>,
    /// The session during the last stop of the clock, and when its leases end at the latest.
    stale: Cell<Option<(SessionId, Instant)>>,
}

/// Runs a client and its programs on a machine.
pub fn start(vm: &mut Vm, id: usize, seed: u64, schedule: Rc<Schedule>, journal: Rc<RefCell<Journal>>) {
    let mut random = SmallRng::seed_from_u64(seed ^ vm.env.random());
    let is_hard = random.random_bool(0.4);
    let defaults = ClientConfig::new(world::addresses());
    let operation_timeout = defaults.operation_timeout.filter(|_| !is_hard);
    let config = ClientConfig { name: vm.host.clone(), operation_timeout, ..defaults };

    let env = vm.env.clone();
    let clocks = Arc::clone(&vm.clocks);
    vm.start(async move {
        let client = Client::connect(env, config).await?;
        let random = RefCell::new(random);
        let worker = Worker {
            id,
            client,
            schedule,
            journal,
            is_hard,
            random,
            clocks,
            stopped: Cell::default(),
            stale: Cell::default(),
        };
        worker.run().await?;
        std::future::pending().await
    });
}

/// Each file has an owner of its own, so that no wait looks like a deadlock.
pub fn whole_file(ino: InodeNo, kind: v1::lock::Type) -> v1::Lock {
    v1::Lock { owner: ino.get(), end: u64::MAX, r#type: kind.into(), wait: true, ..v1::Lock::default() }
}

/// Whether an error tells its reader that the call timed out.
pub fn is_timeout(error: &FsError) -> bool {
    error.code == v1::ErrorCode::ErrorTimedOut || error.message.ends_with("write-back timed out")
}

pub fn new_entry(parent: InodeNo, name: &str, kind: v1::Kind) -> v1::Create {
    let name = name.to_owned().into();
    v1::Create { parent: parent.get(), name, kind: kind.into(), mode: 0o755, ..v1::Create::default() }
}

pub async fn read_records(client: &Client, file: &OpenFile) -> FsResult<Vec<u64>> {
    let bytes = client.read(file, 0, 1 << 20).await?;
    Ok(bytes.chunks(RECORD_SIZE).map(|record| record.try_into().map_or(0, u64::from_le_bytes)).collect())
}

impl Worker {
    async fn run(&self) -> Outcome<()> {
        let first_session = self.client.session();
        tokio::try_join!(shared_files::run(self), own_files::run(self), self.follow_clock())?;

        let lost_session = self.client.session() != first_session;
        if lost_session && !self.schedule.may_lose_session(self.id) {
            return Err("the client lost its session although it was never silent".into());
        }

        let mut journal = self.journal.borrow_mut();
        journal.count(SESSION_LOST, lost_session.into());
        journal.count(DELEGATED_LOCKS, self.client.local_lock_count());
        journal.finished_clients += 1;
        Ok(())
    }

    /// Notices a stop of the clock before the client can have opened another session.
    async fn follow_clock(&self) -> Outcome<()> {
        while now() < self.schedule.end() {
            self.may_be_stale();
            sleep(self.schedule.idle_time(now()) + 4 * self.schedule.tick).await;
        }
        Ok(())
    }

    pub fn neighbour(&self) -> usize {
        (self.id + 1) % CLIENTS
    }

    pub fn count(&self, what: &str) {
        self.journal.borrow_mut().count(what, 1);
    }

    pub fn chance(&self, probability: f64) -> bool {
        self.random.borrow_mut().random_bool(probability)
    }

    pub fn time_up_to(&self, millis: u64) -> Duration {
        Duration::from_millis(self.random.borrow_mut().random_range(1..=millis))
    }

    /// Waits between two steps of a program. False: the program should end.
    pub async fn think(&self) -> bool {
        let idle = self.time_up_to(IDLE_MS).min(self.schedule.idle_time(now()));
        sleep(idle + self.time_up_to(THINK_MS)).await;
        now() < self.schedule.end()
    }

    /// Whether the client may trust leases that have expired, because its clock stood still. That lasts until
    /// it learns of the session's end, and at most for the lifetime of a session.
    pub fn may_be_stale(&self) -> bool {
        let stopped = self.clocks.stopped();
        if self.stopped.replace(stopped) != stopped {
            self.stale.set(Some((self.client.session(), Instant::now() + self.schedule.session_ttl)));
        }
        self.stale
            .get()
            .is_some_and(|(session, until)| session == self.client.session() && Instant::now() < until)
    }

    pub fn is_in_outage(&self) -> bool {
        self.schedule.prevents_storing(self.id, &(now()..now()))
    }

    /// Runs a call that conflicts with no other client. None: it timed out, which only a soft client may.
    pub async fn call<T>(&self, what: &str, call: impl Future<Output = FsResult<T>>) -> Outcome<Option<T>> {
        match call.await {
            Ok(value) => Ok(Some(value)),
            Err(error) if !self.is_hard && is_timeout(&error) => {
                tracing::debug!(what, %error, "a call failed");
                self.count(TIMED_OUT);
                Ok(None)
            }
            Err(error) => Err(format!("I19: {what} failed without a conflict: {error}").into()),
        }
    }

    /// Opens a file, and creates it if necessary.
    pub async fn open(&self, parent: InodeNo, name: &str, flags: OpenFlags) -> FsResult<Arc<OpenFile>> {
        let (_, file) = self.client.create_open(ROOT, new_entry(parent, name, v1::Kind::File), flags).await?;
        tracing::debug!(name, ino = %file.ino, "opened");
        Ok(file)
    }

    pub fn new_record(&self) -> u64 {
        let mut journal = self.journal.borrow_mut();
        journal.last_record += 1;
        journal.last_record
    }

    /// Writes a record at an index, or appends it.
    pub async fn write(&self, file: &OpenFile, index: Option<usize>, record: u64) -> FsResult<()> {
        let bytes = record.to_le_bytes();
        let result = match index {
            Some(index) => {
                self.client.write(file, (index * RECORD_SIZE) as u64, &bytes, &Privileges::Keep).await
            }
            None => self.client.append(file, &bytes, &Privileges::Keep).await.map(drop),
        };
        tracing::debug!(ino = %file.ino, ?index, record, ?result, "wrote");
        if result.is_ok() && self.is_in_outage() {
            self.count(BUFFERED);
        }
        result
    }

    /// Syncs a file whose last acknowledged write began at `written`. False: the call timed out.
    pub async fn fsync(&self, file: &OpenFile, written: Duration) -> Outcome<bool> {
        let is_synced = self.call("fsync", self.client.fsync(file.ino)).await?.is_some();
        if is_synced && self.schedule.prevents_storing(self.id, &(written..now())) {
            return Err(
                format!("I19: fsync of inode {} succeeded before its data was stored", file.ino).into()
            );
        }
        Ok(is_synced)
    }
}
