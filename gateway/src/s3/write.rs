//! Writing objects: put, copy, delete and tags.
//!
//! A put fills a draft, stores the record on it, creates the missing directories, and then links it under its
//! key in one step. Readers see the old object or the new one, each with its own record.
//!
//! S3 has no directories: a prefix exists as long as a key has it. The directories that a put creates are
//! therefore marked as implicit, and a delete removes those that it leaves empty. A put that loses its
//! directory to such a delete creates it again.
//!
//! `If-None-Match: *` is atomic because the link then refuses to replace. `If-Match` holds the cluster's lock
//! on the old file from the comparison until the change.

use super::conditions::lists_etag;
use super::errors::{Result, custom, refuse};
use super::object::Object;
use super::record::{self, Content, Record};
use super::{Store, key, payload};
use crate::files::{self, DIR_MODE, Draft, Permissions, found};
use crate::http::text_header;
use dfs_client::v1::tree_query::Topic;
use dfs_client::v1::{Kind, SetAttr, Timestamp};
use dfs_client::{Attr, ErrorCode, File, FileLock, FsResult, Inode};
use futures::StreamExt;
use hyper::{HeaderMap, StatusCode, header};
use s3s::{S3Error, S3Request, S3Response, dto};

/// How often a put is repeated because a concurrent delete has removed an empty directory above it.
const ATTEMPTS: usize = 8;
const DELETE_KEYS_MAX: usize = 1000;
const PARALLEL_DELETES: usize = 32;

/// Stores a draft's record, which is bound to its size and modification time.
pub async fn attach_record(draft: &Draft, record: &mut Record, content: Content) -> FsResult<()> {
    let inode = draft.file.inode().await?;
    let now = Timestamp::from_system(std::time::SystemTime::now());
    let attr = inode.set(SetAttr { mtime: Some(now), ..SetAttr::default() }).await?;

    record.content = Some(Content { state: record::state(&attr), ..content });
    record.store(&inode).await
}

async fn mark_implicit(dir: &Inode) -> FsResult<()> {
    Record { implicit: true, ..Record::default() }.store(dir).await
}

/// The directory of a file's path, or the directory itself if the path ends with a slash.
fn deepest_dir(path: &str) -> &[u8] {
    &path.as_bytes()[..path.rfind('/').unwrap_or(0)]
}

/// Whether a copy takes its metadata, or its tags, from the source and not from the request.
fn takes_from_source(request: &HeaderMap, directive: &str) -> Result<bool> {
    match text_header(request, directive) {
        None | Some("COPY") => Ok(true),
        Some("REPLACE") => Ok(false),
        Some(_) => refuse!(InvalidArgument, "{directive} must be COPY or REPLACE."),
    }
}

/// Whether deleting a version deletes the file. That ends all its versions, so there must be no other.
fn version_is_whole_file(ids: &[String], version: &str) -> Result<bool> {
    let exists = ids.iter().any(|id| id == version);
    if exists && ids.len() > 1 {
        refuse!(NotImplemented, "One of several versions cannot be deleted.");
    }
    Ok(exists)
}

/// Whether a directory is as this user's next put would create it.
fn is_plain_dir(dir: &Attr, parent: &Attr, uid: u32) -> bool {
    let policy = |attr: &Attr| {
        (attr.replicas, attr.min_replicas, attr.erasure, attr.tier, attr.versions, attr.has_default_acl)
    };
    let has_default_access = dir.mode & 0o777 == DIR_MODE && dir.uid == uid;
    dir.kind() == Kind::Dir && has_default_access && policy(dir) == policy(parent)
}

impl Store<'_> {
    /// A draft in the deepest directory of the key that exists. The others are created only when the upload
    /// is complete.
    pub async fn create_draft(&self, bucket: &str, key: &str) -> Result<Draft> {
        self.bucket(bucket).await?;
        let path = key::path(bucket, key)?;

        let mut dir = files::parent(path.as_bytes());
        while dir != b"/" {
            match async { Draft::new(self.fs.inode(files::join(dir, b"")).await?).await }.await {
                Err(error) if matches!(error.code, ErrorCode::ErrorNotFound | ErrorCode::ErrorStale) => {
                    dir = files::parent(dir);
                }
                draft => return Ok(draft?),
            }
        }
        refuse!(NoSuchBucket)
    }

    /// Checks If-Match. The lock makes the check and the change atomic among conditional requests, also
    /// through other gateways.
    async fn lock_matching(&self, bucket: &str, key: &str, etags: &str) -> Result<Option<FileLock>> {
        let inode = self.object(bucket, key, None).await?.inode;
        let lock = match inode.try_lock(false).await {
            Err(error) if error.code == ErrorCode::ErrorIsDir => None,
            Err(error) if error.code == ErrorCode::ErrorWouldBlock => {
                let message = "The object is locked, or another conditional request is changing it.";
                return Err(custom(StatusCode::CONFLICT, "ConditionalRequestConflict", message).into());
            }
            lock => found(lock)?,
        };

        let current = self.object(bucket, key, None).await?;
        let was_replaced = current.inode.attr().ino != inode.attr().ino;
        if was_replaced || !lists_etag(etags, &current.etag()) {
            if let Some(lock) = lock {
                lock.unlock().await?;
            }
            refuse!(PreconditionFailed);
        }
        Ok(lock)
    }

    /// Gives a complete draft its key, if the request's conditions hold.
    pub async fn commit(
        &self,
        (bucket, key): (&str, &str),
        draft: &Draft,
        mut record: Record,
        content: Content,
        request: &HeaderMap,
    ) -> Result<Object> {
        let path = key::path(bucket, key)?;
        let if_none_match = text_header(request, header::IF_NONE_MATCH);
        if key.ends_with('/') && draft.size > 0 {
            refuse!(InvalidArgument, "A key that ends with '/' is a directory, and cannot have content.");
        }
        attach_record(draft, &mut record, content).await?;

        let _lock = match text_header(request, header::IF_MATCH) {
            Some(etags) => self.lock_matching(bucket, key, etags).await?,
            None => None,
        };
        if let Some(etags) = if_none_match
            && self.find(bucket, key).await?.is_some_and(|old| lists_etag(etags, &old.etag()))
        {
            refuse!(PreconditionFailed);
        }

        let dir = deepest_dir(&path);
        for _ in 0..ATTEMPTS {
            self.bucket(bucket).await?;
            let attempt = async {
                for created in files::make_dirs(self.fs, dir).await? {
                    mark_implicit(&created).await?;
                }
                if key.ends_with('/') {
                    let inode = self.fs.inode(&path).await?;
                    return record.store(&inode).await.map(|()| inode);
                }
                draft.file.publish(&path, if_none_match != Some("*")).await?;
                draft.file.inode().await
            };

            match attempt.await {
                Ok(inode) => return Ok(Object { inode, record }),
                Err(error) if matches!(error.code, ErrorCode::ErrorNotFound | ErrorCode::ErrorStale) => {}
                Err(error) if error.code == ErrorCode::ErrorExists && if_none_match.is_some() => {
                    refuse!(PreconditionFailed)
                }
                Err(error) => {
                    self.prune(dir).await;
                    return Err(error.into());
                }
            }
        }

        refuse!(SlowDown, "The object's directory is being removed too often.")
    }

    pub async fn put_object(
        &self,
        request: S3Request<dto::PutObjectInput>,
    ) -> Result<S3Response<dto::PutObjectOutput>> {
        let S3Request { input, headers, trailing_headers, .. } = request;
        let record = Record::from_request(&headers)?;
        let mut draft = self.create_draft(&input.bucket, &input.key).await?;

        let content = payload::receive(&mut draft, input.body, &headers, trailing_headers.as_ref()).await?;
        let object = self.commit((&input.bucket, &input.key), &draft, record, content, &headers).await?;

        let output = dto::PutObjectOutput {
            e_tag: Some(object.etag()),
            version_id: object.version_id().await?,
            ..Default::default()
        };
        Ok(S3Response::with_headers(output, payload::confirmation(object.record.content.as_ref())))
    }

    pub async fn copy_source(
        &self,
        source: &dto::CopySource,
        request: &HeaderMap,
    ) -> Result<(Object, Option<File>)> {
        let dto::CopySource::Bucket { bucket, key, version_id } = source else {
            refuse!(NotImplemented, "Access points are not supported.")
        };
        let (object, file) = self.open(bucket, key, version_id.as_deref()).await?;
        if !object.validators().is_wanted(request, "x-amz-copy-source-")? {
            refuse!(PreconditionFailed);
        }
        Ok((object, file))
    }

    pub async fn copy_object(
        &self,
        S3Request { input, headers, .. }: S3Request<dto::CopyObjectInput>,
    ) -> Result<S3Response<dto::CopyObjectOutput>> {
        let (source, file) = self.copy_source(&input.copy_source, &headers).await?;
        let mut record = Record::from_request(&headers)?;

        if takes_from_source(&headers, "x-amz-metadata-directive")? {
            let is_onto_itself = match &input.copy_source {
                dto::CopySource::Bucket { bucket, key, version_id: None } => {
                    **bucket == input.bucket && **key == input.key
                }
                _ => false,
            };
            if is_onto_itself {
                refuse!(InvalidRequest, "A copy of an object to itself must replace its metadata.");
            }
            record.headers.clone_from(&source.record.headers);
        }

        if takes_from_source(&headers, "x-amz-tagging-directive")? {
            record.tags.clone_from(&source.record.tags);
        }

        let mut draft = self.create_draft(&input.bucket, &input.key).await?;
        if let Some(file) = &file {
            draft.append_range(file, 0..source.size()).await?;
            Permissions::of(&source.inode).restrict(&draft.file.inode().await?).await?;
        }

        let content = Content {
            etag: source.etag().into_value(),
            upload: String::new(),
            ..source.record.content.unwrap_or_default()
        };

        let copy = self.commit((&input.bucket, &input.key), &draft, record, content, &headers).await?;
        let result = dto::CopyObjectResult {
            e_tag: Some(copy.etag()),
            last_modified: Some(copy.modified()),
            ..Default::default()
        };

        Ok(S3Response::new(dto::CopyObjectOutput {
            copy_object_result: Some(result),
            version_id: copy.version_id().await?,
            ..Default::default()
        }))
    }

    /// Deleting a key or a version that does not exist succeeds.
    async fn delete(
        &self,
        bucket: &str,
        key: &str,
        version: Option<&str>,
        etags: Option<&str>,
    ) -> Result<()> {
        let Some(object) = self.find(bucket, key).await? else {
            // An empty directory from a mount is no object, but keeps its bucket from being deleted.
            let is_unconditional = version.is_none() && etags.is_none();
            if key.ends_with('/')
                && is_unconditional
                && let Ok(path) = key::path(bucket, key)
            {
                self.remove_if_plain(path.trim_end_matches('/').as_bytes()).await;
            }
            return Ok(());
        };

        if let Some(version) = version {
            let ids: Vec<_> = object.versions().await?.into_iter().map(|(id, _)| id).collect();
            if !version_is_whole_file(&ids, version)? {
                return Ok(());
            }
        }

        let _lock = match etags {
            Some(etags) => self.lock_matching(bucket, key, etags).await?,
            None => None,
        };
        let path = key::path(bucket, key)?;
        if object.inode.is_dir() {
            // It stops being an object, and stays for the keys below it.
            found(mark_implicit(&object.inode).await)?;
        } else {
            found(self.fs.remove(&path).await)?;
        }

        self.prune(deepest_dir(&path)).await;
        Ok(())
    }

    /// Removes the empty directories that S3 has created for their keys, but never the bucket. It stops
    /// silently at an error, because the key itself is gone already.
    async fn prune(&self, mut path: &[u8]) {
        while files::parent(path) != b"/" {
            if !self.is_implicit(path).await || !self.remove_if_plain(path).await {
                break;
            }
            path = files::parent(path);
        }
    }

    async fn is_implicit(&self, path: &[u8]) -> bool {
        let Ok(dir) = self.fs.inode(path).await else { return false };
        Record::load(&dir).await.is_ok_and(|record| record.implicit)
    }

    /// Removes an empty directory, unless it has settings that the next put would not restore. Returns
    /// whether it did.
    async fn remove_if_plain(&self, path: &[u8]) -> bool {
        let is_removable = self.is_plain_and_empty(path).await.unwrap_or(false);
        // With the slash, it removes no file that has taken the name.
        is_removable && self.fs.remove(files::join(path, b"")).await.is_ok()
    }

    async fn is_plain_and_empty(&self, path: &[u8]) -> FsResult<bool> {
        let dir = self.fs.inode(path).await?;
        let parent = self.fs.stat(files::parent(path)).await?;
        let is_plain = is_plain_dir(dir.attr(), &parent, self.fs.cred().uid);
        if !is_plain || !self.fs.list(path, None, 1).await?.entries.is_empty() {
            return Ok(false);
        }

        let Some(tree) = dir.query_tree(Topic::Usage).await?.usages.pop() else { return Ok(false) };
        Ok(tree.quota.is_none())
    }

    pub async fn delete_object(
        &self,
        S3Request { input, headers, .. }: S3Request<dto::DeleteObjectInput>,
    ) -> Result<S3Response<dto::DeleteObjectOutput>> {
        let etags = text_header(&headers, header::IF_MATCH);
        self.delete(&input.bucket, &input.key, input.version_id.as_deref(), etags).await?;
        Ok(S3Response::new(dto::DeleteObjectOutput { version_id: input.version_id, ..Default::default() }))
    }

    /// Each key succeeds or fails on its own, and the response lists both kinds under the status 200.
    pub async fn delete_objects(&self, input: dto::DeleteObjectsInput) -> Result<dto::DeleteObjectsOutput> {
        let bucket = &input.bucket;
        let dto::Delete { objects, quiet } = input.delete;
        self.bucket(bucket).await?;
        if !(1..=DELETE_KEYS_MAX).contains(&objects.len()) {
            refuse!(MalformedXML, "A request deletes 1 to {DELETE_KEYS_MAX} keys.");
        }
        if objects.iter().any(|object| object.size.is_some() || object.last_modified_time.is_some()) {
            refuse!(NotImplemented, "Conditions on the size or the time are not supported.");
        }

        let delete = |object: dto::ObjectIdentifier| async move {
            let etag = object.e_tag.as_ref().map(dto::ETag::value);
            let result = self.delete(bucket, &object.key, object.version_id.as_deref(), etag).await;
            (object, result)
        };
        let results: Vec<_> =
            futures::stream::iter(objects).map(delete).buffered(PARALLEL_DELETES).collect().await;

        let mut deleted = Vec::new();
        let mut errors = Vec::new();
        for (dto::ObjectIdentifier { key, version_id, .. }, result) in results {
            let key = Some(key);
            match result.map_err(S3Error::from) {
                Ok(()) => deleted.push(dto::DeletedObject { key, version_id, ..Default::default() }),
                Err(error) => errors.push(dto::Error {
                    key,
                    version_id,
                    code: Some(error.code().as_str().to_owned()),
                    message: error.message().map(str::to_owned),
                }),
            }
        }

        Ok(dto::DeleteObjectsOutput {
            deleted: (quiet != Some(true)).then_some(deleted),
            errors: Some(errors),
            ..Default::default()
        })
    }

    async fn replace_tags(
        &self,
        bucket: &str,
        key: &str,
        version: Option<&str>,
        tags: Vec<dto::Tag>,
    ) -> Result<()> {
        let Object { inode, mut record } = self.open(bucket, key, version).await?.0;
        record.set_tags(
            tags.into_iter().map(|tag| (tag.key.unwrap_or_default(), tag.value.unwrap_or_default())),
        )?;
        Ok(record.store(&inode).await?)
    }

    pub async fn put_object_tagging(
        &self,
        input: dto::PutObjectTaggingInput,
    ) -> Result<dto::PutObjectTaggingOutput> {
        self.replace_tags(&input.bucket, &input.key, input.version_id.as_deref(), input.tagging.tag_set)
            .await?;
        Ok(dto::PutObjectTaggingOutput { version_id: input.version_id })
    }

    pub async fn delete_object_tagging(
        &self,
        input: dto::DeleteObjectTaggingInput,
    ) -> Result<dto::DeleteObjectTaggingOutput> {
        self.replace_tags(&input.bucket, &input.key, input.version_id.as_deref(), Vec::new()).await?;
        Ok(dto::DeleteObjectTaggingOutput { version_id: input.version_id })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::headers;
    use crate::s3::errors::outcome;

    #[test]
    fn a_directory_with_settings_of_its_own_is_kept() {
        let plain = Attr { kind: Kind::Dir.into(), mode: DIR_MODE, uid: 7, replicas: 2, ..Attr::default() };
        assert!(is_plain_dir(&plain, &plain, 7));

        for dir in [
            Attr { kind: Kind::File.into(), ..plain },
            Attr { mode: 0o700, ..plain },
            Attr { uid: 8, ..plain },
            Attr { replicas: 3, ..plain },
            Attr { min_replicas: 2, ..plain },
            Attr { erasure: Some("4+2".parse().unwrap()), ..plain },
            Attr { tier: Some(Default::default()), ..plain },
            Attr { versions: 1, ..plain },
            Attr { has_default_acl: true, ..plain },
        ] {
            assert!(!is_plain_dir(&dir, &plain, 7), "{dir:?}");
        }
    }

    #[test]
    fn deleting_a_version_never_deletes_another() {
        let ids = ["2-a", "1-a"].map(String::from);
        assert!(version_is_whole_file(&ids[..1], "2-a").unwrap());
        assert!(!version_is_whole_file(&ids[..1], "2-b").unwrap());
        assert!(!version_is_whole_file(&ids, "3-a").unwrap());
        assert_eq!(outcome(version_is_whole_file(&ids, "2-a")), "NotImplemented");
    }

    #[test]
    fn a_copy_keeps_its_metadata_unless_told_otherwise() {
        let verdicts = ["", "d: COPY", "d: REPLACE", "d: replace"]
            .map(|text| takes_from_source(&headers(text), "d").ok());
        assert_eq!(verdicts, [Some(true), Some(true), Some(false), None]);
    }
}
