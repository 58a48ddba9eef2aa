//! Protocol-level models of a chunk daemon and a client. Each has its own gRPC connection to the leader, and
//! stores no data.

use super::store::{CHUNK_BYTES, Preloaded, SEALED_EPOCH};
use crate::world::{addresses, key};
use dfs_env::Env;
use dfs_proto::limits::{HEARTBEAT_MS, KEEP_ALIVE_MS, NODE_DEAD_MS, REPORT_CHUNKS};
use dfs_proto::v1::admin_client::AdminClient;
use dfs_proto::v1::control_client::ControlClient;
use dfs_proto::v1::session_client::SessionClient;
use dfs_proto::v1::{self, ClientFrame, ErrorCode, NodeFrame, answer, mutation, order, query, request};
use dfs_proto::{FeatureLevel, FsError, InodeNo, PROTOCOL_VERSION};
use dfs_transport::rpc;
use futures::channel::mpsc::{UnboundedSender, unbounded};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, interval_at, sleep, timeout};
use tonic::transport::Channel;

const RETRY: Duration = Duration::from_millis(100);
const DISK_BYTES: u64 = 8 << 40;
/// A client allocates a chunk with one in this many keep-alives.
const ALLOCATE_EVERY: u64 = 5;

/// What the scenario sets for the models, and what they observe.
#[derive(Default)]
pub struct Fleet {
    pub copy_time: Cell<Duration>,
    /// The daemons up to this number report empty disks. The others are half full.
    pub empty_daemons: Cell<u64>,
    pub failed_daemon: Cell<Option<u64>>,
    /// The daemon and chunk of each replica that is lost and not copied again yet.
    pub missing: RefCell<BTreeSet<(u64, u64)>>,
    pub copies: Cell<u64>,
    pub attached_daemons: Cell<u64>,
    /// The clients that have had a response on their current stream.
    pub served_clients: Cell<u64>,
    /// The index of the master that last welcomed a daemon.
    pub leader: Cell<usize>,
    /// Whether each status that the operator has read called its counts incomplete, without repetitions.
    pub incomplete_counts: RefCell<Vec<bool>>,
}

/// Reads the leader's status over and over.
pub async fn watch_status(env: Env, fleet: Rc<Fleet>) {
    let mut master = 0;
    loop {
        let mut admin = AdminClient::new(dial(&env, &mut master).await);
        while let Ok(Ok(reply)) = timeout(10 * RETRY, admin.status(v1::StatusRequest::default())).await {
            let status = reply.into_inner();
            if status.cluster_id.is_empty() {
                break;
            }

            let is_incomplete = status.warnings.iter().any(|warning| warning.ends_with("are incomplete"));
            fleet.incomplete_counts.borrow_mut().push(is_incomplete);
            fleet.incomplete_counts.borrow_mut().dedup();
            sleep(2 * RETRY).await;
        }
    }
}

/// Connects to the next master that accepts a connection.
async fn dial(env: &Env, master: &mut usize) -> Channel {
    let addresses = addresses();
    let tuning = rpc::Tuning { connect: RETRY, ..rpc::Tuning::default() };
    loop {
        sleep(RETRY).await;
        *master = (*master + 1) % addresses.len();
        if let Ok(channel) = rpc::connect(env, &addresses[*master], tuning).await {
            return channel;
        }
    }
}

/// A timer with a random phase.
fn timer(env: &Env, period_ms: u64) -> tokio::time::Interval {
    interval_at(
        Instant::now() + Duration::from_millis(env.random() % period_ms),
        Duration::from_millis(period_ms),
    )
}

pub struct Daemon {
    pub env: Env,
    pub fleet: Rc<Fleet>,
    pub preloaded: Arc<Preloaded>,
    pub node: u64,
}

impl Daemon {
    pub async fn run(self) {
        let mut master = 0;
        while !self.has_failed() {
            let channel = dial(&self.env, &mut master).await;
            self.serve(channel, master).await;
        }
    }

    fn has_failed(&self) -> bool {
        self.fleet.failed_daemon.get() == Some(self.node)
    }

    async fn serve(&self, channel: Channel, master: usize) -> Option<()> {
        let (out, frames) = unbounded();
        out.unbounded_send(NodeFrame { hello: Some(self.hello()), ..NodeFrame::default() }).ok()?;
        let mut client = ControlClient::new(channel);
        let mut inbound = client.attach(frames).await.ok()?.into_inner();
        inbound.message().await.ok()??.welcome?;
        self.fleet.leader.set(master);
        self.fleet.attached_daemons.update(|count| count + 1);
        out.unbounded_send(self.heartbeat(0)).ok()?;
        self.report(&out)?;

        let mut beats = timer(&self.env, HEARTBEAT_MS);
        let mut seq = 0;
        let mut answered = 0;
        while !self.has_failed() {
            tokio::select! {
                _ = beats.tick() => {
                    seq += 1;
                    assert!((seq - answered) * HEARTBEAT_MS < NODE_DEAD_MS, "the leader does not answer heartbeats");
                    out.unbounded_send(self.heartbeat(seq)).ok()?;
                }
                frame = inbound.message() => {
                    let frame = frame.ok()??;
                    answered = answered.max(frame.heartbeat);
                    if let Some(order) = frame.order {
                        tokio::task::spawn_local(execute(Rc::clone(&self.fleet), self.node, order, out.clone()));
                    }
                }
            }
        }

        None
    }

    fn hello(&self) -> v1::NodeHello {
        let node = self.node;
        let instance = 1_u64;
        v1::NodeHello {
            version: PROTOCOL_VERSION,
            cluster_id: key().cluster_id(),
            node,
            instance,
            address: format!("chunkd-{node}:7200"),
            host: format!("chunkd-{node}"),
            proof: key()
                .mac("node hello", &[node.to_le_bytes(), instance.to_le_bytes()].concat())
                .to_vec()
                .into(),
            max_level: FeatureLevel::NEWEST.get(),
            ..v1::NodeHello::default()
        }
    }

    fn heartbeat(&self, seq: u64) -> NodeFrame {
        let used_bytes = if self.node <= self.fleet.empty_daemons.get() { 0 } else { DISK_BYTES / 2 };
        let latency = Some(100 + self.env.random() % 100);
        let heartbeat = v1::Heartbeat {
            seq,
            total_bytes: DISK_BYTES,
            used_bytes,
            free_bytes: DISK_BYTES - used_bytes,
            load: Some(v1::DiskLoad {
                read_micros: latency,
                write_micros: latency,
                ..v1::DiskLoad::default()
            }),
            ..v1::Heartbeat::default()
        };
        NodeFrame { heartbeat: Some(heartbeat), ..NodeFrame::default() }
    }

    fn report(&self, out: &UnboundedSender<NodeFrame>) -> Option<()> {
        let missing: Vec<u64> = self
            .fleet
            .missing
            .borrow()
            .range((self.node, 0)..(self.node + 1, 0))
            .map(|(_, chunk)| *chunk)
            .collect();

        let found = |chunk| v1::ChunkFound {
            chunk,
            epoch: SEALED_EPOCH,
            length: CHUNK_BYTES,
            sealed: true,
            ..v1::ChunkFound::default()
        };

        let mut all = self
            .preloaded
            .chunks_on(self.node, 1)
            .filter(|chunk| !missing.contains(chunk))
            .map(found)
            .peekable();

        loop {
            let chunks = all.by_ref().take(REPORT_CHUNKS).collect();
            let report = v1::ChunkReport { chunks, last: all.peek().is_none() };
            out.unbounded_send(NodeFrame { report: Some(report), ..NodeFrame::default() }).ok()?;
            if all.peek().is_none() {
                return Some(());
            }
        }
    }
}

async fn execute(fleet: Rc<Fleet>, node: u64, order: v1::Order, out: UnboundedSender<NodeFrame>) {
    let mut done = v1::OrderDone { id: order.id, ..v1::OrderDone::default() };
    match order.op {
        Some(order::Op::Seal(seal)) if fleet.missing.borrow().contains(&(node, seal.chunk)) => {
            done.failure = Some(FsError::from(ErrorCode::ErrorNoChunk).into());
        }
        Some(order::Op::Seal(seal)) => {
            (done.epoch, done.length, done.sealed) = (seal.epoch, seal.length, true);
        }
        Some(order::Op::Fence(fence)) => done.epoch = fence.epoch,
        Some(order::Op::Copy(copy)) => {
            sleep(fleet.copy_time.get()).await;
            fleet.missing.borrow_mut().remove(&(node, copy.chunk));
            fleet.copies.update(|count| count + 1);
        }
        Some(order::Op::Delete(_)) => {}
        other => panic!("unexpected order: {other:?}"),
    }

    // The stream may have ended meanwhile.
    drop(out.unbounded_send(NodeFrame { done: Some(done), ..NodeFrame::default() }));
}

/// Creates a file in the root directory, then looks it up with each keep-alive and allocates chunks. It holds
/// leases on both inodes.
#[derive(Default)]
pub struct Client {
    number: u64,
    session: u64,
    seq: u64,
    unanswered: BTreeMap<u64, v1::Request>,
    leases: BTreeSet<u64>,
}

impl Client {
    pub async fn run(env: Env, fleet: Rc<Fleet>, number: u64) {
        let mut client = Self { number, ..Self::default() };
        let mut master = 0;
        loop {
            let channel = dial(&env, &mut master).await;
            client.serve(&env, &fleet, channel).await;
        }
    }

    async fn serve(&mut self, env: &Env, fleet: &Fleet, channel: Channel) -> Option<()> {
        let hello = v1::Hello {
            version: PROTOCOL_VERSION,
            session: self.session,
            nonce: self.number,
            takes_leases: true,
            read_leases: self.leases.iter().copied().collect(),
            max_level: FeatureLevel::NEWEST.get(),
            ..v1::Hello::default()
        };

        let (out, frames) = unbounded();
        out.unbounded_send(ClientFrame { hello: Some(hello), ..ClientFrame::default() }).ok()?;
        let mut client = SessionClient::new(channel);
        let mut inbound = client.attach(frames).await.ok()?.into_inner();
        self.session = inbound.message().await.ok()??.welcome?.session;
        self.next_request(false);
        out.unbounded_send(self.frame(self.unanswered.values().cloned().collect())).ok()?;

        let mut keep_alives = timer(env, KEEP_ALIVE_MS);
        let mut is_served = false;
        loop {
            tokio::select! {
                _ = keep_alives.tick(), if is_served => {
                    let mut requests = vec![self.next_request(false)];
                    requests.extend(env.random().is_multiple_of(ALLOCATE_EVERY).then(|| self.next_request(true)));
                    out.unbounded_send(self.frame(requests)).ok()?;
                }
                frame = inbound.message() => {
                    let returned = self.receive(frame.ok()??);
                    if !returned.is_empty() {
                        out.unbounded_send(ClientFrame { returned, ..ClientFrame::default() }).ok()?;
                    }
                    if self.unanswered.is_empty() && !std::mem::replace(&mut is_served, true) {
                        fleet.served_clients.update(|count| count + 1);
                    }
                }
            }
        }
    }

    fn receive(&mut self, frame: v1::MasterFrame) -> Vec<v1::LeaseReturn> {
        for reply in frame.replies {
            let request = self.unanswered.remove(&reply.seq);
            let body = reply.answer.and_then(|answer| answer.body);
            assert!(
                matches!(body, Some(answer::Body::Entry(_) | answer::Body::Chunks(_))),
                "{request:?}: {body:?}"
            );
            self.leases.extend(reply.read_leases.into_iter().chain(reply.write_leases));
        }

        let give_back = |recall: &v1::Recall| {
            self.leases.remove(&recall.ino);
            v1::LeaseReturn { ino: recall.ino, grant: recall.grant, ..v1::LeaseReturn::default() }
        };
        frame.recalls.iter().map(give_back).collect()
    }

    fn frame(&self, requests: Vec<v1::Request>) -> ClientFrame {
        let lowest_unanswered = self.unanswered.keys().next().copied().unwrap_or(self.seq);
        ClientFrame { requests, lowest_unanswered, keep_alive: self.seq, ..ClientFrame::default() }
    }

    fn next_request(&mut self, allocates: bool) -> v1::Request {
        let parent = InodeNo::ROOT.get();
        let name = format!("file-{}", self.number).into();
        let mutation = |op| request::Op::Mutation(v1::Mutation { op: Some(op) });
        let op = if self.seq == 0 {
            mutation(mutation::Op::Create(v1::Create {
                parent,
                name,
                kind: v1::Kind::File.into(),
                mode: 0o644,
                ..v1::Create::default()
            }))
        } else if allocates {
            mutation(mutation::Op::AllocChunks(v1::AllocChunks::default()))
        } else {
            request::Op::Query(v1::Query { op: Some(query::Op::Lookup(v1::Lookup { parent, name })) })
        };

        self.seq += 1;
        let request = v1::Request {
            seq: self.seq,
            cred: Some(v1::Cred::default()),
            op: Some(op),
            ..v1::Request::default()
        };
        self.unanswered.insert(self.seq, request.clone());
        request
    }
}
