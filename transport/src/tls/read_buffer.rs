//! The buffer between a socket and rustls, which would make up to five system calls for each record. It holds
//! no memory while its connection is idle.

use bytes::{Buf, BytesMut};
use dfs_env::net::Stream;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

/// The first suits requests and single pages, and the second still fits in a processor's cache.
const SMALL: usize = 8 << 10;
const LARGE: usize = 128 << 10;

struct Buffered {
    stream: Box<dyn Stream>,
    unread: BytesMut,
    /// The size of the next read.
    size: usize,
}

pub(super) fn buffered(stream: Box<dyn Stream>) -> Box<dyn Stream> {
    Box::new(Buffered { stream, unread: BytesMut::new(), size: SMALL })
}

impl Buffered {
    fn poll_open(&mut self, _: &mut Context<'_>) -> Poll<io::Result<Pin<&mut dyn Stream>>> {
        Poll::Ready(Ok(Pin::new(&mut *self.stream)))
    }
}

impl AsyncRead for Buffered {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        target: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            let mut buffer = std::mem::take(&mut self.unread);
            buffer.reserve(self.size);
            let count = ready!(pin!(self.stream.read_buf(&mut buffer)).poll(context))?;
            self.unread = buffer;
            self.size = if count < SMALL { SMALL } else { LARGE };
        }
        let count = self.unread.len().min(target.remaining());
        target.put_slice(&self.unread[..count]);
        self.unread.advance(count);
        Poll::Ready(Ok(()))
    }
}

write_when_open!(Buffered);

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt;

    #[tokio::test]
    async fn bytes_arrive_whole_in_pieces_of_any_size() {
        let sent: Vec<u8> = (0..251).cycle().take(3 * LARGE).collect();
        for piece in [100, SMALL, LARGE + 1] {
            let (mut near, far) = tokio::io::duplex(piece);
            let mut far = buffered(Box::new(far));
            let mut received = Vec::new();
            let send = async { near.write_all(&sent).await.and(near.shutdown().await) };
            tokio::try_join!(send, far.read_to_end(&mut received)).unwrap();
            assert!(received == sent, "pieces of {piece}");
        }
    }
}
