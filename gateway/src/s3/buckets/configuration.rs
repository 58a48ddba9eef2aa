//! A bucket's small settings: its tags, its default encryption and its ownership controls.

use crate::s3::Store;
use crate::s3::errors::{Error, Result, custom, refuse};
use hyper::StatusCode;
use s3s::dto;
use std::collections::HashSet;

const TAGS_MAX: usize = 50;

pub fn not_configured(code: &'static str) -> Error {
    custom(StatusCode::NOT_FOUND, code, "The bucket does not have this configuration.").into()
}

fn check_tags(tags: &[dto::Tag]) -> Result<()> {
    let length = |text: &Option<String>| text.as_deref().unwrap_or_default().chars().count();
    let all_fit = tags.iter().all(|tag| (1..=128).contains(&length(&tag.key)) && length(&tag.value) <= 256);
    let keys: HashSet<_> = tags.iter().map(|tag| &tag.key).collect();
    if !all_fit || keys.len() < tags.len() || tags.len() > TAGS_MAX {
        refuse!(
            InvalidTag,
            "A bucket has at most {TAGS_MAX} tags, with different keys of 1 to 128 characters and values of up \
             to 256."
        );
    }
    Ok(())
}

/// The tags in the document of `CreateBucket`.
pub fn initial_tags(document: Option<&dto::CreateBucketConfiguration>) -> Result<Option<dto::Tagging>> {
    let tag_set = document.and_then(|document| document.tags.clone()).unwrap_or_default();
    check_tags(&tag_set)?;
    Ok(if tag_set.is_empty() { None } else { Some(dto::Tagging { tag_set }) })
}

impl Store<'_> {
    pub async fn get_bucket_tagging(
        &self,
        input: dto::GetBucketTaggingInput,
    ) -> Result<dto::GetBucketTaggingOutput> {
        let tagging = self.setting::<dto::Tagging>(&input.bucket).await?;
        Ok(dto::GetBucketTaggingOutput {
            tag_set: tagging.ok_or_else(|| not_configured("NoSuchTagSet"))?.tag_set,
        })
    }

    pub async fn put_bucket_tagging(
        &self,
        input: dto::PutBucketTaggingInput,
    ) -> Result<dto::PutBucketTaggingOutput> {
        check_tags(&input.tagging.tag_set)?;
        self.configure(&input.bucket, Some(&input.tagging)).await?;
        Ok(dto::PutBucketTaggingOutput {})
    }

    pub async fn delete_bucket_tagging(
        &self,
        input: dto::DeleteBucketTaggingInput,
    ) -> Result<dto::DeleteBucketTaggingOutput> {
        self.configure::<dto::Tagging>(&input.bucket, None).await?;
        Ok(dto::DeleteBucketTaggingOutput {})
    }

    pub async fn get_bucket_encryption(
        &self,
        input: dto::GetBucketEncryptionInput,
    ) -> Result<dto::GetBucketEncryptionOutput> {
        let stored = self.setting(&input.bucket).await?;
        let stored =
            stored.ok_or_else(|| not_configured("ServerSideEncryptionConfigurationNotFoundError"))?;
        Ok(dto::GetBucketEncryptionOutput { server_side_encryption_configuration: Some(stored) })
    }

    pub async fn put_bucket_encryption(
        &self,
        input: dto::PutBucketEncryptionInput,
    ) -> Result<dto::PutBucketEncryptionOutput> {
        let configuration = &input.server_side_encryption_configuration;
        let [dto::ServerSideEncryptionRule { apply_server_side_encryption_by_default: Some(default), .. }] =
            &configuration.rules[..]
        else {
            refuse!(MalformedXML, "The configuration has one rule, with a default.")
        };

        if configuration.rules.iter().any(|rule| rule.blocked_encryption_types.is_some()) {
            refuse!(NotImplemented, "BlockedEncryptionTypes is not supported.");
        }

        self.require_encryption(default.sse_algorithm.as_str())?;
        if default.kms_master_key_id.is_some() {
            refuse!(InvalidArgument, "AES256 takes no key id.");
        }
        self.configure(&input.bucket, Some(configuration)).await?;
        Ok(dto::PutBucketEncryptionOutput {})
    }

    pub async fn delete_bucket_encryption(
        &self,
        input: dto::DeleteBucketEncryptionInput,
    ) -> Result<dto::DeleteBucketEncryptionOutput> {
        self.configure::<dto::ServerSideEncryptionConfiguration>(&input.bucket, None).await?;
        Ok(dto::DeleteBucketEncryptionOutput {})
    }

    pub async fn get_bucket_ownership_controls(
        &self,
        input: dto::GetBucketOwnershipControlsInput,
    ) -> Result<dto::GetBucketOwnershipControlsOutput> {
        let stored = self
            .setting(&input.bucket)
            .await?
            .ok_or_else(|| not_configured("OwnershipControlsNotFoundError"))?;
        Ok(dto::GetBucketOwnershipControlsOutput { ownership_controls: Some(stored) })
    }

    pub async fn put_bucket_ownership_controls(
        &self,
        input: dto::PutBucketOwnershipControlsInput,
    ) -> Result<dto::PutBucketOwnershipControlsOutput> {
        let is_writer = |rule: &dto::OwnershipControlsRule| {
            rule.object_ownership.as_str() == dto::ObjectOwnership::OBJECT_WRITER
        };
        if !input.ownership_controls.rules.iter().all(is_writer) {
            refuse!(NotImplemented, "A file belongs to its writer, so the only ownership is ObjectWriter.");
        }
        self.configure(&input.bucket, Some(&input.ownership_controls)).await?;
        Ok(dto::PutBucketOwnershipControlsOutput {})
    }

    pub async fn delete_bucket_ownership_controls(
        &self,
        input: dto::DeleteBucketOwnershipControlsInput,
    ) -> Result<dto::DeleteBucketOwnershipControlsOutput> {
        self.configure::<dto::OwnershipControls>(&input.bucket, None).await?;
        Ok(dto::DeleteBucketOwnershipControlsOutput {})
    }

    /// No bucket has one: permissions are ACLs.
    pub async fn get_bucket_policy(
        &self,
        input: dto::GetBucketPolicyInput,
    ) -> Result<dto::GetBucketPolicyOutput> {
        self.own_bucket(&input.bucket).await?;
        Err(not_configured("NoSuchBucketPolicy"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::s3::errors::outcome;

    #[test]
    fn a_buckets_tags_are_limited() {
        let tag = |key: usize| dto::Tag { key: Some(key.to_string()), value: None };
        assert_eq!(outcome(check_tags(&Vec::from_iter((0..TAGS_MAX).map(tag)))), "OK");
        for tags in [(0..=TAGS_MAX).map(tag).collect(), vec![tag(1), tag(1)], vec![dto::Tag::default()]] {
            assert_eq!(outcome(check_tags(&tags)), "InvalidTag");
        }
    }
}
