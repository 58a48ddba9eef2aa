//! A limit on what one machine receives, shared by all its connections. turmoil's links have latency only.

use async_trait::async_trait;
use dfs_env::bucket::ObjectStore;
use dfs_env::{Env, Listener, Net, Stream};
use parking_lot::Mutex;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

/// 5 Mbit/s, in bytes a second.
pub const SLOW: u64 = 625_000;
/// Connections take turns on the link with at most so many bytes.
const BURST: usize = 16 << 10;

#[derive(Default)]
struct Usage {
    /// Bytes a second; `None`: no limit.
    rate: Option<u64>,
    /// When everything that was received so far has passed the link.
    free_at: Duration,
    received: u64,
}

/// The link into one machine.
#[derive(Clone, Default)]
pub struct Downlink(Arc<Mutex<Usage>>);

impl Downlink {
    /// Puts a link without a limit in front of a machine.
    pub fn of(env: &mut Env) -> Self {
        let link = Self::default();
        env.net = Arc::new(Limited { inner: Arc::clone(&env.net), link: link.clone() });
        link
    }

    pub fn limit(&self, rate: Option<u64>) {
        self.0.lock().rate = rate;
    }

    /// Bytes that the machine has received.
    pub fn received(&self) -> u64 {
        self.0.lock().received
    }

    fn is_limited(&self) -> bool {
        self.0.lock().rate.is_some()
    }

    /// Accounts for received bytes; how long their connection must pause.
    fn charge(&self, bytes: usize) -> Option<Duration> {
        let mut usage = self.0.lock();
        usage.received += bytes as u64;
        let takes = Duration::from_nanos(bytes as u64 * 1_000_000_000 / usage.rate?);
        let now = turmoil::sim_elapsed()?;
        usage.free_at = usage.free_at.max(now) + takes;
        Some(usage.free_at - now)
    }

    fn carry(&self, inner: Box<dyn Stream>) -> Box<dyn Stream> {
        Box::new(Connection { inner, link: self.clone(), pause: None })
    }
}

struct Limited<T> {
    inner: T,
    link: Downlink,
}

#[async_trait]
impl Net for Limited<Arc<dyn Net>> {
    fn simulated_bucket(&self) -> Option<Arc<dyn ObjectStore>> {
        self.inner.simulated_bucket()
    }

    async fn dial(&self, address: &str) -> io::Result<Box<dyn Stream>> {
        Ok(self.link.carry(self.inner.dial(address).await?))
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(Limited { inner: self.inner.listen(address).await?, link: self.link.clone() }))
    }
}

#[async_trait]
impl Listener for Limited<Box<dyn Listener>> {
    async fn accept(&self) -> io::Result<(Box<dyn Stream>, String)> {
        let (stream, peer) = self.inner.accept().await?;
        Ok((self.link.carry(stream), peer))
    }

    fn address(&self) -> io::Result<String> {
        self.inner.address()
    }
}

struct Connection {
    inner: Box<dyn Stream>,
    link: Downlink,
    pause: Option<Pin<Box<Sleep>>>,
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(cx));
        }
        self.pause = None;

        let before = buf.filled().len();
        if self.link.is_limited() {
            let mut burst = ReadBuf::new(buf.initialize_unfilled_to(buf.remaining().min(BURST)));
            ready!(Pin::new(&mut self.inner).poll_read(cx, &mut burst))?;
            let length = burst.filled().len();
            buf.advance(length);
        } else {
            ready!(Pin::new(&mut self.inner).poll_read(cx, buf))?;
        }

        let pause = self.link.charge(buf.filled().len() - before);
        self.pause = pause.map(|pause| Box::pin(tokio::time::sleep(pause)));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
