//! Operator commands of `dfs-master`: backup, restore, recover and forget-newer.
//!
//! The backup command fetches the state from the leader over the network and authenticates with the cluster
//! key. It does not read the data directory: a running master locks it, and only the leader is sure to have
//! every acknowledged change. So any machine with the key can take a backup. For an encrypted cluster it also
//! needs the wrapping key, to verify the file.

use super::draft::{Draft, failed};
use super::in_bucket::BackupStore;
use super::quorum_recovery;
use super::restore::chunks::Verdict;
use super::restore::original::Original;
use super::restore::{self, Restore, Restored};
use super::source::{Source, write_at};
use super::stream::{PART, part_bytes};
use crate::encryption::WrappingKey;
use crate::storage::identity;
use crate::{Config, StartError};
use dfs_admin::{Answer, Policy, Request};
use dfs_env::Env;
use dfs_proto::limits::BACKUP_PROGRESS_MS;
use dfs_proto::v1::{
    BackupAndKeepRequest, BackupHold, BackupPart, BackupRequest, BucketConnection, BucketKeys,
    BucketLocation, ForgetNewerRequest, NodeRow, ReleaseBackupRequest,
};
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Streaming;

/// How long a failed backup tries to release its hold, which may need an election, and the pause in between.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
const RELEASE_RETRY: Duration = Duration::from_millis(500);

/// Writes a backup of the running cluster's state to a new file, and returns a summary line. The file is
/// either complete, verified and durable, or absent. The cluster keeps the backup's chunks for `keep`, or for
/// the default time.
///
/// # Errors
/// `Usage` when the file exists; `Failed` when no leader gives a whole backup or the file cannot be written.
pub async fn backup(
    env: &Env,
    config: &Config,
    out: &Path,
    keep: Option<Duration>,
) -> Result<String, StartError> {
    let mut hold = None;
    let result = download(env, config, out, keep.map(|keep| keep.as_secs()), &mut hold).await;

    // The leader cannot tell that a backup has failed after it was sent.
    if let (Err(error), Some(BackupHold { id, .. })) = (&result, hold)
        && timeout(RELEASE_TIMEOUT, release_hold(env, config, id)).await.is_err()
    {
        return Err(failed(format!("{error}; its chunks may still be held: run `dfs backup release {id}`")));
    }
    result
}

async fn release_hold(env: &Env, config: &Config, id: u64) {
    while call_leader(env, config, ReleaseBackupRequest { id, ..Default::default() }).await.is_err() {
        tokio::time::sleep(RELEASE_RETRY).await;
    }
}

/// Receives and verifies a backup. Sets `hold` as soon as the leader names it.
async fn download(
    env: &Env,
    config: &Config,
    out: &Path,
    keep_s: Option<u64>,
    hold: &mut Option<BackupHold>,
) -> Result<String, StartError> {
    let shown = out.display();
    if out.try_exists().map_err(|error| failed(format!("{shown}: {error}")))? {
        return Err(StartError::Usage(format!("{shown} exists already: a backup overwrites nothing")));
    }

    let keys = config.encryption.source.load(env).await?;
    let draft = Draft::new(env, out)?;
    let Answer { reply: mut parts, leader: address, signed_ms } = match keep_s {
        Some(keep_s) => {
            call_leader(env, config, BackupAndKeepRequest { keep_s, ..Default::default() }).await?
        }
        None => call_leader(env, config, BackupRequest::default()).await?,
    };
    let mut at = 0;

    // It appears only on a terminal, and disappears when it is dropped.
    let progress = indicatif::ProgressBar::new_spinner();
    while let Some(part) = next_part(&mut parts, &address).await? {
        if !config.key.verify(PART, &part_bytes(signed_ms, at, part.last, &part.data), &part.proof) {
            return Err(failed(format!(
                "{address}: a part of the backup has an invalid signature: check the cluster key"
            )));
        }

        *hold = part.hold;
        draft.add(env, &part.data).await?;
        at += part.data.len() as u64;
        progress.set_message(format!(
            "{} {}",
            if part.last { "verifying" } else { "received" },
            dfs_proto::units::format_bytes(at)
        ));

        if part.last {
            let cluster = config.key.cluster_id();
            let index = draft.finish(env, out, cluster, keys).await?;
            let kept = retention(part.hold, keep_s);
            return Ok(format!("{shown}: {at} bytes, everything up to log entry {index}; {kept}"));
        }
    }

    Err(failed(format!("{address}: the backup ended before its last part")))
}

/// Describes how long the backup's file data is kept.
fn retention(hold: Option<BackupHold>, keep_s: Option<u64>) -> String {
    match hold {
        Some(BackupHold { id, until, .. }) => {
            let until = humantime::format_rfc3339_seconds(until.unwrap_or_default().to_system());
            format!("its file data is kept until {until} (backup {id})")
        }
        None if keep_s.is_some() => "its file data is kept only for keep_deleted_s".to_owned(),
        None => "WARNING: its file data is kept only for keep_deleted_s until `dfs cluster upgrade` has run"
            .to_owned(),
    }
}

async fn next_part(
    parts: &mut Streaming<BackupPart>,
    address: &str,
) -> Result<Option<BackupPart>, StartError> {
    let bound = Duration::from_millis(BACKUP_PROGRESS_MS);
    match timeout(bound, parts.message()).await {
        Ok(Ok(part)) => Ok(part),
        Ok(Err(status)) => Err(failed(format!("{address}: {}", status.message()))),
        Err(_) => Err(failed(format!("{address}: no data received for {bound:?}"))),
    }
}

/// Restores a backup into this master's empty data directory. Returns a summary line.
///
/// # Errors
/// See `Restore::prepare`; `Failed` also when the cluster still serves with a master at this one's address,
/// and when file data was not found. In that last case the directory is restored.
pub async fn restore(
    env: &Env,
    config: &Config,
    file: &Path,
    discard_newer: bool,
) -> Result<String, StartError> {
    restore_with_daemons(env, config, Source::at(file), discard_newer, &BTreeSet::new(), "").await
}

/// As [`restore`]. It also looks for chunks at `daemons`, which may have moved or joined since the backup.
/// The summary begins with `origin`.
pub(super) async fn restore_with_daemons(
    env: &Env,
    config: &Config,
    mut source: Source,
    discard_newer: bool,
    daemons: &BTreeSet<String>,
    origin: &str,
) -> Result<String, StartError> {
    source.keys = config.encryption.source.load(env).await?;
    source.keys.push(WrappingKey::of_cluster(&config.key));
    let restore = restore_of(env, config, source.clone(), discard_newer);
    let done = restore_unless_serving(env, config, restore, daemons).await;
    restore::directory::hand_over(&config.data);
    let (done, mut known, caveat) = done?;

    let listed = known.iter().map(|daemon| daemon.address.clone()).collect();
    let unlisted = daemons.difference(&listed).cloned();
    known.extend(unlisted.map(|address| NodeRow { address, ..NodeRow::default() }));
    let checked =
        restore::chunks::run(env, &config.key, source, known).await.unwrap_or_else(|error| Verdict {
            is_incomplete: true,
            text: format!("its chunks were not checked ({error}): run `dfs fsck`"),
        });

    let summary = format!(
        "{origin}{}: {} files and {} chunks as of log entry {}; this master is a group of one; {caveat}{}",
        config.data.display(),
        done.files,
        done.chunks,
        done.index,
        checked.text
    );
    if checked.is_incomplete {
        return Err(failed(format!("the restore is incomplete, but the master can be started: {summary}")));
    }
    Ok(summary)
}

/// As [`restore`], from a tier's bucket: its newest backup, or the one with this id.
///
/// # Errors
/// As [`restore`]; `Failed` also when the bucket cannot be read or has no such backup.
pub async fn restore_from_bucket(
    env: &Env,
    config: &Config,
    (location, keys, connection): (&BucketLocation, &BucketKeys, &BucketConnection),
    (id, history): (Option<u64>, Option<&str>),
    discard_newer: bool,
) -> Result<String, StartError> {
    let unusable = |error: dfs_proto::FsError| failed(format!("{location}: {}", error.message));
    let bucket = dfs_bucket::Bucket::open(env, location, keys, connection).map_err(unusable)?;
    let store = BackupStore::new(bucket, &config.key);
    let backup = store.newest(id, history, env.clock.system_ms()).await.map_err(unusable)?;
    let description = store.describe(&backup, env.clock.system_ms()).await;
    let unreadable = |error: dfs_proto::FsError| unusable(error.during(&description));
    let (source, file) = Source::for_download(&config.data).map_err(failed)?;

    let parts = store.parts(&backup).await.map_err(unreadable)?;
    let mut offset = 0;
    for number in 0..parts {
        let part = store.part(&backup, number).await.map_err(unreadable)?;
        let length = part.len() as u64;
        write_at(env, &file, part, offset).await.map_err(failed)?;
        offset += length;
    }

    restore_with_daemons(env, config, source, discard_newer, &BTreeSet::new(), &format!("{description}; "))
        .await
}

/// Also returns the chunk daemons that the backup knows, and the caveat about revocations.
async fn restore_unless_serving(
    env: &Env,
    config: &Config,
    restore: Restore,
    daemons: &BTreeSet<String>,
) -> Result<(Restored, Vec<NodeRow>, &'static str), StartError> {
    let mut prepared = restore.prepare(env).await?;
    let summary = prepared.summary.clone();
    let original = Original::new(&summary.header.membership(), summary.cluster);
    original.check(env, config).await?;

    let caveat = prepared.collect_revocations(env, config, daemons).await;
    Ok((restore.finish(env, prepared, config.trust_clock).await?, summary.daemons, caveat))
}

fn restore_of(env: &Env, config: &Config, source: Source, discard_newer: bool) -> Restore {
    Restore {
        dir: config.data.clone(),
        id: config.id,
        address: config.advertised().to_owned(),
        cluster: config.key.cluster_id(),
        source,
        discard_newer,
        now_ms: env.clock.system_ms(),
    }
}

/// Turns this stopped master into a group of one with its own data, after the others are lost. Returns a
/// summary line.
///
/// # Errors
/// `Usage` without the confirmation; see `quorum_recovery.rs`.
pub async fn recover(env: &Env, config: &Config, confirmed: bool) -> Result<String, StartError> {
    if !confirmed {
        let text = "changes that only the other masters have will be lost permanently, and those \
                    masters must never run again with their data: confirm with --others-are-lost";
        return Err(StartError::Usage(text.to_owned()));
    }

    let restore = restore_of(env, config, Source::default(), false);
    let done = quorum_recovery::recover(env, restore, config).await;
    restore::directory::hand_over(&config.data);
    let done = done?;

    Ok(format!(
        "{}: {} files and {} chunks as of log entry {}; this master is a group of one; \
         the previous data is in {}",
        config.data.display(),
        done.files,
        done.chunks,
        done.index,
        identity::BEFORE
    ))
}

/// Tells the cluster to delete the chunks created after the backup that it was restored from. Returns a
/// summary line.
///
/// # Errors
/// `Failed` when no leader does it.
pub async fn forget_newer(env: &Env, config: &Config) -> Result<String, StartError> {
    call_leader(env, config, ForgetNewerRequest::default()).await?;
    Ok("chunks made after the backup are being deleted".to_owned())
}

/// Signs a request with the cluster key, and sends it to the leader. The search begins at this master.
async fn call_leader<R: Request>(
    env: &Env,
    config: &Config,
    request: R,
) -> Result<Answer<R::Reply>, StartError> {
    let masters = crate::access::known_masters::of(env, config).read_only();
    let client = dfs_admin::Client::with_known(env.clone(), masters, Policy::Maintenance)
        .with_key(Some(config.key.clone()));

    client.exchange(request).await.map_err(|error| match error {
        dfs_admin::Error::NoLeader(search) => {
            let causes: Vec<_> = search.failures.iter().map(ToString::to_string).collect();
            failed(format!("no master leads ({})", causes.join("; ")))
        }
        error => failed(error),
    })
}
