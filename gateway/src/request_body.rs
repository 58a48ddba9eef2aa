//! Request bodies: a timeout between two pieces, and the discarding of what a handler has not read.

use crate::{Gateway, http};
use futures::StreamExt;
use http_body_util::{BodyDataStream, BodyExt};
use hyper::body::{Body as _, Incoming};
use s3s::Body;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

const RECEIVE_TIMEOUT: Duration = Duration::from_secs(60);
/// A close with unread data resets the connection, and the client would not see the error response.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);

struct Receiver {
    /// None once the body has ended or failed: then there is nothing to discard.
    pieces: Option<BodyDataStream<Incoming>>,
    gateway: Arc<Gateway>,
    /// With `Expect: 100-continue` the client sends nothing until the first read, so discarding would
    /// invite a body that was refused.
    awaits_continue: bool,
}

impl Drop for Receiver {
    fn drop(&mut self) {
        if let Some(mut pieces) = self.pieces.take().filter(|_| !self.awaits_continue) {
            let discard = async move { while let Some(Ok(_)) = pieces.next().await {} };
            tokio::spawn(timeout(DISCARD_TIMEOUT, discard));
        }
    }
}

pub fn watch(body: Incoming, gateway: &Arc<Gateway>, awaits_continue: bool) -> Body {
    if body.is_end_stream() {
        return Body::empty();
    }

    let receiver =
        Receiver { pieces: Some(body.into_data_stream()), gateway: Arc::clone(gateway), awaits_continue };
    http::stream(futures::stream::try_unfold(receiver, async |mut receiver| {
        let Some(mut pieces) = receiver.pieces.take() else { return Ok(None) };
        let Some(piece) = timeout(RECEIVE_TIMEOUT, pieces.next()).await? else { return Ok(None) };
        let piece = piece.map_err(io::Error::other)?;

        receiver.gateway.metrics.received_bytes.add(piece.len() as u64);
        receiver.pieces = Some(pieces);
        receiver.awaits_continue = false;
        Ok(Some((piece, receiver)))
    }))
}
