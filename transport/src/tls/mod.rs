//! TLS 1.3 over any [`Net`]. [`MutualTls`] authenticates both ends; [`Tls`], for `tls = true` without
//! authentication, only servers.
//!
//! With [`Tls`], each master and chunk daemon signs its own certificate at startup, with the authority that
//! is derived from the cluster key. Clients hold the authority's certificate, which is public.

/// Implements `AsyncWrite` for a stream whose `poll_open` completes the handshake.
macro_rules! write_when_open {
    ($stream:ty) => {
        impl AsyncWrite for $stream {
            fn poll_write(
                mut self: Pin<&mut Self>,
                context: &mut Context<'_>,
                bytes: &[u8],
            ) -> Poll<io::Result<usize>> {
                std::task::ready!(self.poll_open(context))?.poll_write(context, bytes)
            }
            fn poll_write_vectored(
                mut self: Pin<&mut Self>,
                context: &mut Context<'_>,
                bytes: &[io::IoSlice<'_>],
            ) -> Poll<io::Result<usize>> {
                std::task::ready!(self.poll_open(context))?.poll_write_vectored(context, bytes)
            }
            fn is_write_vectored(&self) -> bool {
                true
            }
            fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
                std::task::ready!(self.poll_open(context))?.poll_flush(context)
            }
            fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
                std::task::ready!(self.poll_open(context))?.poll_shutdown(context)
            }
        }
    };
}

pub mod authority;
pub mod credential;
pub mod expired;
mod issuer;
pub mod known_masters;
mod listener;
mod mutual;
pub mod private_file;
mod read_buffer;
pub mod renewal;
mod verify;

pub use credential::Credential;
pub use dfs_env::peer::{Identified, PeerIdentity, Personal, Subject};
pub use issuer::Issuer;
pub use mutual::MutualTls;

use async_trait::async_trait;
use authority::{authority, params};
use dfs_env::bucket::ObjectStore;
use dfs_env::{Env, Listener, LogRateLimit, Net, Stream};
use dfs_proto::token::ClusterKey;
use rcgen::KeyPair;
use read_buffer::buffered;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::rustls::CipherSuite;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, ServerConfig, ServerConnection, version::TLS13};
use tokio_rustls::{TlsAcceptor, TlsConnector, server::TlsStream};

/// The name in every certificate: the authority signs for one cluster only, whatever its machines are called.
const NAME: &str = "dfs";

/// A network on which everything is encrypted and every server proves that it belongs to the cluster.
pub struct Tls {
    net: Arc<dyn Net>,
    connector: TlsConnector,
    /// None: a client, which listens to nobody.
    acceptor: Option<TlsAcceptor>,
}

impl Tls {
    /// As masters and chunk daemons speak it.
    ///
    /// # Errors
    /// When no certificate can be made.
    pub fn of_cluster(net: Arc<dyn Net>, key: &ClusterKey) -> io::Result<Self> {
        let (authority, signer) = authority(key, &[])?;
        let own = KeyPair::generate().map_err(io::Error::other)?;
        let mut certificate = params()?;
        certificate.use_authority_key_identifier_extension = true;

        let certificate = certificate.signed_by(&own, &signer).map_err(io::Error::other)?;
        let private = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(own.serialize_der()));
        let config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .map_err(io::Error::other)?
            .with_no_client_auth()
            .with_single_cert(vec![certificate.der().clone()], private)
            .map_err(io::Error::other)?;

        let acceptor = Some(TlsAcceptor::from(Arc::new(config)));
        Ok(Self { net, connector: connector(authority.der().clone())?, acceptor })
    }

    /// As a client speaks it that has the certificate of the cluster's authority, PEM.
    ///
    /// # Errors
    /// When that is no certificate.
    pub fn of_client(net: Arc<dyn Net>, authority: &[u8]) -> io::Result<Self> {
        let certificate = CertificateDer::from_pem_slice(authority).map_err(|error| {
            io::Error::new(io::ErrorKind::InvalidInput, format!("no certificate: {error}"))
        })?;
        Ok(Self { net, connector: connector(certificate)?, acceptor: None })
    }
}

/// Puts TLS on the network of an [`Env`].
pub trait WithTls: Sized {
    /// As masters and chunk daemons speak it.
    ///
    /// # Errors
    /// As [`Tls::of_cluster`].
    fn with_cluster_tls(self, key: &ClusterKey) -> io::Result<Self>;

    /// As clients speak it that have this certificate of the cluster's authority, PEM.
    ///
    /// # Errors
    /// As [`Tls::of_client`].
    fn with_client_tls(self, authority: &[u8]) -> io::Result<Self>;

    /// It reaches only masters of the authority with this fingerprint.
    #[must_use]
    fn with_pinned_authority(self, authority: [u8; 16]) -> Self;
}

impl WithTls for Env {
    fn with_cluster_tls(self, key: &ClusterKey) -> io::Result<Self> {
        let tls = Tls::of_cluster(Arc::clone(&self.net), key)?;
        Ok(Self { net: Arc::new(tls), ..self })
    }

    fn with_client_tls(self, authority: &[u8]) -> io::Result<Self> {
        let tls = Tls::of_client(Arc::clone(&self.net), authority)?;
        Ok(Self { net: Arc::new(tls), ..self })
    }

    fn with_pinned_authority(self, authority: [u8; 16]) -> Self {
        let pinned = mutual::Pinned { env: self.clone(), authorities: vec![authority] };
        Self { net: Arc::new(pinned), ..self }
    }
}

/// The certificate of a cluster's authority, PEM: what its clients need.
///
/// # Errors
/// When none can be made.
pub fn authority_pem(key: &ClusterKey) -> io::Result<String> {
    authority(key, &[]).map(|(certificate, _)| certificate.pem())
}

/// Prefers AES-128-GCM, the mandatory cipher of TLS 1.3. It is as strong as the certificates, and faster than
/// AES-256.
fn provider() -> Arc<CryptoProvider> {
    let mut provider = default_provider();
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

fn connector(authority: CertificateDer<'static>) -> io::Result<TlsConnector> {
    let mut roots = RootCertStore::empty();
    roots.add(authority).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
    let config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(io::Error::other)?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(TlsConnector::from(Arc::new(config)))
}

#[async_trait]
impl Net for Tls {
    fn simulated_bucket(&self) -> Option<Arc<dyn ObjectStore>> {
        self.net.simulated_bucket()
    }

    async fn dial(&self, address: &str) -> io::Result<Box<dyn Stream>> {
        let stream = self.net.dial(address).await?;
        let name = ServerName::try_from(NAME).map_err(io::Error::other)?;
        match self.connector.connect(name, buffered(stream)).await {
            Ok(stream) => Ok(Box::new(stream)),
            Err(error) => Err(io::Error::new(error.kind(), format!("no TLS with this cluster: {error}"))),
        }
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let acceptor =
            self.acceptor.clone().ok_or_else(|| io::Error::other("a client has no certificate"))?;
        Ok(Box::new(Accepting { listener: self.net.listen(address).await?, acceptor }))
    }
}

/// How much a server encrypts for one write to its socket. The default of rustls, 64 KiB, becomes a little
/// more than TCP's largest packet, so every second packet would be tiny.
const SEND_BUFFER: usize = 256 << 10;

fn send_in_bulk(connection: &mut ServerConnection) {
    connection.set_buffer_limit(Some(SEND_BUFFER));
}

struct Accepting {
    listener: Box<dyn Listener>,
    acceptor: TlsAcceptor,
}

#[async_trait]
impl Listener for Accepting {
    async fn accept(&self) -> io::Result<(Box<dyn Stream>, String)> {
        let (stream, peer) = self.listener.accept().await?;
        let accept = self.acceptor.accept_with(buffered(stream), send_in_bulk);
        let from = peer.clone();

        // The handshake runs when the stream is read, so a slow peer delays no other connection.
        let handshake = async move {
            accept.await.inspect_err(|error| {
                static REFUSED: LogRateLimit = LogRateLimit::new();
                // A peer that merely disconnects is not logged.
                if error.kind() == io::ErrorKind::InvalidData
                    && let Some(unsaid) = REFUSED.now()
                {
                    tracing::warn!(
                        %from,
                        %error,
                        unsaid,
                        "a connection without TLS, or with another cluster's, was refused"
                    );
                }
            })
        };
        Ok((Box::new(Accepted::Shaking(Box::pin(handshake))), peer))
    }

    fn address(&self) -> io::Result<String> {
        self.listener.address()
    }
}

type Encrypted = TlsStream<Box<dyn Stream>>;
type Handshake = Pin<Box<dyn Future<Output = io::Result<Encrypted>> + Send>>;

/// A connection that is encrypted from its first byte on.
enum Accepted {
    Shaking(Handshake),
    Open(Box<Encrypted>),
    Refused,
}

impl Accepted {
    fn poll_open(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Pin<&mut Encrypted>>> {
        if let Self::Shaking(handshake) = self {
            match std::task::ready!(handshake.as_mut().poll(context)) {
                Ok(stream) => *self = Self::Open(Box::new(stream)),
                Err(error) => {
                    *self = Self::Refused;
                    return Poll::Ready(Err(error));
                }
            }
        }
        match self {
            Self::Open(stream) => Poll::Ready(Ok(Pin::new(&mut **stream))),
            Self::Shaking(_) | Self::Refused => Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into())),
        }
    }
}

impl AsyncRead for Accepted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        std::task::ready!(self.poll_open(context))?.poll_read(context, buffer)
    }
}

write_when_open!(Accepted);

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_env::net::Tcp;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    fn key(secret: &[u8]) -> ClusterKey {
        ClusterKey::new(secret).expect("long enough")
    }

    /// Sends back what comes, to one after the other.
    async fn echo(key: &ClusterKey) -> String {
        let tls = Tls::of_cluster(Arc::new(Tcp), key).expect("a certificate");
        let listener = tls.listen("127.0.0.1:0").await.expect("listens");
        let address = listener.address().expect("an address");
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let (mut from, mut to) = tokio::io::split(stream);
                    drop(tokio::io::copy(&mut from, &mut to).await);
                });
            }
        });
        address
    }

    async fn ask(net: &dyn Net, address: &str) -> io::Result<Vec<u8>> {
        let mut stream = net.dial(address).await?;
        stream.write_all(b"hello").await?;
        let mut answer = vec![0; 5];
        stream.read_exact(&mut answer).await?;
        Ok(answer)
    }

    #[tokio::test]
    async fn whoever_knows_the_authority_or_the_key_is_served_and_nobody_else_is_believed() {
        let ours = key(b"0123456789abcdef");
        let other = key(b"fedcba9876543210");
        let address = echo(&ours).await;
        let daemon = Tls::of_cluster(Arc::new(Tcp), &ours).expect("a certificate");
        let pem = authority_pem(&ours).expect("a certificate");
        assert_eq!(pem, authority_pem(&ours).expect("a certificate"), "everybody makes the same one");

        let client = Tls::of_client(Arc::new(Tcp), pem.as_bytes()).expect("a certificate");
        for net in [&daemon as &dyn Net, &client] {
            assert_eq!(ask(net, &address).await.expect("served"), b"hello");
        }

        let stranger = Tls::of_cluster(Arc::new(Tcp), &other).expect("a certificate");
        let error = ask(&stranger, &address).await.expect_err("it is of another cluster").to_string();
        assert!(error.contains("no TLS with this cluster") && error.contains("certificate"), "{error}");

        let answer = ask(&Tcp, &address).await.ok();
        assert_ne!(answer.as_deref(), Some(b"hello".as_slice()), "nobody is served without TLS");
        assert!(client.listen("127.0.0.1:0").await.is_err());
        assert!(Tls::of_client(Arc::new(Tcp), b"nonsense").is_err());
    }

    #[tokio::test]
    async fn a_server_without_tls_is_not_believed_and_a_silent_client_holds_up_nobody() {
        let ours = key(b"0123456789abcdef");
        let client = Tls::of_cluster(Arc::new(Tcp), &ours).expect("a certificate");
        let plain = Tcp.listen("127.0.0.1:0").await.expect("listens");
        let address = plain.address().expect("an address");
        let serving = tokio::spawn(async move {
            let (mut stream, _) = plain.accept().await.expect("somebody");
            stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.expect("written");
            stream
        });

        assert!(client.dial(&address).await.is_err());
        drop(serving.await);
        let address = echo(&ours).await;
        let silent = Tcp.dial(&address).await.expect("connected");
        assert_eq!(ask(&client, &address).await.expect("served"), b"hello");
        drop(silent);
    }
}
