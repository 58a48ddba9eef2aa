//! Reads and writes the claims for `plan.rs`: the periodic job, and the calls before uploads, deletions and
//! an adoption.

use super::plan::{Daemons, POLL_EVERY, Site, Step, Wait, Watch};
use super::store::ClaimStore;
use crate::chunks::manager::ChunkManager;
use crate::chunks::tiers::upkeep_state::UpkeepStates;
use crate::chunks::tiers::{bucket, change_one};
use crate::leader::job::{BackgroundJob, Progress, Total, record_error};
use crate::leader::{LeaderResult, NotLeading};
use crate::state::forms::tiers;
use crate::state::restored;
use dfs_proto::v1::{ErrorCode, TierRow};
use dfs_proto::{FsError, FsResult, NodeId};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const TICK: Duration = Duration::from_secs(1);
/// It is below the time that `dfs` waits for an answer.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(15);

const READINGS: Total = Total("readings");

/// The leader's part in the claims on one tier.
pub struct Claimant {
    tier: u32,
    /// Held across the requests of one reading or write. It comes before the change of the tiers' row.
    turn: tokio::sync::Mutex<()>,
    /// A leaf lock.
    watch: Mutex<Watch>,
}

impl Claimant {
    pub fn new(tier: u32) -> Self {
        Self { tier, turn: tokio::sync::Mutex::default(), watch: Mutex::default() }
    }

    pub fn with<T>(&self, access: impl FnOnce(&mut Watch) -> T) -> T {
        access(&mut self.watch.lock())
    }

    /// The tier's current row.
    pub fn row(&self, manager: &ChunkManager) -> LeaderResult<TierRow> {
        let tier = tiers::read(&*manager.kv())?.get(self.tier).cloned();
        Ok(tier.ok_or_else(|| FsError::new(ErrorCode::ErrorNotFound, "the tier was removed"))?)
    }

    pub fn store<'a>(&self, manager: &'a ChunkManager) -> LeaderResult<ClaimStore<'a>> {
        let leader = &manager.leader;
        Ok(ClaimStore::new(bucket(manager, &self.row(manager)?)?, &leader.master.key, &leader.history))
    }

    /// Reads the claims, and answers them.
    pub async fn poll(&self, manager: &ChunkManager) -> LeaderResult {
        let _turn = self.turn.lock().await;
        let store = self.store(manager)?;
        self.read(manager, &store).await?;

        if self.with(|watch| watch.is_write_due(manager.now())) {
            self.write(manager, &store).await?;
        }
        for id in self.with(|watch| watch.superseded()) {
            store.delete(self.tier, id).await?;
        }
        Ok(())
    }

    /// Returns the owner for one upload or backup. The write makes a clone of this process, which would
    /// choose the same names, draw another owner first.
    pub async fn owner_for_upload(&self, manager: &ChunkManager) -> LeaderResult<u64> {
        let _turn = self.turn.lock().await;
        let store = self.store(manager)?;
        if let Some(id) = self.with(|watch| watch.id()) {
            let own = store.read(self.tier, id).await?;
            self.with(|watch| watch.observe_own(own.as_ref()));
        }
        if self.with(|watch| watch.id().is_none()) {
            self.read(manager, &store).await?;
        }

        self.write(manager, &store).await?;
        Ok(self.row(manager)?.owner)
    }

    async fn read(&self, manager: &ChunkManager, store: &ClaimStore<'_>) -> LeaderResult {
        let began = manager.now();
        let claims = store.read_all().await?.remove(&self.tier).unwrap_or_default();
        let tier = self.row(manager)?;
        let site = site(manager)?;
        self.with(|watch| watch.observe(claims, &tier, site, began));

        match self.with(|watch| watch.next_step()) {
            Some(step) => self.commit(manager, step).await,
            None => Ok(()),
        }
    }

    async fn write(&self, manager: &ChunkManager, store: &ClaimStore<'_>) -> FsResult<()> {
        let id = self.with(|watch| watch.id()).expect("a reading in this turn has drawn one");
        let claim = self.with(|watch| watch.begin_write(unique_number(manager), manager.now()));
        store.write(self.tier, id, &claim).await?;
        self.with(|watch| watch.end_write(claim, manager.now()));
        Ok(())
    }

    async fn commit(&self, manager: &ChunkManager, step: Step) -> LeaderResult {
        change_one(manager, self.tier, |tier, _| step.apply(tier, unique_number(manager))).await?;
        let tier = self.row(manager)?;
        self.with(|watch| watch.step_committed(&tier));

        if step == Step::AwaitAdoption {
            let cause = "a copy of this cluster uses the tier; this cluster waits for `dfs tier adopt`";
            tracing::error!(tier = tier.name, "{cause}");
            record_error(format_args!("tier {}", tier.name), cause);
        }
        Ok(())
    }

    /// Leaves the tier's objects so far to another cluster.
    pub async fn disown(&self, manager: &ChunkManager) -> LeaderResult {
        let _turn = self.turn.lock().await;
        self.commit(manager, Step::AwaitAdoption).await
    }

    /// Implements `dfs tier adopt`. It is refused if another cluster answers.
    pub async fn adopt(&self, manager: &ChunkManager, others_are_gone: bool) -> LeaderResult {
        if !others_are_gone && !self.row(manager)?.awaits_adoption {
            return Ok(());
        }

        let late =
            |_| FsError::new(ErrorCode::ErrorUnavailable, "the bucket is too slow: repeat the command");
        timeout(ADOPTION_TIMEOUT, self.await_answers(manager, others_are_gone)).await.map_err(late)??;

        let turn = self.turn.lock().await;
        self.require_none_running()?;
        change_one(manager, self.tier, |tier, _| tier.awaits_adoption = false).await?;
        if others_are_gone {
            self.with(Watch::dismiss_others);
        }
        drop(turn);
        self.poll_for_adoption(manager, others_are_gone).await.map(drop)
    }

    /// Returns whether all answers are in. A full bucket gives none, and only a dismissal frees its space.
    async fn poll_for_adoption(&self, manager: &ChunkManager, others_are_gone: bool) -> LeaderResult<bool> {
        let polled = self.poll(manager).await;
        if others_are_gone && self.with(|watch| watch.seems_full(manager.now())) {
            return Ok(true);
        }

        polled.map_err(|error| error.during("exchanging claims with other clusters"))?;
        Ok(self.with(|watch| watch.has_answers()))
    }

    async fn await_answers(&self, manager: &ChunkManager, others_are_gone: bool) -> LeaderResult {
        loop {
            let has_answers = self.poll_for_adoption(manager, others_are_gone).await?;
            self.require_none_running()?;
            if has_answers {
                return Ok(());
            }
            sleep(TICK).await;
        }
    }

    fn require_none_running(&self) -> FsResult<()> {
        let Some(leader) = self.with(|watch| watch.running_copy(false)) else { return Ok(()) };
        let text = format!(
            "the cluster led by {leader} still uses this tier: a drill needs no adoption; otherwise stop \
             that cluster, and repeat the command after half a minute"
        );
        Err(FsError::new(ErrorCode::ErrorConflict, text))
    }
}

/// Never 0. Clones of a running machine may draw the same random numbers, but not in the same nanosecond.
fn unique_number(manager: &ChunkManager) -> u64 {
    (manager.leader.master.env.random() ^ u64::from(manager.now().subsec_nanos())).max(1)
}

fn site(manager: &ChunkManager) -> FsResult<Site> {
    let mut daemons = Daemons::default();
    for daemon in manager.daemons() {
        // Until its first heartbeat, which has its size, a daemon may still decline this leader.
        let is_attached = manager.nodes.is_attached(NodeId(daemon.node)) && daemon.total_bytes > 0;
        daemons.attached += usize::from(is_attached);
        daemons.registered += usize::from(is_attached || !daemon.draining);
    }

    let master = &manager.leader.master;
    let raft = master.node.status();
    let peers = raft.members.into_iter().filter(|member| member.id != raft.id);
    let age =
        |then_ms| Duration::from_millis(master.clock.reading().now_since(then_ms).saturating_sub(then_ms));
    let restored_s = restored::restored_at_s(&master.cluster()?);
    Ok(Site {
        leader: master.address.clone(),
        data_directory: master.settings.data.display().to_string(),
        masters: peers.map(|member| member.address).collect(),
        daemons,
        since_restore: restored_s.map(|seconds| age(seconds * 1000)),
    })
}

/// What every sweep of a bucket asks just before it deletes. It remembers the refusals.
pub struct DeletionGate<'a> {
    manager: &'a ChunkManager,
    claimant: &'a Claimant,
    /// By owner.
    pub waits: BTreeMap<u64, Wait>,
}

impl<'a> DeletionGate<'a> {
    pub const fn new(manager: &'a ChunkManager, claimant: &'a Claimant) -> Self {
        Self { manager, claimant, waits: BTreeMap::new() }
    }

    /// A refusal lasts for the sweep, which would otherwise delete a backup's parts and leave its manifest.
    pub fn permits(&mut self, owner: u64) -> bool {
        if !self.waits.contains_key(&owner)
            && let Err(wait) = self.claimant.with(|watch| watch.request_deletion(owner, self.manager.now()))
        {
            self.waits.insert(owner, wait);
        }
        !self.waits.contains_key(&owner)
    }
}

/// The job that polls the claims on each tier. A slow bucket does not delay the answers in another.
pub struct TierClaims {
    pub manager: Arc<ChunkManager>,
    pub states: Arc<UpkeepStates>,
}

impl BackgroundJob for TierClaims {
    fn name(&self) -> &'static str {
        "tier-claims"
    }

    fn progress(&self) -> Progress {
        Progress::default().total(READINGS)
    }

    async fn run(self) {
        let mut watched = BTreeSet::new();
        let mut running = FuturesUnordered::new();
        loop {
            let row = tiers::read(&*self.manager.kv());
            let row = row.inspect_err(|error| record_error("reading the tiers", error)).unwrap_or_default();
            for tier in row.tiers {
                if watched.insert(tier.id) {
                    running.push(self.poll_and_rest(tier));
                }
            }

            match timeout(TICK, running.next()).await {
                Ok(Some(Ok(tier))) => _ = watched.remove(&tier),
                Ok(Some(Err(_))) => return,
                Ok(None) => sleep(TICK).await,
                Err(_) => {}
            }
        }
    }
}

impl TierClaims {
    /// Returns the tier's id.
    async fn poll_and_rest(&self, tier: TierRow) -> Result<u32, NotLeading> {
        match self.states.claimant(tier.id).poll(&self.manager).await {
            Ok(()) => READINGS.add(1),
            Err(error) => {
                let error = error.into_failure()?;
                record_error(format_args!("tier {}", tier.name), error.message);
            }
        }
        sleep(POLL_EVERY).await;
        Ok(tier.id)
    }
}
