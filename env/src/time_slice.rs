//! Time slices for sockets, so that keep-alives and heartbeats do not wait behind bulk data.
//!
//! A busy tokio worker looks at timers and sockets only after 61 polls, and each poll may make 128 socket
//! calls. That is tens of MiB to encrypt, which takes a slow or throttled processor many seconds. So a socket
//! that has used up its slice is not ready until the worker has looked. Simulated sockets have no slices.

use crate::Stream;
use futures::task::AtomicWaker;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

/// The length of a slice. It includes the turns of other sockets, so the slices of many do not add up.
const SLICE: Duration = Duration::from_millis(25);
/// The clock is read once for so many bytes. Each slice therefore moves at least as many.
const QUANTUM: usize = 32 << 10;
/// A shorter write never waits: it is a request or a keep-alive, which TLS would hold until the next flush.
const BULK: usize = 4 << 10;

pub(super) fn time_sliced(socket: impl Stream) -> Box<dyn Stream> {
    Box::new(TimeSliced { socket, reads: Slice::new(), writes: Slice::new() })
}

struct TimeSliced<S> {
    socket: S,
    reads: Slice,
    writes: Slice,
}

/// The current slice of one direction.
struct Slice {
    began: Instant,
    /// Bytes moved since the clock was read.
    moved: usize,
    yielded: Option<Arc<Yield>>,
}

impl Slice {
    fn new() -> Self {
        Self { began: Instant::now(), moved: 0, yielded: None }
    }

    fn poll_turn(&mut self, context: &Context<'_>) -> Poll<()> {
        if self.moved >= QUANTUM {
            self.moved = 0;
            let now = Instant::now();
            if now >= self.began + SLICE {
                self.began = now;
                self.yielded = Some(Yield::begin());
            }
        }

        if let Some(yielded) = &self.yielded {
            ready!(yielded.poll_over(context));
            self.yielded = None;
        }
        Poll::Ready(())
    }
}

/// A yield that lasts until the scheduler ends it. A plain `yield_now` ends at its second poll, which comes
/// at once when TLS has turned the first into a short write.
#[derive(Default)]
struct Yield {
    is_over: AtomicBool,
    task: AtomicWaker,
}

impl Yield {
    /// A worker wakes it after it has looked at timers and sockets. On other threads it is over at once.
    fn begin() -> Arc<Self> {
        let yielded = Arc::new(Self::default());
        let waker = Waker::from(Arc::clone(&yielded));
        if pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&waker)).is_ready() {
            waker.wake();
        }
        yielded
    }

    fn poll_over(&self, context: &Context<'_>) -> Poll<()> {
        self.task.register(context.waker());
        if self.is_over.load(Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl Wake for Yield {
    fn wake(self: Arc<Self>) {
        self.is_over.store(true, Ordering::Release);
        self.task.wake();
    }
}

impl<S: Stream> AsyncRead for TimeSliced<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        target: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.reads.poll_turn(context));
        let before = target.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(context, target))?;
        self.reads.moved += target.filled().len() - before;
        Poll::Ready(Ok(()))
    }
}

impl<S: Stream> AsyncWrite for TimeSliced<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if bytes.len() >= BULK {
            ready!(self.writes.poll_turn(context));
        }
        let count = ready!(Pin::new(&mut self.socket).poll_write(context, bytes))?;
        self.writes.moved += count;
        Poll::Ready(Ok(count))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if bytes.iter().map(|part| part.len()).sum::<usize>() >= BULK {
            ready!(self.writes.poll_turn(context));
        }
        let count = ready!(Pin::new(&mut self.socket).poll_write_vectored(context, bytes))?;
        self.writes.moved += count;
        Poll::Ready(Ok(count))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    fn always_ready() -> Box<dyn Stream> {
        time_sliced(tokio::io::join(tokio::io::repeat(0), tokio::io::sink()))
    }

    /// Tokio does not promise this order, so an update could break it.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_timer_fires_between_the_slices_of_a_slow_reader() {
        let reader = tokio::spawn(async {
            let mut socket = always_ready();
            let timer = tokio::spawn(tokio::time::sleep(SLICE));
            let mut reads = 0;
            while !timer.is_finished() {
                socket.read_exact(&mut vec![0; QUANTUM]).await.unwrap();
                std::thread::sleep(SLICE);
                reads += 1;
            }
            reads
        });
        assert!(reader.await.unwrap() <= 4);
    }

    #[tokio::test(start_paused = true)]
    async fn a_writer_yields_only_after_its_slice_and_cannot_skip_the_yield() {
        let mut socket = always_ready();
        let block = vec![0; QUANTUM];
        for _ in 0..8 {
            assert!(socket.write_all(&block).now_or_never().is_some());
        }

        tokio::time::advance(SLICE).await;
        for _ in 0..2 {
            assert!(socket.write_all(&block).now_or_never().is_none());
        }
        assert!(socket.write_all(b"keep-alive").now_or_never().is_some());
        socket.write_all(&block).await.unwrap();
    }

    #[test]
    fn a_thread_that_is_no_worker_does_not_yield() {
        let mut socket = always_ready();
        for _ in 0..2 {
            std::thread::sleep(SLICE);
            assert!(socket.write_all(&vec![0; QUANTUM]).now_or_never().is_some());
        }
    }
}
