//! The repair job: copies and drops replicas, the most urgent chunks first, with a bounded number of copies
//! in flight.

use super::forecast::Forecast;
use super::members::Subject;
use super::plan::{Step, Urgency};
use super::queue::{Claim, Repairs};
use super::senders::Senders;
use super::targets::MoveTargets;
use crate::chunks::manager::ChunkManager;
use crate::chunks::nodes::{OrderError, PendingReplicas, hex, space_in};
use crate::chunks::placement::{Candidate, Health, Holder};
use crate::chunks::replicas::{self, record_replica_error};
use crate::chunks::stripe::{Member, Stripe};
use crate::chunks::task_queue::Task;
use crate::chunks::{classes, host_loss};
use crate::leader::NotLeading;
use crate::leader::job::{BackgroundJob, Progress};
use dfs_proto::limits::{BUSY_DISKS_MAX, COPY_WAIT_MS, RECORD_MAX, SLOWEST_COPY};
use dfs_proto::storage::StorageClass;
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{self, ChunkState, ErrorCode, order, system};
use dfs_proto::{ByteLen, ChunkId, NodeId};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::borrow::Cow;
use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The most steps carried out at once; how many of them are copies depends on the number of daemons.
const STEPS_AT_ONCE: usize = 1024;
/// A rebalancing move is queued only while the queue is shorter than this.
const MOVES_MAX: usize = 64;
/// The most batches of queued chunks that are examined in a row.
const ROUNDS: usize = 8;
/// How often the job checks that a copying daemon is still alive.
const LIVENESS_POLL: Duration = Duration::from_secs(1);

/// The claim of a chunk, and for a fragment that of its stripe, so that two fragments never move to one
/// daemon.
type Claims<'a> = Vec<Claim<'a>>;

/// Each class is balanced by itself.
type Forecasts = BTreeMap<StorageClass, Forecast>;

/// The job that copies and drops replicas.
pub struct Repairer(pub Arc<ChunkManager>);

impl BackgroundJob for Repairer {
    fn name(&self) -> &'static str {
        "repair"
    }

    fn progress(&self) -> Progress {
        Progress::default()
            // A chunk that no daemon can take is not queued.
            .reading("under_replicated_chunks", &self.0, |manager| manager.scanner.summary().under_replicated)
            .reading("waiting_chunks", &self.0, |manager| manager.repairs.progress(manager.now()).waiting)
            .reading("running_copies", &self.0, |manager| manager.repairs.progress(manager.now()).copying)
            .reading("copied_bytes", &self.0, |manager| manager.repairs.progress(manager.now()).copied_bytes)
    }

    async fn run(self) {
        let Self(manager) = self;
        let repairs = &manager.repairs;
        let mut running = FuturesUnordered::new();
        let mut forecasts = Forecasts::new();
        let mut senders = Senders::default();
        loop {
            if repairs.inner().closed {
                return;
            }

            forecasts.values_mut().for_each(|forecast| forecast.expire(manager.now()));
            while running.len() < STEPS_AT_ONCE
                && let Some((chunk, claim, mut step)) =
                    next_step(repairs, || first_step(&manager, &forecasts)).await
            {
                let class = chunk.storage_class();
                let mut pending = None;
                let mut involved = Vec::new();
                let mut sender = None;
                if let Step::Copy { to, sources, .. } = &mut step {
                    // The chunk scanner finds the chunk again.
                    let Some(replica) = manager.nodes.begin_replicas([*to]) else { continue };
                    pending = Some(replica);
                    repairs.begin(*to);
                    involved = forecast_copy(&manager, forecasts.entry(class).or_default(), &chunk, *to);
                    manager.nodes.expect_bytes(
                        *to,
                        class,
                        i64::try_from(chunk.committed).unwrap_or(i64::MAX),
                    );

                    let faults = repairs.faults(ChunkId(chunk.chunk));
                    sender = senders
                        .begin(sources, |node| (faults.contains_key(&node), manager.nodes.health(node)));
                }
                let work = run_step(&manager, chunk, claim, step, pending);
                running.push(futures::future::join(work, std::future::ready((class, involved, sender))));
            }

            tokio::select! {
                Some((result, (class, involved, sender))) = running.next(), if !running.is_empty() => {
                    if result.is_err() {
                        return;
                    }
                    if let Some(sender) = sender {
                        senders.end(sender);
                    }
                    for node in involved {
                        forecasts.entry(class).or_default().end(node, manager.now());
                    }
                }
                () = repairs.wake.notified() => {}
            }
        }
    }
}

/// Records the beginning of a copy, and returns the daemons whose fill it may change.
fn forecast_copy(
    manager: &ChunkManager,
    forecast: &mut Forecast,
    chunk: &ChunkState,
    to: NodeId,
) -> Vec<NodeId> {
    let space_of = |beat: &v1::Heartbeat| space_in(beat, chunk.storage_class(), ByteLen(0));
    let mut involved = Vec::new();
    for node in chunk.nodes.iter().copied().map(NodeId).chain([to]) {
        if let Some(space) = manager.nodes.read_heartbeat(node, space_of) {
            forecast.begin(node, node == to, chunk.committed, space);
            involved.push(node);
        }
    }
    involved
}

/// The next step. Chunks that need nothing, or for which nothing can be done, leave the queue: the chunk
/// scanner finds them again. Chunks whose possible targets are all busy stay.
async fn next_step<T>(repairs: &Repairs, first_step: impl Fn() -> (Option<T>, bool)) -> Option<T> {
    for _ in 0..ROUNDS {
        let (step, forgotten) = first_step();
        if step.is_some() || !forgotten {
            return step;
        }
    }
    // Very many chunks may need nothing. Let other tasks run, and return so that the running copies are
    // polled.
    tokio::task::yield_now().await;
    repairs.wake.notify_one();
    None
}

/// Examines the most urgent chunks. Returns a step, and whether any chunk left the queue without one.
fn first_step<'a>(
    manager: &'a ChunkManager,
    forecasts: &Forecasts,
) -> (Option<(ChunkState, Claims<'a>, Step)>, bool) {
    let repairs = &manager.repairs;
    let mut forgotten = false;
    let with_slots = |all: &[Candidate]| -> Vec<Candidate> {
        all.iter()
            .filter(|one| repairs.has_slot(one.node, manager.nodes.copy_slots(one.node)))
            .cloned()
            .collect()
    };

    // Most steps need no list of all daemons.
    let all = LazyCell::new(|| manager.nodes.candidates());
    let free = LazyCell::new(|| with_slots(&all));
    let targets = LazyCell::new(|| MoveTargets::new(&free));

    // Whether a chunk without a stripe has no target until a copy ends.
    let must_wait = |member: &Member| {
        free.len() < all.len()
            && match Subject::plain(member, &[]).replicas().urgency() {
                None => {
                    repairs.awaits_move(ChunkId(member.state.chunk))
                        && targets.for_members(std::slice::from_ref(member), true).is_empty()
                }
                Some(Urgency::OverReplicated) => false,
                Some(_) => !free.iter().any(Candidate::is_open),
            }
    };

    let at_rest = Forecast::default();
    let mut is_waiting = false;
    for id in repairs.first() {
        let Some(chunk) = read_repairable(manager, id) else {
            repairs.forget(id);
            forgotten = true;
            continue;
        };

        let member = Member::of(manager, chunk.clone());
        let stripe = Stripe::of(manager, &chunk);
        let forecast = forecasts.get(&chunk.storage_class()).unwrap_or(&at_rest);
        let is_plain = stripe.is_none() && chunk.storage_class() == StorageClass::NONE;
        let mut step =
            if is_plain && !is_waiting { sampled_step(manager, forecast, &member) } else { Step::Nothing };
        if step == Step::Nothing {
            if is_plain && must_wait(&member) {
                is_waiting = true;
                continue;
            }

            let in_class = candidates_in_class(manager, stripe.as_ref(), &member);
            let subject =
                subject(manager, stripe.as_ref(), &member, in_class.as_ref().unwrap_or_else(|| &all));
            let free = if is_plain {
                Cow::Borrowed(free.as_slice())
            } else {
                Cow::Owned(with_slots(&subject.candidates))
            };
            step = plan(manager, forecast, &chunk, &subject, &free);

            if step == Step::Nothing {
                if free.len() == subject.candidates.len()
                    || plan(manager, forecast, &chunk, &subject, &subject.candidates) == Step::Nothing
                {
                    match subject.replicas().urgency() {
                        // Back off: the chunk scanner would requeue it before anything changes, and there may
                        // be many such chunks.
                        Some(_) => repairs.back_off(id, manager.now()),
                        None => repairs.forget(id),
                    }
                    forgotten = true;
                }

                continue;
            }
        }

        // Another job may have just claimed it. It is then examined again later.
        let claimed = chunk.is_fragment().then_some(ChunkId(chunk.fragment_of)).into_iter().chain([id]);
        let Some(claim) = claimed.map(|id| repairs.claim(id)).collect() else { continue };

        repairs.forget(id);
        return (Some((chunk, claim, step)), forgotten);
    }

    (None, forgotten)
}

/// None: the chunk has no class.
fn candidates_in_class(
    manager: &ChunkManager,
    stripe: Option<&Stripe>,
    member: &Member,
) -> Option<Vec<Candidate>> {
    if member.state.storage_class() == StorageClass::NONE {
        return None;
    }

    let mut others: Vec<&Holder> = Vec::new();
    for one in stripe.map_or(std::slice::from_ref(member), |stripe| &stripe.members) {
        let stays = |holder: &&Holder| {
            let may_rebuild = one.faults.get(&holder.node).is_some_and(|fault| !fault.rebuild_failed);
            holder.health != Health::Dead && !holder.draining && !may_rebuild
        };
        others.extend(one.holders.iter().filter(stays));
    }

    Some(classes::candidates_for_repair(
        manager,
        &member.state,
        &others,
        lacks_replica(manager, stripe, member),
    ))
}

fn lacks_replica(manager: &ChunkManager, stripe: Option<&Stripe>, member: &Member) -> bool {
    let urgency = subject(manager, stripe, member, &[]).replicas().urgency();
    matches!(urgency, Some(Urgency::UnderReplicated(_) | Urgency::Kept(_)))
}

fn plan(
    manager: &ChunkManager,
    forecast: &Forecast,
    chunk: &ChunkState,
    subject: &Subject<'_>,
    targets: &[Candidate],
) -> Step {
    let mut random = || manager.leader.master.env.random();
    let replicas = subject.replicas().with_forecast(forecast);
    replicas.next(targets, &*manager.placement, ByteLen(chunk.committed), &mut random)
}

/// The step for a chunk without a stripe, if it needs no target or a sample of the daemons has a good one.
fn sampled_step(manager: &ChunkManager, forecast: &Forecast, member: &Member) -> Step {
    let chunk = &member.state;
    let subject = Subject::plain(member, &[]);
    match subject.replicas().urgency() {
        Some(Urgency::OverReplicated) => plan(manager, forecast, chunk, &subject, &[]),
        // A faulty replica is rebuilt on its own daemon, which the sample may lack.
        Some(_) if member.faults.is_empty() => {
            let least = ByteLen(chunk.committed + RECORD_MAX as u64);
            let Some(mut sample) = manager.nodes.sample(least, &mut || manager.leader.master.env.random())
            else {
                return Step::Nothing;
            };

            sample.candidates.retain(|one| {
                manager.repairs.has_slot(one.node, manager.nodes.copy_slots(one.node))
                    && !chunk.nodes.contains(&one.node.get())
            });

            if sample.suffices(chunk.wanted_replicas as usize) {
                plan(manager, forecast, chunk, &subject, &sample.candidates)
            } else {
                Step::Nothing
            }
        }
        Some(_) | None => Step::Nothing,
    }
}

/// The applied state of a chunk, if it is sealed and has replicas that are needed.
fn read_repairable(manager: &ChunkManager, id: ChunkId) -> Option<ChunkState> {
    // Files may be about to move into a rewritten chunk; until then its replication factor is 1. Check this
    // before reading the chunk: if the rewrite is over, the factor that is read is that of the files.
    let is_busy = manager.rewrites.is_busy(id);
    let needed = |chunk: &ChunkState| {
        let awaits_files = chunk.live == 0 && is_busy;
        chunk.phase() == Phase::Sealed
            && chunk.form().has_replicas()
            && !awaits_files
            && replicas::is_needed(manager, chunk)
    };
    replicas::read(manager, id).filter(needed)
}

async fn run_step(
    manager: &ChunkManager,
    chunk: ChunkState,
    claim: Claims<'_>,
    step: Step,
    _pending: Option<PendingReplicas>,
) -> Result<(), NotLeading> {
    let id = ChunkId(chunk.chunk);
    let again = match step {
        Step::Copy { to, sources, rebuild } => {
            let limit = manager.leader.master.settings.repair_bandwidth;
            let copied = copy(manager, &chunk, to, &sources, rebuild, limit).await.is_ok();
            let bytes = copied.then_some(chunk.committed);
            manager.repairs.end(id, to, manager.now(), bytes);
            if copied {
                add_replica(manager, &chunk, to).await?
            } else {
                manager.repairs.inner().rebuild_has_failed(id, to)
            }
        }
        Step::Drop { node, relied } => drop_replica(manager, id, node, &relied).await?,
        Step::Nothing => false,
    };
    drop(claim);

    if again {
        consider(manager, id);
    }
    Ok(())
}

/// Orders a daemon to copy a chunk, at most `limit` bytes a second (0: no limit). The wait ends after a time
/// that depends on the length, or when the daemon is gone.
pub async fn copy(
    manager: &ChunkManager,
    chunk: &ChunkState,
    to: NodeId,
    sources: &[NodeId],
    rebuild: bool,
    limit: u64,
) -> Result<(), OrderError> {
    let id = ChunkId(chunk.chunk);
    let (source_nodes, addresses) = manager.nodes.addresses(sources);
    let stripe = Stripe::of(manager, chunk);
    // A copy for a seal is needed too.
    let is_strict = chunk.class != 0
        && chunk.phase() == Phase::Sealed
        && !lacks_replica(manager, stripe.as_ref(), &Member::of(manager, chunk.clone()));
    let op = order::Op::Copy(v1::CopyOrder {
        chunk: chunk.chunk,
        epoch: chunk.epoch,
        length: chunk.committed,
        capacity: chunk.capacity,
        sources: addresses,
        source_nodes,
        bytes_per_second: limit,
        anew: rebuild,
        class: chunk.class,
        is_strict,
        origin: stripe.map(|stripe| stripe.locator(manager)),
    });

    // A decode reads as much as the whole chunk has.
    let whole = chunk.is_fragment().then(|| replicas::read(manager, ChunkId(chunk.fragment_of))).flatten();
    let whole = whole.as_ref().unwrap_or(chunk);
    let may_read_bucket = whole.form().tier != 0 && sources.is_empty();
    let wait = transfer_timeout(whole.committed, limit)
        + dfs_bucket::transfer_allowance(if may_read_bucket { whole.committed } else { 0 });
    match order_within(manager, to, &op, wait).await {
        Ok(_) => {
            tracing::info!(
                chunk = %id,
                node = hex(to),
                length = chunk.committed,
                rebuild,
                "a replica was created"
            );
            Ok(())
        }
        Err(error) => {
            tracing::warn!(chunk = %id, node = hex(to), %error, "a replica could not be created");
            record_replica_error("creating a replica of", id, to, &error);
            // Next time another daemon is asked.
            if is_disk_fault(&error) {
                manager.repairs.mark_rebuild_failed(id, to, manager.now());
            }
            Err(error)
        }
    }
}

/// Whether a copy failed because the target's disk has failed or is full, rather than because of a source.
pub fn is_disk_fault(error: &OrderError) -> bool {
    let OrderError::Refused(error) = error else { return false };
    matches!(error.code, ErrorCode::ErrorIo | ErrorCode::ErrorNoSpace)
}

/// The timeout for moving `bytes`, with a bandwidth of `limit` bytes a second (0: no limit) shared with other
/// copies.
pub fn transfer_timeout(bytes: u64, limit: u64) -> Duration {
    let slowest = match limit {
        0 => SLOWEST_COPY,
        limit => SLOWEST_COPY.min(limit / (2 * BUSY_DISKS_MAX as u64)).max(1),
    };
    Duration::from_millis(COPY_WAIT_MS) + Duration::from_secs(bytes / slowest)
}

/// Sends a long-running order. Waits at most `wait`, and only until the daemon is gone.
pub async fn order_within(
    manager: &ChunkManager,
    to: NodeId,
    op: &order::Op,
    wait: Duration,
) -> Result<v1::OrderDone, OrderError> {
    let ordered = manager.nodes.order(manager.leader.number, to, op, Instant::now() + wait);
    let dead = async {
        while !manager.nodes.is_gone(to) {
            tokio::time::sleep(LIVENESS_POLL).await;
        }
    };
    tokio::select! {
        result = ordered => result,
        () = dead => Err(OrderError::Away),
    }
}

/// Lists a daemon's complete replica. True: the chunk must be examined again.
async fn add_replica(manager: &ChunkManager, chunk: &ChunkState, node: NodeId) -> Result<bool, NotLeading> {
    let id = ChunkId(chunk.chunk);
    if !chunk.nodes.contains(&node.get()) {
        let add = v1::AddReplica { chunk: chunk.chunk, node: node.get() };
        let _listing = manager.repairs.listing.read().await;
        if let Err(error) = manager.leader.master.system(system::Op::AddReplica(add)).await {
            let error = error.into_failure()?;
            // The chunk may have been dropped meanwhile. The next chunk report finds the copy.
            tracing::info!(chunk = %id, node = hex(node), %error, "a replica was created but not counted");
            record_replica_error("counting the replica of", id, node, &error);
            manager.tasks.add(Task::Delete { node, chunk: id }, false);
            return Ok(false);
        }
    }
    manager.repairs.clear_fault(id, node);
    Ok(true)
}

/// Removes a replica from the list and queues its deletion. True: the chunk must be examined again.
async fn drop_replica(
    manager: &ChunkManager,
    id: ChunkId,
    node: NodeId,
    relied: &[NodeId],
) -> Result<bool, NotLeading> {
    // Confirm that the remaining daemons have their replicas now. Sealing a sealed replica changes nothing.
    let asked = relied.iter().map(|other| replicas::check_replica(manager, id, *other));
    if futures::future::join_all(asked).await.contains(&false) {
        if manager.repairs.faults(id).is_empty() {
            manager.repairs.back_off(id, manager.now());
            return Ok(false);
        }
        return Ok(true);
    }

    let relied = relied.iter().map(|node| node.get()).collect();
    let drop = v1::DropReplica { chunk: id.get(), node: node.get(), relied };
    if let Err(error) = manager.leader.master.system(system::Op::DropReplica(drop)).await {
        let error = error.into_failure()?;
        tracing::info!(chunk = %id, node = hex(node), %error, "a replica was not dropped");
        record_replica_error("dropping the replica of", id, node, &error);
        return Ok(false);
    }

    tracing::info!(chunk = %id, node = hex(node), "a replica was dropped from its chunk");
    manager.repairs.clear_fault(id, node);
    if let Some(chunk) = replicas::read(manager, id) {
        manager.nodes.expect_bytes(
            node,
            chunk.storage_class(),
            -i64::try_from(chunk.committed).unwrap_or(i64::MAX),
        );
    }
    manager.tasks.add(Task::Delete { node, chunk: id }, false);
    Ok(true)
}

/// Queues a chunk if it needs repair.
pub fn consider(manager: &ChunkManager, id: ChunkId) {
    if let Some(chunk) = read_repairable(manager, id) {
        consider_state(manager, &chunk, &MoveTargets::new(&[]));
    }
}

/// The same for a sealed chunk that was just read. Also queues it if a replica should move to one of
/// `targets`. Returns false, and queues nothing, if repair has no source for it.
pub fn consider_state(manager: &ChunkManager, chunk: &ChunkState, targets: &MoveTargets<'_>) -> bool {
    let member = Member::of(manager, chunk.clone());
    let candidates = targets.for_members(std::slice::from_ref(&member), takes_moves(manager));
    enqueue(
        manager,
        ChunkId(chunk.chunk),
        &subject(manager, Stripe::of(manager, chunk).as_ref(), &member, candidates),
    )
}

/// The same for all members of a stripe.
pub fn consider_stripe(manager: &ChunkManager, stripe: &Stripe, targets: &MoveTargets<'_>) {
    let candidates = targets.for_members(&stripe.members, takes_moves(manager));
    for member in &stripe.members {
        enqueue(manager, ChunkId(member.state.chunk), &subject(manager, Some(stripe), member, candidates));
    }
}

fn takes_moves(manager: &ChunkManager) -> bool {
    manager.repairs.inner().waiting.len() < MOVES_MAX
}

pub(super) fn subject<'a>(
    manager: &ChunkManager,
    stripe: Option<&Stripe>,
    member: &'a Member,
    candidates: &'a [Candidate],
) -> Subject<'a> {
    let Some(stripe) = stripe else { return Subject::plain(member, candidates) };
    let has_tier = manager.tiers.is_reachable(stripe.chunk.form().tier);
    let mut subject = Subject::in_stripe(stripe, member, has_tier, candidates);

    if member.state.is_fragment() && !subject.candidates.is_empty() {
        let closed = host_loss::closed_hosts(&manager.nodes, stripe, member);
        subject.candidates.to_mut().retain(|one| !closed.contains(&one.domain.host.as_str()));
    }
    subject
}

fn enqueue(manager: &ChunkManager, id: ChunkId, subject: &Subject<'_>) -> bool {
    let replicas = subject.replicas();
    if !replicas.has_source() {
        return false;
    }
    let better = || replicas.rebalance_target(&subject.candidates).map(|(_, urgency)| urgency);
    match replicas.urgency().or_else(better) {
        // Few at a time: each move makes the next one less needed.
        Some(Urgency::Unbalanced) if !takes_moves(manager) => {}
        Some(urgency) => manager.repairs.add(id, urgency, manager.now()),
        None => {}
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test]
    async fn a_long_run_of_chunks_that_need_nothing_lets_other_tasks_run() {
        let repairs = Repairs::default();
        assert_eq!(next_step(&repairs, || (Some(7), true)).now_or_never(), Some(Some(7)));
        assert_eq!(next_step::<u8>(&repairs, || (None, true)).now_or_never(), None);

        assert_eq!(next_step::<u8>(&repairs, || (None, true)).await, None);
        assert!(repairs.wake.notified().now_or_never().is_some());
    }
}
