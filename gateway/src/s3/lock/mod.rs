//! Object Lock. The masters keep and enforce the lock of a version's twin (`docs/design/history.md`). The
//! gateway only translates, and applies a bucket's [`defaults`].

mod arrivals;
mod defaults;
mod mount_files;
mod other_protocols;

pub use arrivals::{Arrival, OwnFiles};
pub use mount_files::lock_mount_files;
pub use other_protocols::store_retained;

use super::bucket::Bucket;
use super::errors::{Result, refuse};
use super::slot::Slot;
use super::versions::Selected;
use super::{Store, millis};
use crate::files::found;
use crate::http::{self, text_header};
use chrono::{DateTime, SecondsFormat};
use dfs_client::v1::retention::Mode;
use dfs_client::v1::{ChangeLock, LockGrant, Retention, Timestamp};
use dfs_proto::object_lock::ObjectLock;
use hyper::{HeaderMap, StatusCode};
use s3s::dto;

const MODES: [(Mode, &str); 2] = [(Mode::Governance, "GOVERNANCE"), (Mode::Compliance, "COMPLIANCE")];
const MODE_HEADER: &str = "x-amz-object-lock-mode";
const DATE_HEADER: &str = "x-amz-object-lock-retain-until-date";
const HOLD_HEADER: &str = "x-amz-object-lock-legal-hold";

fn parse_mode(name: &str) -> Option<Mode> {
    MODES.into_iter().find(|(_, known)| *known == name).map(|(mode, _)| mode)
}

fn mode_name(mode: Mode) -> &'static str {
    MODES.into_iter().find(|(known, _)| *known == mode).map_or("", |(_, name)| name)
}

fn parse_hold(status: &str) -> Option<bool> {
    [("ON", true), ("OFF", false)].into_iter().find(|(name, _)| *name == status).map(|(_, is_on)| is_on)
}

fn retention(mode: Mode, until_ms: i64, now_ms: u64) -> Result<Retention> {
    match u64::try_from(until_ms) {
        Ok(until_ms) if until_ms > now_ms => Ok(Retention { mode: mode.into(), until_ms }),
        _ => refuse!(InvalidArgument, "The retention must end in the future."),
    }
}

/// None: the headers ask for no lock.
fn parse_headers(headers: &HeaderMap, now_ms: u64) -> Result<Option<ChangeLock>> {
    let value = |name| headers.contains_key(name).then(|| text_header(headers, name).unwrap_or_default());
    let until_ms = |date| DateTime::parse_from_rfc3339(date).ok().map(|date| date.timestamp_millis());
    let retention = match (value(MODE_HEADER).map(parse_mode), value(DATE_HEADER).map(until_ms)) {
        (None, None) => None,
        (Some(Some(mode)), Some(Some(until_ms))) => Some(retention(mode, until_ms, now_ms)?),
        _ => refuse!(
            InvalidArgument,
            "A retention needs the mode GOVERNANCE or COMPLIANCE, and a date in ISO 8601."
        ),
    };

    let Some(has_hold) = value(HOLD_HEADER).map_or(Some(false), parse_hold) else {
        refuse!(InvalidArgument, "A legal hold is ON or OFF.")
    };
    let change = ChangeLock { retention, legal_hold: has_hold.then_some(true), ..ChangeLock::default() };
    Ok((change != ChangeLock::default()).then_some(change))
}

fn require_object_lock(bucket: &Bucket) -> Result<()> {
    if !bucket.has_object_lock() {
        refuse!(InvalidRequest, "Bucket is missing Object Lock Configuration.");
    }
    Ok(())
}

impl Slot<'_> {
    async fn lock_of(&self, selected: &Selected) -> Result<ObjectLock> {
        let Some(twin) = self.twin_of(selected).await? else { return Ok(ObjectLock::default()) };
        Ok(found(twin.object_lock().await)?.unwrap_or_default())
    }

    /// For a GET or a HEAD. As with Amazon, they are missing if the user may not see the lock.
    pub async fn lock_headers(&self, selected: &Selected) -> Result<HeaderMap> {
        let lock = self.lock_of(selected).await?;
        let mut headers = HeaderMap::new();
        if let Some(retention) = lock.retention {
            let date = DateTime::from_timestamp_millis(retention.until_ms.cast_signed()).unwrap_or_default();
            http::set(&mut headers, MODE_HEADER, mode_name(retention.mode()));
            http::set(&mut headers, DATE_HEADER, &date.to_rfc3339_opts(SecondsFormat::AutoSi, true));
        }
        if lock.legal_hold {
            http::set(&mut headers, HOLD_HEADER, "ON");
        }
        Ok(headers)
    }
}

impl Store<'_> {
    pub fn require_lock_grant(&self) -> Result<LockGrant> {
        let Some(grant) = self.tenant.delegation.lock_grant() else {
            refuse!(
                AccessDenied,
                "Object Lock is not enabled for this identity: an admin runs `dfs access lock`."
            )
        };
        Ok(grant)
    }

    /// The lock that the headers of a put ask for.
    pub fn requested_lock(&self, bucket: &Bucket, headers: &HeaderMap) -> Result<Option<ChangeLock>> {
        let lock = parse_headers(headers, self.fs.now().millis())?;
        if lock.is_some() {
            require_object_lock(bucket)?;
        }

        if self.lock_for_new_version(bucket, lock)?.is_some() {
            self.require_lock_grant()?;
        }
        Ok(lock)
    }

    async fn read_lock(&self, bucket: &str, key: &str, version: Option<&str>) -> Result<ObjectLock> {
        let bucket = self.bucket(bucket).await?;
        require_object_lock(&bucket)?;

        // The archive admits only those who may write the bucket.
        if let Some(archive) = self.archive(&bucket).await? {
            archive.check_listable().await?;
        }
        let selected = self.select(&bucket, key, version).await?;
        self.slot(&bucket, key)?.lock_of(&selected).await
    }

    async fn change_lock(
        &self,
        bucket: &str,
        key: &str,
        version: Option<&str>,
        change: ChangeLock,
    ) -> Result<()> {
        let bucket = self.bucket(bucket).await?;
        require_object_lock(&bucket)?;
        self.require_lock_grant()?;

        let slot = self.slot(&bucket, key)?;
        let _turn = slot.wait_for_turn().await;
        Ok(slot.twin_to_lock(version).await?.change_object_lock(change).await?)
    }

    pub async fn get_object_retention(
        &self,
        input: dto::GetObjectRetentionInput,
    ) -> Result<dto::GetObjectRetentionOutput> {
        let lock = self.read_lock(&input.bucket, &input.key, input.version_id.as_deref()).await?;
        let Some(retention) = lock.retention else {
            let message = "The version has no retention.";
            return Err(super::errors::custom(
                StatusCode::NOT_FOUND,
                "NoSuchObjectLockConfiguration",
                message,
            )
            .into());
        };

        let retention = dto::ObjectLockRetention {
            mode: Some(dto::ObjectLockRetentionMode::from_static(mode_name(retention.mode()))),
            retain_until_date: Some(Timestamp::from_millis(retention.until_ms).to_system().into()),
        };
        Ok(dto::GetObjectRetentionOutput { retention: Some(retention) })
    }

    /// An empty document removes the retention.
    pub async fn put_object_retention(
        &self,
        input: dto::PutObjectRetentionInput,
    ) -> Result<dto::PutObjectRetentionOutput> {
        let dto::ObjectLockRetention { mode, retain_until_date } = input.retention.unwrap_or_default();
        let wanted = match (mode.map(|mode| parse_mode(mode.as_str())), retain_until_date) {
            (None, None) => Retention::default(),
            (Some(Some(mode)), Some(date)) => retention(mode, millis(&date), self.fs.now().millis())?,
            _ => refuse!(MalformedXML, "A retention has the mode GOVERNANCE or COMPLIANCE, and a date."),
        };

        let bypasses_governance = input.bypass_governance_retention == Some(true);
        let change = ChangeLock { retention: Some(wanted), bypasses_governance, ..ChangeLock::default() };
        self.change_lock(&input.bucket, &input.key, input.version_id.as_deref(), change).await?;
        Ok(dto::PutObjectRetentionOutput::default())
    }

    pub async fn get_object_legal_hold(
        &self,
        input: dto::GetObjectLegalHoldInput,
    ) -> Result<dto::GetObjectLegalHoldOutput> {
        let lock = self.read_lock(&input.bucket, &input.key, input.version_id.as_deref()).await?;
        let status = dto::ObjectLockLegalHoldStatus::from_static(if lock.legal_hold { "ON" } else { "OFF" });
        Ok(dto::GetObjectLegalHoldOutput {
            legal_hold: Some(dto::ObjectLockLegalHold { status: Some(status) }),
        })
    }

    pub async fn put_object_legal_hold(
        &self,
        input: dto::PutObjectLegalHoldInput,
    ) -> Result<dto::PutObjectLegalHoldOutput> {
        let legal_hold = input.legal_hold.and_then(|hold| parse_hold(hold.status?.as_str()));
        if legal_hold.is_none() {
            refuse!(MalformedXML, "A legal hold is ON or OFF.");
        }

        let change = ChangeLock { legal_hold, ..ChangeLock::default() };
        self.change_lock(&input.bucket, &input.key, input.version_id.as_deref(), change).await?;
        Ok(dto::PutObjectLegalHoldOutput::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::headers;
    use crate::s3::errors::outcome;

    const DATE: &str = "x-amz-object-lock-retain-until-date: 1970-01-01T01:00:02.5+01:00";

    #[test]
    fn the_headers_of_a_put_are_a_lock_or_an_error() {
        let parse = |text: &str, now_ms| parse_headers(&headers(text), now_ms);
        let lock =
            parse(&format!("{MODE_HEADER}: COMPLIANCE\n{DATE}\n{HOLD_HEADER}: ON"), 0).unwrap().unwrap();
        assert_eq!(lock.retention, Some(Retention { mode: Mode::Compliance.into(), until_ms: 2500 }));
        assert_eq!(lock.legal_hold, Some(true));
        assert_eq!(parse(&format!("{HOLD_HEADER}: OFF"), 0).unwrap(), None);

        for (text, now_ms) in [
            (DATE.to_owned(), 0),
            (format!("{MODE_HEADER}: GOVERNANCE"), 0),
            (format!("{MODE_HEADER}: governance\n{DATE}"), 0),
            (format!("{MODE_HEADER}: GOVERNANCE\n{DATE}"), 2500),
            (format!("{HOLD_HEADER}: é"), 0),
        ] {
            assert_eq!(outcome(parse(&text, now_ms)), "InvalidArgument", "{text}");
        }
    }
}
