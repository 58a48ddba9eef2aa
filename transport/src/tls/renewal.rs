//! Certificate renewal: asks the leader for new certificates for the same key, and stores them in the
//! credential file.

use super::known_masters::KnownMasters;
use super::{Credential, MutualTls, expired, private_file, verify};
use crate::rpc::{self, Tuning};
use dfs_env::{Env, LogRateLimit};
use dfs_proto::limits::MASTER_ADDRESSES_MAX;
use dfs_proto::v1::identities_client::IdentitiesClient;
use dfs_proto::v1::{RenewReply, RenewRequest};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tonic::Code;

/// How long one master may take to answer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a master may be silent before the next one is asked beside it.
const HEDGE_DELAY: Duration = Duration::from_millis(250);
/// How long the holder of an expired certificate waits for an election.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// The bounds of the time between two checks. The upper one is how long a new authority takes to spread.
const INTERVAL_MS: (u64, u64) = (1_000, 60_000);

/// Renews the credential of an environment.
pub struct Renewer {
    env: Env,
    tls: MutualTls,
    known: KnownMasters,
    /// The last leader, and the masters that it named.
    recent: Vec<String>,
    /// Whether this has replaced a certificate in the file.
    has_replaced: bool,
}

/// The file whose presence says that a credential file is a copy of an original that is never renewed, such
/// as a Kubernetes Secret. The leader then goes on renewing the original's certificate.
#[must_use]
pub fn copy_marker(credential: &Path) -> PathBuf {
    credential.with_added_extension("is-copy")
}

/// Sends one renewal request.
///
/// # Errors
/// A line that names the address and the cause. `PermissionDenied`: the credential is not accepted.
pub async fn ask(env: &Env, address: &str, stored: bool) -> io::Result<RenewReply> {
    send(env, address, RenewRequest { stored, ..RenewRequest::default() }).await
}

async fn send(env: &Env, address: &str, request: RenewRequest) -> io::Result<RenewReply> {
    let failed = |cause: &str| io::Error::other(format!("{address}: {cause}"));
    let mut master = IdentitiesClient::new(rpc::connect_master(env, address, Tuning::default()).await?);
    let reply = tokio::time::timeout(RESPONSE_TIMEOUT, master.renew(request))
        .await
        .map_err(|_| failed("no answer"))?;

    reply.map(tonic::Response::into_inner).map_err(|status| {
        let error = failed(&rpc::root_cause(&status));
        let is_refusal = matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied);
        if is_refusal { io::Error::new(io::ErrorKind::PermissionDenied, error) } else { error }
    })
}

/// Sends `probe` to the masters in turn, beginning with `first`, and also to those that they name. Returns
/// the leader's address and reply.
///
/// # Errors
/// `ResourceBusy`: masters answer, but none leads. Otherwise the last failure.
pub async fn find_leader<F: Future<Output = io::Result<RenewReply>>>(
    known: &KnownMasters,
    first: Vec<String>,
    probe: impl Fn(String) -> F,
) -> io::Result<(String, RenewReply)> {
    let mut candidates = first;
    candidates.extend(known.load().await);
    let mut asked = Vec::new();
    let mut probes = FuturesUnordered::new();
    let mut kind = io::ErrorKind::Other;
    let mut cause = "no master leads".to_owned();

    loop {
        let next = candidates.iter().find(|address| !asked.contains(*address)).cloned();
        if let Some(address) = next.filter(|_| asked.len() < 2 * MASTER_ADDRESSES_MAX) {
            asked.push(address.clone());
            let reply = probe(address.clone());
            probes.push(async move { (address, reply.await) });
        }

        let Ok(finished) = tokio::time::timeout(HEDGE_DELAY, probes.next()).await else { continue };
        let Some((address, result)) = finished else { return Err(io::Error::new(kind, cause)) };
        if result.is_ok()
            && let Err(error) = known.check_address(&address).await
        {
            cause = format!("{address}: {error}");
            continue;
        }

        match result {
            Ok(reply) if reply.leads => {
                if let Err(error) = known.check_leader(&address, &reply.history) {
                    cause = format!("{address}: {error}");
                    continue;
                }
                known.record(&reply.history, &reply.masters);
                known.flush().await;
                return Ok((address, reply));
            }
            Ok(reply) => {
                kind = io::ErrorKind::ResourceBusy;
                known.note_referral(&address, &reply.masters);
                candidates.extend(reply.masters);
            }
            Err(error) => cause = error.to_string(),
        }
    }
}

/// Renews the credential of `env` before a connection, if its certificate has expired. After a failure, that
/// connection reports the cause.
pub async fn renew_if_expired(env: &Env, known: &KnownMasters) {
    let Some(mut renewer) = Renewer::with_known(env, known.clone()) else { return };
    let deadline = tokio::time::Instant::now() + ELECTION_TIMEOUT;

    while renewer.has_expired() && tokio::time::Instant::now() < deadline {
        let renewed = Box::pin(renewer.renew()).await;
        let is_electing = renewed.is_err_and(|error| error.kind() == io::ErrorKind::ResourceBusy);
        if !is_electing {
            return;
        }
        tokio::time::sleep(HEDGE_DELAY).await;
    }
}

impl Renewer {
    /// None: the environment has no credential.
    #[must_use]
    pub fn new(env: &Env, masters: &[String]) -> Option<Self> {
        Self::with_known(env, KnownMasters::new(env, masters))
    }

    fn with_known(env: &Env, known: KnownMasters) -> Option<Self> {
        let tls = MutualTls::of(env)?.clone();
        Some(Self { env: env.clone(), tls, known, recent: Vec::new(), has_replaced: false })
    }

    /// Whether the certificate is old enough to be renewed.
    #[must_use]
    pub fn is_due(&self) -> bool {
        self.tls.credential().subject.is_due(self.env.clock.system_ms())
    }

    fn has_expired(&self) -> bool {
        let subject = self.tls.credential().subject;
        !subject.delegated && subject.expires_ms <= self.env.clock.system_ms()
    }

    fn is_stored(&self) -> bool {
        self.tls.is_stored.load(Ordering::Relaxed)
    }

    /// Checks periodically, as long as `is_needed` holds.
    pub async fn run(mut self, is_needed: impl Fn() -> bool) {
        static FAILED: LogRateLimit = LogRateLimit::new();

        let mut pause_ms = INTERVAL_MS.0;
        loop {
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            if !is_needed() {
                return;
            }

            let renewed = self.renew().await;
            let needs_renewal = self.is_due() || !self.is_stored();
            if let Err(error) = renewed
                && needs_renewal
                && let Some(unsaid) = FAILED.now()
            {
                tracing::warn!(%error, unsaid, "cannot renew the credential");
            }
            pause_ms = (self.tls.credential().subject.lifetime_ms() / 20).clamp(INTERVAL_MS.0, INTERVAL_MS.1);
        }
    }

    /// Renews the credential if the leader finds it due, and returns whether it did.
    ///
    /// # Errors
    /// No leader answers, or the file cannot be replaced. In that case this process still uses the new
    /// certificates.
    pub async fn renew(&mut self) -> io::Result<bool> {
        if self.has_expired() {
            self.adopt_file().await?;
        }

        if let Some(issued) = self.ask_leader().await?.certificates {
            self.tls.replace(Credential::new(issued, self.tls.credential().key)?)?;
            self.tls.is_stored.store(false, Ordering::Relaxed);
        }
        if self.is_stored() {
            return Ok(false);
        }

        self.store().await?;
        self.has_replaced = self.tls.file.is_some();
        self.tls.is_stored.store(true, Ordering::Relaxed);
        // The leader records what the file has.
        self.ask_leader().await.map(|_| true)
    }

    /// Another process may have renewed the file, and so have superseded this one's certificate.
    async fn adopt_file(&self) -> io::Result<()> {
        let Some(path) = self.tls.file.clone() else { return Ok(()) };
        let env = self.env.clone();
        let own = self.tls.credential().subject;

        if let Ok(stored) = self.env.blocking(move || Credential::load(&env, &path)).await
            && stored.subject.id == own.id
            && stored.subject.issued_ms > own.issued_ms
        {
            self.tls.replace(stored)?;
        }
        Ok(())
    }

    async fn is_copy(&self) -> bool {
        let Some(marker) = self.tls.file.as_deref().map(copy_marker) else { return false };
        let env = self.env.clone();
        self.env.blocking(move || env.disk.read(&marker)).await.is_ok()
    }

    async fn ask_leader(&mut self) -> io::Result<RenewReply> {
        let request = RenewRequest {
            stored: self.is_stored(),
            has_replaced: self.has_replaced,
            is_copy: self.is_copy().await,
        };
        let probe = |address: String| self.ask_master(address, request);
        let (leader, reply) = find_leader(&self.known, self.recent.clone(), probe).await?;
        self.recent = [leader].into_iter().chain(reply.masters.iter().cloned()).collect();
        Ok(reply)
    }

    async fn ask_master(&self, address: String, request: RenewRequest) -> io::Result<RenewReply> {
        // An expired certificate in a handshake would count towards an intrusion alert.
        let has_expired = self.has_expired();
        if has_expired
            && let Ok(reply) = self.ask_as_expired(&address).await
            && (reply.certificates.is_some() || !reply.leads)
        {
            return Ok(reply);
        }

        match send(&self.env, &address, request).await {
            // This machine's clock is behind.
            Err(error) if !has_expired && error.to_string().ends_with(verify::EXPIRED) => {
                self.ask_as_expired(&address).await.map_err(|_| error)
            }
            result => result,
        }
    }

    async fn ask_as_expired(&self, address: &str) -> io::Result<RenewReply> {
        let request = expired::request(&self.tls.credential())?;
        let channel = rpc::connect_master(&self.tls.anonymous(&self.env), address, Tuning::default()).await?;
        let mut master = IdentitiesClient::new(channel);
        let reply = tokio::time::timeout(RESPONSE_TIMEOUT, master.renew_expired(request)).await?;
        Ok(reply.map_err(io::Error::other)?.into_inner())
    }

    async fn store(&self) -> io::Result<()> {
        let Some(path) = self.tls.file.clone() else { return Ok(()) };
        let env = self.env.clone();
        let credential = self.tls.credential();
        let write = move || {
            let failed = |cause: &dyn std::fmt::Display| {
                io::Error::other(format!("cannot replace {}: {cause}", path.display()))
            };
            if Credential::load(&env, &path)?.subject.id != credential.subject.id {
                return Err(failed(&"it now holds another identity"));
            }
            private_file::rewrite(&path, &credential.to_text()).map_err(|error| failed(&error))
        };
        self.env.blocking(write).await
    }
}
