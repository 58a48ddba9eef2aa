//! Two clients compete for one file, lock or directory. Their results are right, both make progress, and few
//! operations need a request. Nor do clients that follow files starve their writer.

use crate::mishaps::{Outcome, Site};
use crate::seeds::Report;
use crate::workload::Violation;
use crate::world;
use dfs_client::{Client, ClientConfig, Cred, InodeNo, OpenFile, OpenFlags, Privileges, v1};
use dfs_env::Env;
use futures::future::try_join_all;
use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

pub const ROOT: &Cred = &Cred { uid: 0, gid: 0, groups: Vec::new() };
pub const READ_WRITE: OpenFlags =
    OpenFlags { read: true, write: true, append: false, truncate: false, exec: false, sync: false };
const READ_ONLY: OpenFlags = OpenFlags { write: false, ..READ_WRITE };
const WRITE_ONLY: OpenFlags = OpenFlags { read: false, ..READ_WRITE };
pub const LATENCY: Duration = Duration::from_millis(1);
/// How long the clients compete, and how many operations each does in a millisecond.
const RACE: Duration = Duration::from_millis(1500);
const BURST: u64 = 2;

pub async fn connect(env: Env) -> Outcome<Client> {
    Ok(Client::connect(env, ClientConfig::new(world::addresses()[..1].to_vec())).await?)
}

fn new_file(name: &str) -> v1::Create {
    v1::Create {
        parent: InodeNo::ROOT.get(),
        name: name.to_owned().into(),
        kind: v1::Kind::File.into(),
        mode: 0o644,
        ..v1::Create::default()
    }
}

/// Opens a file in the root directory, and creates it if necessary.
pub async fn open(client: &Client, name: &str) -> Outcome<Arc<OpenFile>> {
    Ok(client.create_open(ROOT, new_file(name), READ_WRITE).await?.1)
}

/// Repeats an operation on both clients. Returns how often it ran.
async fn race(what: &str, operation: impl AsyncFn(usize, u64) -> Outcome<()>) -> Outcome<u64> {
    let end = Instant::now() + RACE;
    let repeat = async |side| -> Outcome<u64> {
        let mut done = 0;
        while Instant::now() < end {
            operation(side, done).await?;
            done += 1;
            if done.is_multiple_of(BURST) {
                sleep(Duration::from_millis(1)).await;
            }
        }
        Ok(done)
    };

    let (first, second) = tokio::try_join!(repeat(0), repeat(1))?;
    assert!(3 * first.min(second) > first.max(second), "{what} is unfair: {first} against {second}");
    Ok(first + second)
}

async fn log_and_counter(clients: &[Client; 2]) -> Outcome<u64> {
    let requests = || clients.iter().map(Client::requests).sum::<u64>();
    let logs = [open(&clients[0], "log").await?, open(&clients[1], "log").await?];
    let append = async |side: usize, _| {
        Ok(clients[side].append(&logs[side], b"line", &Privileges::Keep).await.map(drop)?)
    };
    let lines = race("the log", append).await?;
    assert!(2 * requests() < lines, "{} requests for {lines} appends", requests());
    assert_eq!(clients[0].read(&logs[0], 0, 1 << 20).await?, b"line".repeat(usize::try_from(lines)?));

    let counters = [open(&clients[0], "counter").await?, open(&clients[1], "counter").await?];
    let read = async |side: usize| -> Outcome<u64> {
        Ok(clients[side].read(&counters[side], 0, 8).await?[..].try_into().map_or(0, u64::from_le_bytes))
    };
    let increment = async |side: usize, _| {
        let client = &clients[side];
        let file = &counters[side];
        let lock = |kind: v1::lock::Type| v1::Lock {
            owner: 1,
            end: 7,
            r#type: kind.into(),
            wait: true,
            ..v1::Lock::default()
        };
        client.setlk(file.ino, lock(v1::lock::Type::Write)).await?;
        client.write(file, 0, &(read(side).await? + 1).to_le_bytes(), &Privileges::Keep).await?;
        Ok(client.setlk(file.ino, lock(v1::lock::Type::Unlock)).await?)
    };
    let before = requests();
    let rounds = race("the counter", increment).await?;
    assert!(requests() - before < rounds, "{} requests for {rounds} increments", requests() - before);
    assert_eq!(read(0).await?, rounds);
    Ok(lines + rounds)
}

async fn directory(clients: &[Client; 2]) -> Outcome<u64> {
    let churn = async |side: usize, number: u64| {
        let client = &clients[side];
        let name = format!("{side}.{}", number / 2);
        if number.is_multiple_of(2) {
            return Ok(client.create(ROOT, new_file(&name)).await.map(drop)?);
        }
        Ok(client.unlink(ROOT, InodeNo::ROOT, name.as_bytes()).await?)
    };
    let changes = race("the directory", churn).await?;
    let asynchronous: u64 = clients.iter().map(Client::async_op_count).sum();
    assert!(4 * asynchronous > 3 * changes, "{asynchronous} of {changes} changes were asynchronous");

    let [maker, remover] = clients;
    let names = (0..200).map(|number| format!("f{number}"));
    for name in names.clone() {
        maker.create(ROOT, new_file(&name)).await?;
    }
    sleep(Duration::from_secs(1)).await;
    let before = remover.async_op_count();
    for name in names.clone() {
        remover.unlink(ROOT, InodeNo::ROOT, name.as_bytes()).await?;
    }
    assert!(
        remover.async_op_count() - before > 180,
        "{} of 200 removals were asynchronous",
        remover.async_op_count() - before
    );
    for name in names {
        assert!(maker.lookup(ROOT, InodeNo::ROOT, name.as_bytes()).await.is_err(), "{name} is still cached");
    }
    Ok(changes)
}

/// Appends a byte to each of some logs every few milliseconds. Each follower keeps checking their sizes, and
/// with `reads` their last bytes. Returns the rounds of the writer and of the slowest follower.
async fn follow(writer: &Client, followers: &[Client], files: usize, reads: bool) -> Outcome<(u64, u64)> {
    let mut logs = Vec::new();
    for number in 0..files {
        let name = format!("{files}.{}.{number}.log", followers.len());
        logs.push(writer.create_open(ROOT, new_file(&name), WRITE_ONLY).await?.1);
    }
    let end = Instant::now() + RACE;
    let written = Cell::new(0_u64);

    let write = async || -> Outcome<()> {
        while Instant::now() < end {
            for log in &logs {
                writer.append(log, b"x", &Privileges::Keep).await?;
            }
            written.set(written.get() + 1);
            sleep(3 * LATENCY).await;
        }
        Ok(())
    };
    let watch = async |follower: &Client| -> Outcome<u64> {
        let mut rounds = 0;
        let opened = if reads { Some(follower.open(ROOT, logs[0].ino, READ_ONLY).await?) } else { None };
        while Instant::now() < end {
            for log in &logs {
                let size = written.get();
                assert!(follower.getattr(log.ino).await?.size >= size, "a stale size");
            }
            if let (Some(file), Some(last)) = (&opened, written.get().checked_sub(1)) {
                assert_eq!(follower.read(file, last, 1).await?, b"x"[..]);
            }
            rounds += 1;
            sleep(LATENCY).await;
        }
        Ok(rounds)
    };

    let ((), rounds) = tokio::try_join!(write(), try_join_all(followers.iter().map(watch)))?;
    Ok((written.get(), rounds.into_iter().min().unwrap_or(0)))
}

async fn followed_logs(env: Env) -> Outcome<u64> {
    let writer = connect(env.clone()).await?;
    let followers = try_join_all((0..3).map(|_| connect(env.clone()))).await?;
    let (alone, _) = follow(&writer, &[], 1, false).await?;

    let mut total = 0;
    for (files, reads) in [(1, true), (20, false)] {
        let (written, watched) = follow(&writer, &followers, files, reads).await?;
        assert!(2 * written > alone, "the writer of {files} files made {written} of {alone} rounds");
        assert!(watched >= 10, "a follower of {files} files made {watched} rounds");
        total += written;
    }
    Ok(total)
}

pub fn run(seed: u64) -> Result<Report, Violation> {
    let mut site = Site::start(seed)?;
    site.sim.set_max_message_latency(LATENCY);
    let operations = site.run(async |env| {
        let clients = [connect(env.clone()).await?, connect(env).await?];
        Ok(log_and_counter(&clients).await? + directory(&clients).await?)
    })?;
    let followed = site.run(followed_logs)?;
    Ok(Report::from([("operations".to_owned(), operations), ("followed_rounds".to_owned(), followed)]))
}
