//! Quota credit: makes a client fail a call with EDQUOT, instead of acknowledging a change that the state
//! machine will refuse.
//!
//! Far from its limits a quota costs nothing. It is *near* once the clients could buffer what it leaves. The
//! leader then recalls the write leases below it and stops granting them unasked. Names are thus created
//! synchronously, and each write lease on a file comes with *credit*: a size up to which the file may grow.
//! The leader reserves that space for as long as the lease lasts.

use super::leases::table::Kind;
use super::link::SessionLink;
use super::reply::{Done, answer, failed, reply};
use super::state::Namespace;
use super::write_barrier;
use crate::leader::{NotLeading, store_failed};
use crate::state::usage::Limit;
use crate::state::{self, usage};
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{self, ErrorCode, FsStats, mutation};
use dfs_proto::{FsError, InodeNo, SessionId};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::task::AbortHandle;

/// A bound on what one client with default settings acknowledges before the masters have applied it.
const BUFFERED_BYTES: u64 = 320 << 20;
const BUFFERED_FILES: u64 = 4096;
/// The most clients that are expected to buffer that much below one quota.
const WRITERS_MAX: usize = 16;
/// A session's quotas are checked after it has committed this many bytes, or created `SAMPLE_FILES` names.
const SAMPLE_BYTES: u64 = 8 << 20;
const SAMPLE_FILES: u64 = 64;
/// Credit beyond the request is at most these fractions of what is free and of the limit.
const FREE_SHARE: u64 = 8;
const LIMIT_SHARE: u64 = 32;
/// How often a request recalls the credit of other files before it fails.
const RECALLS: usize = 4;
const RECALL_WAIT: Duration = Duration::from_secs(60);

struct Credit {
    session: SessionId,
    size: u64,
    limits: Vec<Limit>,
}

/// The quota state of one term. After an election, the state machine alone covers the credit that clients
/// still hold.
#[derive(Default)]
pub struct Quotas {
    /// Taken before `near` and the session tables.
    credits: Mutex<BTreeMap<InodeNo, Credit>>,
    /// The near quotas, each with the task that recalls its write leases. A leaf lock.
    near: Mutex<BTreeMap<InodeNo, AbortHandle>>,
}

/// Spares most asynchronous operations and commits the check of their quotas.
#[derive(Default)]
pub struct Sampler(AtomicU64);

impl Sampler {
    pub fn observe(&self, namespace: &Arc<Namespace>, op: &mutation::Op, is_async: bool) {
        let (ino, weight) = match op {
            mutation::Op::Create(op) => (op.parent, 0),
            mutation::Op::Link(v1::Link { new_parent, .. })
            | mutation::Op::Rename(v1::Rename { new_parent, .. }) => (*new_parent, 0),
            mutation::Op::Commit(op) => {
                (op.ino, op.slices.iter().map(|slice| slice.length.min(SAMPLE_BYTES)).sum())
            }
            mutation::Op::SetAttr(v1::SetAttr { ino, size: Some(bytes), .. })
            | mutation::Op::Fallocate(v1::Fallocate { ino, length: bytes, .. })
                if is_async =>
            {
                (*ino, SAMPLE_BYTES.min(*bytes))
            }
            _ => return,
        };

        let weight = weight.max(SAMPLE_BYTES / SAMPLE_FILES);
        if self.0.fetch_add(weight, Ordering::Relaxed) + weight >= SAMPLE_BYTES {
            // The operation that creates the inode may still be in flight. The next one is sampled then.
            if state::attr(&*namespace.kv(), InodeNo(ino)).is_ok_and(|attr| attr.is_some()) {
                self.0.store(0, Ordering::Relaxed);
                let credits = || namespace.quotas.credits.lock();
                let lacks_credit =
                    matches!(op, mutation::Op::Commit(_)) && !credits().contains_key(&InodeNo(ino));
                check(namespace, InodeNo(ino), is_async || lacks_credit);
            }
        }
    }
}

fn limits(namespace: &Namespace, ino: InodeNo) -> Vec<Limit> {
    usage::limits(&*namespace.kv(), ino)
        .map_err(|error| store_failed("reading quotas", &error))
        .unwrap_or_default()
}

/// Whether a quota above an inode is near. Starts to recall the write leases below one that has just become
/// so.
pub fn is_near(namespace: &Arc<Namespace>, ino: InodeNo) -> bool {
    check(namespace, ino, false)
}

/// A directory that moves below a near quota brings the write leases of its tree along.
pub fn renamed(namespace: &Arc<Namespace>, renamed: &v1::Renamed) {
    for dir in renamed.moved.iter().chain(&renamed.replaced).filter(|attr| attr.kind() == v1::Kind::Dir) {
        check(namespace, InodeNo(dir.ino), true);
    }
}

/// `has_leases`: there are write leases without credit, so an earlier recall was not enough.
fn check(namespace: &Arc<Namespace>, ino: InodeNo, has_leases: bool) -> bool {
    let mut any = false;
    for limit in limits(namespace, ino) {
        let writers = namespace.tables().leases.possible_writers().take(WRITERS_MAX).count().max(1) as u64;
        let is_near = limit.free_bytes().is_some_and(|free| free < writers * BUFFERED_BYTES)
            || limit.free_files().is_some_and(|free| free < writers * BUFFERED_FILES);
        any |= is_near;

        let mut near = namespace.quotas.near.lock();
        if !is_near {
            near.remove(&limit.dir);
        } else if near.get(&limit.dir).is_none_or(|recall| has_leases && recall.is_finished()) {
            let namespace = Arc::clone(namespace);
            // Operations in flight create further leases, so it takes several rounds.
            let recall = tokio::spawn(tokio::time::timeout(RECALL_WAIT, async move {
                for _ in 0..RECALLS {
                    if !matches!(write_barrier::recall_writers(&namespace, limit.dir).await, Ok(1..)) {
                        break;
                    }
                }
            }));
            near.insert(limit.dir, recall.abort_handle());
        }
    }

    any
}

/// The credit that comes with a new write lease. None: it needs none.
pub fn initial_credit(link: &SessionLink, ino: InodeNo) -> Option<u64> {
    is_near(&link.namespace, ino).then(|| reserve(link, ino, None).unwrap_or(0))
}

/// Reserves a size for a file. `wanted`: the least that helps; None: the lease is new. The error lists the
/// files whose credit is in the way.
fn reserve(link: &SessionLink, ino: InodeNo, wanted: Option<u64>) -> Result<u64, Vec<InodeNo>> {
    let namespace = &link.namespace;
    let kv = link.namespace.kv();
    let committed = |ino| state::attr(&*kv, ino).ok().flatten().map_or(0, |attr| attr.size);
    let mut credits = namespace.quotas.credits.lock();
    credits.retain(|ino, credit| namespace.tables().leases.held(credit.session, *ino) == Some(Kind::Write));

    // Sizes before usage: a commit in between counts twice, never not at all.
    let others = credits.iter().filter(|(other, _)| **other != ino);
    let unused: Vec<_> =
        others.map(|(ino, credit)| (*ino, credit, credit.size.saturating_sub(committed(*ino)))).collect();
    let size = committed(ino);
    let limits = limits(namespace, ino);
    let growth = wanted.unwrap_or(0).saturating_sub(size);

    let mut extra = u64::MAX;
    for limit in &limits {
        let Some((mut free, total)) = limit.free_bytes().zip(limit.quota.bytes) else { continue };
        let mut rivals = Vec::new();
        for (other, credit, bytes) in unused.iter().filter(|(.., bytes)| *bytes > 0) {
            if let Some(same) = credit.limits.iter().find(|theirs| theirs.id() == limit.id()) {
                free = free.saturating_sub(bytes.saturating_mul(same.names));
                rivals.push(*other);
            }
        }
        let left = (free / limit.names).checked_sub(growth).ok_or(rivals)?;
        extra = extra.min(left / FREE_SHARE).min(total / LIMIT_SHARE);
    }

    let held = wanted.and(credits.get(&ino)).map_or(0, |credit| credit.size);
    let size = (size + growth).saturating_add(extra).max(held);
    credits.insert(ino, Credit { session: link.session, size, limits });
    Ok(size)
}

/// Answers a request for more credit.
pub async fn take_credit(link: Arc<SessionLink>, seq: u64, take: v1::TakeCredit) -> Result<Done, NotLeading> {
    let ino = InodeNo(take.ino);
    for _ in 0..=RECALLS {
        // Without the lease there is no credit. The client takes the lease and asks again.
        let has_lease = link.namespace.tables().leases.held(link.session, ino) == Some(Kind::Write);
        match if has_lease { reserve(&link, ino, Some(take.size)) } else { Ok(0) } {
            Ok(size) => return Ok(Done::Reply(reply(seq, answer(Body::Credit(size))))),
            Err(rivals) => write_barrier::recall(&link.namespace, rivals).await?,
        }
    }
    Ok(Done::Reply(reply(
        seq,
        failed(FsError::new(ErrorCode::ErrorQuota, "a directory's quota on bytes would be exceeded")),
    )))
}

/// Makes statfs show the nearest limits above an inode.
pub fn limit_stats(namespace: &Namespace, cred: &v1::Cred, ino: InodeNo, stats: &mut FsStats) {
    let limits = usage::limits_for(&*namespace.kv(), ino, cred)
        .map_err(|error| store_failed("reading quotas", &error))
        .unwrap_or_default();
    if let Some((total, used)) =
        limits.iter().filter_map(|limit| Some((limit.quota.bytes?, limit.usage.bytes))).min()
    {
        stats.total_bytes = total;
        stats.used_bytes = used.min(total);
        stats.is_quota = true;
        stats.free_bytes = limits.iter().filter_map(Limit::free_bytes).fold(stats.free_bytes, u64::min);
    }

    if let Some((free, used)) = limits
        .iter()
        .filter_map(|limit| Some((limit.free_files()?, limit.usage.files + limit.usage.directories)))
        .min()
    {
        stats.free_files = Some(free);
        stats.files = used;
    }
}
