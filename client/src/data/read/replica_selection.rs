//! Replica selection: tracks each chunk daemon's streams, latency and failures, and ranks the replicas for a
//! read.

use super::bandwidth::Bandwidth;
use super::readahead::BLOCK;
use super::short_circuit::{Files, Locality, ShortCircuit};
use super::tier_downloads::TierDownloads;
use crate::data::streams::ReadLink;
use crate::master::Master;
use dfs_env::{Env, runtime};
use dfs_proto::v1::{ReadReply, ReadRequest, Replica};
use dfs_proto::{ChunkId, FsResult};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;

/// The streams to one daemon that any reader uses. Each block in flight allows one more, up to a limit that
/// follows the cores.
const LINKS_MIN: usize = 2;
/// A chunk's favoured replica is read until it costs this many times as much as another.
const AFFINITY: u128 = 16;
/// Expected waits that differ by less than this count as equal, and leave the choice to the affinity.
const WAIT_STEP: Duration = Duration::from_millis(50);
/// Latency samples kept per daemon.
const LATENCIES: usize = 64;
/// A daemon that failed is asked last for this long.
const PENALTY: Duration = Duration::from_secs(5);
/// A corrupt replica is tried last for this long, by which time it should be repaired.
const DAMAGE: Duration = Duration::from_secs(600);
/// The minimum delay before a read is hedged to a second replica.
const HEDGE_MIN: Duration = Duration::from_millis(50);
/// Limit on tracked corrupt replicas.
const DAMAGED_MAX: usize = 4096;

struct Latencies {
    recent: [Duration; LATENCIES],
    count: usize,
    p50: Duration,
    p95: Duration,
}

/// One chunk daemon.
pub(crate) struct Peer {
    address: String,
    links: Vec<Mutex<Option<Arc<ReadLink>>>>,
    next_link: AtomicUsize,
    /// Requests in flight.
    outstanding: AtomicUsize,
    outstanding_bytes: AtomicU64,
    /// The same by chunk. Those of one chunk wait for one disk.
    chunk_bytes: Mutex<HashMap<ChunkId, u64>>,
    /// The time that it takes for a block, in microseconds. 0: not measured yet.
    block_micros: AtomicU64,
    latencies: Mutex<Latencies>,
    /// The daemon is tried last until this time, in milliseconds of the boot clock.
    penalty_ms: AtomicU64,
    /// Where its chunk files are, once it has reported that on the current streams.
    files: Mutex<Locality>,
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Counts a request as outstanding while it lives.
struct Outstanding<'a> {
    peer: &'a Peer,
    chunk: ChunkId,
    bytes: u64,
    /// These bytes and those that the daemon sends first.
    queued: u64,
}

impl<'a> Outstanding<'a> {
    fn begin(peer: &'a Peer, chunk: ChunkId, bytes: u64) -> Self {
        *peer.chunk_bytes.lock().entry(chunk).or_default() += bytes;
        peer.outstanding.fetch_add(1, Ordering::Relaxed);
        Self {
            peer,
            chunk,
            bytes,
            queued: peer.outstanding_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes,
        }
    }

    /// Updates the daemon's time for a block, and returns it. None: a short read shows only latency.
    fn record_reply(&self, took: Duration) -> Option<u64> {
        if self.bytes < BLOCK / 4 {
            return None;
        }

        let shown = u64::try_from(took.as_micros() * u128::from(BLOCK) / u128::from(self.queued)).ok()?;
        let before = self.peer.block_micros.load(Ordering::Relaxed);
        let mean = if before == 0 { shown } else { (3 * before + shown) / 4 };
        self.peer.block_micros.store(mean, Ordering::Relaxed);
        Some(mean)
    }
}

impl Drop for Outstanding<'_> {
    fn drop(&mut self) {
        self.peer.outstanding.fetch_sub(1, Ordering::Relaxed);
        self.peer.outstanding_bytes.fetch_sub(self.bytes, Ordering::Relaxed);

        if let Entry::Occupied(mut entry) = self.peer.chunk_bytes.lock().entry(self.chunk) {
            *entry.get_mut() -= self.bytes;
            if *entry.get() == 0 {
                entry.remove();
            }
        }
    }
}

impl Peer {
    fn new(address: &str, connections: usize) -> Self {
        let initial = Latencies {
            recent: [Duration::ZERO; LATENCIES],
            count: 0,
            p50: Duration::from_millis(1),
            p95: Duration::from_millis(10),
        };

        Self {
            address: address.to_owned(),
            links: std::iter::repeat_with(Mutex::default).take(connections.max(LINKS_MIN)).collect(),
            next_link: AtomicUsize::new(0),
            outstanding: AtomicUsize::new(0),
            outstanding_bytes: AtomicU64::new(0),
            chunk_bytes: Mutex::default(),
            block_micros: AtomicU64::new(0),
            latencies: Mutex::new(initial),
            penalty_ms: AtomicU64::new(0),
            files: Mutex::new(Locality::Unknown),
        }
    }

    fn link(&self, env: &Env, handle: &Handle) -> Arc<ReadLink> {
        let blocks =
            usize::try_from(self.outstanding_bytes.load(Ordering::Relaxed) / BLOCK).unwrap_or(usize::MAX);
        let at = self.next_link.fetch_add(1, Ordering::Relaxed) % blocks.clamp(LINKS_MIN, self.links.len());
        let mut link = self.links[at].lock();
        match &*link {
            Some(link) if !link.is_down() => Arc::clone(link),
            _ => {
                // The daemon may have restarted with other directories.
                self.set_files(Locality::Unknown);
                Arc::clone(link.insert(Arc::new(ReadLink::open(env, handle, &self.address))))
            }
        }
    }

    fn record_latency(&self, latency: Duration) {
        let mut latencies = self.latencies.lock();
        let at = latencies.count % LATENCIES;
        latencies.recent[at] = latency;
        latencies.count += 1;
        if latencies.count.is_multiple_of(8) {
            let mut sorted = latencies.recent;
            let known = &mut sorted[..latencies.count.min(LATENCIES)];
            known.sort_unstable();
            latencies.p50 = known[known.len() / 2];
            latencies.p95 = known[known.len() * 95 / 100];
        }
    }

    /// How long to wait for a response before hedging to another replica.
    pub(crate) fn hedge_after(&self) -> Duration {
        let p95 = self.latencies.lock().p95;
        HEDGE_MIN.max(p95 * 4)
    }

    pub(crate) fn set_files(&self, files: Locality) {
        *self.files.lock() = files;
    }

    fn files(&self) -> Locality {
        self.files.lock().clone()
    }

    /// When a further block of a chunk would arrive. `usual_micros`: the time for a block, if this daemon has
    /// sent none. The chunk's disk has all of its reads, and its share of the others.
    fn expected_wait(&self, chunk: ChunkId, disks: u64, usual_micros: u64) -> Duration {
        let measured = Some(self.block_micros.load(Ordering::Relaxed)).filter(|micros| *micros > 0);
        let of_chunk = self.chunk_bytes.lock().get(&chunk).copied().unwrap_or(0);
        let bytes =
            self.outstanding_bytes.load(Ordering::Relaxed) + of_chunk * disks.saturating_sub(1) + BLOCK;
        Duration::from_micros(measured.unwrap_or(usual_micros).saturating_mul(bytes) / BLOCK)
    }

    /// The estimated cost of a read: the queue length times the median latency.
    fn cost(&self) -> u128 {
        let p50 = self.latencies.lock().p50;
        (self.outstanding.load(Ordering::Relaxed) as u128 + 1) * p50.as_micros().max(1)
    }
}

/// Reasons to avoid a replica, the most serious first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rating {
    is_damaged: bool,
    is_penalized: bool,
    is_slow: bool,
    is_remote: bool,
}

/// All chunk daemons contacted so far. The size of the cluster bounds them.
pub(crate) struct Peers {
    env: Env,
    handle: Handle,
    master: Arc<dyn Master>,
    peers: Mutex<HashMap<String, Arc<Peer>>>,
    /// Corrupt or missing replicas, and until when they are avoided.
    damaged: Mutex<lru::LruCache<(ChunkId, String), Duration>>,
    /// The short-circuit reader. None: short-circuit reads are disabled.
    pub(crate) short_circuit: Option<ShortCircuit>,
    /// The host that this client runs on; empty: unknown.
    host: Mutex<String>,
    /// The bandwidth of this client's link, which all daemons share.
    pub(crate) bandwidth: Bandwidth,
    /// The time for a block of the daemon that has answered last.
    usual_block_micros: AtomicU64,
    pub(crate) tier_downloads: TierDownloads,
}

impl Peers {
    pub(crate) fn new(env: Env, handle: Handle, master: Arc<dyn Master>, local_reads: bool) -> Self {
        let short_circuit = local_reads.then(|| ShortCircuit::new(env.clone()));
        let damaged = lru::LruCache::new(std::num::NonZeroUsize::MIN.saturating_add(DAMAGED_MAX - 1));
        Self {
            env,
            handle,
            master,
            peers: Mutex::new(HashMap::new()),
            damaged: Mutex::new(damaged),
            short_circuit,
            host: Mutex::new(String::new()),
            bandwidth: Bandwidth::default(),
            usual_block_micros: AtomicU64::new(0),
            tier_downloads: TierDownloads::default(),
        }
    }

    pub(crate) fn set_host(&self, host: &str) {
        host.clone_into(&mut self.host.lock());
    }

    pub(crate) fn peer(&self, address: &str) -> Arc<Peer> {
        let mut peers = self.peers.lock();
        if let Some(peer) = peers.get(address) {
            return Arc::clone(peer);
        }
        let peer = Arc::new(Peer::new(address, runtime::connections(&self.handle)));
        peers.insert(address.to_owned(), Arc::clone(&peer));
        peer
    }

    /// The replicas in order of preference: healthy before corrupt or slow, local before remote, idle before
    /// busy.
    pub(crate) fn order(&self, chunk: ChunkId, replicas: &[Replica]) -> Vec<Arc<Peer>> {
        let mut rated = self.rated(chunk, replicas);
        // All clients favour the same replica, so that the daemons' page caches hold a chunk only once.
        let home = chunk
            .get()
            .checked_rem(replicas.len() as u64)
            .and_then(|at| replicas.get(usize::try_from(at).ok()?));
        let weight =
            |peer: &Peer| if home.is_some_and(|home| home.address == peer.address) { 1 } else { AFFINITY };
        let usual_micros = self.usual_block_micros.load(Ordering::Relaxed);
        let wait = |peer: &Peer| {
            let replica = replicas.iter().find(|replica| replica.address == peer.address);
            let wait = peer.expected_wait(chunk, replica.map_or(1, Replica::disk_count), usual_micros);
            wait.as_micros() / WAIT_STEP.as_micros()
        };
        rated.sort_by_cached_key(|(rating, peer)| (*rating, wait(peer), peer.cost() * weight(peer)));
        rated.into_iter().map(|(_, peer)| peer).collect()
    }

    /// A local daemon with a healthy replica, and where its files are. A chunk always maps to the same
    /// daemon, so that the page cache holds its data only once.
    pub(crate) fn nearest(&self, chunk: ChunkId, replicas: &[Replica]) -> Option<(Arc<Peer>, Arc<Files>)> {
        let healthy = self
            .rated(chunk, replicas)
            .into_iter()
            .filter(|(rating, _)| !rating.is_damaged && !rating.is_penalized && !rating.is_slow);
        let mut local: Vec<_> = healthy
            .filter_map(|(_, peer)| match peer.files() {
                Locality::Local(files) => Some((peer, files)),
                Locality::Unknown | Locality::Elsewhere => None,
            })
            .collect();
        let at = chunk.get().checked_rem(local.len() as u64)?;
        Some(local.swap_remove(usize::try_from(at).ok()?))
    }

    fn rated(&self, chunk: ChunkId, replicas: &[Replica]) -> Vec<(Rating, Arc<Peer>)> {
        let now = self.env.clock.boot();
        let host = self.host.lock();
        let mut damaged = self.damaged.lock();
        let rate = |replica: &Replica| {
            let peer = self.peer(&replica.address);
            let rating = Rating {
                is_damaged: !damaged.is_empty()
                    && damaged.get(&(chunk, replica.address.clone())).is_some_and(|until| now < *until),
                is_penalized: millis(now) < peer.penalty_ms.load(Ordering::Relaxed),
                is_slow: self.master.is_slow(replica.node),
                is_remote: host.is_empty() || replica.host != *host,
            };
            (rating, peer)
        };
        replicas.iter().map(rate).collect()
    }

    pub(crate) fn is_penalized(&self, peer: &Peer) -> bool {
        millis(self.env.clock.boot()) < peer.penalty_ms.load(Ordering::Relaxed)
    }

    /// Sends a read that a bucket serves, or for a digest. Its latency says nothing about the link.
    pub(crate) async fn send_unmeasured_read(
        &self,
        peer: &Peer,
        request: ReadRequest,
    ) -> FsResult<ReadReply> {
        peer.link(&self.env, &self.handle).send_read(request).await
    }

    /// Sends a read to one daemon.
    pub(crate) async fn send_read(&self, peer: &Peer, request: ReadRequest) -> FsResult<ReadReply> {
        let began = self.env.clock.boot();
        let outstanding = Outstanding::begin(peer, ChunkId(request.chunk), request.length.into());
        let in_flight = self.bandwidth.begin_request(u64::from(request.length));
        let link = peer.link(&self.env, &self.handle);
        let files = self.short_circuit.is_some() && matches!(peer.files(), Locality::Unknown);

        let mut reply = link.send_read(ReadRequest { files, ..request }).await?;
        if let (Some(short_circuit), Some(reported)) = (&self.short_circuit, reply.files.take()) {
            peer.set_files(short_circuit.find(reported));
        }

        let took = self.env.clock.boot().saturating_sub(began);
        in_flight.record_reply(reply.data.len(), took);
        peer.record_latency(took);
        if let Some(micros) = outstanding.record_reply(took) {
            self.usual_block_micros.store(micros, Ordering::Relaxed);
        }
        Ok(reply)
    }

    /// Penalizes a daemon that failed to respond in time.
    pub(crate) fn penalize(&self, peer: &Peer) {
        let until = self.env.clock.boot() + PENALTY;
        peer.penalty_ms.store(millis(until), Ordering::Relaxed);
    }

    /// Records that the daemon's replica of a chunk is missing, short or corrupt.
    pub(crate) fn record_damage(&self, peer: &Peer, chunk: ChunkId) {
        let until = self.env.clock.boot() + DAMAGE;
        let mut damaged = self.damaged.lock();
        damaged.put((chunk, peer.address.clone()), until);
    }
}

impl Peer {
    pub(crate) fn address(&self) -> &str {
        &self.address
    }
}
