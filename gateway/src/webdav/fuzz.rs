//! Properties of the WebDAV parsers and guards.

use super::{basic_credentials, fs_path, guard, properties, transfer};
use crate::fuzz::assert_plain_path;
use crate::http::{self, testing};
use dav_server::DavHandler;
use dav_server::davpath::DavPath;
use dav_server::fs::{
    DavDirEntry, DavFile, DavFileSystem, DavMetaData, FsError, FsFuture, FsStream, OpenOptions, ReadDirMeta,
};
use futures::FutureExt;
use futures::future::ready;
use hyper::HeaderMap;
use xmltree::{Element, XMLNode};

/// The input is a request's head: its credentials, its two paths and its conditions.
pub fn webdav_request(input: &[u8]) {
    let Some(request) = testing::request(input) else { return };

    if let Some((user, _)) = basic_credentials(request.headers()) {
        assert!(!user.contains(':'));
    }

    if let Ok(from) = guard::parse_path(request.uri()) {
        assert_plain_path(fs_path(&from));
        if let Ok(to) = transfer::parse_destination(request.headers(), &from) {
            assert_plain_path(fs_path(&to));
            let source = from.as_pathbuf();
            let destination = to.as_pathbuf();
            assert!(!source.starts_with(&destination) && !destination.starts_with(&source));
            assert_eq!(DavPath::new(&http::encode(to.as_bytes())).ok(), Some(to));
        }
    }

    let mut headers = request.headers().clone();
    if guard::check_headers(&mut headers).is_ok() {
        evaluate_in_library(headers);
    }
}

/// The library must not panic on conditions that the guard has accepted.
fn evaluate_in_library(headers: HeaderMap) {
    let mut request = hyper::Request::put("/a").body(dav_server::body::Body::empty()).expect("valid");
    *request.headers_mut() = headers;

    let library = DavHandler::builder().filesystem(Box::new(OneFile)).build_handler();
    let response = library.handle(request).now_or_never().expect("nothing waits");
    assert!(!response.status().is_success());
}

/// Every path is the same file, which cannot be opened.
#[derive(Clone)]
struct OneFile;

impl DavFileSystem for OneFile {
    fn open<'a>(&'a self, _: &'a DavPath, _: OpenOptions) -> FsFuture<'a, Box<dyn DavFile>> {
        ready(Err(FsError::Forbidden)).boxed()
    }

    fn read_dir<'a>(
        &'a self,
        _: &'a DavPath,
        _: ReadDirMeta,
    ) -> FsFuture<'a, FsStream<Box<dyn DavDirEntry>>> {
        ready(Err(FsError::Forbidden)).boxed()
    }

    fn metadata<'a>(&'a self, _: &'a DavPath) -> FsFuture<'a, Box<dyn DavMetaData>> {
        let metadata = super::file::Metadata { attr: dfs_client::Attr::default(), etag: "e".into() };
        ready(Ok(Box::new(metadata) as _)).boxed()
    }
}

/// The input is a request's XML, and also the stored properties of a file.
pub fn webdav_xml(input: &[u8]) {
    if guard::is_safe_xml(input)
        && let Ok(root) = Element::parse(input)
    {
        assert!(depth(&root) <= guard::XML_DEPTH_MAX);
        let mut events = xml::EventReader::new(input).into_iter();
        assert!(!events.any(|event| matches!(event, Ok(xml::reader::XmlEvent::Doctype { .. }))));
    }

    let decoded = properties::decode(input);
    assert!(decoded.iter().all(|property| property.xml.as_deref().is_some_and(guard::is_safe_xml)));

    let stored = properties::encode(&decoded).unwrap_or_default();
    assert_eq!(format!("{:?}", properties::decode(&stored)), format!("{decoded:?}"));
}

fn depth(element: &Element) -> usize {
    1 + element.children.iter().filter_map(XMLNode::as_element).map(depth).max().unwrap_or(0)
}
