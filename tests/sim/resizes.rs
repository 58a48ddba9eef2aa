//! Asynchronous truncation and growth against a model, their replay after a lost session, and the cost of
//! finding holes.

use crate::contention::{LATENCY, READ_WRITE, ROOT, connect, open};
use crate::mishaps::{Outcome, Site};
use crate::seeds::Report;
use crate::workload::Violation;
use crate::world;
use dfs_client::{Client, OpenFlags, Privileges, SeekKind, v1};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use std::time::Duration;
use tokio::time::sleep;

const STEPS: u64 = 400;
const TRUNCATE: OpenFlags = OpenFlags { truncate: true, ..READ_WRITE };
const ALL: usize = 1 << 20;

async fn follow_model(writer: &Client, reader: &Client, seed: u64) -> Outcome<()> {
    let mut file = open(writer, "f").await?;
    let watched = open(reader, "f").await?;
    let mut model = Vec::new();
    let mut random = SmallRng::seed_from_u64(seed);
    for step in 0..STEPS {
        let size = model.len();
        let more = random.random_range(1..3000);
        match random.random_range(0..20) {
            0 | 1 => {
                writer.release(file).await?;
                file = writer.open(ROOT, watched.ino, TRUNCATE).await?;
                model.clear();
            }
            2..=5 => {
                let grow = v1::SetAttr {
                    ino: file.ino.get(),
                    size: Some((size + more) as u64),
                    by_handle: true,
                    ..v1::SetAttr::default()
                };
                writer.setattr(ROOT, grow).await?;
                model.resize(size + more, 0);
            }
            6 | 7 => {
                writer.fallocate(ROOT, &file, size as u64, more as u64, false, false, false).await?;
                model.resize(size + more, 0);
            }
            8 | 9 => writer.fsync(file.ino).await?,
            10 => sleep(Duration::from_millis(random.random_range(0..100))).await,
            11 => assert!(reader.read(&watched, 0, ALL).await? == model, "the reader's bytes at step {step}"),
            12 => assert!(writer.read(&file, 0, ALL).await? == model, "the writer's bytes at step {step}"),
            _ => {
                let at = random.random_range(0..=size);
                let bytes = vec![random.random::<u8>(); more];
                writer.write(&file, at as u64, &bytes, &Privileges::Keep).await?;
                model.splice(at..size.min(at + more), bytes);
            }
        }

        assert_eq!(writer.getattr(file.ino).await?.size, model.len() as u64, "step {step}");
    }

    assert!(
        writer.async_op_count() > STEPS / 8,
        "only {} resizes were asynchronous",
        writer.async_op_count()
    );
    Ok(writer.fsync(file.ino).await?)
}

async fn find_pieces(writer: &Client, reader: &Client) -> Outcome<()> {
    let file = open(writer, "sparse").await?;
    let pieces = (1..=300).map(|piece| piece << 16);
    for at in pieces.clone() {
        writer.write(&file, at + 4000, &[1; 96], &Privileges::Keep).await?;
    }
    let file = open(reader, "sparse").await?;
    let before = reader.requests();
    for at in pieces {
        assert_eq!(reader.seek(&file, at - 60_000, SeekKind::Data).await?, at);
        assert_eq!(reader.seek(&file, at, SeekKind::Hole).await?, at + 4096);
    }
    assert!(reader.requests() - before < 30, "{} requests for 600 seeks", reader.requests() - before);
    Ok(())
}

/// A client resizes two files and writes to them, but is cut off. Another changes each once, which yields the
/// predicted version.
fn lose_session(site: &mut Site<'_>, seed: u64) -> Result<(), Violation> {
    let host = world::client_name(9);
    let master = site.master.host.clone();
    let (env, _) = world::client_env(9, seed);
    site.sim.client(host.clone(), async move {
        let client = connect(env).await?;
        let files = [open(&client, "emptied").await?, open(&client, "grown").await?];
        for file in &files {
            client.write(file, 0, b"first", &Privileges::Keep).await?;
            client.fsync(file.ino).await?;
        }
        sleep(Duration::from_millis(150)).await;
        turmoil::partition(host.as_str(), master.as_str());

        let before = client.async_op_count();
        client.open(ROOT, files[0].ino, TRUNCATE).await?;
        client.fallocate(ROOT, &files[1], 0, 9000, false, false, false).await?;
        assert_eq!(client.async_op_count() - before, 2);
        for file in &files {
            client.write(file, 0, b"late", &Privileges::Keep).await?;
        }

        sleep(Duration::from_secs(15)).await;
        turmoil::repair(host.as_str(), master.as_str());
        for file in &files {
            assert!(client.fsync(file.ino).await.is_err(), "the loss was not reported");
            assert_eq!(client.read(file, 0, ALL).await?, "second");
        }
        Ok(())
    });

    site.run(async |env| {
        sleep(Duration::from_secs(3)).await;
        let client = connect(env).await?;
        for name in ["emptied", "grown"] {
            client.write(&*open(&client, name).await?, 0, b"second", &Privileges::Keep).await?;
        }
        Ok(client.shutdown().await?)
    })
}

pub fn run(seed: u64) -> Result<Report, Violation> {
    let mut site = Site::start(seed)?;
    site.sim.set_max_message_latency(LATENCY);
    site.run(async move |env| {
        let writer = connect(env.clone()).await?;
        let reader = connect(env).await?;
        follow_model(&writer, &reader, seed).await?;
        find_pieces(&writer, &reader).await?;
        Ok(writer.shutdown().await.and(reader.shutdown().await)?)
    })?;
    lose_session(&mut site, seed)?;
    Ok(Report::from([("operations".to_owned(), STEPS)]))
}
