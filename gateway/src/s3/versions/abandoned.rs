//! Versions whose file has left its key by other means than S3.
//!
//! Versions follow a `chmod` of the key's file. Once a mount has removed, renamed or replaced that file,
//! nobody can tell which permissions it had last. So the versions are *abandoned*, and count as private. The
//! next change of the key's history would hide that state, and therefore first makes them private for good.
//!
//! A request that meets another's unfinished delete of the same key takes it for such a removal, and so may
//! close more than it must.

use super::history::{History, stored_label};
use super::label::Label;
use crate::files::found;
use crate::s3::errors::Result;
use crate::s3::record::{Record, origin};
use crate::s3::slot::{Attempts, Slot};
use dfs_client::Inode;

/// The newest archived version, whose file has left the key.
#[derive(Clone, Copy)]
pub(super) struct Abandoned {
    pub label: Label,
    /// The versions of other users do not follow this one's file.
    pub owner: u32,
}

impl Slot<'_> {
    /// A put between the reads of the key and of the archive looks the same: see [`Slot::is_key_unchanged`].
    pub(super) async fn find_abandoned(&self, history: &History) -> Result<Option<Abandoned>> {
        let (Some(dir), Some(&label)) = (&history.dir, history.labels.archived.first()) else {
            return Ok(None);
        };
        let has_key = history.labels.is_current(label);
        let is_replaced_by_s3 = history.current.as_ref().and_then(stored_label) > Some(label);
        if self.is_dir() || label.is_marker || has_key || is_replaced_by_s3 {
            return Ok(None);
        }

        let Some(twin) = found(dir.child(&self.version_name(label)).await)? else { return Ok(None) };
        let owner = twin.attr().uid;
        if let Some(current) = &history.current {
            let file = &current.inode;
            let is_edited = file.attr().uid == owner && self.was_written_as(file, label).await?;
            if is_edited || self.is_origin_of(file, &twin).await? {
                return Ok(None);
            }
        }
        Ok(Some(Abandoned { label, owner }))
    }

    /// An edit in place voids a file's label, but keeps its permissions.
    async fn was_written_as(&self, file: &Inode, label: Label) -> Result<bool> {
        let tenants = &self.store.gateway.tenants;
        let read =
            async { Record::first_label(&tenants.own_inode(file).await?, &tenants.own_attributes).await };
        let written = found(read.await)?.flatten().and_then(|text| Label::parse(&text));
        Ok(written.is_some_and(|written| written.is_same(label)))
    }

    /// The same for a file that never had a label, such as one from a mount.
    async fn is_origin_of(&self, file: &Inode, twin: &Inode) -> Result<bool> {
        let tenants = &self.store.gateway.tenants;
        let read = async { Record::load(&tenants.own_inode(twin).await?, &tenants.own_attributes).await };
        let content = found(read.await)?.and_then(|record| record.content).unwrap_or_default();
        Ok(content.origin == Some(origin(file.attr())))
    }

    pub(super) async fn is_key_unchanged(&self, history: &History) -> Result<bool> {
        let present = found(self.resolve().await)?.filter(Inode::is_file);
        let former = history.current.as_ref().map(|object| object.inode.attr().ino);
        Ok(present.map(|file| file.attr().ino) == former)
    }

    /// Makes abandoned versions private.
    pub async fn close_abandoned(&self, history: &History) -> Result<()> {
        let mut attempts = Attempts::new();
        let mut reloaded = None;
        loop {
            let history = reloaded.as_ref().unwrap_or(history);
            let Some(abandoned) = self.find_abandoned(history).await? else { return Ok(()) };
            if self.is_key_unchanged(history).await? {
                return self.close_twins(history, abandoned).await;
            }

            attempts.pause().await?;
            reloaded = Some(self.history().await?);
        }
    }

    /// Archives what has become of the key, so that a new ACL of an abandoned version takes effect.
    pub async fn reclaim_abandoned(&self) -> Result<()> {
        let history = self.history().await?;
        if self.find_abandoned(&history).await?.is_none() {
            return Ok(());
        }

        self.confirm_removal(&history).await?;
        self.preserve(&history).await
    }
}
