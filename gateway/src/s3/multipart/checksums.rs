//! The checksum of an object that is joined from parts: either over its parts' checksums (`COMPOSITE`), or for a
//! CRC over its data (`FULL_OBJECT`). The parts' CRCs yield that of the whole without a read.

use super::Upload;
use crate::files::Draft;
use crate::http::text_header;
use crate::s3::errors::{Result, refuse};
use crate::s3::object::Object;
use crate::s3::payload;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use crc_fast::CrcAlgorithm;
use hyper::HeaderMap;
use s3s::dto::ChecksumType;
use std::collections::BTreeMap;

const TYPE_HEADER: &str = "x-amz-checksum-type";
/// The record has room for so many.
const STORED_PARTS_MAX: usize = 500;

/// Checks the algorithm that a new upload names, and gives it its default type.
pub fn complete_options(options: &mut BTreeMap<String, String>) -> Result<()> {
    let Some(algorithm) = options.get("x-amz-checksum-algorithm") else { return Ok(()) };
    let name = payload::requested_checksum(algorithm)?;
    let default =
        if name.ends_with("crc64nvme") { ChecksumType::FULL_OBJECT } else { ChecksumType::COMPOSITE };

    let kind = options.entry(TYPE_HEADER.to_owned()).or_insert_with(|| default.to_owned());
    let is_possible =
        kind == ChecksumType::COMPOSITE || (kind == ChecksumType::FULL_OBJECT && crc(&name).is_some());
    if !is_possible {
        refuse!(InvalidRequest, "The checksum's type is COMPOSITE, or for a CRC also FULL_OBJECT.");
    }
    Ok(())
}

/// With its length in bytes.
fn crc(name: &str) -> Option<(CrcAlgorithm, usize)> {
    match name.strip_prefix("x-amz-checksum-")? {
        "crc32" => Some((CrcAlgorithm::Crc32IsoHdlc, 4)),
        "crc32c" => Some((CrcAlgorithm::Crc32Iscsi, 4)),
        "crc64nvme" => Some((CrcAlgorithm::Crc64Nvme, 8)),
        _ => None,
    }
}

/// `announced`: the type that the upload was begun with.
fn is_composite(request: &HeaderMap, name: &str, announced: Option<&str>) -> bool {
    let has_count = text_header(request, name).is_some_and(|sum| sum.contains('-'));
    has_count
        || crc(name).is_none()
        || text_header(request, TYPE_HEADER).or(announced) == Some(ChecksumType::COMPOSITE)
}

/// Each part's checksum and size, if all have this one.
fn sums<'p>(name: &str, parts: &'p [Object]) -> Option<Vec<(&'p str, u64)>> {
    let sum = |part: &'p Object| {
        part.checksum().filter(|(own, _)| own == name).map(|(_, sum)| (&**sum, part.size()))
    };
    parts.iter().map(sum).collect()
}

fn over_sums(name: &str, sums: &[(&str, u64)]) -> Option<String> {
    let mut hasher = payload::Hasher::new(name);
    for (sum, _) in sums {
        hasher.update(&BASE64_STANDARD.decode(sum).ok()?);
    }
    Some(format!("{}-{}", hasher.finish()?, sums.len()))
}

fn combine_crcs(name: &str, sums: &[(&str, u64)]) -> Option<String> {
    let (algorithm, len) = crc(name)?;
    let mut whole = 0;
    for (sum, size) in sums {
        let part =
            BASE64_STANDARD.decode(sum).ok()?.into_iter().fold(0, |value, byte| value << 8 | u64::from(byte));
        whole = crc_fast::checksum_combine(algorithm, whole, part, *size);
    }
    Some(BASE64_STANDARD.encode(&whole.to_be_bytes()[8 - len..]))
}

/// The name and the value of the checksum that the upload or its completion asks for. One that was sent is
/// verified.
pub async fn of_object(
    upload: &Upload,
    request: &HeaderMap,
    parts: &[Object],
    draft: &Draft,
) -> Result<Option<(String, String)>> {
    let Some(name) = payload::checksum_header(request).or(upload.checksum_name()) else { return Ok(None) };
    let sent = text_header(request, &name);
    let announced = upload.record.options.get(TYPE_HEADER).map(String::as_str);
    let sums = sums(&name, parts);

    let without_count = |sum: &str| sum.split('-').next().map(str::to_owned);
    let is_as_sent = |sum: &String| sent.is_none_or(|sent| without_count(sent) == without_count(sum));
    let mut checksum = None;
    if is_composite(request, &name, announced) {
        checksum = sums.as_ref().and_then(|sums| over_sums(&name, sums)).filter(is_as_sent);
    }

    // A CRC without a count may be over the data, whatever the upload's default type is.
    if checksum.is_none() && !is_composite(request, &name, None) {
        checksum = match &sums {
            Some(sums) => combine_crcs(&name, sums),
            None if sent.is_some() => payload::compute_checksum(&name, draft).await?,
            None => None,
        };
    }

    match checksum.filter(is_as_sent) {
        None if sent.is_some() => refuse!(BadDigest, "The checksum does not match the parts."),
        checksum => Ok(checksum.map(|sum| (name, sum))),
    }
}

/// What the object's record keeps of its parts' checksums.
pub fn of_parts(checksum: Option<&(String, String)>, parts: &[Object]) -> Vec<String> {
    let sums = checksum.filter(|_| parts.len() <= STORED_PARTS_MAX).and_then(|(name, _)| sums(name, parts));
    sums.unwrap_or_default().into_iter().map(|(sum, _)| sum.to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::headers;
    use crate::s3::errors::outcome;

    #[test]
    fn a_crc_is_over_the_data_unless_the_client_says_otherwise() {
        let check =
            |name, rest, announced| is_composite(&headers(format!("{name}: {rest}")), name, announced);
        assert!(!check("x-amz-checksum-crc32", "sum", None));
        assert!(check("x-amz-checksum-crc32", "sum", Some("COMPOSITE")));
        assert!(check("x-amz-checksum-crc32", "sum-2", None));
        assert!(check("x-amz-checksum-crc32", "sum\nx-amz-checksum-type: COMPOSITE", None));
        assert!(check("x-amz-checksum-sha1", "sum", None));
    }

    #[test]
    fn the_crcs_of_the_parts_yield_that_of_the_whole() {
        for name in ["x-amz-checksum-crc32", "x-amz-checksum-crc32c", "x-amz-checksum-crc64nvme"] {
            let [first, second, empty, whole] = ["abc", "defgh", "", "abcdefgh"].map(|data| {
                let mut hasher = payload::Hasher::new(name);
                hasher.update(data.as_bytes());
                hasher.finish().unwrap()
            });
            assert_eq!(combine_crcs(name, &[(&first, 3), (&second, 5), (&empty, 0)]), Some(whole), "{name}");
        }
    }

    #[test]
    fn only_a_crc_can_be_over_the_data() {
        let complete = |algorithm: &str| {
            let pairs = [("x-amz-checksum-algorithm", algorithm), (TYPE_HEADER, "FULL_OBJECT")];
            outcome(complete_options(&mut pairs.map(|(name, value)| (name.into(), value.into())).into()))
        };
        assert_eq!(["CRC32", "SHA256", "MD4"].map(complete), ["OK", "InvalidRequest", "NotImplemented"]);
    }
}
