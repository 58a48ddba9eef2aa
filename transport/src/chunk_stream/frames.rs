//! Frames: two lengths, an encoded message and its payload. TCP provides the flow control.

use super::stall::{StallTimer, TICK};
use super::{BUSY_FACTOR, Incoming, Message};
use bytes::buf::Chain;
use bytes::{Buf, BufMut, Bytes};
use dfs_env::Stream;
use dfs_env::allocator::bulk_buffer;
use dfs_proto::limits::{APPEND_PROGRESS_MS, MESSAGE_MAX};
use futures::StreamExt;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, ReadHalf, WriteHalf};
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

const HEADER: usize = 8;
/// A header without a frame.
const KEEP_ALIVE: &[u8; HEADER] = &[0xff; HEADER];
/// A peer is dead when nothing arrives from it for `SILENCE`, or it accepts nothing for `BLOCKED`.
const SILENCE: Duration = Duration::from_secs(10);
const BLOCKED: Duration = Duration::from_secs(60);
/// The period of quick keep-alives, and for how long after a frame they go on: as long as its sender may wait.
const QUICK_TICK: Duration = Duration::from_millis(APPEND_PROGRESS_MS / 4);
const QUICK_TICKS: u32 = 4 * BUSY_FACTOR;

/// The connection closes when both halves are dropped.
pub fn split<T: Message>(stream: Box<dyn Stream>) -> (FrameSender, Incoming<T>) {
    let (input, output) = tokio::io::split(stream);
    let writer =
        Writer { output, unsent: Buf::chain(Bytes::new(), Bytes::new()), stall: StallTimer::new(BLOCKED) };
    let (kept_alive, keep_alives) = watch::channel(Instant::now());
    let sender = FrameSender { writer: Arc::new(Mutex::new(writer)), keep_alives };
    let frame_began = Arc::new(Notify::new());
    tokio::spawn(keep_alive(Arc::downgrade(&sender.writer), Arc::clone(&frame_began)));

    let stall = StallTimer::new(SILENCE);
    let reader = Reader { input: BufReader::new(input), stall, kept_alive, frame_began };
    let messages = futures::stream::try_unfold(reader, |mut reader| async move {
        let message = reader.next().await.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Some((message, reader)))
    });
    (sender, messages.boxed())
}

/// The sending half of a connection. Clones share it.
#[derive(Clone)]
pub struct FrameSender {
    writer: Arc<Mutex<Writer>>,
    keep_alives: watch::Receiver<Instant>,
}

impl FrameSender {
    /// When the peer's last keep-alive was read.
    #[must_use]
    pub fn keep_alives(&self) -> watch::Receiver<Instant> {
        self.keep_alives.clone()
    }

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
        self.writer.lock().await.send(head.into(), payload).await
    }
}

async fn keep_alive(writer: Weak<Mutex<Writer>>, frame_began: Arc<Notify>) -> io::Result<()> {
    let mut quick_ticks: u32 = 0;
    loop {
        let wait = if quick_ticks > 0 { Duration::ZERO } else { TICK };
        if timeout(wait, frame_began.notified()).await.is_ok() {
            quick_ticks = QUICK_TICKS;
        }
        if quick_ticks > 0 {
            quick_ticks -= 1;
            sleep(QUICK_TICK).await;
        }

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
    kept_alive: watch::Sender<Instant>,
    /// Starts quick keep-alives.
    frame_began: Arc<Notify>,
}

impl Reader {
    async fn next<T: Message>(&mut self) -> io::Result<T> {
        let mut header = *KEEP_ALIVE;
        self.fill(&mut header[..]).await?;
        while header == *KEEP_ALIVE {
            self.kept_alive.send_replace(Instant::now());
            self.fill(&mut header[..]).await?;
        }
        if T::NEEDS_QUICK_KEEP_ALIVES {
            self.frame_began.notify_one();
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
        let mut bytes = bulk_buffer(length);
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
