//! Identities: recognises a peer's, and creates, changes, revokes and renews them.

use super::identity_rules::{self, row_of, with_rule_of};
use super::{AccessControl, internal};
use crate::chunks::nodes::millis;
use crate::leader::context::MasterContext;
use crate::state;
use dfs_proto::InodeNo;
use dfs_proto::access::{check_name, id_of_key};
use dfs_proto::v1::{self, Certificates, IdentityRow, Kind, Role};
use dfs_transport::tls::MutualTls;
use dfs_transport::tls::{Subject, expired};
use tonic::Status;

/// The identity behind a valid certificate. Only the state of a master that `leads` is known to be complete.
///
/// # Errors
/// PERMISSION_DENIED is final: the identity is revoked or has expired.
pub fn recognise(master: &MasterContext, subject: &Subject, leads: bool) -> Result<IdentityRow, Status> {
    let row = state::access::identity(&*master.node.kv(), subject.id).map_err(internal)?;
    identity_rules::recognise(row, subject, leads, master.env.clock.system_ms()).map_err(
        |error| match error {
            identity_rules::IdentityError::NotYetKnown(_) if master.node.voters().is_empty() => {
                Status::unavailable(
                    "this master has an empty data directory, and waits for a leader or a restore",
                )
            }
            error => error.into(),
        },
    )
}

/// The subject and key of an expired certificate that may be renewed.
pub fn recognise_expired(
    master: &MasterContext,
    request: &v1::RenewExpiredRequest,
    leads: bool,
) -> Result<(Subject, Vec<u8>), Status> {
    if master.authority.as_ref().is_some_and(|authority| !authority.renews_expired) {
        return Err(Status::failed_precondition("this master has renew_expired = false"));
    }

    let own = MutualTls::of(&master.env).ok_or_else(super::authentication_is_off)?.credential();
    let (subject, public_key) = expired::identify(request, &own)
        .ok_or_else(|| Status::unauthenticated("the certificate or its signature is invalid"))?;

    // Nobody could list or revoke an identity without a row, so its certificate's end is final.
    recognise(master, &Subject { self_registering: false, ..subject.clone() }, leads)?;
    Ok((subject, public_key))
}

impl AccessControl {
    pub(super) fn identity(&self, id: u64) -> Result<Option<IdentityRow>, Status> {
        state::access::identity(&*self.namespace.kv(), id).map_err(internal)
    }

    /// Adds the row of a self-registering identity, so that it can be listed and revoked.
    pub async fn register(&self, subject: &Subject) -> Result<(), Status> {
        let registers_itself = subject.self_registering && subject.role != Role::Master;
        if !registers_itself || self.identity(subject.id)?.is_some() {
            return Ok(());
        }
        self.change(|_, changed| {
            changed.extend(self.identity(subject.id)?.is_none().then(|| row_of(subject)));
            Ok(())
        })
        .await
    }

    /// Within a change: adds an identity for a key, and certifies it. A repeat with the same key and name
    /// adds nothing.
    pub(super) fn add(
        &self,
        rule: IdentityRow,
        public_key: &[u8],
        changed: &mut Vec<IdentityRow>,
    ) -> Result<Certificates, Status> {
        identity_rules::check_rule(&rule)?;

        let all = self.identities()?;
        let id = id_of_key(public_key);
        let now_ms = self.now_ms();
        if let Some(existing) = identity_rules::check_addition(&all, id, &rule, now_ms)? {
            return self.certify(existing, public_key, false);
        }

        let authorities = self.authorities()?.row.version;
        let row = IdentityRow {
            id,
            created_ms: now_ms,
            revoked_ms: 0,
            authorities,
            renewed_ms: 0,
            grace_served_ms: 0,
            superseding_ms: 0,
            has_copies: false,
            changed_ms: 0,
            root_changed_ms: 0,
            last_addresses: Vec::new(),
            ..rule
        };
        let certificates = self.certify(&row, public_key, false)?;
        changed.push(row);
        Ok(certificates)
    }

    /// Fails unless an identity can be confined to this inode.
    async fn check_root(&self, root: u64) -> Result<(), Status> {
        if root <= InodeNo::ROOT.get() {
            return Ok(());
        }

        let attr = state::attr(&*self.namespace.kv(), InodeNo(root)).map_err(internal)?;
        attr.filter(|attr| attr.kind() == Kind::Dir && attr.nlink > 0)
            .ok_or_else(|| Status::failed_precondition("the identity's root is not a directory"))?;
        self.need_parent_index().await
    }

    pub async fn create(&self, request: v1::CreateIdentityRequest) -> Result<Certificates, Status> {
        let mut rule = request.identity.unwrap_or_default();
        if rule.root == InodeNo::ROOT.get() {
            rule.root = 0;
        }
        self.check_root(rule.root).await?;

        if rule.user.is_some() {
            self.need_parent_index().await?;
        }
        rule.expires_ms =
            if request.lifetime_ms == 0 { 0 } else { self.now_ms().saturating_add(request.lifetime_ms) };

        let name = rule.name.clone();
        let role = rule.role().name();
        let certificates = self.change(|_, changed| self.add(rule, &request.public_key, changed)).await?;
        tracing::info!(name, role, "an identity was created");
        Ok(certificates)
    }

    /// Changes the root and the groups of an identity, and of its mount credentials.
    pub async fn change_rule(&self, request: &v1::ChangeIdentityRequest) -> Result<IdentityRow, Status> {
        self.check_root(request.root).await?;

        let change = |_: &mut v1::AccessRow, changed: &mut Vec<IdentityRow>| {
            let old = self.key_owner(&request.name)?;
            let keys = self.keys_row(old.id)?;
            if keys.parent != 0 {
                return Err(identity_rules::IdentityError::FollowsParent(old.name).into());
            }

            let new = identity_rules::change(&old, request, self.now_ms())?;
            if new != old {
                changed.push(new.clone());
                changed.extend(self.active_mounts(&keys)?.into_iter().map(|mount| with_rule_of(mount, &new)));
            }
            Ok(new)
        };

        let identity = self.change(change).await?;
        tracing::info!(name = identity.name, "an identity was changed");
        self.publish_policy().map_err(internal)?;
        self.spread_revocations("the identity is changed, but a restore could undo that").await?;
        Ok(identity)
    }

    /// Sets what an identity may lock, if a grant is given, and reports that.
    pub async fn grant_locks(
        &self,
        name: &str,
        grant: Option<v1::LockGrant>,
    ) -> Result<v1::LockGrantReply, Status> {
        // The locks of a revoked identity stay, and can still be reported.
        let all = self.identities()?;
        let former = all.iter().find(|row| row.name == name && grant.is_none()).cloned();
        let owner = identity_rules::access_key_owner(all, name, self.now_ms()).or(former);
        let identity = owner.ok_or_else(|| identity_rules::IdentityError::NotFound(name.to_owned()))?.id;
        if let Some(grant) = grant {
            self.propose(v1::system::Op::SetLockGrant(v1::LockGrant { identity, ..grant })).await?;
        }

        let kv = self.namespace.kv();
        Ok(v1::LockGrantReply {
            grant: state::object_lock::grant(&*kv, identity).map_err(internal)?,
            locked_bytes: state::object_lock::locked_bytes(&*kv, identity, &self.master.clock.reading())
                .map_err(internal)?,
        })
    }

    /// Revokes the identities of a name, and returns how many were not revoked before. Those that were
    /// created offline may share one. Their mount credentials end with them.
    pub async fn revoke(&self, name: &str) -> Result<u32, Status> {
        check_name(name).map_err(Status::invalid_argument)?;
        let revoke = |access: &mut v1::AccessRow, changed: &mut Vec<IdentityRow>| {
            let revoked = identity_rules::revoke(self.identities()?, access, name, self.now_ms())?;
            for row in &revoked {
                changed.extend(self.revoke_mounts(&self.keys_row(row.id)?)?);
            }
            changed.extend_from_slice(&revoked);
            Ok(u32::try_from(revoked.len()).unwrap_or(u32::MAX))
        };

        let count = self.change(revoke).await?;
        tracing::info!(name, "an identity was revoked");
        self.spread_revocations("the identity is revoked, but a restore could undo that").await?;
        Ok(count)
    }

    /// New certificates, if the presented ones are due.
    pub async fn renew(
        &self,
        subject: &Subject,
        public_key: &[u8],
        request: v1::RenewRequest,
    ) -> Result<Option<Certificates>, Status> {
        if subject.role == Role::Master || subject.delegated {
            return Ok(None);
        }

        let identity = recognise(&self.master, subject, true)?;
        identity_rules::check_not_superseded(&identity, subject, self.now_ms())?;

        let level = self.level()?;
        let noted = |row| identity_rules::note_renewal(row, subject, request, level);
        if noted(identity.clone()) != identity {
            self.change(|_, changed| {
                changed.extend(self.identity(subject.id)?.map(noted));
                Ok(())
            })
            .await?;
        }

        let authorities = self.authorities()?.row.version;
        let lifetime_ms = millis(self.master.settings.certificate_lifetime);
        let is_due = identity_rules::needs_renewal(subject, authorities, lifetime_ms, self.now_ms());
        is_due.then(|| self.certify(&identity, public_key, subject.self_registering)).transpose()
    }
}
