//! Programs whose files several clients use: two ledgers under a lock, a log, and beacons that reveal stale
//! reads.

use super::worker::{Worker, is_timeout, read_records, whole_file};
use super::{FENCED, STALE_READ};
use crate::checkers::i18::{Status, Transaction};
use crate::checkers::i19::Write;
use crate::contention::{READ_WRITE, ROOT};
use crate::env::now;
use crate::mishaps::Outcome;
use dfs_client::{InodeNo, OpenFile, OpenFlags, v1};
use dfs_proto::FsResult;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const APPEND: OpenFlags = OpenFlags { append: true, ..READ_WRITE };
const STAT_TIMEOUT: Duration = Duration::from_millis(300);
const WATCH_INTERVAL: Duration = Duration::from_millis(20);

pub async fn run(worker: &Worker) -> Outcome<()> {
    let synced = Ledger { worker, name: "synced-ledger", fsync_probability: 1.0 };
    let unsynced = Ledger { worker, name: "unsynced-ledger", fsync_probability: 0.1 };
    tokio::try_join!(synced.run(), unsynced.run(), log(worker), beacon(worker), watch_beacon(worker))
        .map(drop)
}

/// Locks a file, reads it, and writes a record behind those that it has read.
struct Ledger<'w> {
    worker: &'w Worker,
    name: &'static str,
    fsync_probability: f64,
}

impl Ledger<'_> {
    async fn run(&self) -> Outcome<()> {
        let Self { worker, name, .. } = *self;
        let client = &worker.client;
        let mut file = worker.open(InodeNo::ROOT, name, READ_WRITE).await?;
        let ino = file.ino;

        while let Err(error) = self.transact_until_error(&file).await {
            tracing::debug!(name, %error, "a transaction failed");
            worker.call("unlock", client.release_locks(ino, ino.get())).await?;
            if is_timeout(&error) {
                continue;
            }
            if error.code != v1::ErrorCode::ErrorIo {
                return Err(
                    format!("{name}: a transaction failed with neither EIO nor a timeout: {error}").into()
                );
            }

            worker.count(FENCED);
            self.resolve_buffered(Status::Failed);
            client.release(file).await?;
            file = loop {
                if let Some(file) = worker.call("open", client.open(ROOT, ino, READ_WRITE)).await? {
                    break file;
                }
                worker.think().await;
            };
        }
        Ok(())
    }

    async fn transact_until_error(&self, file: &OpenFile) -> FsResult<()> {
        while self.worker.think().await {
            self.transact(file).await?;
            // Transactions in a row get delegated locks.
            while self.worker.chance(0.4) {
                self.transact(file).await?;
            }
        }
        self.fsync(file).await
    }

    async fn transact(&self, file: &OpenFile) -> FsResult<()> {
        let worker = self.worker;
        worker.client.setlk(file.ino, whole_file(file.ino, v1::lock::Type::Write)).await?;
        let granted = now();
        let seen = read_records(&worker.client, file).await?;
        let index = seen.len();
        let record = worker.new_record();
        tracing::debug!(name = self.name, ?granted, index, record, "locked and read");

        let transaction = Transaction {
            client: worker.id,
            granted,
            seen,
            may_be_stale: worker.may_be_stale(),
            record,
            written: None,
            status: Status::NotWritten,
        };
        let number = self.with_transactions(|all| {
            all.push(transaction);
            all.len() - 1
        });

        self.work().await;
        // A holder that only reads leaves the file's version unchanged.
        if worker.chance(0.7) {
            worker.write(file, Some(index), record).await?;
            self.with_transactions(|all| {
                all[number].status = Status::Buffered;
                all[number].written = (!worker.may_be_stale()).then(now);
            });

            self.work().await;
            if worker.chance(self.fsync_probability) {
                self.fsync(file).await?;
            }
        }
        worker.client.setlk(file.ino, whole_file(file.ino, v1::lock::Type::Unlock)).await
    }

    async fn work(&self) {
        let longest_ms = if self.worker.chance(0.3) { 400 } else { 2 };
        sleep(self.worker.time_up_to(longest_ms)).await;
    }

    async fn fsync(&self, file: &OpenFile) -> FsResult<()> {
        self.worker.client.flush(file).await.map(|()| self.resolve_buffered(Status::Synced))
    }

    fn resolve_buffered(&self, status: Status) {
        self.with_transactions(|all| {
            let own = all.iter_mut().filter(|transaction| transaction.client == self.worker.id);
            own.filter(|own| own.status == Status::Buffered).for_each(|own| own.status = status);
        });
    }

    fn with_transactions<T>(&self, change: impl FnOnce(&mut Vec<Transaction>) -> T) -> T {
        change(self.worker.journal.borrow_mut().ledgers.entry(self.name.to_owned()).or_default())
    }
}

/// Appends to a file together with the other clients, without a lock.
async fn log(worker: &Worker) -> Outcome<()> {
    let file = worker.open(InodeNo::ROOT, "log", APPEND).await?;
    while worker.think().await {
        let began = now();
        if append(worker, "log", &file).await? && worker.chance(0.15) {
            worker.fsync(&file, began).await?;
        }
    }
    Ok(())
}

/// Appends a new record. False: the call timed out.
async fn append(worker: &Worker, name: &str, file: &OpenFile) -> Outcome<bool> {
    let record = worker.new_record();
    let is_acknowledged = worker.call("append", worker.write(file, None, record)).await?.is_some();
    if is_acknowledged {
        let write = Write { client: worker.id, record };
        worker.journal.borrow_mut().files.entry(name.to_owned()).or_default().push(write);
    }
    Ok(is_acknowledged)
}

/// Makes a file longer, and publishes its size. It holds no write lease, so the neighbour can cache the size.
async fn beacon(worker: &Worker) -> Outcome<()> {
    let file = worker.open(InodeNo::ROOT, &format!("beacon-{}", worker.id), READ_WRITE).await?;
    while worker.think().await {
        let size = worker.new_record();
        let grow = v1::SetAttr { ino: file.ino.get(), size: Some(size), ..v1::SetAttr::default() };
        let has_grown = worker.call("truncate", worker.client.setattr(ROOT, grow)).await?.is_some();
        if has_grown && worker.call("fsync", worker.client.fsync(file.ino)).await?.is_some() {
            worker.journal.borrow_mut().beacons[worker.id] = size;
        }
    }
    Ok(())
}

/// Checks that the neighbour's beacon is never shorter than published, unless a clock stood still.
async fn watch_beacon(worker: &Worker) -> Outcome<()> {
    let file = worker.open(InodeNo::ROOT, &format!("beacon-{}", worker.neighbour()), READ_WRITE).await?;
    while now() < worker.schedule.end() {
        sleep(WATCH_INTERVAL + worker.schedule.idle_time(now()).min(Duration::from_secs(1))).await;

        let published = worker.journal.borrow().beacons[worker.neighbour()];
        let began = now();
        // A stat that waits for the masters must not keep the next one from trying the cache.
        let stat = worker.call("stat", worker.client.getattr(file.ino));
        let Some(attr) = timeout(STAT_TIMEOUT, stat).await.unwrap_or(Ok(None))? else { continue };
        let is_excused = worker.may_be_stale() || worker.schedule.meets_stale_leader(&(began..now()));
        if attr.size < published {
            if !is_excused {
                return Err(
                    format!("I5: a stat at {began:?} shows size {}, not {published}", attr.size).into()
                );
            }
            worker.count(STALE_READ);
        }
    }

    Ok(())
}
