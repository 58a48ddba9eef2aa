//! A large cluster: three real masters, models of the chunk daemons and clients, and preloaded chunks.
//!
//! `DFS_SIM_DAEMONS=N` runs N daemons, with 4 clients and 20,000 chunks for each. The assertions use counts
//! and simulated time only.
//!
//! Work takes no simulated time and the network has no limit, so the times are lower bounds. The preloaded
//! rows are computed on demand, so the state store and checkpoints are not counted. Nor are TLS and erasure
//! coding.

mod meter;
mod peers;
mod store;

use crate::disk::SimDisk;
use crate::env::{Clocks, env};
use crate::storage::SimStorage;
use crate::world::{EPOCH, addresses, key, masters};
use dfs_master::state::{self, Kv, keys};
use dfs_proto::{ChunkId, NodeId};
use meter::{CpuMeter, heap_bytes};
use parking_lot::RwLock;
use peers::{Client, Daemon, Fleet};
use prost::Message;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};
use store::{Overlay, Preloaded};

/// Daemons, and chunks for each, by default. A chunk report then has two messages, and placement uses
/// samples.
const SMALL: (u64, u64) = (40, 1_400);
const CHUNKS_PER_DAEMON: u64 = 20_000;
const CLIENTS_PER_DAEMON: u64 = 4;
const STEP: Duration = Duration::from_millis(5);
/// The steps between two checks of whether a phase is over.
const CHECK_STEPS: u32 = 20;
/// The most simulated time for one phase, and the length of a phase that only measures.
const PHASE_MAX: Duration = Duration::from_secs(200);
const SAMPLE: Duration = Duration::from_secs(10);
/// The most chunk lookups in one step, at any size. A leader that does unbounded work at once misses its Raft
/// heartbeats.
const STEP_LOOKUPS_MAX: u64 = 16_384;

struct Cluster<'a> {
    sim: turmoil::Sim<'a>,
    storages: Vec<Arc<SimStorage>>,
    preloaded: Arc<Preloaded>,
    fleet: Rc<Fleet>,
    meter: CpuMeter,
}

#[test]
fn a_large_cluster_fails_over_and_repairs() {
    let (daemons, rounds) =
        crate::number("DFS_SIM_DAEMONS").map_or(SMALL, |count| (count, CHUNKS_PER_DAEMON));
    assert!(daemons >= 10, "DFS_SIM_DAEMONS must be at least 10");
    println!("{daemons} daemons, {} clients, {} chunks", daemons * CLIENTS_PER_DAEMON, daemons * rounds);
    crate::random::isolated(1, |seed| {
        let mut cluster = Cluster::new(seed, daemons);
        let _metered = tracing::subscriber::set_default(cluster.meter.clone());
        cluster.start_daemons(seed);
        cluster.preload(rounds);
        cluster.start_clients(seed);
        cluster.sample("steady");
        assert_eq!(cluster.fleet.copies.get(), 0, "a balanced cluster copies nothing");

        cluster.fail_over();
        cluster.lose_daemon();
        cluster.rebalance();
        cluster.lose_clients();
        assert_eq!(
            cluster.fleet.attached_daemons.get(),
            2 * daemons,
            "each daemon attaches once to each leader"
        );
    });
}

impl Cluster<'_> {
    fn new(seed: u64, daemons: u64) -> Self {
        let mut sim = turmoil::Builder::new()
            .rng_seed(seed)
            .epoch(SystemTime::UNIX_EPOCH + EPOCH)
            .tick_duration(STEP)
            .min_message_latency(STEP)
            .max_message_latency(STEP)
            .tcp_capacity(1 << 16)
            .build();

        let preloaded = Arc::new(Preloaded { daemons, rounds: 0.into(), lookups: 0.into() });
        let mut storages = Vec::new();
        for ((id, host), address) in (1..).zip(masters()).zip(addresses()) {
            let storage = SimStorage::with_store(Box::new(Overlay {
                base: Arc::clone(&preloaded),
                writes: RwLock::default(),
            }));
            storages.push(Arc::clone(&storage));

            sim.host(host, move || {
                let mut config = dfs_master::Config::new(id, &address, Path::new("/data"), key());
                config.peers = (1..).zip(addresses()).collect();
                config.storage = storage.setting();
                // A simulated checkpoint would hold all preloaded rows in memory.
                config.snapshot_every_entries = 100_000_000;
                let env = env(&storage.disk, &Arc::default(), seed ^ (id << 8));
                async move {
                    let _master = dfs_master::start(env, config).await?;
                    std::future::pending().await
                }
            });
        }

        Self { sim, storages, preloaded, fleet: Rc::default(), meter: CpuMeter::default() }
    }

    /// The leader's state.
    fn kv(&self) -> &dyn Kv {
        self.storages[self.fleet.leader.get()].kv()
    }

    /// Runs until `is_over`, and prints what that cost.
    fn phase(&mut self, name: &str, is_over: impl Fn(&Self) -> bool) {
        let began = self.sim.elapsed();
        let copies = self.fleet.copies.get();
        let mut heap = 0;
        loop {
            for _ in 0..CHECK_STEPS {
                self.preloaded.lookups.store(0, Relaxed);
                self.sim.step().expect("no host fails");
                let lookups = self.preloaded.lookups.load(Relaxed);
                assert!(lookups <= STEP_LOOKUPS_MAX, "{name}: {lookups} chunk lookups in one step");
                heap = heap.max(heap_bytes());
            }

            if is_over(self) {
                break;
            }
            assert!(self.sim.elapsed() - began < PHASE_MAX, "{name}: not over after {PHASE_MAX:?}");
        }

        let cpu = self.meter.take(&masters()[self.fleet.leader.get()]);
        println!(
            "{name}: {:.1?} simulated, leader CPU {:.2?}, longest step {:.1?}, peak heap of all hosts {} MiB, {} copies",
            self.sim.elapsed() - began,
            cpu.total,
            cpu.longest_step,
            heap >> 20,
            self.fleet.copies.get() - copies,
        );
    }

    fn sample(&mut self, name: &str) {
        let end = self.sim.elapsed() + SAMPLE;
        self.phase(name, |cluster| cluster.sim.elapsed() >= end);
    }

    /// Runs models on one host: the cost of a turmoil step grows with the cube of the number of hosts.
    fn spawn<F: Future<Output = ()> + 'static>(
        &mut self,
        host: &str,
        count: u64,
        model: impl Fn(u64) -> F + 'static,
    ) {
        self.sim.host(host, move || {
            let models: Vec<F> = (1..=count).map(&model).collect();
            async move {
                futures::future::try_join_all(models.into_iter().map(tokio::task::spawn_local)).await?;
                Ok(())
            }
        });
    }

    fn start_daemons(&mut self, seed: u64) {
        let env = host_env(seed << 16);
        let fleet = Rc::clone(&self.fleet);
        let preloaded = Arc::clone(&self.preloaded);
        let count = preloaded.daemons;
        self.spawn("daemons", count, move |node| {
            Daemon { env: env.clone(), fleet: Rc::clone(&fleet), preloaded: Arc::clone(&preloaded), node }
                .run()
        });
        self.phase("daemons register", |cluster| cluster.fleet.attached_daemons.get() == count);
        // The empty chunk reports must be reconciled before the chunks appear.
        self.sample("idle");
    }

    fn preload(&self, rounds: u64) {
        self.preloaded.rounds.store(rounds, Relaxed);
        for storage in &self.storages {
            let mut row = state::cluster_row(storage.kv()).expect("readable").expect("initialised");
            (row.chunks, row.next_chunk) = (self.preloaded.chunks(), self.preloaded.chunks() + 1);
            storage
                .kv()
                .apply(&state::write_set([(keys::cluster(), Some(row.encode_to_vec()))]))
                .expect("writable");
        }
    }

    fn start_clients(&mut self, seed: u64) {
        let env = host_env(seed << 24);
        let fleet = Rc::clone(&self.fleet);
        let count = self.preloaded.daemons * CLIENTS_PER_DAEMON;
        self.spawn("clients", count, move |number| Client::run(env.clone(), Rc::clone(&fleet), number));
        self.phase("clients connect", |cluster| cluster.fleet.served_clients.get() == count);
    }

    /// Kills the leader. Each daemon's next report lacks an early and a late replica, which the new leader
    /// must restore.
    fn fail_over(&mut self) {
        let daemons = self.preloaded.daemons;
        let chunks = self.preloaded.chunks();
        self.fleet.missing.replace(
            (1..=daemons).flat_map(|node| [(node, node), (node, chunks - daemons + node)]).collect(),
        );
        let fleet = Rc::clone(&self.fleet);
        self.spawn("operator", 1, move |_| peers::watch_status(host_env(1), Rc::clone(&fleet)));

        let clients = self.fleet.served_clients.take();
        let heap = heap_bytes();
        self.sim.crash(masters()[self.fleet.leader.get()].as_str());
        println!("heap freed by killing the leader: {} KiB", heap.saturating_sub(heap_bytes()) >> 10);
        self.phase("failover", |cluster| cluster.fleet.served_clients.get() == clients);
        self.phase("chunk reports", |cluster| cluster.fleet.missing.borrow().is_empty());
        assert_eq!(self.fleet.copies.get(), 2 * daemons, "only the missing replicas are copied");

        self.phase("first scan", |cluster| {
            cluster.fleet.incomplete_counts.borrow().ends_with(&[true, false])
        });
        self.sim.crash("operator");
    }

    fn lose_daemon(&mut self) {
        let node = self.preloaded.daemons;
        let copies = self.fleet.copies.get() + self.preloaded.chunks_on(node, 1).count() as u64;
        self.fleet.failed_daemon.set(Some(node));
        self.phase("repair", |cluster| {
            let left = || state::chunks_on(cluster.kv(), NodeId(node), ChunkId(0), 1).expect("readable");
            cluster.fleet.copies.get() >= copies
                && left().iter().all(|chunk| chunk.get() > cluster.preloaded.chunks())
        });
        for id in self.preloaded.chunks_on(node, 1) {
            let chunk = state::chunk_state(self.kv(), ChunkId(id)).expect("readable").expect("kept");
            assert!(chunk.nodes.len() == 3 && !chunk.nodes.contains(&node), "{chunk:?}");
        }
    }

    fn rebalance(&mut self) {
        let copies = self.fleet.copies.get();
        self.fleet.copy_time.set(Duration::from_millis(500));
        self.fleet.empty_daemons.set(self.preloaded.daemons / 10);
        self.sample("rebalance");
        assert!(self.fleet.copies.get() > copies, "replicas move to the empty daemons");
        self.fleet.empty_daemons.set(0);
    }

    fn lose_clients(&mut self) {
        assert!(!state::unsealed_chunks(self.kv()).expect("readable").is_empty());
        self.sim.crash("clients");
        self.phase("sessions expire", |cluster| {
            state::sessions(cluster.kv()).expect("readable").is_empty()
                && state::unsealed_chunks(cluster.kv()).expect("readable").is_empty()
        });
    }
}

fn host_env(seed: u64) -> dfs_env::Env {
    env(&SimDisk::default(), &Arc::new(Clocks::default()), seed)
}
