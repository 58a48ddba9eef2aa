//! Session expiry: the job that closes silent sessions and deals with recalls that make no progress.
//!
//! A silent session is closed even if no other client needs what it holds. Otherwise a dead client would
//! delay the others after every election.

use super::Session;
use super::slow_recall::{RECALL_WAIT, Remedy, SlowRecall};
use crate::chunks::write_quorum;
use crate::leader::job::{BackgroundJob, Progress};
use crate::leader::{NotLeading, store_failed};
use crate::namespace::leases::table::Kind;
use crate::namespace::state::{EXPIRED, Namespace};
use crate::state;
use dfs_proto::SessionId;
use futures::future::{BoxFuture, Fuse, FusedFuture};
use futures::{FutureExt, StreamExt};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::MissedTickBehavior;

/// How often the job checks for silent sessions.
const EXPIRY_TICK: Duration = Duration::from_millis(250);
/// How often the job checks for sessions that are in the state but not in the session tables.
const STRAYS_SCAN: Duration = Duration::from_secs(10);
/// After a pause this long, the leader cannot tell which sessions were silent meanwhile.
const STALL: Duration = Duration::from_secs(2);
/// What a session gets on top of its time to live: clients give up before the master does.
pub const EXPIRY_MARGIN: Duration = Duration::from_secs(2);
/// Sessions closed concurrently: a network failure may end thousands at once, and other sessions wait for
/// what each of them held.
const CLOSED_AT_ONCE: usize = 64;

/// The job that closes silent sessions and deals with recalls that make no progress.
pub struct SessionExpiry(pub Arc<Namespace>);

impl BackgroundJob for SessionExpiry {
    fn name(&self) -> &'static str {
        "session-expiry"
    }

    fn progress(&self) -> Progress {
        Progress::default()
            .reading("open_sessions", &self.0, |namespace| namespace.tables().sessions.len() as u64)
            .total(EXPIRED)
    }

    async fn run(self) {
        let Self(namespace) = self;
        let ttl = namespace.leader.master.settings.session_ttl;
        let mut not_before = namespace.leader.elected + ttl;
        let mut last = namespace.now();
        let mut next_scan = last + STRAYS_SCAN;
        let mut tick = tokio::time::interval(EXPIRY_TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);

        // Closes run beside the loop, so that a slow log is not mistaken for a pause of the leader.
        let mut closing: Fuse<BoxFuture<'static, Result<(), NotLeading>>> = Fuse::terminated();
        loop {
            tokio::select! {
                closed = &mut closing => {
                    if closed.is_err() {
                        return;
                    }
                    continue;
                }
                _ = tick.tick() => {}
            }

            let now = namespace.now();
            if now >= next_scan {
                next_scan = now + STRAYS_SCAN;
                watch_strays(&namespace, now);
            }
            if now.saturating_sub(last) > EXPIRY_TICK + STALL {
                tracing::warn!(
                    stalled_ms = (now - last).as_millis(),
                    "leader was paused; deferring session expiry"
                );
                not_before = now + ttl;
            }

            last = now;
            namespace.tables().recall_surplus_leases();
            if now < not_before {
                continue;
            }

            remedy_slow_recalls(&namespace, now - not_before, now);
            if closing.is_terminated() {
                closing = close_silent(Arc::clone(&namespace), now.saturating_sub(ttl + EXPIRY_MARGIN))
                    .boxed()
                    .fuse();
            }
        }
    }
}

fn remedy_slow_recalls(namespace: &Namespace, watched: Duration, now: Duration) {
    let daemons_are_away = write_quorum::daemons_are_away(&namespace.chunks);

    let tables = &mut *namespace.tables();
    let before = now.saturating_sub(RECALL_WAIT);
    tables.leases.end_undelivered(before, now);
    tables.dispatch();

    for (id, ino, since) in tables.leases.stalled_recalls(before) {
        let Some(session) = tables.sessions.get_mut(&id) else { continue };
        let recall = SlowRecall {
            waited: now - since,
            watched,
            is_revocable: session.max_level.is_some(),
            waits_for_daemons: daemons_are_away && tables.leases.held(id, ino) == Some(Kind::Write),
        };

        match recall.remedy(namespace.leader.master.settings.session_ttl) {
            Remedy::Wait => {}
            Remedy::Excuse => tables.leases.progress(id, ino, now),
            Remedy::Revoke => {
                session.revoked.insert(ino);
                session.wake.notify_one();
            }
            Remedy::Fence => {
                tables.fence(id);
            }
        }
    }
}

/// Closes the sessions that have been silent since before `before`.
async fn close_silent(namespace: Arc<Namespace>, before: Duration) -> Result<(), NotLeading> {
    let namespace = &*namespace;
    let mut closings = futures::stream::iter(silent_sessions(namespace, before))
        .map(|id| namespace.expire_session(id, before))
        .buffer_unordered(CLOSED_AT_ONCE);
    while let Some(closed) = closings.next().await {
        closed?;
    }
    Ok(())
}

/// Starts tracking sessions that are in the state but not in the tables, so that they expire. Their clients
/// disconnected before the open was applied. Otherwise each would live until the next election, and then
/// block requests that wait for its reclaim.
fn watch_strays(namespace: &Namespace, now: Duration) {
    let kv = namespace.kv();
    let rows = match state::sessions(&*kv) {
        Ok(rows) => rows,
        Err(error) => {
            store_failed("reading the sessions", &error);
            return;
        }
    };

    let mut strays: Vec<SessionId> = rows.into_iter().map(|(id, _)| id).collect();
    {
        let tables = namespace.tables();
        strays.retain(|id| !tables.sessions.contains_key(id));
    }
    for id in strays {
        // Read again: one that was closed in between is gone from the state before it is gone from memory.
        match state::session(&*kv, id) {
            Ok(Some(row)) => {
                namespace.tables().sessions.entry(id).or_insert_with(|| Session::new(row, now));
            }
            Ok(None) => {}
            Err(error) => {
                store_failed("reading a session", &error);
            }
        }
    }
}

fn silent_sessions(namespace: &Namespace, since: Duration) -> Vec<SessionId> {
    let tables = namespace.tables();
    tables.sessions.iter().filter(|(_, session)| session.seen < since).map(|(id, _)| *id).collect()
}
