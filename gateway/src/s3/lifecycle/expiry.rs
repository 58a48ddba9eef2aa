//! Applies a bucket's rules to its keys.
//!
//! Several gateways may do that at once, beside clients. Each delete therefore names the inode or the version
//! that has expired: it does nothing if another gateway was first, or if the key has a new object by then.
//!
//! A version is noncurrent from the birth of its successor's twin. If a mount has replaced or removed the
//! file, the sweep creates that twin or marker first. If an older version's file comes back to its key, that
//! version's period still counts from its first replacement.

use super::rules::{Rules, Subject};
use super::{rules_of, subject};
use crate::s3::Store;
use crate::s3::bucket::{Bucket, Versioning};
use crate::s3::conditions::Preconditions;
use crate::s3::errors::{Error, Result};
use crate::s3::key_walk::{Listed, Selection};
use crate::s3::object::Object;
use crate::s3::slot::Slot;
use crate::s3::versions::label::Label;
use crate::s3::versions::{History, stored_label};
use dfs_client::ErrorCode;
use futures::StreamExt;
use s3s::S3ErrorCode;

const KEYS_PER_STEP: usize = 256;
const PARALLEL_KEYS: usize = 4;

impl Store<'_> {
    /// Reads the rules again at each step, so that a change stops a long pass.
    pub(super) async fn expire_keys(&self, name: &str) -> Result<()> {
        let day_s = self.gateway.config.lifecycle_day_s;
        let Some(first_rules) = rules_of(&self.bucket(name).await?, day_s) else { return Ok(()) };

        for prefix in first_rules.prefixes() {
            let mut next = Some(String::new());
            while let Some(after) = next {
                let bucket = self.bucket(name).await?;
                let Some(rules) = rules_of(&bucket, day_s) else { return Ok(()) };

                let selection = Selection { prefix, delimiter: "", after: &after, limit: KEYS_PER_STEP };
                let keys;
                (keys, next) = self.keys_with_versions(&bucket, &selection, true).await?;
                let expire = |listed| self.expire_key(&bucket, &rules, listed);
                futures::stream::iter(keys).for_each_concurrent(PARALLEL_KEYS, expire).await;
            }
        }
        Ok(())
    }

    /// One key's failure does not stop the others.
    async fn expire_key(&self, bucket: &Bucket, rules: &Rules, listed: Listed) {
        let Listed::Key(key) = listed else { return };
        let Ok(slot) = self.slot(bucket, &key) else { return };

        if let Err(error) = slot.apply_rules(rules).await
            && !error.has_code(&S3ErrorCode::PreconditionFailed)
        {
            self.gateway.metrics.failed_expiries.add(1);
            static FAILED: dfs_env::LogRateLimit = dfs_env::LogRateLimit::new();
            if let Some(suppressed) = FAILED.now() {
                tracing::warn!(%error, path = ?slot.path, suppressed, "a lifecycle rule was not applied");
            }
        }
    }
}

impl Slot<'_> {
    /// Whether a period has ended. Time that the cluster has skipped since its start does not count (I20).
    fn has_passed(&self, start_ms: u64, end_ms: Option<u64>) -> bool {
        end_ms.is_some_and(|end_ms| end_ms <= self.store.tenant.delegation.now_since(start_ms))
    }

    async fn apply_rules(&self, rules: &Rules) -> Result<()> {
        if self.bucket.versioning == Versioning::Off {
            return self.expire_current(rules, self.current().await?.as_ref()).await;
        }

        let mut history = self.history().await?;
        // The versions have been noncurrent since an unknown time, which counts from now.
        if history.labels.implied_marker().is_some() {
            return self.confirm_removal(&history).await;
        }

        // So have those that a mount has replaced. The new twin records that time.
        let is_from_mount = history.current.as_ref().is_some_and(|object| stored_label(object).is_none());
        let lacks_twin = history.labels.current.is_some_and(|label| !history.labels.is_archived(label));
        let replaces_expiring =
            !history.labels.archived.is_empty() && rules.earliest_noncurrent_expiry(self.key, 0).is_some();
        if is_from_mount && lacks_twin && replaces_expiring {
            self.preserve(&history).await?;
            history = self.history().await?;
        }

        self.expire_noncurrent(rules, &history).await?;
        self.expire_current(rules, history.current.as_ref()).await?;

        let all: Vec<_> = history.labels.all().take(2).collect();
        if let [only] = all[..]
            && only.is_marker
            && self.has_passed(only.time().millis(), rules.lone_marker_expiry(self.key, only.time().millis()))
        {
            self.delete_archived(&history, only, false).await?;
            self.prune_archive().await;
        }
        Ok(())
    }

    async fn expire_current(&self, rules: &Rules, current: Option<&Object>) -> Result<()> {
        let Some(object) = current else { return Ok(()) };
        let since_ms = self.arrived_ms(object).await?;
        let expiry = rules.expiry(subject(self.key, object), since_ms);
        if !self.has_passed(since_ms, expiry.map(|(end_ms, _)| end_ms)) {
            return Ok(());
        }

        let attr = object.inode.attr();
        let conditions = Preconditions { inode: Some((attr.ino, attr.version)), ..Preconditions::default() };
        self.delete(None, &conditions, false).await?;
        self.store.gateway.metrics.expired_objects.add(1);
        Ok(())
    }

    /// When a version took the place of another. A rename can bring one whose label is much older.
    async fn arrival_ms(&self, history: &History, successor: Label, replaced: Label) -> Result<u64> {
        let time = match &history.current {
            Some(current) if successor < replaced => current.inode.attr().ctime,
            // A mount has changed the key during this pass.
            _ if !successor.is_null && !history.labels.is_archived(successor) => Some(self.store.fs.now()),
            _ => self.archived(history, successor).await?.and_then(|twin| twin.inode.attr().btime),
        };
        Ok(time.unwrap_or_default().millis())
    }

    /// A locked version stays until a pass after its lock has ended.
    async fn expire_noncurrent(&self, rules: &Rules, history: &History) -> Result<()> {
        let all: Vec<_> = history.labels.all().collect();
        for (newer, pair) in all.windows(2).enumerate().rev() {
            let since_ms = pair[0].time().millis().max(pair[1].time().millis());
            let label = pair[1];
            if !self.has_passed(since_ms, rules.earliest_noncurrent_expiry(self.key, since_ms)) {
                continue;
            }

            let since_ms = since_ms.max(self.arrival_ms(history, pair[0], label).await?);
            let Some(twin) = self.archived(history, label).await? else { continue };
            let subject = if label.is_marker {
                Subject { key: self.key, content: None }
            } else {
                subject(self.key, &twin)
            };
            if !self.has_passed(since_ms, rules.noncurrent_expiry(subject, since_ms, newer)) {
                continue;
            }

            match self.delete_archived(history, label, false).await {
                Err(Error::FileSystem(error)) if error.code == ErrorCode::ErrorNotPermitted => {}
                deleted => deleted.map(|()| self.store.gateway.metrics.expired_objects.add(1))?,
            }

            // An undelete may have made it the latest version meanwhile.
            if self.current().await?.as_ref().and_then(stored_label) == Some(label) {
                self.preserve(&self.history().await?).await?;
            }
        }
        Ok(())
    }
}
