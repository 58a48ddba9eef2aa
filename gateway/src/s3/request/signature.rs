//! Reads whose signature a request has, and refuses what `s3s` would accept although the signature does not
//! cover it.
//!
//! A signature has one of three forms. Those of version 4 list the headers that they cover:
//!
//! ```text
//! Authorization: AWS4-HMAC-SHA256 Credential=KEY/DATE/REGION/s3/aws4_request, SignedHeaders=a;b, Signature=…
//! ?X-Amz-Credential=KEY/…&X-Amz-SignedHeaders=a;b&X-Amz-Expires=SECONDS&X-Amz-Signature=…     (presigned)
//! ?AWSAccessKeyId=KEY&Expires=TIME&Signature=…                                   (presigned, version 2)
//! ```
//!
//! Each header `x-amz-*` must be listed. Otherwise the holder of a presigned PUT could add
//! `x-amz-copy-source`, and so copy any object that the signer can read.

use crate::http::{self, Parameters, Request, Response, text_header};
use hyper::{HeaderMap, StatusCode, header};
use s3s::{S3Result, s3_error};
use std::collections::HashSet;

const PRESIGNED_SECONDS_MAX: u64 = 7 * 86_400;
/// Version 2 covers only some parameters, so the holder of a link could add one that selects another call or
/// widens a listing.
const VERSION_2_CALLS: [&str; 13] = [
    "AbortMultipartUpload",
    "CompleteMultipartUpload",
    "CopyObject",
    "CreateMultipartUpload",
    "DeleteObject",
    "GetObject",
    "GetObjectAcl",
    "GetObjectTagging",
    "HeadObject",
    "ListParts",
    "PutObject",
    "PutObjectTagging",
    "UploadPart",
];

/// Who a request says that it is from. The library verifies that.
#[derive(Debug)]
pub struct Claim {
    pub access_key: String,
    pub is_version_2: bool,
}

/// What a signature of version 4 says about itself.
struct Version4<'r> {
    credential: &'r str,
    signed_headers: &'r str,
}

/// None: the request is not signed.
pub fn claim(request: &Request) -> S3Result<Option<Claim>> {
    let headers = request.headers();
    let query = Parameters::of_query(request.uri());
    if authorization(headers).starts_with("AWS ") {
        return Err(use_version_4());
    }

    // With two signatures, the library might verify another one than is checked here.
    let in_headers = headers.get_all(header::AUTHORIZATION).iter().filter(|value| !value.is_empty()).count();
    let signature = match (in_headers, query.has("X-Amz-Signature"), query.has("Signature")) {
        (0, false, false) => return Ok(None),
        (0, false, true) => return claim_version_2(headers, &query).map(Some),
        (0, true, false) => Version4::of_query(&query)?,
        (1, false, false) => Version4::of_header(authorization(headers))
            .ok_or_else(|| s3_error!(AuthorizationHeaderMalformed))?,
        _ => return Err(s3_error!(InvalidArgument, "Only one authentication mechanism is allowed.")),
    };

    signature.check_covers(headers)?;
    let access_key = signature.credential.split('/').next().unwrap_or_default().to_owned();
    Ok(Some(Claim { access_key, is_version_2: false }))
}

fn use_version_4() -> s3s::S3Error {
    s3_error!(
        InvalidRequest,
        "The authorization mechanism you have provided is not supported. Please use AWS4-HMAC-SHA256."
    )
}

/// The library leaves out of the signature what is repeated, and what is not UTF-8.
fn claim_version_2(headers: &HeaderMap, query: &Parameters) -> S3Result<Claim> {
    let names: HashSet<_> = query.0.iter().map(|(name, _)| name.to_ascii_lowercase()).collect();
    let has_repeated = names.len() < query.0.len()
        || ["content-md5", "content-type"].into_iter().any(|name| headers.get_all(name).iter().count() > 1);
    let has_binary = headers.iter().any(|(name, value)| {
        let is_covered = name.as_str().starts_with("x-amz-") || name.as_str().starts_with("content-");
        is_covered && str::from_utf8(value.as_bytes()).is_err()
    });
    // The signed text has the values unescaped, so a parameter could be moved into the one before it.
    let hides_parameter = query.0.iter().any(|(_, value)| {
        let value = String::from_utf8_lossy(value);
        ["&versionId=", "&uploadId=", "&response-"].into_iter().any(|name| value.contains(name))
    });
    if has_repeated || has_binary || hides_parameter {
        return Err(s3_error!(AccessDenied, "A header or a parameter is not signed."));
    }
    Ok(Claim { access_key: query.text("AWSAccessKeyId").to_owned(), is_version_2: true })
}

pub fn check_version_2_covers(call: &str) -> S3Result<()> {
    if VERSION_2_CALLS.contains(&call) { Ok(()) } else { Err(use_version_4()) }
}

/// The access key in a presigned URL.
pub fn key_in_query(query: &Parameters) -> &str {
    let credential = query.text(if query.has("Signature") { "AWSAccessKeyId" } else { "X-Amz-Credential" });
    credential.split('/').next().unwrap_or_default()
}

fn authorization(headers: &HeaderMap) -> &str {
    text_header(headers, header::AUTHORIZATION).unwrap_or_default()
}

impl<'r> Version4<'r> {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::request;
    use crate::s3::errors::outcome;

    const HEADER: &str = "authorization: AWS4-HMAC-SHA256 Credential=KEY/1/eu/s3, SignedHeaders=host;x-amz-a";
    const QUERY: &str = "X-Amz-Signature=0&X-Amz-Credential=KEY%2F1&X-Amz-SignedHeaders=host&X-Amz-Expires";

    #[test]
    fn the_key_is_in_the_header_or_in_the_query() {
        for text in [
            format!("GET /\n{HEADER}\nhost: h\nx-amz-a: é\nx-amz-content-sha256: 0\nrange: r"),
            format!("GET /?{QUERY}=604800\nhost: h"),
            "GET /?AWSAccessKeyId=KEY&Signature=0".to_owned(),
        ] {
            assert_eq!(claim(&request(text).unwrap()).unwrap().unwrap().access_key, "KEY");
        }
        assert!(claim(&request("GET /").unwrap()).unwrap().is_none());
    }

    #[test]
    fn missing_ambiguous_and_partial_signatures_are_refused() {
        for (text, code) in [
            ("GET /?Signature=0&versionId=1&versionId=1", "AccessDenied"),
            ("PUT /?Signature=0\ncontent-type: a\ncontent-type: b", "AccessDenied"),
            ("GET /\nauthorization: AWS KEY:0", "InvalidRequest"),
            (&format!("GET /?Signature=0\n{HEADER}"), "InvalidArgument"),
            (&format!("GET /?{QUERY}=604801"), "AuthorizationQueryParametersError"),
            (&format!("GET /?{QUERY}=1\n{HEADER}"), "InvalidArgument"),
            (&format!("GET /\n{HEADER}\n{HEADER}"), "InvalidArgument"),
            (&format!("GET /\n{HEADER}, SignedHeaders=host"), "AuthorizationHeaderMalformed"),
            (&format!("PUT /?{QUERY}=1\nx-amz-copy-source: /b/k"), "AccessDenied"),
            (&format!("GET /\n{HEADER}bc\nx-amz-a: 1"), "AccessDenied"),
        ] {
            assert_eq!(outcome(claim(&request(text).unwrap())), code, "{text}");
        }

        let binary = request([b"GET /\nx-amz-a: \xff\n", HEADER.as_bytes()].concat()).unwrap();
        assert_eq!(outcome(claim(&binary)), "AccessDenied");
    }

    #[test]
    fn only_an_invalid_region_is_corrected() {
        for (region, is_refused) in [("eu", false), ("", false), ("US", true)] {
            let request = request(format!("GET /\n{}", HEADER.replace("eu", region))).unwrap();
            assert_eq!(refuse_invalid_region(&request).is_some(), is_refused, "{region}");
        }
    }

    #[test]
    fn a_link_of_version_2_serves_only_calls_that_it_names() {
        assert_eq!(outcome(check_version_2_covers("PutObject")), "OK");
        assert_eq!(outcome(check_version_2_covers("PutObjectLegalHold")), "InvalidRequest");
    }
}
