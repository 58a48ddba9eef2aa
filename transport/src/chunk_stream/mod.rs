//! Read and append streams to a chunk daemon. They carry the messages of `chunk.proto` in a framing that is
//! leaner than gRPC (docs/WIRE.md): a payload is not copied into or out of its message, and
//! the sending thread writes to the socket.

mod frames;
mod stall;
#[cfg(test)]
mod tests;

pub use frames::FrameSender;

use crate::rpc::Tuning;
use bytes::Bytes;
use dfs_env::{Env, Stream};
use dfs_proto::v1::{AppendReply, AppendRequest, ReadReply, ReadRequest};
use futures::stream::BoxStream;
use std::io;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::Status;

/// The first bytes in each direction.
pub type Preface = [u8; 24];
/// The first byte of each preface. That of HTTP/2 is `P`.
pub const FIRST_BYTE: u8 = b'd';
/// What a daemon sends in place of the preface, before its reason.
const REFUSAL: u8 = b'!';
/// The most bytes of a reason that are read.
const REASON_MAX: u64 = 1024;

/// The factor by which an append's time-out grows while its daemon shows that it is alive.
pub const BUSY_FACTOR: u32 = 4;

/// The messages that arrive on a stream.
pub type Incoming<T> = BoxStream<'static, Result<T, Status>>;

/// A message of a chunk stream.
pub trait Message: prost::Message + Default + 'static {
    /// Whether its sender soon takes silence for a failure. On a full link, TCP can starve one flow for
    /// seconds, so only keep-alives tell that from a dead receiver.
    const NEEDS_QUICK_KEEP_ALIVES: bool = false;

    /// The field that travels behind the encoded message.
    fn payload(&mut self) -> Option<&mut Bytes> {
        None
    }
}

/// The requests of one kind of stream.
pub trait Request: Message {
    const PREFACE: Preface;
    type Reply: Message;
}

impl Message for ReadRequest {}
impl Message for AppendReply {}

impl Message for ReadReply {
    fn payload(&mut self) -> Option<&mut Bytes> {
        Some(&mut self.data)
    }
}

impl Message for AppendRequest {
    const NEEDS_QUICK_KEEP_ALIVES: bool = true;

    fn payload(&mut self) -> Option<&mut Bytes> {
        Some(&mut self.payload)
    }
}

impl Request for ReadRequest {
    const PREFACE: Preface = *b"dfs chunk stream 1 read\n";
    type Reply = ReadReply;
}

impl Request for AppendRequest {
    const PREFACE: Preface = *b"dfs chunk stream 1 write";
    type Reply = AppendReply;
}

/// Opens a stream to a chunk daemon.
///
/// # Errors
/// The daemon is unreachable, hangs or refuses. The text begins with its address.
pub async fn open<T: Request>(env: &Env, address: &str) -> io::Result<(FrameSender, Incoming<T::Reply>)> {
    let failed = |error: io::Error| io::Error::new(error.kind(), format!("{address}: {error}"));
    let mut stream = with_timeout(env.net.dial(address)).await.flatten().map_err(failed)?;
    with_timeout(offer(&mut stream, &T::PREFACE)).await.flatten().map_err(failed)?;
    Ok(frames::split(stream))
}

/// Sends a preface, and fails unless the daemon repeats it.
async fn offer(stream: &mut impl Stream, preface: &Preface) -> io::Result<()> {
    stream.write_all(preface).await?;
    stream.flush().await?;

    let mut answer = Preface::default();
    stream.read_exact(&mut answer[..1]).await?;
    if answer[0] == REFUSAL {
        let mut reason = Vec::new();
        stream.take(REASON_MAX).read_to_end(&mut reason).await?;
        return Err(io::Error::other(String::from_utf8_lossy(&reason)));
    }

    stream.read_exact(&mut answer[1..]).await?;
    if answer != *preface {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "it is not a chunk daemon"));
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

/// Refuses a stream whose preface was read, and tells the client why.
///
/// # Errors
/// The connection has ended.
pub async fn refuse(mut stream: Box<dyn Stream>, reason: &str) -> io::Result<()> {
    with_timeout(stream.write_all(&[&[REFUSAL], reason.as_bytes()].concat())).await??;
    with_timeout(stream.shutdown()).await?
}

async fn with_timeout<T>(step: impl Future<Output = T>) -> io::Result<T> {
    let bound = Tuning::default().connect;
    tokio::time::timeout(bound, step)
        .await
        .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, format!("no answer within {bound:?}")))
}
