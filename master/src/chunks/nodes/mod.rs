//! The chunk daemon registry: each daemon's row and stream, and what the leader has heard from it.

pub(crate) mod admission;
mod capacity;
pub(crate) mod disks;
mod health;
pub(crate) mod health_log;
mod load;
mod orders;
pub(crate) mod reachability;
mod sample;
mod status;
mod windows;

pub(crate) use capacity::space_in;
pub use orders::OrderError;

use super::placement::{self, Domain, Health, Holder};
use crate::leader::clock_skew;
use dfs_env::Clock;
use dfs_proto::limits::{BUSY_DISKS_MAX, COPIES_MIN, REWRITES_MAX, REWRITES_MIN};
use dfs_proto::limits::{NODE_DEAD_MS, NODE_SUSPECT_MS, RECORD_MAX};
use dfs_proto::v1::{self, ErrorCode, Heartbeat, NodeRow, Order, OrderDone};
use dfs_proto::{ByteLen, FeatureLevel, FsError, NodeId};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};

/// Orders that wait to be sent to one daemon.
const ORDER_QUEUE: usize = 256;
/// With less free space, a daemon may have to refuse a record.
const FULL_BELOW: u64 = 2 * RECORD_MAX as u64;

/// A daemon's stream, as long as it lasts.
struct Link {
    instance: u64,
    generation: u64,
    orders: mpsc::Sender<Order>,
    pending: BTreeMap<u64, oneshot::Sender<OrderDone>>,
    probes: reachability::Probes,
}

impl Link {
    fn new(instance: u64, generation: u64, orders: mpsc::Sender<Order>, now: Duration) -> Self {
        Self {
            instance,
            generation,
            orders,
            pending: BTreeMap::new(),
            probes: reachability::Probes::new(now),
        }
    }
}

struct Node {
    row: NodeRow,
    link: Option<Link>,
    /// Time since boot at its last frame, or at the election.
    seen: Duration,
    /// How long it may be silent before it counts as dead.
    dead_after: Duration,
    heartbeat: Option<Heartbeat>,
    /// The newest feature level that the process behind `link` supports.
    max_level: FeatureLevel,
    /// That of the process that attached last.
    release: String,
    /// How far its clock was ahead at its last heartbeat.
    clock_offset_ms: Option<i64>,
    /// Since when even a new access token has expired by its clock.
    rejects_tokens_since: Option<Duration>,
    /// The last time that clients could not append to it.
    append_failures: Option<health::AppendFailures>,
    /// Its first report since it attached is complete.
    reported: bool,
    /// Chunks in its report that this cluster does not know. They are ignored.
    unknown: u64,
    /// Each [`PendingReplicas`] that includes this daemon has a reference.
    pending_replicas: Arc<()>,
    /// The window that is in force. `row` has the one that is stored.
    maintenance: Option<windows::Window>,
}

/// Replicas whose daemons are chosen, and that the state does not list yet. A drain waits for this guard.
#[must_use]
pub struct PendingReplicas {
    _references: Vec<Arc<()>>,
}

/// What a daemon's stream needs.
pub struct Attached {
    pub generation: u64,
    pub orders: mpsc::Receiver<Order>,
}

/// The registry of chunk daemons, behind one leaf lock.
pub struct Nodes {
    clock: Arc<dyn Clock>,
    dead_after: Duration,
    map: Mutex<Table>,
    /// Counts attaches and detaches, so that orders can wait for a daemon to come back.
    links: watch::Sender<u64>,
    /// Held while maintenance windows are stored, so that an older one never overwrites a newer one.
    pub(super) window_turn: tokio::sync::Mutex<()>,
}

struct Table {
    nodes: BTreeMap<NodeId, Node>,
    next_order: u64,
    next_generation: u64,
    /// What samples are drawn from. None: it must be computed again.
    population: Option<sample::Population>,
}

impl Table {
    fn medians(&self) -> load::Medians {
        load::Medians::of(&self.nodes.values().filter_map(Node::load).collect::<Vec<_>>())
    }
}

impl Nodes {
    /// The registry at an election: all registered daemons, none attached yet. A daemon is dead after a
    /// silence of `dead_after`.
    pub fn new(clock: Arc<dyn Clock>, rows: Vec<NodeRow>, now: Duration, dead_after: Duration) -> Self {
        let load = |row: NodeRow| {
            let maintenance =
                row.maintenance.map(|stored| windows::Window::of(stored, clock.system_ms(), now));
            (NodeId(row.node), Node { maintenance, ..Node::new(row, now, dead_after) })
        };
        let nodes = rows.into_iter().map(load).collect();
        let table = Table { nodes, next_order: 1, next_generation: 1, population: None };
        Self {
            clock,
            dead_after,
            map: Mutex::new(table),
            links: watch::Sender::new(0),
            window_turn: tokio::sync::Mutex::default(),
        }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.map.lock()
    }

    /// Checks that a process may attach as this daemon: no other live process may be attached under its id.
    pub fn admit(&self, node: NodeId, instance: u64) -> Result<(), FsError> {
        let now = self.clock.boot();
        let table = self.table();
        let Some(known) = table.nodes.get(&node) else { return Ok(()) };
        let alive = now.saturating_sub(known.seen) < Duration::from_millis(NODE_SUSPECT_MS);
        match &known.link {
            Some(link) if link.instance != instance && alive => Err(FsError::new(
                ErrorCode::ErrorConflict,
                format!("node {:016x} is in use by another daemon at {}", node.get(), known.row.address),
            )),
            Some(_) | None => Ok(()),
        }
    }

    /// Attaches a daemon's new stream, which replaces any older one.
    pub fn attach(&self, row: NodeRow, instance: u64, max_level: FeatureLevel) -> Attached {
        let now = self.clock.boot();
        let (sender, orders) = mpsc::channel(ORDER_QUEUE);
        let mut table = self.table();
        let generation = table.next_generation;
        table.next_generation += 1;

        let id = NodeId(row.node);
        let node = table.nodes.entry(id).or_insert_with(|| Node::new(row.clone(), now, self.dead_after));
        // `row` may have been read before the latest change of these.
        node.row = NodeRow { draining: node.row.draining, maintenance: node.row.maintenance, ..row };
        node.seen = now;
        node.unknown = 0;
        node.reported = false;
        node.max_level = max_level;
        node.link = Some(Link::new(instance, generation, sender, now));
        drop(table);
        self.links.send_modify(|links| *links += 1);
        Attached { generation, orders }
    }

    /// Detaches a daemon's stream. Its orders in flight get no response.
    pub fn detach(&self, node: NodeId, generation: u64) {
        if let Some(node) = self.table().nodes.get_mut(&node)
            && node.link.as_ref().is_some_and(|link| link.generation == generation)
        {
            node.link = None;
        }
        self.links.send_modify(|links| *links += 1);
    }

    /// Ends every daemon's stream, so that the daemons reconnect and send full chunk reports.
    pub fn detach_all(&self) {
        self.table().nodes.values_mut().for_each(|node| node.link = None);
        self.links.send_modify(|links| *links += 1);
    }

    /// Records a frame from a daemon, and its free space if there is a heartbeat. False: a newer stream has
    /// taken over.
    pub fn seen(&self, node: NodeId, generation: u64, heartbeat: Option<Heartbeat>) -> bool {
        let now = self.clock.boot();
        let mut table = self.table();
        let Some(node) = table.nodes.get_mut(&node) else { return false };
        if node.link.as_ref().is_none_or(|link| link.generation != generation) {
            return false;
        }

        node.seen = now;
        if let Some(heartbeat) = heartbeat {
            let first = node.heartbeat.is_none();
            node.clock_offset_ms = clock_skew::offset_ms(heartbeat.now_ms, &*self.clock);

            // Refusing appends is no fault of a full daemon, and distrust would delay its compaction.
            let is_full = heartbeat.total_bytes > 0 && heartbeat.free_bytes < FULL_BELOW;
            if is_full {
                node.append_failures = None;
            }

            node.heartbeat = Some(heartbeat);
            if first {
                table.population = None;
                drop(table);
                // Its space is known from now on: an allocation may be waiting for that.
                self.links.send_modify(|links| *links += 1);
            }
        }

        true
    }

    /// Records that a part of a stream's chunk report has been reconciled. `unknown`: its chunks that this
    /// cluster does not know. `last`: the full report is complete.
    pub fn reported(&self, node: NodeId, generation: u64, unknown: u64, last: bool) {
        if let Some(node) = self.table().nodes.get_mut(&node)
            && node.link.as_ref().is_some_and(|link| link.generation == generation)
        {
            node.unknown += unknown;
            node.reported |= last;
            if last {
                node.note_return();
            }
        }
    }

    /// How many of a daemon's chunks this cluster does not know.
    pub fn unknown_chunks(&self, node: NodeId) -> u64 {
        self.table().nodes.get(&node).map_or(0, |node| node.unknown)
    }

    /// Whether a daemon can be given orders right now.
    pub fn is_attached(&self, node: NodeId) -> bool {
        self.table().nodes.get(&node).is_some_and(|node| node.link.is_some())
    }

    /// Waits for the daemons that this leader has not heard from yet, for as long as an order would.
    pub async fn await_arrivals(&self) {
        let mut links = self.links();
        loop {
            let now = self.clock.boot();
            let time_left = |node: &Node| (node.seen + Duration::from_millis(NODE_DEAD_MS)).checked_sub(now);
            let left = self
                .table()
                .nodes
                .values()
                .filter(|node| node.heartbeat.is_none())
                .filter_map(time_left)
                .max();

            let Some(left) = left else { return };
            if tokio::time::timeout(left, links.changed()).await.is_err() {
                return;
            }
        }
    }

    /// The attached daemons whose chunk report is complete, and that were heard from after `since`.
    pub fn confirmed_since(&self, since: Duration) -> BTreeSet<NodeId> {
        let is_confirmed = |node: &Node| node.link.is_some() && node.reported && node.seen > since;
        self.table().nodes.iter().filter(|(_, node)| is_confirmed(node)).map(|(id, _)| *id).collect()
    }

    /// How many daemons are registered and not drained, whether or not they have attached to this leader.
    pub fn registered(&self) -> usize {
        self.table().nodes.values().filter(|node| !node.row.draining).count()
    }

    /// The host of each daemon that is registered and not drained.
    pub fn hosts(&self) -> Vec<String> {
        self.table()
            .nodes
            .values()
            .filter(|node| !node.row.draining)
            .map(|node| node.row.host.clone())
            .collect()
    }

    /// Whether [`Self::hosts`] has different ones. An outage does not change that.
    pub fn has_several_hosts(&self) -> bool {
        let table = self.table();
        let mut hosts = table.nodes.values().filter(|node| !node.row.draining).map(|node| &node.row.host);
        hosts.next().is_some_and(|first| hosts.any(|host| host != first))
    }

    /// The daemons that hold a chunk's replicas. An unknown daemon is dead.
    pub fn holders(&self, chunk: &v1::ChunkState) -> Vec<Holder> {
        let now = self.clock.boot();
        let table = self.table();
        let holder = |id: &u64| {
            let node = table.nodes.get(&NodeId(*id));
            Holder {
                node: NodeId(*id),
                domain: node.map(Node::domain).unwrap_or_default(),
                health: node.map_or(Health::Dead, |node| node.health(now)),
                draining: node.is_some_and(|node| node.row.draining),
                in_maintenance: node.is_some_and(|node| node.maintenance_left(now).is_some()),
                reported: node.is_some_and(|node| node.reported),
                fill: node.and_then(|node| node.heartbeat.as_ref()).map_or(1000, |beat| {
                    let (free, total) = space_in(beat, chunk.storage_class(), ByteLen(0));
                    placement::fill(free, total)
                }),
            }
        };
        chunk.nodes.iter().map(holder).collect()
    }

    /// Rendezvous hashing: the daemons that serve a key, those that are up first. Other daemons' arrivals and
    /// failures rarely change them.
    pub fn rendezvous(&self, key: u64, count: usize) -> Vec<NodeId> {
        let now = self.clock.boot();
        let mix = |value: u64| (value ^ (value >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let rank = |(id, node): (&NodeId, &Node)| {
            (node.health(now).max(Health::Degraded), node.row.draining, mix(mix(id.get() ^ mix(key))), *id)
        };
        let mut all: Vec<_> = self.table().nodes.iter().map(rank).collect();
        all.sort_unstable();
        all.into_iter().take(count).map(|(.., id)| id).collect()
    }

    /// A daemon's address.
    pub fn address(&self, node: NodeId) -> Option<String> {
        self.table().nodes.get(&node).map(|node| node.row.address.clone())
    }

    /// The ids and the addresses of those of these daemons that are registered, in the same order.
    pub fn addresses(&self, nodes: &[NodeId]) -> (Vec<u64>, Vec<String>) {
        nodes.iter().filter_map(|node| Some((node.get(), self.address(*node)?))).unzip()
    }

    /// Sets whether a daemon is being drained.
    pub fn set_draining(&self, node: NodeId, draining: bool) {
        if let Some(node) = self.table().nodes.get_mut(&node) {
            node.row.draining = draining;
        }
    }

    /// Announces new replicas on these daemons. None: one was drained or removed since it was chosen.
    pub fn begin_replicas(&self, nodes: impl IntoIterator<Item = NodeId>) -> Option<PendingReplicas> {
        let table = self.table();
        let reference = |id| {
            let node = table.nodes.get(&id).filter(|node| !node.row.draining)?;
            Some(Arc::clone(&node.pending_replicas))
        };
        Some(PendingReplicas { _references: nodes.into_iter().map(reference).collect::<Option<_>>()? })
    }

    /// How many replicas are being placed on a daemon. The number cannot rise while the daemon is draining.
    pub fn pending_replicas(&self, node: NodeId) -> usize {
        self.table().nodes.get(&node).map_or(0, |node| Arc::strong_count(&node.pending_replicas) - 1)
    }

    /// A daemon was removed. Its stream ends.
    pub fn remove(&self, node: NodeId) {
        self.table().nodes.remove(&node);
    }

    /// Subscribes to attaches and detaches.
    pub fn links(&self) -> watch::Receiver<u64> {
        self.links.subscribe()
    }

    /// Fills in a replica's address and host. Returns its daemon's health.
    pub fn locate(&self, replica: &mut v1::Replica) -> Health {
        let now = self.clock.boot();
        let table = self.table();
        let Some(node) = table.nodes.get(&NodeId(replica.node)) else { return Health::Dead };
        replica.address.clone_from(&node.row.address);
        replica.host.clone_from(&node.row.host);

        replica.disks = node.heartbeat.as_ref().map_or(0, good_disks);
        node.health(now)
    }

    /// How many copies a daemon may receive at a time.
    pub fn copy_slots(&self, node: NodeId) -> usize {
        self.read_heartbeat(node, busy_disks).unwrap_or(0).max(COPIES_MIN)
    }

    /// How many compactions may run at a time, and how many conversions.
    pub fn rewrite_slots(&self) -> usize {
        let now = self.clock.boot();
        let table = self.table();
        let up = table.nodes.values().filter(|node| node.health(now) == Health::Up);
        let disks: usize = up.filter_map(|node| node.heartbeat.as_ref()).map(busy_disks).sum();
        (disks / 2).clamp(REWRITES_MIN, REWRITES_MAX)
    }

    /// Reads a daemon's last heartbeat, under the table's lock.
    pub fn read_heartbeat<T>(&self, node: NodeId, read: impl FnOnce(&Heartbeat) -> T) -> Option<T> {
        self.table().nodes.get(&node)?.heartbeat.as_ref().map(read)
    }
}

impl Node {
    fn new(row: NodeRow, now: Duration, dead_after: Duration) -> Self {
        Self {
            row,
            link: None,
            seen: now,
            dead_after,
            heartbeat: None,
            max_level: FeatureLevel::V1,
            release: String::new(),
            clock_offset_ms: None,
            rejects_tokens_since: None,
            append_failures: None,
            reported: false,
            unknown: 0,
            pending_replicas: Arc::default(),
            maintenance: None,
        }
    }

    fn load(&self) -> Option<v1::DiskLoad> {
        self.link.as_ref().and(self.heartbeat.as_ref())?.load
    }

    fn domain(&self) -> Domain {
        Domain { host: self.row.host.clone(), rack: self.row.rack.clone() }
    }
}

fn good_disks(heartbeat: &Heartbeat) -> u32 {
    heartbeat.dirs.iter().map(|dir| u32::from(!dir.failed)).sum()
}

/// The disks that background work keeps busy.
fn busy_disks(heartbeat: &Heartbeat) -> usize {
    (good_disks(heartbeat) as usize).min(BUSY_DISKS_MAX)
}

/// A duration in whole milliseconds.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// A daemon as `dfs node ls` shows it.
pub fn hex(node: NodeId) -> tracing::field::DisplayValue<String> {
    tracing::field::display(format!("{:016x}", node.get()))
}

#[cfg(test)]
mod tests {
    use super::*;

    pub fn seconds(seconds: f64) -> Duration {
        Duration::from_secs_f64(seconds)
    }

    pub const DEAD: Duration = Duration::from_millis(NODE_DEAD_MS);

    pub struct Stopped;
    impl Clock for Stopped {
        fn system(&self) -> std::time::SystemTime {
            std::time::UNIX_EPOCH
        }
        fn boot(&self) -> Duration {
            seconds(100.0)
        }
    }

    #[test]
    fn a_placement_is_either_counted_by_a_drain_or_refused() {
        let rows = [1, 2].map(|node| NodeRow { node, ..NodeRow::default() });
        let nodes = Nodes::new(dfs_env::Env::real().clock, rows.into(), Duration::ZERO, Duration::MAX);
        let both = [NodeId(1), NodeId(2)];

        let earlier = nodes.begin_replicas(both);
        nodes.set_draining(NodeId(2), true);
        assert!(nodes.begin_replicas(both).is_none());
        assert_eq!(both.map(|node| nodes.pending_replicas(node)), [1, 1]);

        drop(earlier);
        assert_eq!(both.map(|node| nodes.pending_replicas(node)), [0, 0]);
    }
}
