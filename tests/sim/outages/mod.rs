//! Unsynced writes and lost sessions together (I18, I19).
//!
//! Three clients, soft and hard, run the programs of `shared_files.rs` and `own_files.rs` under the faults
//! of a [`Schedule`]. The programs note in a [`Journal`] what was acknowledged. At the end a new client
//! compares the files with it. Every file is an array of records, and each record is a unique number.

mod cluster;
mod own_files;
mod schedule;
mod shared_files;
mod worker;

pub use schedule::Schedule;

use crate::checkers::{i18, i19};
use crate::contention::{READ_WRITE, ROOT};
use crate::mishaps::Outcome;
use crate::seeds::{self, Report};
use crate::vm::Pause;
use crate::workload::Violation;
use crate::world;
use cluster::{Cluster, Links};
use dfs_client::{Client, ClientConfig, InodeNo, v1};
use schedule::Fault;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;
use worker::{read_records, whole_file};

const CLIENTS: usize = 3;
/// Where the clients save root's conflicting data.
const CONFLICTS: &str = ".dfs-conflicts-0";
/// How long the clients get to store closed files, which no program syncs.
const WRITE_BACK: Duration = Duration::from_secs(3);
/// A round that begins this long before a pause leaves the leader a part of its lease.
const HEARTBEAT_ROUND: Duration = Duration::from_millis(6);

const SESSION_LOST: &str = "a lock and open files outlived their session";
const FENCED: &str = "a lock holder got EIO";
const REFUSED: &str = "a write under a lost lock was refused and saved";
const TIMED_OUT: &str = "a soft call timed out";
const BUFFERED: &str = "a write was acknowledged during an outage";
const CLOSED: &str = "a file was closed during an outage";
const STALE_READ: &str = "a read was stale after a clock had stopped";

pub fn required_of_outages() -> impl Iterator<Item = &'static str> {
    let faults = Fault::outages(0).into_iter().chain([Fault::KillLeader]).map(Fault::name);
    let common = [SESSION_LOST, FENCED, TIMED_OUT, BUFFERED, crate::shared::DELEGATED_LOCKS];
    let rare = [REFUSED, CLOSED, STALE_READ].into_iter().filter(|_| !seeds::is_short());
    faults.chain(common).chain(rare)
}

pub const REQUIRED_OF_PAUSED_LEADERS: [&str; 4] = [
    Fault::PauseLeader(Pause::ClockRuns).name(),
    Fault::PauseLeader(Pause::ClockStops).name(),
    Fault::PauseClient(0, Pause::ClockStops).name(),
    SESSION_LOST,
];

/// What the programs were told, kept outside the cluster.
#[derive(Debug, Default)]
struct Journal {
    last_record: u64,
    /// By path: the files that are changed under a contended lock.
    ledgers: BTreeMap<String, Vec<i18::Transaction>>,
    /// By path: the files whose writes never conflict.
    files: BTreeMap<String, Vec<i19::Write>>,
    /// The files with a lock that is never released.
    locked: Vec<InodeNo>,
    /// For each client, the last synced size of the file that its neighbour watches.
    beacons: [u64; CLIENTS],
    finished_clients: usize,
    counts: Report,
}

impl Journal {
    fn count(&mut self, what: &str, times: u64) {
        *self.counts.entry(what.to_owned()).or_default() += times;
    }
}

pub fn run(seed: u64, schedule: Schedule) -> Result<Report, Violation> {
    let schedule = Rc::new(schedule);
    let journal = Rc::new(RefCell::new(Journal::default()));
    let mut cluster = Cluster::start(seed, &schedule);
    for (id, vm) in cluster.clients.iter_mut().enumerate() {
        worker::start(vm, id, seed, Rc::clone(&schedule), Rc::clone(&journal));
    }
    cluster.sim.client("auditor", audit(seed, Rc::clone(&journal)));

    drive(&mut cluster, &schedule, &journal)
        .map_err(|why| format!("{why}\nfaults: {:?}", schedule.faults))?;

    let mut journal = journal.take();
    journal.count("operations", journal.last_record);
    journal.count("trace", world::digest(&format!("{journal:?}")));
    Ok(journal.counts)
}

fn drive(
    cluster: &mut Cluster<'_>,
    schedule: &Schedule,
    journal: &RefCell<Journal>,
) -> Result<(), Violation> {
    let mut cuts = vec![Links::new(); schedule.faults.len()];
    while !cluster.step()? {
        let now = cluster.sim.elapsed();
        for ((fault, time), cut) in schedule.faults.iter().zip(&mut cuts) {
            if matches!(fault, Fault::PauseLeader(_)) && now + HEARTBEAT_ROUND == time.start {
                cluster.renew_leader_lease();
            } else if now == time.start {
                tracing::info!(?now, ?fault, "fault");
                *cut = cluster.strike(*fault)?;
                journal.borrow_mut().count(fault.name(), 1);
            } else if now == time.end {
                tracing::info!(?now, ?fault, "healed");
                cluster.heal(*fault, cut);
                cluster.watch.observe()?;
            }
        }
    }

    cluster.watch.at_end(&BTreeMap::new())
}

/// Waits for the programs to end, and checks the files from a client that has cached nothing.
async fn audit(seed: u64, journal: Rc<RefCell<Journal>>) -> Outcome<()> {
    while journal.borrow().finished_clients < CLIENTS {
        sleep(Duration::from_millis(500)).await;
    }
    sleep(WRITE_BACK).await;

    let (env, _) = world::client_env(CLIENTS as u64, seed);
    let client = Client::connect(env, ClientConfig::new(world::addresses())).await?;
    let stored = async |path: &str| {
        let read = async {
            let ino = InodeNo(client.resolve_as(ROOT, format!("/{path}").as_bytes()).await?.ino);
            read_records(&client, &*client.open(ROOT, ino, READ_WRITE).await?).await
        };
        read.await.map_err(|error| format!("I19: {path} cannot be read: {error}"))
    };

    let mut saved = Vec::new();
    if let Ok(dir) = client.lookup(ROOT, InodeNo::ROOT, CONFLICTS.as_bytes()).await {
        for entry in client.read_dir(ROOT, InodeNo(dir.ino), 0, 1000, true).await?.entries {
            saved.extend(stored(&format!("{CONFLICTS}/{}", String::from_utf8_lossy(&entry.name))).await?);
        }
    }

    let ledgers = journal.borrow().ledgers.clone();
    for (path, transactions) in ledgers {
        let refused =
            i18::check(&transactions, &stored(&path).await?).map_err(|why| format!("{path}: {why}"))?;
        if let Some(record) = refused.iter().find(|record| !saved.contains(record)) {
            return Err(format!("{path}: I19: record {record} was refused, and no copy is saved").into());
        }
        journal.borrow_mut().count(REFUSED, refused.len() as u64);
    }

    let files = journal.borrow().files.clone();
    let checks = files.iter().map(async |(path, writes)| {
        i19::check(writes, &stored(path).await?).map_err(|why| format!("{path}: {why}"))
    });
    futures::future::try_join_all(checks).await?;

    let locked = journal.borrow().locked.clone();
    for ino in locked {
        if !client.getlk(ino, whole_file(ino, v1::lock::Type::Write)).await?.held {
            return Err(format!("the uncontested lock on inode {ino} is lost").into());
        }
    }
    Ok(())
}
