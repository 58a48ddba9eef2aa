//! File contents: uploads, downloads, previews and share links.

use super::{Call, Result, session};
use crate::files::{self, Draft};
use crate::http::{self, Failure, Parameters, Response, text_header};
use crate::now_ms;
use crate::tenants::Caller;
use dfs_client::Inode;
use dfs_proto::access::access_key::Grant;
use futures::StreamExt;
use hyper::{HeaderMap, StatusCode, header};
use s3s::Body;
use s3s::dto::Range;
use serde_json::json;

const SHARE_SECONDS_MAX: u64 = 30 * 86_400;

/// Always an attachment, so that no navigation renders it. An `<img>` ignores that, and runs no script of an
/// SVG.
async fn send(inode: &Inode, path: &[u8], request: &HeaderMap) -> Result<Response> {
    let file = inode.read().await?;
    let size = inode.attr().size;
    let name = String::from_utf8_lossy(files::split(path).1);
    let etag = format!("\"{}\"", files::etag(inode.attr()));
    let requested = text_header(request, header::RANGE)
        .filter(|_| request.get(header::IF_RANGE).is_none_or(|tag| *tag == etag));
    let part = requested
        .and_then(|range| Range::parse(range).ok()?.check(size).ok())
        .filter(|range| !range.is_empty());
    let range = part.clone().unwrap_or(0..size);

    let image = mime_guess::from_path(&*name).first_raw().filter(|kind| kind.starts_with("image/"));
    let mut response =
        http::response(image.unwrap_or("application/octet-stream"), files::download(file, range.clone()));
    let headers = response.headers_mut();
    http::set(
        headers,
        header::CONTENT_DISPOSITION,
        &format!("attachment; filename*=UTF-8''{}", http::encode(&*name)),
    );
    http::set(headers, header::CONTENT_LENGTH, &(range.end - range.start).to_string());
    http::set(headers, header::ACCEPT_RANGES, "bytes");
    http::set(headers, header::ETAG, &etag);

    if part.is_some() {
        http::set(headers, header::CONTENT_RANGE, &format!("bytes {}-{}/{size}", range.start, range.end - 1));
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
    Ok(response)
}

pub async fn shared(caller: &Caller, query: &Parameters, request: &HeaderMap) -> Result<Response> {
    let path = query.bytes("path");
    let (tenant, _) = session::redeem(caller, query.text("ticket"), Grant::Share(path)).await?;
    send(&tenant.fs().await?.inode(path).await?, path, request).await
}

impl Call<'_> {
    pub async fn download(&self, request: &HeaderMap) -> Result<Response> {
        let inode = self.inode().await?;
        send(
            &if self.parameters.has("id") { self.earlier(&inode).await? } else { inode },
            self.path(),
            request,
        )
        .await
    }

    pub async fn upload(&self, mut body: Body) -> Result {
        let path = self.new_path("path")?;
        let replace = self.parameters.has("replace");
        if !replace && self.fs.stat(path).await.is_ok() {
            return Err(Failure::new(StatusCode::CONFLICT, "A file of this name exists."));
        }
        files::make_dirs(self.fs, files::parent(path)).await?;
        let mut draft = Draft::new(self.fs.inode(files::parent(path)).await?).await?;
        while let Some(piece) = body.next().await {
            draft.append(&piece.map_err(|_| Failure::bad_request("The upload was interrupted."))?).await?;
        }
        draft.file.publish(path, replace).await?;
        Ok(json!({ "size": draft.size }))
    }

    pub async fn share(&self) -> Result {
        self.inode().await?.read().await?;
        let seconds = self
            .parameters
            .parsed("expires", dfs_env::settings::seconds)?
            .filter(|seconds| (1..=SHARE_SECONDS_MAX).contains(seconds));
        let expires_ms = now_ms()
            + 1000 * seconds.ok_or_else(|| Failure::bad_request("A link lasts from a second to 30 days."))?;
        let ticket = self.tenant.delegation.access_key().ticket(Grant::Share(self.path()), expires_ms);
        Ok(
            json!({"url": format!("/share?ticket={ticket}&path={}", http::encode(self.path())), "expires": expires_ms}),
        )
    }
}
