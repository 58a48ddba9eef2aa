//! A cold query takes one round trip with three masters, and a deposed leader still gives no stale answer.

use crate::contention::{ROOT, open};
use crate::mishaps::Outcome;
use crate::seeds::Report;
use crate::workload::Violation;
use crate::world;
use dfs_client::{Client, ClientConfig, InodeNo, OpenFlags, Privileges, v1};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};

/// Longer than the leader lease.
const ROUND_TRIP: Duration = Duration::from_millis(20);
const FILES: usize = 8;
const READER: u64 = 1;
const WRITER: u64 = 2;

async fn connect(id: u64, seed: u64, masters: Vec<String>) -> Outcome<Client> {
    Ok(Client::connect(world::client_env(id, seed).0, ClientConfig::new(masters)).await?)
}

/// Creates files, the last of which lies in a lease hint bucket that no other session's files share.
async fn fill(id: u64, seed: u64, prefix: &str) -> Outcome<Vec<InodeNo>> {
    let client = connect(id, seed, world::addresses()).await?;
    let mut inos = Vec::new();
    for number in 0..FILES {
        let file = open(&client, &format!("{prefix}{number}")).await?;
        client.write(&file, 0, b"data", &Privileges::Keep).await?;
        client.fsync(file.ino).await?;
        inos.push(file.ino);
        client.release(file).await?;
    }
    client.shutdown().await?;
    Ok(inos)
}

/// Looks a file up and opens it. Returns the round trips, in simulated time.
async fn open_cold(client: &Client, name: &str) -> Outcome<u128> {
    let began = Instant::now();
    let attr = client.lookup(ROOT, InodeNo::ROOT, name.as_bytes()).await?;
    let file = client.open(ROOT, InodeNo(attr.ino), OpenFlags { read: true, ..OpenFlags::default() }).await?;
    let round_trips = began.elapsed().as_millis() / ROUND_TRIP.as_millis();

    assert_eq!(client.read(&file, 0, 100).await?, "data");
    client.release(file).await?;
    Ok(round_trips)
}

/// Cuts the reader and its leader off. Returns the other masters.
fn isolate(leader: &str) -> Vec<String> {
    let host = |address: &str| address.split(':').next().expect("a host").to_owned();
    let others: Vec<_> = world::addresses().into_iter().filter(|address| address != leader).collect();
    for other in &others {
        turmoil::partition(host(leader), host(other));
    }
    turmoil::partition(host(leader), world::client_name(WRITER));
    others
}

pub fn run(seed: u64) -> Result<Report, Violation> {
    let mut network = world::network_builder(seed, Duration::from_millis(1));
    let mut sim = network.max_message_latency(ROUND_TRIP / 2).min_message_latency(ROUND_TRIP / 2).build();
    let _cluster = world::start_cluster(&mut sim, seed, Duration::from_secs(20));
    let (start, started) = oneshot::channel::<(Vec<String>, [InodeNo; 2])>();
    let (report, mut changed) = mpsc::unbounded_channel();

    sim.client(world::client_name(READER), async move {
        sleep(Duration::from_secs(5)).await;
        let near = fill(3, seed, "near").await?;
        let far = fill(4, seed, "far").await?;
        let client = connect(READER, seed, world::addresses()).await?;

        assert!(open_cold(&client, "near7").await? > 1, "the session has no hint yet");
        sleep(Duration::from_millis(500)).await;
        assert_eq!(open_cold(&client, "near6").await?, 1);

        start.send((isolate(&client.leader()), [far[FILES - 1], near[5]])).expect("the writer waits");
        while let Some(ino) = changed.recv().await {
            assert_eq!(client.getattr(ino).await?.mode & 0o777, 0o600, "I5: inode {ino} is stale");
        }
        Ok(())
    });

    sim.client(world::client_name(WRITER), async move {
        let (masters, inos) = started.await?;
        let client = connect(WRITER, seed, masters).await?;
        for ino in inos {
            client
                .setattr(ROOT, v1::SetAttr { ino: ino.get(), mode: Some(0o600), ..v1::SetAttr::default() })
                .await?;
            report.send(ino)?;
        }
        Ok(client.shutdown().await?)
    });

    sim.run().map_err(|error| error.to_string())?;
    Ok(Report::from([("operations".to_owned(), 2 * FILES as u64)]))
}
