//! Write windows: reserves a part of each quota for the sessions that get write leases below it, and keeps
//! the reservations within what the quota leaves.
//!
//! A session has one window, that of its smallest reservation. A file outside that quota is exempted by one
//! request. Below quotas for users and groups, the window lists the owners that it is for: the first change
//! for another owner is synchronous, and makes that owner's reservations.
//!
//! When a quota no longer covers all reservations, the leader closes the windows and recalls the write leases
//! below it. The sessions then get smaller reservations, or none.

use super::ledger::{Ledger, free, or_none};
use super::table::{self, Amount, QuotaId, Writer};
use crate::namespace::leases::table::Kind;
use crate::namespace::link::SessionLink;
use crate::namespace::state::Namespace;
use crate::state::usage::{self, Limit, QuotasAbove};
use dfs_proto::InodeNo;
use dfs_proto::quota::Account;
use dfs_proto::v1::mutation::Op;
use dfs_proto::v1::{self, Attr, WriteWindow};
use std::sync::atomic::Ordering;

/// A session's leases are checked for reservations after it has committed this many bytes, or after
/// `SAMPLE_OPERATIONS`.
const SAMPLE_BYTES: u64 = 8 << 20;
const SAMPLE_OPERATIONS: u64 = 64;
/// Finding the quotas of a file reads all its links, so with more than this only the samples do.
const FEW_LINKS: u32 = 64;

/// Whether a session may have a write lease without credit on an inode. Makes the reservations for that.
pub fn may_buffer(link: &SessionLink, ino: InodeNo) -> bool {
    let above = or_none(usage::quotas_above(&*link.namespace.kv(), ino));
    // No window covers what the first write to a marked file adds.
    let needs_credit = above.is_marked && !above.limits.is_empty();
    !needs_credit && reserve_all(link, &above)
}

fn reserve_all(link: &SessionLink, above: &QuotasAbove) -> bool {
    if above.limits.is_empty() && above.owner_directories.is_empty() {
        return true;
    }

    let mut ledger = link.namespace.quotas.ledger.lock();
    let is_reserved = reserve(&mut ledger, link, &above.limits);
    // Any user of a client can create files under its lease, and root can give them away.
    let tracks_owners = |dir: &InodeNo| {
        ledger.reservations.writers.entry(link.session).or_default().add_owner_directory(*dir)
    };
    is_reserved && above.owner_directories.iter().all(tracks_owners)
}

/// Reserves a part of all these quotas, or of none.
fn reserve(ledger: &mut Ledger, link: &SessionLink, limits: &[Limit]) -> bool {
    let namespace = &link.namespace;
    ledger.prune(namespace);

    let mut new = Vec::new();
    let mut has_all = true;
    for limit in limits {
        let id = limit.id();
        let Some(unreserved) = ledger.unreserved(&*namespace.kv(), limit) else {
            ledger.release_all(namespace, id);
            has_all = false;
            continue;
        };

        let size = table::size_for(unreserved).filter(|_| !ledger.exhausted.contains_key(&id));
        match (ledger.reservations.get(link.session, id), size) {
            (Some(held), _) => has_all &= !held.is_ending,
            (None, Some(size)) => new.push((id, size)),
            (None, None) => has_all = false,
        }
    }

    for (id, size) in new.into_iter().filter(|_| has_all) {
        ledger.reservations.add(link.session, id, size);
    }
    has_all
}

/// Lets a session buffer for an inode's user and group, if their quotas allow it.
pub fn admit_owner(link: &SessionLink, attr: &Attr) {
    let owner = (attr.uid, attr.gid);
    let mut ledger = link.namespace.quotas.ledger.lock();
    let Some(writer) = ledger.reservations.writers.get(&link.session) else { return };
    if writer.owner_directories.is_empty() || writer.owners.contains(&owner) {
        return;
    }

    let ids = |dir: &InodeNo| [(*dir, Account::User(attr.uid)), (*dir, Account::Group(attr.gid))];
    let limits: Vec<Limit> =
        writer.owner_directories.iter().flat_map(ids).filter_map(|id| limit(&link.namespace, id)).collect();
    if reserve(&mut ledger, link, &limits) {
        ledger.reservations.writers.entry(link.session).or_default().add_owner(owner);
    }
}

fn limit(namespace: &Namespace, id: QuotaId) -> Option<Limit> {
    or_none(usage::limit(&*namespace.kv(), id.0, id.1))
}

/// Covers a write lease that may lack reservations, as after an election or a change of owner, or recalls it.
pub fn cover_lease(link: &SessionLink, ino: InodeNo) {
    let namespace = &link.namespace;
    let has_lease = namespace.tables().leases.held(link.session, ino) == Some(Kind::Write);
    if !has_lease || reserve_all(link, &or_none(usage::quotas_above(&*namespace.kv(), ino))) {
        return;
    }

    let mut ledger = namespace.quotas.ledger.lock();
    for limit in or_none(usage::limits(&*namespace.kv(), ino)) {
        let id = limit.id();
        let has_credit =
            ledger.credits.get(&ino).is_some_and(|credit| credit.limits.iter().any(|of| of.id() == id));
        if !has_credit && ledger.reservations.get(link.session, id).is_none() {
            ledger.reservations.add(link.session, id, free(&limit).map(|free| free.and(Some(0))));
            ledger.release(namespace, link.session, id);
        }
    }
}

/// What a mutation may add to quotas.
#[derive(Clone, Copy)]
pub struct Growth {
    /// The inode under whose write lease a client may have buffered it.
    ino: InodeNo,
    amount: Amount,
    /// The whole size of the resulting file may count too.
    adds_file: bool,
}

impl Growth {
    pub fn of(op: &Op) -> Option<Self> {
        let changes_owner = |set: &v1::SetAttr| set.uid.is_some() || set.gid.is_some();
        let (ino, amount, adds_file) = match op {
            Op::Create(create) => (create.parent, [create.target.len() as u64, 1], false),
            Op::Link(v1::Link { new_parent, .. }) | Op::Rename(v1::Rename { new_parent, .. }) => {
                (*new_parent, [0, 1], true)
            }
            Op::Commit(commit) => {
                let bytes = commit.slices.iter().map(|slice| slice.length).fold(0, u64::saturating_add);
                let is_given_away = commit.set.as_ref().is_some_and(changes_owner);
                (commit.ino, [bytes, is_given_away.into()], is_given_away)
            }
            Op::SetAttr(set) if set.size.is_some() || changes_owner(set) => (set.ino, [0, 1], true),
            Op::Fallocate(v1::Fallocate { ino, .. }) | Op::CopyRange(v1::CopyRange { to: ino, .. }) => {
                (*ino, [0, 0], true)
            }
            Op::SetXattr(set) => (set.ino, [(set.name.len() + set.value.len()) as u64, 0], false),
            _ => return None,
        };
        Some(Self { ino: InodeNo(ino), amount, adds_file })
    }

    /// Call it before the response, whose frame then closes the window if a quota has run short.
    pub fn applied(self, link: &SessionLink, result: &Attr, is_async: bool) {
        let namespace = &link.namespace;
        let [bytes, names] = self.amount;
        let bytes = if self.adds_file {
            bytes.max(result.size).max(result.blocks.saturating_mul(512))
        } else {
            bytes
        };

        // The stream's first mutation is a sample too.
        let weight = bytes.clamp(SAMPLE_BYTES / SAMPLE_OPERATIONS, SAMPLE_BYTES);
        let is_sample = link.quota_sampler.fetch_add(weight, Ordering::Relaxed) % SAMPLE_BYTES < weight;
        if is_sample {
            cover_lease(link, self.ino);
        }
        if !is_async {
            if self.adds_file && result.nlink <= FEW_LINKS {
                cover_lease(link, InodeNo(result.ino));
            }
            admit_owner(link, result);
        }

        let mut ledger = namespace.quotas.ledger.lock();
        let writer = ledger.reservations.writers.get_mut(&link.session);
        let due = writer.map(|writer| writer.answer([bytes, names])).unwrap_or_default();
        let mut limits: Vec<Limit> = due.into_iter().filter_map(|id| limit(namespace, id)).collect();

        // No window bounds a synchronous change: it may move a whole tree, or come from any session.
        let may_take_reserved = !is_async && (self.adds_file || names > 0);
        if may_take_reserved && !ledger.reservations.writers.is_empty() {
            // A further link changes only the quotas above it, and the other links may be many.
            let changed = if result.nlink > 1 { self.ino } else { InodeNo(result.ino) };
            limits.extend(or_none(usage::limits(&*namespace.kv(), changed)));
        }

        for limit in limits {
            ledger.prune(namespace);
            if ledger.unreserved(&*namespace.kv(), &limit).is_none() {
                ledger.release_all(namespace, limit.id());
            }
        }
    }
}

/// A directory's quota was set or removed. The write barrier is still raised.
pub fn quota_changed(namespace: &Namespace, dir: InodeNo) {
    let mut ledger = namespace.quotas.ledger.lock();
    ledger.reservations.remove_directory(dir);
    ledger.exhausted.retain(|id, _| id.0 != dir);
}

/// The session's current window.
pub fn window(link: &SessionLink) -> WriteWindow {
    let ledger = link.namespace.quotas.ledger.lock();
    ledger.reservations.writers.get(&link.session).map(Writer::window).unwrap_or_default()
}

/// A client has attached with this window. If an earlier leader narrowed it, its reservations are unknown,
/// and all its write leases are recalled.
pub fn attached(link: &SessionLink, window: &WriteWindow) {
    let mut ledger = link.namespace.quotas.ledger.lock();
    if *window != WriteWindow::default() && !ledger.reservations.writers.contains_key(&link.session) {
        let everything = (InodeNo::ROOT, Account::All);
        ledger.reservations.add(link.session, everything, [Some(0); 2]);
        ledger.release(&link.namespace, link.session, everything);
    }
}

/// Ends the reservations of idle quotas that narrow a session's window, which applies to all its writes.
pub fn release_idle(link: &SessionLink) {
    let namespace = &link.namespace;
    let mut ledger = namespace.quotas.ledger.lock();
    let Some(writer) = ledger.reservations.writers.get_mut(&link.session) else { return };

    let mut idle = writer.narrow();
    idle.retain(|id| {
        limit(namespace, *id).is_none_or(|limit| writer.is_idle(*id, free(&limit), namespace.now()))
    });
    for id in idle {
        ledger.release(namespace, link.session, id);
    }
}
