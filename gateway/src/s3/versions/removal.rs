//! Deleting in a versioned bucket: adding a marker, and deleting one version.
//!
//! When the latest version goes, its predecessor takes the key. Another request may delete that one at the
//! same time. Each of the two changes its own side first, the key or the archive, and then looks at the other
//! side, so at least one of them notices.

use super::history::History;
use super::label::{Label, nanos};
use crate::files::{found, is_lost_race};
use crate::placement::Placement;
use crate::s3::bucket::Versioning;
use crate::s3::conditions::Preconditions;
use crate::s3::errors::{Error, Result};
use crate::s3::marks;
use crate::s3::slot::{Attempts, Slot};
use dfs_client::Replacing;
use dfs_client::v1::retention::Mode;
use dfs_client::v1::{ChangeLock, Retention};

impl Slot<'_> {
    pub fn next_label(&self, history: &History, is_marker: bool) -> Label {
        let is_null = self.bucket.versioning == Versioning::Suspended;
        history.labels.next(nanos(self.store.fs.now()), is_marker, is_null)
    }

    /// Archives the current object before another version follows it. While versioning is suspended, the
    /// version `null` is replaced instead.
    pub async fn retire(&self, history: &History) -> Result<()> {
        self.narrow_twins(history).await?;
        let is_replaced = self.bucket.versioning == Versioning::Suspended
            && history.labels.current.is_some_and(|label| label.is_null);
        if is_replaced { Ok(()) } else { self.preserve(history).await }
    }

    /// Returns the new marker. None: the request has conditions, and the key has no object.
    pub async fn delete_latest(&self, conditions: &Preconditions) -> Result<Option<Label>> {
        let mut attempts = Attempts::new();
        let (history, marker) = loop {
            if let Some(vacated) = attempts.outcome(self.vacate(conditions).await).await? {
                break vacated;
            }
        };
        if history.current.is_none() && !conditions.is_empty() {
            if history.labels.all().next().is_some() {
                conditions.check_marker()?;
            }
            return Ok(None);
        }

        while attempts.outcome(self.mark(marker, &history).await).await?.is_none() {}
        self.prune().await;
        Ok(Some(marker))
    }

    /// Takes the key from its object. Returns the history before that, and a marker that no later put precedes.
    async fn vacate(&self, conditions: &Preconditions) -> Result<(History, Label)> {
        let history = self.history().await?;
        let marker = self.next_label(&history, true);
        if let Some(current) = &history.current {
            conditions.check(current).await?;
            self.retire(&history).await?;
            self.remove(current, true).await?;
        } else {
            self.close_abandoned(&history).await?;
        }
        Ok((history, marker))
    }

    async fn mark(&self, marker: Label, before: &History) -> Result<()> {
        let history = self.history().await?;
        if !history.labels.is_archived(marker) {
            self.add_marker(&history, marker).await?;
        }

        // A sweep may have confirmed this removal before it had its marker.
        let history = self.history().await?;
        if let Some(removed) = before.labels.current {
            self.delete_archived(&history, Label { is_marker: true, is_null: false, ..removed }, false)
                .await?;
        }

        // The deletion of an earlier marker may have brought an older version back.
        let is_older =
            |label: &Label| before.labels.is_archived(*label) && history.labels.is_archived(*label);
        match (&history.current, history.labels.current.filter(is_older)) {
            (Some(current), Some(_)) => self.remove(current, true).await,
            _ => Ok(()),
        }
    }

    /// Records a removal that has left no marker, so that its time is known.
    pub async fn confirm_removal(&self, history: &History) -> Result<()> {
        let Some(marker) = history.labels.implied_marker() else { return Ok(()) };
        self.close_abandoned(history).await?;

        match self.add_marker(history, marker).await {
            // Another gateway was first.
            Err(Error::FileSystem(error)) if is_lost_race(&error) => Ok(()),
            added => added,
        }
    }

    /// Returns its label, if the key had such a version.
    pub async fn delete_version(
        &self,
        id: &str,
        conditions: &Preconditions,
        bypasses: bool,
    ) -> Result<Option<Label>> {
        let history = self.history().await?;
        let Some(label) = history.labels.find(id) else { return Ok(None) };
        if label.is_marker {
            conditions.check_marker()?;
        } else if !conditions.is_empty() {
            let Some(object) = self.version(&history, label).await? else { return Ok(None) };
            conditions.check(&object).await?;
        }
        self.check_may_change().await?;
        let history = self.add_missing_lock(history).await?;
        self.narrow_twins(&history).await?;

        // The key goes first, so that a repeated request still finds the id, and no put archives the version
        // again. But only the masters can say whether a lock has ended.
        let twin = self.archived(&history, label).await?;
        let may_be_locked = twin.is_some_and(|twin| twin.is_locked());
        let mut installed = None;
        if may_be_locked {
            self.delete_archived(&history, label, bypasses).await?;
        }
        self.settle(Some(label), &mut installed).await?;

        let deletion = self.delete_entry(label, bypasses).await;
        self.settle(deletion.is_ok().then_some(label), &mut installed).await?;
        deletion?;

        // Another gateway may have given it the key, and a put may have archived it from there.
        if !label.is_null {
            self.delete_entry(label, bypasses).await?;
        }

        self.prune_archive().await;
        self.prune().await;
        Ok(Some(label))
    }

    async fn delete_entry(&self, label: Label, bypasses: bool) -> Result<()> {
        let history = self.history().await?;
        match history.labels.archived.iter().find(|archived| archived.shares_id(label)) {
            Some(archived) => self.delete_archived(&history, *archived, bypasses).await,
            None => Ok(()),
        }
    }

    /// The archive admits all who may write the bucket, but the key's own directory may not.
    async fn check_may_change(&self) -> Result<()> {
        let dir = found(self.store.fs.inode(crate::files::parent(self.path.as_bytes())).await)?;
        match dir {
            Some(dir) if dir.is_dir() => Ok(dir.check_writable().await?),
            _ => Ok(()),
        }
    }

    /// Changes only the archive. The masters refuse if a lock is in force.
    pub async fn delete_archived(&self, history: &History, label: Label, bypasses: bool) -> Result<()> {
        let (Some(dir), Some(twin)) = (&history.dir, self.archived(history, label).await?) else {
            return Ok(());
        };
        let name = self.version_name(history.labels.as_archived(label));

        if bypasses {
            let lock = twin.readable().object_lock().await?;
            let is_governed = lock.retention.is_some_and(|retention| retention.mode() == Mode::Governance);
            if is_governed && !lock.legal_hold {
                let retention = Some(Retention::default());
                let change = ChangeLock { retention, bypasses_governance: true, ..ChangeLock::default() };
                twin.inode.change_object_lock(change).await?;
            }
        }

        // Only the name of the version `null` can pass to another file.
        let removal = if label.is_null && !bypasses {
            dir.unlink_unchanged(&name, &twin.inode).await
        } else {
            dir.unlink(&name).await
        };
        Ok(found(removal).map(drop)?)
    }

    /// Gives the key to the latest version besides the deleted one. `installed`: what this request has last put
    /// at the key, which is a version or nothing.
    async fn settle(&self, deleted: Option<Label>, installed: &mut Option<Option<Label>>) -> Result<()> {
        let mut attempts = Attempts::new();
        loop {
            let history = self.history().await?;
            let remains = |label: &Label| deleted.is_none_or(|deleted| !label.shares_id(deleted));
            let newest =
                history.labels.archived.iter().copied().find(remains).filter(|label| !label.is_marker);

            let is_due = match (*installed, history.labels.current, deleted) {
                (Some(installed), current, _) if installed == current => installed != newest,
                (_, Some(current), Some(deleted)) => current.is_same(deleted),
                (_, None, Some(deleted)) => {
                    deleted.is_marker && newest.is_some_and(|newest| newest < deleted)
                }
                (_, _, None) => false,
            };
            if !is_due {
                return Ok(());
            }

            if attempts.outcome(self.install(&history, newest).await).await?.is_some() {
                *installed = Some(newest);
            }
        }
    }

    /// Undoes a put whose twin was refused, as by a quota. A client that synchronises would take the object for
    /// complete, although it is neither archived nor locked.
    pub async fn withdraw(&self, label: Label, former: Option<Label>) -> Result<()> {
        let history = self.history().await?;
        if history.labels.current != Some(label) || self.install(&history, former).await.is_ok() {
            return Ok(());
        }

        // The quota has no space for both files.
        self.install(&history, None).await?;
        self.install(&History { current: None, ..history }, former).await
    }

    /// Gives a key without a file back to its newest version, unless that is a marker.
    pub async fn reinstall(&self) -> Result<()> {
        let history = self.history().await?;
        match history.labels.archived.first() {
            Some(&newest) if history.current.is_none() && !newest.is_marker => {
                self.install(&history, Some(newest)).await
            }
            _ => Ok(()),
        }
    }

    async fn install(&self, history: &History, version: Option<Label>) -> Result<()> {
        let Some(label) = version else {
            let Some(current) = &history.current else { return Ok(()) };
            return self.remove(current, true).await;
        };
        let Some(twin) = self.archived(history, label).await? else {
            return Err(dfs_client::FsError::from(dfs_client::ErrorCode::ErrorStale).into());
        };

        let dir = self.make_dirs().await?;
        let (draft, record) = self.duplicate(self.create_draft().await?, &twin, label).await?;
        if twin.size() > 0 {
            marks::mark_twin(&self.store.gateway.tenants, &draft.file.stat().await?, twin.inode.attr())
                .await?;
        }
        self.carry_grants(&twin, &self.twin_place(history.labels.as_archived(label)), &draft).await?;

        let replacing =
            history.current.as_ref().map_or(Replacing::Nothing, |old| Replacing::Unchanged(&old.inode));

        let mut placement = Placement::of_copy(&draft, Some(&twin.inode));
        let published = self.publish(&dir, &mut placement, &record, replacing).await;
        placement.finish().await;
        published
    }
}
