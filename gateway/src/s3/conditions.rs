//! Conditional requests (RFC 9110, section 13). A client names the ETag or the time that it knows, and wants
//! the request served only if the object is still the same, or only if it has changed.
//!
//! A condition is atomic against all gateways and mounts, but for a key that ends with a slash only within
//! one gateway.

use super::errors::{Result, refuse};
use super::object::Object;
use super::slot::explain_lock;
use crate::http::{self, text_header};
use dfs_client::ErrorCode;
use hyper::{HeaderMap, header};
use s3s::dto::{ETag, Timestamp, TimestampFormat};

/// Whether an If-Match or If-None-Match header names an ETag, with or without quotes.
pub fn lists_etag(list: &str, etag: &ETag) -> bool {
    list.split(',')
        .map(|tag| tag.trim().trim_start_matches("W/").trim_matches('"'))
        .any(|tag| tag == "*" || tag == etag.value())
}

/// All values of a header with ETags. One that is not ASCII matches nothing, but still counts.
fn etags(request: &HeaderMap, name: &str) -> Option<String> {
    let lists = request.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
    request.contains_key(name).then(|| lists.collect::<Vec<_>>().join(","))
}

/// What identifies an object's content to a client.
pub struct Validators {
    pub etag: ETag,
    pub modified: Timestamp,
}

impl Validators {
    /// Evaluates the conditions of a read. False: not modified. `prefix`: of the headers' names.
    ///
    /// A date counts only without its ETag counterpart, and an invalid date does not count.
    pub fn is_wanted(&self, request: &HeaderMap, prefix: &str) -> Result<bool> {
        let header = |name| text_header(request, format!("{prefix}{name}"));
        let is_listed = |name| Some(lists_etag(&etags(request, &format!("{prefix}{name}"))?, &self.etag));
        let is_unmodified_since = |name| {
            let date = Timestamp::parse(TimestampFormat::HttpDate, header(name)?).ok()?;
            Some(self.modified <= date)
        };

        let is_as_expected = is_listed("if-match").or(is_unmodified_since("if-unmodified-since"));
        if is_as_expected == Some(false) {
            refuse!(PreconditionFailed);
        }

        let is_cached = is_listed("if-none-match").or(is_unmodified_since("if-modified-since"));
        Ok(is_cached != Some(true))
    }

    pub fn to_headers(&self) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.extend(self.etag.to_http_header().map(|etag| (header::ETAG, etag)));

        let mut date = Vec::new();
        if self.modified.format(TimestampFormat::HttpDate, &mut date).is_ok() {
            http::set(&mut headers, header::LAST_MODIFIED, &String::from_utf8_lossy(&date));
        }
        headers
    }
}

/// The conditions of a put or a delete.
#[derive(Default)]
pub struct Preconditions {
    pub if_match: Option<String>,
    pub if_none_match: Option<String>,
    pub unmodified_since: Option<Timestamp>,
    pub modified_at: Option<Timestamp>,
    pub size: Option<i64>,
    /// The inode's number and version.
    pub inode: Option<(u64, u64)>,
}

impl Preconditions {
    pub fn of_request(request: &HeaderMap) -> Self {
        let date = text_header(request, header::IF_UNMODIFIED_SINCE);
        Self {
            if_match: etags(request, "if-match"),
            if_none_match: etags(request, "if-none-match"),
            unmodified_since: date.and_then(|date| Timestamp::parse(TimestampFormat::HttpDate, date).ok()),
            ..Self::default()
        }
    }

    pub fn is_empty(&self) -> bool {
        let has_etags = self.if_match.is_some() || self.if_none_match.is_some();
        let has_dates = self.unmodified_since.is_some() || self.modified_at.is_some();
        !has_etags && !has_dates && self.size.is_none() && self.inode.is_none()
    }

    /// A delete marker has no content, so only the wildcard matches it.
    pub fn check_marker(&self) -> Result<()> {
        let names_etag = self.if_match.as_deref().is_some_and(|list| list != "*");
        if names_etag || self.modified_at.is_some() || self.size.is_some() {
            refuse!(PreconditionFailed);
        }
        Ok(())
    }

    fn hold_for(&self, object: &Validators, size: u64) -> bool {
        let is_as_expected = match &self.if_match {
            Some(list) => lists_etag(list, &object.etag),
            None => self.unmodified_since.as_ref().is_none_or(|date| object.modified <= *date),
        };
        is_as_expected
            && self.if_none_match.as_ref().is_none_or(|list| !lists_etag(list, &object.etag))
            && self.modified_at.as_ref().is_none_or(|date| object.modified == *date)
            && self.size.is_none_or(|expected| expected.try_into() == Ok(size))
    }

    /// A file that a mount or a WebDAV client has locked may be about to change.
    pub async fn check(&self, object: &Object) -> Result<()> {
        let attr = object.inode.attr();
        let is_same_inode = self.inode.is_none_or(|inode| inode == (attr.ino, attr.version));
        if !is_same_inode || !self.hold_for(&object.validators(), object.size()) {
            refuse!(PreconditionFailed);
        }

        if self.if_match.is_some() && object.inode.is_file() && object.inode.is_locked().await? {
            return Err(explain_lock(ErrorCode::ErrorWouldBlock.into()));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::headers;

    const BEFORE: &str = "Thu, 01 Jan 1970 00:00:01 GMT";
    const MODIFIED: &str = "Thu, 01 Jan 1970 00:00:02 GMT";

    fn object() -> Validators {
        let modified = Timestamp::parse(TimestampFormat::HttpDate, MODIFIED).unwrap();
        Validators { etag: ETag::Strong("ab".into()), modified }
    }

    #[test]
    fn etags_take_precedence_over_dates() {
        for (text, status) in [
            ("if-match: \"x\", W/\"ab\"", 200),
            ("if-match: a", 412),
            ("if-none-match: *", 304),
            ("if-match: x\nif-none-match: ab", 412),
            ("if-unmodified-since: yesterday", 200),
            (&format!("if-unmodified-since: {BEFORE}"), 412),
            (&format!("if-unmodified-since: {BEFORE}\nif-match: ab"), 200),
            (&format!("if-modified-since: {BEFORE}"), 200),
            (&format!("if-modified-since: {MODIFIED}"), 304),
            (&format!("if-modified-since: {MODIFIED}\nif-none-match: x"), 200),
        ] {
            let verdict = object().is_wanted(&headers(text), "");
            assert_eq!(verdict.map_or(412, |is_wanted| if is_wanted { 200 } else { 304 }), status, "{text}");
        }
    }

    #[test]
    fn the_source_of_a_copy_has_its_own_conditions() {
        let request = headers("if-match: x\nx-amz-copy-source-if-none-match: ab");
        assert!(!object().is_wanted(&request, "x-amz-copy-source-").unwrap());
    }

    #[test]
    fn validators_are_sent_in_the_forms_of_http() {
        assert_eq!(object().to_headers(), headers(format!("etag: \"ab\"\nlast-modified: {MODIFIED}")));
    }

    #[test]
    fn every_condition_of_a_change_counts() {
        for (text, holds) in [
            ("", true),
            ("if-match: x\nif-match: ab", true),
            ("if-match: é", false),
            ("if-none-match: *", false),
            (&format!("if-unmodified-since: {MODIFIED}"), true),
            (&format!("if-unmodified-since: {BEFORE}"), false),
        ] {
            assert_eq!(Preconditions::of_request(&headers(text)).hold_for(&object(), 3), holds, "{text}");
        }

        let sized =
            Preconditions { size: Some(3), modified_at: Some(object().modified), ..Default::default() };
        assert_eq!([3, 4].map(|size| sized.hold_for(&object(), size)), [true, false]);
    }
}
