//! S3. Buckets are the directories in the identity's root, and a key is a path below one.
//!
//! With Signature Version 4, a client sends its access key and a MAC over the method, the URL, the headers
//! that it lists, and the body's hash. The library `s3s` verifies that, and decodes and encodes the messages.
//!
//! 1. [`guard`] reads the access key that the request claims, and refuses what the MAC would not cover.
//! 2. The tenant of that key supplies the secret. The library is given no other, so a request cannot be
//!    verified under one key and served under another.
//! 3. The library verifies the signature, and calls [`service`], which passes the call to a [`Store`].
//! 4. The body's hash is known only at its end. An upload therefore fills a draft ([`payload`]), and gets its
//!    key afterwards ([`mod@write`]).

mod buckets;
mod chunked;
mod conditions;
mod errors;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod guard;
mod key;
pub mod key_walk;
mod listing;
mod multipart;
mod object;
mod payload;
mod read;
mod record;
mod service;
mod write;

pub use multipart::expire_uploads;

use crate::http::{self, Failure, Refusal, Request, Response};
use crate::tenants::{Caller, Tenant};
use dfs_client::FileSystem;
use hyper::{StatusCode, header};
use s3s::auth::SimpleAuth;
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::dto::{Owner, Timestamp};
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{S3Result, s3_error};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Enough to complete an upload of 10,000 parts with checksums.
const XML_BYTES_MAX: usize = 4 << 20;

/// The files of an authenticated caller.
struct Store<'s> {
    tenant: &'s Tenant,
    fs: &'s FileSystem,
    upload_expiry_s: u64,
}

impl Store<'_> {
    fn owner(&self) -> Owner {
        let name = &self.tenant.delegation.identity.name;
        Owner { id: Some(name.clone()), display_name: Some(name.clone()) }
    }
}

fn time(stamp: Option<dfs_client::v1::Timestamp>) -> Timestamp {
    http::time(stamp).into()
}

pub async fn respond(caller: &Caller, request: Request) -> Response {
    let response = serve(caller, request).await.or_else(s3s::S3Error::to_http_response);
    let mut response = response
        .unwrap_or_else(|error| Failure::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into());
    // The library does this only for a GET.
    if response.status() == StatusCode::OK && response.headers().contains_key(header::CONTENT_RANGE) {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
    http::set(response.headers_mut(), "x-amz-request-id", &format!("{:016X}", rand::random::<u64>()));
    response
}

async fn serve(caller: &Caller, request: Request) -> S3Result<Response> {
    let access_key = guard::access_key(&request)?;
    if let Some(response) = guard::refuse_invalid_region(&request) {
        return Ok(response);
    }

    // The library checks the signature, before it calls the service.
    let tenant = caller.authenticate(&access_key, |_| true).await.map_err(|refusal| match refusal {
        Refusal::Denied => s3_error!(InvalidAccessKeyId, "The access key is unknown, revoked or expired."),
        Refusal::Throttled => s3_error!(SlowDown, "Too many failed authentications."),
        Refusal::Unavailable(cause) => s3_error!(cause, ServiceUnavailable, "The cluster is unavailable."),
    })?;

    let is_verified = Arc::new(AtomicBool::new(false));
    let service = service::Service { tenant, upload_expiry_s: caller.gateway.config.upload_expiry_s };
    let library = configure_library(service, access_key, guard::Verified(Arc::clone(&is_verified)));
    let response = library.call(chunked::bound(request)).await.map_err(|_| s3_error!(InternalError))?;

    // A denial by the masters has the same status.
    let has_wrong_signature =
        response.status() == StatusCode::FORBIDDEN && !is_verified.load(Ordering::Relaxed);
    if has_wrong_signature {
        caller.record_failure();
    }
    Ok(response)
}

fn configure_library(service: service::Service, access_key: String, verified: guard::Verified) -> S3Service {
    let secret_key = service.tenant.delegation.access_key().secret_key;
    let mut config = S3Config::default();
    config.xml_max_body_size = XML_BYTES_MAX;

    let mut builder = S3ServiceBuilder::new(service);
    builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
    builder.set_auth(SimpleAuth::from_single(access_key, secret_key));
    builder.set_access(verified);
    builder.set_validation(key::AnyDirectory);
    builder.build()
}
