//! Backups in a bucket (docs/FORMATS.md): the numbered parts of an encrypted backup file, and a
//! manifest that is written last.

use super::export::Export;
use crate::chunks::tiers::claims::branches;
use crate::chunks::tiers::claims::store::ClaimStore;
use crate::chunks::tiers::sweep::DELETED;
use crate::encryption::backup::MAGIC;
use crate::time::TOLERANCE_MS;
use bytes::{Bytes, BytesMut};
use dfs_bucket::{Bucket, OBJECT_PAYLOAD};
use dfs_proto::token::ClusterKey;
use dfs_proto::v1::{ErrorCode, TierBackup};
use dfs_proto::{FsError, FsResult};
use std::collections::BTreeMap;
use std::time::Duration;

/// The suffix of a manifest. It sorts before those of the parts, so a sweep deletes it first.
const MANIFEST: &str = "complete";
/// The suffix of the object with the date of a backup whose name has a later time.
const DATE: &str = "date";

/// The backups of the clusters with one key.
pub struct BackupStore {
    bucket: Bucket,
    key: ClusterKey,
    directory: String,
}

/// What the names of a backup's objects say about it.
#[derive(Debug, PartialEq)]
pub struct BackupName {
    pub backup: TierBackup,
    pub history: String,
}

impl BackupName {
    /// The name of one of its objects, relative to the directory.
    fn object(&self, suffix: &str) -> String {
        let TierBackup { taken_ms, owner, id, .. } = self.backup;
        format!("{taken_ms:013}-{owner:016x}-{id}-{}.{suffix}", self.history)
    }
}

fn describe_age(date_ms: u64, now_ms: u64) -> String {
    let span = |ms: u64| humantime::format_duration(Duration::from_secs(ms / 1000));
    if date_ms > now_ms + TOLERANCE_MS {
        format!("dated {} ahead of this machine's clock", span(date_ms - now_ms))
    } else {
        format!("taken {} ago", span(now_ms.saturating_sub(date_ms)))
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

fn part_suffix(number: u32) -> String {
    format!("part{number}")
}

/// Splits the next part off. Only the last part of a backup may be short, and none is empty.
fn take_part(unsent: &mut BytesMut, part_len: usize, is_at_end: bool) -> Option<Bytes> {
    let is_ready = unsent.len() >= part_len || (is_at_end && !unsent.is_empty());
    is_ready.then(|| unsent.split_to(unsent.len().min(part_len)).freeze())
}

fn encode_manifest(parts: u32) -> Bytes {
    format!("{parts}\n").into()
}

/// The number of parts.
fn decode_manifest(manifest: &[u8]) -> Option<u32> {
    str::from_utf8(manifest).ok()?.trim().parse().ok()
}

impl BackupStore {
    pub fn new(bucket: Bucket, key: &ClusterKey) -> Self {
        Self { bucket, key: key.clone(), directory: format!("backups-v1/{}", key.cluster_id()) }
    }

    fn name(&self, backup: &BackupName, suffix: &str) -> String {
        format!("{}/{}", self.directory, backup.object(suffix))
    }

    pub async fn upload(&self, backup: &BackupName, mut export: Export) -> FsResult<()> {
        let mut unsent = BytesMut::new();
        let mut parts = 0_u32;
        loop {
            let (data, last) =
                export.next().await.map_err(|status| FsError::new(ErrorCode::ErrorIo, status.message()))?;
            unsent.extend_from_slice(&data);

            while let Some(part) = take_part(&mut unsent, OBJECT_PAYLOAD as usize, last) {
                self.bucket.put_verified(&self.name(backup, &part_suffix(parts)), part).await?;
                parts += 1;
            }

            if last {
                return self.bucket.put_verified(&self.name(backup, MANIFEST), encode_manifest(parts)).await;
            }
        }
    }

    pub async fn put_date(&self, backup: &BackupName, date_ms: u64) -> FsResult<()> {
        self.bucket.put_verified(&self.name(backup, DATE), format!("{date_ms}\n").into()).await
    }

    /// Its id and age. The date decides nothing, so an unreadable one must not stop a restore.
    pub async fn describe(&self, name: &BackupName, now_ms: u64) -> String {
        let stored = self.bucket.get(&self.name(name, DATE)).await.unwrap_or_default();
        let date_ms = String::from_utf8_lossy(&stored).trim().parse().unwrap_or(name.backup.taken_ms);
        format!("backup {}, {}", name.backup.id, describe_age(date_ms, now_ms))
    }

    /// Deletes the objects of some backups.
    pub async fn sweep(&self, mut is_garbage: impl FnMut(&TierBackup) -> bool) -> FsResult<()> {
        let mut after = String::new();
        while let Some(page) = self.bucket.list(&self.directory, &mut after).await? {
            for name in page {
                if parse(&name).is_some_and(|(found, _)| is_garbage(&found.backup)) {
                    self.bucket.delete(&format!("{}/{name}", self.directory)).await?;
                    DELETED.add(1);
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

    /// The newest complete backup with this history, and with this id or time. It refuses to choose between
    /// histories: the newer one may be an empty cluster.
    pub async fn newest(&self, id: Option<u64>, history: Option<&str>, now_ms: u64) -> FsResult<BackupName> {
        let matches = |found: &BackupName| {
            id.is_none_or(|id| id == found.backup.id || id == found.backup.taken_ms)
                && history.is_none_or(|history| history == found.history)
        };
        let matching: Vec<_> = self.complete().await?.into_iter().filter(matches).collect();
        let newest: BTreeMap<_, _> = matching.iter().map(|found| (&found.history, found)).collect();

        if newest.len() > 1 {
            let mut all = Vec::new();
            for (history, found) in newest {
                let description = self.describe(found, now_ms).await;
                all.push(format!("{} ({description})", history.escape_debug()));
            }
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
        let last = matching.last().ok_or_else(|| FsError::new(ErrorCode::ErrorNotFound, missing()))?;
        let backups: Vec<_> = matching.iter().map(|found| found.backup).collect();
        self.newest_of_production(last, &backups, now_ms).await
    }

    /// Skips the backups of mere copies of the cluster, and refuses to choose between established ones.
    async fn newest_of_production(
        &self,
        last: &BackupName,
        backups: &[TierBackup],
        now_ms: u64,
    ) -> FsResult<BackupName> {
        let by_tier = ClaimStore::new(self.bucket.clone(), &self.key, &last.history).read_all().await?;
        let claims = by_tier
            .into_values()
            .find(|claims| claims.values().any(|claim| claim.owners.contains(&last.backup.owner)))
            .unwrap_or_default();
        let named = |backup| BackupName { backup, history: last.history.clone() };

        match branches::newest_of_each(backups, &claims).as_slice() {
            [] => Ok(named(last.backup)),
            [(only, _)] => Ok(named(*only)),
            several => {
                let mut choices = Vec::new();
                for (backup, leader) in several {
                    let description = self.describe(&named(*backup), now_ms).await;
                    choices.push(format!("--backup {} (led by {leader}: {description})", backup.taken_ms));
                }
                let choices = choices.join(", or ");
                let text = format!("several copies of this cluster have backups there; choose {choices}");
                Err(FsError::new(ErrorCode::ErrorConflict, text))
            }
        }
    }

    pub async fn parts(&self, backup: &BackupName) -> FsResult<u32> {
        let manifest = self.bucket.get(&self.name(backup, MANIFEST)).await?;
        decode_manifest(&manifest)
            .ok_or_else(|| FsError::new(ErrorCode::ErrorCorrupt, "its manifest is corrupt"))
    }

    pub async fn part(&self, backup: &BackupName, number: u32) -> FsResult<Bytes> {
        let part = self.bucket.get(&self.name(backup, &part_suffix(number))).await?;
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

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn backup_name(taken_ms: u64, owner: u64, id: u64, history: &str) -> BackupName {
        let backup = TierBackup { id, taken_ms, owner, ..TierBackup::default() };
        BackupName { backup, history: history.to_owned() }
    }

    #[test]
    fn the_format_is_pinned() {
        let backup = backup_name(1500, 26, 3, "h");
        assert_eq!(backup.object(MANIFEST), "0000000001500-000000000000001a-3-h.complete");
        assert_eq!(backup.object(&part_suffix(12)), "0000000001500-000000000000001a-3-h.part12");
        assert_eq!(encode_manifest(13), "13\n");
    }

    #[test]
    fn foreign_names_and_corrupt_manifests_are_refused() {
        for name in ["", "notes.txt", "1-1a-3.complete", "1-1a-3-h", "1-xy-3-h.part0"] {
            assert_eq!(parse(name), None, "{name}");
        }
        for manifest in [&b""[..], b"-1\n", b"1 2\n", b"4294967296\n", b"1\xff"] {
            assert_eq!(decode_manifest(manifest), None, "{manifest:?}");
        }
    }

    proptest! {
        #[test]
        fn names_and_manifests_round_trip(
            (taken_ms, owner, id, number) in any::<(u64, u64, u64, u32)>(),
            history in "[0-9a-f-]{1,36}",
        ) {
            let backup = || backup_name(taken_ms, owner, id, &history);
            let manifest = backup().object(MANIFEST);
            let part = backup().object(&part_suffix(number));

            prop_assert_eq!(parse(&manifest), Some((backup(), true)));
            prop_assert_eq!(parse(&part), Some((backup(), false)));
            prop_assert!(manifest < part, "a sweep deletes the manifest first");
            prop_assert_eq!(decode_manifest(&encode_manifest(number)), Some(number));
        }

        #[test]
        fn a_listing_has_the_oldest_backup_first(taken_ms in 0_u64..1 << 42, later_by in 1_u64..1 << 42) {
            let older = backup_name(taken_ms, 2, 2, "h").object(MANIFEST);
            prop_assert!(older < backup_name(taken_ms + later_by, 1, 1, "h").object(MANIFEST));
        }

        #[test]
        fn parts_round_trip_however_the_export_is_cut(
            pieces in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..20), 1..8),
            part_len in 1_usize..10,
        ) {
            let mut unsent = BytesMut::new();
            let mut parts = Vec::new();
            for (number, piece) in (1..).zip(&pieces) {
                unsent.extend_from_slice(piece);
                parts.extend(std::iter::from_fn(|| take_part(&mut unsent, part_len, number == pieces.len())));
            }

            let file = pieces.concat();
            prop_assert_eq!(parts, file.chunks(part_len).collect::<Vec<_>>());
        }
    }
}
