//! `dfs du`: shows the recursive usage counters of directories.

use crate::context::Context;
use crate::each::Each;
use crate::error::About;
use crate::file_access::{Last, Remote};
use crate::output::table;
use crate::{Result, arguments, format, json};
use dfs_client::InodeNo;
use dfs_client::tree::Walk;
use dfs_client::v1::tree_query::Topic;
use dfs_client::v1::{Attr, Kind, TreeUsage, Usage};
use dfs_proto::quota::Account;
use std::ffi::OsString;

#[derive(clap::Args, Debug)]
pub struct Args {
    #[command(flatten)]
    sizes: arguments::Sizes,
    /// Show what each user or group owns below the directories
    #[arg(long, value_name = "OWNER")]
    by: Option<By>,
    /// Default: the current directory. With several paths, --json prints a list
    #[arg(value_name = "PATH")]
    paths: Vec<OsString>,
}

#[derive(clap::ValueEnum, Clone, Copy, Debug)]
enum By {
    User,
    Group,
}

pub async fn run(context: &Context, remote: &Remote, args: Args) -> Result {
    let mut each = Each::new();
    let mut rows = Vec::new();
    let mut values = Vec::new();
    for path in &remote.paths_or_working_dir(&args.paths).await? {
        let measured = match args.by {
            Some(by) => measure_owners(remote, path, by).await,
            None => measure(remote, path).await.map(|tree| vec![json::Usage::new(path, &tree)]),
        };

        for usage in each.record(measured)?.into_iter().flatten() {
            let mut row = vec![args.sizes.format(usage.bytes), args.sizes.format(usage.stored_bytes)];
            row.extend([usage.files.to_string(), usage.directories.to_string()]);
            row.extend(usage.user.iter().chain(&usage.group).cloned());
            row.push(format::name(path));
            rows.push(row);
            values.push(usage);
        }
    }

    let mut headings = vec![">SIZE", ">STORED", ">FILES", ">DIRECTORIES"];
    headings.extend(args.by.map(|by| if matches!(by, By::User) { "USER" } else { "GROUP" }));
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
async fn measure_owners(remote: &Remote, path: &[u8], by: By) -> Result<Vec<json::Usage>> {
    let accounts = match by {
        By::User => Account::User(0)..=Account::User(u32::MAX),
        By::Group => Account::Group(0)..=Account::Group(u32::MAX),
    };

    let (place, attr) = remote.existing(path, Last::Follow).await?;
    let entries = remote.client.usage_by_account(&remote.cred, InodeNo(attr.ino), accounts).await;
    let mut usages: Vec<_> =
        entries.about(place.shown())?.iter().map(|entry| json::Usage::of_account(path, entry)).collect();
    usages.sort_by_key(|usage| std::cmp::Reverse(usage.bytes));
    Ok(usages)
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
