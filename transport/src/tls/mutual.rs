//! Mutual TLS: a [`Net`] that presents a credential and verifies its peers'. The credential can be replaced
//! while it runs.

use super::listener::Authenticating;
use super::verify::{self, KeyPossession};
use super::{Credential, Issuer, NAME};
use async_trait::async_trait;
use dfs_env::bucket::ObjectStore;
use dfs_env::{Clock, Env, Listener, Net, Stream};
use dfs_proto::access::Authentication;
use dfs_proto::access::join_token::fingerprint;
use dfs_proto::v1::Role;
use std::any::Any;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use tokio::sync::{Mutex, watch};
use tokio_rustls::rustls::client::{Resumption, WantsClientCert};
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, ConfigBuilder, ServerConfig, version::TLS13};
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// Receives the address of a peer whose certificate is invalid, and the cause.
pub type RefusalObserver = Box<dyn Fn(&str, &str) + Send + Sync>;

/// A network whose peers authenticate each other. Clones share the credential.
#[derive(Clone)]
pub struct MutualTls {
    net: Arc<dyn Net>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) keys: watch::Sender<Arc<Keys>>,
    /// Where a renewed credential is stored.
    pub(super) file: Option<PathBuf>,
    /// The file has the credential in use.
    pub(super) is_stored: Arc<AtomicBool>,
    /// Renews the credential in place of the leader. A renewal holds the lock.
    pub(super) issuer: Option<Arc<Mutex<dyn Issuer>>>,
    /// Peers without a certificate are served, and also those without TLS.
    pub(super) allows_anonymous: bool,
    pub(super) allows_plaintext: bool,
    pub(super) on_refusal: Arc<OnceLock<RefusalObserver>>,
}

/// A credential, prepared for handshakes.
pub(super) struct Keys {
    pub credential: Credential,
    pub acceptor: TlsAcceptor,
    connector: TlsConnector,
}

fn verifier() -> Arc<KeyPossession> {
    Arc::new(KeyPossession(default_provider().signature_verification_algorithms))
}

fn client_builder() -> io::Result<ConfigBuilder<ClientConfig, WantsClientCert>> {
    let builder = ClientConfig::builder_with_provider(super::provider()).with_protocol_versions(&[&TLS13]);
    Ok(builder.map_err(io::Error::other)?.dangerous().with_custom_certificate_verifier(verifier()))
}

impl Keys {
    fn new(credential: Credential) -> io::Result<Arc<Self>> {
        let key = || PrivatePkcs8KeyDer::from(credential.key.0.serialize_der()).into();
        let mut client = client_builder()?
            .with_client_auth_cert(credential.chain.clone(), key())
            .map_err(io::Error::other)?;
        let mut server = ServerConfig::builder_with_provider(super::provider())
            .with_protocol_versions(&[&TLS13])
            .map_err(io::Error::other)?
            .with_client_cert_verifier(verifier())
            .with_single_cert(credential.chain.clone(), key())
            .map_err(io::Error::other)?;

        // A resumed session would carry an outdated certificate.
        client.resumption = Resumption::disabled();
        server.send_tls13_tickets = 0;
        Ok(Arc::new(Self {
            credential,
            acceptor: Arc::new(server).into(),
            connector: Arc::new(client).into(),
        }))
    }
}

/// Returns the stream and the server's certificates, which the caller must verify.
async fn handshake(
    connector: &TlsConnector,
    stream: Box<dyn Stream>,
) -> io::Result<(Box<dyn Stream>, Vec<CertificateDer<'static>>)> {
    let name = ServerName::try_from(NAME).map_err(io::Error::other)?;
    let stream = connector.connect(name, super::buffered(stream)).await.map_err(|error| {
        let hint =
            if error.kind() == io::ErrorKind::InvalidData { "; is authentication off there?" } else { "" };
        io::Error::new(error.kind(), format!("the TLS handshake failed: {error}{hint}"))
    })?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
    Ok((Box::new(stream), chain))
}

fn denied(cause: &str) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, cause)
}

impl MutualTls {
    /// The network of an environment, if it has a credential.
    #[must_use]
    pub fn of(env: &Env) -> Option<&Self> {
        let net: &dyn Any = &*env.net;
        net.downcast_ref()
    }

    /// Requires a credential of every peer. `file`: where this one was read from.
    ///
    /// # Errors
    /// The credential cannot be used for TLS.
    pub fn new(env: &Env, credential: Credential, file: Option<PathBuf>) -> io::Result<Self> {
        let net = Arc::clone(&env.net);
        let clock = Arc::clone(&env.clock);
        let keys = watch::Sender::new(Keys::new(credential)?);
        Ok(Self {
            net,
            clock,
            keys,
            file,
            is_stored: Arc::new(AtomicBool::new(true)),
            issuer: None,
            allows_anonymous: false,
            allows_plaintext: false,
            on_refusal: Arc::default(),
        })
    }

    /// Applies a server's settings `authentication` and `tls`.
    #[must_use]
    pub fn with_settings(self, authentication: Authentication, tls: bool) -> Self {
        let allows_anonymous = authentication != Authentication::Required;
        Self { allows_anonymous, allows_plaintext: allows_anonymous && !tls, ..self }
    }

    /// The environment with this as its network.
    #[must_use]
    pub fn into_env(self, env: Env) -> Env {
        Env { net: Arc::new(self), ..env }
    }

    /// Sets the observer of refused certificates, once. Such a peer may leave without making a call.
    pub fn observe_refusals(&self, observer: RefusalObserver) {
        self.on_refusal.get_or_init(|| observer);
    }

    pub(crate) fn file(&self) -> Option<&Path> {
        self.file.as_deref()
    }

    /// The credential in use.
    #[must_use]
    pub fn credential(&self) -> Credential {
        self.keys.borrow().credential.clone()
    }

    /// Uses another credential. Accepted connections end if their peer's authority is not among its
    /// authorities.
    ///
    /// # Errors
    /// The credential cannot be used for TLS.
    pub fn replace(&self, credential: Credential) -> io::Result<()> {
        self.keys.send_replace(Keys::new(credential)?);
        Ok(())
    }

    /// The environment with a network that verifies masters as this one does, but presents no certificate.
    pub(super) fn anonymous(&self, env: &Env) -> Env {
        let authorities = self.credential().authorities.iter().map(|der| fingerprint(der)).collect();
        let plain = Env { net: Arc::clone(&self.net), ..env.clone() };
        Env { net: Arc::new(Pinned { env: plain, authorities }), ..env.clone() }
    }

    async fn dial_role(&self, address: &str, roles: &[Role]) -> io::Result<Box<dyn Stream>> {
        self.reissue_before_dial().await?;

        let keys = Arc::clone(&self.keys.borrow());
        let (stream, chain) = match handshake(&keys.connector, self.net.dial(address).await?).await {
            Err(_) if self.allows_plaintext => return self.net.dial(address).await,
            result => result?,
        };
        let role = verify::server(&chain, &keys.credential.authorities, self.clock.system_ms())
            .map_err(|cause| denied(verify::missed_authority(&chain, &keys.credential).unwrap_or(cause)))?;
        if roles.contains(&role) { Ok(stream) } else { Err(denied("the server is not a master")) }
    }
}

#[async_trait]
impl Net for MutualTls {
    fn simulated_bucket(&self) -> Option<Arc<dyn ObjectStore>> {
        self.net.simulated_bucket()
    }

    async fn dial(&self, address: &str) -> io::Result<Box<dyn Stream>> {
        self.dial_role(address, &[Role::Master, Role::Chunkd]).await
    }

    async fn dial_master(&self, address: &str) -> io::Result<Box<dyn Stream>> {
        self.dial_role(address, &[Role::Master]).await
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(Authenticating::new(self.net.listen(address).await?, self.clone())))
    }
}

/// The network of a machine without a valid credential. It knows the authorities by their fingerprints.
pub(super) struct Pinned {
    pub env: Env,
    pub authorities: Vec<[u8; 16]>,
}

#[async_trait]
impl Net for Pinned {
    async fn dial(&self, address: &str) -> io::Result<Box<dyn Stream>> {
        let connector = Arc::new(client_builder()?.with_no_client_auth()).into();
        let (stream, chain) = handshake(&connector, self.env.net.dial(address).await?).await?;
        let pinned: Vec<_> =
            chain.iter().filter(|der| self.authorities.contains(&fingerprint(der))).cloned().collect();
        match verify::server(&chain, &pinned, self.env.clock.system_ms()) {
            Ok(Role::Master) => Ok(stream),
            _ => Err(denied("the server is not a master of the cluster that issued the token")),
        }
    }

    async fn listen(&self, _: &str) -> io::Result<Box<dyn Listener>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
