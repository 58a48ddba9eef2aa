//! JSON of the cluster's status and of changes to its members.

use super::storage::{BackupHold, Conversion, Form, Tier, tiers};
use super::values::{Time, if_set, list};
use crate::format;
use dfs_client::v1;
use dfs_proto::FeatureLevel;
use dfs_proto::monitor::status::is_upgrade_available;
use schemars::JsonSchema;
use serde::Serialize;

/// The state of the cluster. `dfs status --ready` prints nothing.
#[derive(Serialize, JsonSchema)]
pub struct Status {
    /// The cluster's id.
    pub cluster_id: String,
    /// The id of the cluster's history. Null if the leader does not report one.
    pub history: Option<String>,
    /// `off`, `optional` or `required`.
    pub authentication: String,
    /// A message for each problem.
    pub warnings: Vec<String>,
    /// The number of open intrusion alerts.
    pub open_alerts: u64,
    /// The Raft term.
    pub term: u64,
    /// The index of the last applied log entry.
    pub applied: u64,
    /// The log index of the latest checkpoint.
    pub snapshot: u64,
    /// The leader's metadata cache.
    pub state_cache: StateCache,
    /// The cluster's feature level.
    pub level: u32,
    /// The newest level that the leader supports.
    pub max_level: u32,
    /// Whether `dfs cluster upgrade` would raise the level.
    pub upgrade_available: bool,
    /// A message for each server that prevents the upgrade.
    pub upgrade_blockers: Vec<String>,
    /// The members of the Raft group.
    pub masters: Vec<Master>,
    /// The chunk daemons.
    pub nodes: Vec<Node>,
    /// The clients. Empty without `--clients`.
    pub sessions: Vec<Session>,
    /// The number of inodes.
    pub files: u64,
    /// The removed files that are still open.
    pub orphans: u64,
    /// The number of chunks.
    pub chunks: u64,
    /// The data of files, snapshots and the trash, without replication.
    pub live_bytes: u64,
    /// The data that empty disks would hold with the default replication factor.
    pub total_bytes: u64,
    /// The free space, as in `dfs df`.
    pub free_bytes: u64,
    /// The default replication factor.
    pub replicas: u32,
    /// The replicas that a write waits for by default. Null if the leader does not report it.
    pub min_replicas: Option<u32>,
    /// The default chunk size in bytes.
    pub chunk_size: u64,
    /// The chunks with too few replicas.
    pub under_replicated: u64,
    /// The chunks with too many replicas.
    pub surplus: u64,
    /// The chunks with file data that no chunk daemon has, not even one that is down.
    pub lost_chunks: u64,
    /// The chunks without a replica on a live chunk daemon.
    pub unavailable_chunks: u64,
    /// The chunks that wait to be sealed.
    pub waiting_seal: u64,
    /// The files with a pending change of their replication.
    pub reviews: u64,
    /// The progress of re-replication.
    pub repair: Repair,
    /// The progress of compaction.
    pub compaction: Compaction,
    /// The file data by storage form.
    pub forms: Vec<Form>,
    /// The tiers.
    pub tiers: Vec<Tier>,
    /// The progress of erasure coding.
    pub erasure: Conversion,
    /// The progress of tiering.
    pub tiering: Conversion,
    /// When the newest automatic backup was taken. Null if there is none.
    pub last_backup: Option<Time>,
    /// The backups of `dfs-master backup` whose chunks are kept.
    pub backups: Vec<BackupHold>,
    /// The space that only backups hold, with all replicas.
    pub backup_held_bytes: u64,
}

impl Status {
    pub fn new(status: &v1::StatusReply, overview: &v1::OverviewReply) -> Self {
        let storage = status.storage.clone().unwrap_or_default();

        Self {
            cluster_id: status.cluster_id.clone(),
            history: if_set(&status.history),
            authentication: if_set(&status.authentication).unwrap_or_else(|| "off".to_owned()),
            warnings: status.warnings.clone(),
            open_alerts: status.open_alerts,
            term: status.term,
            applied: status.applied,
            snapshot: status.snapshot,
            state_cache: status.state_cache.unwrap_or_default().into(),
            level: FeatureLevel::of(status.level).get(),
            max_level: FeatureLevel::of(status.max_level).get(),
            upgrade_available: is_upgrade_available(status),
            upgrade_blockers: status.upgrade_blockers.clone(),
            masters: Master::list(&status.masters, overview),
            nodes: Node::list(&status.nodes, overview),
            sessions: status.sessions.iter().map(|session| Session::new(session, overview)).collect(),
            files: status.files,
            orphans: status.orphans,
            chunks: status.chunks,
            live_bytes: status.live_bytes,
            total_bytes: status.total_bytes,
            free_bytes: status.free_bytes,
            replicas: status.replicas,
            min_replicas: if_set(&status.min_replicas),
            chunk_size: status.chunk_size,
            under_replicated: status.under_replicated,
            surplus: status.surplus,
            lost_chunks: status.lost_chunks,
            unavailable_chunks: status.unavailable_chunks,
            waiting_seal: status.waiting_seal,
            reviews: status.reviews,
            repair: status.repair.unwrap_or_default().into(),
            compaction: status.compaction.unwrap_or_default().into(),
            forms: list(&storage.forms),
            tiers: tiers(&storage),
            erasure: storage.coding.unwrap_or_default().into(),
            tiering: storage.tiering.unwrap_or_default().into(),
            last_backup: overview.backups.as_ref().and_then(|all| Time::if_set(all.backups.last()?.taken_ms)),
            backups: list(&status.backups),
            backup_held_bytes: status.backup_held_bytes,
        }
    }
}

/// A member of the Raft group.
#[derive(Serialize, JsonSchema)]
pub struct Master {
    /// Its number.
    pub id: u64,
    /// Its advertised address.
    pub address: String,
    /// Whether it leads.
    pub leader: bool,
    /// False while it is a learner.
    pub voter: bool,
    /// The index of the last log entry that it is known to have.
    pub matched: u64,
    /// Its release, if it has reported one.
    pub release: Option<String>,
    /// The newest feature level that it supports, if known.
    pub max_level: Option<u32>,
    /// How far its clock is ahead of the leader's, if known.
    pub clock_offset_ms: Option<i64>,
}

impl Master {
    pub fn list(masters: &[v1::MasterStatus], overview: &v1::OverviewReply) -> Vec<Self> {
        masters.iter().map(|master| Self::new(master, overview)).collect()
    }

    fn new(master: &v1::MasterStatus, overview: &v1::OverviewReply) -> Self {
        Self {
            id: master.id,
            address: master.address.clone(),
            leader: master.leader,
            voter: master.voter,
            matched: master.matched,
            release: overview.master_release(master.id).map(str::to_owned),
            max_level: if_set(&master.max_level),
            clock_offset_ms: master.clock_offset_ms,
        }
    }
}

/// A chunk daemon.
#[derive(Serialize, JsonSchema)]
pub struct Node {
    /// Its id as 16 hexadecimal digits, because many JSON readers round large numbers.
    pub node: String,
    /// Its advertised address.
    pub address: String,
    /// Its host, as a failure domain.
    pub host: String,
    /// Its rack; may be empty.
    pub rack: String,
    /// `up`, `suspect` or `dead`.
    pub state: String,
    /// Whether it is drained, or being drained.
    pub draining: bool,
    /// The seconds that are left of its maintenance, if it is under maintenance.
    pub maintenance_s: Option<u64>,
    /// The number of its chunks.
    pub chunks: u64,
    /// Its damaged or missing replicas.
    pub flawed: u64,
    /// Its capacity; 0 until it has reported to this leader.
    pub total_bytes: u64,
    /// Its used space.
    pub used_bytes: u64,
    /// Its free space.
    pub free_bytes: u64,
    /// The time since the leader last heard from it.
    pub last_seen_ms: u64,
    /// Its release, if it has reported one.
    pub release: Option<String>,
    /// The newest feature level that it supports, if known.
    pub max_level: Option<u32>,
    /// How far its clock is ahead of the leader's, if known.
    pub clock_offset_ms: Option<i64>,
}

impl Node {
    pub fn list(nodes: &[v1::NodeStatus], overview: &v1::OverviewReply) -> Vec<Self> {
        nodes.iter().map(|node| Self::new(node, overview)).collect()
    }

    fn new(node: &v1::NodeStatus, overview: &v1::OverviewReply) -> Self {
        Self {
            node: format::node_id(node.node),
            address: node.address.clone(),
            host: node.host.clone(),
            rack: node.rack.clone(),
            state: node.state.clone(),
            draining: node.draining,
            maintenance_s: overview.maintenance_s(node.node),
            chunks: node.chunks,
            flawed: node.flawed,
            total_bytes: node.total_bytes,
            used_bytes: node.used_bytes,
            free_bytes: node.free_bytes,
            last_seen_ms: node.last_seen_ms,
            release: overview.node_release(node.node).map(str::to_owned),
            max_level: if_set(&node.max_level),
            clock_offset_ms: node.clock_offset_ms,
        }
    }
}

/// The session of a client.
#[derive(Serialize, JsonSchema)]
pub struct Session {
    /// The number for `dfs client evict`.
    pub session: u64,
    /// The name that the client reports.
    pub client: String,
    /// The host that the client reports.
    pub host: String,
    /// Its identity. Null without a credential.
    pub identity: Option<String>,
    /// Whether the client is silent, and keeps its open files and uncontested locks.
    pub dormant: bool,
    /// The time since the leader last heard from it.
    pub last_seen_ms: u64,
    /// The number of its open files.
    pub opens: u64,
    /// The number of its locks.
    pub locks: u64,
    /// The number of its leases.
    pub leases: u64,
    /// Its requests to this leader.
    pub requests: u64,
    /// Its release, if it has reported one.
    pub release: Option<String>,
    /// The newest feature level that it supports, if known.
    pub max_level: Option<u32>,
    /// How far its clock is ahead of the leader's, if known.
    pub clock_offset_ms: Option<i64>,
}

impl Session {
    fn new(session: &v1::SessionStatus, overview: &v1::OverviewReply) -> Self {
        Self {
            session: session.session,
            client: session.client.clone(),
            host: session.host.clone(),
            identity: if_set(&session.identity),
            dormant: overview.is_dormant(session),
            last_seen_ms: session.last_seen_ms,
            opens: session.opens,
            locks: session.locks,
            leases: session.leases,
            requests: session.requests,
            release: overview.client_release(session.session).map(str::to_owned),
            max_level: if_set(&session.max_level),
            clock_offset_ms: session.clock_offset_ms,
        }
    }
}

/// The progress of re-replication. Totals count from the leader's election.
#[derive(Serialize, JsonSchema)]
pub struct Repair {
    /// The queued chunks.
    pub waiting: u64,
    /// The copies in progress.
    pub copying: u64,
    /// The completed copies.
    pub copied: u64,
    /// The bytes of the completed copies.
    pub copied_bytes: u64,
    /// The failed copies.
    pub failed: u64,
    /// The recent rate.
    pub bytes_per_second: u64,
    /// The replicas that are known to be damaged or missing.
    pub flawed: u64,
}

impl From<v1::RepairStatus> for Repair {
    fn from(repair: v1::RepairStatus) -> Self {
        Self {
            waiting: repair.waiting,
            copying: repair.copying,
            copied: repair.copied,
            copied_bytes: repair.copied_bytes,
            failed: repair.failed,
            bytes_per_second: repair.bytes_per_second,
            flawed: repair.flawed,
        }
    }
}

/// The progress of compaction. Totals count from the leader's election.
#[derive(Serialize, JsonSchema)]
pub struct Compaction {
    /// The sparse chunks that are queued or in progress.
    pub waiting: u64,
    /// Their reclaimable space, for one replica.
    pub waiting_bytes: u64,
    /// The compactions in progress.
    pub running: u64,
    /// The compacted chunks.
    pub compacted: u64,
    /// The bytes that were copied.
    pub moved_bytes: u64,
    /// The failed compactions.
    pub failed: u64,
    /// The slices that were merged into longer ones.
    pub defragmented: u64,
}

impl From<v1::CompactionStatus> for Compaction {
    fn from(compaction: v1::CompactionStatus) -> Self {
        Self {
            waiting: compaction.waiting,
            waiting_bytes: compaction.waiting_bytes,
            running: compaction.running,
            compacted: compaction.compacted,
            moved_bytes: compaction.moved_bytes,
            failed: compaction.failed,
            defragmented: compaction.defragmented,
        }
    }
}

/// A sample of the leader's metadata reads since that master started.
#[derive(Serialize, JsonSchema)]
pub struct StateCache {
    /// The sampled reads.
    pub watched: u64,
    /// The sampled reads that the cache served.
    pub hits: u64,
}

impl From<v1::StateCacheStatus> for StateCache {
    fn from(cache: v1::StateCacheStatus) -> Self {
        Self { watched: cache.watched, hits: cache.hits }
    }
}

/// The maintenance that was set or ended.
#[derive(Serialize, JsonSchema)]
pub struct Maintenance {
    /// The ids of the chunk daemons.
    pub nodes: Vec<String>,
    /// How long it lasts; 0 if it was ended.
    pub seconds: u64,
    /// Whether the next leader knows of it.
    pub survives_elections: bool,
}

/// Whether servers can be stopped together.
#[derive(Serialize, JsonSchema)]
pub struct StopVerdict {
    /// True if they can.
    pub ok: bool,
    /// The ids of the chunk daemons that were checked.
    pub nodes: Vec<String>,
    /// The ids of the masters that were checked.
    pub masters: Vec<u64>,
    /// Why they cannot.
    pub obstacles: Vec<String>,
    /// Risks that waiting would not remove.
    pub notes: Vec<String>,
}

/// The chunk daemon that was changed.
#[derive(Serialize, JsonSchema)]
pub struct NodeChange {
    /// Its id.
    pub node: String,
    /// `draining`, `empty`, `in use` or `removed`.
    pub state: &'static str,
}

/// The master that was added.
#[derive(Serialize, JsonSchema)]
pub struct MasterAdded {
    /// Its number.
    pub master: u64,
    /// Whether it has caught up and votes.
    pub voter: bool,
}

/// The master that was removed.
#[derive(Serialize, JsonSchema)]
pub struct MasterRemoved {
    /// Its number.
    pub master: u64,
    /// False if it was not a member.
    pub removed: bool,
}

/// The session that was evicted.
#[derive(Serialize, JsonSchema)]
pub struct Evicted {
    /// Its number.
    pub session: u64,
    /// Always true: otherwise the command fails.
    pub ended: bool,
}

/// The result of raising the feature level.
#[derive(Serialize, JsonSchema)]
pub struct Upgrade {
    /// The level now.
    pub level: u32,
    /// The level before.
    pub previous_level: u32,
    /// Whether the level has changed.
    pub raised: bool,
}
