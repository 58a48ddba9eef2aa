//! gRPC transport over [`dfs_env::Net`], with HTTP/2 frame and window sizes tuned for bulk streams.
//!
//! A stream costs 0.82 CPU-seconds per GiB with the default 16 KiB frames, and 0.35 with these sizes (raw
//! TCP: 0.32).

use crate::tls::{Identified, PeerIdentity, Subject};
use dfs_env::{Env, Listener, LogRateLimit, Stream};
use hyper_util::rt::TokioIo;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::AsyncBufReadExt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Endpoint, Server, Uri};

/// A new connection that stays silent this long is closed. No other timeout applies before the peer starts
/// HTTP/2.
const SILENCE: Duration = Duration::from_secs(10);

/// The refusal of a peer without a credential.
pub const MISSING_CREDENTIAL: &str = "the credential is missing: this cluster requires one \
    (--credential FILE, DFS_CREDENTIAL, or `credential` in the settings)";

/// HTTP/2 sizes in bytes, and the connect timeout.
#[derive(Clone, Copy, Debug)]
pub struct Tuning {
    pub frame: u32,
    pub stream_window: u32,
    pub connection_window: u32,
    pub connect: Duration,
}

impl Default for Tuning {
    fn default() -> Self {
        use dfs_proto::limits;
        Self {
            frame: limits::FRAME_SIZE,
            stream_window: limits::STREAM_WINDOW,
            connection_window: limits::CONNECTION_WINDOW,
            connect: Duration::from_millis(limits::CONNECT_MS),
        }
    }
}

/// A channel to `host:port`, connected.
///
/// # Errors
/// When nothing answers there within `tuning.connect`; the text names the address and the cause.
pub async fn connect(env: &Env, address: &str, tuning: Tuning) -> std::io::Result<Channel> {
    open(env, address, tuning, Duration::ZERO, false).await
}

/// [`connect`] to a master. With a credential, the server must prove that role.
///
/// # Errors
/// As for [`connect`]; `PermissionDenied` if the server's certificate is refused.
pub async fn connect_master(env: &Env, address: &str, tuning: Tuning) -> std::io::Result<Channel> {
    connect_queued(env, address, tuning, Duration::ZERO).await
}

/// [`connect_master`] for a connection whose keep-alive pings may wait behind data for up to `queued`.
///
/// # Errors
/// As for [`connect`].
pub async fn connect_queued(
    env: &Env,
    address: &str,
    tuning: Tuning,
    queued: Duration,
) -> std::io::Result<Channel> {
    open(env, address, tuning, queued, true).await
}

/// The text of a connection error without its leading address, for a caller that names the address itself.
#[must_use]
pub fn without_address(error: &std::io::Error, address: &str) -> String {
    error.to_string().replacen(&format!("{address}: "), "", 1)
}

async fn open(
    env: &Env,
    address: &str,
    tuning: Tuning,
    queued: Duration,
    to_master: bool,
) -> std::io::Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|error| {
            std::io::Error::new(std::io::ErrorKind::InvalidInput, format!("{address}: {error}"))
        })?
        .initial_stream_window_size(tuning.stream_window)
        .initial_connection_window_size(tuning.connection_window)
        .max_frame_size(Some(tuning.frame))
        .http2_max_header_list_size(16 << 10)
        .http2_keep_alive_interval(Duration::from_secs(5))
        .keep_alive_timeout(Duration::from_secs(5) + queued)
        .keep_alive_while_idle(true);

    let net = Arc::clone(&env.net);
    let target = address.to_owned();
    let connector = tower::service_fn(move |_: Uri| {
        let net = Arc::clone(&net);
        let target = target.clone();
        async move {
            let dial = if to_master { net.dial_master(&target) } else { net.dial(&target) };
            dial.await.map(TokioIo::new)
        }
    });

    match tokio::time::timeout(tuning.connect, endpoint.connect_with_connector(connector)).await {
        Ok(Ok(channel)) => Ok(channel),
        Ok(Err(error)) => {
            use std::io::{Error, ErrorKind};
            let cause = innermost(&error);
            // A local firewall's refusal has this kind too, but with an error number.
            let is_untrusted = cause.downcast_ref::<Error>().is_some_and(|cause| {
                cause.kind() == ErrorKind::PermissionDenied && cause.raw_os_error().is_none()
            });
            let kind = if is_untrusted { ErrorKind::PermissionDenied } else { ErrorKind::ConnectionRefused };
            Err(Error::new(kind, format!("{address}: {cause}")))
        }
        Err(_) => Err(std::io::Error::new(
            std::io::ErrorKind::TimedOut,
            format!("{address}: no answer within {:?}", tuning.connect),
        )),
    }
}

/// A server to add services to.
#[must_use]
pub fn server(tuning: Tuning) -> Server {
    Server::builder()
        .max_frame_size(tuning.frame)
        .initial_stream_window_size(tuning.stream_window)
        .initial_connection_window_size(tuning.connection_window)
        .http2_keepalive_interval(Some(Duration::from_secs(5)))
        .http2_keepalive_timeout(Some(Duration::from_secs(5)))
        .tcp_nodelay(true)
}

/// Why a client's call failed: what the server said, or what became of the connection.
#[must_use]
pub fn root_cause(status: &tonic::Status) -> String {
    use std::error::Error;

    let text = match status.source() {
        Some(source) => innermost(source).to_string(),
        None => status.message().to_owned(),
    };
    if text.is_empty() {
        status.code().description().to_owned()
    } else if text.ends_with("frame with invalid size") {
        // Read as HTTP/2, the alert of a server that wants TLS is the beginning of a frame that is too long.
        format!("perhaps this cluster wants TLS, see authority_file in client.toml: {text}")
    } else if text.to_lowercase().contains("broken pipe") {
        // Such a server may also close the connection before the client has read the alert.
        "the server closed the connection; if this cluster wants TLS, see authority_file in client.toml"
            .to_owned()
    } else {
        text
    }
}

/// The innermost cause of an error: "Connection refused", not "transport error".
fn innermost<'e>(error: &'e (dyn std::error::Error + 'static)) -> &'e (dyn std::error::Error + 'static) {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause
}

/// The connections of a listener, as tonic's servers take them. Accept errors (too many open files, say) are
/// waited out: the daemon lives on.
pub fn incoming(listener: Box<dyn Listener>) -> impl futures::Stream<Item = std::io::Result<Accepted>> {
    accept_all(listener, |peer| Peer(peer.address))
}

/// As [`incoming`], but requests carry an [`IdentifiedPeer`].
pub fn incoming_identified(
    listener: Box<dyn Listener>,
) -> impl futures::Stream<Item = std::io::Result<Accepted<IdentifiedPeer>>> {
    accept_all(listener, |peer| peer)
}

fn accept_all<P>(
    listener: Box<dyn Listener>,
    describe: fn(IdentifiedPeer) -> P,
) -> impl futures::Stream<Item = std::io::Result<Accepted<P>>> {
    futures::stream::unfold(listener, move |listener| async move {
        loop {
            match listener.accept_identified().await {
                Ok((stream, address, identity)) => {
                    let peer = describe(IdentifiedPeer { address, identity });
                    let silence = Some(Box::pin(tokio::time::sleep(SILENCE)));
                    return Some((Ok(Accepted { stream, peer, silence }), listener));
                }
                Err(error) => {
                    static FAILED: LogRateLimit = LogRateLimit::new();
                    if let Some(unsaid) = FAILED.now() {
                        tracing::warn!(%error, unsaid, "accept failed");
                    }
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        }
    })
}

/// An accepted connection.
pub struct Accepted<P = Peer> {
    stream: Box<dyn Stream>,
    peer: P,
    /// Until the first byte.
    silence: Option<Pin<Box<Sleep>>>,
}

impl<P> Accepted<P> {
    /// Waits for the peer's first byte, which stays unread. None: the connection ended or stayed silent.
    pub async fn peek(self) -> Option<(u8, Self)> {
        // Reads of more than this one byte bypass the buffer.
        let mut stream = tokio::io::BufReader::with_capacity(1, self.stream);
        let first = *tokio::time::timeout(SILENCE, stream.fill_buf()).await.ok()?.ok()?.first()?;
        Some((first, Self { stream: Box::new(stream), ..self }))
    }

    /// The connection and its peer, for a protocol other than gRPC.
    pub fn into_parts(self) -> (Box<dyn Stream>, P) {
        (self.stream, self.peer)
    }
}

/// The address of the remote peer. Every request carries it in its extensions.
#[derive(Clone, Debug)]
pub struct Peer(pub String);

/// The address of the remote peer, and the result of its handshake.
#[derive(Clone, Debug, Default)]
pub struct IdentifiedPeer {
    pub address: String,
    identity: PeerIdentity,
}

impl IdentifiedPeer {
    /// The peer of a request.
    #[must_use]
    pub fn of(extensions: &tonic::Extensions) -> Self {
        extensions.get().cloned().unwrap_or_default()
    }

    /// The subject of the peer's certificate. None: it has none, and none is `required`.
    ///
    /// # Errors
    /// UNAUTHENTICATED, with a line that says whether the credential is missing, expired or foreign.
    pub fn subject(&self, required: bool) -> Result<Option<&Subject>, tonic::Status> {
        match self.identity.get() {
            Some(Identified::As { subject, .. }) => Ok(Some(subject)),
            Some(Identified::Refused(cause)) => Err(tonic::Status::unauthenticated(*cause)),
            Some(Identified::Anonymous) | None if required => {
                Err(tonic::Status::unauthenticated(MISSING_CREDENTIAL))
            }
            Some(Identified::Anonymous) | None => Ok(None),
        }
    }

    /// Whether the peer presented a certificate that was refused. A refused plaintext peer presented none.
    #[must_use]
    pub fn has_invalid_certificate(&self) -> bool {
        matches!(self.identity.get(), Some(Identified::Refused(cause)) if *cause != MISSING_CREDENTIAL)
    }

    /// The key of the peer's certificate; empty without a valid one.
    #[must_use]
    pub fn public_key(&self) -> &[u8] {
        match self.identity.get() {
            Some(Identified::As { public_key, .. }) => public_key,
            _ => &[],
        }
    }
}

impl<P: Clone + Send + Sync + 'static> Connected for Accepted<P> {
    type ConnectInfo = P;
    fn connect_info(&self) -> P {
        self.peer.clone()
    }
}

impl<P: Unpin> AsyncRead for Accepted<P> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        let before = buf.filled().len();
        let read = Pin::new(&mut *self.stream).poll_read(cx, buf);
        if buf.filled().len() > before {
            self.silence = None;
        }
        match &mut self.silence {
            Some(silence) if read.is_pending() => {
                silence.as_mut().poll(cx).map(|()| Err(std::io::ErrorKind::TimedOut.into()))
            }
            _ => read,
        }
    }
}

impl<P: Unpin> AsyncWrite for Accepted<P> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut *self.stream).poll_write(cx, buf)
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[std::io::IoSlice<'_>],
    ) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut *self.stream).poll_write_vectored(cx, bufs)
    }
    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut *self.stream).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut *self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::StatusRequest;
    use dfs_proto::v1::admin_client::AdminClient;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn a_client_without_tls_is_told_that_the_cluster_may_want_it() {
        const HEADERS: u8 = 1;
        const ALERT: [u8; 7] = [21, 3, 3, 0, 2, 2, 50];

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("listens");
        let address = listener.local_addr().expect("an address").to_string();
        let serving = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.expect("somebody");
            let mut preface = [0; 24];
            stream.read_exact(&mut preface).await.expect("a preface");

            // The call has to be under way: else the client would merely connect again.
            loop {
                let mut head = [0; 9];
                stream.read_exact(&mut head).await.expect("a frame");
                if head[3] == HEADERS {
                    break;
                }
                let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
                let mut payload = vec![0; length as usize];
                stream.read_exact(&mut payload).await.expect("a payload");
            }

            stream.write_all(&ALERT).await.expect("written");
            stream
        });

        let channel = connect(&Env::real(), &address, Tuning::default()).await.expect("connected");
        let answer = AdminClient::new(channel).status(StatusRequest::default()).await;
        let cause = root_cause(&answer.expect_err("that was no HTTP/2"));
        assert!(cause.contains("wants TLS, see authority_file"), "{cause}");
        drop(serving.await);
    }
}
