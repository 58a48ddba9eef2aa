//! Where a session may hold write leases: only where no quota, mirror or depth limit can refuse what it
//! acknowledges under them.
//!
//! A client nests a bounded number of asynchronous `mkdir` calls below a granted lease. So directories get
//! write leases only down to that far above the depth limit, and ENAMETOOLONG comes from the call itself.

use super::confinement::mirrors;
use super::link::SessionLink;
use super::state::Namespace;
use super::{quotas, write_barrier};
use crate::leader::store_failed;
use crate::state::access;
use crate::state::usage::{self, depth};
use dfs_proto::InodeNo;
use dfs_proto::limits::{ASYNC_NESTING_MAX, DEPTH_MAX};
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::mutation::Op;
use dfs_proto::v1::{self, Answer, Kind, tree_change};
use std::sync::Arc;
use std::time::Duration;

/// The deepest directory whose write lease is granted. Its listing may lease its subdirectories too.
const LEASED_DEPTH_MAX: u32 = DEPTH_MAX - ASYNC_NESTING_MAX - 1;
/// How long a rename's response waits for recalls, and how long they go on.
const RESPONSE_WAIT: Duration = Duration::from_secs(2);
const RECALL_WAIT: Duration = Duration::from_secs(60);

pub fn may_lease_directory(link: &SessionLink, dir: InodeNo) -> bool {
    depth::of(&*link.namespace.kv(), dir).is_ok_and(|depth| depth <= LEASED_DEPTH_MAX)
        && mirrors::check_writable(link, dir).is_ok()
        && quotas::may_buffer(link, dir)
}

/// The subdirectories in a listing that the reservations for their parent do not cover, or that are a
/// mirror's target.
pub fn with_own_rules(link: &SessionLink, page: &v1::DirPage) -> Vec<InodeNo> {
    let dirs = page.entries.iter().filter(|entry| entry.kind() == Kind::Dir).map(|entry| InodeNo(entry.ino));
    let has_own_quotas = |dir| usage::has_own_quotas(&*link.namespace.kv(), dir).unwrap_or(true);
    dirs.filter(|dir| has_own_quotas(*dir) || mirrors::check_writable(link, *dir).is_err()).collect()
}

/// Ends the sessions whose identity has another root now. Their leases and caches are those of the old one.
fn end_outdated_sessions(namespace: &Namespace) {
    match access::identities(&*namespace.kv()) {
        Ok(identities) => namespace.tables().disconnect_outdated(&identities),
        Err(error) => drop(store_failed("reading the identities", &error)),
    }
}

/// What a mutation means for the existing write leases.
pub struct Effects {
    growth: Option<quotas::Growth>,
    is_async: bool,
    /// The old and the new parent.
    moves: Option<(InodeNo, InodeNo)>,
    sets_quota: Option<InodeNo>,
    moves_identities: bool,
}

impl Effects {
    pub fn of(op: &Op, is_async: bool) -> Self {
        let growth = quotas::Growth::of(op);
        let mut effects = Self { growth, is_async, moves: None, sets_quota: None, moves_identities: false };
        match op {
            Op::Rename(rename) if rename.parent != rename.new_parent && !is_async => {
                effects.moves = Some((InodeNo(rename.parent), InodeNo(rename.new_parent)));
            }
            Op::Tree(v1::TreeChange { ino, op: Some(tree_change::Op::SetQuota(_)), .. }) => {
                effects.sets_quota = Some(InodeNo(*ino));
            }
            Op::Tree(v1::TreeChange { op: Some(tree_change::Op::TakePlace(_)), .. }) => {
                effects.moves_identities = true;
            }
            _ => {}
        }
        effects
    }

    /// Call it while the mutation still holds its write barrier.
    pub fn applied(&self, link: &SessionLink, answer: &Answer) {
        if let (Some(dir), Some(Body::Tree(_))) = (self.sets_quota, &answer.body) {
            quotas::quota_changed(&link.namespace, dir);
        }
        if self.moves_identities && matches!(answer.body, Some(Body::Tree(_))) {
            end_outdated_sessions(&link.namespace);
        }
    }

    /// Call it after the mutation's claims have ended, and before its response.
    pub async fn ended(&self, link: &SessionLink, answer: &Answer) {
        let Some(
            Body::Entry(v1::Entry { attr, .. })
            | Body::Copied(v1::Copied { attr, .. })
            | Body::Renamed(v1::Renamed { moved: attr, .. }),
        ) = &answer.body
        else {
            return;
        };
        if let (Some((from, to)), Some(Body::Renamed(renamed))) = (self.moves, &answer.body) {
            Box::pin(moved(link, renamed, from, to)).await;
        }
        if let (Some(growth), Some(result)) = (self.growth, attr) {
            growth.applied(link, result, self.is_async);
        }
    }
}

/// Recalls the write leases in a tree that has moved into a quota, or close to the depth limit.
async fn moved(link: &SessionLink, renamed: &v1::Renamed, from: InodeNo, to: InodeNo) {
    let kv = link.namespace.kv();
    for (attr, from, to) in [(renamed.moved, from, to), (renamed.replaced, to, from)] {
        let Some(attr) = attr.filter(|attr| attr.kind() == Kind::Dir && attr.nlink > 0) else { continue };
        let dir = InodeNo(attr.ino);
        let [old, new] = [from, to].map(|parent| usage::quotas_above(&*kv, parent).unwrap_or_default());
        let enters_quota = new.limits.iter().any(|limit| old.limits.iter().all(|old| old.id() != limit.id()))
            || new.owner_directories.iter().any(|dir| !old.owner_directories.contains(dir));
        if !enters_quota && depth::deepest(&*kv, dir).is_ok_and(|depth| depth <= LEASED_DEPTH_MAX) {
            continue;
        }

        let namespace = Arc::clone(&link.namespace);
        let recall = tokio::spawn(tokio::time::timeout(RECALL_WAIT, async move {
            for _ in 0..quotas::RECALLS {
                if !matches!(write_barrier::recall_writers(&namespace, dir).await, Ok(1..)) {
                    break;
                }
            }
        }));
        let _in_time = tokio::time::timeout(RESPONSE_WAIT, recall).await;
    }
}
