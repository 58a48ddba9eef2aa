//! `dfs backup verify`: a restore into a scratch directory, and a search for the data that it refers to.
//!
//! The leader runs it, because only masters have the keys. It proposes no command and starts no master, so
//! it changes nothing in the cluster or in a bucket.

mod data;
mod paths;
mod scratch;

pub(crate) use scratch::remove_leftover;

use super::automatic::store;
use super::restore::Restore;
use super::source::{Pace, Source, write_at};
use super::state::Backups;
use crate::StartError;
use crate::encryption::WrappingKey;
use crate::pacer::Pacer;
use crate::state::automatic_backups;
use crate::storage::checkpoint::RowIter;
use bytes::Bytes;
use dfs_proto::limits::BACKUP_PROGRESS_MS;
use dfs_proto::v1::{ErrorCode, VerifyBackupReply, VerifyBackupRequest};
use dfs_proto::{FsError, FsResult, NodeId};
use scratch::Scratch;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tonic::Streaming;

fn invalid(text: impl Into<String>) -> FsError {
    FsError::new(ErrorCode::ErrorInvalid, text.into())
}

/// The caller's next message, within a bounded time.
pub async fn next_part(parts: &mut Streaming<VerifyBackupRequest>) -> FsResult<VerifyBackupRequest> {
    match tokio::time::timeout(Duration::from_millis(BACKUP_PROGRESS_MS), parts.message()).await {
        Ok(Ok(Some(part))) => Ok(part),
        _ => Err(invalid("the upload of the backup ended early")),
    }
}

/// Verifies the file that `parts` brings, or without `file_bytes` the newest automatic backup.
pub async fn run(
    backups: &Backups,
    file_bytes: Option<u64>,
    parts: Streaming<VerifyBackupRequest>,
) -> FsResult<VerifyBackupReply> {
    let master = &backups.leader.master;
    let _turn = backups.verifying.try_acquire().map_err(|_| invalid("another backup is being verified"))?;
    let (scratch, id) = match file_bytes {
        Some(bytes) => (receive(backups, bytes, parts).await?, 0),
        None => download_newest(backups).await?,
    };

    let mut keys = master.keys.reload(&master.env).await?;
    keys.push(WrappingKey::of_cluster(&master.key));
    let path = scratch.backup_path();
    let source = Source { keys, pace: Some(pace(backups)), ..Source::at(&path) };
    let restore = Restore {
        dir: scratch.data_path(),
        id: master.node.status().id,
        address: master.address.clone(),
        cluster: master.cluster_id.clone(),
        source: source.clone(),
        discard_newer: false,
        now_ms: master.env.clock.system_ms(),
    };
    let unusable = |error: StartError| {
        // The caller does not know the file by this name.
        let cause = error.to_string().replace(&format!("backup {}: ", path.display()), "");
        invalid(format!("the backup cannot be restored: {cause}"))
    };

    let prepared = restore.prepare(&master.env).await.map_err(unusable)?;
    // Another history gives the same chunk ids to other data.
    if prepared.summary.cluster.as_ref().is_some_and(|row| row.hash_key != backups.leader.hash_key) {
        return Err(invalid("the backup is of another file system with the same cluster key"));
    }

    // No master starts from it, so the clock does not matter.
    let restored = restore.finish(&master.env, prepared, true).await.map_err(unusable)?;

    let data::Findings { reply, missing, unchecked } = data::check(backups, source.clone()).await?;
    let has_more_missing = reply.missing_chunks - reply.unchecked_chunks > missing.len() as u64;
    let has_more_unchecked = reply.unchecked_chunks > unchecked.len() as u64;

    let find_files = move || {
        let open = || source.open("damaged files").map(RowIter::from);
        Ok((paths::Damaged::find(open, &missing)?, paths::Damaged::find(open, &unchecked)?))
    };
    let (damaged, unchecked) = master.env.blocking(find_files).await?;

    // Freeing large files takes long.
    let remove = move || {
        drop(scratch);
        Ok(())
    };
    master.env.blocking(remove).await?;

    let damaged_files: Vec<Bytes> = damaged.paths().map(Bytes::from).collect();
    let unchecked_files =
        unchecked.paths().map(Bytes::from).filter(|path| !damaged_files.contains(path)).collect();
    Ok(VerifyBackupReply {
        id,
        index: restored.index,
        files: restored.files,
        damaged_files,
        has_more_damaged_files: damaged.has_more || has_more_missing,
        unchecked_files,
        has_more_unchecked_files: unchecked.has_more || has_more_unchecked,
        ..reply
    })
}

/// Counts the bytes, yields to clients, and stops the blocking thread when the term ends.
fn pace(backups: &Backups) -> Arc<Pace> {
    let pacer = Pacer::new(&backups.leader.master);
    let figures = Arc::clone(&backups.figures);
    let ended = backups.leader.ended();

    Arc::new(move |bytes: u64| {
        if *ended.borrow() {
            return Err(io::Error::other("this master is no longer the leader"));
        }
        figures.verified_bytes.fetch_add(bytes, Ordering::Relaxed);

        pacer.pause_if_due();
        Ok(())
    })
}

async fn receive(
    backups: &Backups,
    bytes: u64,
    mut parts: Streaming<VerifyBackupRequest>,
) -> FsResult<Scratch> {
    let master = &backups.leader.master;
    let scratch = Scratch::create(master, bytes).await?;

    let mut offset = 0;
    while offset < bytes {
        let data = next_part(&mut parts).await?.data;
        let end = offset + data.len() as u64;
        write_at(&master.env, &scratch.backup, data, offset).await?;
        offset = end;
    }
    Ok(scratch)
}

/// Also returns the backup's id.
async fn download_newest(backups: &Backups) -> FsResult<(Scratch, u64)> {
    let master = &backups.leader.master;
    let row = automatic_backups::read(&*backups.leader.kv())?;
    let Some(backup) = row.newest() else {
        return Err(invalid("there is no automatic backup yet: run `dfs backup now`, or name a file"));
    };

    let nodes = &backups.chunks.nodes;
    let addresses: Vec<_> =
        backup.copies.iter().filter_map(|copy| nodes.address(NodeId(copy.node))).collect();
    let scratch = Scratch::create(master, backup.bytes).await?;
    store::download(&master.env, &master.key, backup, &addresses, &scratch.backup).await?;
    Ok((scratch, backup.id))
}
