//! Refuses or rewrites the requests that the library would get wrong.

use super::{Share, bytes};
use crate::files::found;
use crate::http::{self, Failure, Request, text_header};
use dav_server::davpath::DavPath;
use dfs_client::TEMPORARY_PREFIX;
use hyper::header::{self, HeaderValue};
use hyper::{HeaderMap, StatusCode, Uri};
use xml::reader::XmlEvent;

/// The library recurses into both.
const XML_DEPTH_MAX: usize = 32;
const PATH_DEPTH_MAX: usize = 128;

pub fn is_too_deep(path: &[u8]) -> bool {
    path.split(|byte| *byte == b'/').count() > PATH_DEPTH_MAX
}

pub fn parse_path(uri: &Uri) -> Result<DavPath, Failure> {
    let path = DavPath::new(uri.path())
        .map_err(|_| Failure::bad_request("The path is invalid, or leaves the root."))?;
    if is_too_deep(bytes(&path)) {
        return Err(Failure::new(StatusCode::URI_TOO_LONG, "The path has too many names."));
    }
    if bytes(&path).split(|byte| *byte == b'/').any(|name| name.starts_with(TEMPORARY_PREFIX.as_bytes())) {
        return Err(Failure::new(StatusCode::FORBIDDEN, "The path has a reserved name."));
    }
    Ok(path)
}

/// Whether every `<` and `[` of an If header is closed outside quotes.
fn is_balanced(value: &HeaderValue) -> bool {
    let mut closer = None;
    let mut is_quoted = false;
    for &byte in value.as_bytes() {
        match (closer, byte) {
            (None, b'<') => closer = Some(b'>'),
            (None, b'[') => closer = Some(b']'),
            (Some(_), b'"') => is_quoted = !is_quoted,
            _ if closer == Some(byte) && !is_quoted => closer = None,
            _ => {}
        }
    }
    closer.is_none()
}

fn check_headers(headers: &mut HeaderMap) -> Result<(), Failure> {
    // The library panics on both.
    let has_lone_quote = [header::IF_MATCH, header::IF_NONE_MATCH, header::IF_RANGE]
        .iter()
        .flat_map(|name| headers.get_all(name))
        .flat_map(|value| value.as_bytes().split(|byte| *byte == b','))
        .any(|tag| matches!(tag.trim_ascii(), b"\"" | b"W/\""));
    if has_lone_quote || !headers.get_all("if").iter().all(is_balanced) {
        return Err(Failure::bad_request("A conditional header is malformed."));
    }

    // It would permit a listing of unbounded depth.
    headers.remove("x-litmus");
    // The range's length would overflow.
    if let Some(range) = text_header(headers, header::RANGE) {
        let range = range.replace(&u64::MAX.to_string(), &i64::MAX.to_string());
        http::set(headers, header::RANGE, &range);
    }
    Ok(())
}

impl Share {
    pub(super) async fn check_request(&self, path: &DavPath, request: &mut Request) -> Result<(), Failure> {
        check_headers(request.headers_mut())?;
        let forbidden = |line| Err(Failure::new(StatusCode::FORBIDDEN, line));
        match request.method().as_str() {
            "PATCH" => {
                return Err(Failure::new(StatusCode::NOT_IMPLEMENTED, "Partial updates are not supported."));
            }
            "PUT" if request.headers().contains_key(header::CONTENT_RANGE) => {
                return Err(Failure::bad_request("Partial updates are not supported."));
            }
            "PUT" => return Ok(()),
            "DELETE" if bytes(path) == b"/" => return forbidden("The root cannot be deleted."),
            "PROPFIND" => {
                request.headers_mut().entry("depth").or_insert(HeaderValue::from_static("1"));
            }
            // The lock system can report only a conflict.
            "LOCK" => {
                let nearest = match found(self.fs.inode(bytes(path)).await)? {
                    None => self.parent(bytes(path)).await?,
                    Some(itself) => itself,
                };
                nearest.check_writable().await?;
                if self.tenant.delegation.identity.read_only {
                    return forbidden("This identity is read-only.");
                }
            }
            _ => {}
        }

        let body = http::read_small_body(request.body_mut()).await?;
        if !is_tame(&body) {
            return Err(Failure::bad_request(format!(
                "XML may have no document type, and at most {XML_DEPTH_MAX} levels."
            )));
        }

        *request.body_mut() = body.into();
        Ok(())
    }
}

/// Whether XML is safe to parse into a tree. The library reports malformed XML.
pub fn is_tame(xml: &[u8]) -> bool {
    // Without the zero bytes, this also finds it in UTF-16.
    if String::from_utf8_lossy(xml).replace('\0', "").contains("<!DOCTYPE") {
        return false;
    }
    let mut depth = 0_usize;
    xml::EventReader::new(xml).into_iter().map_while(Result::ok).all(|event| {
        match event {
            XmlEvent::StartElement { .. } => depth += 1,
            XmlEvent::EndElement { .. } => depth -= 1,
            _ => {}
        }
        depth <= XML_DEPTH_MAX
    })
}
