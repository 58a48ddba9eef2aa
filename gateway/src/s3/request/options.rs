//! Refuses the headers and parameters that a call would ignore, although a client relies on their effect.
//! Those that are not listed here are hints, such as a storage class, or mean nothing.

use crate::http::Parameters;
use crate::s3::errors::{Result, refuse};
use crate::s3::payload;
use hyper::HeaderMap;

/// The calls that describe a new object.
const CREATING: &[&str] = &["PutObject", "CopyObject", "CreateMultipartUpload"];
const WITH_ACL: &[&str] =
    &["PutObject", "CopyObject", "CreateMultipartUpload", "CreateBucket", "PutBucketAcl", "PutObjectAcl"];
const CONDITIONAL: &[&str] = &["PutObject", "CopyObject", "CompleteMultipartUpload", "DeleteObject"];
/// Some clients repeat the upload's header with each part.
const WITH_ENCRYPTION: &[&str] = &[
    "PutObject",
    "CopyObject",
    "CreateMultipartUpload",
    "UploadPart",
    "UploadPartCopy",
    "CompleteMultipartUpload",
];

/// The beginnings of headers' names, each with the calls that honour it. The first match counts.
const HONOURED: [(&str, &[&str]); 18] = [
    ("x-amz-acl", WITH_ACL),
    ("x-amz-grant-", WITH_ACL),
    ("x-amz-object-lock-", CREATING),
    ("x-amz-bucket-object-lock-enabled", &["CreateBucket"]),
    ("x-amz-server-side-encryption-", &[]),
    ("x-amz-server-side-encryption", WITH_ENCRYPTION),
    ("x-amz-copy-source-server-side-encryption", &[]),
    ("x-amz-copy-source-range", &["UploadPartCopy"]),
    ("x-amz-if-match-size", &["DeleteObject"]),
    ("x-amz-if-match-last-modified-time", &["DeleteObject"]),
    ("x-amz-if-match-", &[]),
    ("x-amz-object-ownership", &[]),
    ("x-amz-mfa", &[]),
    ("x-amz-rename-source", &[]),
    ("x-amz-website-redirect-location", &[]),
    ("x-amz-write-offset-bytes", &[]),
    ("x-amz-bucket-namespace", &[]),
    ("content-range", &[]),
];

/// Whether a header only states what holds anyway.
fn is_default(name: &str, value: &[u8]) -> bool {
    match name {
        "x-amz-acl" => matches!(value, b"" | b"private" | b"bucket-owner-full-control"),
        "x-amz-object-ownership" => value == b"ObjectWriter",
        "x-amz-bucket-namespace" => value == b"global",
        "x-amz-bucket-object-lock-enabled" | "x-amz-server-side-encryption-bucket-key-enabled" => {
            value.eq_ignore_ascii_case(b"false")
        }
        _ => false,
    }
}

fn is_read(call: &str) -> bool {
    ["Get", "Head", "List"].into_iter().any(|verb| call.starts_with(verb))
}

pub fn check_headers(call: &str, headers: &HeaderMap) -> Result<()> {
    for (name, value) in headers {
        let name = name.as_str();
        if name == "x-amz-server-side-encryption" && is_read(call) {
            refuse!(InvalidArgument, "The header {name} is only for uploads.");
        }

        let is_ignored = match name {
            // Some clients repeat the upload's condition with each part.
            "if-match" | "if-none-match" | "if-unmodified-since" => {
                let is_step_of_upload = call.contains("Upload") && call != "AbortMultipartUpload";
                !is_read(call) && !CONDITIONAL.contains(&call) && !is_step_of_upload
            }
            _ => HONOURED
                .iter()
                .find(|(beginning, _)| name.starts_with(beginning))
                .is_some_and(|(_, calls)| !calls.contains(&call) && !is_default(name, value.as_bytes())),
        };
        if is_ignored {
            refuse!(NotImplemented, "The header {name} is not supported in {call}.");
        }
    }
    if is_read(call) { Ok(()) } else { payload::check_checksum_headers(headers) }
}

/// A parameter such as `?tagging` selects the call. The library takes one that it does not know for the plain
/// PUT or DELETE, which would replace or delete the object itself.
pub fn check_parameters(call: &str, query: &Parameters) -> Result<()> {
    let is_plain =
        matches!(call, "PutObject" | "CopyObject" | "DeleteObject" | "CreateBucket" | "DeleteBucket");
    let is_known = |name: &str| {
        let is_signature =
            matches!(name, "AWSAccessKeyId" | "Expires" | "Signature" | "content-type" | "content-md5");
        is_signature || name == "versionId" || name.to_ascii_lowercase().starts_with("x-")
    };
    if is_plain && !query.0.iter().all(|(name, _)| is_known(name)) {
        refuse!(NotImplemented, "This subresource is not supported.");
    }

    if is_plain && call != "DeleteObject" && !query.text("versionId").is_empty() {
        refuse!(InvalidArgument, "{call} takes no version id.");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::headers;
    use crate::s3::errors::outcome;

    #[test]
    fn an_option_passes_only_to_the_calls_that_honour_it() {
        for (call, text, code) in [
            ("UploadPart", "x-amz-acl: private\nx-amz-storage-class: GLACIER\nif-none-match: *", "OK"),
            ("PutObject", "x-amz-acl: public-read\nx-amz-server-side-encryption: AES256", "OK"),
            (
                "CreateBucket",
                "x-amz-bucket-object-lock-enabled: True\nx-amz-object-ownership: ObjectWriter",
                "OK",
            ),
            ("UploadPart", "x-amz-acl: public-read", "NotImplemented"),
            ("CompleteMultipartUpload", "x-amz-object-lock-mode: COMPLIANCE", "NotImplemented"),
            ("CreateBucket", "x-amz-object-ownership: BucketOwnerEnforced", "NotImplemented"),
            ("PutObject", "x-amz-server-side-encryption-customer-key: k", "NotImplemented"),
            ("PutObject", "content-range: bytes 0-0/9", "NotImplemented"),
            ("PutObject", "x-amz-checksum-sha512: a", "NotImplemented"),
            ("CopyObject", "x-amz-copy-source-range: bytes=0-0", "NotImplemented"),
            ("PutObjectTagging", "if-match: a", "NotImplemented"),
            ("DeleteObject", "x-amz-mfa: 1 2", "NotImplemented"),
            ("GetObject", "x-amz-server-side-encryption: AES256", "InvalidArgument"),
        ] {
            assert_eq!(outcome(check_headers(call, &headers(text))), code, "{call} {text}");
        }
    }

    #[test]
    fn an_unknown_subresource_does_not_delete_its_object() {
        let check = |call, query| outcome(check_parameters(call, &Parameters::parse(query)));
        assert_eq!(check("DeleteObject", "versionId=1&X-Amz-Date=0"), "OK");
        assert_eq!(check("DeleteObject", "annotation"), "NotImplemented");
        assert_eq!(check("PutObject", "versionId=1"), "InvalidArgument");
        assert_eq!(check("GetObject", "partNumber=1"), "OK");
    }
}
