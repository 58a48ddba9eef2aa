//! Credit: bytes that one file may add to its quotas, reserved for as long as its write lease lasts.
//!
//! A write needs credit if it exceeds the session's window, leaves a hole, or goes to a file with several
//! names or a mark. The client does not know the holes. So it sends the ranges of all that it buffers, and
//! the leader reserves the holes in them. The answer adds spare bytes for later writes anywhere in the file.
//!
//! If reservations or the unused credit of other files are in the way, the leader takes them back. A write
//! that does not fit even then fails with EDQUOT.

use super::ledger::{Credit, RECALLS, or_none};
use super::table::{BYTES, QuotaId};
use super::windows::may_buffer;
use crate::leader::NotLeading;
use crate::namespace::link::SessionLink;
use crate::namespace::reply::{Done, answer, failed, reply};
use crate::namespace::state::Namespace;
use crate::namespace::{charges, write_barrier};
use crate::state::allocation::{self, Allocation};
use crate::state::usage::{self, Limit, Unit};
use dfs_proto::limits::CREDIT_RANGES_MAX;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{self, ByteRange, ErrorCode};
use dfs_proto::{FsError, FsResult, InodeNo};
use std::sync::Arc;
use std::time::Duration;

/// Credit beyond the request is at most these fractions of what is free and of the limit.
const FREE_SHARE: u64 = 8;
const LIMIT_SHARE: u64 = 32;
/// One more would tell the client that no quota is near.
const CREDIT_MAX: u64 = u64::MAX - 1;
/// How long a quota gets no reservations after a write needed them back. The writer must have time to take
/// its lease again.
const EXHAUSTED: Duration = Duration::from_secs(3);
const WRITE_BACK_WAIT: Duration = Duration::from_millis(250);
/// How long the pages of a mapping wait for promised space. A recall may be waiting for them.
const PAGES_WAIT: Duration = Duration::from_secs(2);

/// A quota that leaves too little, and the files whose credit is in the way.
struct Shortage {
    limit: Box<Limit>,
    rivals: Vec<InodeNo>,
    /// The write would fit if nothing were promised to others.
    is_reclaimable: bool,
}

/// What a file may write.
#[derive(Clone, Copy)]
struct Grant {
    allocation: Allocation,
    /// Beyond the request.
    extra: u64,
}

impl Grant {
    /// The size up to which it may write, if that says it all.
    fn size(&self) -> u64 {
        let Allocation { covered_to, growth, .. } = self.allocation;
        covered_to.saturating_add(growth).saturating_add(self.extra).min(CREDIT_MAX)
    }
}

/// The credit that comes with a new write lease. None: it needs none.
pub fn initial_credit(link: &SessionLink, ino: InodeNo) -> Option<u64> {
    if may_buffer(link, ino) {
        return None;
    }
    Some(match reserve(link, ino, &[], None) {
        Ok(Some(grant)) if grant.allocation.shared > 0 => 0,
        Ok(Some(grant)) => grant.size(),
        Ok(None) => CREDIT_MAX,
        Err(_) => 0,
    })
}

/// Reserves what these writes add to a file's quotas. Without any, the lease is new. None: no quota is near.
///
/// `drained`: a quota whose ending reservations cover nothing that other files buffer.
fn reserve(
    link: &SessionLink,
    ino: InodeNo,
    writes: &[ByteRange],
    drained: Option<QuotaId>,
) -> Result<Option<Grant>, Shortage> {
    let kv = link.namespace.kv();
    // Files before usage: a commit in between counts twice, never not at all.
    let allocation = or_none(allocation::of(&*kv, ino, writes));
    let shared = if writes.is_empty() { 0 } else { allocation.shared };
    let growth_in = |limit: &Limit| allocation.growth.saturating_add(shared.min(limit.shared_bytes()));

    let mut ledger = link.namespace.quotas.ledger.lock();
    ledger.prune(&link.namespace);
    let others = ledger.credits.iter().filter(|(other, _)| **other != ino);
    let unused: Vec<_> = others.map(|(ino, credit)| (*ino, credit, credit.unused(&*kv, *ino))).collect();
    let limits = or_none(usage::limits(&*kv, ino));

    let mut extra = u64::MAX;
    for limit in &limits {
        let Some((free, total)) = limit.free_bytes().zip(limit.quota.bytes) else { continue };
        let growth = growth_in(limit);
        let is_reclaimable = growth <= free / limit.names;
        let reserved = if drained == Some(limit.id()) {
            ledger.reservations.reserved_by_open_windows(limit.id(), BYTES)
        } else {
            ledger.reservations.reserved(limit.id(), BYTES)
        };

        let mut free = free.saturating_sub(reserved);
        let mut rivals = Vec::new();
        for (other, credit, bytes) in unused.iter().filter(|(.., bytes)| *bytes > 0) {
            if let Some(same) = credit.limits.iter().find(|theirs| theirs.id() == limit.id()) {
                free = free.saturating_sub(bytes.saturating_mul(same.names));
                rivals.push(*other);
            }
        }
        let Some(left) = (free / limit.names).checked_sub(growth) else {
            return Err(Shortage { limit: Box::new(*limit), rivals, is_reclaimable });
        };
        extra = extra.min(left / FREE_SHARE).min(total / LIMIT_SHARE);
    }

    // The window that made the client ask may be that of another quota.
    let is_far = |limit: &Limit| {
        ledger.reservations.get(link.session, limit.id()).is_some_and(|held| held.window(BYTES).is_none())
    };
    if limits.iter().all(|limit| is_far(limit) && allocation.shared == 0) {
        return Ok(None);
    }

    // A size cannot be taken back: another write may be using it.
    let has_same_quotas =
        |credit: &&Credit| credit.limits.iter().map(Limit::id).eq(limits.iter().map(Limit::id));
    let needed = allocation.bytes.saturating_add(limits.iter().map(growth_in).max().unwrap_or(0));
    if allocation.counts_holes
        && !writes.is_empty()
        && let Some(held) = ledger.credits.get(&ino).filter(has_same_quotas)
    {
        extra = extra.max(held.bytes.saturating_sub(needed));
    }

    if has_write_lease(link, ino) {
        let credit = Credit { session: link.session, bytes: needed.saturating_add(extra), limits };
        ledger.credits.insert(ino, credit);
    }
    Ok(Some(Grant { allocation, extra }))
}

fn has_write_lease(link: &SessionLink, ino: InodeNo) -> bool {
    link.namespace.tables().leases.writer(ino) == Some(link.session)
}

/// Takes back what is promised of a quota. Bounded: a session that returns no leases expires.
async fn reclaim(namespace: &Arc<Namespace>, shortage: Shortage) -> Result<(), NotLeading> {
    let quota = shortage.limit.id();
    let mut released = namespace.quotas.released.subscribe();
    let has_reservations = || {
        let mut ledger = namespace.quotas.ledger.lock();
        ledger.exhausted.insert(quota, namespace.now() + EXHAUSTED);
        ledger.release_all(namespace, quota);
        ledger.reservations.holders(quota).next().is_some()
    };
    while has_reservations() {
        let _in_time = tokio::time::timeout(EXHAUSTED / 2, released.changed()).await;
    }
    write_barrier::recall(namespace, shortage.rivals).await
}

/// Keeps a file in `Ledger::paging`.
struct Paging<'n>(&'n Namespace, InodeNo);

impl Drop for Paging<'_> {
    fn drop(&mut self) {
        self.0.quotas.ledger.lock().paging.remove(&self.1);
    }
}

/// The same for the pages of a mapping. The reservations cannot end before those pages are written, so this
/// closes their windows, and waits only until the other files below the quota are written back. False: that
/// takes too long.
async fn drain(namespace: &Arc<Namespace>, quota: QuotaId, ino: InodeNo) -> Result<bool, NotLeading> {
    let paging = {
        let mut ledger = namespace.quotas.ledger.lock();
        ledger.exhausted.insert(quota, namespace.now() + EXHAUSTED);
        ledger.release_all(namespace, quota);
        if ledger.overdue.contains_key(&quota) {
            return Ok(false);
        }
        ledger.paging.insert(ino);
        ledger.paging.clone()
    };
    let _paging = Paging(namespace, ino);

    let mut leased = namespace.tables().leases.write_leased();
    leased.retain(|other| !paging.contains(other));
    let recall = write_barrier::recall(namespace, write_barrier::below(namespace, quota.0, &leased).await);
    let Ok(outcome) = tokio::time::timeout(PAGES_WAIT, recall).await else {
        namespace.quotas.ledger.lock().overdue.insert(quota, namespace.now() + EXHAUSTED);
        return Ok(false);
    };
    outcome.map(|()| true)
}

fn granted(take: &v1::TakeCredit, grant: Option<Grant>) -> Body {
    match grant {
        None => Body::Credit(u64::MAX),
        Some(grant) if grant.allocation.counts_holes || take.ranges.is_empty() => {
            Body::Credit(grant.size().max(take.size.min(CREDIT_MAX)))
        }
        Some(Grant { allocation, extra }) => {
            Body::RangeCredit(v1::RangeCredit { size: allocation.covered_to, spare: extra })
        }
    }
}

/// Answers a request for more credit.
pub async fn take_credit(link: Arc<SessionLink>, seq: u64, take: v1::TakeCredit) -> Result<Done, NotLeading> {
    let answer = credit_for(&link, &take).await?.map_or_else(failed, answer);
    Ok(Done::Reply(reply(seq, answer)))
}

async fn credit_for(link: &SessionLink, take: &v1::TakeCredit) -> Result<FsResult<Body>, NotLeading> {
    if take.ranges.len() > CREDIT_RANGES_MAX {
        return Ok(Err(FsError::new(ErrorCode::ErrorInvalid, "too many ranges in a request for credit")));
    }

    let ino = InodeNo(take.ino);
    let whole = [ByteRange { start: 0, end: take.size }];
    let writes = if take.ranges.is_empty() { &whole[..] } else { &take.ranges };

    let mut wait = charges::Wait::default();
    let mut recalls = 0;
    let mut drained = None;
    loop {
        // Without the lease there is no credit. The client takes the lease and asks again.
        let has_lease = has_write_lease(link, ino);
        if !has_lease && !take.is_mapping {
            return Ok(Ok(Body::Credit(0)));
        }
        let shortage = match reserve(link, ino, writes, drained) {
            // These pages fit. The next ones have to ask again.
            Ok(Some(_)) if !has_lease => return Ok(Ok(Body::Credit(0))),
            Ok(grant) => return Ok(Ok(granted(take, grant))),
            Err(shortage) => shortage,
        };

        let quota = shortage.limit.id();
        let has_other_writers = || {
            link.namespace
                .quotas
                .ledger
                .lock()
                .reservations
                .holders(quota)
                .any(|holder| holder != link.session)
        };
        recalls += 1;
        let may_recall = shortage.is_reclaimable && recalls <= RECALLS;
        if may_recall && take.is_mapping {
            if !drain(&link.namespace, quota, ino).await? {
                return Ok(Err(super::refusal(link, &shortage.limit, Unit::Bytes)));
            }
            drained = Some(quota);
        } else if may_recall {
            reclaim(&link.namespace, shortage).await?;
        } else if recalls == 1 && !take.is_mapping && has_other_writers() {
            // Their removals may be on the way.
            write_barrier::write_back(&link.namespace, WRITE_BACK_WAIT).await;
        } else if !wait.for_closes(&link.namespace, ino).await? {
            return Ok(Err(super::refusal(link, &shortage.limit, Unit::Bytes)));
        }
    }
}
