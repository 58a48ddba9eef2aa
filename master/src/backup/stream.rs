//! Backup streaming: the leader sends a consistent copy of the state, in signed parts, to a caller that has
//! the cluster key.

use super::chunk_holds;
use super::export::Export;
use super::state::Backups;
use dfs_proto::limits::BACKUP_PROGRESS_MS;
use dfs_proto::token::ClusterKey;
use dfs_proto::v1::{BackupHold, BackupPart};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// The MAC context of a part's signature.
pub const PART: &str = "backup part";

/// The signed bytes of a part. They bind it to this backup and to its offset.
#[must_use]
pub fn part_bytes(call_ms: u64, offset: u64, last: bool, data: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(17 + data.len());
    bytes.extend(call_ms.to_le_bytes());
    bytes.extend(offset.to_le_bytes());
    bytes.push(u8::from(last));
    bytes.extend(data);
    bytes
}

/// Begins a backup whose chunks are kept for `keep_s` seconds. One runs at a time.
pub fn start(
    backups: Arc<Backups>,
    call_ms: u64,
    keep_s: u64,
) -> Result<ReceiverStream<Result<BackupPart, Status>>, Status> {
    let exclusive = Arc::clone(&backups.permit).try_acquire_owned();
    let exclusive = exclusive.map_err(|_| Status::resource_exhausted("another backup is being taken"))?;
    let (parts, outgoing) = mpsc::channel(1);
    // In a separate task, so that a caller that disconnects does not leak a hold.
    tokio::spawn(async move {
        match chunk_holds::begin(&backups, keep_s).await {
            Ok(hold) => run(&backups, call_ms, hold, &parts).await,
            Err(status) => drop(parts.try_send(Err(status))),
        }
        drop(exclusive);
    });
    Ok(ReceiverStream::new(outgoing))
}

/// Sends a backup until it is complete, the caller disconnects or stops reading, or this master loses
/// leadership.
async fn run(
    backups: &Arc<Backups>,
    call_ms: u64,
    hold: Option<BackupHold>,
    parts: &mpsc::Sender<Result<BackupPart, Status>>,
) {
    let mut ended = backups.leader.ended();
    let result = tokio::select! {
        result = send(backups, call_ms, hold, parts) => result,
        _ = ended.wait_for(|ended| *ended) => Err(Status::unavailable("this master is no longer the leader")),
    };
    match result {
        Ok(bytes) => tracing::info!(bytes, backup = hold.map(|hold| hold.id), "a backup was taken"),
        Err(status) => {
            tracing::warn!(error = status.message(), "a backup was not completed");
            if let Some(hold) = hold {
                // After a change of leader this fails, and the hold stays until it expires or is released.
                drop(chunk_holds::release(backups, hold.id, "the backup was not completed").await);
            }
            // The caller may have gone, or may have stopped reading.
            drop(parts.try_send(Err(status)));
        }
    }
}

async fn send(
    backups: &Arc<Backups>,
    call_ms: u64,
    hold: Option<BackupHold>,
    parts: &mpsc::Sender<Result<BackupPart, Status>>,
) -> Result<u64, Status> {
    let mut export = Export::begin(&backups.leader.master, None).await?;
    let mut offset = 0;
    loop {
        let (data, last) = export.next().await?;
        if data.is_empty() && !last {
            continue;
        }

        let length = data.len() as u64;
        backups.figures.exported_bytes.fetch_add(length, Ordering::Relaxed);
        let proof = prove(&backups.leader.master.key, call_ms, offset, last, &data);
        // Every part names the hold, so that a receiver that fails at any point can release it.
        let part = BackupPart { data, last, proof, hold };
        let bound = Duration::from_millis(BACKUP_PROGRESS_MS);
        match tokio::time::timeout(bound, parts.send(Ok(part))).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return Err(Status::cancelled("the receiver disconnected")),
            Err(_) => {
                return Err(Status::deadline_exceeded(format!("the receiver read nothing for {bound:?}")));
            }
        }

        if last {
            return Ok(offset + length);
        }
        offset += length;
    }
}

fn prove(key: &ClusterKey, call_ms: u64, offset: u64, last: bool, data: &[u8]) -> bytes::Bytes {
    key.mac(PART, &part_bytes(call_ms, offset, last, data)).to_vec().into()
}
