//! `dfs du`: shows the recursive usage counters of directories.

use super::storage;
use crate::context::Context;
use crate::each::Each;
use crate::error::{About, CliError};
use crate::file_access::{Last, Remote};
use crate::output::table;
use crate::{Result, arguments, format, json};
use dfs_client::tree::Walk;
use dfs_client::v1::tree_query::Topic;
use dfs_client::v1::{Attr, Kind, TreeUsage, Usage};
use dfs_client::{ErrorCode, InodeNo};
use dfs_proto::quota::Account;
use dfs_proto::storage::StorageClass;
use futures::StreamExt;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;

#[derive(clap::Args, Debug)]
pub struct Args {
    #[command(flatten)]
    sizes: arguments::Sizes,
    /// Show what each user or group owns below the directories, or what each storage class holds of them
    #[arg(long, value_name = "KIND")]
    by: Option<By>,
    /// Default: the current directory. With several paths, --json prints a list
    #[arg(value_name = "PATH")]
    paths: Vec<OsString>,
}

#[derive(clap::ValueEnum, Clone, Copy, Debug)]
enum By {
    User,
    Group,
    Class,
}

pub async fn run(context: &Context, remote: &Remote, args: Args) -> Result {
    let mut each = Each::new();
    let mut rows = Vec::new();
    let mut values = Vec::new();
    for path in &remote.paths_or_working_dir(&args.paths).await? {
        let measured = match args.by {
            Some(By::User) => measure_owners(remote, path, Account::User).await,
            Some(By::Group) => measure_owners(remote, path, Account::Group).await,
            Some(By::Class) => measure_classes(remote, path).await,
            None => measure(remote, path).await.map(|tree| vec![json::Usage::new(path, &tree)]),
        };

        for usage in each.record(measured)?.into_iter().flatten() {
            let mut row = vec![args.sizes.format(usage.bytes), args.sizes.format(usage.stored_bytes)];
            row.extend([usage.files.to_string(), usage.directories.to_string()]);
            row.extend(usage.user.iter().chain(&usage.group).chain(&usage.class).cloned());
            row.push(format::name(path));
            rows.push(row);
            values.push(usage);
        }
    }

    let mut headings = vec![">SIZE", ">STORED", ">FILES", ">DIRECTORIES"];
    headings.extend(args.by.map(|by| match by {
        By::User => "USER",
        By::Group => "GROUP",
        By::Class => "CLASS",
    }));
    headings.push("PATH");

    let outcome = each.finish();
    match &values[..] {
        [] if outcome.is_err() => {}
        _ if !context.output.json => context.output.text(&table(&headings, &rows))?,
        [one] if args.paths.len() <= 1 && args.by.is_none() => {
            context.output.value(&json::Usages::One(one))?;
        }
        all => context.output.value(&json::Usages::Several(all))?,
    }
    outcome
}

/// The largest first.
async fn measure_owners(
    remote: &Remote,
    path: &[u8],
    account: fn(u32) -> Account,
) -> Result<Vec<json::Usage>> {
    let accounts = account(0)..=account(u32::MAX);
    let (place, attr) = remote.existing(path, Last::Follow).await?;
    let entries = remote.client.usage_by_account(&remote.cred, InodeNo(attr.ino), accounts).await;
    let mut usages: Vec<_> =
        entries.about(place.shown())?.iter().map(|entry| json::Usage::of_account(path, entry)).collect();
    usages.sort_by_key(|usage| std::cmp::Reverse(usage.bytes));
    Ok(usages)
}

/// Classes have no counters, so this asks for each file. A file counts in every class that has some of its data.
async fn measure_classes(remote: &Remote, path: &[u8]) -> Result<Vec<json::Usage>> {
    let (place, attr) = remote.existing(path, Last::Follow).await?;
    if !InodeNo(attr.ino).is_live() {
        return Err(CliError::failed(place.shown(), "--by class does not cover snapshots"));
    }

    let files = storage::files(remote, attr, path).await?;
    let inos: BTreeSet<_> = files.iter().map(|(attr, _)| InodeNo(attr.ino)).collect();
    let queries = inos.into_iter().map(|ino| storage::report(remote, ino));
    let mut reports = futures::stream::iter(queries).buffer_unordered(storage::AT_ONCE);

    let mut classes = BTreeMap::<_, Usage>::new();
    while let Some(report) = reports.next().await {
        let forms = match report {
            Err(error) if matches!(error.code, ErrorCode::ErrorStale | ErrorCode::ErrorNotFound) => continue,
            report => report.about(place.shown())?.forms,
        };

        let mut seen = BTreeSet::new();
        for form in forms {
            let usage = classes.entry(StorageClass(form.class)).or_default();
            usage.bytes += form.logical_bytes;
            usage.stored_bytes += form.logical_bytes;
            usage.files += u64::from(seen.insert(form.class));
        }
    }

    let row = |(class, usage): (StorageClass, Usage)| {
        let tree = TreeUsage { usage: Some(usage), ..TreeUsage::default() };
        json::Usage { class: Some(class.to_string()), ..json::Usage::new(path, &tree) }
    };
    Ok(classes.into_iter().map(row).collect())
}

async fn measure(remote: &Remote, path: &[u8]) -> Result<TreeUsage> {
    let (_, attr) = remote.existing(path, Last::Follow).await?;
    if InodeNo(attr.ino).is_live() {
        return Ok(remote.query_tree(path, Topic::Usage, &[]).await?.usages.pop().unwrap_or_default());
    }
    Ok(TreeUsage { usage: Some(walk(remote, path, attr).await?), ..TreeUsage::default() })
}

/// Snapshots have no counters.
async fn walk(remote: &Remote, path: &[u8], top: Attr) -> Result<Usage> {
    let mut usage = Usage::default();
    if top.kind() != Kind::Dir {
        count_file(&mut usage, &top);
        return Ok(usage);
    }

    let mut walk = Walk::of(remote.inode(&top, path).await?, ());
    while let Some(page) = walk.next_page().await {
        for inode in page.entries.about(format::name(path))?.iter().filter_map(|entry| page.dir.listed(entry))
        {
            if inode.is_dir() {
                usage.directories += 1;
                walk.descend(inode, ());
            } else {
                count_file(&mut usage, inode.attr());
            }
        }
    }
    Ok(usage)
}

fn count_file(usage: &mut Usage, attr: &Attr) {
    let size = if attr.kind() == Kind::File { attr.size } else { 0 };
    usage.files += 1;
    usage.bytes = usage.bytes.saturating_add(size);
    usage.stored_bytes = usage.stored_bytes.saturating_add(size.min(attr.blocks.saturating_mul(512)));
}
