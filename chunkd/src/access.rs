//! Access control of a chunk daemon: its own keys, and the checks of peers and access tokens.

use crate::traffic::Traffic;
use crate::{Config, StartError};
use dfs_env::Env;
use dfs_proto::access::Authentication;
use dfs_proto::access::scoped_token::{self, Grant, WHOLE};
use dfs_proto::token::{ClusterKey, Rights, TokenError};
use dfs_proto::v1::Locator;
use dfs_proto::v1::{ErrorCode, Role, TokenCutoff, TokenPolicy};
use dfs_proto::{ChunkId, FsError, FsResult};
use dfs_transport::rpc::IdentifiedPeer;
use dfs_transport::tls::WithTls;
use dfs_transport::tls::{Credential, MutualTls};
use parking_lot::{RwLock, RwLockReadGuard};
use tonic::Status;

/// The peer of a stream.
#[derive(Clone, Copy)]
pub enum Caller {
    Anonymous,
    /// An identity, by its id.
    Client(u64),
    Daemon(u64),
    Master,
}

#[derive(Default)]
struct Policy {
    token_keys: Vec<ClusterKey>,
    barred: Vec<u64>,
    cutoffs: Vec<TokenCutoff>,
}

impl Policy {
    /// Whether a token was issued before its identity lost a root or a group.
    fn has_cut_off(&self, grant: &Grant) -> bool {
        let found = self.cutoffs.binary_search_by_key(&grant.identity, |cutoff| cutoff.identity);
        found.is_ok_and(|at| grant.expiry_ms <= self.cutoffs[at].expiry_ms)
    }
}

/// What a daemon knows to decide on access.
pub struct Access {
    pub cluster_id: String,
    /// None: the daemon requires authentication, so the cluster key opens nothing here.
    pub cluster_key: Option<ClusterKey>,
    /// As the leader sent it last. Until then, a daemon without the cluster key can verify no token.
    policy: RwLock<Policy>,
    pub traffic: Traffic,
}

fn read_key(env: &Env, config: &Config) -> Result<ClusterKey, StartError> {
    let failed = |cause: &dyn std::fmt::Display| {
        StartError::Usage(format!("cluster key {}: {cause}", config.cluster_key_file.display()))
    };
    ClusterKey::new(&env.disk.read(&config.cluster_key_file).map_err(|error| failed(&error))?)
        .map_err(|error| failed(&error))
}

impl Access {
    /// Reads the keys that the settings name. Also returns the environment with TLS, if they ask for it.
    pub fn open(mut env: Env, config: &Config) -> Result<(Self, Env), StartError> {
        let authentication = config.authentication();
        let cluster_key =
            (authentication != Authentication::Required).then(|| read_key(&env, config)).transpose()?;
        let mut cluster_id = cluster_key.as_ref().map(ClusterKey::cluster_id);
        if let Some(path) = config.credential.as_ref().filter(|_| authentication != Authentication::Off) {
            let unusable = |cause: &str| StartError::Usage(format!("credential {}: {cause}", path.display()));
            let credential =
                Credential::load(&env, path).map_err(|error| StartError::Usage(error.to_string()))?;
            if credential.subject.role != Role::Chunkd {
                return Err(unusable("it does not have the chunkd role"));
            }
            if *cluster_id.get_or_insert_with(|| credential.issued.cluster_id.clone())
                != credential.issued.cluster_id
            {
                return Err(unusable("it is foreign: the cluster key belongs to another cluster"));
            }

            let tls = MutualTls::new(&env, credential, Some(path.clone()))
                .map_err(|error| unusable(&error.to_string()))?;
            env = tls.with_settings(authentication, config.tls).into_env(env);
        } else if let Some(key) = cluster_key.as_ref().filter(|_| config.tls) {
            env = env
                .with_cluster_tls(key)
                .map_err(|error| StartError::Failed(format!("cannot make a certificate: {error}")))?;
        }

        let cluster_id = cluster_id.ok_or_else(|| StartError::Usage("`credential` is missing".to_owned()))?;
        // The masters may have begun to authenticate before this daemon.
        let token_keys = cluster_key.iter().map(|key| scoped_token::token_key(key, &[])).collect();
        let policy = RwLock::new(Policy { token_keys, ..Policy::default() });
        Ok((Self { cluster_id, cluster_key, policy, traffic: Traffic::default() }, env))
    }

    fn policy(&self) -> RwLockReadGuard<'_, Policy> {
        self.policy.read()
    }

    /// Takes the policy from a frame of the leader, if it has one.
    pub fn update(&self, policy: Option<TokenPolicy>) {
        let Some(TokenPolicy { keys, barred, cutoffs }) = policy else { return };
        let token_keys = keys.iter().filter_map(|key| ClusterKey::new(key).ok()).collect();
        *self.policy.write() = Policy { token_keys, barred, cutoffs };
    }

    /// Authenticates the peer of a new stream.
    pub fn caller(&self, peer: &IdentifiedPeer) -> Result<Caller, Status> {
        let Some(subject) = peer.subject(self.cluster_key.is_none())? else { return Ok(Caller::Anonymous) };
        // Revocations are not known yet. A master has none, and checks a backup while no master leads.
        if subject.role != Role::Master && self.policy().token_keys.is_empty() {
            return Err(Status::unavailable("this chunk daemon has not reached the leader since its start"));
        }
        let caller = match subject.role {
            Role::Master => Caller::Master,
            Role::Chunkd => Caller::Daemon(subject.id),
            _ => Caller::Client(subject.id),
        };
        self.check_active(caller, 0).map_err(|error| Status::permission_denied(error.message))?;
        Ok(caller)
    }

    /// Refuses a request if its sender or the identity in its token is revoked or has expired.
    pub fn check_active(&self, caller: Caller, in_token: u64) -> FsResult<()> {
        let policy = self.policy();
        let is_barred = |id| policy.barred.binary_search(&id).is_ok();
        if is_barred(in_token) || matches!(caller, Caller::Client(id) | Caller::Daemon(id) if is_barred(id)) {
            return Err(FsError::new(ErrorCode::ErrorBadToken, "the credential was revoked or has expired"));
        }
        Ok(())
    }

    /// Verifies that the leader has signed a locator for this chunk.
    pub fn locator(&self, signed: &[u8], chunk: ChunkId) -> Result<Locator, TokenError> {
        let locator = Locator::verify(signed, self.policy().token_keys.iter().chain(&self.cluster_key))
            .ok_or(TokenError::Forged)?;
        if locator.chunk == chunk.get() { Ok(locator) } else { Err(TokenError::WrongChunk) }
    }

    /// What a token allows its sender.
    pub fn grant(
        &self,
        caller: Caller,
        token: &[u8],
        chunk: ChunkId,
        right: Rights,
        now_ms: u64,
    ) -> Result<Grant, TokenError> {
        let whole = Grant { rights: right, chunk, expiry_ms: now_ms, identity: 0, range: WHOLE };
        match (caller, &self.cluster_key) {
            (Caller::Master, _) => Ok(whole),
            // Daemons read for repair and compaction. An append that one forwards carries the client's token.
            (Caller::Daemon(_), _) if right == Rights::READ => Ok(whole),
            _ if token.is_empty() => Err(TokenError::Missing),
            (_, Some(key)) if !scoped_token::is_scoped(token) => {
                key.check(token, chunk, right, now_ms).map(|_| whole)
            }
            _ => {
                let policy = self.policy();
                match Grant::verify(token, &policy.token_keys, chunk, right, now_ms)? {
                    grant if matches!(caller, Caller::Client(id) if id != grant.identity) => {
                        Err(TokenError::Rights)
                    }
                    grant if policy.has_cut_off(&grant) => Err(TokenError::Expired),
                    grant => Ok(grant),
                }
            }
        }
    }
}

impl dfs_telemetry::log_service::Guard for Access {
    fn admit(&self, peer: &IdentifiedPeer) -> Result<Option<&ClusterKey>, Status> {
        self.caller(peer)?;
        match (peer.subject(false)?, &self.cluster_key) {
            (Some(subject), _) if matches!(subject.role, Role::Admin | Role::Master) => Ok(None),
            (None, Some(key)) => Ok(Some(key)),
            _ => Err(Status::permission_denied("the log needs a credential with the admin role")),
        }
    }
}
