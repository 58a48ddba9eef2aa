//! Access control on the leader: identities, join tokens, certificates and revocation.
//!
//! A certificate proves who a peer is. The identity's row decides whether it is still valid, and what it may
//! do.
//!
//! That rule is not in the certificate, because revocation would still need a replicated list. Masters sign
//! their own certificates, since one that was down for longer than their lifetime could reach no leader to
//! renew.

pub(crate) mod authority;
mod delegation;
pub(crate) mod identities;
pub(crate) mod identity_rules;
pub(crate) mod join;
pub(crate) mod known_masters;
mod link_rules;
mod links;
mod mount_rules;
pub mod offline;
mod own_keys;
mod parent_indexer;
pub(crate) mod personal;
mod rates;
mod renewal_grace;
pub(crate) mod revocation;
mod token_rules;

use crate::chunks::nodes::millis;
use crate::leader::context::MasterContext;
use crate::leader::job::JobSet;
use crate::leader::{LeaderError, store_failed};
use crate::namespace::state::Namespace;
use crate::state;
use dfs_proto::v1::{self, AccessRow, Certificates, ErrorCode, IdentityRow, Role, TokenPolicy, system};
use dfs_proto::{FeatureLevel, InodeNo};
use dfs_transport::tls::Subject;
use dfs_transport::tls::authority::Authorities;
use revocation::keeper::{Keeper, ListKeeper};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use tokio::sync::{Mutex, watch};
use tonic::Status;

/// The leader's state for access control. The term owns it.
pub(crate) struct AccessControl {
    namespace: Arc<Namespace>,
    master: Arc<MasterContext>,
    /// What chunk daemons are sent.
    pub policy: watch::Sender<TokenPolicy>,
    /// Held from the read of the access row until its change is applied.
    changing: Mutex<()>,
    keeper: Keeper,
    /// Held while the policy is published. It is taken before the session tables.
    cutoffs: parking_lot::Mutex<revocation::tokens::Cutoffs>,
}

#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
fn internal(error: io::Error) -> Status {
    Status::internal(store_failed("access control", &error).message)
}

impl AccessControl {
    pub async fn load(namespace: Arc<Namespace>) -> io::Result<Arc<Self>> {
        let master = Arc::clone(&namespace.leader.master);
        let access = Self {
            namespace,
            master,
            policy: watch::Sender::default(),
            changing: Mutex::default(),
            keeper: Keeper::default(),
            cutoffs: parking_lot::Mutex::default(),
        };
        if access.master.authority.is_some() {
            authority::adopt(&access.master).await;
            access.inherit_revocations().await?;
            access.publish_policy()?;
        }
        Ok(Arc::new(access))
    }

    pub fn spawn_jobs(self: &Arc<Self>, jobs: &mut JobSet) {
        if self.master.authority.is_some() {
            jobs.spawn(revocation::enforce::Revoker(Arc::clone(self)));
            jobs.spawn(ListKeeper(Arc::clone(self)));
            jobs.spawn(renewal_grace::RenewalGrace::new(Arc::clone(self)));
            jobs.spawn(join::MasterAdder(Arc::clone(self)));
            jobs.spawn(parent_indexer::ParentIndexer(Arc::clone(self)));
            jobs.spawn(links::LinkExpiry(Arc::clone(self)));
        }
    }

    fn now_ms(&self) -> u64 {
        self.master.env.clock.system_ms()
    }

    fn level(&self) -> Result<FeatureLevel, Status> {
        self.master.level().map_err(|error| Status::internal(error.message))
    }

    fn authorities(&self) -> Result<Arc<Authorities>, Status> {
        Ok(self.master.authority.as_ref().ok_or_else(authentication_is_off)?.current())
    }

    pub fn identities(&self) -> Result<Vec<IdentityRow>, Status> {
        state::access::identities(&*self.namespace.kv()).map_err(internal)
    }

    /// The same, each with the path that its directory has now. A removed one keeps its first.
    ///
    /// # Errors
    /// The store's.
    pub fn identities_with_paths(&self) -> Result<Vec<IdentityRow>, Status> {
        let mut identities = self.identities()?;
        let kv = self.namespace.kv();

        // The search for a freed inode would read all names.
        let mut roots = BTreeSet::new();
        for root in identities.iter().map(|identity| InodeNo(identity.root)) {
            if root.get() > InodeNo::ROOT.get() && state::attr(&*kv, root).map_err(internal)?.is_some() {
                roots.insert(root);
            }
        }

        let paths = state::paths(&*kv, &roots).map_err(internal)?;
        for identity in &mut identities {
            if let Some(path) = paths.get(&InodeNo(identity.root)) {
                identity.path = path.clone().into();
            }
        }
        Ok(identities)
    }

    async fn propose(&self, op: system::Op) -> Result<(), Status> {
        match self.master.system(op).await {
            Ok(_) => Ok(()),
            Err(LeaderError::Failed(error)) if error.code == ErrorCode::ErrorConflict => {
                Err(Status::unavailable(error.message))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Commits one atomic change. `decide` edits the access row and adds the identities to write.
    async fn change<T>(
        &self,
        decide: impl FnOnce(&mut AccessRow, &mut Vec<IdentityRow>) -> Result<T, Status>,
    ) -> Result<T, Status> {
        self.change_sharing(|access, identities, _| decide(access, identities)).await
    }

    /// The same, where `decide` may also change links and keys. That needs level 7.
    async fn change_sharing<T>(
        &self,
        decide: impl FnOnce(&mut AccessRow, &mut Vec<IdentityRow>, &mut v1::ChangeSharing) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let _changing = self.changing.lock().await;
        let mut row = state::access::row(&*self.namespace.kv()).map_err(internal)?;
        self.master.adopt_authorities().await.map_err(internal)?;
        // After a restore, this master's authorities may be newer than the row's.
        row.authorities = Some(self.authorities()?.row.clone());
        row.version += 1;

        let mut identities = Vec::new();
        let mut sharing = v1::ChangeSharing::default();
        let result = decide(&mut row, &mut identities, &mut sharing)?;
        if self.level()? >= FeatureLevel::V8 {
            revocation::former_clients::record(&self.namespace, &mut identities);
        }

        let access = v1::ChangeAccess { access: Some(row), identities };
        let op = if sharing == v1::ChangeSharing::default() {
            system::Op::ChangeAccess(access)
        } else {
            system::Op::ChangeSharing(v1::ChangeSharing { access: Some(access), ..sharing }.into())
        };
        self.propose(op).await?;
        self.master.adopt_authorities().await.map_err(internal)?;
        Ok(result)
    }

    /// New certificates for an identity's key.
    fn certify(
        &self,
        identity: &IdentityRow,
        public_key: &[u8],
        self_registering: bool,
    ) -> Result<Certificates, Status> {
        let authorities = self.authorities()?;
        let now_ms = self.now_ms();
        let subject = Subject {
            id: identity.id,
            name: identity.name.clone(),
            role: identity.role(),
            issued_ms: now_ms,
            expires_ms: now_ms + millis(self.master.settings.certificate_lifetime),
            authorities: authorities.row.version,
            // A chunk daemon must get in after the restore of a backup that is older than its identity.
            self_registering: self_registering || identity.role() == Role::Chunkd,
            delegated: false,
            personal: None,
        };

        authorities
            .issue(&subject, public_key, self.master.node.voters())
            .map_err(|error| Status::invalid_argument(error.to_string()))
    }
}

pub(crate) fn authentication_is_off() -> Status {
    Status::failed_precondition(
        "this cluster has no identities: set `authentication` in master.toml (see operations/secure.md)",
    )
}
