//! Putting an object.
//!
//! A put fills a draft, stores the record on it, creates the missing directories, and then gives it its key in
//! one step. Readers see the old object or the new one, each with its own record. With a condition or with
//! versioning, that step succeeds only if the key still has the object that the put has seen.

use crate::files::Draft;
use crate::http::text_header;
use crate::placement::Placement;
use crate::s3::acl::AclRequest;
use crate::s3::bucket::{Bucket, Versioning};
use crate::s3::conditions::Preconditions;
use crate::s3::errors::{Result, refuse};
use crate::s3::object::Object;
use crate::s3::record::{Content, Record, state};
use crate::s3::slot::{Attempts, Slot};
use crate::s3::versions::History;
use crate::s3::versions::label::{Label, nanos};
use crate::s3::{Store, payload};
use dfs_client::v1::{ChangeLock, Timestamp};
use dfs_client::{Inode, Replacing};
use hyper::HeaderMap;
use s3s::{S3Request, S3Response, dto};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// After a longer upload, the bucket's settings are read again.
const SETTINGS_TTL: Duration = Duration::from_millis(100);
/// After this many new keys in a row, a put assumes that its key is new too. Its link fails if it is not.
const NEW_KEYS_MIN: u32 = 16;

/// A complete upload.
pub struct NewObject {
    pub draft: Draft,
    pub record: Record,
    pub content: Content,
}

/// What a request says about its object, besides the record.
pub struct WriteOptions {
    pub conditions: Preconditions,
    pub acl: AclRequest,
    pub lock: Option<ChangeLock>,
    pub is_encrypted: bool,
    /// The version that the client may have been told already: see [`Slot::announce`].
    pub label: Option<Label>,
}

pub struct Stored {
    pub object: Object,
    /// Of its version.
    pub id: Option<String>,
}

impl Store<'_> {
    /// Whether the request asks for encryption. Only a cluster that encrypts all its data can promise that.
    pub fn check_encryption(&self, headers: &HeaderMap) -> Result<bool> {
        if !headers.contains_key("x-amz-server-side-encryption") {
            return Ok(false);
        }
        self.require_encryption(text_header(headers, "x-amz-server-side-encryption").unwrap_or_default())?;
        Ok(true)
    }

    pub fn require_encryption(&self, algorithm: &str) -> Result<()> {
        if algorithm != dto::ServerSideEncryption::AES256 {
            refuse!(NotImplemented, "The only server-side encryption is AES256.");
        }
        if !self.tenant.delegation.is_encrypted() {
            refuse!(NotImplemented, "Server-side encryption needs a cluster that encrypts its data.");
        }
        Ok(())
    }

    /// Refuses before the body is read whatever it can.
    pub async fn write_options(&self, bucket: &Bucket, headers: &HeaderMap) -> Result<WriteOptions> {
        let is_default = bucket.settings.get::<dto::ServerSideEncryptionConfiguration>().is_some();
        if is_default {
            self.require_encryption(dto::ServerSideEncryption::AES256)?;
        }

        Ok(WriteOptions {
            conditions: Preconditions::of_request(headers),
            acl: self.object_acl(bucket, headers).await?,
            lock: self.requested_lock(bucket, headers)?,
            is_encrypted: self.check_encryption(headers)? || is_default,
            label: None,
        })
    }

    /// Gives a complete draft its key, if the request's conditions hold.
    pub async fn commit(
        &self,
        bucket: &Bucket,
        key: &str,
        mut new: NewObject,
        options: &WriteOptions,
    ) -> Result<Stored> {
        if key.ends_with('/') && new.draft.size > 0 {
            refuse!(InvalidArgument, "A key that ends with '/' is a directory, and cannot have content.");
        }

        new.content.state = state(&new.draft.stamp(self.fs.now()).await?);
        let mut placement = Placement::new(&new.draft);
        let mut attempts = Attempts::new();
        let mut is_recent = bucket.loaded_at.elapsed() < SETTINGS_TTL;
        let stored = loop {
            let is_first = std::mem::take(&mut is_recent);
            let reloaded = if is_first { None } else { Some(self.bucket(&bucket.name).await) };
            let reloaded = match reloaded.transpose() {
                Ok(reloaded) => reloaded,
                Err(error) => break Err(error),
            };

            let slot = self.slot(reloaded.as_ref().unwrap_or(bucket), key)?;
            match attempts.outcome(slot.try_commit(&new, options, &mut placement, is_first).await).await {
                Ok(None) => {}
                Ok(Some(stored)) => break Ok(stored),
                Err(error) => {
                    placement.finish().await;
                    slot.prune().await;
                    slot.prune_archive().await;
                    break Err(error);
                }
            }
        };

        placement.finish().await;
        stored
    }

    pub async fn put_object(
        &self,
        request: S3Request<dto::PutObjectInput>,
    ) -> Result<S3Response<dto::PutObjectOutput>> {
        let S3Request { input, headers, trailing_headers, .. } = request;
        let record = Record::from_request(&headers)?;
        let bucket = self.bucket_to_change(&input.bucket).await?;
        let options = self.write_options(&bucket, &headers).await?;
        let mut draft = self.slot(&bucket, &input.key)?.create_draft().await?;

        let content = payload::receive(&mut draft, input.body, &headers, trailing_headers.as_ref()).await?;
        let stored = self.commit(&bucket, &input.key, NewObject { draft, record, content }, &options).await?;

        let mut headers = super::describe_stored(&stored.object, stored.id.as_deref());
        headers.extend(payload::confirmation(stored.object.checksum()));
        headers.extend(self.expiration_header(&bucket, &input.key, &stored.object).await);
        let output = dto::PutObjectOutput { e_tag: Some(stored.object.etag()), ..Default::default() };
        Ok(S3Response::with_headers(output, headers))
    }
}

async fn check_conditions(conditions: &Preconditions, old: Option<&Object>) -> Result<()> {
    match old {
        Some(old) => conditions.check(old).await,
        None if conditions.if_match.is_some() => refuse!(NoSuchKey, "The specified key does not exist."),
        None => Ok(()),
    }
}

fn replacing(old: Option<&Object>, is_exact: bool) -> Replacing<'_> {
    match old {
        None => Replacing::Nothing,
        Some(old) if is_exact => Replacing::Unchanged(&old.inode),
        Some(_) => Replacing::Anything,
    }
}

impl Slot<'_> {
    /// Refuses a write that would fail now. It is checked again when the object gets its key.
    pub async fn check_conditions(&self, conditions: &Preconditions) -> Result<()> {
        if conditions.is_empty() {
            return Ok(());
        }
        check_conditions(conditions, self.current().await?.as_ref()).await
    }

    /// Checks a write that may be slow, and returns the headers of its response. For those it chooses the label
    /// now. Writes with the same `random` are attempts of one, and make one version.
    pub async fn announce(
        &self,
        options: &mut WriteOptions,
        time: Timestamp,
        random: u64,
    ) -> Result<HeaderMap> {
        self.check_acl(&options.acl).await?;
        let mut is_repeated = false;
        if self.bucket.versioning == Versioning::Enabled {
            let labels = self.history().await?.labels;
            let new = labels.next_as(Label { time_ns: nanos(time), random, ..Label::default() });
            let earlier = labels.find(&new.id());
            is_repeated = earlier.is_some();
            options.label = Some(earlier.unwrap_or(new));
        }
        if !is_repeated {
            self.check_conditions(&options.conditions).await?;
        }

        let mut headers = super::encryption_header(options.is_encrypted);
        if let Some(label) = options.label {
            crate::http::set(&mut headers, "x-amz-version-id", &label.id());
        }
        Ok(headers)
    }

    /// Another attempt has made this version, and may have died before it had its twin and its lock.
    async fn finish_version(
        &self,
        history: &History,
        label: Label,
        options: &WriteOptions,
    ) -> Result<Stored> {
        let Some(object) = self.version(history, label).await? else {
            return Err(dfs_client::FsError::from(dfs_client::ErrorCode::ErrorStale).into());
        };

        let lock = self.store.lock_for_new_version(self.bucket, options.lock)?;
        if !history.labels.is_archived(label) || (lock.is_some() && !object.is_locked()) {
            self.ensure_archive_dir(lock.is_some()).await?;
            self.archive_twin(&self.make_twin(&object, label, lock).await?).await?;
        }
        Ok(Stored { object, id: Some(label.id()) })
    }

    /// The object that a put replaces. `may_guess`: a wrong "none" would only cost another attempt.
    async fn predecessor(&self, may_guess: bool) -> Result<Option<Object>> {
        let new_keys = &self.store.tenant.new_keys;
        if may_guess && new_keys.load(Ordering::Relaxed) >= NEW_KEYS_MIN {
            return Ok(None);
        }

        let old = self.current().await?;
        if old.is_some() {
            new_keys.store(0, Ordering::Relaxed);
        } else {
            new_keys.fetch_add(1, Ordering::Relaxed);
        }
        Ok(old)
    }

    async fn try_commit(
        &self,
        new: &NewObject,
        options: &WriteOptions,
        placement: &mut Placement<'_>,
        is_first: bool,
    ) -> Result<Stored> {
        if self.bucket.versioning != Versioning::Off {
            return self.try_commit_version(new, options, placement).await;
        }

        // The masters check no condition for the record of a directory.
        let _turn = if self.is_dir() { Some(self.wait_for_turn().await) } else { None };

        let is_plain = !self.is_dir() && options.conditions.is_empty() && !options.acl.is_deliberate();
        let describe = async {
            let old = self.predecessor(is_first && is_plain).await?;
            check_conditions(&options.conditions, old.as_ref()).await?;
            Result::Ok((self.prepare(new, options, old.as_ref(), String::new()).await?, old))
        };
        let (synced, described) = tokio::join!(new.draft.sync(), describe);
        synced?;
        let ((dir, object), old) = described?;

        let replacing = replacing(old.as_ref(), !options.conditions.is_empty());
        self.publish(&dir, placement, &object.record, replacing).await?;

        if self.is_dir() || object.inode.attr().versions == 0 {
            return Ok(Stored { object, id: None });
        }
        new.draft.file.keep_version().await?;
        let id = crate::files::found(object.file_version_id().await)?.flatten();
        Ok(Stored { object, id })
    }

    async fn try_commit_version(
        &self,
        new: &NewObject,
        options: &WriteOptions,
        placement: &mut Placement<'_>,
    ) -> Result<Stored> {
        new.draft.sync().await?;
        let _turn = self.wait_for_turn().await;
        let history = self.history().await?;
        if let Some(label) = options.label.and_then(|label| history.labels.find(&label.id())) {
            return self.finish_version(&history, label, options).await;
        }

        let old = history.current.as_ref();
        check_conditions(&options.conditions, old).await?;

        let label = match options.label {
            Some(announced) => history.labels.next_as(announced),
            None => self.next_label(&history, false),
        };
        let (dir, object) = self.prepare(new, options, old, label.to_string()).await?;
        self.retire(&history).await?;

        // The version `null` needs no twin until another follows it.
        if label.is_null {
            self.publish(&dir, placement, &object.record, replacing(old, true)).await?;
            self.drop_null(&history).await?;
            return Ok(Stored { object, id: None });
        }

        let lock = self.store.lock_for_new_version(self.bucket, options.lock)?;
        self.ensure_archive_dir(lock.is_some()).await?;
        let twin = self.make_twin(&object, label, lock).await?;
        self.publish(&dir, placement, &object.record, replacing(old, true)).await?;
        if let Err(error) = self.archive_twin(&twin).await {
            if let Err(cause) = self.withdraw(label, history.labels.current).await {
                tracing::warn!(%cause, path = ?self.path, "a failed upload could not be withdrawn");
            }
            return Err(error);
        }
        Ok(Stored { object, id: Some(label.id()) })
    }

    /// Gives the draft its permissions and its record. Returns its directory, and the object that it will be.
    async fn prepare(
        &self,
        new: &NewObject,
        options: &WriteOptions,
        old: Option<&Object>,
        version: String,
    ) -> Result<(Inode, Object)> {
        let dir = self.make_dirs().await?;
        let granted = self.set_permissions(&new.draft, old, &options.acl).await?;

        let content =
            Content { version, place: self.place(), encrypted: options.is_encrypted, ..new.content.clone() };
        let record = Record {
            granted,
            content: Some(content),
            version_ids: old.map(|old| old.record.version_ids.clone()).unwrap_or_default(),
            ..new.record.clone()
        };
        let inode = new.draft.file.inode().await?;
        record.store(&inode).await?;
        Ok((dir, Object::new(inode, record, &self.store.tenant.attributes).await?))
    }
}
