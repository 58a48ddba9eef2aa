//! Cluster status: collects the figures and warnings that `dfs status` shows.

pub mod trends;
mod warnings;

pub use warnings::Warnings;

use crate::chunks::nodes::{admission, millis};
use crate::chunks::repair::queue::RepairProgress;
use crate::chunks::scanner::plan::ScanSummary;
use crate::chunks::{space, write_quorum};
use crate::leader::{clock_skew, membership, store_failed, upgrade};
use crate::namespace::sessions::Session;
use crate::namespace::sessions::expiry::EXPIRY_MARGIN;
use crate::state;
use crate::storage::cold_reads::long_read;
use crate::subsystems::Subsystems;
use dfs_proto::v1::{
    CompactionStatus, Concern, MasterStatus, NodeStatus, RepairStatus, SessionStatus, StateCacheStatus,
    StatusReply,
};
use dfs_proto::{FeatureLevel, InodeNo, NodeId};
use std::collections::BTreeSet;
use tonic::Status;

/// The limit for counting orphans.
const ORPHANS_MAX: usize = 100_000;
/// The limit for counting files with a pending replication change.
const PENDING_CHANGES_MAX: usize = 100_000;

pub(super) fn overview(term: &Subsystems, warnings: &mut Warnings) -> Result<StatusReply, Status> {
    let master = &term.leader.master;
    let kv = master.node.kv();
    let failed =
        |activity: &str, error: std::io::Error| Status::internal(store_failed(activity, &error).to_string());
    let cluster = state::cluster_row(&*kv)
        .map_err(|error| failed("reading the cluster's counters", error))?
        .unwrap_or_default();
    let orphans = long_read(|| state::orphans(&*kv, InodeNo(0), ORPHANS_MAX))
        .map_err(|error| failed("reading the orphans", error))?
        .len();
    let reviews = long_read(|| state::pending_replication_changes(&*kv, InodeNo(0), PENDING_CHANGES_MAX))
        .map_err(|error| failed("reading the pending replication changes", error))?
        .len();

    let raft = master.node.status();
    let cache = master.node.cache_hits();
    let scan_summary = term.chunks.scanner.summary().clone();
    let storage = super::storage::status(term, scan_summary.forms.clone())
        .map_err(|error| failed("reading the tiers", error))?;
    let unavailable_in_tiers = term.chunks.tiers.readability().unavailable_chunks();
    let flawed = term.chunks.repairs.faults_by_node();

    let mut nodes = term.chunks.nodes.status();
    for (node, ..) in &mut nodes {
        node.flawed = flawed.get(&NodeId(node.node)).copied().unwrap_or(0);
    }

    let parked = term.chunks.tasks.parked();
    let backups =
        state::retention::holds(&*kv).map_err(|error| failed("reading the holds of backups", error))?;
    let alerts =
        state::audit::read::alerts(&*kv).map_err(|error| failed("reading the alerts", error))?.alerts;
    let open_alerts = alerts.iter().filter(|alert| alert.open).count() as u64;
    let min_replicas = write_quorum::required(&term.chunks, 0, term.leader.replicas);

    let masters: Vec<MasterStatus> = raft
        .members
        .iter()
        .map(|member| MasterStatus {
            id: member.id,
            address: member.address.clone(),
            leader: member.leader,
            voter: member.voter,
            matched: member.matched,
            silent: master.node.is_silent(member.id),
            ..MasterStatus::default()
        })
        .collect();

    warn_of_masters(term, &masters, warnings);
    warn_of_chunks(term, &nodes, &scan_summary, parked, min_replicas, warnings);
    warnings.extend(Concern::IncompleteScan, scan_summary.caveat(cluster.chunks));
    warnings.extend(Concern::Tiers, super::storage::warnings(&storage));
    let claims = super::storage::claim_warnings(term).map_err(|error| Status::internal(error.to_string()))?;
    warnings.extend(Concern::TierClaims, claims);
    if open_alerts > 0 {
        warnings
            .push(Concern::Intrusion, format!("{open_alerts} intrusion alerts are open: see `dfs alerts`"));
    }

    Ok(StatusReply {
        leader: String::new(),
        cluster_id: master.cluster_id.clone(),
        term: raft.term,
        applied: raft.applied,
        snapshot: raft.snapshot,
        masters,
        nodes: nodes.into_iter().map(|(status, ..)| status).collect(),
        sessions: Vec::new(),
        files: cluster.files,
        chunks: cluster.chunks,
        live_bytes: cluster.live_bytes,
        under_replicated: scan_summary.under_replicated,
        waiting_seal: scan_summary.fenced,
        surplus: scan_summary.surplus,
        reviews: reviews as u64,
        replicas: term.leader.replicas,
        chunk_size: term.leader.chunk_size,
        total_bytes: space::rooms::capacity_bytes(&term.chunks),
        free_bytes: space::available_bytes(&term.chunks, master.tree().trash_bytes),
        orphans: orphans as u64,
        repair: Some(repair(&term.chunks.repairs.progress(term.leader.now()))),
        compaction: Some(compaction(term)),
        backup_held_bytes: if backups.is_empty() { 0 } else { scan_summary.held_bytes },
        backups,
        min_replicas: u32::try_from(min_replicas).unwrap_or(u32::MAX),
        lost_chunks: scan_summary.lost,
        unavailable_chunks: scan_summary.unavailable + unavailable_in_tiers,
        open_alerts,
        storage: Some(storage),
        challenge: term.leader.challenge,
        authentication: master.settings.authentication.name().to_owned(),
        state_cache: Some(StateCacheStatus { watched: cache.watched, hits: cache.hits }),
        ..StatusReply::default()
    })
}

/// Adds what the leader knows of feature levels, refused chunk daemons and clocks.
pub(super) fn add_levels_and_clocks(
    term: &Subsystems,
    reply: &mut StatusReply,
    warnings: &mut Warnings,
) -> Result<(), Status> {
    let level = term.leader.master.level().map_err(|error| Status::internal(error.to_string()))?;
    reply.level = level.get();
    reply.max_level = FeatureLevel::NEWEST.get();
    if level < FeatureLevel::NEWEST {
        reply.upgrade_blockers = upgrade::blockers(&term.leader, &peers(term));
    }
    reply.history.clone_from(&term.leader.history);
    reply.masters.iter_mut().for_each(|master| term.leader.upgrades.annotate(master));
    warnings.extend(Concern::DaemonRefused, term.chunks.refusals.warnings(term.leader.now()));
    warnings.extend(Concern::FailedDisk, admission::shared_addresses(&reply.nodes));
    let skewed = sessions(term, |session| clock_skew::is_skewed(session.clock_offset_ms));
    warnings.extend(Concern::Clocks, clock_skew::own_warnings(&term.leader.master));
    warnings.extend(Concern::Clocks, clock_skew::warnings(&reply.masters, &reply.nodes, &skewed));
    reply.now_ms = term.leader.master.env.clock.system_ms();
    Ok(())
}

fn repair(progress: &RepairProgress) -> RepairStatus {
    RepairStatus {
        waiting: progress.waiting,
        copying: progress.copying,
        copied: progress.copied,
        copied_bytes: progress.copied_bytes,
        failed: progress.failed,
        bytes_per_second: progress.bytes_per_second,
        flawed: progress.faults,
    }
}

fn compaction(term: &Subsystems) -> CompactionStatus {
    let progress = term.compactions.progress();
    CompactionStatus {
        waiting: progress.waiting,
        waiting_bytes: progress.waiting_bytes,
        running: term.chunks.rewrites.busy_chunks(),
        compacted: progress.compacted,
        moved_bytes: progress.moved_bytes,
        failed: progress.failed,
        defragmented: term.namespace.fragmented.merged_slices(),
    }
}

fn warn_of_masters(term: &Subsystems, masters: &[MasterStatus], warnings: &mut Warnings) {
    let master = &term.leader.master;
    warnings.extend(Concern::KeyFiles, master.key_warnings.borrow().clone());
    warnings.extend(Concern::KeyFiles, term.leader.upgrades.key_warnings());
    warnings.extend(Concern::MasterGroup, membership::warnings(masters, |id| master.node.is_silent(id)));
    warnings.extend(Concern::MasterConflict, master.node.conflicts());
    warnings.extend(Concern::MasterBehind, master.node.transfers());
}

fn warn_of_chunks(
    term: &Subsystems,
    nodes: &[(NodeStatus, u64, Vec<String>)],
    scan_summary: &ScanSummary,
    parked: usize,
    min_replicas: usize,
    warnings: &mut Warnings,
) {
    let wanted = usize::try_from(term.leader.replicas).unwrap_or(1);
    let up: Vec<&NodeStatus> =
        nodes.iter().map(|(node, ..)| node).filter(|node| node.state == "up").collect();
    let open = up.iter().filter(|node| !node.draining).count();
    let hosts: BTreeSet<&str> = up.iter().map(|node| node.host.as_str()).collect();

    if up.is_empty() {
        warnings.push(
            Concern::FewDaemons,
            "no chunk daemon is up: nothing can be written, and files cannot be read".to_owned(),
        );
    } else if up.len() < min_replicas {
        warnings.push(Concern::FewDaemons, format!(
            "a write needs {min_replicas} replicas (min_replicas), but only {} of {} chunk daemons are up: \
             writes wait, then fail",
            up.len(),
            nodes.len()
        ));
    } else if open < min_replicas {
        warnings.push(Concern::Drain, format!(
            "a write needs {min_replicas} replicas (min_replicas), but {} of the {} chunk daemons that are up \
             are draining: writes wait, then fail",
            up.len() - open,
            up.len()
        ));
    } else if up.len() < wanted {
        warnings.push(
            Concern::FewDaemons,
            format!(
                "{} of the {wanted} chunk daemons needed for {wanted} replicas are up: new chunks have fewer \
             replicas",
                up.len()
            ),
        );
    } else if hosts.len() < wanted {
        warnings.push(
            Concern::FewHosts,
            format!(
                "the chunk daemons are on {} host{}: some of {wanted} replicas share a host",
                hosts.len(),
                if hosts.len() == 1 { "" } else { "s" }
            ),
        );
    }

    for (node, unknown, failed) in nodes {
        if node.state != "up" {
            warnings.push(
                Concern::DaemonDown,
                format!(
                    "chunk daemon {:016x} at {} is {}, last seen {} s ago",
                    node.node,
                    node.address,
                    node.state,
                    node.last_seen_ms / 1000
                ),
            );
        }

        if node.flawed > 0 {
            warnings.push(
                Concern::DamagedReplicas,
                format!("chunk daemon {:016x} has {} damaged or missing replicas", node.node, node.flawed),
            );
        }

        if *unknown > 0 {
            warnings.push(
                Concern::UnknownChunks,
                format!(
                    "chunk daemon {:016x} has {} chunks that this cluster does not know; they are ignored",
                    node.node, unknown
                ),
            );
        }

        for path in failed {
            warnings.push(
                Concern::FailedDisk,
                format!(
                    "chunk daemon {:016x}: the directory {path} has failed, or its disk is not mounted",
                    node.node
                ),
            );
        }
    }

    if scan_summary.deferred_rewrites > 0 {
        warnings.push(
            Concern::UnknownChunks,
            format!(
                "{} chunks get the current key only after `dfs-master forget-newer`",
                scan_summary.deferred_rewrites
            ),
        );
    }
    if scan_summary.unavailable > 0 {
        warnings.push(
            Concern::LostChunks,
            format!("{} chunks have no replica on a live daemon", scan_summary.unavailable),
        );
    }
    if scan_summary.lost > 0 {
        warnings.push(
            Concern::LostChunks,
            format!(
                "{} chunks cannot be repaired: their data is lost unless a disk with a replica \
                 returns; `dfs fsck` names the files",
                scan_summary.lost
            ),
        );
    }

    if parked > 0 {
        warnings.push(
            Concern::UnsealedChunks,
            format!("{parked} chunks wait for a daemon that has all their bytes, or for free space"),
        );
    }
}

pub(super) fn sessions(term: &Subsystems, wanted: impl Fn(&Session) -> bool) -> Vec<SessionStatus> {
    let now = term.leader.now();
    let tables = term.namespace.tables();
    let status =
        tables.sessions.iter().filter(|(_, session)| wanted(session)).map(|(id, session)| SessionStatus {
            session: id.get(),
            client: session.row.client.clone(),
            host: session.row.host.clone(),
            last_seen_ms: millis(now.saturating_sub(session.seen)),
            opens: tables.opens.count(*id) as u64,
            locks: tables.locks.table.count(*id) as u64,
            leases: tables.leases.count(*id) as u64,
            requests: session.requests,
            identity: session.identity.1.clone(),
            max_level: session.max_level.map_or(0, FeatureLevel::get),
            clock_offset_ms: session.clock_offset_ms,
        });
    status.collect()
}

/// The chunk daemons and clients that an upgrade must not leave behind.
pub(super) fn peers(term: &Subsystems) -> upgrade::Peers {
    let mut clients = sessions(term, |_| true);
    clients.extend(dormant_sessions(term));
    upgrade::Peers { daemons: term.chunks.daemons(), clients }
}

pub(super) fn dormant_sessions(term: &Subsystems) -> Vec<SessionStatus> {
    let silent_before_ms = millis(term.leader.master.settings.session_ttl + EXPIRY_MARGIN);
    let dormant = &term.namespace.tables().dormant;
    let now_ms = dormant.clock_ms(term.leader.now());

    let status = dormant.records().iter().map(|(id, row)| SessionStatus {
        session: id.get(),
        client: row.client.clone(),
        host: row.host.clone(),
        last_seen_ms: now_ms.saturating_sub(row.since_ms) + silent_before_ms,
        opens: row.open_count,
        locks: row.locks.iter().filter(|lock| dormant.is_uncontested(*id, lock)).count() as u64,
        identity: row.identity_name.clone(),
        ..SessionStatus::default()
    });
    status.collect()
}
