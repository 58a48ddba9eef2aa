//! Renewal of a credential that the leader does not renew, such as a personal one.
//!
//! A timer is not enough: a process that was stopped or suspended dials again before its timer fires. A
//! server refuses an expired certificate for good, and counts it towards an intrusion alert. So a dial renews
//! it first.

use super::{Credential, MutualTls};
use async_trait::async_trait;
use std::io;
use std::sync::Arc;

/// A dial waits for a renewal this long before the certificate expires, because a server's clock may be ahead.
const MARGIN_MS: u64 = dfs_proto::limits::CLOCK_WARNING_MS;

/// The source of a credential's new certificates.
#[async_trait]
pub trait Issuer: Send + Sync {
    /// The successor of a credential. The call must end in bounded time.
    async fn reissue(&self, current: Credential) -> io::Result<Credential>;
}

impl MutualTls {
    /// Has an issuer renew the credential.
    #[must_use]
    pub fn with_issuer(mut self, issuer: impl Issuer + 'static) -> Self {
        self.issuer = Some(Arc::new(tokio::sync::Mutex::new(issuer)));
        self
    }

    /// Asks the issuer, if there is one and the certificate is due.
    ///
    /// # Errors
    /// The issuer's.
    pub async fn reissue_if_due(&self) -> io::Result<()> {
        let Some(issuer) = &self.issuer else { return Ok(()) };
        let issuer = Arc::clone(issuer).lock_owned().await;

        let current = self.credential();
        if !current.subject.is_due(self.clock.system_ms()) {
            return Ok(());
        }

        // The issuer may take longer than a dial waits. The next dial then gets the result.
        let tls = self.clone();
        let renewal = tokio::spawn(async move {
            let renewed = issuer.reissue(current).await?;
            tls.replace(renewed)
        });
        renewal.await?
    }

    /// Its error is no refusal by a server, so the caller tries again.
    pub(super) async fn reissue_before_dial(&self) -> io::Result<()> {
        if self.issuer.is_none() || self.remaining_ms() > MARGIN_MS {
            return Ok(());
        }

        match self.reissue_if_due().await {
            Err(error) if self.remaining_ms() == 0 => {
                Err(io::Error::other(format!("the credential has expired, and cannot be renewed: {error}")))
            }
            _ => Ok(()),
        }
    }

    fn remaining_ms(&self) -> u64 {
        let expires_ms = self.keys.borrow().credential.subject.expires_ms;
        expires_ms.saturating_sub(self.clock.system_ms())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::Identified;
    use crate::tls::credential::tests::{NOW, authorities};
    use dfs_env::{Clock, Env, Net};
    use dfs_proto::v1::Role;
    use std::sync::atomic::Ordering::SeqCst;
    use std::sync::atomic::{AtomicBool, AtomicU64};
    use std::time::{Duration, SystemTime, UNIX_EPOCH};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    const LIFETIME_MS: u64 = 15 * 60_000;

    /// The clock of both ends, and the issuer.
    #[derive(Default)]
    struct World {
        elapsed_ms: AtomicU64,
        renewals: AtomicU64,
        refuses: AtomicBool,
    }

    impl Clock for World {
        fn system(&self) -> SystemTime {
            UNIX_EPOCH + Duration::from_millis(NOW) + self.boot()
        }

        fn boot(&self) -> Duration {
            Duration::from_millis(self.elapsed_ms.load(SeqCst))
        }
    }

    #[async_trait]
    impl Issuer for Arc<World> {
        async fn reissue(&self, _: Credential) -> io::Result<Credential> {
            tokio::task::yield_now().await;
            if self.refuses.load(SeqCst) {
                return Err(io::Error::new(io::ErrorKind::PermissionDenied, "no mount"));
            }

            self.renewals.fetch_add(1, SeqCst);
            authorities("a").issue_offline("name", Role::User, self.system_ms(), LIFETIME_MS, Vec::new())
        }
    }

    fn network(world: &Arc<World>, role: Role, lifetime_ms: u64) -> MutualTls {
        let credential = authorities("a").issue_offline("name", role, NOW, lifetime_ms, Vec::new()).unwrap();
        let env = Env { clock: Arc::<World>::clone(world), ..Env::real() };
        MutualTls::new(&env, credential, None).unwrap()
    }

    fn client(world: &Arc<World>) -> MutualTls {
        network(world, Role::User, LIFETIME_MS).with_issuer(Arc::clone(world))
    }

    /// Whether a master accepts the certificate of a new connection.
    async fn is_accepted(world: &Arc<World>, client: &MutualTls) -> io::Result<bool> {
        let listener = network(world, Role::Master, 100 * LIFETIME_MS).listen("127.0.0.1:0").await?;
        let address = listener.address()?;
        let server = tokio::spawn(async move {
            let (mut stream, _, identity) = listener.accept_identified().await.unwrap();
            stream.read_u8().await.unwrap();
            matches!(identity.get(), Some(Identified::As { .. }))
        });

        let mut stream = client.dial_master(&address).await?;
        stream.write_u8(1).await?;
        stream.flush().await?;
        Ok(server.await?)
    }

    #[tokio::test]
    async fn dials_after_a_pause_share_one_renewal() {
        let world = Arc::new(World::default());
        let client = client(&world);
        world.elapsed_ms.store(2 * LIFETIME_MS, SeqCst);

        let (first, second) = tokio::join!(is_accepted(&world, &client), is_accepted(&world, &client));
        assert!(first.unwrap() && second.unwrap());
        assert_eq!(world.renewals.load(SeqCst), 1);
    }

    #[tokio::test]
    async fn a_certificate_that_is_merely_due_delays_no_dial() {
        let world = Arc::new(World::default());
        let client = client(&world);
        client.reissue_if_due().await.unwrap();

        world.elapsed_ms.store(LIFETIME_MS / 2, SeqCst);
        assert!(is_accepted(&world, &client).await.unwrap());
        assert_eq!(world.renewals.load(SeqCst), 0);

        client.reissue_if_due().await.unwrap();
        assert_eq!(client.credential().subject.issued_ms, world.system_ms());
    }

    #[tokio::test]
    async fn a_failed_renewal_stops_only_an_expired_certificate_and_not_for_good() {
        let world = Arc::new(World::default());
        let client = client(&world);
        world.refuses.store(true, SeqCst);
        world.elapsed_ms.store(LIFETIME_MS - MARGIN_MS / 2, SeqCst);
        assert!(is_accepted(&world, &client).await.unwrap());

        world.elapsed_ms.store(2 * LIFETIME_MS, SeqCst);
        let error = is_accepted(&world, &client).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::Other);
        assert!(error.to_string().ends_with("no mount"), "{error}");

        world.refuses.store(false, SeqCst);
        assert!(is_accepted(&world, &client).await.unwrap());
    }
}
