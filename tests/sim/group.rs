//! A Raft group without the rest of the cluster, for scenarios that need exact control over leadership and
//! connectivity.
//!
//! Every master that considers itself the leader writes rows and reads them back behind a read barrier. A
//! read that lacks an acknowledged row is a violation, whichever master acknowledged it.

use crate::bandwidth::Downlink;
use crate::checkers::i7;
use crate::env::{Clocks, env};
use crate::seeds::Report;
use crate::storage::{DATA, SimStorage};
use crate::workload::Violation;
use crate::world;
use dfs_master::raft::{Node, RaftConfig, RaftStatus};
use dfs_master::state::{self, Applied, Kv};
use dfs_proto::NodeId;
use dfs_proto::token::ClusterKey;
use dfs_proto::v1::{self, system::Op};
use dfs_transport::rpc::{self, Tuning};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const THINK: Duration = Duration::from_millis(20);
/// How long a master waits for a write or a read before it tries the next.
const PATIENCE: Duration = Duration::from_secs(1);
const SETTLE: Duration = Duration::from_secs(40);
/// A read looks for so many of the newest acknowledged rows. The check at rest looks for all.
const NEWEST: usize = 8;

/// A change of the membership, which the leader attempts once.
#[derive(Clone, Copy, Debug)]
pub enum Change {
    Add(u64),
    Remove(u64),
}

/// What the scenario and the masters' workloads share.
#[derive(Default)]
pub struct Load {
    /// Whether leaders write rows of `row_bytes` all the time.
    pub writing: bool,
    pub row_bytes: usize,
    /// The sizes of rows that are written in any case.
    pub queued: VecDeque<usize>,
    pub change: Option<Change>,
    /// Leaders do not read. A read barrier is a heartbeat too, and would hide the lack of others.
    pub no_reads: bool,
    pub acknowledged: Vec<u64>,
    /// A master that starts on this storage instead of its own, and creates a file system of its own.
    pub stranger: Option<(u64, Arc<SimStorage>)>,
    /// The feature level to raise the cluster to.
    pub raise_to: Option<u32>,
    /// Why masters have stopped by themselves, or not started. None: that is a violation.
    pub failures: Option<BTreeMap<u64, String>>,
    /// From now on masters start with `bootstrap = false`.
    pub no_bootstrap: bool,
    /// The feature level at which the cluster begins.
    level: u32,
    next_row: u64,
    initialized: bool,
    running: BTreeMap<u64, Arc<Node>>,
}

impl Load {
    /// The highest term of a running master.
    pub fn highest_term(&self) -> u64 {
        self.running.values().map(|node| node.status().term).max().unwrap_or(0)
    }
}

/// What a group begins with.
pub struct Setup {
    pub size: u64,
    /// How many more masters wait to be added.
    pub spares: u64,
    pub snapshot_every: u64,
    pub level: u32,
    pub reserve_bytes: u64,
}

impl Setup {
    pub fn of(size: u64, snapshot_every: u64) -> Self {
        Self { size, spares: 0, snapshot_every, level: 0, reserve_bytes: 0 }
    }
}

pub struct Master {
    pub storage: Arc<SimStorage>,
    pub downlink: Downlink,
    pub config: RaftConfig,
}

pub struct Group<'a> {
    pub sim: turmoil::Sim<'a>,
    pub masters: BTreeMap<u64, Master>,
    pub load: Rc<RefCell<Load>>,
    /// Copies of the directories of the masters that voted for the founder, from just after the vote.
    pub founding: BTreeMap<u64, Arc<SimStorage>>,
    states: i7::States,
    events: Report,
}

pub fn host(id: u64) -> String {
    format!("master-{id}")
}

fn address(id: u64) -> String {
    format!("{}:7100", host(id))
}

impl Group<'_> {
    /// Forms a group of `size` masters. `spares` more wait to be added.
    pub fn start(seed: u64, size: u64, spares: u64, snapshot_every: u64) -> Result<Self, Violation> {
        Self::start_with(seed, &Setup { spares, ..Setup::of(size, snapshot_every) }, |_| ())
    }

    /// The same. `prepare` gets each master's storage before its first start.
    pub fn start_with(
        seed: u64,
        setup: &Setup,
        mut prepare: impl FnMut(&SimStorage),
    ) -> Result<Self, Violation> {
        let Setup { size, spares, snapshot_every, level, reserve_bytes } = *setup;
        let mut group = Self {
            sim: world::network(seed),
            masters: BTreeMap::new(),
            load: Rc::new(RefCell::new(Load { level, ..Load::default() })),
            founding: BTreeMap::new(),
            states: i7::States::default(),
            events: Report::new(),
        };

        // turmoil ends a run when no client is left.
        group.sim.client("scenario", std::future::pending());
        for id in 1..=size + spares {
            let key = ClusterKey::new(b"a key for simulated clusters").expect("long enough");
            let storage = SimStorage::with_sync_time(Duration::from_millis(seed % 3));
            prepare(&storage);

            let peers = if id <= size { 1..=size } else { id..=id };
            let config = RaftConfig {
                id,
                address: address(id),
                peers: peers.map(|id| (id, address(id))).collect(),
                join: id > size,
                bootstrap: true,
                dir: DATA.into(),
                cluster_id: key.cluster_id(),
                key,
                reserve_bytes,
                state_cache_bytes: 0,
                state_engine: dfs_master::StateEngine::default(),
                snapshot_every_entries: snapshot_every,
                heartbeat: RaftConfig::HEARTBEAT,
                election: (Duration::from_millis(500), Duration::from_millis(1_000)),
                storage: storage.setting(),
            };

            let mut env = env(&storage.disk, &Clocks::new(seed ^ (id << 8)), seed ^ (id << 8));
            group
                .masters
                .insert(id, Master { storage, downlink: Downlink::of(&mut env), config: config.clone() });
            let load = Rc::clone(&group.load);
            group.sim.host(host(id), move || run_master(env.clone(), config.clone(), Rc::clone(&load)));
        }

        group.load.borrow_mut().queued.push_back(0);
        let uncopied = |group: &Self| {
            let due = |id: &u64| group.masters[id].storage.is_founding() && !group.founding.contains_key(id);
            group.masters.keys().copied().find(due)
        };
        while group.run_until(SETTLE, |group| uncopied(group).is_some() || group.is_settled())?
            && let Some(id) = uncopied(&group)
        {
            group.founding.insert(id, group.copy(id)?);
        }

        group.settle()?;
        Ok(group)
    }

    /// Counts an event for the report.
    pub fn count(&mut self, event: &str) {
        *self.events.entry(event.to_owned()).or_default() += 1;
    }

    /// Runs until `done`, or for `most`; whether it is done.
    pub fn run_until(&mut self, most: Duration, done: impl Fn(&Self) -> bool) -> Result<bool, Violation> {
        let end = self.sim.elapsed() + most;
        while !done(self) && self.sim.elapsed() < end {
            self.sim.step().map_err(|error| format!("after {:?}: {error}", self.sim.elapsed()))?;
        }
        self.states.observe(&self.storages(self.masters.keys().copied()))?;
        Ok(done(self))
    }

    pub fn run_for(&mut self, time: Duration) -> Result<(), Violation> {
        self.run_until(time, |_| false).map(drop)
    }

    /// Runs until so many more rows are acknowledged, or for `most`.
    pub fn write(&mut self, rows: usize, most: Duration) -> Result<bool, Violation> {
        let goal = self.load.borrow().acknowledged.len() + rows;
        self.load.borrow_mut().writing = true;
        self.run_until(most, |group| group.load.borrow().acknowledged.len() >= goal)
    }

    fn storages(&self, ids: impl Iterator<Item = u64>) -> Vec<Arc<SimStorage>> {
        ids.map(|id| Arc::clone(&self.masters[&id].storage)).collect()
    }

    /// The status of the leader of the highest term.
    pub fn leader(&self) -> Option<RaftStatus> {
        let load = self.load.borrow();
        let leading = load.running.values().filter(|node| node.leadership().borrow().leading);
        leading.map(|node| node.status()).max_by_key(|status| status.term)
    }

    /// Has a master begin a checkpoint, if it runs.
    pub fn begin_checkpoint(&self, id: u64) {
        // It only queues a message.
        let _queued = self.node(id).map(|node| futures::FutureExt::now_or_never(node.snapshot()));
    }

    /// Has every running master make a checkpoint.
    pub fn snapshot(&mut self) -> Result<(), Violation> {
        self.masters.keys().for_each(|id| self.begin_checkpoint(*id));
        self.run_for(PATIENCE)
    }

    pub fn stop(&mut self, id: u64) {
        self.sim.crash(host(id));
        let mut load = self.load.borrow_mut();
        load.running.remove(&id);
        if let Some(failures) = &mut load.failures {
            failures.remove(&id);
        }
    }

    /// A master that has started, and was not stopped since. It may have failed.
    pub fn node(&self, id: u64) -> Option<Arc<Node>> {
        self.load.borrow().running.get(&id).cloned()
    }

    pub fn restart(&mut self, id: u64) {
        self.sim.bounce(host(id));
    }

    /// Starts a master on a further host. A copy takes no part in the workload.
    pub fn start_on(
        &mut self,
        host: &str,
        seed: u64,
        config: RaftConfig,
        storage: &SimStorage,
        is_copy: bool,
    ) {
        let env = env(&storage.disk, &Clocks::new(seed), seed);
        let load = Rc::clone(&self.load);
        if is_copy {
            self.sim.host(host, move || run_stranger(env.clone(), config.clone()));
        } else {
            self.sim.host(host, move || run_master(env.clone(), config.clone(), Rc::clone(&load)));
        }
    }

    /// A copy of a master's data directory.
    pub fn copy(&self, id: u64) -> Result<Arc<SimStorage>, Violation> {
        self.masters[&id].storage.copy().map_err(|error| error.to_string())
    }

    /// Stops a master and replaces its data directory.
    pub fn replace(&mut self, id: u64, with: &SimStorage) -> Result<(), Violation> {
        self.stop(id);
        self.masters[&id].storage.copy_from(with).map_err(|error| error.to_string())
    }

    /// From now on the masters of `side` reach only each other, as do the rest.
    pub fn split(&mut self, side: &[u64]) {
        for (a, b) in
            self.masters.keys().flat_map(|a| self.masters.range(a + 1..).map(move |(b, _)| (*a, *b)))
        {
            if side.contains(&a) == side.contains(&b) {
                self.sim.repair(host(a), host(b));
            } else {
                self.sim.partition(host(a), host(b));
            }
        }
    }

    fn is_settled(&self) -> bool {
        let Some(leader) = self.leader() else { return false };
        let current = |id: u64| {
            let storage = &self.masters[&id].storage;
            storage.is_member() && storage.applied().is_ok_and(|applied| applied == Some(leader.last_log))
        };
        let load = self.load.borrow();
        load.queued.is_empty()
            && !load.acknowledged.is_empty()
            && leader.members.iter().all(|member| member.voter && current(member.id))
    }

    /// Stops the writes and waits until every master of the group votes and has applied everything. Each must
    /// then have every acknowledged row. Returns the leader's status.
    pub fn settle(&mut self) -> Result<RaftStatus, Violation> {
        self.load.borrow_mut().writing = false;
        let end = self.sim.elapsed() + SETTLE;
        let leader = loop {
            self.run_until(end.saturating_sub(self.sim.elapsed()), Self::is_settled)?;
            let before = self.leader().filter(|_| self.is_settled());
            // A leader that was replaced may not know yet.
            self.run_for(PATIENCE)?;

            match before {
                Some(leader) if self.leader().as_ref() == Some(&leader) => break leader,
                _ if self.sim.elapsed() < end => {}
                _ => {
                    return Err(format!(
                        "the masters have not caught up after {SETTLE:?}: {:?}",
                        self.leader()
                    ));
                }
            }
        };

        for member in &leader.members {
            has_rows(member.id, self.masters[&member.id].storage.kv(), &self.load.borrow().acknowledged)?;
        }
        Ok(leader)
    }

    pub fn report(mut self) -> Report {
        let load = self.load.borrow();
        self.events.insert("operations".to_owned(), load.acknowledged.len() as u64);
        self.events.insert("trace".to_owned(), world::digest(&(&load.acknowledged, self.sim.elapsed())));
        self.events
    }
}

fn has_rows(id: u64, kv: &dyn Kv, rows: &[u64]) -> Result<(), Violation> {
    for row in rows {
        if state::node(kv, NodeId(*row)).map_err(|error| error.to_string())?.is_none() {
            return Err(format!("I11: master {id} lacks the acknowledged row {row}"));
        }
    }
    Ok(())
}

async fn run_master(env: dfs_env::Env, config: RaftConfig, load: Rc<RefCell<Load>>) -> turmoil::Result {
    let id = config.id;
    let stranger = load.borrow().stranger.clone().filter(|(stranger, _)| *stranger == id);
    if let Some((_, storage)) = stranger {
        let env = dfs_env::Env { disk: Arc::new(storage.disk.clone()), ..env };
        return run_stranger(env, RaftConfig { storage: storage.setting(), ..config }).await;
    }

    let ended = serve(env, config, &load).await;
    match (ended, &mut load.borrow_mut().failures) {
        (Err(error), Some(failures)) if !error.to_string().starts_with("I11:") => {
            failures.insert(id, error.to_string());
            Ok(())
        }
        (ended, _) => ended,
    }
}

async fn serve(env: dfs_env::Env, config: RaftConfig, load: &RefCell<Load>) -> turmoil::Result {
    let id = config.id;
    let config = RaftConfig { bootstrap: !load.borrow().no_bootstrap, ..config };
    let listener = env.net.listen(&config.address).await?;
    let node = Node::start(env, config).await?;
    load.borrow_mut().running.insert(id, Arc::clone(&node));
    let server = rpc::server(Tuning::default()).add_service(node.service());
    tokio::select! {
        biased;
        served = server.serve_with_incoming(rpc::incoming(listener)) => Ok(served?),
        reason = node.failed() => Err(reason.into()),
        violation = read(id, &node, load) => Err(violation.into()),
        _ = futures::future::join(write(&node, load), change_members(&node, load)) => Ok(()),
    }
}

/// Runs a master outside the workload. If it comes to lead, it creates a file system after a random pause.
async fn run_stranger(env: dfs_env::Env, config: RaftConfig) -> turmoil::Result {
    let pause = Duration::from_millis(env.random() % 500);
    let listener = env.net.listen(&config.address).await?;
    let node = Node::start(env, config).await?;
    let server = rpc::server(Tuning::default()).add_service(node.service());

    let create = async {
        until_leading(&node).await;
        sleep(pause).await;
        propose(&node, init(8, 0)).await
    };
    Ok(futures::future::join(server.serve_with_incoming(rpc::incoming(listener)), create).await.0?)
}

/// The first command of a file system. Each `history` makes a different one.
fn init(history: u8, level: u32) -> Op {
    let hash_key = vec![history; 16].into();
    Op::Init(v1::Init { hash_key, replicas: 1, chunk_size: 1 << 20, level, ..v1::Init::default() })
}

async fn until_leading(node: &Node) {
    sleep(THINK).await;
    drop(node.leadership().wait_for(|now| now.leading).await);
}

async fn read(id: u64, node: &Node, load: &RefCell<Load>) -> Violation {
    loop {
        until_leading(node).await;
        if load.borrow().no_reads {
            continue;
        }
        let newest: Vec<u64> = load.borrow().acknowledged.iter().rev().take(NEWEST).copied().collect();
        if matches!(timeout(PATIENCE, node.confirm()).await, Ok(Ok(())))
            && let Err(violation) = has_rows(id, &*node.kv(), &newest)
        {
            return format!("{violation}, in a read that a majority confirmed");
        }
        sleep(4 * THINK).await;
    }
}

async fn propose(node: &Node, op: Op) -> Option<Applied> {
    let body = Some(v1::command::Body::System(v1::System { op: Some(op) }));
    timeout(PATIENCE, node.propose(v1::Command { body, ..v1::Command::default() })).await.ok()?.ok()
}

async fn write(node: &Node, load: &RefCell<Load>) {
    loop {
        until_leading(node).await;
        if !load.borrow().initialized {
            let level = load.borrow().level;
            let done = propose(node, init(7, level)).await.is_some();
            load.borrow_mut().initialized |= done;
            continue;
        }

        let raise_to = load.borrow().raise_to;
        if let Some(level) = raise_to
            && propose(node, Op::RaiseLevel(v1::RaiseLevel { level })).await.is_some()
        {
            load.borrow_mut().raise_to = None;
        }

        let (row, bytes) = {
            let mut load = load.borrow_mut();
            let Some(bytes) = load.queued.front().copied().or(load.writing.then_some(load.row_bytes)) else {
                continue;
            };
            load.next_row += 1;
            (load.next_row, bytes)
        };

        let address = format!("row-{row}:1");
        // On a disk, zeroes look like sectors that were never written.
        let rack = if row % 2 == 0 { "\0" } else { "r" }.repeat(bytes);
        let op =
            Op::RegisterNode(v1::RegisterNode { node: row, address, rack, ..v1::RegisterNode::default() });
        if propose(node, op).await.is_some() {
            let mut load = load.borrow_mut();
            load.acknowledged.push(row);
            load.queued.pop_front();
        }
    }
}

async fn change_members(node: &Node, load: &RefCell<Load>) {
    loop {
        until_leading(node).await;
        let change = load.borrow_mut().change.take();
        // A refusal is an outcome like any other: the scenario goes on with the membership that results.
        match change {
            Some(Change::Add(id)) => drop(node.add_master(&address(id)).await),
            Some(Change::Remove(id)) => drop(node.remove_master(id).await),
            None => drop(node.maintain_members().await),
        }
    }
}
