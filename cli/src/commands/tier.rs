//! `dfs tier`: manages the buckets that cold data and metadata backups go to.

use crate::admin::KeyFile;
use crate::context::Context;
use crate::error::{CliError, print_error};
use crate::output::table;
use crate::{Result, arguments, cluster_status, format, json};
use dfs_env::bucket::BucketOptions;
use dfs_proto::address;
use dfs_proto::monitor::status::tier_error;
use dfs_proto::storage::check_tier_name;
use dfs_proto::units::parse_bytes;
use dfs_proto::v1::keys_request;
use dfs_proto::v1::tier_command::Action;
use dfs_proto::v1::{
    BucketConnection, ChangeTierRequest, KeysRequest, StatusRequest, StorageStatus, TierCommand,
    TierSettings, TierStatus,
};
use std::net::IpAddr;
use std::time::Duration;

/// How long a backup may take, unless `--timeout` is given.
const BACKUP_WAIT_S: u64 = 3600;
const DEFAULTS: TierSettings = TierSettings {
    location: None,
    bytes_per_second: 0,
    cache_bytes: 256 << 20,
    backup_every_s: 3600,
    backups_kept: 24,
};

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// Add an S3 bucket as a tier; for an existing tier, replace its keys and the given settings
    Add {
        #[command(flatten)]
        tier: Named,
        #[command(flatten)]
        options: Box<Options>,
    },
    /// List the tiers with their data, state and newest backup
    Ls,
    /// Remove a tier that has no data; its backups, and the objects that they need there, stay in the bucket
    Rm(Named),
    /// Back up the metadata to a tier now
    Backup(Named),
    /// After a restore: back up to the tier, and delete from it once the original has been silent for 7 days;
    /// refused while the original runs
    Adopt {
        #[command(flatten)]
        tier: Named,
        /// The original and all drills and clones are gone for good: delete what only they need now
        #[arg(long)]
        others_are_gone: bool,
    },
}

#[derive(clap::Args, Debug)]
pub struct Named {
    /// The tier's name
    #[arg(value_parser = check_tier_name)]
    name: String,
    #[command(flatten)]
    key: KeyFile,
}

#[derive(clap::Args, Debug)]
pub struct Options {
    /// An existing bucket, as s3://BUCKET or s3://BUCKET/PREFIX
    url: String,
    #[command(flatten)]
    bucket: BucketOptions,
    /// The most bytes a second that the cluster converts from and to this tier; 0, the default: only the
    /// masters' limit
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    bandwidth: Option<u64>,
    /// The memory in which each chunk daemon caches this tier's data (default: 256MiB)
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    cache: Option<u64>,
    /// How often the metadata is backed up to the bucket; 0: only on request (default: 1h)
    #[arg(long, value_name = "TIME", value_parser = arguments::seconds::<0, { arguments::DELAY_MAX_S }>)]
    backup_every: Option<u64>,
    /// How many backups stay in the bucket; the objects of deleted files stay while one needs them
    /// (default: 24)
    #[arg(long, value_name = "N")]
    backups_kept: Option<u32>,
    /// Confirm that file data goes to a bucket outside the private network although the cluster is not
    /// encrypted
    #[arg(long)]
    force: bool,
}

pub async fn run(context: &Context, command: Command) -> Result {
    let (action, Named { name, key }, options, outcome) = match command {
        Command::Ls => {
            let overview = context.overview(Default::default()).await?;
            let status = overview.status.and_then(|status| status.storage).unwrap_or_default();
            return if context.output.json {
                context.output.value(&json::tiers(&status))
            } else {
                context.output.text(&listing(&status))?;
                overview
                    .claim_warnings
                    .iter()
                    .try_for_each(|line| context.output.text(&format!("warning: {line}\n")))
            };
        }
        Command::Add { tier, options } => (
            Action::Add,
            tier,
            Some(options),
            "is ready for `dfs set --tier`; a restore from it needs the cluster key",
        ),
        Command::Rm(tier) => (Action::Remove, tier, None, "was removed; its backups stay in the bucket"),
        Command::Backup(tier) => (Action::BackUp, tier, None, "has a new backup"),
        Command::Adopt { tier, others_are_gone } => {
            let action = if others_are_gone { Action::AdoptAlone } else { Action::Adopt };
            (action, tier, None, "belongs to this cluster")
        }
    };

    let mut command = TierCommand { action: action.into(), name: name.clone(), ..TierCommand::default() };
    if let Some(Options { url, mut bucket, bandwidth, cache, backup_every, backups_kept, force }) =
        options.map(|options| *options)
    {
        let tiers = context.status().await?.storage.unwrap_or_default().tiers;
        let old = tiers
            .into_iter()
            .find(|tier| tier.name == name)
            .and_then(|tier| tier.settings)
            .unwrap_or(DEFAULTS);
        let old_endpoint = old.location.as_ref().map(|known| known.endpoint.clone());
        old.location.into_iter().for_each(|known| bucket.default_to(known));

        let (location, keys) = bucket.resolve(&context.env, &url).map_err(CliError::Usage)?;
        let connection = bucket.connection(&context.env, &location).map_err(CliError::Usage)?;
        let is_new_site =
            old_endpoint.as_ref() != Some(&location.endpoint) && !is_on_site(&location.endpoint);
        let settings = TierSettings {
            location: Some(location),
            bytes_per_second: bandwidth.unwrap_or(old.bytes_per_second),
            cache_bytes: cache.unwrap_or(old.cache_bytes),
            backup_every_s: backup_every.unwrap_or(old.backup_every_s),
            backups_kept: backups_kept.unwrap_or(old.backups_kept),
        };
        settings.check().map_err(|cause| CliError::Usage(cause.to_owned()))?;
        if is_new_site && !force {
            require_encryption(context, &key, &name).await?;
        }

        command.settings = Some(settings);
        command.keys = Some(keys);
        command.connection = (connection != BucketConnection::default()).then_some(connection);
    }

    let request = ChangeTierRequest { command: Some(command), ..Default::default() };
    let reply = context.signing_admin(&key)?.call(request).await?;
    for warning in &reply.warnings {
        print_error(&format!("warning: {warning}"));
    }

    let backup = match action {
        Action::BackUp => Some(await_backup(context, &name, reply.last_backup).await?),
        _ => None,
    };

    let line = format!("tier {name} {outcome}");
    context.output.summary(&json::TierChange { name, backup }, &line)
}

/// Whether an endpoint is a loopback or private address. A name may lead anywhere, and none leads to Amazon.
fn is_on_site(endpoint: &str) -> bool {
    let authority = endpoint.split('/').nth(2).unwrap_or_default();
    match address::ip(authority) {
        Some(IpAddr::V4(ip)) => ip.is_loopback() || ip.is_private(),
        Some(IpAddr::V6(ip)) => ip.is_loopback() || ip.is_unique_local(),
        None => false,
    }
}

/// An encrypted cluster uploads no plaintext, not even of its older files.
async fn require_encryption(context: &Context, key: &KeyFile, name: &str) -> Result {
    let request = KeysRequest { action: keys_request::Action::List.into(), ..Default::default() };
    let keys = context.scanning_admin(key)?.call(request).await?;
    if keys.current != 0 {
        return Ok(());
    }

    Err(CliError::Failed(format!(
        "tier {name}: the cluster is not encrypted, so the bucket's provider could read the files in it: run \
         `dfs keys enable` first, or confirm with --force"
    )))
}

/// Returns the id of a backup that began after `earlier`.
async fn await_backup(context: &Context, name: &str, earlier: u64) -> Result<u64> {
    let wait = context.choices.timeout_s.unwrap_or(BACKUP_WAIT_S);
    let mut newer = None;
    let mut term = None;
    let failed = |cause: &str| CliError::Failed(format!("tier {name}: {cause}"));
    context
        .wait_for_status(StatusRequest::default(), Duration::from_secs(wait), |status| {
            let tier = status
                .storage
                .iter()
                .flat_map(|storage| &storage.tiers)
                .find(|tier| tier.name == name)
                .ok_or_else(|| failed("it was removed"))?;
            newer = tier.backups.last().map(|backup| backup.id).filter(|id| *id > earlier);

            let has_new_leader = *term.get_or_insert(status.term) != status.term;

            if newer.is_some() {
                Ok(true)
            } else if let Some(cause) = tier_error(tier) {
                Err(failed(cause))
            } else if tier.awaits_adoption {
                Err(failed("a copy of this cluster uses it: see `dfs tier adopt`"))
            } else if has_new_leader {
                Err(failed("the leader has changed: repeat the command"))
            } else {
                Ok(false)
            }
        })
        .await?;

    newer.ok_or_else(|| failed(&format!("the backup is not complete after {}", format::duration(wait))))
}

fn listing(status: &StorageStatus) -> String {
    let row = |tier: &TierStatus| {
        let last_backup = tier.backups.last().map(cluster_status::backup_time);
        let tier = json::Tier::new(status, tier);
        vec![
            tier.name,
            tier.url,
            tier.endpoint,
            format::size(tier.logical_bytes),
            format::size(tier.stored_bytes),
            last_backup.map_or_else(|| "-".to_owned(), format::local_time),
            tier.error.map_or_else(|| tier.state.to_owned(), |error| format!("{}: {error}", tier.state)),
        ]
    };

    let rows: Vec<_> = status.tiers.iter().map(row).collect();
    table(&["TIER", "BUCKET", "ENDPOINT", ">LOGICAL", ">STORED", "LAST BACKUP", "STATE"], &rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_and_private_addresses_are_on_site() {
        for endpoint in
            ["http://127.0.0.1:9000", "http://localhost", "https://10.1.2.3/s3", "http://[fd00::1]:80"]
        {
            assert!(is_on_site(endpoint), "{endpoint}");
        }
        for endpoint in ["", "https://s3.example.net", "http://192.0.2.1", "https://10.0.0.1.example.net"] {
            assert!(!is_on_site(endpoint), "{endpoint}");
        }
    }
}
