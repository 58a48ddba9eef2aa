//! `dfs du`: shows the recursive usage counters of directories.

use crate::context::Context;
use crate::each::Each;
use crate::file_access::{Last, Remote};
use crate::output::table;
use crate::{Result, arguments, format, json};
use dfs_client::InodeNo;
use dfs_client::v1::tree_query::Topic;
use dfs_client::v1::{Attr, Kind, TreeUsage, Usage};
use std::ffi::OsString;

#[derive(clap::Args, Debug)]
pub struct Args {
    #[command(flatten)]
    sizes: arguments::Sizes,
    /// Default: the current directory. With several paths, --json prints a list
    #[arg(value_name = "PATH")]
    paths: Vec<OsString>,
}

pub async fn run(context: &Context, remote: &Remote, args: Args) -> Result {
    let mut each = Each::new();
    let mut rows = Vec::new();
    let mut values = Vec::new();
    let size = |bytes: u64| args.sizes.format(bytes);
    for path in &remote.current_dir.unless_given(&args.paths)? {
        let Some(tree) = each.record(measure(remote, path).await)? else { continue };
        let Usage { bytes, stored_bytes, files, directories } = tree.usage.unwrap_or_default();
        rows.push(vec![
            size(bytes),
            size(stored_bytes),
            files.to_string(),
            directories.to_string(),
            format::name(path),
        ]);
        values.push(json::Usage::new(path, &tree));
    }

    match &values[..] {
        [] => {}
        _ if !context.output.json => {
            context.output.text(&table(&[">SIZE", ">STORED", ">FILES", ">DIRECTORIES", "PATH"], &rows))?;
        }
        [one] if args.paths.len() <= 1 => context.output.value(&json::Usages::One(one))?,
        all => context.output.value(&json::Usages::Several(all))?,
    }
    each.finish()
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
    let mut pending = vec![top];
    while let Some(attr) = pending.pop() {
        if attr.kind() == Kind::Dir {
            usage.directories += u64::from(attr.ino != top.ino);
            pending.extend(
                remote.list(InodeNo(attr.ino), path).await?.into_iter().filter_map(|entry| entry.attr),
            );
        } else {
            let size = if attr.kind() == Kind::File { attr.size } else { 0 };
            usage.files += 1;
            usage.bytes = usage.bytes.saturating_add(size);
            usage.stored_bytes = usage.stored_bytes.saturating_add(size.min(attr.blocks.saturating_mul(512)));
        }
    }

    Ok(usage)
}
