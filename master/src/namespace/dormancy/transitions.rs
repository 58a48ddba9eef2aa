//! The transitions of a dormant session: writing its record, contesting its locks, and inheriting them.
//!
//! Inherited locks are logged as grants too, before the welcome, because another dormant client may buffer
//! writes that it made under the same lock earlier.

use super::record::{ENTRIES_MAX, span_of, spans_of};
use super::table::Origin;
use crate::leader::NotLeading;
use crate::namespace::locks::table::Lock;
use crate::namespace::state::Namespace;
use crate::namespace::tables::SessionTables;
use dfs_proto::v1::dormancy_step::{Begin, Contest, Op};
use dfs_proto::v1::{DormancyStep, DormantRow, InodeSpan, LockSpan, Predecessor, system};
use dfs_proto::{InodeNo, SessionId};
use futures::future::try_join_all;
use std::collections::BTreeSet;
use std::time::Duration;

/// How often a hello checks whether its predecessor has become dormant.
const CLOSING_POLL: Duration = Duration::from_millis(50);
/// The pause after the log has refused a grant: full disks stay full for a while.
const REFUSED_PAUSE: Duration = Duration::from_secs(1);

impl SessionTables {
    /// The record for a silent session. None: its client cannot come back to anything.
    fn dormant_row(&self, id: SessionId, next_ino: u64, now: Duration) -> Option<DormantRow> {
        let session = self.sessions.get(&id).filter(|session| !session.evicted)?;
        let is_known = !self.is_unclaimed(id);
        let has_never_attached = is_known && session.max_level.is_none();
        if has_never_attached {
            return None;
        }

        let is_write_leased = |ino: &InodeNo| self.leases.writer(*ino) == Some(id);
        let locks: Vec<_> = self.locks.table.held_by(id).map(|(ino, lock)| span_of(ino, lock)).collect();
        let in_use = self.opens.of(id).chain(locks.iter().map(|lock| InodeNo(lock.ino)));
        let delegated: BTreeSet<InodeNo> = in_use.filter(is_write_leased).collect();
        let knows_locks = is_known && locks.len().max(delegated.len()) <= ENTRIES_MAX;

        // The client may still buffer writes under a lock that it has released, and that these have taken.
        let may_buffer = |ino: &InodeNo| delegated.contains(ino) || self.leases.ranges_of(id, *ino).is_some();
        let of_others = self
            .locks
            .table
            .all_held()
            .filter(|(ino, lock)| lock.owner.session != id && (!knows_locks || may_buffer(ino)));
        let mut row = DormantRow {
            nonce: session.row.nonce,
            client: session.row.client.clone(),
            host: session.row.host.clone(),
            identity: session.identity.0,
            identity_name: session.identity.1.clone(),
            address: session.address.clone(),
            since_ms: self.dormant.clock_ms(now),
            locks_of_others: of_others.map(|(ino, lock)| span_of(ino, lock)).take(ENTRIES_MAX).collect(),
            open: spans_of(self.opens.of(id)),
            open_count: self.opens.count(id) as u64,
            maybe_open: spans_of(self.leases.of(id)),
            ..DormantRow::default()
        };

        if knows_locks {
            row.locks = locks;
            row.delegated = delegated.into_iter().map(InodeNo::get).collect();
        } else {
            row.unknown_below = next_ino;
        }
        if !is_known {
            row.maybe_open = vec![InodeSpan { first: 0, last: next_ino.saturating_sub(1) }];
        }
        Some(row)
    }

    /// Those of a returning client's locks that it keeps: all of a file's, or none. `nonce` is that of its
    /// new session.
    pub fn inherited_locks(
        &self,
        predecessor: &Predecessor,
        nonce: u64,
        mut locks: Vec<(InodeNo, Lock)>,
    ) -> Vec<(InodeNo, Lock)> {
        let id = SessionId(predecessor.session);
        if self.dormant.inheritable(id, predecessor.nonce).is_none() {
            return Vec::new();
        }

        // A session with the same nonce comes from a hello of this client whose welcome was lost.
        let is_foreign = |id| self.sessions.get(&id).is_none_or(|session| session.row.nonce != nonce);
        let is_lost = |(ino, lock): &&(InodeNo, Lock)| {
            let is_taken = self.locks.table.holders(*ino, lock).iter().any(|owner| is_foreign(owner.session));
            is_taken || !self.dormant.is_uncontested(id, &span_of(*ino, lock))
        };
        let lost: BTreeSet<InodeNo> = locks.iter().filter(is_lost).map(|(ino, _)| *ino).collect();

        locks.retain(|(ino, _)| !lost.contains(ino));
        locks
    }

    /// The session that a returning client has already opened with a hello whose welcome was lost. It holds
    /// the client's locks.
    pub fn heir_of(&self, predecessor: &Predecessor, nonce: u64) -> Option<SessionId> {
        self.dormant.inheritable(SessionId(predecessor.session), predecessor.nonce)?;
        let mut attachable = self.sessions.iter().rev().filter(|(_, session)| session.is_attachable());
        attachable.find(|(_, session)| session.row.nonce == nonce).map(|(id, _)| *id)
    }

    /// Gives up what is kept for a client's earlier session, because its new one holds everything.
    pub fn release_predecessor(&mut self, predecessor: &Predecessor) {
        let id = SessionId(predecessor.session);
        if self.dormant.inheritable(id, predecessor.nonce).is_some() {
            self.dormant.release(id);
        }
        if let Some(session) = self.sessions.get_mut(&id) {
            session.evicted |= session.row.nonce == predecessor.nonce;
        }
    }
}

impl Namespace {
    pub(super) fn dormancy_step(&self, op: Op) -> system::Op {
        let now_ms = self.tables().dormant.clock_ms(self.now());
        system::Op::DormancyStep(DormancyStep { now_ms, op: Some(op) })
    }

    /// The command that makes a silent session dormant. None: the session ends for good.
    pub(in crate::namespace) fn begin_dormancy(&self, id: SessionId) -> Option<system::Op> {
        let master = &self.leader.master;
        let cluster = master.cluster().ok()?;
        if master.settings.dormant.is_zero() {
            return None;
        }

        let mut row = self.tables().dormant_row(id, cluster.next_ino, self.now())?;
        if master.level().ok()? < dfs_proto::FeatureLevel::V8 {
            row.address.clear();
        }
        Some(self.dormancy_step(Op::Begin(Begin { session: id.get(), row: Some(row) })))
    }

    /// Logs a granted lock if a dormant session may hold a conflicting one. An error must end the stream: the
    /// client then reclaims its locks without this one, and asks again.
    pub async fn contest(&self, ino: InodeNo, lock: &Lock) -> Result<(), NotLeading> {
        self.log_grants(&[span_of(ino, lock)], Origin::Request).await
    }

    /// The same for inherited locks, before the welcome. Another dormant client may have held one of them
    /// earlier, and still buffer writes under it.
    pub async fn contest_inherited(
        &self,
        predecessor: &Predecessor,
        locks: &[(InodeNo, Lock)],
    ) -> Result<(), NotLeading> {
        let locks: Vec<_> = locks.iter().map(|(ino, lock)| span_of(*ino, lock)).collect();
        self.log_grants(&locks, Origin::Predecessor(SessionId(predecessor.session))).await
    }

    async fn log_grants(&self, locks: &[LockSpan], origin: Origin) -> Result<(), NotLeading> {
        let contests = || self.tables().dormant.contests(locks, origin, self.now());
        while !contests().is_empty() {
            let turn = self.contest_turn.lock().await;
            let logged =
                try_join_all(contests().into_iter().map(|contest| self.log_contest(contest))).await?;
            drop(turn);

            if logged.contains(&false) {
                tokio::time::sleep(REFUSED_PAUSE).await;
                return Err(NotLeading::default());
            }
        }
        Ok(())
    }

    /// False: the log has refused it.
    async fn log_contest(&self, contest: Contest) -> Result<bool, NotLeading> {
        let command = self.dormancy_step(Op::Contest(contest.clone()));
        if let Err(error) = self.leader.master.system(command).await {
            let error = error.into_failure()?;
            tracing::warn!(ino = contest.ino, %error, "a lock cannot be taken from a dormant session yet");
            return Ok(false);
        }

        self.tables().dormant.contest_logged(contest);
        Ok(true)
    }

    /// Waits until a session that was refused has its record, if its client has locks to inherit. Bounded:
    /// such a session expires.
    pub async fn await_dormancy(&self, predecessor: &Predecessor) -> Result<(), NotLeading> {
        let is_closing = || {
            self.tables().sessions.get(&SessionId(predecessor.session)).is_some_and(|session| {
                session.row.nonce == predecessor.nonce && !session.is_attachable() && !session.evicted
            })
        };
        while !predecessor.locks.is_empty() && is_closing() {
            tokio::time::sleep(CLOSING_POLL).await;
            if *self.leader.ended().borrow() {
                return Err(NotLeading::default());
            }
        }
        Ok(())
    }
}
