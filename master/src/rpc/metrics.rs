//! The metrics of a master. Only the leader exports those of the whole cluster, whose names begin with
//! `dfs_cluster_`.

use super::session_stream::{RANGE_GRANTS, RECALLS};
use super::status::{Warnings, overview};
use crate::leader::store_failed;
use crate::leader::supervisor::Supervisor;
use crate::state::audit::read;
use crate::state::usage::{self, Limit};
use crate::subsystems::Subsystems;
use dfs_proto::v1::alert::Rule;
use dfs_proto::v1::{NodeStatus, StatusReply};
use dfs_telemetry::{Scrape, Source};
use std::io;

/// The quotas that are examined, and the fullest of them that are exported.
const QUOTAS_READ: usize = 10_000;
const QUOTAS_EXPORTED: usize = 100;

impl Source for Supervisor<Subsystems> {
    fn ready(&self) -> Result<(), &'static str> {
        self.master.node.leadership().borrow().leader.as_ref().map(drop).ok_or("no leader is known")
    }

    fn scrape(&self, scrape: &mut Scrape) {
        let master = &self.master;
        let term = self.current();
        let raft = master.node.status();
        let cache = master.node.cache_hits();
        scrape.gauge("master_leader", "Whether this master leads", term.is_some());
        scrape.counter("master_raft_elections", "The Raft term, which every election raises", raft.term);
        scrape.counter("master_raft_applied_entries", "The last applied log entry", raft.applied);
        scrape.gauge(
            "master_raft_unapplied_entries",
            "Log entries that are not applied yet",
            raft.last_log.saturating_sub(raft.applied),
        );

        scrape.counters(
            "master_cache_lookups",
            "Sampled reads of the metadata cache",
            "result",
            &[("hit", cache.hits), ("miss", cache.watched.saturating_sub(cache.hits))],
        );

        scrape.counter("master_lease_recalls", "Lease recalls sent to clients", RECALLS.get());
        scrape.counter(
            "master_range_leases",
            "Range leases granted or extended, for files with several writers",
            RANGE_GRANTS.get(),
        );
        scrape.counter(
            "master_authentication_failures",
            "Calls and certificates that were refused",
            master.refusals.count.get(),
        );

        if let Ok(space) = master.env.disk.space(&master.settings.data) {
            scrape.gauge(
                "master_disk_free_bytes",
                "Free space on the disk of the data directory",
                space.free_bytes,
            );
        }

        scrape.certificate(&master.env);
        let Some(term) = term else { return };
        if let Ok(status) = overview(&term, &mut Warnings::default()) {
            members(scrape, &status, raft.last_log);
            super::servers::report::scrape(scrape, &term.chunks, &status);
            storage(scrape, &status);
            super::storage::scrape(scrape, &status.storage.unwrap_or_default());
        }

        sessions(scrape, &term);
        super::backups::scrape(scrape, &term);
        crate::space::report::scrape(scrape, &term.chunks);
        if let Ok(mirrors) = super::overview::mirrors(&term) {
            mirrors.scrape(scrape);
        }
        if let Err(error) = quotas(scrape, &term).and_then(|()| audit(scrape, &term)) {
            store_failed("collecting metrics", &error);
        }
    }
}

fn members(scrape: &mut Scrape, status: &StatusReply, last_log: u64) {
    let masters = || status.masters.iter();
    scrape.gauges(
        "cluster_master_up",
        "Whether a master answers the leader",
        "master",
        masters().map(|master| (master.id, !master.silent)),
    );

    scrape.gauges(
        "cluster_raft_lag_entries",
        "Log entries that a master lacks",
        "master",
        masters().map(|master| (master.id, last_log.saturating_sub(master.matched))),
    );

    let nodes = |value: fn(&NodeStatus) -> bool| {
        status.nodes.iter().map(move |node| (format!("{:016x}", node.node), value(node)))
    };
    scrape.gauges(
        "cluster_chunkd_up",
        "Whether a chunk daemon is neither suspect nor dead",
        "node",
        nodes(|node| node.state == "up"),
    );

    scrape.gauges(
        "cluster_chunkd_disk_failed",
        "Whether a data directory of a chunk daemon has failed",
        "node",
        nodes(|node| node.failed_directories > 0),
    );
}

fn storage(scrape: &mut Scrape, status: &StatusReply) {
    let repair = status.repair.unwrap_or_default();
    let compaction = status.compaction.unwrap_or_default();
    for (name, help, value) in [
        ("cluster_capacity_bytes", "Usable space at the default replication factor", status.total_bytes),
        ("cluster_free_bytes", "The part of the usable space that is free, as in statfs", status.free_bytes),
        ("cluster_live_bytes", "The data of files, snapshots and the trash, counted once", status.live_bytes),
        (
            "cluster_backup_held_bytes",
            "Space that only backups hold, over all replicas",
            status.backup_held_bytes,
        ),
        ("cluster_inodes", "Files and directories", status.files),
        ("cluster_chunks", "Chunks, each counted once", status.chunks),
        ("cluster_under_replicated_chunks", "Chunks with too few replicas", status.under_replicated),
        (
            "cluster_unavailable_chunks",
            "Chunks without a replica on a daemon that is up",
            status.unavailable_chunks,
        ),
        ("cluster_lost_chunks", "Chunks with file data that no chunk daemon has", status.lost_chunks),
        ("cluster_damaged_replicas", "Replicas that are corrupt or missing", repair.flawed),
        (
            "cluster_repair_pending_chunks",
            "Chunks that await a copy or are being copied",
            repair.waiting + repair.copying,
        ),
        (
            "cluster_compaction_pending_bytes",
            "What compaction will free on each replica",
            compaction.waiting_bytes,
        ),
    ] {
        scrape.gauge(name, help, value);
    }

    scrape.counters(
        "cluster_repair_copies",
        "Copies of replicas under this leader",
        "result",
        &[("ok", repair.copied), ("failed", repair.failed)],
    );

    scrape.counter("cluster_repair_bytes", "Data copied for repair under this leader", repair.copied_bytes);
    scrape.counter(
        "cluster_compaction_bytes",
        "Data moved by compaction under this leader",
        compaction.moved_bytes,
    );
    scrape.counter("cluster_defragmented_slices", "Slices merged under this leader", compaction.defragmented);
}

fn sessions(scrape: &mut Scrape, term: &Subsystems) {
    let loads =
        term.chunks.nodes.loads().into_iter().map(|daemon| (format!("{:016x}", daemon.node), daemon.slow));
    scrape.gauges(
        "cluster_chunkd_slow",
        "Whether readers avoid a chunk daemon for its disk load",
        "node",
        loads,
    );
    let tables = term.namespace.tables();
    scrape.gauge("cluster_sessions", "Client sessions", tables.sessions.len());
    scrape.gauge("cluster_dormant_sessions", "Sessions of silent clients", tables.dormant.records().len());
    scrape.gauge("cluster_dormant_files", "Removed files kept for silent clients", tables.opens.held_count());
    scrape.gauge("cluster_leases", "Leases that clients hold", tables.leases.total());
}

fn quotas(scrape: &mut Scrape, term: &Subsystems) -> io::Result<()> {
    let ratio = |limit: &Limit| {
        let of = |used: u64, quota: Option<u64>| quota.map_or(0.0, |quota| used as f64 / quota.max(1) as f64);
        of(limit.usage.bytes, limit.quota.bytes)
            .max(of(limit.usage.files + limit.usage.directories, limit.quota.files))
    };

    let mut limits = usage::quotas(&*term.leader.kv(), QUOTAS_READ)?;
    limits.sort_by(|one, other| ratio(other).total_cmp(&ratio(one)));
    limits.truncate(QUOTAS_EXPORTED);
    scrape.gauges(
        "cluster_quota_used_ratio",
        "The used share of a quota, in bytes or files",
        "inode",
        limits.iter().map(|limit| (limit.dir, ratio(limit))),
    );

    scrape.gauges(
        "cluster_quota_used_bytes",
        "The size of a directory that has a quota",
        "inode",
        limits.iter().map(|limit| (limit.dir, limit.usage.bytes)),
    );

    scrape.gauge(
        "cluster_trash_bytes",
        "The data of the files in the trash",
        term.leader.master.tree().trash_bytes,
    );
    Ok(())
}

fn audit(scrape: &mut Scrape, term: &Subsystems) -> io::Result<()> {
    let log = read::state(&*term.leader.kv())?;
    let alerts = read::alerts(&*term.leader.kv())?.alerts;
    scrape.counter("cluster_audit_records", "Records written to the audit log", log.next);
    scrape.counter(
        "cluster_audit_dropped_records",
        "Records that this leader could not write",
        term.monitor.dropped_records(),
    );
    scrape.gauge("cluster_audit_bytes", "The size of the audit log", log.bytes);
    let open =
        |rule: Rule| (rule.name(), alerts.iter().filter(|alert| alert.open && alert.rule() == rule).count());
    scrape.gauges("cluster_open_alerts", "Open intrusion alerts", "rule", Rule::ALL.map(open));
    Ok(())
}
