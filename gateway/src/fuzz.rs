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

    /// The valid inputs from which libFuzzer also starts.
    fn samples(name: &str) -> Vec<String> {
        let dir = format!("{}/../tests/fuzz/seeds/{name}", env!("CARGO_MANIFEST_DIR"));
        let paths = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        paths.map(|path| std::fs::read_to_string(path).unwrap()).collect()
    }

    fn drive(target: fn(&[u8]), name: &str) {
        let samples = samples(name);
        assert!(!samples.is_empty());

        target(b"");
        for sample in &samples {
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
        drive(form, "form");
    }

    #[test]
    fn console_requests() {
        drive(console_request, "console_request");
    }

    #[test]
    fn s3_requests() {
        drive(s3_request, "s3_request");
    }

    #[test]
    fn s3_keys() {
        drive(s3_key, "s3_key");
    }

    #[test]
    fn s3_chunks() {
        drive(s3_chunked, "s3_chunked");
    }

    #[test]
    fn s3_records() {
        drive(s3_record, "s3_record");
    }

    #[test]
    fn webdav_requests() {
        drive(webdav_request, "webdav_request");
    }

    #[test]
    fn webdav_documents() {
        drive(webdav_xml, "webdav_xml");
    }
}
