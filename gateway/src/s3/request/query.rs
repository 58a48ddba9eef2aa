//! Headers that travel in the query. The SDKs move them there when they presign a URL.

use crate::http::Parameters;
use crate::s3::errors::{Result, refuse};
use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};

/// Parts of a signature of version 4.
const AUTHENTICATION: [&str; 8] = [
    "x-amz-algorithm",
    "x-amz-content-sha256",
    "x-amz-credential",
    "x-amz-date",
    "x-amz-expires",
    "x-amz-security-token",
    "x-amz-signature",
    "x-amz-signedheaders",
];
/// The JavaScript SDK presigns the checksum of an empty body, whatever will be uploaded.
const EMPTY_CRC32: (&str, &[u8]) = ("x-amz-checksum-crc32", b"AAAAAA==");

/// A signature of version 4 covers the query. One of version 2 covers these parameters as headers.
pub fn promote_headers(query: &Parameters, headers: &mut HeaderMap, is_version_2: bool) -> Result<()> {
    for (name, value) in &query.0 {
        let name = name.to_ascii_lowercase();
        let is_header = if is_version_2 {
            name.starts_with("x-amz-") || name == "content-type" || name == "content-md5"
        } else {
            name.starts_with("x-amz-")
                && !AUTHENTICATION.contains(&&*name)
                && (&*name, &value[..]) != EMPTY_CRC32
        };
        if !is_header {
            continue;
        }

        let (Ok(name), Ok(text)) = (name.parse::<HeaderName>(), str::from_utf8(value)) else {
            refuse!(InvalidArgument, "A parameter x-amz-* is no valid header.")
        };
        let Ok(value) = HeaderValue::from_str(text) else {
            refuse!(InvalidArgument, "{name} is no valid header.")
        };

        // The library trusts the signature of version 2 to cover what was sent.
        let sent = headers.entry(&name).or_insert_with(|| value.clone());
        if *sent != value && !is_version_2 {
            refuse!(InvalidArgument, "{name} has different values in the query and in the headers.");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::headers;
    use crate::s3::errors::outcome;

    fn promote(query: &str, sent: &str, is_version_2: bool) -> Result<HeaderMap> {
        let mut sent = headers(sent);
        promote_headers(&Parameters::parse(query), &mut sent, is_version_2).map(|()| sent)
    }

    #[test]
    fn options_become_headers_and_the_signature_does_not() {
        let query = "X-Amz-Acl=private&X-Amz-Date=1&content-type=a/b&x-amz-checksum-crc32=AAAAAA==";
        assert_eq!(promote(query, "", false).unwrap(), headers("x-amz-acl: private"));
        assert_eq!(promote("content-type=a/b", "", true).unwrap(), headers("content-type: a/b"));
    }

    #[test]
    fn an_option_has_one_valid_value() {
        assert_eq!(outcome(promote("x-amz-acl=a", "x-amz-acl: a", false)), "OK");
        for query in ["x-amz-acl=b", "x-amz-meta-a=%0A", "x-amz-meta-a=%FF", "x-amz-a%20b=c"] {
            assert_eq!(outcome(promote(query, "x-amz-acl: a", false)), "InvalidArgument", "{query}");
        }
    }
}
