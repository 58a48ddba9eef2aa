//! A bucket's Object Lock configuration: that it has Object Lock, and the retention of its new versions.
//!
//! A user who may write the file of the bucket's settings can change the default retention.

use super::parse_mode;
use crate::s3::Store;
use crate::s3::bucket::{Bucket, Settings, Versioning};
use crate::s3::errors::{Result, custom, refuse};
use dfs_client::v1::retention::Mode;
use dfs_client::v1::{ChangeLock, Retention};
use hyper::StatusCode;
use s3s::dto::{self, ObjectLockConfiguration as Configuration};

const DAY_S: u64 = 86_400;
const YEAR_DAYS: u64 = 365;
/// The setting that says since when the bucket has a default retention, in milliseconds.
const SINCE: &str = "retainedSince";

/// The mode and the seconds of the default retention.
fn default_retention(configuration: &Configuration) -> Result<Option<(Mode, u64)>> {
    let Some(rule) = &configuration.rule else { return Ok(None) };
    let retention = rule.default_retention.clone().unwrap_or_default();
    let mode = retention.mode.and_then(|mode| parse_mode(mode.as_str()));

    let (mode, count, unit_days) = match (mode, retention.days, retention.years) {
        (Some(mode), Some(days), None) => (mode, days, 1),
        (Some(mode), None, Some(years)) => (mode, years, YEAR_DAYS),
        _ => refuse!(
            MalformedXML,
            "A default retention has the mode GOVERNANCE or COMPLIANCE, and days or years."
        ),
    };
    let Ok(count @ 1..) = u64::try_from(count) else {
        return Err(custom(
            StatusCode::BAD_REQUEST,
            "InvalidRetentionPeriod",
            "The period must be positive.",
        )
        .into());
    };
    Ok(Some((mode, count * unit_days * DAY_S)))
}

/// A bucket's default retention, for the files that arrive by other means than S3.
#[derive(Clone, Copy)]
pub(super) struct Period {
    mode: Mode,
    seconds: u64,
    since_ms: u64,
}

impl Period {
    pub fn of(bucket: &Bucket) -> Result<Option<Self>> {
        let Some(configuration) = bucket.settings.get() else { return Ok(None) };
        let Some((mode, seconds)) = default_retention(&configuration)? else { return Ok(None) };

        // Without that setting, the retention is at least as old as the settings' file.
        let stored = bucket.settings.text(SINCE).and_then(|text| text.parse().ok());
        let born = bucket.settings_file.as_ref().and_then(|file| file.attr().btime).unwrap_or_default();
        Ok(Some(Self { mode, seconds, since_ms: stored.unwrap_or(born.millis()) }))
    }

    /// None: the file was there before the retention, or its period has ended.
    pub fn lock_for(self, arrived_ms: u64, now_ms: u64) -> Option<ChangeLock> {
        let until_ms = arrived_ms.saturating_add(self.seconds.saturating_mul(1000));
        if arrived_ms < self.since_ms || until_ms <= now_ms {
            return None;
        }

        let retention = Retention { mode: self.mode.into(), until_ms };
        Some(ChangeLock { retention: Some(retention), ..ChangeLock::default() })
    }
}

fn without_default() -> Configuration {
    let enabled = dto::ObjectLockEnabled::from_static(dto::ObjectLockEnabled::ENABLED);
    Configuration { object_lock_enabled: Some(enabled), rule: None }
}

impl Store<'_> {
    /// A retention in the request takes the place of the bucket's.
    pub fn lock_for_new_version(
        &self,
        bucket: &Bucket,
        requested: Option<ChangeLock>,
    ) -> Result<Option<ChangeLock>> {
        let default = match bucket.settings.get() {
            Some(configuration) => default_retention(&configuration)?,
            // A mount has removed the settings, which may have had a default retention.
            None if bucket.dir.is_pinned() => {
                refuse!(
                    InvalidBucketState,
                    "The bucket has lost its Object Lock configuration: put it again."
                )
            }
            None => None,
        };
        let Some((mode, seconds)) = default else { return Ok(requested) };

        let mut lock = requested.unwrap_or_default();
        let until_ms = self.fs.now().millis().saturating_add(seconds.saturating_mul(1000));
        lock.retention.get_or_insert(Retention { mode: mode.into(), until_ms });
        Ok(Some(lock))
    }

    /// The pin records it where not even root can undo it.
    pub async fn enable_object_lock(&self, name: &str) -> Result<()> {
        self.set_versioning(name, true).await?;
        let bucket = self.bucket(name).await?;
        if bucket.settings.get::<Configuration>().is_none() {
            self.configure(name, Some(&without_default())).await?;
        }
        Ok(bucket.dir.pin().await?)
    }

    pub async fn get_object_lock_configuration(
        &self,
        input: dto::GetObjectLockConfigurationInput,
    ) -> Result<dto::GetObjectLockConfigurationOutput> {
        let bucket = self.bucket(&input.bucket).await?;
        if !bucket.has_object_lock() {
            let code = "ObjectLockConfigurationNotFoundError";
            return Err(custom(StatusCode::NOT_FOUND, code, "The bucket has no Object Lock.").into());
        }

        let configuration = bucket.settings.get().unwrap_or_else(without_default);
        Ok(dto::GetObjectLockConfigurationOutput { object_lock_configuration: Some(configuration) })
    }

    pub async fn put_object_lock_configuration(
        &self,
        input: dto::PutObjectLockConfigurationInput,
    ) -> Result<dto::PutObjectLockConfigurationOutput> {
        let configuration = input.object_lock_configuration.unwrap_or_default();
        if configuration.object_lock_enabled != without_default().object_lock_enabled {
            refuse!(MalformedXML, "ObjectLockEnabled must be Enabled.");
        }
        let default = default_retention(&configuration)?;

        let bucket = self.own_bucket(&input.bucket).await?;
        if bucket.versioning != Versioning::Enabled {
            return Err(
                custom(StatusCode::CONFLICT, "InvalidBucketState", "Object Lock needs versioning.").into()
            );
        }
        let seconds_max = self.require_lock_grant()?.retention_max_s;
        if default.is_some_and(|(_, seconds)| seconds > seconds_max) {
            refuse!(AccessDenied, "This identity may retain an object for at most {seconds_max} s.");
        }

        let change = |bucket: &Bucket, settings: &mut Settings| {
            let since_ms =
                Period::of(bucket).ok().flatten().map_or(self.fs.now().millis(), |old| old.since_ms);
            settings.set(Some(&configuration));
            settings.set_text(SINCE, default.map(|_| since_ms.to_string()));
            Ok(())
        };
        self.change_settings::<Configuration>(&input.bucket, change).await?;
        bucket.dir.pin().await?;
        Ok(dto::PutObjectLockConfigurationOutput::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::s3::bucket::parse_xml;
    use crate::s3::errors::outcome;

    fn parse(period: &str) -> Result<Option<(Mode, u64)>> {
        let rule =
            format!("<Rule><DefaultRetention><Mode>GOVERNANCE</Mode>{period}</DefaultRetention></Rule>");
        default_retention(
            &parse_xml(&format!("<ObjectLockConfiguration>{rule}</ObjectLockConfiguration>")).unwrap(),
        )
    }

    #[test]
    fn a_file_is_retained_from_its_arrival() {
        let period = Period { mode: Mode::Compliance, seconds: 1, since_ms: 100 };
        let until_ms = |arrived_ms, now_ms| Some(period.lock_for(arrived_ms, now_ms)?.retention?.until_ms);
        assert_eq!([until_ms(99, 200), until_ms(100, 200), until_ms(100, 1100)], [None, Some(1100), None]);
    }

    #[test]
    fn a_default_retention_has_one_positive_period() {
        assert_eq!(parse("<Years>2</Years>").unwrap(), Some((Mode::Governance, 730 * DAY_S)));
        assert_eq!(outcome(parse("<Days>0</Days>")), "InvalidRetentionPeriod");
        assert_eq!(outcome(parse("<Days>1</Days><Years>1</Years>")), "MalformedXML");
        assert_eq!(outcome(parse("")), "MalformedXML");
    }
}
