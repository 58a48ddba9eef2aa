//! Delegation: access keys, directory keys, and short-lived certificates with which a gateway acts as the
//! identity of its caller.

use super::{AccessControl, identity_rules, internal};
use crate::state::object_lock;
use dfs_proto::v1::{AccessKey, DelegateReply, DelegateRequest, DirectoryKey, IdentityKeysRow, IdentityRow};
use dfs_proto::{FeatureLevel, InodeNo};
use dfs_transport::tls::Subject;
use tonic::Status;

const CERTIFICATE_LIFETIME_MS: u64 = 3_600_000;

impl AccessControl {
    pub(super) fn key_of(&self, keys: &IdentityKeysRow) -> Result<AccessKey, Status> {
        let seed = &self.authorities()?.row.seeds[0];
        Ok(AccessKey::derive_salted(&self.master.key, seed, keys.identity, keys.salt))
    }

    /// The identity whose access key a name stands for.
    pub fn key_owner(&self, name: &str) -> Result<IdentityRow, Status> {
        identity_rules::access_key_owner(self.identities()?, name, self.now_ms())
            .ok_or_else(|| Status::not_found(format!("there is no active client identity {name}")))
    }

    pub fn access_key(&self, name: &str) -> Result<AccessKey, Status> {
        self.key_of(&self.keys_row(self.key_owner(name)?.id)?)
    }

    /// The secret of a directory, which the caller names by the inode number that it sees.
    pub fn directory_key(&self, caller: &IdentityRow, seen: InodeNo) -> Result<DirectoryKey, Status> {
        let dir = identity_rules::keyed_directory(caller, seen).ok_or_else(|| {
            Status::failed_precondition(format!(
                "the identity {} is not confined to this directory, so it does not get its key",
                caller.name
            ))
        })?;

        let secret = self.master.key.secret(&format!("directory key {}", dir.get()));
        Ok(DirectoryKey { secret: secret.to_vec().into() })
    }

    /// Records that a gateway depends on an identity, so that a console can warn before its revocation.
    pub async fn note_gateway(&self, identity: u64) -> Result<(), Status> {
        if self.keys_row(identity)?.runs_gateway {
            return Ok(());
        }
        self.change_sharing(|_, _, sharing| {
            sharing.keys.push(IdentityKeysRow { runs_gateway: true, ..self.keys_row(identity)? });
            Ok(())
        })
        .await
    }

    pub fn delegate(&self, request: &DelegateRequest) -> Result<DelegateReply, Status> {
        let identity =
            self.identity(request.identity)?.filter(|row| identity_rules::is_delegable(row, self.now_ms()));
        let identity =
            identity.ok_or_else(|| Status::not_found("the access key is unknown, revoked or expired"))?;
        let authorities = self.authorities()?;
        let now_ms = self.now_ms();

        let subject = Subject {
            id: identity.id,
            name: identity.name.clone(),
            role: identity.role(),
            issued_ms: now_ms,
            expires_ms: now_ms + CERTIFICATE_LIFETIME_MS,
            authorities: authorities.row.version,
            self_registering: false,
            delegated: true,
            personal: None,
        };

        let keys = self.keys_row(subject.id)?;
        let time = self.master.clock.reading();
        let mut reply = DelegateReply {
            identity: Some(identity),
            authorities: subject.authorities,
            lock_grant: object_lock::grant(&*self.namespace.kv(), subject.id).map_err(internal)?,
            is_encrypted: self.master.cluster().is_ok_and(|cluster| cluster.data_key != 0),
            now_ms: time.now_ms,
            skips: time.steps.skips,
            key_salt: keys.salt,
            ..DelegateReply::default()
        };

        if self.level()? >= FeatureLevel::V8 {
            reply.sign_outs = Some(keys.sign_outs.clone().unwrap_or_default());
        }
        if !request.public_key.is_empty() {
            reply.key = Some(self.key_of(&keys)?);
            let issued = authorities.issue(&subject, &request.public_key, self.master.node.voters());
            reply.certificates = Some(issued.map_err(|error| Status::invalid_argument(error.to_string()))?);
        }
        Ok(reply)
    }
}
