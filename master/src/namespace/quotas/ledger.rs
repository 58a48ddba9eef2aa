//! What the leader has promised of each quota in this term, and the recalls that take it back.

use super::table::{BYTES, Limited, NAMES, QuotaId, Reservations};
use crate::leader::store_failed;
use crate::namespace::leases::table::Kind;
use crate::namespace::state::Namespace;
use crate::namespace::write_barrier;
use crate::state::usage::Limit;
use crate::state::{Kv, allocation};
use dfs_proto::{InodeNo, SessionId};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Operations in flight create further leases, so a recall takes up to this many rounds.
pub const RECALLS: usize = 4;

/// The quota state of one term.
#[derive(Default)]
pub struct Quotas {
    /// Taken before the session tables.
    pub(super) ledger: Mutex<Ledger>,
    /// Signals the end of a reservation.
    pub(super) released: watch::Sender<()>,
}

/// What a file may come to count while its write lease lasts.
pub struct Credit {
    pub session: SessionId,
    pub bytes: u64,
    pub limits: Vec<Limit>,
}

#[derive(Default)]
pub struct Ledger {
    pub reservations: Reservations,
    pub credits: BTreeMap<InodeNo, Credit>,
    /// Quotas that a write has found used up, and until when they get no reservations.
    pub exhausted: BTreeMap<QuotaId, Duration>,
    /// Quotas whose promised space has not come back in time, and until when no mapping waits for it again.
    pub overdue: BTreeMap<QuotaId, Duration>,
    /// The files whose mapped pages wait for space. Their leases cannot return meanwhile.
    pub paging: BTreeSet<InodeNo>,
}

/// If the store cannot be read, the state machine alone enforces the quotas.
pub fn or_none<T: Default>(read: io::Result<T>) -> T {
    read.map_err(|error| store_failed("reading quotas", &error)).unwrap_or_default()
}

impl Credit {
    pub fn unused(&self, kv: &dyn Kv, ino: InodeNo) -> u64 {
        self.bytes.saturating_sub(or_none(allocation::counted_bytes(kv, ino)))
    }
}

pub fn free(limit: &Limit) -> Limited {
    [limit.free_bytes(), limit.free_files()]
}

impl Ledger {
    /// Drops what has ended with its session or lease.
    pub fn prune(&mut self, namespace: &Namespace) {
        let now = namespace.now();
        let tables = namespace.tables();
        self.exhausted.retain(|_, until| now < *until);
        self.overdue.retain(|_, until| now < *until);
        self.reservations.retain_sessions(|session| tables.sessions.contains_key(&session));
        self.credits.retain(|ino, credit| tables.leases.held(credit.session, *ino) == Some(Kind::Write));
    }

    /// What a quota leaves beyond all promises. None: it no longer covers them.
    pub fn unreserved(&self, kv: &dyn Kv, limit: &Limit) -> Option<Limited> {
        let unused = self.credits.iter().filter_map(|(ino, credit)| {
            let same = credit.limits.iter().find(|theirs| theirs.id() == limit.id())?;
            Some(credit.unused(kv, *ino).saturating_mul(same.names))
        });
        let credit = [unused.fold(0, u64::saturating_add), 0];

        let mut left = free(limit);
        for unit in [BYTES, NAMES] {
            if let Some(left) = &mut left[unit] {
                *left = left
                    .checked_sub(self.reservations.reserved(limit.id(), unit))?
                    .checked_sub(credit[unit])?;
            }
        }
        Some(left)
    }

    /// Ends all reservations of a quota, in the background.
    pub fn release_all(&mut self, namespace: &Arc<Namespace>, id: QuotaId) {
        let holders: Vec<_> = self.reservations.holders(id).collect();
        for session in holders {
            self.release(namespace, session, id);
        }
    }

    /// Closes a session's window at once, and ends its reservation when it buffers nothing below the quota.
    pub fn release(&mut self, namespace: &Arc<Namespace>, session: SessionId, id: QuotaId) {
        if !self.reservations.begin_end(session, id) {
            return;
        }

        let namespace = Arc::clone(namespace);
        tokio::spawn(async move {
            let recall = async {
                for _ in 0..RECALLS {
                    if !matches!(write_barrier::recall_writer(&namespace, session, id.0).await, Ok(1..)) {
                        break;
                    }
                }
            };
            let mut ended = namespace.leader.ended();
            tokio::select! {
                biased;
                () = recall => {}
                () = async { drop(ended.wait_for(|ended| *ended).await) } => {}
            }

            namespace.quotas.ledger.lock().reservations.remove(session, id);
            namespace.quotas.released.send_replace(());
            if let Some(session) = namespace.tables().sessions.get(&session) {
                session.wake.notify_one();
            }
        });
    }
}
