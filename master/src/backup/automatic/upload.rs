//! Streams an export to several chunk daemons at once, one part at a time. A daemon that fails is left out.

use super::plan;
use super::store::Store;
use crate::backup::export::Export;
use crate::backup::state::Backups;
use crate::encryption::WrappingKey;
use crate::leader::context::MasterContext;
use crate::leader::job::record_error;
use crate::leader::state::LeaderState;
use crate::state::automatic_backups;
use bytes::{Bytes, BytesMut};
use dfs_proto::checksum::crc32c_append;
use dfs_proto::storage::backups::PART_BYTES;
use dfs_proto::v1::backup_store_request::Op;
use dfs_proto::v1::{AutomaticBackup, BackupAppend, BackupCopy, ErrorCode};
use dfs_proto::{FsError, FsResult};
use futures::future::join_all;
use std::sync::atomic::Ordering;
use tonic::Status;

/// The magic, the key's fingerprint and the salt of an encrypted backup.
const HEADER_BYTES: usize = 48;

/// The daemons that have succeeded in every step so far.
pub struct Upload(Vec<(BackupCopy, Store)>);

/// Fails only if all have failed.
fn successes<T>(results: impl Iterator<Item = FsResult<T>>) -> FsResult<Vec<T>> {
    let mut values = Vec::new();
    let mut last_error = FsError::new(ErrorCode::ErrorUnavailable, "no chunk daemon is up");
    for result in results {
        match result {
            Ok(value) => values.push(value),
            Err(error) => {
                tracing::warn!(%error, "a copy of an automatic backup was not stored");
                record_error("storing a copy", &error);
                last_error = error;
            }
        }
    }
    if values.is_empty() { Err(last_error) } else { Ok(values) }
}

fn check_wanted(leader: &LeaderState) -> FsResult<()> {
    if plan::abandons_export(&automatic_backups::read(&*leader.kv())?) {
        return Err(FsError::new(ErrorCode::ErrorNoSpace, "the backup lost its hold before it was stored"));
    }
    Ok(())
}

impl Upload {
    pub async fn connect(master: &MasterContext, targets: Vec<BackupCopy>) -> FsResult<Self> {
        let connections = targets.into_iter().map(|copy| async move {
            let store = Store::connect(&master.env, &master.key, &copy.address).await?.of_node(copy.node);
            Ok((copy, store))
        });
        successes(join_all(connections).await.into_iter()).map(Self)
    }

    fn retain_successful<T>(&mut self, results: Vec<FsResult<T>>) -> FsResult<()> {
        self.0 = successes(self.0.drain(..).zip(results).map(|(target, result)| result.map(|_| target)))?;
        Ok(())
    }

    async fn execute(&mut self, backup: &AutomaticBackup, op: Op) -> FsResult<()> {
        let calls = self.0.iter().map(|(_, store)| store.execute(Some(backup.key()), op.clone()));
        let results = join_all(calls).await;
        self.retain_successful(results)
    }

    /// Stores the files of a backup whose hold is committed, and fills in its description.
    pub async fn run(mut self, backups: &Backups, backup: &mut AutomaticBackup) -> FsResult<()> {
        let leader = &*backups.leader;
        let master = &*leader.master;
        let failed = |status: Status| FsError::new(ErrorCode::ErrorIo, status.message());
        let fallback_key = WrappingKey::of_cluster(&master.key);
        let mut export = Export::begin(master, Some(fallback_key)).await.map_err(failed)?;
        // It is read after the export has begun, so it covers every chunk in it.
        backup.chunk_bound = master.cluster()?.next_chunk;

        let mut unsent = BytesMut::new();
        let mut is_at_end = false;
        while !is_at_end {
            let (data, last) = export.next().await.map_err(failed)?;
            unsent.extend_from_slice(&data);
            backups.figures.exported_bytes.fetch_add(data.len() as u64, Ordering::Relaxed);
            is_at_end = last;

            while unsent.len() >= PART_BYTES || (is_at_end && !unsent.is_empty()) {
                let part = unsent.split_to(unsent.len().min(PART_BYTES));
                check_wanted(leader)?;
                self.append(backup, part.freeze()).await?;
            }
        }
        drop(export);

        let results = join_all(self.0.iter().map(|(_, store)| store.read(backup, None))).await;
        self.retain_successful(results)?;

        check_wanted(leader)?;
        backup.copies = self.0.iter().map(|(copy, _)| copy.clone()).collect();
        self.execute(backup, Op::PutManifest(backup.to_manifest(&master.key))).await
    }

    async fn append(&mut self, backup: &mut AutomaticBackup, data: Bytes) -> FsResult<()> {
        let offset = backup.bytes;
        if offset == 0 {
            backup.header = data.iter().take(HEADER_BYTES).copied().collect();
        }
        backup.bytes += data.len() as u64;
        backup.checksum = crc32c_append(backup.checksum, &data);

        self.execute(backup, Op::Append(BackupAppend { offset, data })).await
    }
}
