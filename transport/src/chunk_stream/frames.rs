//! Frames: two lengths, an encoded message and its payload. TCP provides the flow control.

use super::stall::{StallTimer, TICK};
use super::{Incoming, Message};
use bytes::buf::Chain;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use dfs_env::Stream;
use dfs_proto::limits::MESSAGE_MAX;
use futures::StreamExt;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, ReadHalf, WriteHalf};
use tokio::sync::Mutex;
use tonic::Status;

const HEADER: usize = 8;
/// A header without a frame.
const KEEP_ALIVE: &[u8; HEADER] = &[0xff; HEADER];
/// A peer is dead when nothing arrives from it for `SILENCE`, or it accepts nothing for `BLOCKED`.
const SILENCE: Duration = Duration::from_secs(10);
const BLOCKED: Duration = Duration::from_secs(60);

/// The connection closes when both halves are dropped.
pub fn split<T: Message>(stream: Box<dyn Stream>) -> (FrameSender, Incoming<T>) {
    let (input, output) = tokio::io::split(stream);
    let writer =
        Writer { output, unsent: Buf::chain(Bytes::new(), Bytes::new()), stall: StallTimer::new(BLOCKED) };
    let sender = FrameSender(Arc::new(Mutex::new(writer)));
    tokio::spawn(keep_alive(Arc::downgrade(&sender.0)));
    let reader = Reader { input: BufReader::new(input), stall: StallTimer::new(SILENCE) };
    let messages = futures::stream::try_unfold(reader, |mut reader| async move {
        let message = reader.next().await.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Some((message, reader)))
    });
    (sender, messages.boxed())
}

/// The sending half of a connection. Clones share it.
#[derive(Clone)]
pub struct FrameSender(Arc<Mutex<Writer>>);

impl FrameSender {
    /// Returns when the kernel has the frame. If the call is cancelled meanwhile, the next frame or
    /// keep-alive completes it.
    ///
    /// # Errors
    /// The connection has ended.
    pub async fn send(&self, mut message: impl Message) -> io::Result<()> {
        let payload = message.payload().map(std::mem::take).unwrap_or_default();
        let length = message.encoded_len();
        let mut head = Vec::with_capacity(HEADER + length);
        for length in [length, payload.len()] {
            head.put_u32(u32::try_from(length).map_err(io::Error::other)?);
        }
        message.encode(&mut head)?;
        self.0.lock().await.send(head.into(), payload).await
    }
}

async fn keep_alive(writer: Weak<Mutex<Writer>>) -> io::Result<()> {
    loop {
        tokio::time::sleep(TICK).await;
        let Some(writer) = writer.upgrade() else { return Ok(()) };
        writer.lock().await.send(Bytes::from_static(KEEP_ALIVE), Bytes::new()).await?;
    }
}

struct Writer {
    output: WriteHalf<Box<dyn Stream>>,
    /// The rest of the frame that is being written.
    unsent: Chain<Bytes, Bytes>,
    stall: StallTimer,
}

impl Writer {
    async fn send(&mut self, head: Bytes, payload: Bytes) -> io::Result<()> {
        self.drain().await?;
        self.unsent = Buf::chain(head, payload);
        self.drain().await?;
        // An exhausted buffer still holds its memory.
        *self.unsent.last_mut() = Bytes::new();
        self.stall.watch(self.output.flush()).await
    }

    async fn drain(&mut self) -> io::Result<()> {
        while self.unsent.has_remaining() {
            if self.stall.watch(self.output.write_buf(&mut self.unsent)).await? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        Ok(())
    }
}

struct Reader {
    input: BufReader<ReadHalf<Box<dyn Stream>>>,
    stall: StallTimer,
}

impl Reader {
    async fn next<T: Message>(&mut self) -> io::Result<T> {
        let mut header = *KEEP_ALIVE;
        while header == *KEEP_ALIVE {
            self.fill(&mut header[..]).await?;
        }

        let mut lengths = &header[..];
        let length = lengths.get_u32() as usize;
        let payload_length = lengths.get_u32() as usize;
        if length.saturating_add(payload_length) > MESSAGE_MAX {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("a frame exceeds {MESSAGE_MAX} bytes"),
            ));
        }

        // Separate buffers, so that a cached token does not keep a payload in memory.
        let mut message = T::decode(self.read(length).await?)?;
        match message.payload() {
            Some(payload) => *payload = self.read(payload_length).await?,
            None if payload_length > 0 => {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "an unexpected payload"));
            }
            None => {}
        }
        Ok(message)
    }

    async fn read(&mut self, length: usize) -> io::Result<Bytes> {
        let mut bytes = BytesMut::with_capacity(length);
        self.fill((&mut bytes).limit(length)).await?;
        Ok(bytes.freeze())
    }

    async fn fill(&mut self, mut buffer: impl BufMut) -> io::Result<()> {
        while buffer.has_remaining_mut() {
            if self.stall.watch(self.input.read_buf(&mut buffer)).await? == 0 {
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the peer closed the connection"));
            }
        }
        Ok(())
    }
}
