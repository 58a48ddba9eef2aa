//! The chunk daemon registry: each daemon's health and free space as the leader sees them, and the channel
//! for orders to it.

pub(crate) mod admission;
pub(crate) mod health_log;
mod load;
mod sample;
mod windows;

use super::placement::{self, Candidate, Domain, Health, Holder};
use crate::leader::clock_skew;
use dfs_env::Clock;
use dfs_proto::limits::{HEARTBEAT_MS, NODE_DEAD_MS, NODE_SUSPECT_MS, OPERATION_MS, RECORD_MAX};
use dfs_proto::v1::{self, ErrorCode, Heartbeat, NodeRow, NodeStatus, Order, OrderDone, order};
use dfs_proto::{ByteLen, FeatureLevel, FsError, NodeId};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

/// Orders that wait to be sent to one daemon.
const ORDER_QUEUE: usize = 256;
/// With less free space, a daemon may have to refuse a record.
const FULL_BELOW: u64 = 2 * RECORD_MAX as u64;

/// Reports of failed appends within this time count as one incident.
const INCIDENT: Duration = Duration::from_secs(2);
/// How long one incident makes a daemon doubted, and how long a second one makes it suspect and then
/// distrusted.
const DEGRADED_TIME: Duration = Duration::from_secs(5);
const SUSPECT_TIME: Duration = Duration::from_secs(3);
const UNRELIABLE_TIME: Duration = Duration::from_secs(10);
/// A daemon whose clock is past the end of new tokens is suspect after this time. A new leader has set the
/// cluster time by then.
const FAST_CLOCK_TIME: Duration = Duration::from_secs(5);
/// An incident counts as repeated if the previous one began within this time.
const REPEAT_WINDOW: Duration = Duration::from_secs(30);
/// A daemon that clients complain about and that missed its last heartbeat is not doubted but suspect.
const BEAT_MISSED: Duration = Duration::from_millis(HEARTBEAT_MS * 3 / 2);

/// Why an order was not carried out.
#[derive(Debug, thiserror::Error)]
pub enum OrderError {
    #[error("the daemon is unavailable")]
    Away,
    #[error("the daemon did not answer in time")]
    TimedOut,
    #[error("the daemon refused: {0}")]
    Refused(FsError),
    /// The daemon timed out waiting for its disk, which says nothing about the replica. If the disk stays
    /// slow, the daemon reports it as failed, with all its replicas.
    #[error("the daemon's disk is too slow: {0}")]
    Slow(FsError),
}

/// A daemon's stream, as long as it lasts.
struct Link {
    instance: u64,
    generation: u64,
    orders: mpsc::Sender<Order>,
    pending: BTreeMap<u64, oneshot::Sender<OrderDone>>,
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
    /// How far its clock was ahead at its last heartbeat.
    clock_offset_ms: Option<i64>,
    /// Since when even a new access token has expired by its clock.
    rejects_tokens_since: Option<Duration>,
    /// The last time that clients could not append to it.
    append_failures: Option<AppendFailures>,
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

/// Client reports of failed appends. A daemon that sends heartbeats may still be unreachable or too slow for
/// a client. Excluding it at the first report would cost new chunks a replica whenever a machine is busy;
/// never excluding it would fail some clients for ever.
#[derive(Clone, Copy, Debug)]
struct AppendFailures {
    /// When the incident began.
    since: Duration,
    repeated: bool,
}

/// What a daemon's stream needs.
pub struct Attached {
    pub generation: u64,
    pub orders: mpsc::Receiver<Order>,
}

/// Space of all daemons that are not dead, in bytes.
#[derive(Clone, Copy, Default, Debug)]
pub struct Space {
    pub total: u64,
    pub free: u64,
    /// Bytes used by chunks.
    pub chunks: u64,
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
        node.link = Some(Link { instance, generation, orders: sender, pending: BTreeMap::new() });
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

    pub fn set_rejects_tokens(&self, node: NodeId, rejects: bool) {
        let now = self.clock.boot();
        if let Some(node) = self.table().nodes.get_mut(&node) {
            node.rejects_tokens_since = rejects.then(|| node.rejects_tokens_since.unwrap_or(now));
        }
    }

    /// Records that a client could not append to this daemon.
    pub fn suspect(&self, node: NodeId) {
        let now = self.clock.boot();
        if let Some(node) = self.table().nodes.get_mut(&node) {
            let since = match node.append_failures {
                Some(last) if now < last.since + INCIDENT => return,
                last => last.map(|last| last.since),
            };
            let repeated = since.is_some_and(|since| now < since + REPEAT_WINDOW);
            node.append_failures = Some(AppendFailures { since: now, repeated });
        }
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

    /// Delivers a daemon's response to an order.
    pub fn done(&self, node: NodeId, generation: u64, done: OrderDone) {
        let waiting = self
            .table()
            .nodes
            .get_mut(&node)
            .and_then(|node| node.link.as_mut())
            .filter(|link| link.generation == generation)
            .and_then(|link| link.pending.remove(&done.id));
        if let Some(waiting) = waiting {
            // The caller may have stopped waiting.
            let _late = waiting.send(done);
        }
    }

    /// Sends an order and waits for the result. Waits for a detached daemon to return, unless it is gone. If
    /// the stream breaks, the order is sent again: all orders are idempotent.
    pub async fn order(
        &self,
        term: u64,
        node: NodeId,
        op: &order::Op,
        deadline: Instant,
    ) -> Result<OrderDone, OrderError> {
        let mut links = self.links.subscribe();
        loop {
            links.borrow_and_update();
            let Some((orders, order, answer)) = self.prepare(term, node, op) else {
                if self.is_gone(node) {
                    return Err(OrderError::Away);
                }

                // Poll once a second: no event signals that a daemon is gone.
                let look = deadline.min(Instant::now() + Duration::from_secs(1));
                match tokio::time::timeout_at(look, links.changed()).await {
                    Ok(_) => {}
                    Err(_) if look < deadline => {}
                    Err(_) => return Err(OrderError::Away),
                }
                continue;
            };

            let id = order.id;
            let result = tokio::time::timeout_at(deadline, async {
                orders.send(order).await.ok()?;
                answer.await.ok()
            })
            .await;

            match result {
                Ok(Some(OrderDone { failure: Some(failure), .. })) => {
                    let error = FsError::from(failure);
                    let is_slow = error.code == ErrorCode::ErrorTimedOut;
                    return Err(if is_slow { OrderError::Slow(error) } else { OrderError::Refused(error) });
                }
                Ok(Some(done)) => return Ok(done),
                Ok(None) => {
                    // The stream broke and will be detached in a moment. Do not spin until then.
                    let soon = deadline.min(Instant::now() + Duration::from_millis(50));
                    let _noted_or_not = tokio::time::timeout_at(soon, links.changed()).await;
                }
                Err(_) => {
                    self.forget_order(node, id);
                    return Err(OrderError::TimedOut);
                }
            }
        }
    }

    fn prepare(
        &self,
        term: u64,
        node: NodeId,
        op: &order::Op,
    ) -> Option<(mpsc::Sender<Order>, Order, oneshot::Receiver<OrderDone>)> {
        let mut table = self.table();
        let id = table.next_order;
        table.next_order += 1;
        let link = table.nodes.get_mut(&node)?.link.as_mut()?;
        let (sender, answer) = oneshot::channel();
        link.pending.insert(id, sender);
        Some((link.orders.clone(), Order { id, term, op: Some(op.clone()) }, answer))
    }

    fn forget_order(&self, node: NodeId, id: u64) {
        if let Some(link) = self.table().nodes.get_mut(&node).and_then(|node| node.link.as_mut()) {
            link.pending.remove(&id);
        }
    }

    /// Whether a daemon can be given orders right now.
    pub fn is_attached(&self, node: NodeId) -> bool {
        self.table().nodes.get(&node).is_some_and(|node| node.link.is_some())
    }

    /// A daemon's health. An unknown daemon is dead.
    pub fn health(&self, node: NodeId) -> Health {
        let now = self.clock.boot();
        self.table().nodes.get(&node).map_or(Health::Dead, |node| node.health(now))
    }

    /// The registered daemons that are dead.
    pub fn dead(&self) -> Vec<NodeId> {
        let now = self.clock.boot();
        self.table()
            .nodes
            .iter()
            .filter(|(_, node)| node.health(now) == Health::Dead)
            .map(|(id, _)| *id)
            .collect()
    }

    /// The attached daemons whose chunk report is complete, and that were heard from after `since`.
    pub fn confirmed_since(&self, since: Duration) -> BTreeSet<NodeId> {
        let is_confirmed = |node: &Node| node.link.is_some() && node.reported && node.seen > since;
        self.table().nodes.iter().filter(|(_, node)| is_confirmed(node)).map(|(id, _)| *id).collect()
    }

    /// Whether a daemon is unknown, or has been silent too long to wait for. Its replicas may still count.
    pub fn is_gone(&self, node: NodeId) -> bool {
        let now = self.clock.boot();
        let gone = Duration::from_millis(NODE_DEAD_MS);
        self.table().nodes.get(&node).is_none_or(|node| now.saturating_sub(node.seen) >= gone)
    }

    /// Whether the operator has given a daemon up: it is dead, drained and not under maintenance. Its replicas
    /// are not expected back.
    pub fn is_given_up(&self, node: NodeId) -> bool {
        let now = self.clock.boot();
        self.table().nodes.get(&node).is_some_and(|node| {
            node.health(now) == Health::Dead && node.row.draining && node.maintenance_left(now).is_none()
        })
    }

    /// Whether a replica that a daemon misses may be on a disk of it that has failed or is not mounted.
    pub fn lacks_disk(&self, node: NodeId) -> bool {
        self.read_heartbeat(node, |beat| beat.dirs.iter().any(|dir| dir.failed)) == Some(true)
    }

    /// The daemons for placement to choose from.
    pub fn candidates(&self) -> Vec<Candidate> {
        self.candidates_for(ByteLen(0))
    }

    /// The candidates for a chunk that initially needs `least` bytes.
    pub fn candidates_for(&self, least: ByteLen) -> Vec<Candidate> {
        let now = self.clock.boot();
        let table = self.table();
        let medians = table.medians();
        table.nodes.values().filter_map(|node| node.candidate(now, least, &medians)).collect()
    }

    /// Whether all daemons that take chunks have reported less free space than `least`. A recently seen
    /// daemon counts too, because it may return before the writer gives up. With a `quorum` above 1 it
    /// suffices that fewer daemons than that have space.
    pub fn are_full(&self, least: ByteLen, quorum: usize) -> bool {
        let now = self.clock.boot();
        let gone = Duration::from_millis(OPERATION_MS);
        let table = self.table();
        let mut taking = table
            .nodes
            .values()
            .filter(|node| !node.row.draining && now.saturating_sub(node.seen) < gone)
            .peekable();
        let is_full = |node: &Node| node.heartbeat.as_ref().is_some_and(|beat| free_for(beat, least) < least);
        taking.peek().is_some() && taking.filter(|node| !is_full(node)).count() < quorum
    }

    /// Whether silent daemons leave fewer than `quorum` to take new chunks. Clients' reports do not count.
    pub fn too_few_respond(&self, quorum: usize) -> bool {
        let now = self.clock.boot();
        let table = self.table();
        let taking = || table.nodes.values().filter(|node| !node.row.draining);
        taking().filter(|node| node.responds(now)).count() < quorum.min(taking().count())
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
                    placement::fill(ByteLen(beat.free_bytes), ByteLen(beat.total_bytes))
                }),
            }
        };
        chunk.nodes.iter().map(holder).collect()
    }

    /// Adjusts a daemon's free space, until its next heartbeat, for bytes that it is about to store or
    /// delete. Otherwise all decisions between two heartbeats would choose the same emptiest daemon and
    /// overfill it.
    pub fn expect_bytes(&self, node: NodeId, more: i64) {
        let mut table = self.table();
        if let Some(beat) = table.nodes.get_mut(&node).and_then(|node| node.heartbeat.as_mut()) {
            beat.free_bytes = beat.free_bytes.saturating_sub_signed(more).min(beat.total_bytes);
        }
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
        node.health(now)
    }

    /// Reads a daemon's last heartbeat, under the table's lock.
    pub fn read_heartbeat<T>(&self, node: NodeId, read: impl FnOnce(&Heartbeat) -> T) -> Option<T> {
        self.table().nodes.get(&node)?.heartbeat.as_ref().map(read)
    }

    /// Space of the daemons that are not dead.
    pub fn space(&self) -> Space {
        let now = self.clock.boot();
        let table = self.table();
        let mut space = Space::default();
        for node in table.nodes.values().filter(|node| node.health(now) != Health::Dead) {
            if let Some(heartbeat) = &node.heartbeat {
                space.total = space.total.saturating_add(heartbeat.total_bytes);
                space.free = space.free.saturating_add(heartbeat.free_bytes);
                space.chunks = space.chunks.saturating_add(heartbeat.used_bytes);
            }
        }
        space
    }

    /// Every daemon with its disk load.
    pub fn loads(&self) -> Vec<v1::DaemonLoad> {
        let now = self.clock.boot();
        let table = self.table();
        let medians = table.medians();
        let of = |node: &Node| v1::DaemonLoad {
            node: node.row.node,
            address: node.row.address.clone(),
            state: node.health(now).name().to_owned(),
            load: node.load(),
            slow: medians.slowness(node.load()) >= load::SLOW,
        };
        table.nodes.values().map(of).collect()
    }

    /// Every daemon for `dfs status`, with its number of unknown chunks and its failed directories.
    pub fn status(&self) -> Vec<(NodeStatus, u64, Vec<String>)> {
        let now = self.clock.boot();
        let table = self.table();
        table
            .nodes
            .values()
            .map(|node| {
                let heartbeat = node.heartbeat.clone().unwrap_or_default();
                let failed: Vec<_> =
                    heartbeat.dirs.iter().filter(|dir| dir.failed).map(|dir| dir.path.clone()).collect();
                let status = NodeStatus {
                    node: node.row.node,
                    address: node.row.address.clone(),
                    host: node.row.host.clone(),
                    rack: node.row.rack.clone(),
                    state: node.health(now).name().to_owned(),
                    total_bytes: heartbeat.total_bytes,
                    used_bytes: heartbeat.used_bytes,
                    free_bytes: heartbeat.free_bytes,
                    chunks: heartbeat.chunks,
                    failed_directories: failed.len() as u64,
                    last_seen_ms: millis(now.saturating_sub(node.seen)),
                    draining: node.row.draining,
                    max_level: node.link.as_ref().map_or(0, |_| node.max_level.get()),
                    clock_offset_ms: node.link.as_ref().and(node.clock_offset_ms),
                    ..NodeStatus::default()
                };
                (status, node.unknown, failed)
            })
            .collect()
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
            clock_offset_ms: None,
            rejects_tokens_since: None,
            append_failures: None,
            reported: false,
            unknown: 0,
            pending_replicas: Arc::default(),
            maintenance: None,
        }
    }

    /// None: it has sent no heartbeat yet.
    fn candidate(&self, now: Duration, least: ByteLen, medians: &load::Medians) -> Option<Candidate> {
        let heartbeat = self.heartbeat.as_ref()?;
        Some(Candidate {
            node: NodeId(self.row.node),
            domain: self.domain(),
            free: free_for(heartbeat, least),
            total: ByteLen(heartbeat.total_bytes),
            penalty: load::penalty(medians.slowness(self.load())),
            health: self.health(now),
            draining: self.row.draining,
        })
    }

    fn load(&self) -> Option<v1::DiskLoad> {
        self.link.as_ref().and(self.heartbeat.as_ref())?.load
    }

    fn domain(&self) -> Domain {
        Domain { host: self.row.host.clone(), rack: self.row.rack.clone() }
    }

    fn responds(&self, now: Duration) -> bool {
        self.link.is_some() && now.saturating_sub(self.seen) < Duration::from_millis(NODE_SUSPECT_MS)
    }

    fn health(&self, now: Duration) -> Health {
        let silent = now.saturating_sub(self.seen);
        if silent >= self.dead_after {
            return Health::Dead;
        }
        let rejects_tokens = self.rejects_tokens_since.is_some_and(|since| since + FAST_CLOCK_TIME <= now);
        if !self.responds(now) || rejects_tokens {
            return Health::Suspect;
        }

        match self.append_failures {
            Some(AppendFailures { since, repeated: true }) if now < since + UNRELIABLE_TIME => {
                if now < since + SUSPECT_TIME || silent >= BEAT_MISSED {
                    Health::Suspect
                } else {
                    Health::Unreliable
                }
            }
            Some(AppendFailures { since, repeated: false }) if now < since + DEGRADED_TIME => {
                if silent >= BEAT_MISSED { Health::Suspect } else { Health::Degraded }
            }
            Some(_) | None => Health::Up,
        }
    }
}

/// A daemon's free space for a chunk that initially needs `least` bytes. A chunk lives in one directory, so
/// the result is zero if no single directory has that much.
fn free_for(beat: &Heartbeat, least: ByteLen) -> ByteLen {
    let takes = |dir: &v1::DirState| !dir.failed && dir.free_bytes >= least.get();
    ByteLen(if beat.dirs.is_empty() || beat.dirs.iter().any(takes) { beat.free_bytes } else { 0 })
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

    fn seconds(seconds: f64) -> Duration {
        Duration::from_secs_f64(seconds)
    }

    const DEAD: Duration = Duration::from_millis(NODE_DEAD_MS);

    struct Stopped;
    impl Clock for Stopped {
        fn system(&self) -> std::time::SystemTime {
            std::time::UNIX_EPOCH
        }
        fn boot(&self) -> Duration {
            seconds(100.0)
        }
    }

    fn node(append_failures: Option<AppendFailures>) -> Node {
        let (orders, _) = mpsc::channel(1);
        let mut node = Node::new(NodeRow::default(), seconds(100.0), DEAD);
        node.link = Some(Link { instance: 1, generation: 1, orders, pending: BTreeMap::new() });
        node.append_failures = append_failures;
        node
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

    #[test]
    fn silence_makes_a_daemon_suspect_and_then_dead_and_a_lost_stream_suspect_at_once() {
        let mut node = node(None);
        assert_eq!(node.health(seconds(102.9)), Health::Up);
        assert_eq!(node.health(seconds(103.0)), Health::Suspect);
        assert_eq!(node.health(seconds(110.0)), Health::Dead);
        node.link = None;
        assert_eq!(node.health(seconds(100.0)), Health::Suspect);
    }

    #[tokio::test]
    async fn what_a_silent_daemon_has_counts_for_as_long_as_is_set_but_no_order_waits_for_it() {
        let row = NodeRow { node: 1, ..NodeRow::default() };
        let nodes = Nodes::new(Arc::new(Stopped), vec![row], seconds(40.0), seconds(61.0));
        assert_eq!(nodes.health(NodeId(1)), Health::Suspect);
        let op = order::Op::Delete(v1::DeleteOrder { chunk: 5 });
        let later = Instant::now() + seconds(60.0);
        assert!(matches!(nodes.order(1, NodeId(1), &op, later).await, Err(OrderError::Away)));
        assert!(Instant::now() < later);
        nodes.table().nodes.values_mut().for_each(|node| node.seen = seconds(39.0));
        assert_eq!(nodes.health(NodeId(1)), Health::Dead);
    }

    #[test]
    fn one_complaint_makes_a_daemon_doubted_and_a_second_one_suspect() {
        let first = node(Some(AppendFailures { since: seconds(99.0), repeated: false }));
        assert_eq!(first.health(seconds(100.5)), Health::Degraded);
        assert_eq!(first.health(seconds(101.5)), Health::Suspect, "it missed a heartbeat");

        let mut beaten = first;
        beaten.seen = seconds(104.5);
        assert_eq!(beaten.health(seconds(104.5)), Health::Up);

        let again = node(Some(AppendFailures { since: seconds(99.0), repeated: true }));
        assert_eq!(again.health(seconds(100.5)), Health::Suspect);
        let mut later = again;
        later.seen = seconds(103.0);
        assert_eq!(
            [103.0, 104.5, 109.0].map(|now| later.health(seconds(now))),
            [Health::Unreliable, Health::Suspect, Health::Suspect]
        );

        later.seen = seconds(109.0);
        assert_eq!(later.health(seconds(109.0)), Health::Up);
    }

    #[test]
    fn complaints_about_a_full_daemon_are_forgotten() {
        let nodes = Nodes::new(Arc::new(Stopped), Vec::new(), seconds(100.0), DEAD);
        let failures = AppendFailures { since: seconds(99.0), repeated: true };
        nodes.table().nodes.insert(NodeId(1), node(Some(failures)));

        for (free_bytes, health) in [(FULL_BELOW, Health::Suspect), (FULL_BELOW - 1, Health::Up)] {
            nodes.seen(
                NodeId(1),
                1,
                Some(Heartbeat { total_bytes: 1 << 30, free_bytes, ..Heartbeat::default() }),
            );
            assert_eq!(nodes.health(NodeId(1)), health);
        }
    }

    #[test]
    fn complaints_of_one_incident_count_once() {
        let row = NodeRow { node: 1, ..NodeRow::default() };
        let nodes = Nodes::new(Arc::new(Stopped), vec![row.clone()], seconds(100.0), DEAD);
        let _attached = nodes.attach(row, 1, FeatureLevel::NEWEST);
        nodes.suspect(NodeId(1));
        nodes.suspect(NodeId(1));
        assert_eq!(nodes.health(NodeId(1)), Health::Degraded);
        if let Some(node) = nodes.table().nodes.get_mut(&NodeId(1)) {
            node.append_failures = Some(AppendFailures { since: seconds(95.0), repeated: false });
        }
        nodes.suspect(NodeId(1));
        assert_eq!(nodes.health(NodeId(1)), Health::Suspect);
    }

    #[test]
    fn daemons_are_full_when_all_say_so_that_may_be_there_in_time() {
        let row = |node| NodeRow { node, ..NodeRow::default() };
        let nodes = Nodes::new(Arc::new(Stopped), vec![row(1), row(2)], seconds(100.0), DEAD);
        let change = |node: u64, how: &dyn Fn(&mut Node)| {
            nodes.table().nodes.get_mut(&NodeId(node)).into_iter().for_each(how);
        };
        let beat = |node: u64, free_bytes: u64| {
            let heartbeat = Heartbeat { free_bytes, ..Heartbeat::default() };
            change(node, &|node| node.heartbeat = Some(heartbeat.clone()));
        };
        beat(1, 9);
        assert!(!nodes.are_full(ByteLen(10), 1), "one has said nothing yet");

        beat(2, 9);
        assert!(nodes.are_full(ByteLen(10), 1) && !nodes.are_full(ByteLen(9), 1));
        beat(2, 10);
        change(2, &|node| node.seen = seconds(50.0));
        assert!(!nodes.are_full(ByteLen(10), 1), "it may come back");

        change(2, &|node| node.seen = seconds(40.0));
        assert!(nodes.are_full(ByteLen(10), 1), "it has been away for too long");
        change(2, &|node| node.seen = seconds(100.0));
        nodes.set_draining(NodeId(2), true);
        assert!(nodes.are_full(ByteLen(10), 1), "it takes nothing");

        nodes.set_draining(NodeId(1), true);
        assert!(!nodes.are_full(ByteLen(10), 1), "there is none that could be full");
    }

    #[test]
    fn free_space_split_across_directories_does_not_fit_a_chunk() {
        let row = NodeRow { node: 1, ..NodeRow::default() };
        let nodes = Nodes::new(Arc::new(Stopped), vec![row], seconds(100.0), DEAD);
        let dir = |free_bytes| v1::DirState { free_bytes, ..v1::DirState::default() };
        let heartbeat = Heartbeat { free_bytes: 17, dirs: vec![dir(8), dir(9)], ..Heartbeat::default() };
        nodes.table().nodes.values_mut().for_each(|node| node.heartbeat = Some(heartbeat.clone()));
        let free = |least| nodes.candidates_for(ByteLen(least))[0].free;
        assert_eq!((free(0), free(9), free(10)), (ByteLen(17), ByteLen(17), ByteLen(0)));
        assert!(nodes.are_full(ByteLen(10), 1) && !nodes.are_full(ByteLen(9), 1));
    }

    #[tokio::test]
    async fn orders_wait_for_daemons_that_are_away_but_not_for_dead_ones() {
        let row = NodeRow { node: 1, ..NodeRow::default() };
        let nodes = Nodes::new(Arc::new(Stopped), vec![row.clone()], seconds(100.0), DEAD);
        let op = order::Op::Delete(v1::DeleteOrder { chunk: 5 });
        let deadline = Instant::now() + seconds(0.3);
        let away = nodes.order(1, NodeId(1), &op, deadline).await;
        assert!(matches!(away, Err(OrderError::Away)) && Instant::now() >= deadline, "{away:?}");
        let later = Instant::now() + seconds(60.0);
        assert!(matches!(nodes.order(1, NodeId(2), &op, later).await, Err(OrderError::Away)));
        assert!(Instant::now() < later);

        let daemon = async {
            tokio::time::sleep(seconds(0.1)).await;
            let mut attached = nodes.attach(row, 1, FeatureLevel::NEWEST);
            let order = attached.orders.recv().await.expect("an order");
            assert_eq!((order.term, order.op), (1, Some(op.clone())));
            nodes.done(
                NodeId(1),
                attached.generation,
                OrderDone { id: order.id, length: 7, ..OrderDone::default() },
            );
        };
        let (done, ()) = tokio::join!(nodes.order(1, NodeId(1), &op, Instant::now() + seconds(30.0)), daemon);
        assert_eq!(done.expect("carried out").length, 7);
    }
}
