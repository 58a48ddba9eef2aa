//! The machines of the scenario, and what each fault does to them.

use super::CLIENTS;
use super::schedule::{Fault, Schedule};
use crate::checkers::Watch;
use crate::storage::SimStorage;
use crate::vm::Vm;
use crate::workload::Violation;
use crate::world;
use dfs_master::raft::Node;
use rand::{Rng, RngExt, SeedableRng, rngs::SmallRng};
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

const DAEMONS: u64 = 3;
/// How long the programs and the audit may take after the last fault.
const RECOVERY_MAX: Duration = Duration::from_secs(120);

struct Master {
    vm: Vm,
    storage: Arc<SimStorage>,
    node: Rc<RefCell<Weak<Node>>>,
}

/// The links that a fault has cut.
pub type Links = Vec<(String, String)>;

pub struct Cluster<'a> {
    pub sim: turmoil::Sim<'a>,
    pub clients: Vec<Vm>,
    pub watch: Watch,
    masters: Vec<Master>,
    daemons: Vec<String>,
    tick: Duration,
    session_ttl: Duration,
    seed: u64,
    random: SmallRng,
}

fn links(from: &[String], to: &[String]) -> Links {
    from.iter().flat_map(|from| to.iter().map(|to| (from.clone(), to.clone()))).collect()
}

impl Cluster<'_> {
    /// Starts the masters and daemons. The clients' machines run nothing yet.
    pub fn start(seed: u64, schedule: &Schedule) -> Self {
        let Schedule { tick, session_ttl, .. } = *schedule;
        let mut sim = world::network_builder(seed, tick)
            .simulation_duration(schedule.end() + RECOVERY_MAX)
            .max_message_latency(2 * tick)
            .build();
        let mut random = SmallRng::seed_from_u64(!seed);

        let mut new_vm = |host| Vm::new(&mut sim, host, random.next_u64());
        let clients = (0..CLIENTS as u64).map(world::client_name).map(&mut new_vm).collect();
        let new_master = |host| Master { vm: new_vm(host), storage: SimStorage::new(), node: Rc::default() };
        let masters: Vec<_> = world::masters().into_iter().map(new_master).collect();
        let machines: Vec<_> =
            (1..=DAEMONS).map(|id| world::start_chunkd(&mut sim, id, seed, &world::addresses())).collect();

        let daemons = machines.iter().map(|machine| machine.host.clone()).collect();
        let storages = masters.iter().map(|master| Arc::clone(&master.storage)).collect();
        let watch = Watch::new(storages, machines.into_iter().map(|machine| (machine.host, machine.disk)));
        let mut cluster = Self { sim, clients, watch, masters, daemons, tick, session_ttl, seed, random };
        cluster.start_masters();
        cluster
    }

    fn start_masters(&mut self) {
        let group = world::addresses();
        for (id, master) in (1..).zip(&mut self.masters).filter(|(_, master)| !master.vm.is_running()) {
            let env = dfs_env::Env { disk: Arc::new(master.storage.disk.clone()), ..master.vm.env.clone() };
            let config = world::master_config(&env, id, self.seed, self.session_ttl, &group, &master.storage);
            let node = Rc::clone(&master.node);
            master.vm.start(async move {
                let running = dfs_master::start(env, config).await?;
                node.replace(Arc::downgrade(running.node()));
                std::future::pending().await
            });
        }
    }

    /// The master that leads. During an election, any master.
    fn leader(&self) -> usize {
        let leads = |node: Arc<Node>| node.leadership().borrow().leading;
        self.masters.iter().position(|master| master.node.borrow().upgrade().is_some_and(leads)).unwrap_or(0)
    }

    /// Starts a round of heartbeats, as a query does.
    pub fn renew_leader_lease(&self) {
        let leader = &self.masters[self.leader()];
        if let Some(node) = leader.node.borrow().upgrade() {
            leader.vm.spawn(async move { drop(node.confirm().await) });
        }
    }

    /// Runs all machines for one tick. True: turmoil's clients have ended.
    pub fn step(&mut self) -> Result<bool, Violation> {
        let now = self.sim.elapsed();
        let has_ended = self.sim.step().map_err(|error| format!("after {now:?}: {error}"))?;
        for vm in self.masters.iter_mut().map(|master| &mut master.vm).chain(&mut self.clients) {
            vm.step(now, self.tick)?;
        }
        Ok(has_ended)
    }

    pub fn strike(&mut self, fault: Fault) -> Result<Links, Violation> {
        let leader = self.leader();
        match fault {
            Fault::PauseClient(client, pause) => self.clients[client].pause = Some(pause),
            Fault::PauseLeader(pause) => self.masters[leader].vm.pause = Some(pause),
            Fault::KillLeader => self.kill_master(leader)?,
            Fault::KillMasters => (0..self.masters.len()).try_for_each(|master| self.kill_master(master))?,
            _ => {}
        }

        let cut = self.links_cut_by(fault, leader);
        let delivers_late: bool = self.random.random();
        for (from, to) in &cut {
            if delivers_late {
                self.sim.hold(from.as_str(), to.as_str());
            } else {
                self.sim.partition(from.as_str(), to.as_str());
            }
        }
        Ok(cut)
    }

    fn kill_master(&mut self, index: usize) -> Result<(), Violation> {
        let master = &mut self.masters[index];
        master.vm.kill();
        master.storage.crash(&mut self.random).map(drop).map_err(|error| error.to_string())
    }

    fn links_cut_by(&self, fault: Fault, leader: usize) -> Links {
        let mut masters = world::masters();
        let clients: Vec<_> = self.clients.iter().map(|vm| vm.host.clone()).collect();
        match fault {
            Fault::Cut(client) => links(&clients[client..=client], &[masters, self.daemons.clone()].concat()),
            Fault::CutFromMasters(client) => links(&clients[client..=client], &masters),
            Fault::CutFromDaemons(client) => links(&clients[client..=client], &self.daemons),
            Fault::DaemonsAway => {
                let (away, left) = self.daemons.split_at(2);
                links(away, &[&masters, &clients, left].concat())
            }
            Fault::IsolateLeaderWith(client) => {
                let isolated = [masters.remove(leader), clients[client].clone()];
                links(&isolated, &masters)
            }
            Fault::PauseClient(..) | Fault::PauseLeader(_) | Fault::KillLeader | Fault::KillMasters => {
                Vec::new()
            }
        }
    }

    pub fn heal(&mut self, fault: Fault, cut: &Links) {
        match fault {
            Fault::PauseClient(client, _) => self.clients[client].pause = None,
            Fault::PauseLeader(_) => self.masters.iter_mut().for_each(|master| master.vm.pause = None),
            Fault::KillLeader | Fault::KillMasters => self.start_masters(),
            _ => cut.iter().for_each(|(from, to)| self.sim.release(from.as_str(), to.as_str())),
        }
    }
}
