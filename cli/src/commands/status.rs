//! `dfs status`: queries the leader for the cluster's state and formats it.

use crate::cluster_status::{master_table, node_table, own_clock_warning, release_cell};
use crate::context::Context;
use crate::error::CliError;
use crate::output::table;
use crate::{Result, format, json};
use dfs_client::v1::{
    ConversionStatus, OverviewReply, OverviewRequest, SessionStatus, StatusReply, StatusRequest,
    StorageStatus, Timestamp,
};
use dfs_proto::FeatureLevel;
use dfs_proto::access::Authentication;
use dfs_proto::monitor::status::is_upgrade_available;

/// The minimum number of sampled reads for which the cache hit rate is shown.
const CACHE_SHOWN: u64 = 20;

const OPEN_CLUSTER_WARNING: &str = "the cluster is open: \
    any process that reaches a master can act as any user (see `authentication` in master.toml)";

#[derive(clap::Args, Debug)]
pub struct Args {
    /// Also list the clients, with their open files, locks and leases
    #[arg(short, long, visible_alias = "sessions", short_alias = 's')]
    clients: bool,
    /// Only check that there is a leader and that at least this many chunk daemons are up
    #[arg(long, value_name = "NODES")]
    ready: Option<usize>,
}

pub async fn run(context: &Context, args: Args) -> Result {
    if let Some(wanted) = args.ready {
        // A readiness check reports the current state and does not retry.
        let status = context.admin()?.status(StatusRequest::default()).await?;
        let up = status.nodes.iter().filter(|node| node.state == "up").count();
        return if up >= wanted {
            Ok(())
        } else {
            Err(CliError::Failed(format!("{up} of {wanted} chunk daemons are up")))
        };
    }

    let asked_ms = context.env.clock.system_ms();
    let mut overview =
        context.overview(OverviewRequest { sessions: args.clients, recount_space: false }).await?;
    let mut status = overview.status.take().unwrap_or_default();
    status.warnings.extend(own_clock_warning(status.now_ms, asked_ms, context.env.clock.system_ms()));
    if status.authentication != Authentication::Required.name() {
        status.warnings.push(OPEN_CLUSTER_WARNING.to_owned());
    }
    if context.output.json {
        context.output.value(&json::Status::new(&status, &overview))
    } else {
        context.output.text(&to_text(&status, &overview))
    }
}

fn to_text(status: &StatusReply, overview: &OverviewReply) -> String {
    let mut text = format!(
        "cluster   {}\n\
         files     {}\n\
         chunks    {} holding {} of files (replication factor {}, chunk size {})\n\
         space     {} of {} free\n",
        status.cluster_id,
        status.files,
        status.chunks,
        format::size(status.live_bytes),
        status.replicas,
        format::size(status.chunk_size),
        format::size(status.free_bytes),
        format::size(status.total_bytes),
    );

    for (count, label) in [
        (status.under_replicated, "under-replicated chunks"),
        (status.surplus, "over-replicated chunks"),
        (status.reviews, "files with a pending replication change"),
        (status.waiting_seal, "chunks waiting to be sealed"),
        (status.orphans, "removed files still open"),
    ] {
        if count > 0 {
            text.push_str(&format!("          {count} {label}\n"));
        }
    }

    if let Some(repair) = status.repair.filter(|repair| repair.waiting + repair.copying > 0) {
        text.push_str(&format!(
            "repair    {} chunks queued, {} copies in progress, {}/s\n",
            repair.waiting,
            repair.copying,
            format::size(repair.bytes_per_second)
        ));
    }

    if let Some(compaction) =
        status.compaction.filter(|compaction| compaction.waiting + compaction.running > 0)
    {
        text.push_str(&format!(
            "compact   {} sparse chunks queued or in progress, {} reclaimable per replica\n",
            compaction.waiting,
            format::size(compaction.waiting_bytes)
        ));
    }

    if let Some(cache) = status.state_cache.filter(|cache| cache.watched >= CACHE_SHOWN) {
        text.push_str(&format!("cache     metadata cache hit rate {}%\n", cache.hits * 100 / cache.watched));
    }
    text.extend(status.storage.as_ref().map(conversion_lines));
    text.extend(overview.backups.as_ref().map(|all| format!("backup    {}\n", super::backup::summary(all))));
    text.push_str(&backup_line(status));
    text.push_str(&level_lines(status));

    if !status.history.is_empty() {
        text.push_str(&format!("history   {}\n", status.history));
    }
    text.push_str(&format!(
        "raft      term {}, applied {}, checkpoint {}\n\n",
        status.term, status.applied, status.snapshot
    ));
    text.push_str(&master_table(&status.masters, overview));
    text.push('\n');
    text.push_str(&node_table(&status.nodes, overview));

    if !status.sessions.is_empty() {
        text.push('\n');
        text.push_str(&session_table(&status.sessions, overview));
    }
    for warning in &status.warnings {
        text.push_str(&format!("\nwarning: {warning}\n"));
    }
    text
}

fn session_table(sessions: &[SessionStatus], overview: &OverviewReply) -> String {
    let rows: Vec<Vec<String>> = sessions
        .iter()
        .map(|session| {
            vec![
                session.session.to_string(),
                // As the client says, who may be anybody.
                format::name(session.client.as_bytes()),
                format::name(session.host.as_bytes()),
                session.opens.to_string(),
                session.locks.to_string(),
                session.leases.to_string(),
                session.requests.to_string(),
                format::ago(session.last_seen_ms),
                format::name(session.identity.as_bytes()),
                if overview.is_dormant(session) { "dormant" } else { "active" }.to_owned(),
                release_cell(overview.client_release(session.session)),
            ]
        })
        .collect();

    table(
        &[
            ">SESSION",
            "CLIENT",
            "HOST",
            ">OPENS",
            ">LOCKS",
            ">LEASES",
            ">REQUESTS",
            "SEEN",
            "IDENTITY",
            "STATE",
            "RELEASE",
        ],
        &rows,
    )
}

fn conversion_lines(status: &StorageStatus) -> String {
    let line = |(name, job): (&str, &Option<ConversionStatus>)| {
        let job = job.as_ref().filter(|job| job.waiting_bytes + job.converted_bytes > 0)?;
        Some(format!(
            "{name:<9} {} converted, {} to do, {} conversions in progress\n",
            format::size(job.converted_bytes),
            format::size(job.waiting_bytes),
            job.running
        ))
    };
    [("erasure", &status.coding), ("tiering", &status.tiering)].into_iter().filter_map(line).collect()
}

/// The line of `dfs status` about backups; empty without any.
fn backup_line(status: &StatusReply) -> String {
    let last = status.backups.iter().filter_map(|hold| hold.until).max_by_key(Timestamp::key);
    last.map_or_else(String::new, |until| {
        let count = status.backups.len();
        let bytes = format::size(status.backup_held_bytes);
        format!(
            "backups   {count}, holding {bytes} that no file uses, the last until {}\n",
            format::utc_seconds(Some(until))
        )
    })
}

/// The lines of `dfs status` about the feature level.
fn level_lines(status: &StatusReply) -> String {
    let level = FeatureLevel::of(status.level);
    let newest = status.max_level;
    if is_upgrade_available(status) {
        format!("level     {level}; level {newest} is available: run `dfs cluster upgrade`\n")
    } else if status.level < newest {
        let blockers: Vec<String> =
            status.upgrade_blockers.iter().map(|line| format!("          {line}\n")).collect();
        format!("level     {level}; level {newest} is not available yet:\n{}", blockers.concat())
    } else if level < FeatureLevel::NEWEST {
        format!("level     {level}; the leader supports no newer one\n")
    } else {
        format!("level     {level}\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_client_can_write_to_the_terminal_or_make_up_lines() {
        let session = SessionStatus {
            client: "a\n1  b".to_owned(),
            host: "\x1b[2J".to_owned(),
            ..SessionStatus::default()
        };
        let text = session_table(&[session], &OverviewReply::default());
        assert!(text.lines().count() == 2 && !text.contains('\x1b'), "{text:?}");
    }
}
