//! Rate limits, by the simulated clock: clients keep them together, a recall does not wait for them, and the
//! servers enforce them on a client that ignores them.

use crate::contention::{ROOT, open};
use crate::env::now;
use crate::seeds::Report;
use crate::workload::Violation;
use crate::{forms, operator, world};
use dfs_client::{Client, Privileges};
use dfs_env::Env;
use dfs_proto::v1::limits_client::LimitsClient;
use dfs_proto::v1::{self, ChangeLimitRequest, ReadRequest, answer, query};
use dfs_proto::{InodeNo, PROTOCOL_VERSION};
use dfs_transport::chunk_stream;
use futures::StreamExt;
use futures::future::{try_join, try_join_all};
use std::time::Duration;
use tokio::time::sleep;

const BLOCK: u64 = 64 << 10;
const RATE: u64 = 512 << 10;
const OPS: u64 = 50;

pub fn run(seed: u64) -> Result<Report, Violation> {
    let mut sim = world::network(seed);
    let _cluster = world::start_cluster(&mut sim, seed, world::SESSION_TTL);
    let (env, _) = world::client_env(1, seed);
    sim.client(world::client_name(1), async move {
        let clients = [forms::client(&env).await?, forms::client(&env).await?];
        let file = open(&clients[0], "sample").await?;
        clients[0].write(&file, 0, &[1; 8 * BLOCK as usize], &Privileges::Keep).await?;
        clients[0].fsync(file.ino).await?;

        set_limit(&env).await?;
        clients_keep_it(&clients, file.ino).await?;
        a_recall_does_not_wait(&clients).await?;
        a_daemon_enforces_it(&env, &clients[0], file.ino).await
    });

    sim.run().map_err(|error| error.to_string())?;
    Ok(Report::from([("operations".to_owned(), 10 * OPS)]))
}

async fn set_limit(env: &Env) -> turmoil::Result {
    let request = ChangeLimitRequest {
        identity: v1::Role::Admin.name().to_owned(),
        read: Some(RATE),
        write: Some(RATE),
        ops: Some(OPS),
        ..ChangeLimitRequest::default()
    };
    let send = async |channel, _| Ok(LimitsClient::new(channel).change(request.clone()).await?);
    operator::ask(env, send).await.ok_or("the limit was refused")?;
    sleep(Duration::from_secs(1)).await;
    Ok(())
}

/// The work is ten seconds of its limit.
async fn takes_ten_seconds<T>(what: &str, work: impl Future<Output = turmoil::Result<T>>) -> turmoil::Result {
    let began = now();
    work.await?;
    let seconds = (now() - began).as_secs_f64();
    if (9.0..11.0).contains(&seconds) { Ok(()) } else { Err(format!("{what} took {seconds} s").into()) }
}

async fn clients_keep_it(clients: &[Client; 2], sample: InodeNo) -> turmoil::Result {
    let write = async |(number, client): (usize, &Client)| -> turmoil::Result {
        let file = open(client, &format!("written-{number}")).await?;
        for at in (0..5 * RATE).step_by(BLOCK as usize) {
            client.write(&file, at, &[2; BLOCK as usize], &Privileges::Keep).await?;
        }
        Ok(client.fsync(file.ino).await?)
    };
    takes_ten_seconds("writing", try_join_all(clients.iter().enumerate().map(write))).await?;

    let read = async |client: &Client| -> turmoil::Result {
        let file = open(client, "sample").await?;
        for _ in 0..5 * RATE / BLOCK {
            client.read(&file, 0, BLOCK as usize).await?;
        }
        Ok(client.release(file).await?)
    };
    takes_ten_seconds("reading", try_join_all(clients.iter().map(read))).await?;

    let chmod = async {
        for number in 0..10 * OPS as u32 {
            let mode = Some(0o600 + number % 2);
            clients[0].setattr(ROOT, v1::SetAttr { ino: sample.get(), mode, ..Default::default() }).await?;
        }
        Ok(())
    };
    takes_ten_seconds("changing modes", chmod).await
}

async fn a_recall_does_not_wait([writer, reader]: &[Client; 2]) -> turmoil::Result {
    let file = open(writer, "recalled").await?;
    let length = 8 * RATE;
    writer.write(&file, 0, &vec![3; length as usize], &Privileges::Keep).await?;

    let began = now();
    let waiting_write = async { Ok(writer.write(&file, length, b"more", &Privileges::Keep).await?) };
    let read = async {
        let last = reader.read(&*open(reader, "recalled").await?, length - 1, 1).await?;
        turmoil::Result::Ok((last, now() - began))
    };
    let ((), (last, took)) = try_join(waiting_write, read).await?;
    if last != [3][..] || took > Duration::from_secs(2) {
        return Err(format!("the other client read {last:?} after {took:?}").into());
    }
    Ok(())
}

/// Reads from a daemon with a token, and never asks the leader.
async fn a_daemon_enforces_it(env: &Env, client: &Client, ino: InodeNo) -> turmoil::Result {
    let slices = v1::GetSlices { ino: ino.get(), offset: 0, length: 1, max_slices: 1 };
    let _file = open(client, "sample").await?;
    let answer::Body::Layout(layout) = client.master().query(ROOT, query::Op::GetSlices(slices)).await?
    else {
        return Err("no layout".into());
    };

    let access = &layout.chunks[0];
    let (sender, mut replies) = chunk_stream::open::<ReadRequest>(env, &access.replicas[0].address).await?;
    let request = ReadRequest {
        version: PROTOCOL_VERSION,
        chunk: access.chunk,
        length: 4 * BLOCK as u32,
        token: access.token.clone(),
        ..ReadRequest::default()
    };
    let mut read = async |bytes: u64| -> turmoil::Result {
        for _ in 0..bytes / u64::from(request.length) {
            sender.send(request.clone()).await?;
            if let Some(failure) = replies.next().await.ok_or("the stream ended")??.failure {
                return Err(format!("a read failed: {failure:?}").into());
            }
        }
        Ok(())
    };

    // Until the reads are slow.
    for _ in 0..100 {
        let began = now();
        read(4 * RATE).await?;
        if now() - began > Duration::from_secs(2) {
            return takes_ten_seconds("reading past the client", read(10 * RATE)).await;
        }
    }
    Err("the daemon has never delayed a read".into())
}
