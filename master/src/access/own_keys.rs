//! What an identity does with its own keys: it replaces its secret key, and creates and revokes mount
//! credentials. A replacement ends all access that the old key has given, in one command.

use super::mount_rules::{self, MountError};
use super::revocation::keeper::SPREAD_WAIT;
use super::{AccessControl, internal};
use crate::state::access::sharing;
use crate::state::audit;
use dfs_proto::access::id_of_key;
use dfs_proto::v1::{self, AccessKey, Certificates, IdentityKeysRow, IdentityRow};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

/// How long a replacement waits for the chunk daemons in all. It ends before a gateway gives up.
const REPLACE_WAIT: Duration = SPREAD_WAIT.saturating_add(Duration::from_secs(1));

impl AccessControl {
    pub(super) fn keys_row(&self, identity: u64) -> Result<IdentityKeysRow, Status> {
        sharing::keys_of(&*self.namespace.kv(), identity).map_err(internal)
    }

    pub fn keys_rows(&self) -> Result<Vec<IdentityKeysRow>, Status> {
        sharing::all_keys(&*self.namespace.kv()).map_err(internal)
    }

    /// A gateway accepts a replaced key for a moment longer. Nothing that lasts may come of that.
    pub(super) fn check_secret(&self, keys: &IdentityKeysRow, proved: &str) -> Result<(), Status> {
        if proved.is_empty() || self.key_of(keys)?.has_secret(proved) {
            Ok(())
        } else {
            Err(Status::failed_precondition("the secret key has been replaced: sign in again"))
        }
    }

    /// Refuses a mount credential, whose links and keys its parent would not see.
    pub fn require_own_keys(&self, identity: u64) -> Result<(), Status> {
        if self.keys_row(identity)?.parent == 0 { Ok(()) } else { Err(MountError::IsMount.into()) }
    }

    pub(super) fn active_mounts(&self, keys: &IdentityKeysRow) -> Result<Vec<IdentityRow>, Status> {
        let mut mounts = Vec::new();
        for id in &keys.mounts {
            mounts.extend(self.identity(*id)?.filter(|row| row.revoked_ms == 0));
        }
        Ok(mounts)
    }

    /// The rows that revoke an identity's mount credentials.
    pub(super) fn revoke_mounts(&self, keys: &IdentityKeysRow) -> Result<Vec<IdentityRow>, Status> {
        let revoked_ms = self.now_ms().max(1);
        Ok(self.active_mounts(keys)?.into_iter().map(|row| IdentityRow { revoked_ms, ..row }).collect())
    }

    pub fn own_keys(&self, identity: &IdentityRow, with_secret: bool) -> Result<v1::OwnKeys, Status> {
        let keys = self.keys_row(identity.id)?;
        let refusal = mount_rules::check_parent(identity, &keys).err();
        Ok(v1::OwnKeys {
            key: with_secret.then(|| self.key_of(&keys)).transpose()?,
            replaced_ms: keys.replaced_ms,
            mounts: self.active_mounts(&keys)?,
            is_replaceable: true,
            mount_refusal: refusal.map(|error| error.to_string()).unwrap_or_default(),
        })
    }

    pub async fn replace_secret(
        &self,
        caller: u64,
        owner: u64,
        request: &v1::ReplaceSecretRequest,
    ) -> Result<AccessKey, Status> {
        if request.salt == 0 {
            return Err(Status::invalid_argument("the salt of a new secret key is not 0"));
        }

        // Only a failure before the change leaves the caller with a valid key.
        let deadline = Instant::now() + REPLACE_WAIT;
        if self.keys_row(owner)?.salt != request.salt {
            self.spread_revocations("the secret key was not replaced").await?;
        }

        let replacement = self.change_sharing(|_, identities, sharing| {
            let mut keys = self.keys_row(owner)?;
            let is_repeat = keys.salt == request.salt;
            if !is_repeat {
                self.check_secret(&self.keys_row(caller)?, &request.proved_secret)?;
                keys.salt = request.salt;
                keys.replacements += 1;
                // The revocation list orders the keys by this time.
                keys.replaced_ms = self.now_ms().max(keys.replaced_ms + 1);
                identities.extend(self.revoke_mounts(&keys)?);
                sharing.keys.push(keys.clone());
            }
            self.key_of(&keys)
        });

        let key = replacement.await?;

        // The old key has ended, so the caller gets the new one in any case. The job goes on trying.
        let spread = timeout_at(deadline, self.spread_revocations("the secret key is replaced")).await;
        if !matches!(spread, Ok(Ok(()))) {
            tracing::warn!(owner, "a restore could undo a new secret key until a chunk daemon has stored it");
        }
        Ok(key)
    }

    /// Stores that a console session was signed out.
    pub async fn end_session(&self, request: v1::EndSessionRequest) -> Result<(), Status> {
        self.change_sharing(|_, _, sharing| {
            self.identity(request.identity)?.ok_or_else(|| Status::not_found("there is no such identity"))?;
            let mut keys = self.keys_row(request.identity)?;
            let ended = v1::SignOuts { up_to_ms: 0, expiries_ms: vec![request.expires_ms] };
            keys.sign_outs.get_or_insert_default().merge(&ended, self.now_ms());
            sharing.keys.push(keys);
            Ok(())
        })
        .await?;

        self.spread_revocations("the session has ended, but a restore could undo that").await
    }

    /// Whether an alert stops the changes of an identity, or of one of its mount credentials.
    fn is_under_alert(&self, identity: &IdentityRow) -> Result<bool, Status> {
        let alerts = audit::read::alerts(&*self.namespace.kv()).map_err(internal)?.alerts;
        let stopping = alerts.into_iter().filter(|alert| alert.open && alert.read_only);
        let stopped: Vec<_> = stopping.filter_map(|alert| Some(alert.actor?.identity)).collect();

        let stopped = sharing::with_relatives(&*self.namespace.kv(), stopped).map_err(internal)?;
        Ok(stopped.contains(&identity.name))
    }

    pub async fn create_mount_credential(
        &self,
        parent: u64,
        request: &v1::CreateMountCredentialRequest,
    ) -> Result<Certificates, Status> {
        self.change_sharing(|_, identities, sharing| {
            // A revocation may have come first while this waited for its turn.
            let row = self.identity(parent)?.filter(|row| row.is_active(self.now_ms()));
            let row = row.ok_or_else(|| Status::failed_precondition("this identity has ended"))?;
            let mut keys = self.keys_row(parent)?;
            self.check_secret(&keys, &request.proved_secret)?;
            mount_rules::check_parent(&row, &keys)?;
            if self.is_under_alert(&row)? {
                return Err(MountError::UnderAlert.into());
            }

            let identity = id_of_key(&request.public_key);
            let is_repeat = keys.mounts.contains(&identity);
            if !is_repeat {
                if self.identity(identity)?.is_some() {
                    return Err(Status::already_exists("another identity has this key"));
                }
                let active = self.active_mounts(&keys)?.len();
                mount_rules::check_room(active, keys.mounts.len(), self.identities()?.len())?;
                keys.mounts.push(identity);
                sharing.keys = vec![keys, IdentityKeysRow { identity, parent, ..IdentityKeysRow::default() }];
            }
            self.add(mount_rules::derive_rule(&row, &request.label)?, &request.public_key, identities)
        })
        .await
    }

    pub async fn revoke_mount_credential(&self, parent: u64, name: &str) -> Result<(), Status> {
        self.change(|_, identities| {
            let keys = self.keys_row(parent)?;
            let is_own = |row: &IdentityRow| row.name == name && keys.mounts.contains(&row.id);
            if !self.identities()?.iter().any(is_own) {
                return Err(Status::not_found(format!("this identity has no mount credential {name}")));
            }
            identities.extend(self.revoke_mounts(&keys)?.into_iter().filter(is_own));
            Ok(())
        })
        .await?;

        self.spread_revocations("the credential is revoked, but a restore could undo that").await
    }
}
