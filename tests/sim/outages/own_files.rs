//! Programs whose files no other client writes. No outage may cost them data, a lock or an open file.

use super::CLOSED;
use super::worker::{Worker, new_entry, read_records, whole_file};
use crate::checkers::i19::{self, Write};
use crate::contention::{READ_WRITE, ROOT};
use crate::env::now;
use crate::mishaps::Outcome;
use dfs_client::{InodeNo, OpenFile, OpenFlags, v1};
use dfs_proto::FsResult;
use std::time::Duration;

pub async fn run(worker: &Worker) -> Outcome<()> {
    tokio::try_join!(locked(worker), unnamed(worker), removed_by_neighbour(worker), closed(worker)).map(drop)
}

/// Holds a lock for the whole run.
async fn locked(worker: &Worker) -> Outcome<()> {
    let name = format!("locked-{}", worker.id);
    let file = worker.open(InodeNo::ROOT, &name, READ_WRITE).await?;
    // If the first request brings a delegation, the leader never hears of the last.
    for kind in [v1::lock::Type::Write, v1::lock::Type::Unlock, v1::lock::Type::Write] {
        worker.client.setlk(file.ino, whole_file(file.ino, kind)).await?;
    }

    let writes = fill(worker, &file).await.map_err(|why| format!("{name}: {why}"))?;
    let mut journal = worker.journal.borrow_mut();
    journal.files.insert(name, writes);
    journal.locked.push(file.ino);
    Ok(())
}

/// Uses a temporary file.
async fn unnamed(worker: &Worker) -> Outcome<()> {
    let name = format!("unnamed-{}", worker.id);
    let file = worker.open(InodeNo::ROOT, &name, READ_WRITE).await?;
    worker.client.unlink(ROOT, InodeNo::ROOT, name.as_bytes()).await?;
    fill(worker, &file).await.map_err(|why| format!("{name}: {why}"))?;
    Ok(())
}

/// Extends a file until the run ends, and reads it back through the same descriptor.
async fn fill(worker: &Worker, file: &OpenFile) -> Outcome<Vec<Write>> {
    let mut writes = Vec::new();
    let mut written = Duration::ZERO;
    while worker.think().await {
        let record = worker.new_record();
        let began = now();
        if worker.call("write", worker.write(file, Some(writes.len()), record)).await?.is_some() {
            writes.push(Write { client: worker.id, record });
            written = began;
        }
        if worker.chance(0.2) {
            worker.fsync(file, written).await?;
        }
    }

    let unusable = |error| format!("I19: the file is unusable after the outage: {error}");
    worker.client.fsync(file.ino).await.map_err(unusable)?;
    i19::check(&writes, &read_records(&worker.client, file).await.map_err(unusable)?)?;
    Ok(writes)
}

/// Keeps a file open for reading, which needs no request, while another client removes it.
async fn removed_by_neighbour(worker: &Worker) -> Outcome<()> {
    let client = &worker.client;
    let name_of = |id| format!("removed-{id}");
    let name = name_of(worker.id);
    let (ino, write) = write_and_close(worker, InodeNo::ROOT, &name).await?;
    client.fsync(ino).await?;
    worker.think().await;
    let file = client.open(ROOT, ino, OpenFlags { read: true, ..OpenFlags::default() }).await?;

    let (_, first_fault) = &worker.schedule.faults[0];
    let removal = first_fault.start + worker.time_up_to(30_000);
    while worker.think().await && now() < removal {}
    worker.call("unlink", client.unlink(ROOT, InodeNo::ROOT, name_of(worker.neighbour()).as_bytes())).await?;
    while worker.think().await {}

    let stored = read_records(client, &file).await.map_err(|error| format!("I19: {name}: {error}"))?;
    Ok(i19::check(&[write], &stored).map_err(|why| format!("{name}: {why}"))?)
}

/// Writes small files and renames some of them, without any fsync.
async fn closed(worker: &Worker) -> Outcome<()> {
    let client = &worker.client;
    let dir_name = format!("closed-{}", worker.id);
    let dir =
        InodeNo(client.create(ROOT, new_entry(InodeNo::ROOT, &dir_name, v1::Kind::Dir)).await?.attr.ino);

    while worker.think().await {
        let name = worker.new_record().to_string();
        let first_name = if worker.chance(0.3) { format!("{name}.tmp") } else { name.clone() };
        let save = async {
            let (_, write) = write_and_close(worker, dir, &first_name).await?;
            if first_name != name {
                client.rename(ROOT, dir, first_name.as_bytes(), dir, name.as_bytes(), false, false).await?;
            }
            Ok(write)
        };

        if let Some(write) = worker.call("saving a file", save).await? {
            let mut journal = worker.journal.borrow_mut();
            journal.files.insert(format!("{dir_name}/{name}"), vec![write]);
            journal.count(CLOSED, worker.is_in_outage().into());
        }
    }
    Ok(())
}

async fn write_and_close(worker: &Worker, dir: InodeNo, name: &str) -> FsResult<(InodeNo, Write)> {
    let file = worker.open(dir, name, READ_WRITE).await?;
    let ino = file.ino;
    let record = worker.new_record();
    let written = worker.write(&file, Some(0), record).await;
    let closed = worker.client.close(&file).await;
    worker.client.release(file).await?;
    written.and(closed).map(|()| (ino, Write { client: worker.id, record }))
}
