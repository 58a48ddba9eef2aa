//! Public access: unsigned requests, and a bucket's settings against public ACLs.
//!
//! An unsigned request acts as nobody, whom the usual mode 0644 would let read. So the gateway also requires an
//! ACL entry for nobody, which only a deliberate grant makes.

use super::grants::Grants;
use super::posix::Access;
use crate::http::Parameters;
use crate::s3::Store;
use crate::s3::bucket::Bucket;
use crate::s3::errors::{Result, custom, refuse};
use dfs_client::Inode;
use dfs_proto::tree::SNAPSHOTS_DIR;
use hyper::StatusCode;
use s3s::dto::{self, PublicAccessBlockConfiguration as Block};

pub(super) fn ignores_public_acls(block: Option<&Block>) -> bool {
    block.is_some_and(|block| block.ignore_public_acls == Some(true))
}

/// Refuses or removes the public grants of a new ACL, as the bucket's settings say.
pub fn screen(bucket: &Bucket, grants: &mut Grants) -> Result<()> {
    if !grants.is_public() {
        return Ok(());
    }

    let block: Option<Block> = bucket.settings.get();
    if block.as_ref().is_some_and(|block| block.block_public_acls == Some(true)) {
        refuse!(AccessDenied, "The bucket blocks public ACLs.");
    }
    if ignores_public_acls(block.as_ref()) {
        grants.remove_public();
    }
    Ok(())
}

async fn is_public(bucket: &Bucket, inode: &Inode) -> Result<bool> {
    // A grant in a snapshot could not be withdrawn.
    let is_live = dfs_client::InodeNo(inode.attr().ino).is_live();
    Ok(is_live
        && !ignores_public_acls(bucket.settings.get().as_ref())
        && Access::load(inode).await?.lets_anonymous_read())
}

impl Store<'_> {
    /// [`Store::check_public`] decides about an object.
    pub async fn admit_anonymous(&self, call: &str, bucket: &str, query: &Parameters) -> Result<()> {
        let is_admitted = match call {
            // Anyone could otherwise have an object served as a web page.
            "GetObject" | "HeadObject" => !query.0.iter().any(|(name, _)| name.starts_with("response-")),
            "HeadBucket" | "ListObjects" | "ListObjectsV2" => {
                let enters_snapshots =
                    query.text("prefix").split('/').any(|name| name.as_bytes() == SNAPSHOTS_DIR);
                !enters_snapshots && self.is_listable_by_all(&self.bucket(bucket).await?).await?
            }
            _ => false,
        };
        if !is_admitted {
            refuse!(AccessDenied, "The request is not signed.");
        }
        Ok(())
    }

    pub async fn is_listable_by_all(&self, bucket: &Bucket) -> Result<bool> {
        is_public(bucket, &bucket.dir).await
    }

    /// Another user's object is public only in a bucket that its owner has made public.
    pub async fn check_public(&self, bucket: &Bucket, object: &Inode) -> Result<()> {
        let has_consent = object.attr().uid == bucket.owner() || self.is_listable_by_all(bucket).await?;
        if !has_consent || !is_public(bucket, object).await? {
            refuse!(AccessDenied, "The request is not signed.");
        }
        Ok(())
    }

    pub async fn get_public_access_block(
        &self,
        input: dto::GetPublicAccessBlockInput,
    ) -> Result<dto::GetPublicAccessBlockOutput> {
        let Some(block) = self.setting(&input.bucket).await? else {
            let code = "NoSuchPublicAccessBlockConfiguration";
            return Err(
                custom(StatusCode::NOT_FOUND, code, "The bucket does not block public access.").into()
            );
        };
        Ok(dto::GetPublicAccessBlockOutput { public_access_block_configuration: Some(block) })
    }

    /// The masters would go on obeying a public grant, so to ignore it is to remove it.
    pub async fn put_public_access_block(
        &self,
        input: dto::PutPublicAccessBlockInput,
    ) -> Result<dto::PutPublicAccessBlockOutput> {
        let block = Some(&input.public_access_block_configuration);
        let bucket = self.own_bucket(&input.bucket).await?;

        let access = Access::load(&bucket.dir).await?;
        if ignores_public_acls(block) && (access.other != 0 || access.anonymous() != 0) {
            let mut grants = access.to_grants(bucket.dir.attr());
            grants.remove_public();
            self.set_bucket_grants(&bucket, &grants).await?;
            self.refresh_archive(&input.bucket).await?;
        }

        self.configure(&input.bucket, block).await?;
        Ok(dto::PutPublicAccessBlockOutput {})
    }

    pub async fn delete_public_access_block(
        &self,
        input: dto::DeletePublicAccessBlockInput,
    ) -> Result<dto::DeletePublicAccessBlockOutput> {
        self.configure::<Block>(&input.bucket, None).await?;
        Ok(dto::DeletePublicAccessBlockOutput {})
    }

    pub async fn get_bucket_policy_status(
        &self,
        input: dto::GetBucketPolicyStatusInput,
    ) -> Result<dto::GetBucketPolicyStatusOutput> {
        let dir = self.own_bucket(&input.bucket).await?.dir;
        let is_public = Some(Access::load(&dir).await?.to_grants(dir.attr()).is_public());
        Ok(dto::GetBucketPolicyStatusOutput { policy_status: Some(dto::PolicyStatus { is_public }) })
    }
}
