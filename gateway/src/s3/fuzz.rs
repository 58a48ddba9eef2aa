//! Properties of the S3 parsers.

use super::conditions::{Validators, lists_etag};
use super::key_walk::Selection;
use super::objects::read::{Portion, add_metadata};
use super::record::{Record, STORED_HEADERS};
use super::request::chunked::{ChunkError, Rechunker};
use super::request::signature;
use super::versions::file_versions;
use super::versions::label::Label;
use super::{key, listing, multipart, payload};
use crate::files;
use crate::fuzz::assert_plain_path;
use crate::http::{Parameters, testing, text_header};
use bytes::Bytes;
use dfs_client::Attr;
use hyper::header::{HeaderName, HeaderValue};
use s3s::dto::ETag;

const OBJECT_SIZE: u64 = 10;

/// The input is a request's head: its metadata, its range, its conditions and its signature.
pub fn s3_request(input: &[u8]) {
    let Some(mut request) = testing::request(input) else { return };
    let headers = request.headers();

    if let Ok(record) = Record::from_request(headers) {
        assert_eq!(Record::decode(&record.encode(), &Attr::default()), record);
    }
    if let Ok(range) = multipart::parse_copy_range(text_header(headers, "range"), OBJECT_SIZE) {
        assert!(range.start < range.end && range.end <= OBJECT_SIZE);
    }

    let object = Validators { etag: ETag::Strong("e".into()), modified: super::time(None) };
    let verdict = object.is_wanted(headers, "");
    if let Some(list) = text_header(headers, "if-match") {
        let mut listed = headers.get_all("if-match").iter().flat_map(HeaderValue::as_bytes);
        assert!(verdict.is_err() || listed.any(|byte| b"e*".contains(byte)));
        assert!(lists_etag(&format!("{list}, \"e\""), &object.etag));
    }

    if let Some(refusal) = signature::refuse_invalid_region(&request) {
        assert!(refusal.status().is_client_error());
    }
    // A signature of version 2 covers every header `x-amz-*` without listing it.
    if let Ok(Some(claim)) = signature::claim(&request)
        && !claim.is_version_2
    {
        assert!(!claim.access_key.contains('/'));

        // Nobody can add a header to an accepted request. This name is too long to be listed in it.
        let Ok(name) = format!("x-amz-{}", "a".repeat(input.len())).parse::<HeaderName>() else { return };
        request.headers_mut().insert(name, 1.into());
        assert!(signature::claim(&request).is_err());
    }
}

/// The input's lines are a bucket, a key, a prefix and a delimiter. As a whole it is a listing's marker.
pub fn s3_key(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let mut lines = text.split('\n');
    let [bucket, key, prefix, delimiter] = std::array::from_fn(|_| lines.next().unwrap_or_default());

    if let Ok(path) = key::path(bucket, key) {
        assert_plain_path(path.as_bytes());
        assert_eq!(path[1..].split_once('/'), Some((bucket, key)));

        let (dir, name) = files::split(path.as_bytes());
        assert!(files::is_within(dir, format!("/{bucket}").as_bytes()));
        assert_eq!(files::join(dir, name), path.trim_end_matches('/').as_bytes());
    }

    let selection = Selection { prefix, delimiter, after: "", limit: 1 };
    if let Some(common) = selection.common_prefix(key) {
        assert!(key.starts_with(common) && common.starts_with(prefix) && common.ends_with(delimiter));
        assert_eq!(common[prefix.len()..].matches(delimiter).count(), 1);
    }

    assert_eq!(listing::decode_token(&listing::encode_token(&text)).as_deref(), Some(&*text));
    if let Some(key) = listing::decode_token(&text) {
        assert_eq!(listing::encode_token(&key), text);
    }

    let number = file_versions::number(&text);
    assert_eq!(file_versions::number(&file_versions::format_id(number, &Attr::default())), number);
    if let Some(label) = Label::parse(&text) {
        assert_eq!(label.to_string(), text);
    }
}

/// The input is a stored record. It yields only an object's own headers, and parts within the file.
pub fn s3_record(input: &[u8]) {
    let record = Record::decode(input, &Attr::default());
    assert_eq!(Record::decode(&record.encode(), &Attr::default()), record);

    let mut headers =
        payload::confirmation(record.content.as_ref().and_then(|content| content.checksum.as_ref()));
    add_metadata(&mut headers, "key", &record, &Parameters::parse(""));
    for name in headers.keys().map(HeaderName::as_str) {
        assert!(name.starts_with("x-amz-") || STORED_HEADERS.contains(&name), "{name}");
    }

    let mut end = 0;
    for number in ["1", "2", "3"] {
        let Ok(part) = Portion::select(&record, OBJECT_SIZE, None, number) else { break };
        let range = part.range.expect("a part has a range");
        assert_eq!(range.start, end);
        assert!((range.start..=OBJECT_SIZE).contains(&range.end));
        end = range.end;
    }
}

/// The first byte selects the size of the pieces in which the rest arrives as an `aws-chunked` body. That
/// size changes neither the verdict nor the data.
pub fn s3_chunked(input: &[u8]) {
    let Some((step, body)) = input.split_first() else { return };
    let step = usize::from(*step) + 1;

    let signed = rechunk(body, step, true);
    assert_eq!(signed, rechunk(body, usize::MAX, true));
    if let Ok(output) = signed {
        let held_back = body.strip_prefix(&output[..]).expect("signed bytes pass unchanged");
        assert!(!held_back.contains(&b'\n'), "only an unfinished line waits");
    }

    let unsigned = rechunk(body, step, false);
    assert_eq!(unsigned.is_ok(), rechunk(body, usize::MAX, false).is_ok());
    if let Ok(output) = unsigned {
        let (sent, sent_trailers) = split_chunks(body);
        let (passed, passed_trailers) = split_chunks(&output);
        assert!(passed.iter().all(|chunk| chunk.len() <= step));
        assert_eq!(passed.concat(), sent.concat());
        assert_eq!(passed_trailers, sent_trailers);
    }
}

fn rechunk(body: &[u8], step: usize, is_signed: bool) -> Result<Vec<u8>, ChunkError> {
    let mut rechunker = Rechunker::new(is_signed);
    let mut output = Vec::new();
    for piece in body.chunks(step) {
        output.extend(rechunker.feed(Bytes::copy_from_slice(piece))?);
    }
    Ok(output.concat())
}

/// A simple decoder to compare with. Returns the chunks' data, and the trailers unless the body ends early.
fn split_chunks(mut body: &[u8]) -> (Vec<&[u8]>, Option<&[u8]>) {
    let mut chunks = Vec::new();
    while let Some(line_end) = body.iter().position(|byte| *byte == b'\n') {
        let (line, rest) = body.split_at(line_end + 1);
        let digits: String =
            line.iter().take_while(|byte| !b";\r".contains(byte)).copied().map(char::from).collect();
        let size = usize::from_str_radix(&digits, 16).expect("an accepted body has valid sizes");
        if size == 0 {
            return (chunks, Some(rest));
        }

        let (data, rest) = rest.split_at(size.min(rest.len()));
        chunks.push(data);
        body = rest.get(2..).unwrap_or_default();
    }
    (chunks, None)
}
