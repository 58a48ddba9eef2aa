//! Network abstraction: byte streams between processes, and their TCP implementation.

use crate::bucket::ObjectStore;
use crate::peer::PeerIdentity;
use crate::time_slice::time_sliced;
use async_trait::async_trait;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::any::Any;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};

/// How long one address of a host is waited for before the next one is tried beside it.
const STAGGER: Duration = Duration::from_millis(250);

/// A connected byte stream.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for T {}

/// A network.
#[async_trait]
pub trait Net: Any + Send + Sync {
    /// Connects to `host:port`. The caller bounds the wait.
    async fn dial(&self, address: &str) -> io::Result<Box<dyn Stream>>;
    /// Listens on `host:port`; port 0 takes a free one.
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>>;

    /// As [`Net::dial`]. A network that authenticates servers accepts only a master.
    async fn dial_master(&self, address: &str) -> io::Result<Box<dyn Stream>> {
        self.dial(address).await
    }

    /// The bucket that a simulated network puts in place of every real one.
    fn simulated_bucket(&self) -> Option<Arc<dyn ObjectStore>> {
        None
    }
}

/// A listening socket.
#[async_trait]
pub trait Listener: Send + Sync + 'static {
    /// The next connection and who it comes from.
    async fn accept(&self) -> io::Result<(Box<dyn Stream>, String)>;
    /// The address that it listens on.
    fn address(&self) -> io::Result<String>;

    /// As [`Listener::accept`], with the peer's identity.
    async fn accept_identified(&self) -> io::Result<(Box<dyn Stream>, String, PeerIdentity)> {
        self.accept().await.map(|(stream, peer)| (stream, peer, PeerIdentity::default()))
    }
}

/// TCP, without Nagle's delay.
pub struct Tcp;

#[async_trait]
impl Net for Tcp {
    async fn dial(&self, address: &str) -> io::Result<Box<dyn Stream>> {
        let addresses: Vec<SocketAddr> = tokio::net::lookup_host(address).await?.collect();
        let stream = first_of(addresses, TcpStream::connect::<SocketAddr>).await?;
        stream.set_nodelay(true)?;
        Ok(time_sliced(stream))
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(TcpListener::bind(address).await?))
    }
}

/// Connects to whichever of a host's addresses answers first. One that nobody answers, of a network that is
/// not routed, would else take all the time that a connection may take, each time.
async fn first_of<A, T, F>(addresses: Vec<A>, dial: impl Fn(A) -> F) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
{
    let mut left = addresses.into_iter();
    let mut dials = FuturesUnordered::new();
    let mut failed = io::Error::new(io::ErrorKind::NotFound, "the host has no address");
    loop {
        dials.extend(left.next().map(&dial));
        tokio::select! {
            biased;
            dialled = dials.next() => match dialled {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(error)) => failed = error,
                None => return Err(failed),
            },
            () = tokio::time::sleep(STAGGER), if left.len() > 0 => {}
        }
    }
}

#[async_trait]
impl Listener for TcpListener {
    async fn accept(&self) -> io::Result<(Box<dyn Stream>, String)> {
        let (stream, peer) = TcpListener::accept(self).await?;
        stream.set_nodelay(true)?;
        Ok((time_sliced(stream), peer.to_string()))
    }

    fn address(&self) -> io::Result<String> {
        Ok(self.local_addr()?.to_string())
    }
}

/// A loopback address that nothing else uses while this process lives, so that a test can listen on it
/// repeatedly. The host part identifies the process, and the port the call. A port that was merely found free
/// could go to the next outgoing connection.
#[must_use]
pub fn loopback_address() -> String {
    static PORT: AtomicU16 = AtomicU16::new(10_000);
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    // The kernel's process numbers end at 2^22, so the second part is between 1 and 64: no host is a
    // network's first or last.
    format!("127.{}.{middle}.{low}:{}", high % 64 + 1, PORT.fetch_add(1, Ordering::Relaxed))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Address 0 is silent, 1 refuses.
    async fn dial(address: u8) -> io::Result<u8> {
        match address {
            0 => std::future::pending().await,
            1 => Err(io::ErrorKind::ConnectionRefused.into()),
            _ => Ok(address),
        }
    }

    async fn connect(addresses: &[u8]) -> io::Result<u8> {
        let connecting = first_of(addresses.to_vec(), dial);
        tokio::time::timeout(Duration::from_secs(10), connecting).await.expect("not held up")
    }

    #[tokio::test]
    async fn a_silent_address_of_a_host_does_not_hold_up_the_others() {
        assert_eq!(connect(&[0, 1, 2]).await.expect("connected"), 2);
        assert_eq!(connect(&[1, 3, 0]).await.expect("connected"), 3);
        assert_eq!(connect(&[1, 1]).await.expect_err("refused").kind(), io::ErrorKind::ConnectionRefused);
        assert_eq!(connect(&[]).await.expect_err("nobody").kind(), io::ErrorKind::NotFound);
    }
}
