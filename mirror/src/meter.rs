//! A network that counts the bytes that it receives.

use async_trait::async_trait;
use dfs_env::{Listener, Net, Stream};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, ReadBuf};

pub struct Metered<T> {
    pub inner: T,
    pub received: Arc<AtomicU64>,
}

#[async_trait]
impl Net for Metered<Arc<dyn Net>> {
    async fn dial(&self, address: &str) -> io::Result<Box<dyn Stream>> {
        let (input, output) = tokio::io::split(self.inner.dial(address).await?);
        Ok(Box::new(tokio::io::join(Metered { inner: input, received: Arc::clone(&self.received) }, output)))
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        self.inner.listen(address).await
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Metered<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.inner).poll_read(context, buffer);
        self.received.fetch_add((buffer.filled().len() - before) as u64, Ordering::Relaxed);
        polled
    }
}
