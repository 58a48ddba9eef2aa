//! The S3 implementation of [`ObjectStore`].

use crate::transport::Connector;
use crate::{OBJECT_PAYLOAD, Policies};
use async_trait::async_trait;
use bytes::Bytes;
use dfs_env::bucket::{ObjectStore, PAGE};
use dfs_proto::v1::{BucketConnection, BucketKeys, BucketLocation, ErrorCode};
use dfs_proto::{FsError, FsResult};
use futures::{StreamExt, TryStreamExt};
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::path::Path;
use object_store::{Error, GetOptions, ObjectStore as _, ObjectStoreExt, RetryConfig};
use parking_lot::Mutex;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The longest cause in an error: a server may answer with a whole page.
const CAUSE_CHARS_MAX: usize = 200;

pub struct S3 {
    client: AmazonS3,
    /// Adds a checksum header to uploads. A bucket with Object Lock requires it, but not every server knows
    /// it, so it is used once it has made an upload succeed.
    checksumming_client: AmazonS3,
    needs_checksums: AtomicBool,
    prefix: String,
}

impl S3 {
    pub fn open(
        location: &BucketLocation,
        keys: &BucketKeys,
        connection: &BucketConnection,
        policies: Arc<Mutex<Policies>>,
    ) -> FsResult<Self> {
        if !keys.is_usable() {
            return Err(FsError::new(ErrorCode::ErrorInvalid, "the bucket's keys are missing or invalid"));
        }

        let connector = Connector {
            region: location.region.clone(),
            is_plain: location.endpoint.starts_with("http://"),
            certificates: connection.certificates().to_vec(),
            policies,
        };

        // `Bucket` has the time-outs and the retries.
        let mut builder = AmazonS3Builder::new()
            .with_http_connector(connector)
            .with_virtual_hosted_style_request(connection.is_virtual_host())
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() })
            .with_disable_bulk_delete(true)
            .with_bucket_name(&location.bucket)
            .with_region(&location.region);

        if !location.endpoint.is_empty() {
            let virtual_host = virtual_host(location).filter(|_| connection.is_virtual_host());
            builder = builder.with_endpoint(virtual_host.as_ref().unwrap_or(&location.endpoint));
        }
        if !keys.instance {
            builder = builder.with_access_key_id(&keys.access_key).with_secret_access_key(&keys.secret_key);
        }
        if !keys.session_token.is_empty() {
            builder = builder.with_token(&keys.session_token);
        }

        Ok(Self {
            client: builder.clone().build().map_err(failed)?,
            checksumming_client: builder.with_checksum_algorithm(Checksum::SHA256).build().map_err(failed)?,
            needs_checksums: AtomicBool::new(false),
            prefix: location.prefix.clone(),
        })
    }

    fn path(&self, name: &str) -> FsResult<Path> {
        Path::parse(format!("{}/{name}", self.prefix)).map_err(|error| failed(error.into()))
    }
}

/// The endpoint with the bucket's name before its host. None: it stands for the bucket as it is, because it
/// begins with that name or is an IP address.
fn virtual_host(location: &BucketLocation) -> Option<String> {
    let (scheme, rest) = location.endpoint.split_once("://")?;
    let is_address = rest.starts_with('[') || rest.split([':', '/']).next()?.parse::<Ipv4Addr>().is_ok();
    let label = format!("{}.", location.bucket);
    (!is_address && !rest.starts_with(&label)).then(|| format!("{scheme}://{label}{rest}"))
}

/// What an operator can do about a cause, if it does not say that itself.
fn remedy(cause: &str) -> Option<&'static str> {
    let mentions = |words: &[&str]| words.iter().any(|word| cause.contains(word));
    if mentions(&["UnknownIssuer", "CaUsedAsEndEntity", "No CA certificates"]) {
        Some("install the endpoint's CA certificate, or give it with --ca-file")
    } else if mentions(&["SecondLevelDomainForbidden", "PathStyleDomainForbidden", "VirtualHost"]) {
        Some("give --addressing virtual")
    } else if mentions(&["InvalidObjectState"]) {
        Some("restore the object from its archive storage class")
    } else if mentions(&["Object Lock", "object lock", "WORM"]) {
        Some("check the bucket's Object Lock settings")
    } else {
        None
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
        // A proxy whose server is down may answer 404 too.
        Error::NotFound { .. } if answer == Some("NoSuchKey") => ErrorCode::ErrorNotFound,
        Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => ErrorCode::ErrorAccess,
        _ if answer == Some("InvalidRange") => ErrorCode::ErrorCorrupt,
        _ => ErrorCode::ErrorUnavailable,
    };
    let cause: String = cause.chars().filter(|c| !c.is_control()).take(CAUSE_CHARS_MAX).collect();
    match remedy(&text) {
        Some(remedy) => FsError::new(code, format!("{cause}: {remedy}")),
        None => FsError::new(code, cause),
    }
}

fn both_causes(plain: FsError, with_checksum: &FsError) -> FsError {
    if plain == *with_checksum {
        return plain;
    }
    FsError::new(plain.code, format!("{}; with a checksum, {}", plain.message, with_checksum.message))
}

#[async_trait]
impl ObjectStore for S3 {
    async fn put(&self, name: &str, bytes: Bytes) -> FsResult<()> {
        let path = self.path(name)?;
        if self.needs_checksums.load(Ordering::Relaxed) {
            return self.checksumming_client.put(&path, bytes.into()).await.map(drop).map_err(failed);
        }

        // Servers word the refusal differently, or close the connection before the body is sent.
        let Err(refusal) = self.client.put(&path, bytes.clone().into()).await else { return Ok(()) };
        let second = self.checksumming_client.put(&path, bytes.into()).await;
        second.map_err(|error| both_causes(failed(refusal), &failed(error)))?;
        self.needs_checksums.store(true, Ordering::Relaxed);
        Ok(())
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
    fn a_virtual_host_names_the_bucket_once() {
        let host = |endpoint| virtual_host(&BucketLocation::parse("s3://b/p", endpoint, "r").unwrap());
        assert_eq!(host("https://big.test:9").as_deref(), Some("https://b.big.test:9"));
        for endpoint in ["", "https://b.big.test", "http://127.0.0.1:9", "http://[::1]"] {
            assert_eq!(host(endpoint), None, "{endpoint}");
        }
    }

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

    #[test]
    fn the_404_of_a_proxy_is_an_outage() {
        let source = "status code: 404 Not Found: 404 page not found".into();
        assert_eq!(failed(Error::NotFound { path: String::new(), source }).code, ErrorCode::ErrorUnavailable);
    }
}
