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
    pieces: Option<BodyDataStream<Incoming>>,
    gateway: Arc<Gateway>,
    /// The client sends nothing until the first read.
    awaits_continue: bool,
}

impl Drop for Receiver {
    fn drop(&mut self) {
        if let Some(mut pieces) = self.pieces.take().filter(|_| !self.awaits_continue) {
            tokio::spawn(timeout(
                DISCARD_TIMEOUT,
                async move { while let Some(Ok(_)) = pieces.next().await {} },
            ));
        }
    }
}

pub fn watched(body: Incoming, gateway: &Arc<Gateway>, awaits_continue: bool) -> Body {
    if body.is_end_stream() {
        return Body::empty();
    }

    let receiver =
        Receiver { pieces: Some(body.into_data_stream()), gateway: Arc::clone(gateway), awaits_continue };
    http::stream(futures::stream::try_unfold(receiver, async |mut receiver| {
        let Some(mut pieces) = receiver.pieces.take() else { return Ok(None) };
        let Some(piece) =
            timeout(RECEIVE_TIMEOUT, pieces.next()).await?.transpose().map_err(io::Error::other)?
        else {
            return Ok(None);
        };
        receiver.gateway.metrics.received_bytes.add(piece.len() as u64);
        (receiver.pieces, receiver.awaits_continue) = (Some(pieces), false);
        Ok(Some((piece, receiver)))
    }))
}
