//! The accepting side of mutual TLS. A connection is *on probation* until its peer is accepted, which bounds
//! its time, its input and the number of such connections. A refused peer stays on probation: it can learn
//! the reason, or use a join token.

use super::mutual::Keys;
use super::{Identified, MutualTls, PeerIdentity, verify};
use async_trait::async_trait;
use dfs_env::{Listener, LogRateLimit, Stream};
use futures::FutureExt;
use futures::future::BoxFuture;
use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::sync::{Mutex, oneshot, watch};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_rustls::rustls::pki_types::CertificateDer;

/// The limits of probation: connections, and the time and input of each.
const CONNECTIONS_MAX: usize = 256;
const TIME_MAX: Duration = Duration::from_secs(10);
const BYTES_MAX: usize = 64 << 10;
/// At the limit, the oldest connection gives way to a new one once it has had this long for its handshake.
const TIME_MIN: Duration = Duration::from_millis(500);
const PAUSE: Duration = Duration::from_millis(5);
/// The first byte of a ClientHello (RFC 8446, section 5.1).
const TLS_HANDSHAKE: u8 = 22;

pub(super) struct Authenticating {
    listener: Box<dyn Listener>,
    tls: MutualTls,
    /// The connections on probation, oldest first. Dropping a sender closes its connection.
    probation: Mutex<VecDeque<(Instant, oneshot::Sender<()>)>>,
}

impl Authenticating {
    pub fn new(listener: Box<dyn Listener>, tls: MutualTls) -> Self {
        Self { listener, tls, probation: Mutex::default() }
    }

    /// Waits for a place, at most [`TIME_MIN`].
    async fn begin_probation(&self) -> Probation {
        let mut all = self.probation.lock().await;
        loop {
            all.retain(|(_, open)| !open.is_closed());
            if all.len() < CONNECTIONS_MAX
                || all.pop_front_if(|(since, _)| since.elapsed() >= TIME_MIN).is_some()
            {
                break;
            }
            sleep(PAUSE).await;
        }

        let (open, evicted) = oneshot::channel();
        let now = Instant::now();
        all.push_back((now, open));
        Probation { over: timeout_at(now + TIME_MAX, evicted).map(drop).boxed(), bytes: 0 }
    }
}

#[async_trait]
impl Listener for Authenticating {
    async fn accept(&self) -> io::Result<(Box<dyn Stream>, String)> {
        self.accept_identified().await.map(|(stream, peer, _)| (stream, peer))
    }

    async fn accept_identified(&self) -> io::Result<(Box<dyn Stream>, String, PeerIdentity)> {
        let (stream, peer) = self.listener.accept().await?;
        let probation = Some(self.begin_probation().await);
        let identity = PeerIdentity::default();
        // The handshake runs when the stream is polled, so a slow peer delays no other connection.
        let state = State::Handshake(
            handshake(self.tls.clone(), stream, peer.clone(), Arc::clone(&identity)).boxed(),
        );
        Ok((Box::new(Connection { state, probation }), peer, identity))
    }

    fn address(&self) -> io::Result<String> {
        self.listener.address()
    }
}

async fn handshake(
    tls: MutualTls,
    stream: Box<dyn Stream>,
    from: String,
    identity: PeerIdentity,
) -> io::Result<Open> {
    let mut stream = BufReader::with_capacity(1, super::buffered(stream));
    let is_tls = stream.fill_buf().await?.first() == Some(&TLS_HANDSHAKE);
    let mut keys = tls.keys.subscribe();
    let current = Arc::clone(&keys.borrow_and_update());
    let (stream, chain): (Box<dyn Stream>, _) = if is_tls {
        let accept = current.acceptor.accept_with(stream, super::send_in_bulk);
        let stream = accept.await.inspect_err(|error| {
            static FAILED: LogRateLimit = LogRateLimit::new();
            if error.kind() == io::ErrorKind::InvalidData
                && let Some(unsaid) = FAILED.now()
            {
                tracing::warn!(%from, %error, unsaid, "a TLS handshake failed");
            }
        })?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        (Box::new(stream), chain)
    } else {
        (Box::new(stream), Vec::new())
    };

    let verified_ms = tls.clock.system_ms();
    let identified = match verify::client(&chain, &current.credential.authorities, verified_ms) {
        Identified::Anonymous if !is_tls && !tls.allows_plaintext => {
            Identified::Refused(crate::rpc::MISSING_CREDENTIAL)
        }
        identified => identified,
    };

    let is_accepted = match identity.get_or_init(|| identified) {
        Identified::As { .. } => true,
        Identified::Anonymous => tls.allows_anonymous,
        Identified::Refused(cause) => {
            static MISSED: LogRateLimit = LogRateLimit::new();
            if let Some(remedy) = verify::missed_authority(&chain, &current.credential)
                && let Some(unsaid) = MISSED.now()
            {
                tracing::warn!(%from, unsaid, "a master was refused; {remedy}");
            }

            if let Some(observer) = tls.on_refusal.get().filter(|_| !chain.is_empty()) {
                observer(&from, cause);
            }
            false
        }
    };

    let end = match identity.get() {
        Some(Identified::As { subject, .. }) if subject.personal.is_some() => {
            Some(Instant::now() + Duration::from_millis(subject.expires_ms.saturating_sub(verified_ms)))
        }
        _ => None,
    };
    Ok(Open { stream, is_accepted, chain, verified_ms, keys, end })
}

struct Probation {
    /// Completes at the time limit or at the eviction.
    over: BoxFuture<'static, ()>,
    bytes: usize,
}

struct Open {
    stream: Box<dyn Stream>,
    is_accepted: bool,
    chain: Vec<CertificateDer<'static>>,
    verified_ms: u64,
    keys: watch::Receiver<Arc<Keys>>,
    /// A personal certificate cannot be revoked, so its connections end when it expires.
    end: Option<Instant>,
}

impl Open {
    fn has_expired(&self) -> bool {
        self.end.is_some_and(|end| Instant::now() >= end)
    }

    /// Whether the authority of the peer's certificate has been retired since the last call.
    fn lost_trust(&mut self) -> bool {
        self.keys.has_changed().unwrap_or(false) && {
            let keys = Arc::clone(&self.keys.borrow_and_update());
            matches!(
                verify::client(&self.chain, &keys.credential.authorities, self.verified_ms),
                Identified::Refused(_)
            )
        }
    }
}

enum State {
    Handshake(BoxFuture<'static, io::Result<Open>>),
    Open(Open),
    Closed,
}

struct Connection {
    state: State,
    probation: Option<Probation>,
}

impl Connection {
    fn poll_open(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Pin<&mut Box<dyn Stream>>>> {
        let is_over = |probation: &mut Probation| {
            probation.bytes > BYTES_MAX || probation.over.poll_unpin(context).is_ready()
        };
        if self.probation.take_if(is_over).is_some() {
            self.state = State::Closed;
        }
        if let State::Handshake(handshake) = &mut self.state {
            self.state = ready!(handshake.poll_unpin(context)).map_or(State::Closed, State::Open);
            if matches!(self.state, State::Open(Open { is_accepted: true, .. })) {
                self.probation = None;
            }
        }

        if let State::Open(open) = &mut self.state
            && (open.lost_trust() || open.has_expired())
        {
            self.state = State::Closed;
        }

        Poll::Ready(match &mut self.state {
            State::Open(open) => Ok(Pin::new(&mut open.stream)),
            State::Handshake(_) | State::Closed => Err(io::ErrorKind::ConnectionAborted.into()),
        })
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = ready!(self.poll_open(context))?.poll_read(context, buffer);
        if let Some(probation) = &mut self.probation {
            probation.bytes += buffer.filled().len() - before;
        }
        read
    }
}

write_when_open!(Connection);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::credential::tests::authorities;
    use crate::tls::{Credential, Personal, Subject};
    use dfs_env::{Env, Net};
    use dfs_proto::v1::Role;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    fn network(cluster: &str, role: Role) -> MutualTls {
        let credential = authorities(cluster).issue_offline("name", role, 0, u64::MAX, Vec::new()).unwrap();
        MutualTls::new(&Env::real(), credential, None).unwrap()
    }

    async fn echo(server: &MutualTls) -> String {
        let listener = server.listen("127.0.0.1:0").await.unwrap();
        let address = listener.address().unwrap();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (mut from, mut to) = tokio::io::split(stream);
                tokio::spawn(async move { tokio::io::copy(&mut from, &mut to).await });
            }
        });
        address
    }

    async fn is_served(stream: &mut Box<dyn Stream>) -> bool {
        stream.write_all(&[1; 1024]).await.is_ok() && stream.read_exact(&mut [0; 1024]).await.is_ok()
    }

    #[tokio::test]
    async fn unauthenticated_peers_are_bounded_and_keep_no_client_out() {
        let address = echo(&network("a", Role::Master)).await;
        let mut idle = Vec::new();
        for _ in 0..CONNECTIONS_MAX {
            idle.push(dfs_env::net::Tcp.dial(&address).await.unwrap());
        }
        let mut client = network("a", Role::User).dial_master(&address).await.unwrap();
        assert!(!is_served(&mut idle[0]).await, "the oldest gave way");
        let mut served = [0, 0];
        for _ in 0..100 {
            served[0] += usize::from(is_served(&mut client).await);
            served[1] += usize::from(is_served(&mut idle[CONNECTIONS_MAX - 1]).await);
        }
        assert_eq!(served, [100, BYTES_MAX / 1024]);
    }

    #[tokio::test]
    async fn a_chunk_daemon_is_no_master_and_a_retired_authority_ends_connections() {
        let server = network("a", Role::Chunkd);
        let client = network("a", Role::Admin);
        let address = echo(&server).await;
        assert!(client.dial_master(&address).await.is_err());
        assert!(network("b", Role::Admin).dial(&address).await.is_err());
        let mut stream = client.dial(&address).await.unwrap();
        server.replace(network("a", Role::Chunkd).credential()).unwrap();
        assert!(is_served(&mut stream).await);
        server.replace(network("b", Role::Chunkd).credential()).unwrap();
        assert!(!is_served(&mut stream).await);
    }

    #[tokio::test]
    async fn a_connection_ends_with_its_personal_certificate() {
        let address = echo(&network("a", Role::Master)).await;
        let machine = network("a", Role::Machine);
        let Credential { subject, key, .. } = machine.credential();
        let personal = Personal { user: Default::default(), root: 1, read_only: false, origin: 0 };
        let expires_ms = Env::real().clock.system_ms() + 600_000;
        let subject = Subject { delegated: true, personal: Some(personal.into()), expires_ms, ..subject };
        let issued = authorities("a").issue(&subject, key.public(), Vec::new()).unwrap();
        let user = MutualTls::new(&Env::real(), Credential::new(issued, key).unwrap(), None).unwrap();

        let mut of_user = user.dial(&address).await.unwrap();
        let mut of_machine = machine.dial(&address).await.unwrap();
        assert!(is_served(&mut of_user).await && is_served(&mut of_machine).await);

        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(601)).await;
        tokio::time::resume();
        assert_eq!((is_served(&mut of_user).await, is_served(&mut of_machine).await), (false, true));
    }
}
