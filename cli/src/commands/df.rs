//! `dfs df`: shows used and free space.

use super::storage;
use crate::context::Context;
use crate::error::About;
use crate::output::table;
use crate::{Result, arguments, json};
use dfs_client::v1::{FsStats, OverviewRequest, Role, SpaceReport, StorageReport};
use dfs_transport::tls::MutualTls;

#[derive(clap::Args, Debug)]
pub struct Args {
    #[command(flatten)]
    sizes: arguments::Sizes,
}

pub async fn run(context: &Context, args: Args) -> Result {
    context
        .with_remote(async |remote| {
            // First, because statfs then uses the new counts.
            let report = space_report(context).await?;
            let stats = remote.client.statfs().await.about("df")?;
            let StorageReport { forms, classes, .. } =
                storage::report(remote, dfs_client::InodeNo::ROOT).await.about("df")?;
            let classes: Vec<json::ClassSpace> = json::list(&classes);
            let free_trash = report.map_or(stats.trash_bytes, |report| report.free_trash_bytes);
            let (own, other) = split_used_space(&stats, free_trash);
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
                    classes,
                    uses: report.as_ref().map(json::SpaceUse::list),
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
            let at_root = remote.client.statfs_at(dfs_client::InodeNo::ROOT).await.about("df")?;
            let quota = if at_root.is_quota {
                format!(
                    "the quota of / leaves {} of {}\n",
                    size(at_root.free_bytes),
                    size(at_root.total_bytes)
                )
            } else {
                String::new()
            };

            let uses = report.map_or_else(String::new, |report| uses_table(&report, size));
            let tables =
                [quota, classes_table(&classes, size), uses, storage::forms_table(&forms, false, size)];
            context.output.text(&(table(&headings, &[row]) + &tables.concat()))
        })
        .await
}

/// None: the identity is no admin, or the leader has not counted yet.
async fn space_report(context: &Context) -> Result<Option<SpaceReport>> {
    let role = MutualTls::of(&context.network()?).map(|tls| tls.credential().subject.role);
    if role.is_some_and(|role| role != Role::Admin) {
        return Ok(None);
    }
    Ok(context.overview(OverviewRequest { sessions: false, recount_space: true }).await?.space)
}

fn classes_table(classes: &[json::ClassSpace], size: impl Fn(u64) -> String) -> String {
    if classes.is_empty() {
        return String::new();
    }

    let row = |space: &json::ClassSpace| {
        let used = space.total_bytes.saturating_sub(space.free_bytes);
        let sizes = [space.total_bytes, used, space.free_bytes].map(&size);
        [&[space.class.clone(), space.hosts.to_string()][..], &sizes, &[percent(used, space.free_bytes)]]
            .concat()
    };
    let rows: Vec<_> = classes.iter().map(row).collect();
    format!("\n{}", table(&["CLASS", ">HOSTS", ">SIZE", ">USED", ">FREE", ">USE%"], &rows))
}

fn uses_table(report: &SpaceReport, size: impl Fn(u64) -> String) -> String {
    let rows: Vec<_> = report
        .uses()
        .map(|(name, bytes)| {
            vec![name.replace('_', " "), size(bytes.logical), size(bytes.local), size(bytes.tier)]
        })
        .collect();

    let age = match report.age_s {
        ..10 => String::new(),
        seconds => format!("counted {seconds} s ago\n"),
    };
    format!("\n{}{age}", table(&["USE", ">LOGICAL", ">ON DISKS", ">IN BUCKETS"], &rows))
}

/// Divides the used space into dfs's chunks and the rest: the disks' other contents and their reserve.
/// `free_trash`: the part of the trash and the garbage that counts as free.
fn split_used_space(stats: &FsStats, free_trash: u64) -> (u64, u64) {
    let chunks = stats
        .live_bytes
        .saturating_add(stats.given_up_bytes)
        .saturating_sub(free_trash)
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
