//! `dfs df`: shows used and free space.

use super::storage;
use crate::context::Context;
use crate::error::About;
use crate::output::table;
use crate::{Result, arguments, json};
use dfs_client::v1::FsStats;

#[derive(clap::Args, Debug)]
pub struct Args {
    #[command(flatten)]
    sizes: arguments::Sizes,
}

pub async fn run(context: &Context, args: Args) -> Result {
    context
        .with_remote(async |remote| {
            let stats = remote.client.statfs().await.about("df")?;
            let forms = storage::report(remote, dfs_client::InodeNo::ROOT).await.about("df")?.forms;
            let (own, other) = split_used_space(&stats);
            if context.output.json {
                return context.output.value(&json::Space {
                    cluster_id: remote.client.cluster_id(),
                    total_bytes: stats.total_bytes,
                    used_bytes: stats.used_bytes,
                    free_bytes: stats.free_bytes,
                    live_bytes: stats.live_bytes,
                    trash_bytes: stats.trash_bytes,
                    files: stats.files,
                    chunks: stats.chunks,
                    dfs_bytes: own,
                    other_bytes: other,
                    forms: json::list(&forms),
                });
            }

            let size = |bytes: u64| args.sizes.format(bytes);
            let row = vec![
                format!("dfs {}", remote.client.cluster_id()),
                size(stats.total_bytes),
                size(stats.used_bytes),
                size(stats.free_bytes),
                percent(stats.used_bytes, stats.free_bytes),
                size(stats.live_bytes),
                stats.files.to_string(),
                stats.chunks.to_string(),
                size(own),
                size(other),
            ];

            let headings = [
                "CLUSTER",
                ">SIZE",
                ">USED",
                ">FREE",
                ">USE%",
                ">FILE DATA",
                ">FILES",
                ">CHUNKS",
                ">BY DFS",
                ">BY OTHERS",
            ];
            context.output.text(&(table(&headings, &[row]) + &storage::forms_table(&forms, size)))
        })
        .await
}

/// Divides the used space into dfs's chunks and the rest: the disks' other contents and their reserve. The
/// trash counts as free.
fn split_used_space(stats: &FsStats) -> (u64, u64) {
    let chunks = stats
        .live_bytes
        .saturating_add(stats.given_up_bytes)
        .saturating_sub(stats.trash_bytes)
        .saturating_sub(stats.saved_bytes);
    let own = if stats.is_quota { stats.used_bytes } else { chunks.min(stats.used_bytes) };
    (own, stats.used_bytes - own)
}

/// How much of what can be used is used, rounded up as df(1) does.
fn percent(used: u64, free: u64) -> String {
    let all = u128::from(used) + u128::from(free);
    if all == 0 { "-".to_owned() } else { format!("{}%", (u128::from(used) * 100).div_ceil(all)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentages_are_rounded_up() {
        assert_eq!(percent(0, 10), "0%");
        assert_eq!(percent(1, 999), "1%");
        assert_eq!(percent(10, 0), "100%");
        assert_eq!(percent(0, 0), "-");
    }
}
