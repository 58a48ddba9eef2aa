//! Refuses what `s3s` would accept: unsigned `x-amz-*` headers, Signature Version 2, forms, and options that
//! it would silently ignore.
//!
//! A signature is in one of two places, and lists the headers that it covers:
//!
//! ```text
//! Authorization: AWS4-HMAC-SHA256 Credential=KEY/DATE/REGION/s3/aws4_request, SignedHeaders=a;b, Signature=…
//! ?X-Amz-Credential=KEY/…&X-Amz-SignedHeaders=a;b&X-Amz-Expires=SECONDS&X-Amz-Signature=…     (presigned)
//! ```
//!
//! The library verifies only the listed headers, but obeys all. The holder of a presigned PUT could add
//! `x-amz-copy-source`, and so copy any object that the signer can read.

use crate::http::{self, Parameters, Request, Response, text_header};
use hyper::{HeaderMap, Method, StatusCode, Uri, header};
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

/// What a signature says about itself.
struct Claim<'r> {
    credential: &'r str,
    signed_headers: &'r str,
}

/// The access key that a request claims. The library verifies the claim.
pub fn access_key(request: &Request) -> S3Result<String> {
    let headers = request.headers();
    let query = Parameters::of_query(request.uri());

    let is_version_2 = query.has("Signature") || authorization(headers).starts_with("AWS ");
    if is_version_2 {
        return Err(s3_error!(
            InvalidRequest,
            "The authorization mechanism you have provided is not supported. Please use AWS4-HMAC-SHA256."
        ));
    }
    // The library would hold the whole file in memory.
    if request.method() == Method::POST && is_form(headers) {
        return Err(s3_error!(NotImplemented, "Uploads by POST are not supported: use a presigned PUT."));
    }

    let claim = Claim::find(headers, &query)?;
    claim.check_covers(headers)?;
    Ok(claim.credential.split('/').next().unwrap_or_default().to_owned())
}

fn authorization(headers: &HeaderMap) -> &str {
    text_header(headers, header::AUTHORIZATION).unwrap_or_default()
}

fn is_form(headers: &HeaderMap) -> bool {
    headers.get_all(header::CONTENT_TYPE).iter().any(|value| {
        String::from_utf8_lossy(value.as_bytes()).to_ascii_lowercase().contains("multipart/form-data")
    })
}

impl<'r> Claim<'r> {
    /// With two signatures, the library might verify another one than is checked here.
    fn find(headers: &'r HeaderMap, query: &'r Parameters) -> S3Result<Self> {
        let is_presigned = query.has("X-Amz-Signature");
        let value = authorization(headers);
        match (is_presigned, headers.get_all(header::AUTHORIZATION).iter().count()) {
            (true, 0) => Self::of_query(query),
            (false, _) if value.is_empty() => Err(s3_error!(AccessDenied, "The request is not signed.")),
            (false, 1) => Self::of_header(value).ok_or_else(|| s3_error!(AuthorizationHeaderMalformed)),
            _ => Err(s3_error!(InvalidArgument, "Only one authentication mechanism is allowed.")),
        }
    }

    fn of_header(value: &'r str) -> Option<Self> {
        Some(Self {
            credential: field(value, "Credential=")?,
            signed_headers: field(value, "SignedHeaders=")?,
        })
    }

    fn of_query(query: &'r Parameters) -> S3Result<Self> {
        let Ok(0..=PRESIGNED_SECONDS_MAX) = query.text("X-Amz-Expires").parse() else {
            return Err(s3_error!(
                AuthorizationQueryParametersError,
                "X-Amz-Expires must be at most {PRESIGNED_SECONDS_MAX} seconds."
            ));
        };
        Ok(Self {
            credential: query.text("X-Amz-Credential"),
            signed_headers: query.text("X-Amz-SignedHeaders"),
        })
    }

    fn check_covers(&self, headers: &HeaderMap) -> S3Result<()> {
        for (name, value) in headers.iter().filter(|(name, _)| needs_signature(name.as_str())) {
            let is_listed = self.signed_headers.split(';').any(|signed| signed == name.as_str());
            // The library leaves any other value out of the signature.
            let is_utf8 = str::from_utf8(value.as_bytes()).is_ok();
            if !is_listed || !is_utf8 {
                return Err(s3_error!(AccessDenied, "The header {name} is not signed."));
            }
        }
        Ok(())
    }
}

/// The payload's hash is part of the signature anyway.
fn needs_signature(header: &str) -> bool {
    header == "host" || (header.starts_with("x-amz-") && header != "x-amz-content-sha256")
}

/// The library rejects a region such as s3cmd's default "US". This error makes the client sign again with a
/// valid one.
pub fn refuse_invalid_region(request: &Request) -> Option<Response> {
    let region = field(authorization(request.headers()), "Credential=")?.split('/').nth(2)?;
    if region.is_empty() || s3s::region::Region::new(region.into()).is_ok() {
        return None;
    }

    let error = "<Error><Code>AuthorizationHeaderMalformed</Code>\
        <Message>The region is invalid.</Message><Region>us-east-1</Region></Error>";
    let mut response = http::response("application/xml", error.to_owned());
    *response.status_mut() = StatusCode::BAD_REQUEST;
    Some(response)
}

/// A field that occurs once in the Authorization header.
fn field<'h>(authorization: &'h str, name: &str) -> Option<&'h str> {
    let (_, rest) = authorization.split_once(name)?;
    if rest.contains(name) { None } else { rest.split(',').next() }
}

/// The library calls this after it has verified the signature, and before it reads the body.
pub struct Verified(pub Arc<AtomicBool>);

#[async_trait::async_trait]
impl S3Access for Verified {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result<()> {
        context.credentials().ok_or_else(|| s3_error!(AccessDenied))?;
        self.0.store(true, Ordering::Relaxed);

        check_options(context.headers())?;
        check_subresource(context.s3_op().name(), context.uri())
    }
}

fn check_options(headers: &HeaderMap) -> S3Result<()> {
    for (name, value) in headers {
        let is_unsupported = match name.as_str() {
            "x-amz-acl" => !matches!(value.as_bytes(), b"" | b"private" | b"bucket-owner-full-control"),
            "x-amz-bucket-object-lock-enabled" => value.as_bytes().eq_ignore_ascii_case(b"true"),
            name => UNSUPPORTED.iter().any(|prefix| name.starts_with(prefix)),
        };
        if is_unsupported {
            return Err(s3_error!(NotImplemented, "The header {name} is not supported."));
        }
    }
    Ok(())
}

/// A parameter such as `?tagging` selects the call. The library takes one that it does not know for the plain
/// PUT or DELETE, which would replace or delete the object itself.
fn check_subresource(call: &str, uri: &Uri) -> S3Result<()> {
    let is_plain =
        matches!(call, "PutObject" | "CopyObject" | "DeleteObject" | "CreateBucket" | "DeleteBucket");
    let is_known = |name: &str| name == "versionId" || name.to_ascii_lowercase().starts_with("x-");
    if is_plain && !Parameters::of_query(uri).0.iter().all(|(name, _)| is_known(name)) {
        return Err(s3_error!(NotImplemented, "This subresource is not supported."));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::{headers, request};
    use crate::s3::errors::outcome;

    const HEADER: &str = "authorization: AWS4-HMAC-SHA256 Credential=KEY/1/eu/s3, SignedHeaders=host;x-amz-a";
    const QUERY: &str = "X-Amz-Signature=0&X-Amz-Credential=KEY%2F1&X-Amz-SignedHeaders=host&X-Amz-Expires";

    #[test]
    fn the_key_is_in_the_header_or_in_the_query() {
        for text in [
            format!("GET /\n{HEADER}\nhost: h\nx-amz-a: é\nx-amz-content-sha256: 0\nrange: r"),
            format!("GET /?{QUERY}=604800\nhost: h"),
        ] {
            assert_eq!(access_key(&request(text).unwrap()).unwrap(), "KEY");
        }
    }

    #[test]
    fn missing_ambiguous_and_partial_signatures_are_refused() {
        for (text, code) in [
            ("GET /", "AccessDenied"),
            ("GET /?Signature=0", "InvalidRequest"),
            ("GET /\nauthorization: AWS KEY:0", "InvalidRequest"),
            (&format!("POST /\n{HEADER}\ncontent-type: Multipart/Form-Data"), "NotImplemented"),
            (&format!("GET /?{QUERY}=604801"), "AuthorizationQueryParametersError"),
            (&format!("GET /?{QUERY}=1\n{HEADER}"), "InvalidArgument"),
            (&format!("GET /\n{HEADER}\n{HEADER}"), "InvalidArgument"),
            (&format!("GET /\n{HEADER}, SignedHeaders=host"), "AuthorizationHeaderMalformed"),
            (&format!("PUT /?{QUERY}=1\nx-amz-copy-source: /b/k"), "AccessDenied"),
            (&format!("GET /\n{HEADER}bc\nx-amz-a: 1"), "AccessDenied"),
        ] {
            assert_eq!(outcome(access_key(&request(text).unwrap())), code, "{text}");
        }

        let binary = request([b"GET /\nx-amz-a: \xff\n", HEADER.as_bytes()].concat()).unwrap();
        assert_eq!(outcome(access_key(&binary)), "AccessDenied");
    }

    #[test]
    fn only_an_invalid_region_is_corrected() {
        for (region, is_refused) in [("eu", false), ("", false), ("US", true)] {
            let request = request(format!("GET /\n{}", HEADER.replace("eu", region))).unwrap();
            assert_eq!(refuse_invalid_region(&request).is_some(), is_refused, "{region}");
        }
    }

    #[test]
    fn options_that_would_have_no_effect_are_refused() {
        check_options(&headers("x-amz-acl: private\nx-amz-bucket-object-lock-enabled: false")).unwrap();
        for text in [
            "x-amz-acl: public-read",
            "x-amz-bucket-object-lock-enabled: True",
            "x-amz-server-side-encryption-customer-key: k",
        ] {
            assert_eq!(outcome(check_options(&headers(text))), "NotImplemented", "{text}");
        }
    }

    #[test]
    fn an_unknown_subresource_does_not_delete_its_object() {
        let check = |call, target| outcome(check_subresource(call, &Uri::from_static(target)));
        assert_eq!(check("DeleteObject", "/b/k?versionId=1&X-Amz-Date=0"), "OK");
        assert_eq!(check("DeleteObject", "/b/k?annotation"), "NotImplemented");
        assert_eq!(check("GetObject", "/b/k?partNumber=1"), "OK");
    }
}
