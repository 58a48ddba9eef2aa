//! What happens to a request before the library sees it, and between its signature's check and its call.

pub mod chunked;
pub mod document;
pub mod keep_alive;
pub mod options;
mod query;
pub mod signature;
pub mod target;
mod xml_body;

pub use xml_body::XML_BYTES_MAX;

use super::errors::{Result, refuse};
use super::service::Service;
use crate::http::{Parameters, Request, text_header};
use hyper::{Method, header};
use s3s::access::{S3Access, S3AccessContext};
use s3s::{S3Result, s3_error};
use signature::Claim;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use target::Target;
use tokio::sync::Semaphore;

/// The library must know a body's length to verify its hash, so a body without one is read into memory.
const UNKNOWN_LENGTH_BYTES_MAX: usize = 1 << 20;
/// The bodies that are being read in that way, before their signatures are verified.
static BUFFERING: Semaphore = Semaphore::const_new(64);
const OBJECT_SUBRESOURCES: [&str; 4] = ["acl", "legal-hold", "retention", "tagging"];

pub async fn prepare(
    mut request: Request,
    target: &Target,
    claim: Option<&Claim>,
) -> Result<(Request, xml_body::Fault)> {
    let query = Parameters::of_query(request.uri());
    if let Some(claim) = claim {
        query::promote_headers(&query, request.headers_mut(), claim.is_version_2)?;
    }

    let has_subresource = OBJECT_SUBRESOURCES.into_iter().any(|name| query.has(name));
    let is_upload = request.method() == Method::PUT && target.has_key && !has_subresource;
    if is_upload {
        supply_length(&mut request).await?;
        return Ok((chunked::bound(request), xml_body::Fault::default()));
    }
    xml_body::watch(chunked::bound(request), query.has("uploadId"))
}

/// The library refuses `Transfer-Encoding: chunked`.
async fn supply_length(request: &mut Request) -> Result<()> {
    let payload = text_header(request.headers(), "x-amz-content-sha256").unwrap_or("UNSIGNED-PAYLOAD");
    if !request.headers().contains_key(header::TRANSFER_ENCODING) || payload.starts_with("STREAMING-") {
        return Ok(());
    }

    // Nothing reads this length if the body is not signed.
    let mut length = 0;
    if payload != "UNSIGNED-PAYLOAD" {
        let Ok(_buffering) = BUFFERING.try_acquire() else {
            refuse!(SlowDown, "Too many signed uploads have no length.")
        };
        let Ok(body) = request.body_mut().store_all_limited(UNKNOWN_LENGTH_BYTES_MAX).await else {
            refuse!(
                MissingContentLength,
                "A signed body above 1 MiB needs a length, or the aws-chunked encoding."
            )
        };
        length = body.len();
    }
    request.headers_mut().insert(header::CONTENT_LENGTH, length.into());
    Ok(())
}

/// The library calls this after it has verified the signature, and before it reads the body.
pub struct Admission {
    pub service: Service,
    pub target: Target,
    pub is_version_2: bool,
    pub is_verified: Arc<AtomicBool>,
}

#[async_trait::async_trait]
impl S3Access for Admission {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result<()> {
        if context.credentials().is_none() != self.service.is_anonymous {
            return Err(s3_error!(AccessDenied));
        }
        self.is_verified.store(true, Ordering::Relaxed);

        let call = context.s3_op().name();
        let query = Parameters::of_query(context.uri());
        if self.is_version_2 {
            signature::check_version_2_covers(call)?;
        }

        let store = self.service.store().await?;
        if store.is_anonymous {
            store.admit_anonymous(call, &self.target.bucket, &query).await?;
        }
        store.check_unambiguous(&self.target, &query).await?;
        options::check_headers(call, context.headers())?;
        options::check_parameters(call, &query)?;

        if let Some(expected) = context.headers().get("x-amz-expected-bucket-owner") {
            store.check_owner(&self.target.bucket, &String::from_utf8_lossy(expected.as_bytes())).await?;
        }
        Ok(())
    }
}
