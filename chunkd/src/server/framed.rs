//! Serves the connections that use the lean framing (`dfs_transport::chunk_stream`), and passes the others on to
//! gRPC.

use super::{Context, RequestValidator, append, read};
use dfs_env::Listener;
use dfs_proto::token::Rights;
use dfs_proto::v1::{AppendRequest, ReadRequest};
use dfs_transport::chunk_stream::{self, Request};
use dfs_transport::rpc::{self, Accepted, IdentifiedPeer};
use futures::{Stream, StreamExt};
use std::io;
use std::sync::Arc;

/// The most connections that have sent nothing yet. Further ones wait in the listener's backlog.
const SILENT_MAX: usize = 16_384;

type Connection = Accepted<IdentifiedPeer>;

/// The gRPC connections of a listener.
pub(crate) fn divert(
    context: Arc<Context>,
    listener: Box<dyn Listener>,
) -> impl Stream<Item = io::Result<Connection>> {
    rpc::incoming_identified(listener)
        .map(move |accepted| tokio::spawn(route_by_protocol(Arc::clone(&context), accepted)))
        .buffer_unordered(SILENT_MAX)
        .filter_map(|sorted| std::future::ready(sorted.ok().flatten().map(Ok)))
}

async fn route_by_protocol(context: Arc<Context>, accepted: io::Result<Connection>) -> Option<Connection> {
    let (first, connection) = accepted.ok()?.peek().await?;
    if first != chunk_stream::FIRST_BYTE {
        return Some(connection);
    }
    tokio::spawn(async move {
        if let Err(error) = serve(context, connection).await {
            tracing::debug!(%error, "a chunk stream failed to open");
        }
    });
    None
}

async fn serve(context: Arc<Context>, connection: Connection) -> io::Result<()> {
    let (mut stream, peer) = connection.into_parts();
    let preface = chunk_stream::read_preface(&mut stream).await?;
    let right = match preface {
        ReadRequest::PREFACE => Rights::READ,
        AppendRequest::PREFACE => Rights::APPEND,
        _ => {
            return chunk_stream::refuse(stream, "this chunk daemon does not know that kind of stream").await;
        }
    };
    let gate = match RequestValidator::new(&context, &peer, right) {
        Ok(gate) => gate,
        Err(status) => return chunk_stream::refuse(stream, status.message()).await,
    };

    if preface == ReadRequest::PREFACE {
        let (replies, requests) = chunk_stream::accept(stream).await?;
        read::serve(context, gate, requests, read::Replies::Framed(replies)).await;
    } else {
        let (replies, requests) = chunk_stream::accept(stream).await?;
        append::serve(context, gate, requests, append::Replies::Framed(replies)).await;
    }
    Ok(())
}
