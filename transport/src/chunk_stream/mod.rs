//! Read and append streams to a chunk daemon. They carry the messages of `chunk.proto` in a framing that is
//! leaner than gRPC (docs/formats/chunk-stream.md): a payload is not copied into or out of its message, and
//! the sending thread writes to the socket. If the daemon does not accept that framing, the stream uses gRPC.

mod frames;
mod stall;
#[cfg(test)]
mod tests;

pub use frames::FrameSender;

use crate::rpc::{self, Tuning};
use bytes::Bytes;
use dfs_env::{Env, Stream};
use dfs_proto::limits::MESSAGE_MAX;
use dfs_proto::v1::chunk_client::ChunkClient;
use dfs_proto::v1::{AppendReply, AppendRequest, ReadReply, ReadRequest};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use std::io;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

/// The first bytes in each direction. They are as many as in HTTP/2's preface, so an older daemon refuses
/// them at once.
pub type Preface = [u8; 24];
/// The first byte of each preface. That of HTTP/2 is `P`.
pub const FIRST_BYTE: u8 = b'd';
/// How many requests may wait for a gRPC stream.
const QUEUED: usize = 32;

/// The messages that arrive on a stream.
pub type Incoming<T> = BoxStream<'static, Result<T, Status>>;
type Opening<T> = BoxFuture<'static, Result<Response<Streaming<T>>, Status>>;

/// A message of a chunk stream.
pub trait Message: prost::Message + Default + 'static {
    /// The field that travels behind the encoded message.
    fn payload(&mut self) -> Option<&mut Bytes> {
        None
    }
}

/// The requests of one kind of stream.
pub trait Request: Message {
    const PREFACE: Preface;
    type Reply: Message;
    /// Opens the equivalent gRPC stream.
    fn call(client: ChunkClient<Channel>, requests: ReceiverStream<Self>) -> Opening<Self::Reply>;
}

impl Message for ReadRequest {}
impl Message for AppendReply {}

impl Message for ReadReply {
    fn payload(&mut self) -> Option<&mut Bytes> {
        Some(&mut self.data)
    }
}

impl Message for AppendRequest {
    fn payload(&mut self) -> Option<&mut Bytes> {
        Some(&mut self.payload)
    }
}

impl Request for ReadRequest {
    const PREFACE: Preface = *b"dfs chunk stream 1 read\n";
    type Reply = ReadReply;
    fn call(mut client: ChunkClient<Channel>, requests: ReceiverStream<Self>) -> Opening<ReadReply> {
        async move { client.read(requests).await }.boxed()
    }
}

impl Request for AppendRequest {
    const PREFACE: Preface = *b"dfs chunk stream 1 write";
    type Reply = AppendReply;
    fn call(mut client: ChunkClient<Channel>, requests: ReceiverStream<Self>) -> Opening<AppendReply> {
        async move { client.append(requests).await }.boxed()
    }
}

/// The requesting half of a stream.
pub enum Sender<T> {
    Framed(FrameSender),
    Grpc(mpsc::Sender<T>),
}

impl<T: Request> Sender<T> {
    /// Sends a request after all earlier ones. A cancelled call sends all of it or nothing.
    ///
    /// # Errors
    /// The stream has ended.
    pub async fn send(&self, request: T) -> io::Result<()> {
        match self {
            Self::Framed(frames) => frames.send(request).await,
            Self::Grpc(queue) => queue.send(request).await.map_err(|_| io::ErrorKind::BrokenPipe.into()),
        }
    }
}

/// Opens a stream to a chunk daemon.
///
/// # Errors
/// The daemon is unreachable, hangs or refuses. The text begins with its address.
pub async fn open<T: Request>(env: &Env, address: &str) -> io::Result<(Sender<T>, Incoming<T::Reply>)> {
    let failed = |error: io::Error| io::Error::new(error.kind(), format!("{address}: {error}"));
    let mut stream = with_timeout(env.net.dial(address)).await.flatten().map_err(failed)?;
    if with_timeout(offer(&mut stream, &T::PREFACE)).await.map_err(failed)?.is_ok() {
        let (sender, replies) = frames::split(stream);
        return Ok((Sender::Framed(sender), replies));
    }
    drop(stream);

    // This also yields the reason of a daemon that refuses the caller.
    let channel = rpc::connect(env, address, Tuning::default()).await?;
    let client = ChunkClient::new(channel)
        .max_decoding_message_size(MESSAGE_MAX)
        .max_encoding_message_size(MESSAGE_MAX);
    let (sender, requests) = mpsc::channel(QUEUED);
    let opened = with_timeout(T::call(client, ReceiverStream::new(requests))).await.map_err(failed)?;
    let replies = opened.map_err(|status| failed(io::Error::other(rpc::root_cause(&status))))?;
    Ok((Sender::Grpc(sender), replies.into_inner().boxed()))
}

/// Sends a preface, and fails at the first byte of the response that does not repeat it.
async fn offer(stream: &mut impl Stream, preface: &Preface) -> io::Result<()> {
    stream.write_all(preface).await?;
    stream.flush().await?;
    for expected in preface {
        if stream.read_u8().await? != *expected {
            return Err(io::ErrorKind::Unsupported.into());
        }
    }
    Ok(())
}

/// Reads a client's preface.
///
/// # Errors
/// It does not arrive in time.
pub async fn read_preface(stream: &mut impl Stream) -> io::Result<Preface> {
    let mut preface = Preface::default();
    with_timeout(stream.read_exact(&mut preface)).await??;
    Ok(preface)
}

/// Accepts a stream whose preface was read.
///
/// # Errors
/// The connection has ended.
pub async fn accept<T: Request>(mut stream: Box<dyn Stream>) -> io::Result<(FrameSender, Incoming<T>)> {
    with_timeout(stream.write_all(&T::PREFACE)).await??;
    with_timeout(stream.flush()).await??;
    Ok(frames::split(stream))
}

async fn with_timeout<T>(step: impl Future<Output = T>) -> io::Result<T> {
    let bound = Tuning::default().connect;
    tokio::time::timeout(bound, step)
        .await
        .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, format!("no answer within {bound:?}")))
}
