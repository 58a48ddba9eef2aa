//! Writing objects: put, copy, delete and tags.

use super::errors::{Error, Result, custom, refuse};
use super::record::{self, Content, Object, Record};
use super::{Store, key, payload, read};
use crate::files::{self, DIR_MODE, Draft, Permissions, found};
use crate::http::text_header;
use dfs_client::v1::tree_query::Topic;
use dfs_client::v1::{SetAttr, Timestamp};
use dfs_client::{ErrorCode, File, FileLock, FsResult};
use futures::StreamExt;
use hyper::{HeaderMap, StatusCode, header};
use s3s::{S3Request, S3Response, dto};

/// How often a put is repeated because a concurrent delete has removed an empty directory above it.
const ATTEMPTS: usize = 8;
const DELETE_KEYS_MAX: usize = 1000;
const PARALLEL_DELETES: usize = 32;

/// Stores a draft's record, which is bound to its size and modification time.
pub async fn seal(draft: &Draft, record: &mut Record, content: Content) -> FsResult<()> {
    let inode = draft.file.inode().await?;
    let attr = inode
        .set(SetAttr {
            mtime: Some(Timestamp::from_system(std::time::SystemTime::now())),
            ..SetAttr::default()
        })
        .await?;
    record.content = Some(Content { state: record::state(&attr), ..content });
    record.store(&inode).await
}

impl Store<'_> {
    /// A draft in the deepest directory of the key that exists. The others are created only when the upload
    /// is complete.
    pub async fn draft(&self, bucket: &str, key: &str) -> Result<Draft> {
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
                return Err(custom(
                    StatusCode::CONFLICT,
                    "ConditionalRequestConflict",
                    "The object is locked, or another conditional request is changing it.",
                ));
            }
            lock => found(lock)?,
        };

        let current = self.object(bucket, key, None).await?;
        if current.inode.attr().ino != inode.attr().ino || !read::matches(etags, &current) {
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
        let unless = text_header(request, header::IF_NONE_MATCH);
        if key.ends_with('/') && draft.size > 0 {
            refuse!(InvalidArgument, "A key that ends with '/' is a directory, and cannot have content.");
        }
        seal(draft, &mut record, content).await?;

        let _lock = match text_header(request, header::IF_MATCH) {
            Some(etags) => self.lock_matching(bucket, key, etags).await?,
            None => None,
        };
        if let Some(etags) = unless
            && self.find(bucket, key).await?.is_some_and(|old| read::matches(etags, &old))
        {
            refuse!(PreconditionFailed);
        }

        let dir = &path.as_bytes()[..path.rfind('/').unwrap_or(0)];
        for _ in 0..ATTEMPTS {
            self.bucket(bucket).await?;
            let attempt = async {
                for made in files::make_dirs(self.fs, dir).await? {
                    Record { implicit: true, ..Record::default() }.store(&made).await?;
                }
                if key.ends_with('/') {
                    let inode = self.fs.inode(&path).await?;
                    return record.store(&inode).await.map(|()| inode);
                }
                draft.file.publish(&path, unless != Some("*")).await?;
                draft.file.inode().await
            };

            match attempt.await {
                Ok(inode) => return Ok(Object { inode, record }),
                Err(error) if matches!(error.code, ErrorCode::ErrorNotFound | ErrorCode::ErrorStale) => {}
                Err(error) if error.code == ErrorCode::ErrorExists && unless.is_some() => {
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
        let mut draft = self.draft(&input.bucket, &input.key).await?;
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
        if !read::is_wanted(&object, request, "x-amz-copy-source-")? {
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
        let copies = |directive| match text_header(&headers, directive) {
            None | Some("COPY") => Result::Ok(true),
            Some("REPLACE") => Ok(false),
            Some(_) => Err(s3s::s3_error!(InvalidArgument, "{directive} must be COPY or REPLACE.").into()),
        };

        if copies("x-amz-metadata-directive")? {
            if matches!(&input.copy_source, dto::CopySource::Bucket { bucket, key, version_id: None } if **bucket == input.bucket && **key == input.key)
            {
                refuse!(InvalidRequest, "A copy of an object to itself must replace its metadata.");
            }
            record.headers.clone_from(&source.record.headers);
        }

        if copies("x-amz-tagging-directive")? {
            record.tags.clone_from(&source.record.tags);
        }

        let mut draft = self.draft(&input.bucket, &input.key).await?;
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

    async fn delete(
        &self,
        bucket: &str,
        key: &str,
        version: Option<&str>,
        etags: Option<&str>,
    ) -> Result<()> {
        let Some(object) = self.find(bucket, key).await? else {
            // An empty directory from a mount is no object, but keeps its bucket from being deleted.
            if key.ends_with('/')
                && version.or(etags).is_none()
                && let Ok(path) = key::path(bucket, key)
            {
                self.remove_if_plain(path.trim_end_matches('/').as_bytes()).await;
            }
            return Ok(());
        };

        if let Some(version) = version {
            match &object.versions().await?[..] {
                all if all.iter().all(|(id, _)| id != version) => return Ok(()),
                [_] => {}
                _ => refuse!(NotImplemented, "One of several versions cannot be deleted."),
            }
        }

        let _lock = match etags {
            Some(etags) => self.lock_matching(bucket, key, etags).await?,
            None => None,
        };
        let path = key::path(bucket, key)?;
        if object.inode.is_dir() {
            found(Record { implicit: true, ..Record::default() }.store(&object.inode).await)?;
        } else {
            found(self.fs.remove(&path).await)?;
        }

        self.prune(&path.as_bytes()[..path.rfind('/').unwrap_or(0)]).await;
        Ok(())
    }

    /// Removes the empty directories that S3 has created for their keys.
    async fn prune(&self, mut path: &[u8]) -> Option<()> {
        while files::parent(path) != b"/" {
            Record::load(&self.fs.inode(path).await.ok()?).await.ok()?.implicit.then_some(())?;
            self.remove_if_plain(path).await?;
            path = files::parent(path);
        }
        Some(())
    }

    /// Removes an empty directory, unless it has settings that the next put would not restore.
    async fn remove_if_plain(&self, path: &[u8]) -> Option<()> {
        let dir = self.fs.inode(path).await.ok()?;
        let parent = self.fs.stat(files::parent(path)).await.ok()?;
        let policy = |attr: &dfs_client::Attr| {
            (attr.replicas, attr.min_replicas, attr.erasure, attr.tier, attr.versions, attr.has_default_acl)
        };
        let is_plain = dir.is_dir()
            && dir.attr().mode & 0o777 == DIR_MODE
            && dir.attr().uid == self.fs.cred().uid
            && policy(dir.attr()) == policy(&parent);
        (is_plain && self.fs.list(path, None, 1).await.ok()?.entries.is_empty()).then_some(())?;

        let quota = dir.query_tree(Topic::Usage).await.ok()?.usages.pop()?.quota.unwrap_or_default();
        quota.bytes.or(quota.files).is_none().then_some(())?;
        // With the slash, it removes no file that has taken the name.
        self.fs.remove(files::join(path, b"")).await.ok()
    }

    pub async fn delete_object(
        &self,
        S3Request { input, headers, .. }: S3Request<dto::DeleteObjectInput>,
    ) -> Result<S3Response<dto::DeleteObjectOutput>> {
        self.delete(
            &input.bucket,
            &input.key,
            input.version_id.as_deref(),
            text_header(&headers, header::IF_MATCH),
        )
        .await?;
        Ok(S3Response::new(dto::DeleteObjectOutput { version_id: input.version_id, ..Default::default() }))
    }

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
            (
                self.delete(
                    bucket,
                    &object.key,
                    object.version_id.as_deref(),
                    object.e_tag.as_ref().map(dto::ETag::value),
                )
                .await,
                Some(object.key),
                object.version_id,
            )
        };

        let mut deleted = Vec::new();
        let mut errors = Vec::new();
        for (result, key, version_id) in
            futures::stream::iter(objects).map(delete).buffered(PARALLEL_DELETES).collect::<Vec<_>>().await
        {
            match result {
                Ok(()) => deleted.push(dto::DeletedObject { key, version_id, ..Default::default() }),
                Err(Error(error)) => errors.push(dto::Error {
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

    async fn tag(&self, bucket: &str, key: &str, version: Option<&str>, tags: Vec<dto::Tag>) -> Result<()> {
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
        self.tag(&input.bucket, &input.key, input.version_id.as_deref(), input.tagging.tag_set).await?;
        Ok(dto::PutObjectTaggingOutput { version_id: input.version_id })
    }

    pub async fn delete_object_tagging(
        &self,
        input: dto::DeleteObjectTaggingInput,
    ) -> Result<dto::DeleteObjectTaggingOutput> {
        self.tag(&input.bucket, &input.key, input.version_id.as_deref(), Vec::new()).await?;
        Ok(dto::DeleteObjectTaggingOutput { version_id: input.version_id })
    }
}
