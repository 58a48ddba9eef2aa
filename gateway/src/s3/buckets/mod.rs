//! Buckets: the directories in the identity's root.

mod configuration;
pub mod cors;
mod removal;

use super::acl::AclRequest;
use super::errors::{Error, Result, refuse};
use super::{Store, time};
use crate::files::found;
use crate::http::xml_text::legal;
use crate::sorted_dirs::{children, without_slash};
use dfs_client::{ErrorCode, Inode};
use s3s::{S3Request, S3Response, dto};

const PAGE_MAX: i32 = 10_000;

/// Amazon's rules for a new bucket. The library does not check for a hyphen beside a dot.
fn is_valid_new_name(name: &str) -> bool {
    s3s::path::check_bucket_name(name) && !name.contains(".-") && !name.contains("-.")
}

/// The directories among listed names. Buckets sort without their slash, so `a` comes before `a-b`.
fn select_buckets(listed: &[Box<[u8]>], prefix: &str, after: &str) -> Vec<Box<[u8]>> {
    let is_wanted = |name: &[u8]| {
        let bucket = name.strip_suffix(b"/").and_then(|name| str::from_utf8(name).ok());
        bucket.is_some_and(|bucket| bucket.starts_with(prefix) && bucket > after)
    };

    let mut names: Vec<_> = listed.iter().filter(|name| is_wanted(name)).cloned().collect();
    names.sort_by(|a, b| without_slash(a).cmp(without_slash(b)));
    names
}

impl Store<'_> {
    pub async fn list_buckets(&self, input: dto::ListBucketsInput) -> Result<dto::ListBucketsOutput> {
        let root = self.fs.inode("/").await?;
        let limit @ 1..=PAGE_MAX = input.max_buckets.unwrap_or(PAGE_MAX) else {
            refuse!(InvalidArgument, "max-buckets must be between 1 and {PAGE_MAX}.");
        };
        let prefix = input.prefix.as_deref().unwrap_or_default();
        let token = input.continuation_token.unwrap_or_default();
        let after = percent_encoding::percent_decode_str(&token).decode_utf8_lossy();

        let mut names = select_buckets(&self.tenant.dirs.names(&root).await?, prefix, &after);
        let is_truncated = names.len() > limit as usize;
        names.truncate(limit as usize);
        let continuation_token = if is_truncated {
            names.last().map(|name| crate::http::encode(without_slash(name)))
        } else {
            None
        };
        let bucket = |(name, dir): (_, Inode)| dto::Bucket {
            name: String::from_utf8(name).ok().as_deref().map(legal),
            creation_date: Some(time(dir.attr().btime)),
            ..Default::default()
        };

        let buckets = Some(children(&root, names).await?.into_iter().map(bucket).collect());
        Ok(dto::ListBucketsOutput {
            buckets,
            continuation_token,
            owner: Some(self.owner()),
            prefix: input.prefix.as_deref().map(legal),
        })
    }

    /// As in Amazon's first region, creating one's own bucket again succeeds. Some clients do that before
    /// each upload.
    pub async fn create_bucket(
        &self,
        S3Request { input, headers, .. }: S3Request<dto::CreateBucketInput>,
    ) -> Result<S3Response<dto::CreateBucketOutput>> {
        let name = &input.bucket;
        let acl = self.bucket_acl(&headers).await?;
        let tagging = configuration::initial_tags(input.create_bucket_configuration.as_ref())?;
        let wants_lock = input.object_lock_enabled_for_bucket == Some(true);
        if wants_lock {
            self.require_lock_grant()?;
        }

        let root = self.fs.inode("/").await?;
        let is_new = found(root.child(name.as_bytes()).await)?.is_none()
            && self.make_bucket(&root, name, &acl).await?;
        if !is_new {
            self.check_existing(&root.child(name.as_bytes()).await?, &acl, wants_lock).await?;
        }
        if let Some(tagging) = tagging {
            if !is_new && self.setting(name).await?.as_ref() != Some(&tagging) {
                refuse!(BucketAlreadyOwnedByYou, "The bucket exists with other tags.");
            }
            self.configure(name, Some(&tagging)).await?;
        }
        if wants_lock {
            self.enable_object_lock(name).await?;
        }
        Ok(S3Response::new(dto::CreateBucketOutput {
            bucket_arn: None,
            location: Some(crate::http::encode(format!("/{name}"))),
        }))
    }

    /// False: another request has just created it.
    async fn make_bucket(&self, root: &Inode, name: &str, acl: &AclRequest) -> Result<bool> {
        if !is_valid_new_name(name) {
            refuse!(
                InvalidBucketName,
                "A new bucket's name has 3 to 63 lowercase letters, digits, dots and hyphens."
            );
        }

        match self.make_bucket_dir(root, name, acl).await {
            Err(Error::FileSystem(error)) if error.code == ErrorCode::ErrorExists => Ok(false),
            made => made.map(|()| true),
        }
    }

    /// The request must not seem to have had an effect that it has not. An empty bucket still gets Object
    /// Lock, because a first request may have been interrupted.
    async fn check_existing(&self, dir: &Inode, acl: &AclRequest, wants_lock: bool) -> Result<()> {
        let has_other_acl = acl.is_explicit() && !self.has_acl(dir, acl).await?;
        if !dir.is_dir() || (has_other_acl && acl.is_deliberate()) || dir.check_writable().await.is_err() {
            refuse!(BucketAlreadyExists);
        }
        // Clients that create their bucket before each upload take this code for success.
        if has_other_acl {
            refuse!(BucketAlreadyOwnedByYou, "The bucket exists, and is not private.");
        }
        if wants_lock && !dir.is_pinned() && !self.tenant.dirs.names(dir).await?.is_empty() {
            refuse!(BucketAlreadyOwnedByYou, "The bucket exists without Object Lock.");
        }
        Ok(())
    }

    pub async fn head_bucket(&self, input: dto::HeadBucketInput) -> Result<dto::HeadBucketOutput> {
        self.bucket_dir(&input.bucket).await?;
        // Clients use this call to test their permission to list.
        self.fs.list(format!("/{}", input.bucket), None, 1).await?;
        Ok(dto::HeadBucketOutput::default())
    }

    pub async fn get_bucket_location(
        &self,
        input: dto::GetBucketLocationInput,
    ) -> Result<dto::GetBucketLocationOutput> {
        self.bucket_dir(&input.bucket).await.map(|_| dto::GetBucketLocationOutput::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_bucket_has_a_host_name() {
        assert!(is_valid_new_name("a-b.c1"));
        for name in ["ab", "Abc", "a_b", "a.-b", "a-.b", "192.0.2.1", &"a".repeat(64)] {
            assert!(!is_valid_new_name(name), "{name}");
        }
    }

    #[test]
    fn buckets_are_directories_in_the_order_of_their_names() {
        let listed = [&b"a-b/"[..], b"a/", b"a_file", b"b/", b"\xff/"].map(Box::from);
        assert_eq!(select_buckets(&listed, "", "").concat(), b"a/a-b/b/");
        assert_eq!(select_buckets(&listed, "a", "a").concat(), b"a-b/");
    }
}
