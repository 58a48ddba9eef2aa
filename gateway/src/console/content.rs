//! File contents: uploads, downloads, previews and share links.
//!
//! A share link is a ticket for one path. Whoever has it reads that path with the rights of its signer.

use super::messages::{Form, Json, Reply, text};
use super::user::User;
use super::{browse, history, session};
use crate::files::{self, Draft};
use crate::http::{self, Failure, Field, Parameters, Response, text_header};
use crate::now_ms;
use crate::tenants::{Caller, Tenant};
use axum::Extension;
use dfs_client::Inode;
use dfs_env::settings::seconds;
use dfs_proto::access::access_key::Grant;
use hyper::{HeaderMap, StatusCode, header};
use serde::Serialize;
use std::ops::Range;
use std::sync::Arc;

const SHARE_SECONDS_MAX: u64 = 30 * 86_400;

/// The part to send. None, for the whole file: the range is unusable, or If-Range names other content.
pub fn requested_range(request: &HeaderMap, etag: &str, size: u64) -> Option<Range<u64>> {
    let has_changed = request.get(header::IF_RANGE).is_some_and(|tag| tag != etag);
    if has_changed {
        return None;
    }

    let range = s3s::dto::Range::parse(text_header(request, header::RANGE)?).ok()?;
    range.check(size).ok().filter(|range| !range.is_empty())
}

/// Only images get their own type. The page would accept a script or a style sheet from its own origin.
fn media_type(name: &str) -> &'static str {
    let guessed = mime_guess::from_path(name).first_raw();
    guessed.filter(|kind| kind.starts_with("image/")).unwrap_or("application/octet-stream")
}

/// Always an attachment, so that no navigation renders it. An `<img>` ignores that, and runs no script of an
/// SVG.
async fn send(tenant: &Tenant, inode: &Inode, path: &[u8], request: &HeaderMap) -> Result<Response, Failure> {
    let file = inode.read().await?;
    let size = inode.attr().size;
    let name = text(files::split(path).1);
    let etag = format!("\"{}\"", tenant.attributes.etag(inode).await?);

    let part = requested_range(request, &etag, size);
    let range = part.clone().unwrap_or(0..size);
    let mut response = http::response(media_type(&name), files::download(file, range.clone()));

    let headers = response.headers_mut();
    let disposition = format!("attachment; filename*=UTF-8''{}", http::encode(name));
    http::set(headers, header::CONTENT_DISPOSITION, &disposition);
    http::set(headers, header::CONTENT_LENGTH, &(range.end - range.start).to_string());
    http::set(headers, header::ACCEPT_RANGES, "bytes");
    http::set(headers, header::ETAG, &etag);
    if part.is_some() {
        http::set(headers, header::CONTENT_RANGE, &http::content_range(&range, size));
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
    Ok(response)
}

pub struct DownloadRequest {
    path: Vec<u8>,
    /// Of an earlier version.
    id: Option<Vec<u8>>,
}

impl From<&Parameters> for DownloadRequest {
    fn from(form: &Parameters) -> Self {
        Self { path: form.bytes("path").into(), id: form.has("id").then(|| form.bytes("id").into()) }
    }
}

pub async fn download(
    user: User,
    Form(request): Form<DownloadRequest>,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let mut inode = user.fs.inode(&request.path).await?;
    if let Some(id) = &request.id {
        inode = history::find_earlier(&inode, id).await?;
    }
    send(&user.tenant, &inode, &request.path, &headers).await
}

pub struct UploadRequest {
    path: Vec<u8>,
    replace: bool,
}

impl From<&Parameters> for UploadRequest {
    fn from(form: &Parameters) -> Self {
        Self { path: form.bytes("path").into(), replace: form.has("replace") }
    }
}

#[derive(Serialize)]
pub struct Uploaded {
    size: u64,
}

pub async fn upload(
    user: User,
    Form(request): Form<UploadRequest>,
    body: axum::body::Body,
) -> Reply<Uploaded> {
    let UploadRequest { path, replace } = request;
    browse::check_new_path(&path)?;
    // This only saves the transfer. Publishing checks the name again, atomically.
    if !replace && user.fs.stat(&path).await.is_ok() {
        return Err(Failure::new(StatusCode::CONFLICT, "A file of this name exists."));
    }

    let dir = files::parent(&path);
    files::make_dirs(&user.fs, dir).await?;

    let mut draft = Draft::new(user.fs.inode(dir).await?).await?;
    draft.append_body(s3s::Body::http_body_unsync(body), |_| {}).await?;
    draft.file.publish(&path, replace).await?;
    Ok(Json(Uploaded { size: draft.size }))
}

pub struct ShareRequest {
    path: Vec<u8>,
    lifetime_s: Field<u64>,
}

impl From<&Parameters> for ShareRequest {
    fn from(form: &Parameters) -> Self {
        Self { path: form.bytes("path").into(), lifetime_s: form.parsed("expires", seconds) }
    }
}

#[derive(Default, Serialize)]
pub struct ShareLink {
    url: String,
    expires: u64,
}

fn link_expiry_ms(lifetime_s: Option<u64>, now_ms: u64) -> Result<u64, Failure> {
    match lifetime_s {
        Some(seconds @ 1..=SHARE_SECONDS_MAX) => Ok(now_ms + 1000 * seconds),
        _ => Err(Failure::bad_request("A link lasts from a second to 30 days.")),
    }
}

pub async fn share(user: User, Form(request): Form<ShareRequest>) -> Reply<ShareLink> {
    // A link to what the user cannot read would not work.
    user.fs.inode(&request.path).await?.read().await?;

    let expires = link_expiry_ms(request.lifetime_s?, now_ms())?;
    let ticket = user.tenant.delegation.access_key().ticket(Grant::Share(&request.path), expires);
    let url = format!("/share?ticket={ticket}&path={}", http::encode(&request.path));
    Ok(Json(ShareLink { url, expires }))
}

pub struct SharedFileRequest {
    path: Vec<u8>,
    ticket: String,
}

impl From<&Parameters> for SharedFileRequest {
    fn from(form: &Parameters) -> Self {
        Self { path: form.bytes("path").into(), ticket: form.text("ticket").into() }
    }
}

pub async fn download_shared(
    Extension(caller): Extension<Arc<Caller>>,
    Form(request): Form<SharedFileRequest>,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let (signer, _) = session::verify_ticket(&caller, &request.ticket, Grant::Share(&request.path)).await?;
    let inode = signer.fs().await?.inode(&request.path).await?;
    send(&signer, &inode, &request.path, &headers).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::console::messages::assert_matches_typedef;
    use crate::http::testing::headers;

    #[test]
    fn responses_have_the_keys_that_the_page_expects() {
        assert_matches_typedef::<ShareLink>();
    }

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

    #[test]
    fn every_link_expires() {
        assert_eq!(link_expiry_ms(Some(1), 5).unwrap(), 1005);
        assert!(link_expiry_ms(Some(SHARE_SECONDS_MAX), 5).is_ok());
        for lifetime_s in [None, Some(0), Some(SHARE_SECONDS_MAX + 1), Some(u64::MAX)] {
            assert!(link_expiry_ms(lifetime_s, 5).is_err());
        }
    }
}
