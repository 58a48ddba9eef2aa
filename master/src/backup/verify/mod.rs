//! `dfs backup verify`: a restore into a scratch directory, and a search for the data that it refers to.
//!
//! The leader runs it, because only masters have the keys. It proposes no command and starts no master, so
//! it changes nothing in the cluster or in a bucket.

mod data;
mod paths;
mod scratch;

pub(crate) use scratch::remove_leftover;

use super::automatic::store;
use super::file;
use super::inventory::Inventory;
use super::restore::Restore;
use super::state::Backups;
use crate::encryption::WrappingKey;
use crate::state::automatic_backups;
use crate::storage::checkpoint::RowIter;
use dfs_proto::limits::BACKUP_PROGRESS_MS;
use dfs_proto::v1::{ErrorCode, VerifyBackupReply, VerifyBackupRequest};
use dfs_proto::{FsError, FsResult, NodeId};
use scratch::Scratch;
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
    let restore = Restore {
        dir: scratch.data_path(),
        id: master.node.status().id,
        address: master.address.clone(),
        cluster: master.cluster_id.clone(),
        file: path.clone(),
        wrapping_keys: keys.clone(),
        discard_newer: false,
        now_ms: master.env.clock.system_ms(),
    };
    let restored = restore.run(&master.env).await.map_err(|error| {
        // The caller does not know the file by this name.
        let cause = error.to_string().replace(&format!("backup {}: ", path.display()), "");
        invalid(format!("the backup cannot be restored: {cause}"))
    })?;

    let read = {
        let path = path.clone();
        let keys = keys.clone();
        move || Inventory::read(&path, &keys)
    };
    let inventory = master.env.blocking(read).await?;
    // Another history gives the same chunk ids to other data.
    if inventory.hash_key != backups.leader.hash_key {
        return Err(invalid("the backup is of another file system with the same cluster key"));
    }

    let data::Findings { reply, missing } = data::check(&backups.chunks, &inventory).await?;
    let open = move || file::open(&path, &keys).map(RowIter::from);
    let damaged = master.env.blocking(move || paths::Damaged::find(open, &missing)).await?;
    drop(scratch);

    let damaged_files = damaged.paths().map(Into::into).collect();
    Ok(VerifyBackupReply {
        id,
        index: restored.index,
        files: restored.files,
        damaged_files,
        has_more_damaged_files: damaged.has_more,
        ..reply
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
        store::write_at(&master.env, &scratch.backup, data, offset).await?;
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
