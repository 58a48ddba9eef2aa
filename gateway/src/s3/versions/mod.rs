//! Versioning (`docs/design/history.md`).
//!
//! The latest version of a key is an ordinary file, so mounts see it. Every version that S3 has acknowledged,
//! the latest included, also has a *twin* in the bucket's hidden [`archive`], which no mount replaces by
//! accident and which Object Lock can protect. A put takes these steps:
//!
//! 1. It archives the present object if that has no twin, as one from a mount has not.
//! 2. It gives the key to the new file, on condition that the present object still has it.
//! 3. It archives the new file's twin, and answers.
//!
//! The file that has the key is always the latest version, whatever the archive says. So a crash between two
//! steps does no harm:
//!
//! | request | steps | after a crash between them |
//! |---|---|---|
//! | put | as above | the next change archives the unanswered version |
//! | delete | archive; remove the file; link a marker | a key without a file shows an implied marker |
//! | delete a version | give the key to its predecessor; remove the twin | the request can be repeated |
//!
//! The twin of a version that has had a lock is removed first, because the masters may refuse that.
//!
//! Versions are files, because rows at the masters would give quotas, snapshots, fsck and the trash a second
//! kind of name. A twin is no hard link: an edit through a mount would change the version, and a lock would
//! freeze the key.

mod abandoned;
mod access;
mod archive;
pub mod file_versions;
mod history;
pub mod label;
mod listing;
mod removal;
mod twins;
mod unmarked;

pub use archive::correct_archive;
pub use history::{History, stored_label};
pub use unmarked::mark_twins;

use super::Store;
use super::acl::Place;
use super::bucket::{Bucket, Versioning};
use super::errors::{Error, Result, custom, refuse};
use super::object::Object;
use super::slot::{Attempts, Slot};
use crate::files::found;
use crate::http;
use dfs_client::Inode;
use hyper::{HeaderMap, StatusCode, header};
use label::Label;
use s3s::{S3Error, dto, s3_error};

/// The version that a read names.
pub struct Selected {
    pub object: Object,
    pub id: Option<String>,
    label: Option<Label>,
}

impl Selected {
    /// For a caller who can reach only this current object. None: the id names another version.
    pub fn of_shared(bucket: &Bucket, object: Object, id: Option<&str>) -> Option<Self> {
        let label = stored_label(&object);
        let is_named = |id| label.map_or(id == label::NULL_ID, |label| label.has_id(id));
        // No lock protects the file that has the key, so it cannot stand in for a locked version.
        if id.is_some_and(|id| !is_named(id) || bucket.has_object_lock()) {
            return None;
        }
        Some(Self { object, id: label.map(Label::id), label: None })
    }
}

/// The files of one version, for a change of its tags, its ACL or its lock. At least one exists.
pub struct Copies {
    pub id: Option<String>,
    pub visible: Option<Object>,
    pub twin: Option<Object>,
    pub twin_place: Option<Place>,
}

impl Copies {
    pub fn all(&self) -> impl Iterator<Item = &Object> {
        self.twin.iter().chain(&self.visible)
    }

    pub fn first(&self) -> &Object {
        self.all().next().expect("a version has a file")
    }
}

/// `marker`: the key's latest version, or the one that was asked for.
fn with_marker(mut error: S3Error, marker: Option<Label>) -> Error {
    let mut headers = HeaderMap::new();
    http::set(&mut headers, "x-amz-delete-marker", if marker.is_some() { "true" } else { "false" });
    if let Some(marker) = marker {
        http::set(&mut headers, "x-amz-version-id", &marker.id());
        http::set(&mut headers, header::ALLOW, "DELETE");
    }
    error.set_headers(headers);
    error.into()
}

fn no_such_key(marker: Option<Label>) -> Error {
    with_marker(s3_error!(NoSuchKey, "The specified key does not exist."), marker)
}

fn no_such_version() -> Error {
    s3_error!(NoSuchVersion, "The specified version does not exist.").into()
}

/// Only those who may write a bucket can read its archive.
fn unless_denied<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is_denial() => Ok(None),
        result => result.map(Some),
    }
}

impl History {
    /// The version with an id, or else the latest. It is no marker.
    fn choose(&self, id: Option<&str>) -> Result<Label> {
        let Some(id) = id else {
            return self.labels.current.ok_or_else(|| no_such_key(self.labels.all().next()));
        };
        match self.labels.find(id) {
            Some(marker) if marker.is_marker => Err(with_marker(
                s3_error!(MethodNotAllowed, "This version is a delete marker."),
                Some(marker),
            )),
            label => label.ok_or_else(no_such_version),
        }
    }
}

impl Slot<'_> {
    async fn select_latest(&self) -> Result<Selected> {
        let current = self.current().await?;
        let label = match current.as_ref().and_then(stored_label) {
            Some(stored) => Some(stored),
            None => match unless_denied(self.read_history(current.clone()).await)? {
                Some(history) => Some(history.choose(None)?),
                None => None,
            },
        };
        Ok(Selected { object: current.ok_or_else(|| no_such_key(None))?, id: label.map(Label::id), label })
    }

    async fn select_version(&self, id: &str) -> Result<Selected> {
        let (label, object) = match self.history().await {
            Ok(history) => {
                let label = history.choose(Some(id))?;
                let object = self.version(&history, label).await?.ok_or_else(no_such_version)?;
                self.check_file_readable(&history, label, &object).await?;
                (label, object)
            }
            // No lock protects the file that has the key, so it cannot stand in for a locked version.
            Err(error) if error.is_denial() && !self.bucket.has_object_lock() => {
                let current = self.current().await?;
                let label = current.as_ref().and_then(stored_label).filter(|label| label.has_id(id));
                label.zip(current).ok_or(error)?
            }
            Err(error) => return Err(error),
        };
        Ok(Selected { object, id: Some(label.id()), label: Some(label) })
    }

    async fn select_file_version(&self, id: Option<&str>) -> Result<Selected> {
        let live = self.current().await?.ok_or_else(|| no_such_key(None))?;
        let Some(id) = id else {
            return Ok(Selected {
                id: found(live.file_version_id().await)?.flatten(),
                object: live,
                label: None,
            });
        };

        let kept = live.file_versions().await?.into_iter().find(|(kept, _)| kept == id);
        let (id, inode) = kept.ok_or_else(no_such_version)?;
        let object = Object::load(inode, &self.store.tenant.attributes).await?.ok_or_else(no_such_version)?;
        Ok(Selected { object, id: Some(id), label: None })
    }

    /// Whether a request is about the versions of `dfs set --versions`, if the file has any.
    pub fn uses_file_versions(&self, id: Option<&str>) -> bool {
        self.bucket.versioning == Versioning::Off
            || id.is_some_and(|id| file_versions::number(id) != u64::MAX)
    }

    /// The twin of a selected version, if the user can reach it. It is only for reading.
    pub async fn twin_of(&self, selected: &Selected) -> Result<Option<Inode>> {
        let (Some(label), Some(Some(dir))) = (selected.label, unless_denied(self.archive_dir().await)?)
        else {
            return Ok(None);
        };
        let twin = unless_denied(self.archived_in(&dir, label).await)?.flatten();
        Ok(twin.map(|twin| twin.readable().clone()))
    }

    async fn try_twin_to_lock(&self, id: Option<&str>) -> Result<Inode> {
        let mut history = self.history().await?;
        let label = history.choose(id)?;
        self.ensure_archive_dir(true).await?;
        if !history.labels.is_archived(label) {
            self.preserve(&history).await?;
            history = self.history().await?;
        }
        Ok(self.archived(&history, label).await?.ok_or_else(no_such_version)?.inode)
    }

    /// A version's twin, which is made if it is missing, in directories that cannot be renamed.
    pub async fn twin_to_lock(&self, id: Option<&str>) -> Result<Inode> {
        let mut attempts = Attempts::new();
        loop {
            if let Some(twin) = attempts.outcome(self.try_twin_to_lock(id).await).await? {
                return Ok(twin);
            }
        }
    }
}

impl Store<'_> {
    /// A key that no path can express is not found.
    pub async fn select(&self, bucket: &Bucket, key: &str, id: Option<&str>) -> Result<Selected> {
        let slot = self.slot(bucket, key).map_err(|_| no_such_key(None))?;
        match id {
            _ if slot.uses_file_versions(id) => slot.select_file_version(id).await,
            Some(id) => slot.select_version(id).await,
            None => slot.select_latest().await,
        }
    }

    pub async fn copies(&self, bucket: &Bucket, key: &str, id: Option<&str>) -> Result<Copies> {
        let selected = self.select(bucket, key, id).await?;
        let slot = self.slot(bucket, key)?;
        let history = if selected.label.is_some() { unless_denied(slot.history().await)? } else { None };
        let (Some(history), Some(label)) = (history, selected.label) else {
            return Ok(Copies {
                id: selected.id,
                visible: Some(selected.object),
                twin: None,
                twin_place: None,
            });
        };

        let twin = slot.archived(&history, label).await?;
        let twin_place = Some(slot.twin_place(history.labels.as_archived(label)));
        let visible = history.current.filter(|_| history.labels.is_current(label));
        if twin.is_none() && visible.is_none() {
            return Err(no_such_version());
        }
        Ok(Copies { id: selected.id, visible, twin, twin_place })
    }

    pub async fn get_bucket_versioning(
        &self,
        input: dto::GetBucketVersioningInput,
    ) -> Result<dto::GetBucketVersioningOutput> {
        let status = match self.bucket(&input.bucket).await?.versioning {
            Versioning::Off => None,
            Versioning::Enabled => Some(dto::BucketVersioningStatus::ENABLED),
            Versioning::Suspended => Some(dto::BucketVersioningStatus::SUSPENDED),
        };
        Ok(dto::GetBucketVersioningOutput {
            status: status.map(dto::BucketVersioningStatus::from_static),
            ..Default::default()
        })
    }

    pub async fn put_bucket_versioning(
        &self,
        input: dto::PutBucketVersioningInput,
    ) -> Result<dto::PutBucketVersioningOutput> {
        let dto::VersioningConfiguration { mfa_delete, status } = input.versioning_configuration;
        if mfa_delete.is_some_and(|setting| setting.as_str() != dto::MFADelete::DISABLED) {
            refuse!(NotImplemented, "MFA delete is not supported.");
        }

        let is_enabled = match status.as_ref().map(dto::BucketVersioningStatus::as_str) {
            Some(dto::BucketVersioningStatus::ENABLED) => true,
            Some(dto::BucketVersioningStatus::SUSPENDED) => false,
            _ => refuse!(MalformedXML, "The status is Enabled or Suspended."),
        };
        self.set_versioning(&input.bucket, is_enabled).await?;
        Ok(dto::PutBucketVersioningOutput {})
    }

    pub async fn set_versioning(&self, name: &str, is_enabled: bool) -> Result<()> {
        let status = if is_enabled {
            dto::BucketVersioningStatus::ENABLED
        } else {
            dto::BucketVersioningStatus::SUSPENDED
        };
        let status = Some(dto::BucketVersioningStatus::from_static(status));
        let check = |bucket: &Bucket| {
            if !is_enabled && bucket.has_object_lock() {
                let message = "A bucket with Object Lock cannot suspend versioning.";
                return Err(custom(StatusCode::CONFLICT, "InvalidBucketState", message).into());
            }
            Ok(())
        };

        self.configure_if(name, Some(&dto::VersioningConfiguration { mfa_delete: None, status }), check)
            .await?;
        let bucket = self.bucket(name).await?;
        self.ensure_archive(&bucket).await?;
        self.seal_twins(&bucket).await
    }
}
