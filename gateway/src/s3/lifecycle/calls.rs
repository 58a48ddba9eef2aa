//! The calls that store and read a bucket's rules.

use super::rules::{Rules, has_scope};
use crate::s3::Store;
use crate::s3::bucket::{Bucket, Settings};
use crate::s3::errors::{Result, custom, refuse};
use hyper::StatusCode;
use s3s::dto::{
    self, BucketLifecycleConfiguration as Configuration, TransitionDefaultMinimumObjectSize as Size,
};

/// The setting for a header that only concerns transitions. Terraform waits until it reads that back.
const MINIMUM_SIZE: &str = "transitionMinimumSize";

impl Store<'_> {
    pub async fn get_bucket_lifecycle_configuration(
        &self,
        input: dto::GetBucketLifecycleConfigurationInput,
    ) -> Result<dto::GetBucketLifecycleConfigurationOutput> {
        let settings = self.own_bucket(&input.bucket).await?.settings;
        let Some(Configuration { mut rules }) = settings.get() else {
            let code = "NoSuchLifecycleConfiguration";
            return Err(custom(StatusCode::NOT_FOUND, code, "The bucket has no rules.").into());
        };

        for rule in rules.iter_mut().filter(|rule| !has_scope(rule)) {
            rule.status = dto::ExpirationStatus::from_static(dto::ExpirationStatus::DISABLED);
        }

        let size = settings.text(MINIMUM_SIZE).unwrap_or(Size::ALL_STORAGE_CLASSES_128K);
        Ok(dto::GetBucketLifecycleConfigurationOutput {
            rules: Some(rules),
            transition_default_minimum_object_size: Some(size.to_owned().into()),
        })
    }

    pub async fn put_bucket_lifecycle_configuration(
        &self,
        input: dto::PutBucketLifecycleConfigurationInput,
    ) -> Result<dto::PutBucketLifecycleConfigurationOutput> {
        let mut configuration = input.lifecycle_configuration.unwrap_or_default();
        for rule in &mut configuration.rules {
            rule.id.get_or_insert_with(|| format!("{:016x}", rand::random::<u64>()));
        }

        Rules::parse(&configuration, self.gateway.config.lifecycle_day_s)?;
        if !configuration.rules.iter().all(has_scope) {
            refuse!(
                MalformedXML,
                "A rule needs a Filter or a Prefix. An empty Filter selects the whole bucket."
            );
        }

        let requested = input.transition_default_minimum_object_size.as_ref().map(Size::as_str);
        let size = requested.unwrap_or(Size::ALL_STORAGE_CLASSES_128K);
        if ![Size::ALL_STORAGE_CLASSES_128K, Size::VARIES_BY_STORAGE_CLASS].contains(&size) {
            refuse!(
                InvalidArgument,
                "The minimum size is all_storage_classes_128K or varies_by_storage_class."
            );
        }

        self.store_rules(&input.bucket, Some(&configuration), requested).await?;
        Ok(dto::PutBucketLifecycleConfigurationOutput {
            transition_default_minimum_object_size: Some(size.to_owned().into()),
        })
    }

    pub async fn delete_bucket_lifecycle(
        &self,
        input: dto::DeleteBucketLifecycleInput,
    ) -> Result<dto::DeleteBucketLifecycleOutput> {
        self.store_rules(&input.bucket, None, None).await?;
        Ok(dto::DeleteBucketLifecycleOutput {})
    }

    async fn store_rules(
        &self,
        bucket: &str,
        rules: Option<&Configuration>,
        size: Option<&str>,
    ) -> Result<()> {
        let change = |_: &Bucket, settings: &mut Settings| {
            settings.set(rules);
            settings.set_text(MINIMUM_SIZE, size.map(str::to_owned));
            Ok(())
        };
        self.change_settings::<Configuration>(bucket, change).await
    }
}
