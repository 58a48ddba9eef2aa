//! The supported calls. The library answers every other with NotImplemented.

use super::Store;
use super::request::keep_alive;
use crate::Gateway;
use crate::tenants::Tenant;
use s3s::{S3, S3Request, S3Response, S3Result, dto};
use std::sync::Arc;

#[derive(Clone)]
pub struct Service {
    pub gateway: Arc<Gateway>,
    pub tenant: Arc<Tenant>,
    /// The request is not signed.
    pub is_anonymous: bool,
}

impl Service {
    pub(super) async fn store(&self) -> S3Result<Store<'_>> {
        let store = Store::new(&self.gateway, &self.tenant).await?;
        Ok(Store { is_anonymous: self.is_anonymous, ..store })
    }
}

/// Passes each call to the method of [`Store`] with its name.
macro_rules! calls {
    (
        messages { $($plain:ident: $input:ident => $output:ident,)* }
        with_headers { $($full:ident: $request:ident => $response:ident,)* }
        slow { $($slow:ident: $order:ident => $result:ident,)* }
    ) => {
        #[async_trait::async_trait]
        impl S3 for Service {
            $(async fn $plain(&self, call: S3Request<dto::$input>) -> S3Result<S3Response<dto::$output>> {
                Ok(S3Response::new(self.store().await?.$plain(call.input).await?))
            })*

            $(async fn $full(&self, call: S3Request<dto::$request>) -> S3Result<S3Response<dto::$response>> {
                Ok(self.store().await?.$full(call).await?)
            })*

            $(async fn $slow(&self, call: S3Request<dto::$order>) -> S3Result<S3Response<dto::$result>> {
                let service = self.clone();
                keep_alive::run(|promise| async move { service.store().await?.$slow(call, promise).await }).await
            })*
        }
    };
}

calls! {
    messages {
        list_buckets: ListBucketsInput => ListBucketsOutput,
        delete_bucket: DeleteBucketInput => DeleteBucketOutput,
        head_bucket: HeadBucketInput => HeadBucketOutput,
        get_bucket_location: GetBucketLocationInput => GetBucketLocationOutput,
        get_bucket_versioning: GetBucketVersioningInput => GetBucketVersioningOutput,
        put_bucket_versioning: PutBucketVersioningInput => PutBucketVersioningOutput,
        get_bucket_acl: GetBucketAclInput => GetBucketAclOutput,
        get_bucket_policy: GetBucketPolicyInput => GetBucketPolicyOutput,
        get_bucket_policy_status: GetBucketPolicyStatusInput => GetBucketPolicyStatusOutput,
        get_public_access_block: GetPublicAccessBlockInput => GetPublicAccessBlockOutput,
        put_public_access_block: PutPublicAccessBlockInput => PutPublicAccessBlockOutput,
        delete_public_access_block: DeletePublicAccessBlockInput => DeletePublicAccessBlockOutput,
        get_bucket_ownership_controls: GetBucketOwnershipControlsInput => GetBucketOwnershipControlsOutput,
        put_bucket_ownership_controls: PutBucketOwnershipControlsInput => PutBucketOwnershipControlsOutput,
        delete_bucket_ownership_controls:
            DeleteBucketOwnershipControlsInput => DeleteBucketOwnershipControlsOutput,
        get_bucket_cors: GetBucketCorsInput => GetBucketCorsOutput,
        put_bucket_cors: PutBucketCorsInput => PutBucketCorsOutput,
        delete_bucket_cors: DeleteBucketCorsInput => DeleteBucketCorsOutput,
        get_bucket_encryption: GetBucketEncryptionInput => GetBucketEncryptionOutput,
        put_bucket_encryption: PutBucketEncryptionInput => PutBucketEncryptionOutput,
        delete_bucket_encryption: DeleteBucketEncryptionInput => DeleteBucketEncryptionOutput,
        get_bucket_lifecycle_configuration:
            GetBucketLifecycleConfigurationInput => GetBucketLifecycleConfigurationOutput,
        put_bucket_lifecycle_configuration:
            PutBucketLifecycleConfigurationInput => PutBucketLifecycleConfigurationOutput,
        delete_bucket_lifecycle: DeleteBucketLifecycleInput => DeleteBucketLifecycleOutput,
        get_bucket_tagging: GetBucketTaggingInput => GetBucketTaggingOutput,
        put_bucket_tagging: PutBucketTaggingInput => PutBucketTaggingOutput,
        delete_bucket_tagging: DeleteBucketTaggingInput => DeleteBucketTaggingOutput,
        get_object_lock_configuration: GetObjectLockConfigurationInput => GetObjectLockConfigurationOutput,
        put_object_lock_configuration: PutObjectLockConfigurationInput => PutObjectLockConfigurationOutput,
        list_objects: ListObjectsInput => ListObjectsOutput,
        list_objects_v2: ListObjectsV2Input => ListObjectsV2Output,
        list_object_versions: ListObjectVersionsInput => ListObjectVersionsOutput,
        get_object_acl: GetObjectAclInput => GetObjectAclOutput,
        get_object_attributes: GetObjectAttributesInput => GetObjectAttributesOutput,
        get_object_legal_hold: GetObjectLegalHoldInput => GetObjectLegalHoldOutput,
        put_object_legal_hold: PutObjectLegalHoldInput => PutObjectLegalHoldOutput,
        get_object_retention: GetObjectRetentionInput => GetObjectRetentionOutput,
        put_object_retention: PutObjectRetentionInput => PutObjectRetentionOutput,
        get_object_tagging: GetObjectTaggingInput => GetObjectTaggingOutput,
        put_object_tagging: PutObjectTaggingInput => PutObjectTaggingOutput,
        delete_object_tagging: DeleteObjectTaggingInput => DeleteObjectTaggingOutput,
        abort_multipart_upload: AbortMultipartUploadInput => AbortMultipartUploadOutput,
        list_parts: ListPartsInput => ListPartsOutput,
        list_multipart_uploads: ListMultipartUploadsInput => ListMultipartUploadsOutput,
    }
    with_headers {
        create_bucket: CreateBucketInput => CreateBucketOutput,
        put_bucket_acl: PutBucketAclInput => PutBucketAclOutput,
        get_object: GetObjectInput => GetObjectOutput,
        head_object: HeadObjectInput => HeadObjectOutput,
        put_object: PutObjectInput => PutObjectOutput,
        delete_object: DeleteObjectInput => DeleteObjectOutput,
        put_object_acl: PutObjectAclInput => PutObjectAclOutput,
        create_multipart_upload: CreateMultipartUploadInput => CreateMultipartUploadOutput,
        upload_part: UploadPartInput => UploadPartOutput,
    }
    slow {
        copy_object: CopyObjectInput => CopyObjectOutput,
        delete_objects: DeleteObjectsInput => DeleteObjectsOutput,
        upload_part_copy: UploadPartCopyInput => UploadPartCopyOutput,
        complete_multipart_upload: CompleteMultipartUploadInput => CompleteMultipartUploadOutput,
    }
}
