//! Identities: recognises a peer's, and creates, revokes and renews them.

use super::{AccessControl, internal};
use crate::chunks::nodes::millis;
use crate::leader::context::MasterContext;
use crate::state;
use dfs_env::tls::Subject;
use dfs_proto::access::{check_name, id_of_key};
use dfs_proto::limits::PATH_MAX;
use dfs_proto::v1::{self, Certificates, IdentityRow, Kind, Role};
use dfs_proto::{FeatureLevel, InodeNo};
use tonic::Status;

/// The most identities, revoked ones included, and the most supplementary groups of a user.
const IDENTITIES_MAX: usize = 65_536;
const GROUPS_MAX: usize = 256;

fn row_of(subject: &Subject) -> IdentityRow {
    let Subject { id, name, role, issued_ms, authorities, .. } = subject.clone();
    IdentityRow { id, name, role: role.into(), created_ms: issued_ms, authorities, ..IdentityRow::default() }
}

/// The identity behind a valid certificate. Only the state of a master that `leads` is known to be complete.
///
/// # Errors
/// PERMISSION_DENIED is final: the identity is revoked or has expired.
pub fn recognise(master: &MasterContext, subject: &Subject, leads: bool) -> Result<IdentityRow, Status> {
    let name = &subject.name;
    match state::access::identity(&*master.node.kv(), subject.id).map_err(internal)? {
        Some(row) if row.revoked_ms != 0 => {
            Err(Status::permission_denied(format!("the credential of {name} was revoked")))
        }
        Some(row) if !row.is_active(master.env.clock.system_ms()) => {
            Err(Status::permission_denied(format!("the credential of {name} has expired")))
        }
        Some(row) if (row.role(), &row.name) == (subject.role, name) => Ok(row),
        None if subject.self_registering => Ok(row_of(subject)),
        None if !leads => {
            Err(Status::unavailable(format!("this master does not lead, and does not know {name} yet")))
        }
        _ => Err(Status::unauthenticated(format!(
            "the credential of {name} is unknown: was the cluster restored from an older backup?"
        ))),
    }
}

/// Whether an error of [`recognise`] means that the identity is revoked.
pub fn is_revocation(status: &Status) -> bool {
    status.message().ends_with(" was revoked")
}

fn check_rule(rule: &IdentityRow) -> Result<(), String> {
    check_name(&rule.name)?;
    let is_restricted = rule.root != 0 || rule.read_only || rule.root_squash;
    let is_valid = match (rule.role(), &rule.user) {
        (Role::Admin | Role::Chunkd, None) => !is_restricted,
        (Role::Machine, None) => true,
        // The highest number introduces capabilities.
        (Role::User, Some(user)) => {
            user.groups.len() <= GROUPS_MAX
                && ![user.uid, user.gid].iter().chain(&user.groups).any(|id| *id == u32::MAX)
        }
        _ => false,
    };
    if is_valid && rule.path.len() <= PATH_MAX {
        return Ok(());
    }

    Err(format!(
        "the rule does not fit the role {}: only machines and users have restrictions, and a user has at most {GROUPS_MAX} groups",
        rule.role().name()
    ))
}

impl AccessControl {
    pub(super) fn identity(&self, id: u64) -> Result<Option<IdentityRow>, Status> {
        state::access::identity(&*self.namespace.kv(), id).map_err(internal)
    }

    /// Adds the row of a self-registering identity, so that it can be listed and revoked.
    pub async fn register(&self, subject: &Subject) -> Result<(), Status> {
        let has_rows = || self.master.level().is_ok_and(|level| level >= FeatureLevel::V3);
        if !subject.self_registering
            || subject.role == Role::Master
            || self.identity(subject.id)?.is_some()
            || !has_rows()
        {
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
        check_rule(&rule).map_err(Status::invalid_argument)?;
        let all = self.identities()?;
        let id = id_of_key(public_key);
        let now_ms = self.now_ms();
        let conflicts =
            |other: &&IdentityRow| other.id == id || (other.name == rule.name && other.is_active(now_ms));
        match all.iter().find(conflicts) {
            Some(same) if (same.id, &same.name, same.role) == (id, &rule.name, rule.role) => {
                return self.certify(same, public_key, false);
            }
            Some(_) => {
                return Err(Status::already_exists(format!(
                    "the identity {} exists: revoke it, or choose another name",
                    rule.name
                )));
            }
            None if all.len() >= IDENTITIES_MAX => {
                return Err(Status::resource_exhausted(format!(
                    "the cluster has {IDENTITIES_MAX} identities"
                )));
            }
            None => {}
        }

        let authorities = self.authorities()?.row.version;
        let row = IdentityRow { id, created_ms: now_ms, revoked_ms: 0, authorities, ..rule };
        let certificates = self.certify(&row, public_key, false)?;
        changed.push(row);
        Ok(certificates)
    }

    pub async fn create(&self, request: v1::CreateIdentityRequest) -> Result<Certificates, Status> {
        let mut rule = request.identity.unwrap_or_default();
        if rule.root == InodeNo::ROOT.get() {
            rule.root = 0;
        }
        if rule.root != 0 {
            let root = state::attr(&*self.namespace.kv(), InodeNo(rule.root)).map_err(internal)?;
            root.filter(|root| root.kind() == Kind::Dir && root.nlink > 0)
                .ok_or_else(|| Status::failed_precondition("the identity's root is not a directory"))?;
        }

        if rule.root != 0 || rule.user.is_some() {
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

    /// Revokes the identities of a name, and returns how many were not revoked before. Those that were
    /// created offline may share one.
    pub async fn revoke(&self, name: &str) -> Result<u32, Status> {
        check_name(name).map_err(Status::invalid_argument)?;
        let revoke = |access: &mut v1::AccessRow, changed: &mut Vec<IdentityRow>| {
            changed.extend(self.identities()?.into_iter().filter(|row| row.name == name));
            if changed.is_empty() {
                return Err(Status::not_found(format!("there is no identity {name}")));
            }

            changed.retain(|row| row.revoked_ms == 0);
            if changed.iter().any(|row| row.role() == Role::Admin) {
                super::join::cancel_tokens(access);
            }
            for row in &mut *changed {
                row.revoked_ms = self.now_ms().max(1);
            }
            Ok(u32::try_from(changed.len()).unwrap_or(u32::MAX))
        };

        let count = self.change(revoke).await?;
        tracing::info!(name, "an identity was revoked");
        Ok(count)
    }

    /// New certificates, if the presented ones are due. `stored`: the holder's file has the presented ones.
    pub async fn renew(
        &self,
        subject: &Subject,
        public_key: &[u8],
        stored: bool,
    ) -> Result<Option<Certificates>, Status> {
        if subject.role == Role::Master || subject.delegated {
            return Ok(None);
        }

        let identity = recognise(&self.master, subject, true)?;
        if stored && subject.authorities > identity.authorities {
            self.change(|_, changed| {
                changed.extend(
                    self.identity(subject.id)?
                        .map(|row| IdentityRow { authorities: subject.authorities, ..row }),
                );
                Ok(())
            })
            .await?;
        }

        let is_due = subject.is_due(self.now_ms())
            || subject.authorities < self.authorities()?.row.version
            || subject.lifetime_ms() > millis(self.master.settings.certificate_lifetime);
        is_due.then(|| self.certify(&identity, public_key, subject.self_registering)).transpose()
    }
}
