//! Deleting objects. Deleting a key or a version that does not exist succeeds.

use crate::http::xml_text::legal;
use crate::s3::Store;
use crate::s3::bucket::Bucket;
use crate::s3::conditions::Preconditions;
use crate::s3::errors::{Result, refuse};
use crate::s3::request::keep_alive::Promise;
use crate::s3::slot::{Attempts, Slot};
use crate::s3::versions::label::Label;
use futures::StreamExt;
use s3s::{S3Error, S3Request, S3Response, dto};

const DELETE_KEYS_MAX: usize = 1000;
const PARALLEL_DELETES: usize = 32;

/// What a delete has added or removed.
#[derive(Default)]
pub struct Deleted {
    /// The id of the delete marker, if it was one.
    marker: Option<String>,
}

impl Slot<'_> {
    /// `bypasses`: a retention in governance mode.
    pub async fn delete(
        &self,
        version: Option<&str>,
        conditions: &Preconditions,
        bypasses: bool,
    ) -> Result<Deleted> {
        if self.uses_file_versions(version) {
            // The requests for a file's versions change one record.
            let _turn = if version.is_some() { Some(self.wait_for_turn().await) } else { None };
            let mut attempts = Attempts::new();
            while attempts.outcome(self.delete_file(version, conditions).await).await?.is_none() {}
            return Ok(Deleted::default());
        }

        let _turn = self.wait_for_turn().await;
        let label = match version {
            Some(id) => self.delete_version(id, conditions, bypasses).await?,
            None => self.delete_latest(conditions).await?,
        };
        Ok(Deleted { marker: label.filter(|label| label.is_marker).map(Label::id) })
    }

    async fn delete_file(&self, version: Option<&str>, conditions: &Preconditions) -> Result<()> {
        let is_exact = version.is_some() || !conditions.is_empty();
        let Some(object) = self.current().await? else {
            // An empty directory from a mount is no object, but a listing shows it as a prefix.
            if self.is_dir() && !is_exact {
                self.remove_if_plain(self.deepest_dir()).await;
            }
            return Ok(());
        };

        if let Some(version) = version
            && !self.delete_file_version(&object, version, conditions).await?
        {
            return Ok(());
        }

        conditions.check(&object).await?;
        self.remove(&object, is_exact).await?;
        self.prune().await;
        Ok(())
    }
}

impl Store<'_> {
    async fn delete(
        &self,
        bucket: &Bucket,
        key: &str,
        version: Option<&str>,
        conditions: &Preconditions,
        bypasses: bool,
    ) -> Result<Deleted> {
        let Ok(slot) = self.slot(bucket, key) else { return Ok(Deleted::default()) };
        slot.delete(version.filter(|id| !id.is_empty()), conditions, bypasses).await
    }

    pub async fn delete_object(
        &self,
        S3Request { input, headers, .. }: S3Request<dto::DeleteObjectInput>,
    ) -> Result<S3Response<dto::DeleteObjectOutput>> {
        let bucket = self.bucket(&input.bucket).await?;
        let conditions = Preconditions {
            size: input.if_match_size,
            modified_at: input.if_match_last_modified_time,
            ..Preconditions::of_request(&headers)
        };
        let bypasses = input.bypass_governance_retention == Some(true);

        let deleted =
            self.delete(&bucket, &input.key, input.version_id.as_deref(), &conditions, bypasses).await?;
        Ok(S3Response::new(dto::DeleteObjectOutput {
            delete_marker: deleted.marker.is_some().then_some(true),
            version_id: input.version_id.or(deleted.marker),
            ..Default::default()
        }))
    }

    /// Each key succeeds or fails on its own, and the response lists both kinds under the status 200.
    pub async fn delete_objects(
        &self,
        S3Request { input, .. }: S3Request<dto::DeleteObjectsInput>,
        mut promise: Promise,
    ) -> Result<S3Response<dto::DeleteObjectsOutput>> {
        let bucket = &self.bucket(&input.bucket).await?;
        let dto::Delete { objects, quiet } = input.delete;
        if !(1..=DELETE_KEYS_MAX).contains(&objects.len()) {
            refuse!(MalformedXML, "A request deletes 1 to {DELETE_KEYS_MAX} keys.");
        }
        promise.give(hyper::HeaderMap::new());

        let bypasses = input.bypass_governance_retention == Some(true);
        let delete = |object: dto::ObjectIdentifier| async move {
            let conditions = Preconditions {
                if_match: object.e_tag.as_ref().map(|etag| etag.value().to_owned()),
                modified_at: object.last_modified_time.clone(),
                size: object.size,
                ..Preconditions::default()
            };
            let result =
                self.delete(bucket, &object.key, object.version_id.as_deref(), &conditions, bypasses).await;
            (object, result)
        };
        let results: Vec<_> =
            futures::stream::iter(objects).map(delete).buffered(PARALLEL_DELETES).collect().await;

        let mut deleted = Vec::new();
        let mut errors = Vec::new();
        for (dto::ObjectIdentifier { key, version_id, .. }, result) in results {
            let key = Some(legal(&key));
            let version_id = version_id.as_deref().map(legal);
            match result.map_err(S3Error::from) {
                Ok(Deleted { marker }) => deleted.push(dto::DeletedObject {
                    key,
                    version_id,
                    delete_marker: marker.is_some().then_some(true),
                    delete_marker_version_id: marker,
                }),
                Err(error) => errors.push(dto::Error {
                    key,
                    version_id,
                    code: Some(error.code().as_str().to_owned()),
                    message: error.message().map(str::to_owned),
                }),
            }
        }

        Ok(S3Response::new(dto::DeleteObjectsOutput {
            deleted: (quiet != Some(true)).then_some(deleted),
            errors: Some(errors),
            ..Default::default()
        }))
    }
}
