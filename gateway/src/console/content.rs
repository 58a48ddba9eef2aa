//! Downloads and previews. No response here can run in the console's origin.

use super::history;
use super::messages::{Form, text};
use super::request::request;
use super::user::User;
use crate::files;
use crate::http::{self, Failure, Response, text_header};
use crate::tenants::Tenant;
use dfs_client::Inode;
use hyper::{HeaderMap, StatusCode, header};
use std::ops::Range;

/// The part to send. None, for the whole file: the range is unusable, or If-Range names other content.
pub fn requested_range(request: &HeaderMap, etag: &str, size: u64) -> Option<Range<u64>> {
    let has_changed = request.get(header::IF_RANGE).is_some_and(|tag| tag != etag);
    if has_changed {
        return None;
    }

    let range = s3s::dto::Range::parse(text_header(request, header::RANGE)?).ok()?;
    range.check(size).ok().filter(|range| !range.is_empty())
}

/// Only media get their own type. The page would accept a script or a style sheet from its own origin.
fn media_type(name: &str) -> &'static str {
    let guessed = mime_guess::from_path(name).first_raw();
    let is_media = |kind: &&str| matches!(kind.split_once('/'), Some(("image" | "audio" | "video", _)));
    guessed.filter(is_media).unwrap_or("application/octet-stream")
}

pub fn set_disposition(response: &mut Response, kind: &str, name: &str) {
    let disposition = format!("{kind}; filename*=UTF-8''{}", http::encode(name));
    http::set(response.headers_mut(), header::CONTENT_DISPOSITION, &disposition);
}

/// Always an attachment, so that no navigation renders it. An `<img>` ignores that, and runs no script of an
/// SVG.
pub async fn send(
    tenant: &Tenant,
    inode: &Inode,
    path: &[u8],
    request: &HeaderMap,
) -> Result<Response, Failure> {
    let file = inode.read().await?;
    let size = inode.attr().size;
    let name = text(files::split(path).1);
    let etag = format!("\"{}\"", tenant.attributes.etag(inode).await?);

    let part = requested_range(request, &etag, size);
    let range = part.clone().unwrap_or(0..size);
    let mut response = http::response(media_type(&name), files::download(file, range.clone()));

    set_disposition(&mut response, "attachment", &name);
    let headers = response.headers_mut();
    http::set(headers, header::CONTENT_LENGTH, &(range.end - range.start).to_string());
    http::set(headers, header::ACCEPT_RANGES, "bytes");
    http::set(headers, header::ETAG, &etag);
    if part.is_some() {
        http::set(headers, header::CONTENT_RANGE, &http::content_range(&range, size));
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
    Ok(response)
}

request! {
    pub struct DownloadRequest {
        /// The file.
        path: Vec<u8>,
        /// An earlier version, from `/api/history`.
        id: Option<Vec<u8>>,
    }
}

pub async fn download(
    user: User,
    Form(request): Form<DownloadRequest>,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let mut inode = super::outer_snapshots::resolve(&user.fs, &request.path).await?;
    if let Some(id) = &request.id {
        inode = history::find_earlier(&inode, id).await?;
    }
    send(&user.tenant, &inode, &request.path, &headers).await
}

/// Whatever the file contains, `nosniff` lets only the PDF viewer have it, which is apart from the page.
pub async fn show_pdf(
    user: User,
    request: Form<DownloadRequest>,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let name = text(files::split(&request.0.path).1);
    let mut response = download(user, request, headers).await?;

    set_disposition(&mut response, "inline", &name);
    http::set(response.headers_mut(), header::CONTENT_TYPE, "application/pdf");
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::http::testing::headers;

    #[test]
    fn a_download_resumes_only_within_the_same_content() {
        for (text, expected) in [
            ("range: bytes=2-4", Some(2..5)),
            ("range: bytes=-3", Some(7..10)),
            ("range: bytes=8-99\nif-range: new", Some(8..10)),
            ("range: bytes=8-99\nif-range: old", None),
            ("range: bytes=10-", None),
            ("range: lines=1-2", None),
        ] {
            assert_eq!(requested_range(&headers(text), "new", 10), expected, "{text}");
        }
        assert_eq!(requested_range(&headers("range: bytes=-3"), "new", 0), None);
    }

    #[test]
    fn no_upload_is_sent_as_a_page_or_a_script() {
        assert_eq!(media_type("a.PNG"), "image/png");
        for name in ["a.html", "a.png.js", "a.css", "a"] {
            assert_eq!(media_type(name), "application/octet-stream");
        }
    }
}
