//! The supported calls. The library answers every other with NotImplemented.

use super::Store;
use super::errors::Error;
use crate::tenants::Tenant;
use s3s::{S3, S3Request, S3Response, S3Result, dto};
use std::sync::Arc;

pub struct Service {
    pub tenant: Arc<Tenant>,
    pub upload_expiry_s: u64,
}

impl Service {
    async fn store(&self) -> S3Result<Store<'_>> {
        Ok(Store {
            fs: self.tenant.fs().await.map_err(Error::from)?,
            tenant: &self.tenant,
            upload_expiry_s: self.upload_expiry_s,
        })
    }
}

/// Passes each call to the method of [`Store`] with its name.
macro_rules! calls {
    (
        messages { $($plain:ident: $input:ident => $output:ident,)* }
        with_headers { $($full:ident: $request:ident => $response:ident,)* }
    ) => {
        #[async_trait::async_trait]
        impl S3 for Service {
            $(async fn $plain(&self, call: S3Request<dto::$input>) -> S3Result<S3Response<dto::$output>> {
                Ok(S3Response::new(self.store().await?.$plain(call.input).await?))
            })*

            $(async fn $full(&self, call: S3Request<dto::$request>) -> S3Result<S3Response<dto::$response>> {
                Ok(self.store().await?.$full(call).await?)
            })*
        }
    };
}

calls! {
    messages {
        list_buckets: ListBucketsInput => ListBucketsOutput,
        create_bucket: CreateBucketInput => CreateBucketOutput,
        delete_bucket: DeleteBucketInput => DeleteBucketOutput,
        head_bucket: HeadBucketInput => HeadBucketOutput,
        get_bucket_location: GetBucketLocationInput => GetBucketLocationOutput,
        get_bucket_versioning: GetBucketVersioningInput => GetBucketVersioningOutput,
        list_objects: ListObjectsInput => ListObjectsOutput,
        list_objects_v2: ListObjectsV2Input => ListObjectsV2Output,
        list_object_versions: ListObjectVersionsInput => ListObjectVersionsOutput,
        delete_objects: DeleteObjectsInput => DeleteObjectsOutput,
        get_object_tagging: GetObjectTaggingInput => GetObjectTaggingOutput,
        put_object_tagging: PutObjectTaggingInput => PutObjectTaggingOutput,
        delete_object_tagging: DeleteObjectTaggingInput => DeleteObjectTaggingOutput,
        abort_multipart_upload: AbortMultipartUploadInput => AbortMultipartUploadOutput,
        list_parts: ListPartsInput => ListPartsOutput,
        list_multipart_uploads: ListMultipartUploadsInput => ListMultipartUploadsOutput,
    }
    with_headers {
        get_object: GetObjectInput => GetObjectOutput,
        head_object: HeadObjectInput => HeadObjectOutput,
        put_object: PutObjectInput => PutObjectOutput,
        copy_object: CopyObjectInput => CopyObjectOutput,
        delete_object: DeleteObjectInput => DeleteObjectOutput,
        create_multipart_upload: CreateMultipartUploadInput => CreateMultipartUploadOutput,
        upload_part: UploadPartInput => UploadPartOutput,
        upload_part_copy: UploadPartCopyInput => UploadPartCopyOutput,
        complete_multipart_upload: CompleteMultipartUploadInput => CompleteMultipartUploadOutput,
    }
}
