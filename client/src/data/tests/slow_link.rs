//! Reads over a link of limited bandwidth.

use super::*;
use dfs_env::{Listener, Net, Stream};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

/// One link that all of this client's connections share. Holds the time at which it becomes idle.
struct SlowLink(Arc<Mutex<Instant>>);

impl SlowLink {
    const RATE: u32 = 8 << 20;
}

#[async_trait]
impl Net for SlowLink {
    async fn dial(&self, address: &str) -> io::Result<Box<dyn Stream>> {
        let stream = dfs_env::net::Tcp.dial(address).await?;
        let free_at = Arc::clone(&self.0);
        let due = Box::pin(tokio::time::sleep(Duration::ZERO));
        Ok(Box::new(SlowStream { stream, free_at, piece: Bytes::new(), due }))
    }

    async fn listen(&self, _: &str) -> io::Result<Box<dyn Listener>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

struct SlowStream {
    stream: Box<dyn Stream>,
    free_at: Arc<Mutex<Instant>>,
    /// The data in transit, and when it arrives.
    piece: Bytes,
    due: Pin<Box<Sleep>>,
}

impl AsyncRead for SlowStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if this.piece.is_empty() {
            let mut space = [0; 16 << 10];
            let mut read = ReadBuf::new(&mut space);
            ready!(Pin::new(&mut *this.stream).poll_read(cx, &mut read))?;
            if read.filled().is_empty() {
                return Poll::Ready(Ok(()));
            }

            this.piece = Bytes::copy_from_slice(read.filled());
            let mut free_at = this.free_at.lock();
            let takes = Duration::from_secs(1) * this.piece.len() as u32 / SlowLink::RATE;
            *free_at = Instant::now().max(*free_at) + takes;
            this.due.as_mut().reset(*free_at);
        }

        ready!(this.due.as_mut().poll(cx));
        let len = this.piece.len().min(buf.remaining());
        buf.put_slice(&this.piece.split_to(len));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for SlowStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.stream).poll_write(cx, buf)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream).poll_shutdown(cx)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn over_a_slow_link_nothing_is_requested_three_times() {
    const BLOCKS: usize = 12;
    let cluster = Cluster::start(3, 3, 64 << 20).await;
    let writer = cluster.client();
    let bytes = pattern(6, BLOCKS << 20);
    write(&writer, 7, 0, &bytes, 1 << 20).await;
    writer.flush(InodeNo(7)).await.unwrap();
    let env = Env { net: Arc::new(SlowLink(Arc::new(Mutex::new(Instant::now())))), ..Env::real() };
    let reader = cluster.client_in(env, DataConfig { local_reads: false, ..DataConfig::default() });
    assert!(read(&reader, 7, bytes.len(), 128 << 10).await == bytes);
    // Every reply is late, but no daemon is at fault.
    let asked = reader.daemon_read_count();
    assert!(asked < 2 * BLOCKS as u64, "{asked} reads for {BLOCKS} blocks");
}
