//! Backups in a bucket (docs/formats/forms.md): the numbered parts of an encrypted backup file, and a
//! manifest that is written last.

use super::export::Export;
use crate::encryption::backup::MAGIC;
use bytes::{Bytes, BytesMut};
use dfs_bucket::{Bucket, OBJECT_PAYLOAD};
use dfs_proto::v1::{ErrorCode, TierBackup};
use dfs_proto::{FsError, FsResult};
use std::collections::BTreeMap;
use std::time::Duration;

/// The suffix of a manifest. It sorts before those of the parts, so a sweep deletes it first.
const MANIFEST: &str = "complete";

/// The backups of the clusters with one key.
pub struct BackupStore {
    bucket: Bucket,
    directory: String,
}

/// What the names of a backup's objects say about it.
pub struct BackupName {
    pub backup: TierBackup,
    pub history: String,
}

impl BackupName {
    pub fn describe(&self, now_ms: u64) -> String {
        let age = Duration::from_secs(now_ms.saturating_sub(self.backup.taken_ms) / 1000);
        format!("backup {}, taken {} ago", self.backup.id, humantime::format_duration(age))
    }
}

/// The backup that an object belongs to, and whether it is the manifest.
fn parse(name: &str) -> Option<(BackupName, bool)> {
    let (stem, suffix) = name.split_once('.')?;
    let [taken_ms, owner, id, history] = stem.splitn(4, '-').collect::<Vec<_>>().try_into().ok()?;
    let backup = TierBackup {
        id: id.parse().ok()?,
        taken_ms: taken_ms.parse().ok()?,
        owner: u64::from_str_radix(owner, 16).ok()?,
        ..TierBackup::default()
    };
    Some((BackupName { backup, history: history.to_owned() }, suffix == MANIFEST))
}

impl BackupStore {
    pub fn new(bucket: Bucket, cluster_id: &str) -> Self {
        Self { bucket, directory: format!("backups-v1/{cluster_id}") }
    }

    fn name(&self, BackupName { backup, history }: &BackupName, suffix: &str) -> String {
        format!(
            "{}/{:013}-{:016x}-{}-{history}.{suffix}",
            self.directory, backup.taken_ms, backup.owner, backup.id
        )
    }

    pub async fn upload(&self, backup: &BackupName, mut export: Export) -> FsResult<()> {
        let mut unsent = BytesMut::new();
        let mut parts = 0_u32;
        loop {
            let (data, last) =
                export.next().await.map_err(|status| FsError::new(ErrorCode::ErrorIo, status.message()))?;
            unsent.extend_from_slice(&data);

            while unsent.len() >= if last { 1 } else { OBJECT_PAYLOAD as usize } {
                let part = unsent.split_to(unsent.len().min(OBJECT_PAYLOAD as usize));
                self.bucket.put_verified(&self.name(backup, &format!("part{parts}")), part.freeze()).await?;
                parts += 1;
            }

            if last {
                return self
                    .bucket
                    .put_verified(&self.name(backup, MANIFEST), format!("{parts}\n").into())
                    .await;
            }
        }
    }

    /// Deletes the objects of some backups.
    pub async fn sweep(&self, is_garbage: impl Fn(&TierBackup) -> bool) -> FsResult<()> {
        let mut after = String::new();
        while let Some(page) = self.bucket.list(&self.directory, &mut after).await? {
            for name in page {
                if parse(&name).is_some_and(|(found, _)| is_garbage(&found.backup)) {
                    self.bucket.delete(&format!("{}/{name}", self.directory)).await?;
                }
            }
        }
        Ok(())
    }

    /// The complete backups, the oldest first.
    pub async fn complete(&self) -> FsResult<Vec<BackupName>> {
        let mut after = String::new();
        let mut all = Vec::new();
        while let Some(page) = self.bucket.list(&self.directory, &mut after).await? {
            all.extend(
                page.iter()
                    .filter_map(|name| parse(name))
                    .filter_map(|(found, is_manifest)| is_manifest.then_some(found)),
            );
        }
        Ok(all)
    }

    /// The newest complete backup with this id and history. It refuses to choose between histories: the newer
    /// one may be an empty cluster.
    pub async fn newest(&self, id: Option<u64>, history: Option<&str>, now_ms: u64) -> FsResult<BackupName> {
        let matches = |found: &BackupName| {
            id.is_none_or(|id| id == found.backup.id)
                && history.is_none_or(|history| history == found.history)
        };
        let mut newest = BTreeMap::new();
        newest.extend(
            self.complete().await?.into_iter().filter(matches).map(|found| (found.history.clone(), found)),
        );

        if newest.len() > 1 {
            let all: Vec<_> = newest
                .iter()
                .map(|(history, found)| format!("{} ({})", history.escape_debug(), found.describe(now_ms)))
                .collect();
            let text = format!(
                "several clusters with this key have backups there; choose one with --history: {}",
                all.join(", ")
            );
            return Err(FsError::new(ErrorCode::ErrorConflict, text));
        }

        let missing = || {
            format!(
                "{} has no such backup: check the prefix, the cluster key, --backup and --history",
                self.directory
            )
        };
        newest.into_values().next().ok_or_else(|| FsError::new(ErrorCode::ErrorNotFound, missing()))
    }

    pub async fn parts(&self, backup: &BackupName) -> FsResult<u32> {
        let manifest = self.bucket.get(&self.name(backup, MANIFEST)).await?;
        String::from_utf8_lossy(&manifest)
            .trim()
            .parse()
            .map_err(|_| FsError::new(ErrorCode::ErrorCorrupt, "its manifest is corrupt"))
    }

    pub async fn part(&self, backup: &BackupName, number: u32) -> FsResult<Bytes> {
        let part = self.bucket.get(&self.name(backup, &format!("part{number}"))).await?;
        // The encryption also authenticates it. Anyone with the bucket's keys could write a plain one.
        if number == 0 && !part.starts_with(MAGIC) {
            return Err(FsError::new(
                ErrorCode::ErrorCorrupt,
                "it is not encrypted, so no master has written it",
            ));
        }
        Ok(part)
    }
}
