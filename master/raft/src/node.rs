//! The Raft node: starts and stops consensus on one master, and is the interface for proposals and
//! linearizable reads.

use super::Standing;
use super::checkpointer::{snapshot_what_the_log_lacks, write_checkpoints};
use super::leadership::{LeadershipWatcher, PublishedLeadership};
use super::log::{LogState, LogStore};
use super::log_purger::LogPurger;
use super::membership::admission_after_disk_loss::Admission;
use super::membership::relocation::Announcer;
use super::membership::rollback::{self, Detector};
use super::membership::{bootstrap, displacement};
use super::proposer::fair_queue::Flow;
use super::proposer::{Proposal, Proposer};
use super::read_barrier::{self, Reader};
use super::replay::{any_unapplied, replay};
use super::replica::{ReplicaState, StateExport};
use super::service::{RaftService, checkpoint_receiver};
use super::startup::{Opened, open};
use super::state_machine::StateMachine;
use super::transport::address_book::AddressBook;
use super::transport::auth::{Auth, Group};
use super::transport::network::Network;
use super::types::{Position, Raft};
use super::voter::candidacy::Bar;
use super::voter::high_water_marks::MarksFile;
use super::{Leadership, Member, NotLeader, RaftConfig, RaftStatus};
use crate::commands::{Command, Outcome};
use crate::state::Kv;
use crate::storage::disk_reserve::{self, SpaceLevel};
use crate::storage::identity::DirLock;
use crate::storage::raft_meta;
use crate::storage::start_error::StartError;
use crate::storage::state_store::cache_stats::CacheHits;
use dfs_env::Env;
use dfs_proto::limits;
use dfs_proto::v1::raft_server::RaftServer;
use futures::FutureExt;
use openraft::{Config, SnapshotPolicy};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// How many commands may be on their way to the fair queue. Further proposals block.
const PROPOSALS_MAX: usize = 16 * limits::BATCH_COMMANDS_MAX;
/// How long stopping may take: Raft itself, then its files.
pub(super) const STOP_TIME: Duration = Duration::from_secs(5);
const CLOSE_TIME: Duration = Duration::from_secs(20);

/// A command that is queued for the log and not applied yet.
pub struct QueuedProposal(oneshot::Receiver<Result<Outcome, NotLeader>>);

/// The consensus part of a running master.
pub struct Node {
    pub id: u64,
    pub(crate) address: String,
    /// The data directory.
    pub(crate) dir: PathBuf,
    pub(crate) raft: Raft,
    pub(crate) auth: Auth,
    env: Env,
    pub(crate) network: Network,
    log: LogStore,
    marks: Arc<MarksFile>,
    pub shared: Arc<ReplicaState>,
    proposals: mpsc::Sender<Proposal>,
    readers: mpsc::Sender<Reader>,
    /// Each caller that waits for the read barrier holds a clone.
    waiting_readers: Arc<()>,
    leadership: watch::Receiver<Leadership>,
    pub(crate) lead: Arc<PublishedLeadership>,
    /// Serialises membership changes and leadership transfers.
    pub(crate) changing: tokio::sync::Mutex<()>,
    /// This master is transferring leadership because its disk is full, or backing off after a failed
    /// attempt.
    pub(crate) yielding_leadership: AtomicBool,
    /// This master is the only voter: no other can lead, and it has applied everything that it acknowledged.
    sole_voter: Arc<AtomicBool>,
    failure: watch::Receiver<Option<String>>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
    lock: Mutex<Option<DirLock>>,
}

impl Node {
    /// Starts a master: opens its storage, forms the cluster if there is none yet, and joins consensus.
    /// Returns before there is a leader. Serve [`Node::service`] at once, because the other masters need it.
    ///
    /// # Errors
    /// When settings or directory are wrong (`Usage`), or the storage cannot be opened (`Failed`).
    pub async fn start(env: Env, config: RaftConfig) -> Result<Arc<Self>, StartError> {
        let settings = Arc::new(raft_settings(&env, &config)?);
        let opened = open(&env, &config).await?;
        let Opened { log, store, snapshots, joining, group, level, disk_reserve, lock } = opened;
        let failed = |error: &dyn std::fmt::Display| StartError::Failed(error.to_string().replace('\n', " "));
        let LogState { vote, last, committed, .. } = log.state().map_err(|error| failed(&error))?;
        let lead = Arc::new(PublishedLeadership::default());
        displacement::resume(&*env.disk, &config.dir, &lead).map_err(|error| failed(&error))?;

        let empty = (joining.active() && last.is_none()).then(|| (Arc::clone(&env.disk), config.dir.clone()));
        let group = Group::new(group, empty).with_level(Arc::clone(&level));
        let shared = ReplicaState::new(
            env.clone(),
            config.cluster_id.clone(),
            store,
            snapshots,
            joining,
            disk_reserve,
            config.snapshot_every_entries.max(1),
        );
        let shared = shared.and_then(|shared| shared.with_level(level));
        let shared = Arc::new(shared.map_err(|error| failed(&error))?);
        let synced = if shared.store.is_durable() { shared.applied_index() } else { 0 };
        replay(log.clone(), &shared, committed).await.map_err(|error| failed(&error))?;
        snapshot_what_the_log_lacks(&log, &shared).await.map_err(|error| failed(&error))?;
        let purger = LogPurger::new(config.id, log.clone(), Arc::clone(&shared), synced)
            .map_err(|error| failed(&error))?;
        shared.blocking(checkpoint_receiver::recover).await.map_err(|error| failed(&error))?;
        let marks = MarksFile::load(&env, &config, Arc::clone(&shared.marks));
        let vote = vote.unwrap_or_default();
        let start = Position { vote, last: last.max(shared.applied().0) };
        if shared.joining.is_admitted() && shared.rollback.arm(start) {
            shared.elections.bar(Bar::Starting);
        }

        let is_catching_up = shared.joining.active() && start != Position::default();
        if bootstrap::may_form(&*env.disk, &config) && config.peers.len() == 1 && !is_catching_up {
            shared.history.set_founds_alone();
        }

        // A master without peers knows only its own address, which it never looks up.
        let configured = if config.peers.len() > 1 { config.peers.clone() } else { BTreeMap::new() };
        let addresses = AddressBook::new(config.id, env.random(), config.address.clone(), configured);
        addresses.follow(&shared.applied().1);
        let auth = Auth {
            id: config.id,
            cluster: config.cluster_id.clone(),
            key: config.key.clone(),
            group: Arc::new(group.with_history(Arc::clone(&shared.history))),
            addresses: Arc::new(addresses),
        };
        let network = Network::new(auth.clone(), &shared, config.heartbeat);
        let machine = StateMachine(Arc::clone(&shared));
        let raft = Raft::new(config.id, settings, network.clone(), log.clone(), machine).await;
        let raft = raft.map_err(|error| failed(&error))?;
        if shared.joining.active() {
            shared.elections.bar(Bar::Joining);
            // A leader that detected a rollback may have stopped before it had stepped down.
            if vote.is_committed() {
                rollback::step_down(&raft, config.id).await.map_err(|error| failed(&error))?;
            }
        }
        shared.elections.govern(&raft);

        let (proposals, proposed) = mpsc::channel(PROPOSALS_MAX);
        let (readers, reading) = mpsc::channel(read_barrier::READERS_MAX);
        let leadership = lead.leads.subscribe();
        let (fails, failure) = watch::channel(None);
        let sole_voter = Arc::new(AtomicBool::new(false));
        let kv: Arc<dyn Kv> = Arc::clone(&shared.store) as Arc<dyn Kv>;
        let batcher = Proposer {
            env: env.clone(),
            raft: raft.clone(),
            kv,
            leadership: leadership.clone(),
            proposals: proposed,
            shared: Arc::clone(&shared),
            sole_voter: Arc::clone(&sole_voter),
        };
        let watcher = LeadershipWatcher {
            id: config.id,
            raft: raft.clone(),
            network: network.clone(),
            shared: Arc::clone(&shared),
            lead: Arc::clone(&lead),
            fails: fails.clone(),
            sole_voter: Arc::clone(&sole_voter),
        };
        let id = config.id;
        let election = config.election.1;
        let admission = Admission {
            id,
            raft: raft.clone(),
            network: network.clone(),
            shared: Arc::clone(&shared),
            election,
        };
        let detector =
            Detector { id, raft: raft.clone(), network: network.clone(), shared: Arc::clone(&shared) };
        let announcer = Announcer {
            raft: raft.clone(),
            auth: auth.clone(),
            network: network.clone(),
            shared: Arc::clone(&shared),
        };

        let tasks = vec![
            spawn_vital(fails.clone(), admission.run()),
            spawn_vital(fails.clone(), detector.run()),
            spawn_vital(fails.clone(), announcer.run()),
            tokio::spawn(Arc::clone(&marks).keep()),
            spawn_vital(fails.clone(), watcher.run()),
            spawn_vital(fails.clone(), batcher.run()),
            spawn_fallible(fails.clone(), "cannot purge the Raft log", purger.run(raft.clone())),
            spawn_fallible(
                fails.clone(),
                "cannot write a checkpoint",
                write_checkpoints(Arc::clone(&shared)),
            ),
            spawn_vital(
                fails,
                read_barrier::run(raft.clone(), Arc::clone(&shared), leadership.clone(), reading),
            ),
            tokio::spawn(watch_disk_space(Arc::clone(&shared))),
            tokio::spawn(bootstrap::run(raft.clone(), network.clone(), Arc::clone(&shared), config.clone())),
        ];
        Ok(Arc::new(Self {
            id: config.id,
            address: config.address,
            dir: config.dir,
            raft,
            auth,
            env,
            network,
            log,
            marks,
            shared,
            proposals,
            readers,
            waiting_readers: Arc::default(),
            leadership,
            lead,
            changing: tokio::sync::Mutex::new(()),
            yielding_leadership: AtomicBool::new(false),
            sole_voter,
            failure,
            tasks: Mutex::new(tasks),
            lock: Mutex::new(Some(lock)),
        }))
    }

    fn not_leader(&self, unknown: bool) -> NotLeader {
        NotLeader {
            leader: self.leadership.borrow().leader.clone().filter(|leader| *leader != self.address),
            unknown,
        }
    }

    /// Stamps a command with the leader's time and replicates it. On return it is durable on a majority and
    /// applied locally.
    ///
    /// # Errors
    /// When this master does not lead, or when leadership was lost with the outcome unknown.
    pub async fn propose(&self, command: Command) -> Result<Outcome, NotLeader> {
        self.applied(self.enqueue(Box::new(command)).await?).await
    }

    /// The first half of [`Node::propose`]: queues the command for the log, after the earlier commands of
    /// its session.
    ///
    /// # Errors
    /// When this master does not lead.
    pub async fn enqueue(&self, command: Box<Command>) -> Result<QueuedProposal, NotLeader> {
        self.enqueue_for(None, command).await
    }

    /// The same within an identity's share of the log. None: it is the leader's own command.
    pub async fn enqueue_for(
        &self,
        identity: Option<u64>,
        command: Box<Command>,
    ) -> Result<QueuedProposal, NotLeader> {
        let flow = Flow { identity: identity.unwrap_or(u64::MAX), session: command.session };
        if !self.leadership.borrow().leading {
            return Err(self.not_leader(false));
        }
        let (answer, answered) = oneshot::channel();
        if self.proposals.send(Proposal { flow, command, answer }).await.is_err() {
            return Err(self.not_leader(false));
        }
        Ok(QueuedProposal(answered))
    }

    /// The second half: waits until the change is applied.
    ///
    /// # Errors
    /// When leadership was lost with the outcome unknown.
    pub async fn applied(&self, change: QueuedProposal) -> Result<Outcome, NotLeader> {
        change.0.await.unwrap_or_else(|_| Err(self.not_leader(true)))
    }

    /// Waits until a read of [`Node::kv`] sees everything that was acknowledged before this call.
    ///
    /// # Errors
    /// When this master does not lead or cannot reach a majority.
    pub async fn confirm(&self) -> Result<(), NotLeader> {
        if !self.leadership.borrow().leading {
            return Err(self.not_leader(false));
        }

        self.catch_up().await?;
        // Callers pass in order of arrival: a client's lock requests rely on that.
        let is_first = Arc::strong_count(&self.waiting_readers) == 1;
        let term = self.leadership.borrow().term;
        let has_lease = || self.shared.leader_lease.is_valid(term, self.env.clock.boot());
        if self.sole_voter.load(Ordering::Acquire) || (is_first && has_lease()) {
            return Ok(());
        }

        let _waiting = Arc::clone(&self.waiting_readers);
        let (reader, confirmed) = oneshot::channel();
        if self.readers.send(reader).await.is_err() {
            return Err(self.not_leader(false));
        }
        confirmed.await.unwrap_or_else(|_| Err(self.not_leader(false)))
    }

    /// How far the applied state can be trusted without [`Node::confirm`]. Call it before the state is read.
    pub fn standing(&self) -> Standing {
        let Leadership { leading, term, .. } = *self.leadership.borrow();
        if !leading || self.owed_index().is_some() {
            Standing::Unknown
        } else if self.sole_voter.load(Ordering::Acquire) {
            Standing::Confirmed
        } else {
            self.shared.leader_lease.standing(term, self.env.clock.boot())
        }
    }

    /// After this, [`Node::confirm`] succeeds only if a majority has confirmed this leader since the call.
    pub async fn outlast_lease(&self) {
        if !self.sole_voter.load(Ordering::Acquire) {
            super::leader_lease::outlast().await;
        }
    }

    /// Waits for entries whose callers got "outcome unknown". Those callers no longer block other requests,
    /// which might otherwise cache the state from before these entries.
    async fn catch_up(&self) -> Result<(), NotLeader> {
        let Some(owed) = self.owed_index() else { return Ok(()) };

        // Entries of another term may have been truncated.
        let last = self.raft.metrics().borrow().last_log_index;
        let wait = self.raft.wait(None);
        let caught_up = wait.applied_index_at_least(last.min(Some(owed)), "what is owed").await;
        caught_up.map(drop).map_err(|_| self.not_leader(false))
    }

    /// The last such entry, unless it is applied. Usually there is none.
    fn owed_index(&self) -> Option<u64> {
        let owed = self.shared.owed.load(Ordering::Acquire);
        (owed != 0 && self.shared.applied().0.map_or(0, |id| id.index) < owed).then_some(owed)
    }

    /// The applied state as it is now, whatever is applied while it is read.
    #[must_use]
    pub fn export(&self) -> StateExport {
        self.shared.export()
    }

    /// The local replica, from which a backup is exported.
    pub fn replica(&self) -> &Arc<ReplicaState> {
        &self.shared
    }

    /// The data directory, for temporary files. None: it is simulated.
    #[must_use]
    pub fn scratch_dir(&self) -> Option<&Path> {
        self.shared.store.is_real().then_some(&self.dir)
    }

    /// The durable log. Only read it.
    #[must_use]
    pub fn log(&self) -> &LogStore {
        &self.log
    }

    /// The applied state. Only read it.
    #[must_use]
    pub fn kv(&self) -> Arc<dyn Kv> {
        Arc::clone(&self.shared.store) as Arc<dyn Kv>
    }

    pub fn name_journal(&self) -> &crate::storage::name_journal::NameJournal {
        &self.shared.name_journal
    }

    /// Watches who leads.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// The gRPC service for the other masters.
    #[must_use]
    pub fn service(&self) -> RaftServer<RaftService> {
        let raft = self.raft.clone();
        let auth = self.auth.clone();
        let shared = Arc::clone(&self.shared);
        RaftServer::new(RaftService { raft, auth, shared })
            .max_decoding_message_size(limits::MESSAGE_MAX)
            .max_encoding_message_size(limits::MESSAGE_MAX)
    }

    /// Waits until a fatal error, such as a failed fsync, has stopped this master. Returns the cause.
    pub async fn failed(&self) -> String {
        let mut failure = self.failure.clone();
        match failure.wait_for(Option::is_some).await.map(|reason| reason.clone()) {
            Ok(reason) => reason.unwrap_or_default(),
            // A deliberate stop: no failure will follow.
            Err(_) => std::future::pending().await,
        }
    }

    /// Makes a checkpoint now, whatever the log's length. A trusted state store is synced instead.
    ///
    /// # Errors
    /// When Raft has stopped.
    pub async fn snapshot(&self) -> Result<(), NotLeader> {
        self.shared.due.send(self.shared.applied_index()).map_err(|_| self.not_leader(false))
    }

    /// Whether the log has a matching command that is not applied yet.
    pub async fn has_unapplied(&self, matches: impl Fn(&Command) -> bool) -> std::io::Result<bool> {
        any_unapplied(self.log.clone(), &self.shared, matches).await
    }

    /// Statistics for the status report.
    #[must_use]
    pub fn status(&self) -> RaftStatus {
        let metrics = self.raft.metrics().borrow().clone();
        let index = |id: Option<raft_meta::LogId>| id.map_or(0, |id| id.index);
        let membership = metrics.membership_config.membership();
        let voters: Vec<u64> = membership.voter_ids().collect();
        let members = membership.nodes().map(|(id, node)| Member {
            id: *id,
            address: self.network.address(*id, &node.addr),
            leader: metrics.current_leader == Some(*id),
            voter: voters.contains(id),
            matched: metrics.replication.as_ref().and_then(|r| r.get(id)).map_or(0, |id| index(*id)),
        });

        RaftStatus {
            id: self.id,
            term: metrics.current_term,
            leader: self.leadership.borrow().leader.clone(),
            last_log: metrics.last_log_index.unwrap_or(0),
            applied: index(metrics.last_applied),
            snapshot: self.shared.saved.load(Ordering::Acquire),
            purged: index(metrics.purged),
            members: members.collect(),
        }
    }

    /// Whether this master is new or has lost data, and has not caught up yet.
    pub fn is_joining(&self) -> bool {
        self.shared.joining.active()
    }

    /// Whether another master has not responded for a while. Only the leader knows.
    #[must_use]
    pub fn is_silent(&self, id: u64) -> bool {
        id != self.id && self.network.is_silent(id)
    }

    /// Warnings about processes that have a member's id or address, and are not that member.
    #[must_use]
    pub fn conflicts(&self) -> Vec<String> {
        self.auth.addresses.conflicts()
    }

    /// One line for each follower that is catching up from a checkpoint. Only the leader knows.
    #[must_use]
    pub fn transfers(&self) -> Vec<String> {
        self.shared.retention.lock().describe()
    }

    /// The hit counts of this master's metadata cache.
    #[must_use]
    pub fn cache_hits(&self) -> CacheHits {
        self.shared.store.cache_hits()
    }

    /// The engine of this master's state store.
    #[must_use]
    pub fn state_engine(&self) -> super::StateEngine {
        self.shared.store.engine()
    }

    /// Stops serving, syncs everything and releases the data directory, in bounded time.
    pub async fn shutdown(&self) {
        self.network.close();
        let tasks = std::mem::take(&mut *self.tasks.lock());
        for task in &tasks {
            task.abort();
        }
        match timeout(STOP_TIME, self.raft.shutdown()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "Raft stopped with an error"),
            Err(_) => tracing::warn!("Raft did not end within {STOP_TIME:?}"),
        }

        for task in tasks {
            // Aborted above, so an error only reports the cancellation.
            drop(task.await);
        }

        let log = self.log.clone();
        let store = Arc::clone(&self.shared.store);
        let marks = Arc::clone(&self.marks);
        let lock = self.lock.lock().take();
        let closing = self.env.blocking(move || {
            // Closing may outlast the wait for it.
            let _lock = lock;
            marks.save();
            log.close();
            store.close()
        });

        match timeout(CLOSE_TIME, closing).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "the state store was not closed cleanly"),
            Err(_) => tracing::warn!("the files were not closed within {CLOSE_TIME:?}"),
        }
    }
}

fn raft_settings(env: &Env, config: &RaftConfig) -> Result<Config, StartError> {
    if !config.peers.contains_key(&config.id) {
        return Err(StartError::Usage(format!("master {} is not among the peers", config.id)));
    }

    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let least = millis(config.election.0);
    let most = millis(config.election.1);
    // openraft would draw the timeout from its own generator. Here each master draws it from its own part of
    // the range, so that two masters rarely start an election at once and a simulation is reproducible.
    let part = most.saturating_sub(least) / config.peers.len() as u64;
    let rank = config.peers.keys().take_while(|id| **id < config.id).count() as u64;
    let election = least + rank * part + env.random() % part.max(1);

    let settings = Config {
        cluster_name: config.cluster_id.clone(),
        heartbeat_interval: millis(config.heartbeat),
        election_timeout_min: election,
        election_timeout_max: election + 1,
        // The state machine decides when a checkpoint is due, because the interval depends on its size.
        snapshot_policy: SnapshotPolicy::Never,
        // Only `LogPurger` purges the log, never openraft's own rule.
        max_in_snapshot_log_to_keep: u64::MAX,
        ..Config::default()
    };
    settings.validate().map_err(|error| StartError::Usage(format!("invalid Raft timeouts: {error}")))
}

/// Spawns a task whose panic stops this master. Without the task a leader would serve no requests, yet keep
/// its followers.
fn spawn_vital(
    fails: watch::Sender<Option<String>>,
    work: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<()> {
    tokio::spawn(async move {
        if AssertUnwindSafe(work).catch_unwind().await.is_err() {
            fails.send_replace(Some("a critical task panicked".to_owned()));
        }
    })
}

/// Spawns a task whose error stops this master, too.
fn spawn_fallible(
    fails: watch::Sender<Option<String>>,
    context: &'static str,
    work: impl Future<Output = std::io::Result<()>> + Send + 'static,
) -> JoinHandle<()> {
    spawn_vital(fails.clone(), async move {
        if let Err(error) = work.await {
            fails.send_replace(Some(format!("{context}: {error}").replace('\n', " ")));
        }
    })
}

/// Polls the disk's free space, and bars this master from elections while there is none.
async fn watch_disk_space(shared: Arc<ReplicaState>) {
    loop {
        let looking = Arc::clone(&shared);
        let look = move || {
            looking.disk_reserve.check_directory();
            Ok(looking.disk_reserve.look())
        };
        match shared.env.blocking(look).await {
            Ok(SpaceLevel::None) => drop(shared.elections.bar(Bar::DiskFull)),
            Ok(SpaceLevel::Short | SpaceLevel::Plenty) => drop(shared.elections.lift(Bar::DiskFull)),
            Err(error) => tracing::warn!(%error, "cannot check the free space on the disk"),
        }
        sleep(disk_reserve::POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_master_stops_when_a_task_has_panicked_that_everything_waits_for() {
        let (fails, failure) = watch::channel(None);
        spawn_vital(fails, async { panic!("on purpose") }).await.expect("it was caught");
        assert!(failure.borrow().is_some());
    }
}
