//! `dfs set`: sets the storage policy of files and directories: replicas, class, erasure code, tier, chunk
//! size, versions and trash.

use super::{class_options, storage};
use crate::context::Context;
use crate::each::Each;
use crate::error::{About, CliError, print_error};
use crate::file_access::{Last, Remote, join};
use crate::{Result, arguments, format, json};
use dfs_client::tree::Walk;
use dfs_client::v1::{ErasurePolicy, SetAttr, SetTrash, TierPolicy, tree_change};
use dfs_client::{ErrorCode, Inode, InodeNo};
use dfs_env::duration;
use dfs_proto::limits::{CHUNK_SIZE_MAX, CHUNK_SIZE_MIN, REPLICAS_MAX};
use dfs_proto::tree::TRASH_SECONDS_MAX;
use dfs_proto::units::{format_bytes, parse_bytes};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

/// At least one of these options must be given.
const ACTIONS: [&str; 12] = [
    "replicas",
    "min_replicas",
    "chunk_size",
    "versions",
    "trash",
    "audit_opens",
    "erasure",
    "tier",
    "class",
    "cold_class",
    "count_reads",
    "wait",
];

#[derive(clap::Args, Debug)]
#[command(group(clap::ArgGroup::new("action").required(true).multiple(true).args(ACTIONS)))]
#[command(group(clap::ArgGroup::new("form").multiple(true).args(["erasure", "tier", "cold_class"])))]
pub struct Args {
    /// The replication factor, or `default` for the cluster's. It also applies to existing data, in the
    /// background. A chunk that several files share gets the highest of their factors
    #[arg(long, value_name = "N", value_parser = parse_replicas)]
    replicas: Option<u32>,
    /// Replicas that must be durable before a write is acknowledged; with fewer chunk daemons up, a write
    /// waits and then fails. `default`: the masters' setting
    #[arg(long, value_name = "N", value_parser = parse_replicas)]
    min_replicas: Option<u32>,
    #[command(flatten)]
    classes: class_options::Options,
    /// Store data as K data and M parity fragments, from 2+1 to 16+4, on as many chunk daemons; `off`: as
    /// replicas
    #[arg(long, value_name = "K+M")]
    erasure: Option<ErasurePolicy>,
    /// Move data to a tier of `dfs tier ls`; `off`: bring it back
    #[arg(long, value_name = "NAME")]
    tier: Option<String>,
    /// With --cold-class, --erasure or --tier: only once a file has not been modified for so long, such as 7d.
    /// With --cold-class or --count-reads, nor read
    #[arg(
        long,
        value_name = "TIME",
        requires = "form",
        value_parser = arguments::seconds::<0, { arguments::DELAY_MAX_S }>
    )]
    after: Option<u64>,
    /// With --tier: keep the data on the chunk daemons too
    #[arg(long, requires = "tier")]
    keep_local: bool,
    /// Return when all data at and below the paths has the form that it is due for; fails after 10 minutes
    /// without progress, or --timeout
    #[arg(long)]
    wait: bool,
    /// The size of new chunks, such as 64MiB; `default`: the cluster's default
    #[arg(long, value_name = "SIZE", value_parser = parse_chunk_size)]
    chunk_size: Option<u64>,
    /// Keep the last N contents of each file; 0 deletes all versions. Always applies to everything below a
    /// directory
    #[arg(long, value_name = "N", value_parser = arguments::keep_count())]
    versions: Option<u32>,
    /// How long files that are removed below a directory stay in the trash, such as 7d; `off`; `default`: as
    /// its parent directory, or for / as the masters' `trash_s`
    #[arg(long, value_name = "TIME", value_parser = parse_trash)]
    trash: Option<SetTrash>,
    /// Whether the audit log also records the opens of files below a directory; only for root
    #[arg(
        long,
        value_name = "on|off",
        hide_possible_values = true,
        value_parser = clap::builder::BoolishValueParser::new()
    )]
    audit_opens: Option<bool>,
    /// Apply to directories and everything below them
    #[arg(short, long)]
    recursive: bool,
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<OsString>,
}

fn parse_replicas(text: &str) -> Result<u32, String> {
    match text.parse() {
        _ if text == "default" => Ok(0),
        Ok(number) if (1..=REPLICAS_MAX).contains(&number) => Ok(number),
        _ => Err(format!("expected a number from 1 to {REPLICAS_MAX}, or 'default'")),
    }
}

fn parse_chunk_size(text: &str) -> Result<u64, String> {
    match parse_bytes(text) {
        _ if text == "default" => Ok(0),
        Ok(size) if (CHUNK_SIZE_MIN..=CHUNK_SIZE_MAX).contains(&size) => Ok(size),
        Ok(_) => Err(format!(
            "expected a size from {} to {}, or 'default'",
            format_bytes(CHUNK_SIZE_MIN),
            format_bytes(CHUNK_SIZE_MAX)
        )),
        Err(error) => Err(error.to_string()),
    }
}

fn parse_trash(text: &str) -> Result<SetTrash, &'static str> {
    match (text.trim(), duration::parse(text).map(|time| time.as_secs())) {
        ("default", _) => Ok(SetTrash { seconds: None }),
        ("off" | "0" | "0s", _) => Ok(SetTrash { seconds: Some(0) }),
        (_, Ok(seconds @ 1..=TRASH_SECONDS_MAX)) => Ok(SetTrash { seconds: Some(seconds) }),
        _ => Err("expected a duration from 1s to 10y, such as 24h or 7d, or 'off' or 'default'"),
    }
}

pub async fn run(context: &Context, args: Args) -> Result {
    args.classes.check(args.after)?;

    context
        .with_remote(async |remote| {
            let mut each = Each::new();
            let mut count = 0_u64;
            let policy = policy(remote, &args).await?;
            let after_s = args.after.map_or(0, |seconds| seconds as u32);
            let mut awaited = Vec::new();
            for path in &args.paths {
                let path = path.as_bytes();
                let Some((_, attr)) = each.record(remote.existing(path, Last::Follow).await)? else {
                    continue;
                };
                let Some(top) = each.record(remote.inode(&attr, path).await)? else { continue };
                let mut remaining = Remaining { batch: vec![(top, path.to_vec())], walk: Walk::default() };
                while let Some((inode, path)) = remaining.next(&mut each).await? {
                    if inode.is_file() || inode.is_dir() {
                        let classes = args.classes.applied_to(inode.attr(), after_s);
                        let change = SetAttr { ino: inode.attr().ino, classes, ..policy };
                        let is_named = change.ino == attr.ino;
                        match change_inode(remote, change, &path, &args, is_named).await {
                            Ok(()) => count += 1,
                            Err(ChangeError::ThisInode(error)) => {
                                each.record::<()>(Err(error))?;
                            }
                            Err(ChangeError::EveryInode(error)) => return Err(error),
                        }
                    }

                    if (args.recursive || args.versions.is_some()) && inode.is_dir() {
                        remaining.walk.descend(inode, path);
                    }
                }

                if args.wait {
                    let files = each.record(storage::files(remote, attr, path).await)?.unwrap_or_default();
                    awaited.extend(files.iter().map(|(attr, _)| InodeNo(attr.ino)));
                }
            }

            if args.wait && count > 0 {
                storage::wait(context, remote, awaited).await?;
            }
            if context.output.json {
                context.output.value(&json::Changed { changed: count })?;
            }
            if count > 0 {
                warn_of_too_few_daemons(context, &args).await;
            }
            each.finish()
        })
        .await
}

/// The attributes that the command sets on each inode.
async fn policy(remote: &Remote, args: &Args) -> Result<SetAttr> {
    let Args { replicas, min_replicas, chunk_size, keep_local, .. } = *args;
    let after_s = args.after.map_or(0, |seconds| seconds as u32);
    let tier = match args.tier.as_deref() {
        None => None,
        Some("off" | "none" | "default") => Some(TierPolicy::default()),
        Some(name) => {
            let tiers = storage::report(remote, InodeNo::ROOT).await.about("reading the tiers")?.tiers;
            let unknown = || {
                CliError::Failed(format!(
                    "there is no tier {}: see `dfs tier add`",
                    format::name(name.as_bytes())
                ))
            };

            Some(TierPolicy {
                tier: tiers.iter().find(|tier| tier.name == name).ok_or_else(unknown)?.id,
                after_s,
                keep_local,
                warm_until_s: 0,
            })
        }
    };

    let erasure = args.erasure.map(|code| ErasurePolicy { after_s, ..code });
    Ok(SetAttr { replicas, min_replicas, chunk_size, erasure, tier, ..SetAttr::default() })
}

/// Only an admin can see the number of chunk daemons.
async fn warn_of_too_few_daemons(context: &Context, args: &Args) {
    if args.replicas.max(args.min_replicas) <= Some(1) {
        return;
    }
    let Ok(status) = context.status().await else { return };

    let usable = status.nodes.iter().filter(|node| node.state != "dead" && !node.draining).count();
    let (wanted, effect) = match (args.min_replicas, args.replicas) {
        (Some(wanted), _) if wanted as usize > usable => (wanted, "writes can fail"),
        (_, Some(wanted)) if wanted as usize > usable => {
            (wanted, "the data stays under-replicated, and writes can fail,")
        }
        _ => return,
    };

    print_error(&format!(
        "warning: {wanted} replicas need {wanted} chunk daemons, and only {usable} are usable: \
         {effect} until more join"
    ));
}

/// Why an inode was not changed.
enum ChangeError {
    /// The command continues with the next inode.
    ThisInode(CliError),
    /// The command ends, because each inode would fail in the same way.
    EveryInode(CliError),
}

/// `is_named`: the command line names this inode.
async fn change_inode(
    remote: &Remote,
    change: SetAttr,
    path: &[u8],
    args: &Args,
    is_named: bool,
) -> Result<(), ChangeError> {
    let trash = args.trash.filter(|_| is_named).map(tree_change::Op::SetTrash);
    let audit = args.audit_opens.filter(|_| is_named).map(tree_change::Op::SetAuditOpens);
    for change_of_tree in
        trash.into_iter().chain(audit).chain(args.versions.map(tree_change::Op::SetVersions))
    {
        let changed = remote.client.change_tree(&remote.cred, InodeNo(change.ino), change_of_tree).await;
        changed.about(format::name(path)).map_err(ChangeError::ThisInode)?;
    }

    let has_attributes_to_set = change.sets_policy() && (is_named || args.recursive);
    if !has_attributes_to_set {
        return Ok(());
    }

    match remote.client.setattr(&remote.cred, change).await {
        Err(error)
            if change.sets_form()
                && matches!(error.code, ErrorCode::ErrorInvalid | ErrorCode::ErrorNotSupported) =>
        {
            Err(ChangeError::EveryInode(CliError::Failed(error.message)))
        }
        result => result.map(drop).about(format::name(path)).map_err(ChangeError::ThisInode),
    }
}

/// The inodes that are left to change, with their paths.
struct Remaining {
    batch: Vec<(Inode, Vec<u8>)>,
    walk: Walk<Vec<u8>>,
}

impl Remaining {
    async fn next(&mut self, each: &mut Each) -> Result<Option<(Inode, Vec<u8>)>> {
        while self.batch.is_empty()
            && let Some(page) = self.walk.next_page().await
        {
            for entry in each.record(page.entries.about(format::name(&page.note)))?.unwrap_or_default() {
                self.batch
                    .extend(page.dir.listed(&entry).map(|inode| (inode, join(&page.note, &entry.name))));
            }
        }
        Ok(self.batch.pop())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_numbers_sizes_or_the_default() {
        assert_eq!((parse_replicas("2"), parse_replicas("default")), (Ok(2), Ok(0)));
        assert!(
            parse_replicas("0").is_err() && parse_replicas("10").is_err() && parse_replicas("two").is_err()
        );
        assert_eq!((parse_chunk_size("1MiB"), parse_chunk_size("default")), (Ok(1 << 20), Ok(0)));
        assert!(["0", "7", "5GiB", "large"].iter().all(|text| parse_chunk_size(text).is_err()));
    }
}
