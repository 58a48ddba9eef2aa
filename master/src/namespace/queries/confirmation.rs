//! Which responses need no round of heartbeats.
//!
//! A new leader changes no inode within a session's lease hints until that session has reclaimed or expired.
//! A client that has reclaimed ignores its former stream, and one whose leases are valid has not expired. So
//! even a deposed leader can answer it about such inodes, with the guarantee of the client's own cache.
//!
//! All of this must hold:
//!
//! | condition | reason |
//! |---|---|
//! | The client's leases were valid when it sent the request | No leader had expired its session |
//! | Its hints cover each inode, and nobody else has a write lease on one | Only this leader changes them |
//! | No change of them is on its way through the log | A new leader may have applied it |
//! | The response is no refusal, and the identity has no subtree and no user | These depend on other inodes |
//! | It grants no write lease under a quota | A new leader may have given the quota away |
//! | A round has succeeded recently | A leader without a majority must send its clients away |
//!
//! Confirming the term with a follower instead would need each client to connect to a majority of the
//! masters.

use super::ReadOp;
use crate::leader::NotLeading;
use crate::namespace::leases::table::Clock;
use crate::namespace::link::SessionLink;
use crate::raft::Standing;
use dfs_proto::posix::{acl, attr};
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::query::Op;
use dfs_proto::v1::{Answer, ErrorCode, Query, hold};
use dfs_proto::{InodeNo, tree};

/// What a request needs before its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Confirmation {
    /// A round that begins after its arrival.
    Required,
    /// The same, unless the session's hints pin all inodes in the response.
    UnlessPinned,
    Done,
}

impl Confirmation {
    /// For the requests of a frame. What a confined session may reach also depends on all ancestors.
    pub const fn of_frame(link: &SessionLink, leases_are_valid: bool) -> Self {
        if leases_are_valid && link.rule.scope.is_none() { Self::UnlessPinned } else { Self::Required }
    }

    /// For one of them.
    pub fn narrowed_to(self, op: &ReadOp) -> Self {
        let may_be_pinned = match op {
            ReadOp::Query(query) => subject_of(query).is_some(),
            ReadOp::Hold(hold) => matches!(hold, hold::Op::Open(_)),
        };
        if may_be_pinned { self } else { Self::Required }
    }

    pub async fn obtain(&mut self, link: &SessionLink) -> Result<(), NotLeading> {
        if *self != Self::Done {
            link.namespace.leader.master.confirm().await?;
            *self = Self::Done;
        }
        Ok(())
    }

    /// The same, unless an inode is pinned. The session has a lease on it, so it stays pinned.
    pub async fn obtain_for_leased(mut self, link: &SessionLink, ino: InodeNo) -> Result<(), NotLeading> {
        if self.before_reading(link).covers(link, ino) { Ok(()) } else { self.obtain(link).await }
    }

    pub fn before_reading(self, link: &SessionLink) -> Reading {
        let seen = link.namespace.tables().leases.clock();
        let standing = match self {
            Self::Required => Standing::Unknown,
            Self::UnlessPinned => link.namespace.leader.master.node.standing(),
            Self::Done => Standing::Confirmed,
        };
        Reading { seen, standing }
    }
}

/// The moment before a read of the state.
#[derive(Clone, Copy)]
pub struct Reading {
    pub seen: Clock,
    standing: Standing,
}

impl Reading {
    pub fn is_confirmed(self) -> bool {
        self.standing == Standing::Confirmed
    }

    /// Whether a later round also confirms what is read now: no acknowledged entry is left to apply.
    pub fn may_precede_round(self) -> bool {
        self.standing != Standing::Unknown
    }

    /// Whether what was read of an inode may be sent.
    pub fn covers(self, link: &SessionLink, ino: InodeNo) -> bool {
        match self.standing {
            Standing::Confirmed => true,
            Standing::Recent => link.namespace.tables().leases.is_pinned_by(link.session, ino, self.seen),
            Standing::Unknown => false,
        }
    }

    /// Whether a response may be sent.
    pub fn covers_answer(self, link: &SessionLink, query: &Query, answer: &Answer) -> bool {
        if self.is_confirmed() {
            return true;
        }

        let covers = |ino| self.covers(link, InodeNo(ino));
        let covers_result = match &answer.body {
            Some(Body::Entry(entry)) => entry.attr.is_some_and(|attr| covers(attr.ino)),
            Some(Body::DirPage(page)) => {
                page.entries.iter().all(|entry| entry.attr.is_none() || covers(entry.ino))
            }
            Some(Body::Data(_)) => true,
            Some(Body::Failure(failure)) => {
                matches!(failure.code(), ErrorCode::ErrorNotFound | ErrorCode::ErrorNoData)
            }
            _ => false,
        };
        covers_result && subject_of(query).is_some_and(covers)
    }
}

/// The inode that a query is about. None: its result can change without a recall.
fn subject_of(query: &Query) -> Option<u64> {
    match query.op.as_ref()? {
        Op::Lookup(op) if op.name != tree::SNAPSHOTS_DIR => Some(op.parent),
        Op::GetAttr(op) => Some(op.ino),
        Op::ReadDir(op) if op.changed_since.is_none() => Some(op.ino),
        Op::ReadLink(op) => Some(op.ino),
        Op::GetXattr(op) if [acl::ACCESS, attr::CAPABILITY].contains(&&op.name[..]) => Some(op.ino),
        _ => None,
    }
}

/// Whether a write lease on an inode may reserve quota. No hint keeps another leader from giving that away.
pub fn reserves_quota(link: &SessionLink, ino: InodeNo) -> bool {
    let quotas = crate::state::usage::quotas_above(&*link.namespace.kv(), ino);
    !quotas.is_ok_and(|quotas| quotas.limits.is_empty() && quotas.owner_directories.is_empty())
}
