//! S3. Buckets are the directories in the identity's root, and a key is a path below one.
//!
//! With Signature Version 4, a client sends its access key and a MAC over the method, the URL, the headers
//! that it lists, and the body's hash. The library `s3s` verifies that, and decodes and encodes the messages.
//!
//! 1. [`request`] reads the access key that the request claims, and refuses what the MAC would not cover.
//! 2. The tenant of that key supplies the secret. The library is given no other, so a request cannot be
//!    verified under one key and served under another.
//! 3. The library verifies the signature, and calls [`service`], which passes the call to a [`Store`].
//! 4. The body's hash is known only at its end. An upload therefore fills a draft ([`payload`]), and gets its
//!    key afterwards ([`crate::placement`]).
//!
//! A browser's preflight and its upload of a [`form`] do not pass through the library.

mod acl;
mod bucket;
mod buckets;
mod conditions;
mod errors;
mod form;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod key;
mod key_walk;
mod lifecycle;
mod listing;
mod lock;
mod marks;
mod multipart;
mod object;
mod objects;
mod payload;
mod record;
mod request;
mod response;
mod service;
mod slot;
mod versions;

pub use acl::Permissions;
pub use bucket::{check_removable, refuse_bucket_file};
pub use lifecycle::sweep;
pub use lock::{Arrival, OwnFiles, store_retained};

use crate::Gateway;
use crate::http::{self, Refusal, Request, Response};
use crate::tenants::{Caller, Tenant};
use buckets::cors;
use dfs_client::FileSystem;
use hyper::{Method, StatusCode};
use request::signature::{self, Claim};
use request::target::Target;
use s3s::auth::SimpleAuth;
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::dto::Timestamp;
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{S3Error, S3Result, s3_error};
use service::Service;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The files of a caller.
struct Store<'s> {
    gateway: &'s Gateway,
    tenant: &'s Tenant,
    fs: &'s FileSystem,
    /// The request is not signed, and `fs` acts as nobody.
    is_anonymous: bool,
}

impl<'s> Store<'s> {
    async fn new(gateway: &'s Gateway, tenant: &'s Tenant) -> errors::Result<Self> {
        Ok(Self { gateway, tenant, fs: tenant.fs().await?, is_anonymous: false })
    }

    fn uid(&self) -> u32 {
        self.fs.cred().uid
    }
}

fn time(stamp: Option<dfs_client::v1::Timestamp>) -> Timestamp {
    http::time(stamp).into()
}

/// Milliseconds since 1970.
fn millis(time: &Timestamp) -> i64 {
    let mut text = Vec::new();
    let _written_to_memory = time.format(s3s::dto::TimestampFormat::DateTime, &mut text);
    chrono::DateTime::parse_from_rfc3339(&String::from_utf8_lossy(&text))
        .map_or(0, |time| time.timestamp_millis())
}

pub async fn respond(caller: &Caller, request: Request) -> Response {
    let target = Target::of(&request, &caller.gateway.config.s3_domains);
    if request.method() == Method::OPTIONS {
        return response::finish(
            cors::answer_preflight(&caller.gateway, &target, &request.into_parts().0).await,
        );
    }

    let cross_origin = cors::Question::of(request.method(), request.headers());
    let served = if form::is_form(&request) {
        Box::pin(form::upload(caller, &target, request)).await.map_err(S3Error::from)
    } else {
        serve(caller, &target, request).await
    };

    let mut response = response::finish(served);
    cors::add_headers(caller, &target, cross_origin.as_ref(), response.headers_mut()).await;
    response
}

fn explain(refusal: Refusal) -> S3Error {
    match refusal {
        Refusal::Denied => s3_error!(InvalidAccessKeyId, "The access key is unknown, revoked or expired."),
        Refusal::Throttled => s3_error!(SlowDown, "Too many failed authentications."),
        Refusal::Unavailable(cause) => s3_error!(cause, ServiceUnavailable, "The cluster is unavailable."),
    }
}

async fn serve(caller: &Caller, target: &Target, request: Request) -> S3Result<Response> {
    let claim = signature::claim(&request)?;
    if let Some(response) = signature::refuse_invalid_region(&request) {
        return Ok(response);
    }

    let service = identify(caller, claim.as_ref()).await?;
    let (request, body_fault) = request::prepare(request, target, claim.as_ref()).await?;
    // A link can have its content type in the query. The library would read such a form unverified.
    if form::is_form(&request) {
        return Err(s3_error!(InvalidArgument, "A form has its signature in its fields."));
    }

    let is_verified = Arc::new(AtomicBool::new(false));
    let admission = request::Admission {
        service: service.clone(),
        target: target.clone(),
        is_version_2: claim.as_ref().is_some_and(|claim| claim.is_version_2),
        is_verified: Arc::clone(&is_verified),
    };
    let library = configure_library(service, claim, admission, request.headers());
    let response = library.call(request).await.map_err(|_| s3_error!(InternalError))?;

    // A denial by the masters has the same status.
    let is_verified = is_verified.load(Ordering::Relaxed);
    if response.status() == StatusCode::FORBIDDEN && !is_verified {
        caller.record_failure();
    }
    body_fault.explain(response)
}

/// The library checks the signature later, before it calls the service.
async fn identify(caller: &Caller, claim: Option<&Claim>) -> S3Result<Service> {
    let gateway = Arc::clone(&caller.gateway);
    if let Some(claim) = claim {
        let tenant = caller.authenticate(&claim.access_key, |_| true).await.map_err(explain)?;
        return Ok(Service { gateway, tenant, is_anonymous: false });
    }

    let Some(tenant) = caller.anonymous().await.map_err(|cause| explain(Refusal::Unavailable(cause)))? else {
        return Err(s3_error!(AccessDenied, "The request is not signed."));
    };
    Ok(Service { gateway, tenant, is_anonymous: true })
}

fn configure_library(
    service: Service,
    claim: Option<Claim>,
    admission: request::Admission,
    headers: &hyper::HeaderMap,
) -> S3Service {
    let secret_key = service.tenant.delegation.access_key().secret_key;
    let mut config = S3Config::default();
    config.xml_max_body_size = request::XML_BYTES_MAX;
    config.post_object_max_file_size = 0;
    config.put_object_max_size = None;
    config.normalize_content_length = false;
    // A link of version 2 does not cover the parameter `x-id`, so that must not select the call.
    config.enable_sig_v2 = true;
    config.operation_id_routing = false;
    // `signature::claim` has checked the headers that were sent. The others come from the signed query.
    config.unsigned_amz_header_allowlist = headers.keys().map(ToString::to_string).collect();

    let mut builder = S3ServiceBuilder::new(service);
    builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
    builder.set_auth(
        claim.map_or_else(SimpleAuth::new, |claim| SimpleAuth::from_single(claim.access_key, secret_key)),
    );
    builder.set_host(admission.target.clone());
    builder.set_access(admission);
    builder.set_validation(key::AnyDirectory);
    builder.build()
}
