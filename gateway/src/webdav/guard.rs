//! Refuses or rewrites the requests that the library would get wrong.

use super::{Share, fs_path};
use crate::files::{self, found};
use crate::http::{self, Failure, Request, text_header};
use dav_server::davpath::DavPath;
use hyper::header::{self, HeaderValue};
use hyper::{HeaderMap, StatusCode, Uri};
use xml::reader::XmlEvent;

/// The library recurses into both.
pub const XML_DEPTH_MAX: usize = 32;
const PATH_DEPTH_MAX: usize = 128;

pub fn is_too_deep(path: &[u8]) -> bool {
    path.split(|byte| *byte == b'/').count() > PATH_DEPTH_MAX
}

/// Decodes a URL's path, and resolves `.` and `..`.
pub fn parse_path(uri: &Uri) -> Result<DavPath, Failure> {
    let path = DavPath::new(uri.path())
        .map_err(|_| Failure::bad_request("The path is invalid, or leaves the root."))?;
    if is_too_deep(fs_path(&path)) {
        return Err(Failure::new(StatusCode::URI_TOO_LONG, "The path has too many names."));
    }
    if files::is_reserved(fs_path(&path)) {
        return Err(Failure::new(StatusCode::FORBIDDEN, "The path has a reserved name."));
    }
    Ok(path)
}

/// Whether every `<` and `[` of an If header is closed outside quotes, as in `</a> (<TOKEN> ["ETAG"])`.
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

pub fn check_headers(headers: &mut HeaderMap) -> Result<(), Failure> {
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

/// The checks that need no file system.
fn check_method(path: &DavPath, request: &mut Request) -> Result<(), Failure> {
    const NO_PARTIAL_UPDATES: &str = "Partial updates are not supported.";
    match request.method().as_str() {
        "PATCH" => Err(Failure::new(StatusCode::NOT_IMPLEMENTED, NO_PARTIAL_UPDATES)),
        // The part would replace the whole file.
        "PUT" if request.headers().contains_key(header::CONTENT_RANGE) => {
            Err(Failure::bad_request(NO_PARTIAL_UPDATES))
        }
        "DELETE" if fs_path(path) == b"/" => {
            Err(Failure::new(StatusCode::FORBIDDEN, "The root cannot be deleted."))
        }
        // The standard's default is the whole tree.
        "PROPFIND" => {
            request.headers_mut().entry("depth").or_insert(HeaderValue::from_static("1"));
            Ok(())
        }
        _ => Ok(()),
    }
}

impl Share {
    pub(super) async fn check_request(&self, path: &DavPath, request: &mut Request) -> Result<(), Failure> {
        check_headers(request.headers_mut())?;
        check_method(path, request)?;
        match request.method().as_str() {
            // Its body is the file, and is streamed.
            "PUT" => return Ok(()),
            "LOCK" => self.check_may_lock(fs_path(path)).await?,
            _ => {}
        }

        let body = http::read_small_body(request.body_mut()).await?;
        if !is_safe_xml(&body) {
            let line = format!("XML may have no document type, and at most {XML_DEPTH_MAX} levels.");
            return Err(Failure::bad_request(line));
        }
        *request.body_mut() = body.into();
        Ok(())
    }

    /// The lock system can report only a conflict, so missing permissions are reported here.
    async fn check_may_lock(&self, path: &[u8]) -> Result<(), Failure> {
        let nearest = match found(self.fs.inode(path).await)? {
            None => self.parent(path).await?,
            Some(itself) => itself,
        };
        nearest.check_writable().await?;

        if self.tenant.delegation.identity.read_only {
            return Err(Failure::new(StatusCode::FORBIDDEN, "This identity is read-only."));
        }
        Ok(())
    }
}

/// Whether XML is safe to parse into a tree. The entities of a document type could fill the memory, and deep
/// nesting the stack. The library reports malformed XML.
pub fn is_safe_xml(xml: &[u8]) -> bool {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::{headers, request};

    #[test]
    fn paths_are_checked_after_decoding() {
        let parse = |text: &str| parse_path(&text.parse().unwrap());
        assert_eq!(fs_path(&parse("/a/../b//%FF/").unwrap()), b"/b/\xff");
        assert_eq!(fs_path(&parse("/a/..").unwrap()), b"/");
        assert!(parse(&"/a".repeat(PATH_DEPTH_MAX - 1)).is_ok());

        let deep = "/a".repeat(PATH_DEPTH_MAX);
        for (text, status) in [("/%2e%2e", 400), ("/a%2Fb", 400), ("/%2edfs-uploads-0/a", 403), (&deep, 414)]
        {
            assert_eq!(parse(text).unwrap_err().status(), status, "{text}");
        }
    }

    #[test]
    fn unfinished_conditions_are_refused() {
        check_headers(&mut headers("if: </a> (<urn:t> [\"a]\"])\nif-match: \"a\", W/\"\"")).unwrap();
        for text in ["if: (<a", "if: ([\"a])", "if: (<a>)\nif: [", "if-match: \"a\", \"", "if-range: W/\""] {
            assert!(check_headers(&mut headers(text)).is_err(), "{text}");
        }
    }

    #[test]
    fn ranges_and_listings_are_bounded() {
        let mut sent = headers(format!("x-litmus: 1\nrange: bytes=0-{}", u64::MAX));
        check_headers(&mut sent).unwrap();
        assert_eq!(sent, headers(format!("range: bytes=0-{}", i64::MAX)));

        let depth = |text| check(text).unwrap().headers()["depth"].clone();
        assert_eq!(depth("PROPFIND /"), "1");
        assert_eq!(depth("PROPFIND /\ndepth: 0"), "0");
    }

    fn check(text: &str) -> Result<Request, Failure> {
        let mut request = request(text).unwrap();
        check_method(&parse_path(request.uri())?, &mut request)?;
        Ok(request)
    }

    #[test]
    fn partial_updates_and_deleting_the_root_are_refused() {
        assert!(check("DELETE /a").is_ok());
        for (text, status) in
            [("PATCH /a", 501), ("PUT /a\ncontent-range: bytes 0-0/9", 400), ("DELETE /a/..", 403)]
        {
            assert_eq!(check(text).unwrap_err().status(), status, "{text}");
        }
    }

    #[test]
    fn xml_has_no_entities_and_a_bounded_depth() {
        let nested = |depth| "<a>".repeat(depth) + &"</a>".repeat(depth);
        assert!(is_safe_xml(b""));
        assert!(is_safe_xml(nested(XML_DEPTH_MAX).as_bytes()));
        assert!(!is_safe_xml(nested(XML_DEPTH_MAX + 1).as_bytes()));

        let typed = "<!DOCTYPE a [<!ENTITY b 'c'>]><a>&b;</a>";
        assert!(!is_safe_xml(typed.as_bytes()));
        assert!(!is_safe_xml(&typed.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()));
    }
}
