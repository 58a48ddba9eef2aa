//! The errors that the library swallows. It takes a file that it cannot examine for a missing one, and sends a
//! directory that it cannot read as an empty one. A client that synchronises would then delete its copies.
//!
//! The file system therefore records such errors, and the response reports them: by its status if it has not
//! begun, and otherwise by ending without its last chunk.

use crate::http::{self, Failure, Response, xml_text};
use bytes::Bytes;
use dfs_client::FsError;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;

/// So much of a listing is held back, so that most failures can get a status.
const HELD_BYTES_MAX: usize = 256 << 10;

/// The first such error of a request.
#[derive(Clone, Default)]
pub struct Failures(Arc<Mutex<Option<FsError>>>);

impl Failures {
    pub fn record(&self, error: FsError) -> dav_server::fs::FsError {
        self.0.lock().get_or_insert_with(|| error.clone());
        super::dav_error(error)
    }

    /// For an operation that may well find nothing, or be denied.
    pub fn record_outage(&self, error: FsError) -> dav_server::fs::FsError {
        if http::status_of(&error).is_server_error() { self.record(error) } else { super::dav_error(error) }
    }

    pub fn check(&self) -> Result<(), FsError> {
        self.0.lock().clone().map_or(Ok(()), Err)
    }

    /// For a response whose XML the library generates while it is sent.
    pub async fn guard_listing(self, response: Response) -> Result<Response, Failure> {
        let (head, body) = response.into_parts();
        let mut pieces = body.fuse().map(move |piece| {
            self.check()?;
            let piece =
                piece.map_err(|cause| FsError::new(dfs_client::ErrorCode::ErrorIo, cause.to_string()))?;
            Ok::<_, FsError>(xml_text::make_valid(piece))
        });

        let mut held = Vec::new();
        while held.len() < HELD_BYTES_MAX {
            let Some(piece) = pieces.try_next().await? else {
                return Ok(Response::from_parts(head, held.into()));
            };
            held.extend_from_slice(&piece);
        }

        let all = stream::iter([Ok(Bytes::from(held))]).chain(pieces.map_err(io::Error::other));
        Ok(Response::from_parts(head, http::stream(all)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_client::ErrorCode;

    /// A listing that fails after its first piece, and goes on as the library does.
    async fn guard(first_bytes: usize) -> Result<Response, Failure> {
        let failures = Failures::default();
        let recorder = failures.clone();
        let pieces = stream::iter([vec![b'a'; first_bytes], b"</end>".to_vec()]).map(move |piece| {
            if piece == b"</end>" {
                recorder.record(ErrorCode::ErrorTimedOut.into());
            }
            Ok(piece.into())
        });
        failures.guard_listing(Response::new(http::stream(pieces))).await
    }

    #[tokio::test]
    async fn an_early_failure_gets_a_status_and_a_late_one_breaks_the_body() {
        assert_eq!(guard(10).await.unwrap_err().status(), 503);

        let pieces: Vec<_> = guard(HELD_BYTES_MAX).await.unwrap().into_body().collect().await;
        assert!(matches!(pieces[..], [Ok(_), Err(_)]));
    }
}
