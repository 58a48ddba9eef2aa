//! Credit: a size up to which one file may grow, reserved for as long as its write lease lasts.

use super::ledger::{Credit, RECALLS, committed_size, or_none};
use super::table::{BYTES, QuotaId};
use super::windows::may_buffer;
use crate::leader::NotLeading;
use crate::namespace::link::SessionLink;
use crate::namespace::reply::{Done, answer, failed, reply};
use crate::namespace::state::Namespace;
use crate::namespace::{charges, write_barrier};
use crate::state::usage::{self, Limit};
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{self, ErrorCode};
use dfs_proto::{FsError, InodeNo};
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

/// A quota that leaves too little, and the files whose credit is in the way.
struct Shortage {
    quota: QuotaId,
    rivals: Vec<InodeNo>,
    /// The write would fit if nothing were promised to others.
    is_reclaimable: bool,
}

/// The credit that comes with a new write lease. None: it needs none.
pub fn initial_credit(link: &SessionLink, ino: InodeNo) -> Option<u64> {
    (!may_buffer(link, ino)).then(|| reserve(link, ino, None).map_or(0, |size| size.min(CREDIT_MAX)))
}

/// Reserves a size for a file. `wanted`: the least that helps; None: the lease is new.
fn reserve(link: &SessionLink, ino: InodeNo, wanted: Option<u64>) -> Result<u64, Shortage> {
    let kv = link.namespace.kv();
    let mut ledger = link.namespace.quotas.ledger.lock();
    ledger.prune(&link.namespace);

    // Sizes before usage: a commit in between counts twice, never not at all.
    let others = ledger.credits.iter().filter(|(other, _)| **other != ino);
    let unused: Vec<_> = others
        .map(|(ino, credit)| (*ino, credit, credit.size.saturating_sub(committed_size(&*kv, *ino))))
        .collect();
    let size = committed_size(&*kv, ino);
    let limits = or_none(usage::limits(&*kv, ino));
    let growth = wanted.unwrap_or(0).saturating_sub(size);

    let mut extra = u64::MAX;
    for limit in &limits {
        let Some((free, total)) = limit.free_bytes().zip(limit.quota.bytes) else { continue };
        let is_reclaimable = growth <= free / limit.names;
        let mut free = free.saturating_sub(ledger.reservations.reserved(limit.id(), BYTES));
        let mut rivals = Vec::new();
        for (other, credit, bytes) in unused.iter().filter(|(.., bytes)| *bytes > 0) {
            if let Some(same) = credit.limits.iter().find(|theirs| theirs.id() == limit.id()) {
                free = free.saturating_sub(bytes.saturating_mul(same.names));
                rivals.push(*other);
            }
        }
        let left = (free / limit.names).checked_sub(growth).ok_or(Shortage {
            quota: limit.id(),
            rivals,
            is_reclaimable,
        })?;
        extra = extra.min(left / FREE_SHARE).min(total / LIMIT_SHARE);
    }

    // The window that made the client ask may be that of another quota.
    let is_far = |limit: &Limit| {
        ledger.reservations.get(link.session, limit.id()).is_some_and(|held| held.window(BYTES).is_none())
    };
    if limits.iter().all(is_far) {
        return Ok(u64::MAX);
    }

    let has_same_quotas =
        |credit: &&Credit| credit.limits.iter().map(Limit::id).eq(limits.iter().map(Limit::id));
    let held = wanted.and(ledger.credits.get(&ino)).filter(has_same_quotas).map_or(0, |credit| credit.size);
    let size = (size + growth).saturating_add(extra).clamp(held, CREDIT_MAX);
    ledger.credits.insert(ino, Credit { session: link.session, size, limits });
    Ok(size)
}

/// Takes back what is promised of a quota. Bounded: a session that returns no leases expires.
async fn reclaim(namespace: &Arc<Namespace>, shortage: Shortage) -> Result<(), NotLeading> {
    let mut released = namespace.quotas.released.subscribe();
    let has_reservations = || {
        let mut ledger = namespace.quotas.ledger.lock();
        ledger.exhausted.insert(shortage.quota, namespace.now() + EXHAUSTED);
        ledger.release_all(namespace, shortage.quota);
        ledger.reservations.holders(shortage.quota).next().is_some()
    };
    while has_reservations() {
        let _in_time = tokio::time::timeout(EXHAUSTED / 2, released.changed()).await;
    }
    write_barrier::recall(namespace, shortage.rivals).await
}

/// Answers a request for more credit.
pub async fn take_credit(link: Arc<SessionLink>, seq: u64, take: v1::TakeCredit) -> Result<Done, NotLeading> {
    let ino = InodeNo(take.ino);
    let mut wait = charges::Wait::default();
    let mut recalls = 0;
    loop {
        // Without the lease there is no credit. The client takes the lease and asks again.
        let has_lease = link.namespace.tables().leases.writer(ino) == Some(link.session);
        let shortage = match if has_lease { reserve(&link, ino, Some(take.size)) } else { Ok(0) } {
            Ok(size) => return Ok(Done::Reply(reply(seq, answer(Body::Credit(size))))),
            Err(shortage) => shortage,
        };

        let has_other_writers = || {
            link.namespace
                .quotas
                .ledger
                .lock()
                .reservations
                .holders(shortage.quota)
                .any(|holder| holder != link.session)
        };
        recalls += 1;
        if shortage.is_reclaimable && recalls <= RECALLS {
            reclaim(&link.namespace, shortage).await?;
        } else if recalls == 1 && has_other_writers() {
            // Their removals may be on the way.
            write_barrier::write_back(&link.namespace, WRITE_BACK_WAIT).await;
        } else if !wait.for_closes(&link.namespace, ino).await? {
            let text = format!("{}'s quota on bytes would be exceeded", shortage.quota.1);
            return Ok(Done::Reply(reply(seq, failed(FsError::new(ErrorCode::ErrorQuota, text)))));
        }
    }
}
