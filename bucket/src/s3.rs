//! The S3 implementation of [`ObjectStore`].

use crate::OBJECT_PAYLOAD;
use async_trait::async_trait;
use bytes::Bytes;
use dfs_env::bucket::{ObjectStore, PAGE};
use dfs_proto::v1::{BucketKeys, BucketLocation, ErrorCode};
use dfs_proto::{FsError, FsResult};
use futures::{StreamExt, TryStreamExt};
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::path::Path;
use object_store::{ClientOptions, Error, GetOptions, ObjectStore as _, ObjectStoreExt, RetryConfig};
use std::ops::Range;

/// The longest cause in an error: a server may answer with a whole page.
const CAUSE_CHARS_MAX: usize = 200;

pub struct S3 {
    client: AmazonS3,
    prefix: String,
}

impl S3 {
    pub fn open(location: &BucketLocation, keys: &BucketKeys) -> FsResult<Self> {
        if !keys.is_usable() {
            return Err(FsError::new(ErrorCode::ErrorInvalid, "the bucket's keys are missing or invalid"));
        }

        // `Bucket` has the time-outs and the retries.
        let is_plain = location.endpoint.starts_with("http://");
        let options = ClientOptions::new()
            .with_allow_http(is_plain)
            .with_no_system_certificates(is_plain)
            .with_timeout_disabled();

        let mut builder = AmazonS3Builder::new()
            .with_client_options(options)
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() })
            .with_disable_bulk_delete(true)
            .with_bucket_name(&location.bucket)
            .with_region(&location.region);

        if !location.endpoint.is_empty() {
            builder = builder.with_endpoint(&location.endpoint);
        }
        if !keys.instance {
            builder = builder.with_access_key_id(&keys.access_key).with_secret_access_key(&keys.secret_key);
        }
        if !keys.session_token.is_empty() {
            builder = builder.with_token(&keys.session_token);
        }
        Ok(Self { client: builder.build().map_err(failed)?, prefix: location.prefix.clone() })
    }

    fn path(&self, name: &str) -> FsResult<Path> {
        Path::parse(format!("{}/{name}", self.prefix)).map_err(|error| failed(error.into()))
    }
}

/// Keeps only the root cause, and of an S3 error document only its code: the rest may quote the access key,
/// and clients see the text.
///
/// `object_store` keeps the response in a private error type, so its text is the only source of that code.
#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
fn failed(error: Error) -> FsError {
    let root = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source()).last();
    let text = root.map(ToString::to_string).unwrap_or_default();
    let answer = text.split_once("<Code>").or_else(|| text.split_once("status code: "));
    let answer = answer.and_then(|(_, rest)| rest.split(['<', ':']).next());
    let cause = match answer {
        Some(answer) => format!("the bucket answered {answer}"),
        None => format!("the request to the bucket failed: {text}"),
    };

    let code = match error {
        Error::NotFound { .. } if answer != Some("NoSuchBucket") => ErrorCode::ErrorNotFound,
        Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => ErrorCode::ErrorAccess,
        _ if answer == Some("InvalidRange") => ErrorCode::ErrorCorrupt,
        _ => ErrorCode::ErrorUnavailable,
    };
    FsError::new(code, cause.chars().filter(|c| !c.is_control()).take(CAUSE_CHARS_MAX).collect::<String>())
}

#[async_trait]
impl ObjectStore for S3 {
    async fn put(&self, name: &str, bytes: Bytes) -> FsResult<()> {
        self.client.put(&self.path(name)?, bytes.into()).await.map(drop).map_err(failed)
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> FsResult<Bytes> {
        let options = GetOptions { range: range.map(Into::into), ..GetOptions::default() };
        let mut body = self.client.get_opts(&self.path(name)?, options).await.map_err(failed)?.into_stream();
        let mut bytes = Vec::new();
        while let Some(more) = body.try_next().await.map_err(failed)? {
            bytes.extend_from_slice(&more);
            if bytes.len() as u64 > 2 * OBJECT_PAYLOAD {
                return Err(FsError::new(ErrorCode::ErrorCorrupt, format!("object {name} is too long")));
            }
        }
        Ok(bytes.into_boxed_slice().into())
    }

    async fn delete(&self, name: &str) -> FsResult<()> {
        self.client.delete(&self.path(name)?).await.map_err(failed)
    }

    async fn list(&self, directory: &str, after: &str) -> FsResult<Vec<String>> {
        let start = self.path(&format!("{directory}/{after}"))?;
        let directory = self.path(directory)?;
        let objects = if after.is_empty() {
            self.client.list(Some(&directory))
        } else {
            self.client.list_with_offset(Some(&directory), &start)
        };
        let relative =
            |path: Path| path.as_ref().get(directory.as_ref().len() + 1..).unwrap_or_default().to_owned();
        objects.take(PAGE).map_ok(|object| relative(object.location)).try_collect().await.map_err(failed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_bucket_is_not_taken_for_a_missing_object_and_no_key_is_quoted() {
        let not_found = |code: &str| {
            let text = format!("status code: 404 Not Found: <Code>{code}</Code><Key>secret</Key>");
            failed(Error::NotFound { path: String::new(), source: text.into() })
        };
        assert_eq!(
            not_found("NoSuchKey"),
            FsError::new(ErrorCode::ErrorNotFound, "the bucket answered NoSuchKey")
        );
        assert_eq!(not_found("NoSuchBucket").code, ErrorCode::ErrorUnavailable);
    }
}
