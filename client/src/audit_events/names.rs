//! The names under which a gateway assembles uploads. Any client can use them too, so they prove nothing.

use crate::TEMPORARY_PREFIX;
use dfs_proto::monitor::UNKNOWN_NAME;

fn names(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.rsplit(|byte| *byte == b'/')
}

/// What follows the reserved prefix and an infix.
fn suffix<'n>(name: &'n [u8], infix: &str) -> Option<&'n [u8]> {
    name.strip_prefix(TEMPORARY_PREFIX.as_bytes())?.strip_prefix(infix.as_bytes())
}

fn is_numbered(name: &[u8], infix: &str) -> bool {
    suffix(name, infix).is_some_and(|number| number.iter().all(u8::is_ascii_digit))
}

pub fn is_unknown(path: &[u8]) -> bool {
    names(path).next() == Some(UNKNOWN_NAME)
}

/// The directory of a user's S3 multipart uploads, that of one upload, or a part.
pub fn is_staged(path: &[u8]) -> bool {
    names(path).take(3).any(|name| is_numbered(name, "s-"))
}

pub fn is_temporary(path: &[u8]) -> bool {
    let name = names(path).next().unwrap_or_default();
    is_numbered(name, "-") || suffix(name, "-part-").is_some() || is_staged(path)
}

pub fn parent(path: &[u8]) -> &[u8] {
    &path[..path.iter().rposition(|byte| *byte == b'/').unwrap_or(0)]
}
