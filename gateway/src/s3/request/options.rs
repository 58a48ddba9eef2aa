//! Refuses the headers and parameters that a call would ignore, although a client relies on their effect.
//!
//! A header `x-amz-*` or `if-*` passes only to the calls that are listed for it. So one that the gateway does not
//! know, or that Amazon adds later, fails a call that changes something.

use crate::http::Parameters;
use crate::s3::errors::{Result, refuse};
use crate::s3::payload;
use hyper::HeaderMap;
use s3s::dto::{Timestamp, TimestampFormat};

/// The calls that describe a new object.
const CREATING: &[&str] = &["PutObject", "CopyObject", "CreateMultipartUpload"];
const COPYING: &[&str] = &["CopyObject", "UploadPartCopy"];
const WITH_ACL: &[&str] =
    &["PutObject", "CopyObject", "CreateMultipartUpload", "CreateBucket", "PutBucketAcl", "PutObjectAcl"];
/// Some clients repeat the upload's headers with each part.
const WRITING: &[&str] = &[
    "PutObject",
    "CopyObject",
    "CreateMultipartUpload",
    "UploadPart",
    "UploadPartCopy",
    "CompleteMultipartUpload",
];
const FETCHING: &[&str] = &["GetObject", "HeadObject"];

/// Headers, and the calls that honour them. A name may have several rows.
const HONOURED: &[(&[&str], &[&str])] = &[
    (&["if-match", "if-none-match", "if-unmodified-since"], WRITING),
    (&["if-match", "if-none-match", "if-unmodified-since"], &["DeleteObject"]),
    (&["if-match", "if-unmodified-since"], FETCHING),
    (&["x-amz-acl", "x-amz-grant-full-control", "x-amz-grant-read", "x-amz-grant-read-acp"], WITH_ACL),
    (&["x-amz-grant-write", "x-amz-grant-write-acp"], WITH_ACL),
    (&["x-amz-bucket-object-lock-enabled"], &["CreateBucket"]),
    (&["x-amz-copy-source", "x-amz-source-expected-bucket-owner"], COPYING),
    (&["x-amz-copy-source-if-match", "x-amz-copy-source-if-none-match"], COPYING),
    (&["x-amz-copy-source-if-modified-since", "x-amz-copy-source-if-unmodified-since"], COPYING),
    (&["x-amz-copy-source-range"], &["UploadPartCopy"]),
    (&["x-amz-if-match-last-modified-time", "x-amz-if-match-size"], &["DeleteObject"]),
    (&["x-amz-mp-object-size"], &["CompleteMultipartUpload"]),
    (&["x-amz-object-lock-legal-hold", "x-amz-object-lock-mode"], CREATING),
    (&["x-amz-object-lock-retain-until-date", "x-amz-tagging"], CREATING),
    (&["x-amz-server-side-encryption"], WRITING),
    (&["x-amz-transition-default-minimum-object-size"], &["PutBucketLifecycleConfiguration"]),
];

/// Headers of responses, which ask for nothing. s3cmd sends those of a HEAD back when it copies the object.
const ECHOED: [&str; 6] = [
    "x-amz-delete-marker",
    "x-amz-expiration",
    "x-amz-mp-parts-count",
    "x-amz-request-id",
    "x-amz-tagging-count",
    "x-amz-version-id",
];

/// The beginnings of the headers that any call may have: they are handled for all calls, or promise nothing.
const GENERAL: &[&str] = &[
    "x-amz-algorithm",
    "x-amz-api-version",
    "x-amz-bucket-object-lock-token",
    "x-amz-bypass-governance-retention",
    "x-amz-checksum-",
    "x-amz-content-sha256",
    "x-amz-credential",
    "x-amz-date",
    "x-amz-decoded-content-length",
    "x-amz-expected-bucket-owner",
    "x-amz-meta-",
    "x-amz-metadata-directive",
    "x-amz-request-payer",
    "x-amz-sdk-",
    "x-amz-security-token",
    "x-amz-signature",
    "x-amz-storage-class",
    "x-amz-tagging-directive",
    "x-amz-trailer",
    "x-amz-user-agent",
];

/// The beginnings of the headers that a read must honour. Without any other, it only returns more.
const BINDING_READS: [&str; 4] =
    ["if-match", "if-unmodified-since", "x-amz-if-match", "x-amz-server-side-encryption"];

/// Whether a header only states what holds anyway.
fn is_default(name: &str, value: &[u8]) -> bool {
    match name {
        "x-amz-acl" => matches!(value, b"" | b"private" | b"bucket-owner-full-control"),
        "x-amz-object-ownership" => value == b"ObjectWriter",
        "x-amz-tagging" => value.is_empty(),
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

fn is_binding(call: &str, name: &str) -> bool {
    let begins = |beginning: &&str| name.starts_with(*beginning);
    if is_read(call) {
        return BINDING_READS.iter().any(begins);
    }
    if CREATING.contains(&call) && ECHOED.contains(&name) {
        return false;
    }
    ["x-amz-", "if-", "content-range"].iter().any(begins) && !GENERAL.iter().any(begins)
}

/// Whether the code that honours a header could take this value for no header.
fn is_unreadable(call: &str, name: &str, value: &[u8]) -> bool {
    let text = String::from_utf8_lossy(value);
    match name {
        "if-unmodified-since" => {
            !is_read(call) && Timestamp::parse(TimestampFormat::HttpDate, &text).is_err()
        }
        "x-amz-acl" => !text.is_ascii(),
        _ => false,
    }
}

pub fn check_headers(call: &str, headers: &HeaderMap) -> Result<()> {
    for (name, value) in headers {
        let name = name.as_str();
        if name == "x-amz-server-side-encryption" && is_read(call) {
            refuse!(InvalidArgument, "The header {name} is only for uploads.");
        }
        if !is_binding(call, name) || is_default(name, value.as_bytes()) {
            continue;
        }

        if !HONOURED.iter().any(|(names, calls)| names.contains(&name) && calls.contains(&call)) {
            refuse!(NotImplemented, "The header {name} is not supported in {call}.");
        }
        let is_list = name.ends_with("match") || name.starts_with("x-amz-grant-");
        let is_repeated = !is_list && headers.get_all(name).iter().count() > 1;
        if is_repeated || is_unreadable(call, name, value.as_bytes()) {
            refuse!(InvalidArgument, "The header {name} needs one valid value.");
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
    let is_unknown_call = call == "RenameObject" || (call.starts_with("List") && query.has("events"));
    if is_unknown_call || (is_plain && !query.0.iter().all(|(name, _)| is_known(name))) {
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
            ("CompleteMultipartUpload", "x-amz-tagging: a=b", "NotImplemented"),
            ("PutObject", "x-amz-object-lock-retain-until: 2030", "NotImplemented"),
            ("PutObject", "x-amz-copy-source-if-match: a", "NotImplemented"),
            ("PutObject", "if-unmodified-since: yesterday", "InvalidArgument"),
            ("GetObjectTagging", "if-match: a", "NotImplemented"),
            ("CopyObject", "x-amz-tagging-count: 1\nx-amz-expiration: a", "OK"),
            ("DeleteObject", "x-amz-version-id: 1", "NotImplemented"),
            ("GetObject", "x-amz-te: append-md5", "OK"),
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
        assert_eq!(check("ListObjects", "events"), "NotImplemented");
    }
}
