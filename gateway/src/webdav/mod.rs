//! WebDAV class 2 (RFC 4918) with Basic authentication, on the library `dav-server`.
//!
//! WebDAV calls a directory a collection. PROPFIND lists one, PROPPATCH stores a client's own properties, and
//! LOCK returns a token that later changes must submit in their If header.
//!
//! ```text
//! guard ──▶ PUT, COPY, MOVE ──▶ a dry run of the library ──▶ put, transfer
//!       ──▶ any other method ──▶ the library ──▶ filesystem, locks
//! ```
//!
//! The library would destroy the old content before the new one is complete, so the gateway performs the
//! methods that replace. Their conditions and locks are still the library's to evaluate: it runs the request
//! on a file system that fails the first change. If it gets that far, it has no objection.

mod checksums;
mod failures;
mod file;
mod filesystem;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod guard;
mod locks;
mod properties;
mod put;
mod times;
mod transfer;

pub use locks::LockTable;

use crate::files::{self, found};
use crate::http::{self, Failure, Request, Response, text_header};
use crate::s3::{Arrival, OwnFiles, store_retained};
use crate::tenants::{Caller, Tenant};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use dav_server::DavHandler;
use dav_server::davpath::DavPath;
use dav_server::fs::FsError;
use dfs_client::{FileSystem, Inode};
use failures::Failures;
use futures::future::BoxFuture;
use http_body_util::BodyExt;
use hyper::http::request::Parts;
use hyper::{HeaderMap, StatusCode, header};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The files and locks of an authenticated caller.
#[derive(Clone)]
struct Share {
    tenant: Arc<Tenant>,
    fs: FileSystem,
    /// In a dry run: whether the library has reached its first change.
    dry_run: Option<Arc<AtomicBool>>,
    failures: Failures,
    own_files: OwnFiles,
}

impl std::fmt::Debug for Share {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.tenant.delegation.identity.name)
    }
}

/// The path in the cluster, without a slash at its end.
fn fs_path(path: &DavPath) -> &[u8] {
    match path.as_bytes() {
        // The library has an empty path for the parent of a name in the root.
        b"" | b"/" => b"/",
        path => path.strip_suffix(b"/").unwrap_or(path),
    }
}

#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
fn dav_error(error: dfs_client::FsError) -> FsError {
    match http::status_of(&error) {
        _ if error.code == dfs_client::ErrorCode::ErrorNameTooLong => FsError::PathTooLong,
        StatusCode::NOT_FOUND => FsError::NotFound,
        StatusCode::FORBIDDEN | StatusCode::BAD_REQUEST => FsError::Forbidden,
        StatusCode::CONFLICT => FsError::Exists,
        StatusCode::PAYLOAD_TOO_LARGE => FsError::TooLarge,
        StatusCode::INSUFFICIENT_STORAGE => FsError::InsufficientStorage,
        _ => FsError::GeneralFailure,
    }
}

pub async fn respond(caller: &Caller, request: Request) -> Response {
    let mut response = serve(caller, request).await.unwrap_or_else(Response::from);
    if response.status() == StatusCode::UNAUTHORIZED {
        http::set(response.headers_mut(), header::WWW_AUTHENTICATE, "Basic realm=\"dfs\", charset=\"UTF-8\"");
    }
    response
}

/// The user and the password of `Authorization: Basic` (RFC 7617).
fn basic_credentials(headers: &HeaderMap) -> Option<(String, String)> {
    let (scheme, encoded) = text_header(headers, header::AUTHORIZATION)?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }

    let decoded = BASE64_STANDARD.decode(encoded.trim()).ok()?;
    let (user, password) = str::from_utf8(&decoded).ok()?.split_once(':')?;
    Some((user.to_owned(), password.to_owned()))
}

async fn serve(caller: &Caller, mut request: Request) -> Result<Response, Failure> {
    let Some((access_key, secret)) = basic_credentials(request.headers()) else {
        let line = "Give the access key as the user, and the secret key as the password.";
        return Err(Failure::new(StatusCode::UNAUTHORIZED, line));
    };
    let tenant = caller.authenticate(&access_key, |key| key.has_secret(&secret)).await?;
    let share = Share {
        fs: tenant.fs().await?.clone(),
        tenant,
        dry_run: None,
        failures: Failures::default(),
        own_files: OwnFiles::default(),
    };
    let path = guard::parse_path(request.uri())?;
    share.check_request(&path, &mut request).await?;

    match request.method().as_str() {
        "PUT" => {
            let arrival = Arrival::new(fs_path(&path).to_vec(), None);
            let writer = share.clone();
            let put = Box::pin(async move { writer.put(fs_path(&path), request).await });
            store(caller, share, arrival, put).await
        }
        "COPY" | "MOVE" => {
            let to = transfer::parse_destination(request.headers(), &path)?;
            let is_shallow =
                request.method() == "COPY" && text_header(request.headers(), "depth") == Some("0");
            let stores_no_file =
                is_shallow && share.fs.inode(fs_path(&path)).await.is_ok_and(|top| top.is_dir());

            let source = if request.method() == "MOVE" { Some(fs_path(&path).to_vec()) } else { None };
            let replaces_folder = transfer::overwrites(request.headers());
            let arrival = Arrival { path: fs_path(&to).to_vec(), source, replaces_folder };

            let transfer = Box::pin(share.clone().transfer(path, request.into_parts().0));
            if stores_no_file { transfer.await } else { store(caller, share, arrival, transfer).await }
        }
        // Some clients delete a tree file by file, which must not count as one removal each.
        "DELETE" if share.fs.inode(fs_path(&path)).await.is_ok_and(|inode| inode.is_dir()) => {
            crate::s3::check_removable(&share.fs, fs_path(&path)).await?;
            Ok(Share { fs: share.fs.for_tree_removal(), ..share }.call_library(request).await)
        }
        "PROPFIND" => share.failures.clone().guard_listing(share.call_library(request).await).await,
        "PROPPATCH" => share.patch(fs_path(&path), request).await,
        _ => Ok(share.call_library(request).await),
    }
}

/// Runs a request that stores something at a path.
async fn store(
    caller: &Caller,
    Share { tenant, own_files, .. }: Share,
    arrival: Arrival,
    request: BoxFuture<'static, Result<Response, Failure>>,
) -> Result<Response, Failure> {
    let has_stored = |response: &Response| response.status().is_success();
    store_retained(Arc::clone(&caller.gateway), tenant, vec![arrival], own_files, request, has_stored).await
}

/// The response to a request that has stored a resource.
fn stored_response(existed: bool) -> Response {
    let mut response = Response::default();
    *response.status_mut() = if existed { StatusCode::NO_CONTENT } else { StatusCode::CREATED };
    response
}

impl Share {
    async fn call_library(self, request: Request) -> Response {
        let failures = self.failures.clone();
        let is_delete = request.method() == hyper::Method::DELETE;
        let response = DavHandler::builder()
            .filesystem(Box::new(self.clone()))
            .locksystem(Box::new(self))
            .read_buf_size(files::READ_STEP)
            .build_handler()
            .handle(request.map(|body| body.map_err(std::io::Error::other).boxed_unsync()))
            .await
            .map(s3s::Body::http_body_unsync);

        // The library lists each member that it could not delete.
        let reports_failures = is_delete && response.status() == StatusCode::MULTI_STATUS;
        match failures.check() {
            Err(error) if !reports_failures => Failure::from(error).into(),
            _ => response,
        }
    }

    async fn patch(self, path: &[u8], request: Request) -> Result<Response, Failure> {
        let Some(change) = times::of_patch(&request.body().bytes().unwrap_or_default())? else {
            return Ok(self.call_library(request).await);
        };

        if !crate::files::owns(&self.fs, &self.fs.inode(path).await?) {
            return Ok(times::refusal(path));
        }

        let mut response = self.clone().call_library(request).await;
        if response.status() == StatusCode::MULTI_STATUS {
            let answer = response.body_mut().store_all_limited(usize::MAX).await.unwrap_or_default();
            if !times::reports_refusal(&answer) {
                self.fs.inode(path).await?.set(change).await?;
            }
        }
        Ok(response)
    }

    /// Has the library check a request's conditions and locks, and stops it at its first change. Returns its
    /// response if it refuses.
    async fn find_objection(&self, head: &Parts) -> Option<Response> {
        let passed = Arc::new(AtomicBool::new(false));
        let share = Self { dry_run: Some(Arc::clone(&passed)), ..self.clone() };
        let response = share.call_library(Request::from_parts(head.clone(), s3s::Body::empty())).await;
        (!passed.load(Ordering::Relaxed) || self.failures.check().is_err()).then_some(response)
    }

    /// Fails in a dry run, and after an outage.
    fn begin_change(&self) -> Result<(), FsError> {
        // The library may have evaluated a condition on a file that it could not examine.
        if self.failures.check().is_err_and(|error| http::status_of(&error).is_server_error()) {
            return Err(FsError::GeneralFailure);
        }

        let Some(passed) = &self.dry_run else { return Ok(()) };
        passed.store(true, Ordering::Relaxed);
        Err(FsError::NotImplemented)
    }

    async fn parent(&self, path: &[u8]) -> Result<Inode, Failure> {
        found(self.fs.inode(files::join(files::parent(path), b"")).await)?
            .ok_or_else(|| Failure::new(StatusCode::CONFLICT, "The parent collection does not exist."))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::headers;
    use dfs_client::ErrorCode;

    #[test]
    fn credentials_split_at_the_first_colon() {
        let parse = |scheme, text: &[u8]| {
            basic_credentials(&headers(format!("authorization: {scheme} {}", BASE64_STANDARD.encode(text))))
        };
        assert_eq!(parse("bASIC ", b"a:b:c"), Some(("a".into(), "b:c".into())));
        assert_eq!(parse("Bearer", b"a:b"), None);
        assert_eq!(parse("Basic", b"a"), None);
        assert_eq!(parse("Basic", b"a:\xff"), None);
    }

    #[test]
    fn an_outage_is_not_reported_as_a_missing_file() {
        for (code, expected) in [
            (ErrorCode::ErrorNotFound, FsError::NotFound),
            (ErrorCode::ErrorTimedOut, FsError::GeneralFailure),
            (ErrorCode::ErrorNameTooLong, FsError::PathTooLong),
            (ErrorCode::ErrorQuota, FsError::InsufficientStorage),
        ] {
            assert_eq!(dav_error(code.into()), expected);
        }
    }
}
