//! PUT. Its conditions and locks are checked before the body is read, and again before the file is replaced.

use super::{Share, properties, stored};
use crate::files::{self, Draft, found};
use crate::http::{self, Failure, Request, Response, text_header};
use dfs_client::{Attr, ErrorCode, FsResult, Inode};
use futures::StreamExt;
use hyper::{StatusCode, header};

const CONDITIONS: [&str; 4] = ["if", "if-match", "if-none-match", "if-unmodified-since"];

impl Share {
    pub(super) async fn put(&self, path: &[u8], request: Request) -> Result<Response, Failure> {
        let (head, mut body) = request.into_parts();
        if let Some(refusal) = self.refusal(&head).await {
            return Ok(refusal);
        }

        let mut draft = Draft::new(self.parent(path).await?).await?;
        let interrupted = || Failure::bad_request("The upload was interrupted.");
        while let Some(piece) = body.next().await {
            draft.append(&piece.map_err(|_| interrupted())?).await?;
        }

        // macOS announces the length of a chunked body.
        if text_header(&head.headers, "x-expected-entity-length")
            .is_some_and(|size| size.parse() != Ok(draft.size))
        {
            return Err(interrupted());
        }

        draft.file.sync().await?;
        let old = found(self.fs.inode(path).await)?;
        if let Some(refusal) = self.refusal(&head).await {
            return Ok(refusal);
        }

        // The library takes a failed lookup for a missing file.
        let old = old.filter(|_| text_header(&head.headers, header::IF_NONE_MATCH) != Some("*"));
        let is_conditional = CONDITIONS.into_iter().any(|name| head.headers.contains_key(name));
        let attr =
            self.commit(path, &draft, old.as_ref(), is_conditional).await.map_err(|error| {
                match error.code {
                    ErrorCode::ErrorIsDir => {
                        Failure::new(StatusCode::METHOD_NOT_ALLOWED, "This is a collection.")
                    }
                    ErrorCode::ErrorExists | ErrorCode::ErrorWouldBlock | ErrorCode::ErrorStale
                        if is_conditional =>
                    {
                        Failure::new(StatusCode::PRECONDITION_FAILED, "Another request has changed the file.")
                    }
                    _ => error.into(),
                }
            })?;

        let mut response = stored(old.is_some());
        http::set(response.headers_mut(), header::ETAG, &format!("\"{}\"", files::etag(&attr)));
        Ok(response)
    }

    /// `old` is the file for which the conditions held.
    async fn commit(
        &self,
        path: &[u8],
        draft: &Draft,
        old: Option<&Inode>,
        is_conditional: bool,
    ) -> FsResult<Attr> {
        let mut lock = None;
        if let Some(old) = old {
            // A new inode would escape the lock.
            if self.tenant.locks.holds(old) {
                let file = old.edit().await?;
                file.overwrite_with(&draft.file).await?;
                return file.stat().await;
            }

            // The lock excludes other conditional requests, also through other gateways.
            if is_conditional {
                lock = Some(old.try_lock(false).await?);
                if files::etag(&self.fs.stat(path).await?) != files::etag(old.attr()) {
                    return Err(ErrorCode::ErrorStale.into());
                }
            }
            found(properties::copy(old, &draft.file).await)?;
        }

        draft.file.publish(path, !is_conditional || lock.is_some()).await?;
        draft.file.stat().await
    }
}
