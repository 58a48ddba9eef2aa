//! Refuses what `s3s` would accept: unsigned `x-amz-*` headers, Signature Version 2, forms, and options that
//! it would silently ignore.

use crate::http::{self, Parameters, Request, Response, text_header};
use hyper::{Method, StatusCode, header};
use s3s::access::{S3Access, S3AccessContext};
use s3s::{S3Result, s3_error};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

const PRESIGNED_SECONDS_MAX: u64 = 7 * 86_400;
/// A client that sends one of these relies on its effect.
const UNSUPPORTED: [&str; 8] = [
    "x-amz-server-side-encryption",
    "x-amz-copy-source-server-side-encryption",
    "x-amz-object-lock-",
    "x-amz-grant-",
    "x-amz-write-offset-bytes",
    "x-amz-website-redirect-location",
    "x-amz-if-match-",
    "x-amz-rename-source",
];

/// The access key that a request claims. The library verifies the claim.
pub fn access_key(request: &Request) -> S3Result<String> {
    let headers = request.headers();
    let query = Parameters::parse(request.uri().query().unwrap_or_default());
    let authorization = text_header(headers, header::AUTHORIZATION).unwrap_or_default();
    if query.has("Signature") || authorization.starts_with("AWS ") {
        return Err(s3_error!(
            InvalidRequest,
            "The authorization mechanism you have provided is not supported. Please use AWS4-HMAC-SHA256."
        ));
    }

    // The library would hold the whole file in memory.
    let is_form = |value: &header::HeaderValue| {
        String::from_utf8_lossy(value.as_bytes()).to_ascii_lowercase().contains("multipart/form-data")
    };
    if request.method() == Method::POST && headers.get_all(header::CONTENT_TYPE).iter().any(is_form) {
        return Err(s3_error!(NotImplemented, "Uploads by POST are not supported: use a presigned PUT."));
    }

    let (credential, signed) =
        match (query.has("X-Amz-Signature"), headers.get_all(header::AUTHORIZATION).iter().count()) {
            (true, 0)
                if query
                    .text("X-Amz-Expires")
                    .parse()
                    .is_ok_and(|seconds: u64| seconds <= PRESIGNED_SECONDS_MAX) =>
            {
                (query.text("X-Amz-Credential"), query.text("X-Amz-SignedHeaders"))
            }
            (true, 0) => {
                return Err(s3_error!(
                    AuthorizationQueryParametersError,
                    "X-Amz-Expires must be at most {PRESIGNED_SECONDS_MAX} seconds."
                ));
            }
            (false, _) if authorization.is_empty() => {
                return Err(s3_error!(AccessDenied, "The request is not signed."));
            }
            (false, 1) => field(authorization, "Credential=")
                .zip(field(authorization, "SignedHeaders="))
                .ok_or_else(|| s3_error!(AuthorizationHeaderMalformed))?,
            _ => return Err(s3_error!(InvalidArgument, "Only one authentication mechanism is allowed.")),
        };

    for (name, value) in headers {
        // The payload's hash is part of the signature anyway. The library leaves a value that is not UTF-8
        // out of it.
        let needs_signature =
            name == header::HOST || (name.as_str().starts_with("x-amz-") && name != "x-amz-content-sha256");
        if needs_signature
            && (!signed.split(';').any(|signed| signed == name.as_str())
                || str::from_utf8(value.as_bytes()).is_err())
        {
            return Err(s3_error!(AccessDenied, "The header {name} is not signed."));
        }
    }

    Ok(credential.split('/').next().unwrap_or_default().to_owned())
}

/// The library rejects a region such as s3cmd's default "US". This error makes the client sign again with a
/// valid one.
pub fn invalid_region(request: &Request) -> Option<Response> {
    let region =
        field(text_header(request.headers(), header::AUTHORIZATION)?, "Credential=")?.split('/').nth(2)?;
    (!region.is_empty() && s3s::region::Region::new(region.into()).is_err()).then(|| {
        let error = "<Error><Code>AuthorizationHeaderMalformed</Code><Message>The region is invalid.</Message><Region>us-east-1</Region></Error>";
        let mut response = http::response("application/xml", error.to_owned());
        *response.status_mut() = StatusCode::BAD_REQUEST;
        response
    })
}

/// A field that occurs once in the Authorization header.
fn field<'h>(authorization: &'h str, name: &str) -> Option<&'h str> {
    authorization.split_once(name).filter(|(_, rest)| !rest.contains(name))?.1.split(',').next()
}

/// The library calls this after it has verified the signature, and before it reads the body.
pub struct Verified(pub Arc<AtomicBool>);

#[async_trait::async_trait]
impl S3Access for Verified {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result<()> {
        context.credentials().ok_or_else(|| s3_error!(AccessDenied))?;
        self.0.store(true, Ordering::Relaxed);
        let unsupported = context.headers().iter().find(|(name, value)| match name.as_str() {
            "x-amz-acl" => !matches!(value.as_bytes(), b"" | b"private" | b"bucket-owner-full-control"),
            "x-amz-bucket-object-lock-enabled" => value.as_bytes().eq_ignore_ascii_case(b"true"),
            name => UNSUPPORTED.iter().any(|prefix| name.starts_with(prefix)),
        });
        if let Some((name, _)) = unsupported {
            return Err(s3_error!(NotImplemented, "The header {name} is not supported."));
        }

        // The library takes a call that it does not know for the plain PUT or DELETE.
        let is_plain = matches!(
            context.s3_op().name(),
            "PutObject" | "CopyObject" | "DeleteObject" | "CreateBucket" | "DeleteBucket"
        );
        let is_known = |name: &str| name == "versionId" || name.to_ascii_lowercase().starts_with("x-");

        if is_plain
            && !Parameters::parse(context.uri().query().unwrap_or_default())
                .0
                .iter()
                .all(|(name, _)| is_known(name))
        {
            return Err(s3_error!(NotImplemented, "This subresource is not supported."));
        }
        Ok(())
    }
}
