//! A chunk daemon that keeps numbers instead of bytes.

use crate::harness::{key, soon};
use dfs_env::Env;
use dfs_proto::v1::{
    ChunkFound, ChunkReport, ErrorCode, Failure, Heartbeat, NodeFrame, NodeHello, Order, OrderDone,
    OrderFrame, control_client::ControlClient, order,
};
use dfs_proto::{FeatureLevel, FsError, PROTOCOL_VERSION};
use dfs_transport::rpc;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// Bytes that its disk has for chunks.
pub const CAPACITY: u64 = 60 << 30;

/// The daemon's replicas and the commands that it received.
#[derive(Default)]
pub struct Memory {
    /// Lengths of its replicas, by chunk.
    pub lengths: BTreeMap<u64, u64>,
    pub sealed: BTreeMap<u64, u64>,
    /// Those that it reports as damaged when it starts.
    pub damaged: BTreeSet<u64>,
    /// Its disk hangs when it starts.
    pub hangs: bool,
    /// Chunks that no daemon has. A copy of any other chunk succeeds without reading a source.
    pub without_source: BTreeSet<u64>,
    /// Bytes of its capacity that other programs use.
    pub taken: u64,
    pub orders: Vec<Order>,
}

/// A running daemon; dropping it ends its stream.
pub struct Daemon {
    pub memory: Arc<Mutex<Memory>>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.task.abort();
    }
}

pub fn hello(node: u64, instance: u64) -> NodeHello {
    let mut message = node.to_le_bytes().to_vec();
    message.extend(instance.to_le_bytes());
    NodeHello {
        version: PROTOCOL_VERSION,
        cluster_id: key().cluster_id(),
        node,
        address: format!("127.0.0.1:{}", 9000 + node),
        host: format!("host{node}"),
        rack: String::new(),
        proof: bytes::Bytes::copy_from_slice(&key().mac("node hello", &message)),
        instance,
        max_level: FeatureLevel::NEWEST.get(),
        ..NodeHello::default()
    }
}

type Inbound = tonic::Streaming<OrderFrame>;

/// Attaches once.
pub async fn attach(
    address: &str,
    hello: NodeHello,
) -> Result<(mpsc::Sender<NodeFrame>, Inbound), (Failure, String)> {
    let channel = rpc::connect(&Env::real(), address, rpc::Tuning::default()).await.expect("connects");
    let (out, frames) = mpsc::channel(64);
    out.send(NodeFrame { hello: Some(hello), ..NodeFrame::default() }).await.expect("open");
    let mut client = ControlClient::new(channel);
    let mut inbound = client.attach(ReceiverStream::new(frames)).await.expect("attaches").into_inner();
    let first = soon(inbound.message()).await.expect("a frame").expect("not the end");
    match first.refusal {
        Some(refusal) => Err((refusal, first.leader)),
        None => {
            assert!(first.welcome.is_some());
            Ok((out, inbound))
        }
    }
}

/// Starts a daemon with what it has on disk.
pub async fn start(address: &str, node: u64, memory: Memory) -> Daemon {
    let memory = Arc::new(Mutex::new(memory));
    let (out, inbound) = loop {
        match attach(address, hello(node, 1)).await {
            Ok(streams) => break streams,
            Err((failure, _)) if failure.code() == ErrorCode::ErrorNotLeader => {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            Err((failure, _)) => panic!("refused: {failure:?}"),
        }
    };

    let chunks = report(&memory.lock());
    let report = ChunkReport { chunks, last: true };
    out.send(NodeFrame { report: Some(report), ..NodeFrame::default() }).await.expect("open");

    let taken = memory.lock().taken;
    beat(&out, 1, taken).await;
    let task = tokio::spawn(run(Arc::clone(&memory), out, inbound));
    Daemon { memory, task }
}

fn report(memory: &Memory) -> Vec<ChunkFound> {
    memory
        .lengths
        .iter()
        .map(|(chunk, length)| ChunkFound {
            class: 0,
            chunk: *chunk,
            epoch: 1,
            length: *length,
            sealed: memory.sealed.contains_key(chunk),
            damaged: memory.damaged.contains(chunk) || memory.hangs,
            away: memory.hangs,
        })
        .collect()
}

async fn beat(out: &mpsc::Sender<NodeFrame>, seq: u64, taken: u64) {
    let heartbeat = Heartbeat {
        seq,
        total_bytes: 100 << 30,
        used_bytes: (100 << 30) - CAPACITY + taken,
        free_bytes: CAPACITY - taken,
        ..Heartbeat::default()
    };
    // The test may be over.
    drop(out.send(NodeFrame { heartbeat: Some(heartbeat), ..NodeFrame::default() }).await);
}

async fn run(memory: Arc<Mutex<Memory>>, out: mpsc::Sender<NodeFrame>, mut inbound: Inbound) {
    let mut ticks = tokio::time::interval(Duration::from_millis(500));
    let mut seq = 1;
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                seq += 1;
                let taken = memory.lock().taken;
                beat(&out, seq, taken).await;
            }
            frame = inbound.message() => match frame {
                Ok(Some(OrderFrame { order: Some(order), .. })) => {
                    let done = carry_out(&mut memory.lock(), order);
                    drop(out.send(NodeFrame { done: Some(done), ..NodeFrame::default() }).await);
                }
                Ok(Some(_)) => {}
                Ok(None) | Err(_) => return,
            }
        }
    }
}

fn carry_out(memory: &mut Memory, order: Order) -> OrderDone {
    memory.orders.push(order.clone());
    let mut done = OrderDone { id: order.id, ..OrderDone::default() };
    match order.op.expect("an order has a kind") {
        order::Op::Encode(_) | order::Op::Upload(_) => {
            unreachable!("no test here sets such a policy")
        }
        order::Op::Headroom(_) => unreachable!("this daemon reports no headroom"),
        order::Op::Disk(_) => unreachable!("this daemon reports no disks"),
        order::Op::Fence(fence) => {
            done.epoch = fence.epoch;
            done.length = memory.lengths.get(&fence.chunk).copied().unwrap_or(0);
            done.sealed = memory.sealed.contains_key(&fence.chunk);
        }
        order::Op::Seal(seal) => {
            let has = memory.lengths.get(&seal.chunk).copied().unwrap_or(0);
            if has < seal.length {
                let is_there = memory.lengths.contains_key(&seal.chunk);
                let code = if is_there { ErrorCode::ErrorConflict } else { ErrorCode::ErrorNoChunk };
                done.failure = Some(FsError::new(code, "too short").into());
            } else {
                memory.lengths.insert(seal.chunk, seal.length);
                memory.sealed.insert(seal.chunk, seal.length);
                done.length = seal.length;
            }
        }
        order::Op::Delete(delete) => {
            memory.lengths.remove(&delete.chunk);
            memory.sealed.remove(&delete.chunk);
        }
        order::Op::Verify(verify) => {
            done.length = memory
                .sealed
                .get(&verify.chunk)
                .or_else(|| memory.lengths.get(&verify.chunk))
                .copied()
                .unwrap_or(0);
        }
        order::Op::Copy(copy) if CAPACITY - memory.taken < copy.length => {
            done.failure = Some(FsError::new(ErrorCode::ErrorNoSpace, "its disk is full").into());
        }
        order::Op::Copy(copy) if memory.without_source.contains(&copy.chunk) => {
            done.failure = Some(FsError::new(ErrorCode::ErrorNoChunk, "no source has it").into());
        }
        order::Op::Copy(copy) => {
            memory.lengths.insert(copy.chunk, copy.length);
            memory.sealed.insert(copy.chunk, copy.length);
            done.length = copy.length;
        }
        order::Op::Gather(gather) => {
            memory.lengths.insert(gather.chunk, gather.length);
            memory.sealed.insert(gather.chunk, gather.length);
            done.length = gather.length;
        }
    }

    done
}

impl Daemon {
    pub fn hold(&self, chunk: u64, length: u64) {
        self.memory.lock().lengths.insert(chunk, length);
    }

    /// Somebody removes its file.
    pub fn lose(&self, chunk: u64) {
        let mut memory = self.memory.lock();
        memory.lengths.remove(&chunk);
        memory.sealed.remove(&chunk);
    }

    /// The same for a chunk that all daemons lose, so that it cannot be copied back.
    pub fn lose_without_source(&self, chunk: u64) {
        self.memory.lock().without_source.insert(chunk);
        self.lose(chunk);
    }

    /// Sets the free space that other programs leave it.
    pub fn leave(&self, free: u64) {
        self.memory.lock().taken = CAPACITY - free;
    }

    pub fn sealed(&self, chunk: u64) -> Option<u64> {
        self.memory.lock().sealed.get(&chunk).copied()
    }

    /// Whether it received a command to make a replica of a chunk.
    pub fn copied(&self, chunk: u64) -> bool {
        let memory = self.memory.lock();
        memory
            .orders
            .iter()
            .any(|order| matches!(&order.op, Some(order::Op::Copy(copy)) if copy.chunk == chunk))
    }

    pub fn has(&self, chunk: u64) -> bool {
        self.memory.lock().lengths.contains_key(&chunk)
    }
}
