//! Delegation: an admin acts as another identity, under that identity's rule and name.

use super::admin::invalid;
use super::{Admin, FileSystem};
use crate::{Client, ClientConfig};
use bytes::Bytes;
use dfs_env::Env;
use dfs_proto::FsResult;
use dfs_proto::v1::{
    AccessKey, Cred, DelegateReply, DelegateRequest, EndSessionRequest, IdentityRow, LockGrant, SignOuts,
    TimeSkip,
};
use dfs_transport::tls::credential::PrivateKey;
use dfs_transport::tls::{Credential, MutualTls};
use tokio::sync::watch;

/// The right to act as an identity. It lasts an hour, unless [`Delegation::refresh`] extends it.
pub struct Delegation {
    /// The identity, with its rule.
    pub identity: IdentityRow,
    /// Administration as that identity.
    pub admin: Admin,
    delegator: Admin,
    tls: MutualTls,
    /// With the salt of its secret key.
    access_key: watch::Sender<(AccessKey, u64)>,
    terms: watch::Sender<Terms>,
}

/// What the leader said at the last refresh.
struct Terms {
    lock_grant: Option<LockGrant>,
    is_encrypted: bool,
    now_ms: u64,
    skips: Vec<TimeSkip>,
    key_salt: u64,
    /// None: the cluster does not store them.
    sign_outs: Option<SignOuts>,
}

impl Terms {
    fn of(reply: &DelegateReply) -> Self {
        Self {
            lock_grant: reply.lock_grant,
            is_encrypted: reply.is_encrypted,
            now_ms: reply.now_ms,
            skips: reply.skips.clone(),
            key_salt: reply.key_salt,
            sign_outs: reply.sign_outs.clone(),
        }
    }
}

impl Admin {
    /// Obtains the right to act as an identity.
    ///
    /// # Errors
    /// `ErrorNotFound`: the identity is unknown, revoked or expired.
    pub async fn delegate(&self, identity: u64) -> FsResult<Delegation> {
        let (identity, access_key, credential, terms) =
            self.certify(identity, PrivateKey::generate()?).await?;
        let tls = MutualTls::new(&Env::real(), credential, None)?;
        let admin = Self::over(
            tls.clone().into_env(Env::real()),
            ClientConfig { authority_file: None, masters: self.client.masters(), ..self.config.clone() },
        );
        Ok(Delegation {
            identity,
            admin,
            delegator: self.clone(),
            tls,
            access_key: watch::Sender::new((access_key, terms.key_salt)),
            terms: watch::Sender::new(terms),
        })
    }

    async fn ask_delegation(&self, identity: u64, public_key: Bytes) -> FsResult<DelegateReply> {
        self.call(DelegateRequest { identity, public_key }).await
    }

    async fn certify(
        &self,
        identity: u64,
        key: PrivateKey,
    ) -> FsResult<(IdentityRow, AccessKey, Credential, Terms)> {
        let reply = self.ask_delegation(identity, key.public().to_vec().into()).await?;
        let terms = Terms::of(&reply);
        match reply {
            DelegateReply {
                identity: Some(identity),
                key: Some(access_key),
                certificates: Some(issued),
                ..
            } => Ok((identity, access_key, Credential::new(issued, key)?, terms)),
            _ => Err(invalid("the leader's delegation is incomplete")),
        }
    }
}

impl Delegation {
    /// The identity's current access key for the gateway.
    #[must_use]
    pub fn access_key(&self) -> AccessKey {
        self.access_key.borrow().0.clone()
    }

    /// What the identity may protect with Object Lock, as of the last refresh.
    #[must_use]
    pub fn lock_grant(&self) -> Option<LockGrant> {
        self.terms.borrow().lock_grant
    }

    /// Whether the cluster encrypts new data, as of the last refresh.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.terms.borrow().is_encrypted
    }

    /// A cluster time plus what has elapsed since, as of the last refresh. A jump of the clocks does not count.
    #[must_use]
    pub fn now_since(&self, start_ms: u64) -> u64 {
        let terms = self.terms.borrow();
        let skipped_ms = terms.skips.iter().map(|skip| skip.to_ms.saturating_sub(skip.from_ms.max(start_ms)));
        terms.now_ms.saturating_sub(skipped_ms.sum())
    }

    /// Whether the console session with this expiry time was signed out, as of the last refresh.
    #[doc(hidden)]
    #[must_use]
    pub fn is_signed_out(&self, expires_ms: u64) -> bool {
        self.terms.borrow().sign_outs.as_ref().is_some_and(|ended| ended.include(expires_ms))
    }

    /// Ends that session at all gateways. Below feature level 8 it does nothing.
    #[doc(hidden)]
    pub async fn sign_out(&self, expires_ms: u64) -> FsResult<()> {
        if self.terms.borrow().sign_outs.is_none() {
            return Ok(());
        }
        self.delegator.call(EndSessionRequest { identity: self.identity.id, expires_ms }).await.map(drop)
    }

    /// Checks that both identities are still valid, and renews the certificate if it is due.
    ///
    /// # Errors
    /// As [`Admin::delegate`].
    pub async fn refresh(&self) -> FsResult<()> {
        let current = self.delegator.ask_delegation(self.identity.id, Bytes::new()).await?;
        let has_changed =
            |now: &IdentityRow| now.root != self.identity.root || now.user != self.identity.user;
        if current.identity.as_ref().is_some_and(has_changed) {
            let text = "the identity has another root or other groups: delegate again";
            return Err(dfs_proto::FsError::new(dfs_proto::v1::ErrorCode::ErrorStale, text));
        }
        self.terms.send_replace(Terms::of(&current));

        let Credential { subject, key, .. } = self.tls.credential();
        let has_new_secret =
            current.authorities != subject.authorities || current.key_salt != self.access_key.borrow().1;
        if has_new_secret || subject.is_due(self.admin.env.clock.system_ms()) {
            let (_, access_key, credential, terms) = self.delegator.certify(self.identity.id, key).await?;
            self.tls.replace(credential)?;
            self.access_key.send_replace((access_key, terms.key_salt));
        }
        Ok(())
    }

    /// Opens a session. It acts as `user`, unless the identity's rule maps that user to another.
    ///
    /// # Errors
    /// As [`FileSystem::connect`].
    pub async fn connect(&self, user: &Cred) -> FsResult<FileSystem> {
        self.connect_with_cache(user, u64::MAX).await
    }

    /// As [`Delegation::connect`], with a read cache of at most this many bytes.
    ///
    /// # Errors
    /// As [`FileSystem::connect`].
    pub async fn connect_with_cache(&self, user: &Cred, read_cache: u64) -> FsResult<FileSystem> {
        let mut config = self.admin.config.clone();
        config.read_cache = config.read_cache.min(read_cache);

        let client = Client::connect(self.admin.env.clone(), config).await?;
        let user = client.taken_for(user);
        Ok(FileSystem::from_client(client, user))
    }
}
