//! The leader's part in key management: it builds each new keyring, and first makes sure that every master
//! can unwrap it.
//!
//! A master that lacks the wrapping key does not start. If it is elected without it, it exits so that another
//! can lead.

use super::context::MasterContext;
use super::job::{PeriodicJob, Progress};
use super::state::LeaderState;
use super::{LeaderError, LeaderResult};
use crate::encryption::{Fingerprint, KeyError, KeyStore, WrappingKey, random_key};
use crate::raft::Node;
use crate::state::keyring;
use dfs_proto::FsError;
use dfs_proto::limits::PROOF_MS;
use dfs_proto::v1::admin_client::AdminClient;
use dfs_proto::v1::{self, CheckWrappingKeyRequest, ErrorCode, KeyringRow, Timestamp, WrappedKey, system};
use dfs_transport::rpc::{self, Tuning};
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

/// The purpose in the signature of `CheckWrappingKey`.
const CHECK: &str = "check wrapping key";
/// How long a master may take to answer it, which includes running its key command.
const CHECK_TIMEOUT: Duration = Duration::from_secs(7);

impl From<KeyError> for Status {
    fn from(error: KeyError) -> Self {
        Self::failed_precondition(error.0)
    }
}

impl From<KeyError> for crate::StartError {
    fn from(error: KeyError) -> Self {
        Self::Usage(error.0)
    }
}

impl From<KeyError> for FsError {
    fn from(error: KeyError) -> Self {
        Self::new(ErrorCode::ErrorIo, error.0)
    }
}

/// Checks that a starting master has the cluster's wrapping key.
///
/// After a power failure an acknowledged rotation may lie beyond the recorded commit index, while the
/// operator has already discarded the old key. So the key of a keyring in that part of the log suffices.
/// [`begin_term`] checks again.
pub async fn check_at_start(keys: &KeyStore, node: &Node) -> Result<(), KeyError> {
    // A master that catches up passes through keyrings whose keys are retired.
    if keys.unlock(&*node.kv()).is_ok() || node.is_joining() {
        return Ok(());
    }

    let sets_known_key = |command: &v1::Command| match &command.body {
        Some(v1::command::Body::System(v1::System { op: Some(system::Op::SetKeyring(op)) })) => {
            op.keyring.as_ref().is_some_and(|row| keys.wrapping_key_of(row).is_ok())
        }
        _ => false,
    };

    match node.has_unapplied(sets_known_key).await {
        Ok(true) => Ok(()),
        // A sole voter may have applied the rotation meanwhile.
        Ok(false) => keys.unlock(&*node.kv()),
        Err(error) => Err(KeyError(format!("cannot search the Raft log for a key rotation: {error}"))),
    }
}

/// Unwraps the data keys before the leader serves.
pub async fn begin_term(master: &MasterContext) -> LeaderResult {
    let keys = &master.keys;
    let kv = master.node.kv();
    if keys.unlock(&*kv).is_err()
        && let Err(error) = keys.reload(&master.env).await.and_then(|_| keys.unlock(&*kv))
    {
        keys.fail(error.clone());
        return Err(FsError::from(error).into());
    }
    Ok(())
}

/// Creates the first data key of a cluster with `encrypt = true`, before the leader serves.
pub async fn encrypt_at_start(master: &MasterContext, cluster: &v1::ClusterRow) -> LeaderResult {
    // The other masters of a new cluster may not have started yet.
    let is_new = cluster.next_chunk <= 1;
    match encrypt_if_set(master, !is_new).await {
        // An existing cluster must serve while its masters get the key one by one.
        Err(LeaderError::Failed(_)) if !is_new => Ok(()),
        result => result,
    }
}

/// The job that enables encryption as soon as every master has the wrapping key.
pub struct EncryptionSetting(pub Arc<LeaderState>);

impl PeriodicJob for EncryptionSetting {
    const NAME: &'static str = "encryption-setting";
    const ACTIVITY: &'static str = "enabling encryption for encrypt = true";
    const TICK: Duration = Duration::from_secs(5);

    fn progress(&self) -> Progress {
        Progress::default()
    }

    async fn pass(&mut self) -> LeaderResult {
        // No master may be added between the check of the masters and the change.
        let _changing = self.0.upgrades.changing.lock().await;
        encrypt_if_set(&self.0.master, true).await
    }
}

/// The chunk scanner then seals and rewrites the plain chunks.
async fn encrypt_if_set(master: &MasterContext, checks_masters: bool) -> LeaderResult {
    if !master.keys.config.encrypt || master.cluster()?.data_key != 0 {
        return Ok(());
    }

    let key = newest_wrapping_key(master).await.map_err(FsError::from)?;
    if checks_masters {
        check_masters(master, key.fingerprint()).await.map_err(FsError::from)?;
    }

    let op = successor(master, KeyringRow::default(), &key, Some(1)).map_err(FsError::from)?;
    master.system(op).await?;
    tracing::info!(wrapping_key = %key.fingerprint(), "encryption is enabled: keep a copy of the wrapping key");
    Ok(())
}

/// The place of a keyring in the cluster's history. The data key comes first, because a restore sets the
/// version back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Generation {
    pub data_key: u32,
    pub version: u64,
    /// The fingerprint.
    pub wrapping_key: u64,
}

impl Generation {
    pub fn of(row: &KeyringRow) -> Self {
        Self { data_key: keyring::current(row), version: row.version, wrapping_key: row.wrapping_key }
    }
}

/// Repeats the changes of keys that a restore has undone, up to `newest`. Returns whether there were any.
///
/// The data keys of the lost history are gone, so a new one takes their place. The restored keys then retire.
pub async fn catch_up(leader: &LeaderState, newest: Generation) -> LeaderResult<bool> {
    let master = &leader.master;
    let read = || keyring::read(&*leader.kv()).map(Option::unwrap_or_default);
    if Generation::of(&read()?) >= newest {
        return Ok(false);
    }

    // No master may be added between the check of the masters and the change.
    let _changing = leader.upgrades.changing.lock().await;
    let mut row = read()?;
    if Generation::of(&row) >= newest {
        return Ok(false);
    }

    let wrapping = wrapping_key_after_restore(master, &row, newest).await.map_err(FsError::from)?;
    if wrapping.fingerprint().0 != row.wrapping_key {
        check_masters(master, wrapping.fingerprint()).await.map_err(FsError::from)?;
    }

    // A command raises the version by one. If it stayed behind, the next rotation would count as the older.
    while Generation::of(&row) < newest {
        let added = if keyring::current(&row) < newest.data_key { Some(newest.data_key + 1) } else { None };
        let op = successor(master, row, &wrapping, added).map_err(FsError::from)?;
        master.system(op).await?;
        row = read()?;
    }

    tracing::warn!(wrapping_key = %wrapping.fingerprint(), "replaced the keys that a restore had brought back");
    Ok(true)
}

/// The wrapping key of `newest`, from any line. If that is lost, a new first line takes its place.
async fn wrapping_key_after_restore(
    master: &MasterContext,
    restored: &KeyringRow,
    newest: Generation,
) -> Result<WrappingKey, KeyError> {
    let wanted = Fingerprint(newest.wrapping_key);
    let loaded = master.keys.reload(&master.env).await?;
    let named = loaded.iter().find(|key| key.fingerprint() == wanted);
    let substitute = loaded.first().filter(|key| key.fingerprint().0 != restored.wrapping_key);

    named.or(substitute).cloned().ok_or_else(|| {
        let source = &master.keys.config.source;
        KeyError(format!(
            "the restore has brought back earlier keys, and the newest wrapping key {wanted} is not in \
             {source}: add it on every master, or add a new key as the first line"
        ))
    })
}

/// The first wrapping key that this master's settings give now.
pub async fn newest_wrapping_key(master: &MasterContext) -> Result<WrappingKey, KeyError> {
    master.keys.reload(&master.env).await?.into_iter().next().ok_or_else(|| {
        let text = "there is no wrapping key: set wrapping_key_file or wrapping_key_command on every \
         master, and restart them";
        KeyError(text.to_owned())
    })
}

/// The command that wraps the keys of a keyring with `wrapping`. `added`: the id of a new current key.
pub fn successor(
    master: &MasterContext,
    mut row: KeyringRow,
    wrapping: &WrappingKey,
    added: Option<u32>,
) -> Result<system::Op, KeyError> {
    let env = &master.env;
    let kv = master.node.kv();
    for key in &mut row.keys {
        key.wrapped = wrapping.wrap_key(key.id, &master.keys.data_key(&*kv, key.id)?.secret, random_key(env));
    }
    if let Some(id) = added {
        let created = Some(Timestamp::from_system(env.clock.system()));
        row.keys.push(WrappedKey {
            id,
            wrapped: wrapping.wrap_key(id, &random_key(env), random_key(env)),
            created,
        });
    }

    row.version += 1;
    row.wrapping_key = wrapping.fingerprint().0;
    Ok(system::Op::SetKeyring(v1::SetKeyring { keyring: Some(row) }))
}

/// Checks that all other masters, learners included, have a wrapping key.
pub async fn check_masters(master: &MasterContext, key: Fingerprint) -> Result<(), KeyError> {
    let status = master.node.status();
    let others = status.members.iter().filter(|member| member.id != status.id);
    let checks = others.map(|member| check_master(master, &member.address, key));
    futures::future::join_all(checks).await.into_iter().collect()
}

/// Refuses to add a master that lacks the wrapping key of an encrypted cluster.
pub async fn check_new_master(master: &MasterContext, address: &str) -> Result<(), KeyError> {
    let Some(key) = master.keys.wrapping_key(&*master.node.kv())? else { return Ok(()) };
    check_master(master, address, key.fingerprint()).await
}

async fn check_master(master: &MasterContext, address: &str, key: Fingerprint) -> Result<(), KeyError> {
    let now_ms = master.env.clock.system_ms();
    let proof = master.key.proof(CHECK, key.0, now_ms, 0).to_vec().into();
    let call = async {
        let channel = rpc::connect_master(&master.env, address, Tuning::default())
            .await
            .map_err(|error| error.to_string())?;
        let request = CheckWrappingKeyRequest { fingerprint: key.0, now_ms, proof };
        AdminClient::new(channel)
            .check_wrapping_key(request)
            .await
            .map(drop)
            .map_err(|status| status.message().to_owned())
    };

    let checked = tokio::time::timeout(CHECK_TIMEOUT, call).await;
    let checked = checked.unwrap_or_else(|_| Err(format!("no answer within {CHECK_TIMEOUT:?}")));
    checked.map_err(|cause| {
        KeyError(format!("the master at {address} must be running and have wrapping key {key}: {cause}"))
    })
}

/// This master's answer to `CheckWrappingKey`.
pub async fn answer_check(
    master: &MasterContext,
    request: CheckWrappingKeyRequest,
) -> Result<v1::CheckWrappingKeyReply, Status> {
    let CheckWrappingKeyRequest { fingerprint, now_ms, proof } = request;
    if !master.key.verify_proof(CHECK, fingerprint, now_ms, 0, &proof)
        || master.env.clock.system_ms().abs_diff(now_ms) > PROOF_MS
    {
        return Err(Status::unauthenticated(
            "the request signature is invalid: check the cluster key and the clocks",
        ));
    }
    if master.keys.reload(&master.env).await?.iter().any(|key| key.fingerprint().0 == fingerprint) {
        return Ok(v1::CheckWrappingKeyReply {});
    }
    Err(Status::failed_precondition(format!("it is not in {}", master.keys.config.source)))
}
