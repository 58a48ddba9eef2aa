//! Twins: the archived copies of versions. A twin shares its data with the file that has the key.
//!
//! A copy gets its name only while its original is unchanged. So a version that one gateway deletes does not
//! return through another that is archiving it, or giving it the key. The exceptions are a key that ends with
//! `/`, and a version whose own put has not been answered yet.

use super::history::{History, stored_label};
use super::label::Label;
use crate::files::{Draft, found};
use crate::placement::Placement;
use crate::s3::acl::{Access, Grants, SEARCH};
use crate::s3::errors::Result;
use crate::s3::marks;
use crate::s3::object::Object;
use crate::s3::record::{self, Content, Record};
use crate::s3::slot::{Attempts, Slot};
use dfs_client::v1::ChangeLock;
use dfs_client::{ErrorCode, FsResult, Inode, Replacing};
use futures::FutureExt;

/// A twin that has no name yet.
pub struct Twin {
    draft: Draft,
    label: Label,
    lock: Option<ChangeLock>,
}

/// Gives a copy the owner and the permissions of its source, which may be a twin.
async fn inherit_unsealed(draft: &Draft, source: &Inode) -> FsResult<()> {
    draft.file.inode().await?.inherit(source).await?;
    if !source.attr().has_acl {
        return Ok(());
    }

    let copy = draft.file.inode().await?;
    let access = Access::load(source).await?;
    access.clone().within(&access, copy.attr().gid == source.attr().gid).store(&copy).await
}

impl Slot<'_> {
    /// Makes a draft a copy by reference, with the source's permissions, time and record.
    pub(super) async fn duplicate(
        &self,
        mut draft: Draft,
        source: &Object,
        label: Label,
    ) -> Result<(Draft, Record)> {
        if source.inode.is_file() {
            source.append_to(&mut draft, &source.readable().read().await?, 0..source.size()).await?;
        }

        let mut record = source.record.clone();
        let origin =
            if stored_label(source).is_none() { Some(record::origin(source.inode.attr())) } else { None };
        let content = Content { version: label.to_string(), place: self.place(), origin, ..source.content() };
        record.attach(&draft, content, source.mtime().unwrap_or_default()).await?;

        // Last, because the mode may forbid writing the record.
        if source.inode.is_file() {
            inherit_unsealed(&draft, &source.inode).await?;
        }
        Ok((draft, record))
    }

    /// The lock comes first, so that a refused one leaves no version behind.
    pub async fn make_twin(&self, source: &Object, label: Label, lock: Option<ChangeLock>) -> Result<Twin> {
        let draft = self.create_draft().await?;
        if source.inode.is_file() && source.size() > 0 {
            marks::mark_twin(&self.store.gateway.tenants, source.inode.attr(), &draft.file.stat().await?)
                .await?;
        }

        let (draft, _) = self.duplicate(draft, source, label).await?;
        let file = draft.file.inode().await?;
        let is_open = file.attr().mode & 0o077 != 0;
        if is_open {
            self.store.protect_twin(&file, &self.access_for_twin(&file).await?).await?;
        }
        draft.sync().await?;

        if is_open {
            let mut grants = Grants::default();
            if source.record.granted && source.inode.attr().uid == file.attr().uid {
                grants = self.store.grants_of(&source.inode, &self.file_place()).await?;
            }
            self.store.record_grants(&file, self.twin_place(label), &grants).await?;
        }
        if let Some(lock) = lock {
            file.change_object_lock(lock).await?;
        }
        Ok(Twin { draft, label, lock })
    }

    /// Whether a directory on the key's path keeps out users whom the archive would admit.
    pub async fn is_behind_closed_dir(&self) -> Result<bool> {
        let mut parent = self.bucket.dir.clone();
        for name in self.dir_names() {
            let Some(dir) = found(parent.child(name.as_bytes()).await)? else { break };
            let for_all = SEARCH << 3 | SEARCH;
            let is_open = dir.attr().mode & for_all == for_all && !dir.attr().has_acl;
            if !is_open && !self.store.has_default_access(self.bucket, &dir, &parent).await? {
                return Ok(true);
            }
            parent = dir;
        }
        Ok(false)
    }

    /// A delete may remove the key's empty directory at any time, so this tries until the twin has its name.
    pub async fn archive_twin(&self, twin: &Twin) -> Result<()> {
        let mut attempts = Attempts::new();
        while attempts.outcome(self.link_twin(twin).await).await?.is_none() {}
        Ok(())
    }

    async fn link_twin(&self, twin: &Twin) -> Result<()> {
        let dir = self.ensure_archive_dir(twin.lock.is_some()).await?;
        let name = self.version_name(twin.label);
        match (dir.link(&twin.draft.file.inode().await?, &name).await, twin.lock) {
            // The next put has archived this version already, but not with its lock.
            (Err(error), Some(lock)) if error.code == ErrorCode::ErrorExists => {
                Ok(dir.child(&name).await?.change_object_lock(lock).await?)
            }
            (Err(error), None) if error.code == ErrorCode::ErrorExists => Ok(()),
            (linked, _) => Ok(linked.map(drop)?),
        }
    }

    /// Archives the current object, unless it has a twin. A file from a mount gets the default retention.
    pub async fn preserve(&self, history: &History) -> Result<()> {
        if history.labels.current.is_none_or(|label| history.labels.is_archived(label)) {
            return Ok(());
        }

        self.close_abandoned(history).await?;
        match self.missing_lock(history).await? {
            Some(lock) => self.archive_with_missing_lock(history, lock).boxed().await,
            None => self.archive_current(history, None).await,
        }
    }

    /// For a current object that has no twin.
    pub async fn archive_current(&self, history: &History, lock: Option<ChangeLock>) -> Result<()> {
        let (Some(current), Some(label)) = (&history.current, history.labels.current) else {
            return Err(dfs_client::FsError::from(ErrorCode::ErrorNotFound).into());
        };

        let twin = self.make_twin(current, label, lock).await?;
        // The copy must be of the content that the label stands for. This lookup recalls buffered writes.
        let now = self.store.fs.stat(&self.path).await?;
        if now.ino != current.inode.attr().ino || now.version != current.inode.attr().version {
            return Err(dfs_client::FsError::from(ErrorCode::ErrorConflict).into());
        }

        // A locked file cannot be renamed into place.
        if lock.is_some() {
            return self.archive_twin(&twin).await;
        }

        // A directory's version also follows the keys below it.
        let original = Some(&current.inode).filter(|inode| inode.is_file());
        self.store_entry(history, Placement::of_copy(&twin.draft, original), label).await
    }

    /// Archives a marker.
    pub(super) async fn add_marker(&self, history: &History, label: Label) -> Result<()> {
        let draft = Draft::new(&self.ensure_archive_dir(false).await?).await?;
        if label.is_null {
            let content = Content { version: label.to_string(), ..Content::default() };
            Record::default().attach(&draft, content, label.time()).await?;
        }
        self.store_entry(history, Placement::new(&draft), label).await
    }

    /// A new version `null` takes the place of the archived one.
    async fn store_entry(&self, history: &History, mut placement: Placement<'_>, label: Label) -> Result<()> {
        let dir = self.ensure_archive_dir(false).await?;
        let replaced = history.null.as_ref().filter(|_| label.is_null);

        let replacing = replaced.map_or(Replacing::Nothing, Replacing::Unchanged);
        let placed = placement.place(&dir, &self.version_name(label), replacing).await;
        placement.finish().await;
        Ok(placed?)
    }

    /// Removes the archived version `null`, which a newer one has replaced.
    pub async fn drop_null(&self, history: &History) -> Result<()> {
        let (Some(dir), Some(null)) = (&history.dir, &history.null) else { return Ok(()) };
        let name = self.version_name(Label { is_null: true, ..Label::default() });
        match found(dir.unlink_unchanged(&name, null).await) {
            Err(error) if error.code != ErrorCode::ErrorConflict => return Err(error.into()),
            _ => self.prune_archive().await,
        }
        Ok(())
    }
}
