//! `dfs quota`: sets, lists and removes the quotas of directories.

use crate::context::Context;
use crate::file_access::{Remote, join};
use crate::output::table;
use crate::{Result, format, json};
use dfs_client::v1::tree_change::Op;
use dfs_client::v1::tree_query::Topic;
use dfs_client::v1::{Quota, TreeUsage};
use dfs_proto::units::parse_bytes;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// Set the limits of a directory; one that is not given stays as it is
    #[command(group(clap::ArgGroup::new("limit").required(true).multiple(true).args(["bytes", "files"])))]
    Set {
        dir: OsString,
        /// The limit on the sum of the file sizes, such as 100GiB
        #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
        bytes: Option<u64>,
        /// The limit on the number of files and directories
        #[arg(long, value_name = "N")]
        files: Option<u64>,
    },
    /// List the quotas at and below a directory, with their use
    Ls {
        #[arg(default_value = "/")]
        dir: OsString,
    },
    /// Remove the limits of a directory
    Rm { dir: OsString },
}

pub async fn run(context: &Context, remote: &Remote, command: Command) -> Result {
    if let Command::Set { dir, .. } | Command::Rm { dir } = &command {
        remote.refuse_ambiguous(&[dir]).await?;
    }

    match command {
        Command::Set { dir, bytes, files } => {
            let dir = dir.as_bytes();
            let mut tree = remote.query_tree(dir, Topic::Usage, &[]).await?.usages.pop().unwrap_or_default();
            let quota = tree.quota.get_or_insert_default();
            *quota = Quota { bytes: bytes.or(quota.bytes), files: files.or(quota.files) };
            remote.change_tree(dir, Op::SetQuota(*quota)).await?;
            context
                .output
                .summary(&json::Usage::new(dir, &tree), table(&HEADINGS, &[row(dir, &tree)]).trim_end())
        }
        Command::Rm { dir } => {
            let dir = dir.as_bytes();
            remote.change_tree(dir, Op::SetQuota(Quota::default())).await?;
            context.output.summary(
                &json::Directory { path: json::Name::new(dir) },
                &format!("{} has no quota now", format::name(dir)),
            )
        }
        Command::Ls { dir } => {
            let dir = dir.as_bytes();
            let mut trees = remote.query_tree(dir, Topic::Quotas, &[]).await?.usages;
            trees.sort_by_key(|tree| tree.path.clone());

            let path = |tree: &TreeUsage| {
                if tree.path.len() > 1 { join(dir, &tree.path[1..]) } else { dir.to_vec() }
            };
            if context.output.json {
                let usages: Vec<_> = trees.iter().map(|tree| json::Usage::new(&path(tree), tree)).collect();
                return context.output.value(&usages);
            }

            context
                .output
                .text(&table(&HEADINGS, &trees.iter().map(|tree| row(&path(tree), tree)).collect::<Vec<_>>()))
        }
    }
}

const HEADINGS: [&str; 5] = [">SIZE", ">LIMIT", ">FILES", ">LIMIT", "PATH"];

fn row(path: &[u8], tree: &TreeUsage) -> Vec<String> {
    let usage = tree.usage.unwrap_or_default();
    let quota = tree.quota.unwrap_or_default();
    vec![
        format::size(usage.bytes),
        quota.bytes.map_or("-".to_owned(), format::size),
        (usage.files + usage.directories).to_string(),
        quota.files.map_or("-".to_owned(), |files| files.to_string()),
        format::name(path),
    ]
}
