//! The operator's commands for tiers: add or update, remove, back up, adopt.

use super::health::{EXPIRY, VERSIONING};
use super::upkeep_state::UpkeepStates;
use super::{TierState, change, marker};
use crate::chunks::manager::ChunkManager;
use crate::encryption::{WrappingKey, random_key};
use crate::leader::LeaderResult;
use crate::state::forms::tiers;
use bytes::Bytes;
use dfs_bucket::{Bucket, Policies};
use dfs_proto::storage::{TIERS_MAX, check_tier_name};
use dfs_proto::v1::tier_command::Action;
use dfs_proto::v1::{BucketLocation, ChangeTierReply, ErrorCode, TierCommand, TierRow, TiersRow};
use dfs_proto::{FsError, FsResult};
use prost::Message;
use std::time::Duration;

/// It is below the time that `dfs` waits for an answer.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(15);

fn invalid(cause: &str) -> FsError {
    FsError::new(ErrorCode::ErrorInvalid, cause)
}

pub async fn run(
    manager: &ChunkManager,
    upkeep: &UpkeepStates,
    command: TierCommand,
) -> LeaderResult<ChangeTierReply> {
    let name = check_tier_name(&command.name).map_err(invalid)?;
    let row = tiers::read(&*manager.kv())?;
    let known = row
        .tiers
        .iter()
        .find(|tier| tier.name == name)
        .ok_or_else(|| FsError::new(ErrorCode::ErrorNotFound, format!("there is no tier {name}")));

    let mut reply = ChangeTierReply {
        last_backup: row.last_backup,
        warnings: Vec::new(),
        has_set_connection: command.connection.is_some(),
    };
    let action = command.action();
    let id = match (action, known) {
        (Action::None, _) => {
            return Err(invalid("this master does not support the command: upgrade dfs-master").into());
        }
        (Action::Add, _) => add(manager, command, &mut reply.warnings).await?,
        (_, Err(unknown)) => return Err(unknown.into()),
        (Action::Remove, Ok(removed)) => {
            change(manager, |row| {
                row.tiers.retain(|tier| tier.id != removed.id);
                Ok(removed.id)
            })
            .await?
        }
        (Action::Adopt | Action::AdoptAlone, Ok(tier)) => {
            upkeep.claimant(tier.id).adopt(manager, action == Action::AdoptAlone).await?;
            tier.id
        }
        (Action::BackUp, Ok(tier)) if tier.awaits_adoption => {
            let text = format!(
                "this cluster was restored: once the original is gone for good, run `dfs tier adopt {name}`"
            );
            return Err(FsError::new(ErrorCode::ErrorConflict, text).into());
        }
        (Action::BackUp, Ok(tier)) => {
            upkeep.request_backup(tier.id);
            tier.id
        }
    };

    // The command may have removed the cause of an error, so everything is tried again at once.
    manager.tiers.with(id, |state| *state = TierState::default());
    if action == Action::Add {
        upkeep.note_outdated(id);
    }
    upkeep.retry_now(id);
    Ok(reply)
}

async fn add(manager: &ChunkManager, command: TierCommand, warnings: &mut Vec<String>) -> LeaderResult<u32> {
    let name = command.name;
    let settings = command.settings.unwrap_or_default();
    let keys = command.keys.unwrap_or_default();
    settings.check().map_err(invalid)?;

    let master = &manager.leader.master;
    let location = settings.location();
    let row = tiers::read(&*manager.kv())?;
    let known = position(&row, &name, &location)?.map(|at| &row.tiers[at]);

    let old_connection = known.and_then(|tier| tier.connection.clone()).unwrap_or_default();
    let stored_connection = old_connection.clone().updated(command.connection.unwrap_or_default());
    let connection = stored_connection.clone().unwrap_or_default();
    connection.check(&location).map_err(invalid)?;

    let is_virtual_host = connection.is_virtual_host();
    let is_new_endpoint = known.is_some_and(|tier| {
        tier.settings().location().endpoint != location.endpoint
            || old_connection.is_virtual_host() != is_virtual_host
    });
    let unusable = |cause: &str| FsError::new(ErrorCode::ErrorIo, format!("cannot use {location}: {cause}"));
    let bucket = Bucket::open(&master.env, &location, &keys, &connection)?;
    let trial = try_bucket(manager, &bucket, is_new_endpoint, is_virtual_host);
    dfs_bucket::within(TRIAL_TIMEOUT, trial).await.map_err(|error| unusable(&error.message))?;

    // The keys of an existing tier must stay replaceable.
    let Policies { keeps_versions, expires_objects, .. } = bucket.policies();
    if expires_objects && known.is_none() {
        return Err(unusable(EXPIRY).into());
    }
    warnings.extend(expires_objects.then(|| EXPIRY.to_owned()));
    warnings.extend(keeps_versions.then(|| VERSIONING.to_owned()));

    change(manager, |row| {
        let at = position(row, &name, &location)?.unwrap_or(row.tiers.len());
        if at == row.tiers.len() {
            row.last_tier += 1;
            row.tiers.push(TierRow {
                id: row.last_tier,
                name,
                owner: master.env.random().max(1),
                ..TierRow::default()
            });
        }

        let tier = &mut row.tiers[at];
        tier.settings = Some(settings);
        tier.connection = stored_connection;
        tier.wrapped_keys = WrappingKey::of_cluster(&master.key).wrap_key(
            tier.id,
            &keys.encode_to_vec(),
            random_key(&master.env),
        );
        Ok(tier.id)
    })
    .await
}

/// The tier that a command updates. None: it adds one.
fn position(row: &TiersRow, name: &str, location: &BucketLocation) -> FsResult<Option<usize>> {
    let at = row.tiers.iter().position(|tier| tier.name == name);
    let refusal = match at.map(|at| row.tiers[at].settings().location().to_string()) {
        Some(url) if url != location.to_string() => {
            format!("tier {name} exists, at {url}: choose another name")
        }
        None if row.tiers.len() >= TIERS_MAX => format!("a cluster has at most {TIERS_MAX} tiers"),
        _ => return Ok(at),
    };
    Err(FsError::new(ErrorCode::ErrorExists, refusal))
}

/// Tries every kind of request that a tier needs. `is_new_endpoint`: it must have the tier's
/// objects.
async fn try_bucket(
    manager: &ChunkManager,
    bucket: &Bucket,
    is_new_endpoint: bool,
    is_virtual_host: bool,
) -> FsResult<()> {
    let marker = marker(manager);
    if is_new_endpoint {
        let found = bucket.get(&marker).await;
        found.map_err(|error| error.during("looking for this tier's objects at the new endpoint"))?;
    }

    let text =
        Bytes::from_static(b"The objects here belong to a dfs cluster. Do not change or expire them.\n");
    bucket.put_verified(&marker, text.clone()).await?;
    bucket.get_range(&marker, 1..2).await?;
    bucket.probe(&marker).await?;

    // With the wrong addressing, a server takes the first part of a name for the bucket or the reverse. Only
    // a listing shows that.
    let misaddressed = || FsError::new(ErrorCode::ErrorIo, "its objects are not listed: check --addressing");
    match bucket.list(&manager.leader.history, &mut "m".to_owned()).await {
        Ok(None) if is_virtual_host => return Err(misaddressed()),
        Err(error) if error.message.contains("NoSuchKey") => return Err(misaddressed()),
        Err(error) => return Err(error.during("listing objects")),
        Ok(_) => {}
    }

    let trial = format!("{marker}-trial");
    bucket.put(&trial, &text).await?;
    bucket.delete(&trial).await.map_err(|error| error.during("deleting an object"))
}
