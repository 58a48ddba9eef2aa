//! `dfs status`: queries the leader for the cluster's state and formats it.

use super::{Context, backup, cluster};
use crate::Result;
use crate::error::CliError;
use crate::format;
use crate::output::table;
use dfs_client::ClientConfig;
use dfs_client::v1::admin_client::AdminClient;
use dfs_client::v1::{MasterStatus, NodeStatus, SessionStatus, StatusReply, StatusRequest};
use dfs_env::Env;
use dfs_env::rpc::{Tuning, connect_master, root_cause};
use dfs_proto::FeatureLevel;
use dfs_proto::access::Authentication;
use dfs_proto::time::skew_warning;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde_json::{Value, json};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::Code;

/// The delay between polls for a leader or for an awaited state, and before a further master is queried in
/// parallel with an unresponsive one.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The minimum number of sampled reads for which the cache hit rate is shown.
const CACHE_SHOWN: u64 = 20;

/// How long one master may take to answer unless `--timeout` says otherwise.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

const OPEN: &str = "the cluster is open: any process that reaches a master can act as any user (see `authentication` in master.toml)";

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
        let status = ask_once(&context.config()?, &context.network()?, false).await;
        let status = status.map_err(|silence| CliError::Failed(silence.cause))?;
        let up = status.nodes.iter().filter(|node| node.state == "up").count();
        return if up >= wanted {
            Ok(())
        } else {
            Err(CliError::Failed(format!("{up} of {wanted} chunk daemons are up")))
        };
    }

    let asked_ms = context.env.clock.system_ms();
    let mut status = ask(context, args.clients).await?;
    status.warnings.extend(own_clock_warning(status.now_ms, asked_ms, context.env.clock.system_ms()));
    if status.authentication != Authentication::Required.name() {
        status.warnings.push(OPEN.to_owned());
    }
    if context.output.json {
        context.output.value(&to_json(&status))
    } else {
        context.output.text(&human(&status))
    }
}

/// The warning about this machine's clock. The leader read its own between `asked_ms` and `answered_ms`; only
/// the offset that this interval cannot explain counts.
pub fn own_clock_warning(leader_ms: u64, asked_ms: u64, answered_ms: u64) -> Option<String> {
    let nearest_ms = leader_ms.max(asked_ms).min(answered_ms);
    skew_warning("this machine", nearest_ms.checked_signed_diff(leader_ms).filter(|_| leader_ms != 0)?)
}

/// Why no master returned the cluster's status.
pub struct StatusUnavailable {
    /// A master lives, so there may be a leader soon.
    electing: bool,
    /// The credential was refused, so a retry cannot help.
    pub refused: bool,
    pub cause: String,
}

/// Asks the leader. While masters live and none of them leads, one is waited for, as long as a connection may
/// take.
pub async fn ask(context: &Context, sessions: bool) -> Result<StatusReply> {
    let config = context.config()?;
    let network = context.network()?;
    let end = Instant::now() + config.connect_timeout;
    loop {
        match ask_once(&config, &network, sessions).await {
            Ok(status) => return Ok(status),
            Err(silence) if silence.electing && Instant::now() < end => sleep(RETRY_INTERVAL).await,
            Err(silence) => return Err(CliError::Failed(silence.cause)),
        }
    }
}

/// Whether the cluster becomes what `is_so` looks for within `wait`. An error of `is_so` ends the waiting.
pub async fn becomes(
    context: &Context,
    sessions: bool,
    wait: Duration,
    mut is_so: impl FnMut(&StatusReply) -> Result<bool>,
) -> Result<bool> {
    let end = Instant::now() + wait;
    loop {
        // What was just ordered may show a moment later.
        sleep(RETRY_INTERVAL).await;
        let late = Instant::now() >= end;
        match ask(context, sessions).await {
            Ok(status) => {
                let so = is_so(&status)?;
                if so || late {
                    return Ok(so);
                }
            }
            Err(error) if late || matches!(error, CliError::Usage(_)) => return Err(error),
            // Masters may be away for a while.
            Err(_) => {}
        }
    }
}

/// Asks the leader, wherever the first master that answers says it is. One that is frozen holds up nobody:
/// the next is asked beside it.
pub async fn ask_once(
    config: &ClientConfig,
    network: &Env,
    sessions: bool,
) -> std::result::Result<StatusReply, StatusUnavailable> {
    let bound = config.operation_timeout.unwrap_or(RESPONSE_TIMEOUT).min(RESPONSE_TIMEOUT);
    let end = Instant::now() + bound;
    let ask = |address: String| async move {
        let answer = tokio::time::timeout(bound, one(network, &address, sessions)).await;
        (address, answer)
    };
    let mut todo: VecDeque<String> = config.masters.iter().cloned().collect();
    let mut asked: Vec<String> = Vec::new();
    let mut answered: Vec<String> = Vec::new();
    let mut asking = FuturesUnordered::new();

    let mut causes: BTreeMap<String, String> = BTreeMap::new();
    let mut electing = false;
    let mut refusal = None;
    loop {
        let next = std::iter::from_fn(|| todo.pop_front()).find(|address| !asked.contains(address));
        if let Some(address) = next {
            asked.push(address.clone());
            asking.push(ask(address));
        }

        let answer = tokio::select! {
            biased;
            answer = asking.next() => answer,
            () = sleep(RETRY_INTERVAL), if Instant::now() < end => {
                if todo.is_empty() {
                    // The silent one may have led: the others may know a new leader by now.
                    asked.retain(|address| !answered.contains(address));
                    todo.extend(answered.drain(..));
                }
                continue;
            }
        };
        let Some((address, answer)) = answer else { break };

        answered.push(address.clone());
        match answer {
            Ok(Ok(status)) if !status.cluster_id.is_empty() => return Ok(status),
            Ok(Ok(status)) if status.leader.is_empty() => {
                electing = true;
                let cause = format!("{address}: no leader is known");
                causes.insert(address, cause);
            }
            Ok(Ok(status)) => {
                electing = true;
                // The leader goes first; the others stay for the case that it has just died.
                causes.remove(&address);
                todo.push_front(status.leader);
            }
            Ok(Err(silence)) => {
                electing |= silence.electing;
                refusal = refusal.or(silence.refused.then(|| silence.cause.clone()));
                causes.insert(address, silence.cause);
            }
            Err(_) => {
                let cause = format!("{address}: no answer within {bound:?}");
                causes.insert(address, cause);
            }
        }
    }

    if let Some(cause) = refusal.filter(|_| !electing) {
        return Err(StatusUnavailable { electing, refused: true, cause });
    }

    let mut causes: Vec<String> = causes.into_values().collect();
    if causes.is_empty() {
        causes.push("no master leads".to_owned());
    }
    Err(StatusUnavailable {
        electing,
        refused: false,
        cause: format!("cannot reach the cluster: {}", causes.join("; ")),
    })
}

async fn one(
    network: &Env,
    address: &str,
    sessions: bool,
) -> std::result::Result<StatusReply, StatusUnavailable> {
    let channel =
        connect_master(network, address, Tuning::default()).await.map_err(|error| StatusUnavailable {
            electing: false,
            refused: error.kind() == std::io::ErrorKind::PermissionDenied,
            cause: error.to_string(),
        })?;

    let mut client = AdminClient::new(channel).max_decoding_message_size(dfs_proto::limits::MESSAGE_MAX);
    let reply = client.status(StatusRequest { sessions }).await;
    reply.map(tonic::Response::into_inner).map_err(|status| {
        let cause = format!("{address}: {}", root_cause(&status));
        let refused = matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied);
        // It was there to be connected to.
        StatusUnavailable { electing: status.code() == Code::Unavailable, refused, cause }
    })
}

fn human(status: &StatusReply) -> String {
    let mut text = format!(
        "cluster   {}\nfiles     {}\nchunks    {} holding {} of files (replication factor {}, chunk size {})\nspace     {} of {} free\n",
        status.cluster_id,
        status.files,
        status.chunks,
        format::size(status.live_bytes),
        status.replicas,
        format::size(status.chunk_size),
        format::size(status.free_bytes),
        format::size(status.total_bytes),
    );

    for (count, what) in [
        (status.under_replicated, "under-replicated chunks"),
        (status.surplus, "over-replicated chunks"),
        (status.reviews, "files with a pending replication change"),
        (status.waiting_seal, "chunks waiting to be sealed"),
        (status.orphans, "removed files still open"),
    ] {
        if count > 0 {
            text.push_str(&format!("          {count} {what}\n"));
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
    text.extend(status.storage.as_ref().map(super::storage::status_lines));
    text.push_str(&backup::status_line(status));
    text.push_str(&cluster::level_lines(status));

    if !status.history.is_empty() {
        text.push_str(&format!("history   {}\n", status.history));
    }
    text.push_str(&format!(
        "raft      term {}, applied {}, checkpoint {}\n\n",
        status.term, status.applied, status.snapshot
    ));
    text.push_str(&master_table(&status.masters));
    text.push('\n');
    text.push_str(&node_table(&status.nodes));

    if !status.sessions.is_empty() {
        text.push('\n');
        text.push_str(&session_table(&status.sessions));
    }
    for warning in &status.warnings {
        text.push_str(&format!("\nwarning: {warning}\n"));
    }
    text
}

/// The masters, for people.
pub fn master_table(masters: &[MasterStatus]) -> String {
    let rows: Vec<Vec<String>> = masters
        .iter()
        .map(|master| {
            let role = match (master.leader, master.voter) {
                (true, _) => "leader",
                (false, true) => "follower",
                (false, false) => "learner",
            };
            vec![master.id.to_string(), master.address.clone(), role.to_owned(), master.matched.to_string()]
        })
        .collect();
    table(&[">MASTER", "ADDRESS", "ROLE", ">LOG"], &rows)
}

/// A number for JSON: null where the leader reports none.
fn known(number: u32) -> Option<u32> {
    (number > 0).then_some(number)
}

/// The masters, for programs.
pub fn master_json(masters: &[MasterStatus]) -> Value {
    masters
        .iter()
        .map(|master| {
            json!({"id": master.id, "address": master.address, "leader": master.leader, "voter": master.voter,
                   "matched": master.matched, "max_level": known(master.max_level),
                   "clock_offset_ms": master.clock_offset_ms})
        })
        .collect()
}

/// How many chunks a daemon has. `None`: a new leader knows it, and has not heard from it yet.
pub fn chunks(node: &NodeStatus) -> Option<u64> {
    (node.total_bytes > 0).then_some(node.chunks)
}

/// The chunk daemons, for people.
pub fn node_table(nodes: &[NodeStatus]) -> String {
    let rows: Vec<Vec<String>> = nodes
        .iter()
        .map(|node| {
            vec![
                format!("{:016x}", node.node),
                node.address.clone(),
                node.host.clone(),
                node.rack.clone(),
                match (node.draining, chunks(node)) {
                    (false, _) => node.state.clone(),
                    (true, Some(0)) => format!("{}, drained", node.state),
                    (true, _) => format!("{}, draining", node.state),
                },
                node.chunks.to_string(),
                format::size(node.used_bytes),
                format::size(node.free_bytes),
                format::ago(node.last_seen_ms),
            ]
        })
        .collect();
    table(&["NODE", "ADDRESS", "HOST", "RACK", "STATE", ">CHUNKS", ">USED", ">FREE", "SEEN"], &rows)
}

/// The chunk daemons, for programs.
pub fn node_json(nodes: &[NodeStatus]) -> Value {
    nodes
        .iter()
        .map(|node| {
            json!({
                // As text: JSON numbers lose digits beyond 2^53 in many programs.
                "node": format!("{:016x}", node.node), "address": node.address, "host": node.host,
                "rack": node.rack, "state": node.state, "chunks": node.chunks, "total_bytes": node.total_bytes,
                "used_bytes": node.used_bytes, "free_bytes": node.free_bytes, "last_seen_ms": node.last_seen_ms,
                "draining": node.draining, "flawed": node.flawed, "max_level": known(node.max_level),
                "clock_offset_ms": node.clock_offset_ms,
            })
        })
        .collect()
}

fn session_table(sessions: &[SessionStatus]) -> String {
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
                if session.dormant { "dormant" } else { "active" }.to_owned(),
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
        ],
        &rows,
    )
}

fn to_json(status: &StatusReply) -> Value {
    let sessions: Vec<Value> = status
        .sessions
        .iter()
        .map(|session| {
            json!({"session": session.session, "client": session.client, "host": session.host,
                   "last_seen_ms": session.last_seen_ms, "opens": session.opens, "locks": session.locks,
                   "leases": session.leases, "requests": session.requests, "dormant": session.dormant,
                   "identity": Some(&session.identity).filter(|name| !name.is_empty()),
                   "max_level": known(session.max_level), "clock_offset_ms": session.clock_offset_ms})
        })
        .collect();

    let repair = status.repair.unwrap_or_default();
    let repair = json!({"waiting": repair.waiting, "copying": repair.copying, "copied": repair.copied,
                        "copied_bytes": repair.copied_bytes, "failed": repair.failed,
                        "bytes_per_second": repair.bytes_per_second, "flawed": repair.flawed});
    let compaction = status.compaction.unwrap_or_default();
    let compaction = json!({"waiting": compaction.waiting, "waiting_bytes": compaction.waiting_bytes,
                            "running": compaction.running, "compacted": compaction.compacted,
                            "moved_bytes": compaction.moved_bytes, "failed": compaction.failed,
                            "defragmented": compaction.defragmented});
    let cache = status.state_cache.unwrap_or_default();
    let cache = json!({"watched": cache.watched, "hits": cache.hits});

    let mut value = json!({
        "state_cache": cache, "compaction": compaction, "repair": repair, "cluster_id": status.cluster_id, "term": status.term, "applied": status.applied,
        "snapshot": status.snapshot, "masters": master_json(&status.masters), "nodes": node_json(&status.nodes), "sessions": sessions,
        "files": status.files, "chunks": status.chunks, "live_bytes": status.live_bytes,
        "total_bytes": status.total_bytes, "free_bytes": status.free_bytes, "replicas": status.replicas,
        "chunk_size": status.chunk_size, "under_replicated": status.under_replicated,
        "surplus": status.surplus, "reviews": status.reviews,
        "waiting_seal": status.waiting_seal, "orphans": status.orphans, "warnings": status.warnings,
        "level": FeatureLevel::of(status.level).get(), "max_level": FeatureLevel::of(status.max_level).get(),
        "upgrade_available": cluster::upgrade_available(status), "upgrade_blockers": status.upgrade_blockers,
        "history": Some(&status.history).filter(|history| !history.is_empty()),
    });
    value["min_replicas"] = json!(known(status.min_replicas));
    value["authentication"] =
        json!(if status.authentication.is_empty() { "off" } else { &status.authentication });
    value["lost_chunks"] = json!(status.lost_chunks);
    value["unavailable_chunks"] = json!(status.unavailable_chunks);
    value["open_alerts"] = json!(status.open_alerts);
    super::storage::add_status(&status.storage.clone().unwrap_or_default(), &mut value);
    value["backups"] = backup::to_json(status);
    value["backup_held_bytes"] = json!(status.backup_held_bytes);
    value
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
        let text = session_table(&[session]);
        assert!(text.lines().count() == 2 && !text.contains('\x1b'), "{text:?}");
    }

    #[test]
    fn this_machines_clock_is_warned_of_but_a_slow_answer_is_not() {
        let warning = |leader_ms| own_clock_warning(leader_ms, 1_000_000, 1_100_000);
        assert_eq!([0, 940_001, 1_050_000, 1_159_999].map(warning), [None, None, None, None]);
        assert!(warning(940_000).is_some_and(|line| line.contains("this machine is 60 s ahead of")));
        assert!(warning(1_400_000).is_some_and(|line| line.contains("this machine is 300 s behind")));
    }

    #[test]
    fn a_daemon_that_a_new_leader_has_not_heard_from_is_not_taken_for_empty() {
        let node = |total_bytes| NodeStatus { total_bytes, draining: true, ..NodeStatus::default() };
        assert_eq!((chunks(&node(0)), chunks(&node(1))), (None, Some(0)));
        assert!(node_table(&[node(0)]).contains("draining") && node_table(&[node(1)]).contains("drained"));
    }
}
