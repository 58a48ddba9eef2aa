//! The entry points of the gateway's targets in `tests/fuzz`. Each takes any bytes, and panics if a parser
//! breaks one of its promises. The tests below run them on damaged samples, without libFuzzer.

pub use crate::console::fuzz::console_request;
pub use crate::s3::fuzz::{s3_chunked, s3_key, s3_record, s3_request};
pub use crate::webdav::fuzz::{webdav_request, webdav_xml};

use crate::http::{Parameters, encode};

/// Any bytes survive as a value, and any form means the same once it is encoded again.
pub fn form(input: &[u8]) {
    let with_value = Parameters::parse(&format!("path={}&flag", encode(input)));
    assert_eq!(with_value.0, [("path".to_owned(), input.to_vec()), ("flag".to_owned(), Vec::new())]);

    let parsed = Parameters::parse(&String::from_utf8_lossy(input)).0;
    let pairs: Vec<_> = parsed.iter().map(|(name, value)| encode(name) + "=" + &encode(value)).collect();
    assert_eq!(Parameters::parse(&pairs.join("&")).0, parsed);
}

/// Asserts that a path is absolute, is the only spelling of its file, and is not hidden.
pub(crate) fn assert_plain_path(path: &[u8]) {
    assert!(path.starts_with(b"/") && !path.contains(&0));
    for name in path.strip_suffix(b"/").unwrap_or(path).split(|byte| *byte == b'/').skip(1) {
        assert!(!matches!(name, b"" | b"." | b".."));
        assert!(!name.starts_with(dfs_client::TEMPORARY_PREFIX.as_bytes()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::{Index, select};

    /// A case is cheap, so even a run with few cases tries many inputs.
    const INPUTS_PER_CASE: usize = 16;
    /// Text with a meaning to some parser, separated by `|`.
    const TOKENS: &str = "|/|/../|%|%2e|%00|%FF|+|&|=|;|,|:|-|\"|W/|<|>|[|]|(|)| |\r\n|0|é|<a>|</a>|\
        18446744073709551615|/.dfs-upload";

    /// Random bytes would fail each parser's first check, so this replaces a few short runs in a valid input.
    fn damaged(sample: &str) -> impl Strategy<Value = Vec<u8>> {
        let tokens: Vec<Vec<u8>> = TOKENS.split('|').map(Vec::from).collect();
        let insertion = prop_oneof![3 => select(tokens), 1 => vec(any::<u8>(), 0..3)];

        vec((any::<Index>(), 0..4_usize, insertion), 1..4).prop_map(|edits| {
            let mut input = sample.as_bytes().to_vec();
            for (position, removed, inserted) in edits {
                let start = position.index(input.len() + 1);
                input.splice(start..input.len().min(start + removed), inserted);
            }
            input
        })
    }

    fn drive(target: fn(&[u8]), samples: &[&str]) {
        target(b"");
        for sample in samples {
            target(sample.as_bytes());
            proptest!(|(inputs in vec(damaged(sample), 1..2 * INPUTS_PER_CASE))| {
                for input in inputs {
                    target(&input);
                }
            });
        }
    }

    #[test]
    fn forms() {
        drive(form, &["path=/a+b%FF&flag&&c%3D=d=e"]);
    }

    #[test]
    fn console_requests() {
        drive(
            console_request,
            &[
                "POST /?user=1:2\nx-dfs-console: 1\ncookie: a=b; dfs-c=t",
                "GET /\nrange: bytes=2-40\nif-range: e",
            ],
        );
    }

    #[test]
    fn s3_requests() {
        drive(
            s3_request,
            &[
                "PUT /\nauthorization: Credential=K/1/US, SignedHeaders=host;x-amz-a\nhost: h\nx-amz-a: 1",
                "GET /?X-Amz-Signature&X-Amz-Credential=K&X-Amz-SignedHeaders=host&X-Amz-Expires=9\nhost: h",
                "PUT /\nx-amz-meta-a: b\ncontent-encoding: aws-chunked,gzip\nx-amz-tagging: a=b&c",
                "GET /\nrange: bytes=2-8\nif-match: W/\"e\", x",
                "GET /\nif-modified-since: Thu, 01 Jan 1970 00:00:01 GMT",
            ],
        );
    }

    #[test]
    fn s3_keys() {
        drive(s3_key, &["bucket\na/é/.c/\na/\n/", "YWJj", "12-ff"]);
    }

    #[test]
    fn s3_chunks() {
        drive(
            s3_chunked,
            &["\x023;s=1\r\nabc\r\n0;s=2\r\n\r\n", "\x04a\r\n0123456789\r\n1\r\nx\r\n0\r\nsum:1\r\n"],
        );
    }

    #[test]
    fn s3_records() {
        drive(
            s3_record,
            &[
                r#"{"headers":{"x-amz-meta-a":"b","expires":"c","set-cookie":"d"},"tags":{"k":"v"}}"#,
                r#"{"content":{"etag":"a-2","checksum":["x-amz-checksum-sha1","s"],"parts":[[4,2],[9,1]]}}"#,
            ],
        );
    }

    #[test]
    fn webdav_requests() {
        drive(
            webdav_request,
            &[
                "MOVE /a/./b%20/\ndestination: /a/c/../d\nauthorization: Basic YTpi",
                "PUT /a\nif: <http://localhost/a> (<urn:t> [\"e\"]) (Not [W/\"f\"])",
                "PUT /a\nif-match: \"e\", W/\"f\"\nif-none-match: \"g\"",
            ],
        );
    }

    #[test]
    fn webdav_documents() {
        let deep = "<a>".repeat(33) + &"</a>".repeat(33);
        drive(webdav_xml, &[r#"["<p:a xmlns:p='urn:x'>b&amp;</p:a>","<c/>"]"#, "<!DOCTYPE a><a/>", &deep]);
    }
}
