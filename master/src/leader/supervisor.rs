//! What a master does while it leads, beside answering: sessions expire, orphans are freed, chunks sealed and dropped.

use super::jobs::Lane;
use super::memory::Session;
use super::term::Term;
use super::{
    Gone, Shared, census, change, compacting, defragmenting, masters, node_log, repairing, retention,
    sealing, space, upgrade, wishing,
};
use crate::leases::buckets::Buckets;
use crate::leases::table::Kind;
use crate::raft::Leadership;
use crate::state;
use dfs_proto::v1::{self, system};
use dfs_proto::{InodeNo, SessionId, limits};
use futures::future::{BoxFuture, Fuse, FusedFuture};
use futures::{FutureExt, StreamExt};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};

/// How often silent sessions are looked for.
const EXPIRY_TICK: Duration = Duration::from_millis(250);
/// How often sessions are looked for that nobody watches.
const STRAYS_SCAN: Duration = Duration::from_secs(10);
/// A leader that was not running for this long cannot tell who was silent meanwhile.
const STALL: Duration = Duration::from_secs(2);
/// What a session gets on top of its time to live: clients give up before the master does.
const EXPIRY_MARGIN: Duration = Duration::from_secs(2);
/// Sessions closed side by side: a network may take thousands along at once, and others wait for what each of them held.
const CLOSED_AT_ONCE: usize = 64;
/// How long a session may take to give a lease back without any sign of being at it.
const RECALL_WAIT: Duration = Duration::from_millis(limits::RECALL_MS);
/// How often unused orphans are freed, and how many with one command.
const REAP_TICK: Duration = Duration::from_millis(50);
const REAP_BATCH: usize = 256;
/// So many rows are freed in one command: others wait for some milliseconds at most.
const REAP_ROWS: u32 = 512;
const REAP_REST_MAX: Duration = Duration::from_millis(100);
/// How often the orphan table itself is looked through, for orphans whose answer was lost on the way.
const ORPHAN_SCAN: Duration = Duration::from_secs(60);
const ORPHAN_PAGE: usize = 1024;
/// How long to wait before what the log has refused to note is tried again: full disks stay so for a while.
const NOTE_RETRY: Duration = Duration::from_secs(1);
/// So many leases are looked through at a time for notes that the log need not keep; how long the pause is in between, and
/// when all have been looked at.
const LOOK_LEASES: usize = 1024;
const LOOK_PAUSE: Duration = Duration::from_millis(50);
const LOOK_REST: Duration = Duration::from_secs(5);
/// How long to wait before taking office is tried again.
const RETRY: Duration = Duration::from_millis(100);

/// Follows the leadership of this master until the process stops: one [`Term`] after the other.
pub async fn run(shared: Arc<Shared>) {
    let mut leadership = shared.node.leadership();
    let mut stopping = shared.stopping.subscribe();
    loop {
        if *stopping.borrow_and_update() {
            return;
        }
        let (leading, number) = {
            let now = leadership.borrow_and_update();
            (now.leading, now.term)
        };
        let term = if leading { begin(&shared, number).await } else { None };
        let mut work = JoinSet::new();
        if let Some(term) = &term {
            tracing::info!(term = number, "leading");
            shared.term.send_replace(Some(Arc::clone(term)));
            work.spawn(expire_sessions(Arc::clone(term)));
            work.spawn(note_leases(Arc::clone(term)));
            work.spawn(free_orphans(Arc::clone(term)));
            work.spawn(sealing::run(Arc::clone(term), Lane::Seals));
            work.spawn(sealing::run(Arc::clone(term), Lane::Replicas));
            work.spawn(repairing::run(Arc::clone(term)));
            work.spawn(space::run(Arc::clone(term)));
            work.spawn(compacting::run(Arc::clone(term)));
            work.spawn(defragmenting::run(Arc::clone(term)));
            work.spawn(wishing::run(Arc::clone(term)));
            work.spawn(census::run(Arc::clone(term)));
            work.spawn(masters::run(Arc::clone(term)));
            work.spawn(upgrade::run(Arc::clone(term)));
            work.spawn(retention::run(Arc::clone(term)));
            work.spawn(node_log::run(Arc::clone(term)));
        }
        let retry = leading && term.is_none();
        let changed = tokio::select! {
            // Only who leads in which term matters; other news of the group must not end a term.
            changed = wait_for_change(&mut leadership, leading, number) => changed,
            _ = stopping.changed() => true,
            () = tokio::time::sleep(RETRY), if retry => true,
            Some(end) = work.join_next(), if !work.is_empty() => {
                // Every task runs as long as the term does: this one lost the leadership before we heard of it, or
                // has a defect. Either way the term is not whole any more.
                if let Err(error) = end {
                    tracing::error!(%error, "a task of the leader ended");
                }
                tokio::time::sleep(RETRY).await;
                true
            }
        };
        if let Some(term) = term {
            tracing::info!(term = number, "not leading any more");
            shared.term.send_replace(None);
            term.end();
        }
        work.shutdown().await;
        if !changed {
            return;
        }
    }
}

/// Waits until this master begins or ceases to lead. False: Raft has stopped.
async fn wait_for_change(leadership: &mut watch::Receiver<Leadership>, leading: bool, number: u64) -> bool {
    let changed = leadership.wait_for(|now| now.leading != leading || (leading && now.term != number)).await;
    changed.is_ok()
}

async fn begin(shared: &Arc<Shared>, number: u64) -> Option<Arc<Term>> {
    match Term::begin(shared, number).await {
        Ok(Ok(term)) => Some(term),
        Ok(Err(error)) => {
            tracing::error!(term = number, %error, "cannot lead");
            None
        }
        Err(Gone { leader }) => {
            tracing::info!(term = number, leader, "lost the leadership at once");
            None
        }
    }
}

/// Has the log note where sessions are about to hold leases, many at a time, and forget where they hold none any more. One
/// command follows the other: what is wanted again while it is being forgotten is noted after that.
async fn note_leases(term: Arc<Term>) {
    let wanted = Arc::clone(&term.memory().notes_wanted);
    let mut next_look = Instant::now() + LOOK_REST;
    loop {
        tokio::select! {
            biased;
            () = wanted.notified() => {}
            () = tokio::time::sleep_until(next_look) => {}
        }
        let mut unused = Vec::new();
        if Instant::now() >= next_look {
            let found = term.memory().take_unused_notes(LOOK_LEASES);
            next_look = Instant::now() + if found.is_some() { LOOK_PAUSE } else { LOOK_REST };
            unused = found.unwrap_or_default();
            if let Some((session, ..)) = unused.first().copied() {
                let reserved = state::reserved_buckets(&*term.kv(), session).unwrap_or_else(|error| {
                    super::store_failed("reading a session", &error);
                    Buckets::default()
                });
                let now = term.now();
                unused = term.memory().keep_notes(&reserved, now);
            }
        }
        let mut notes: BTreeMap<SessionId, v1::LeaseNote> = BTreeMap::new();
        for (session, kind, bucket) in term.memory().take_notes() {
            let note = note_of(&mut notes, session);
            match kind {
                Kind::Read => note.read_buckets.push(bucket),
                Kind::Write => note.write_buckets.push(bucket),
            }
        }
        for (session, kind, bucket) in unused {
            let note = note_of(&mut notes, session);
            match kind {
                Kind::Read => note.read_unused.push(bucket),
                Kind::Write => note.write_unused.push(bucket),
            }
        }
        if notes.is_empty() {
            continue;
        }
        let note = v1::NoteLeases { notes: notes.into_values().collect() };
        let Ok(noted) = term.shared.system(system::Op::NoteLeases(note)).await else { return };
        if let Err(error) = &noted {
            tracing::error!(%error, "noting where leases are");
            tokio::time::sleep(NOTE_RETRY).await;
            next_look = Instant::now() + LOOK_REST;
        }
        let now = term.now();
        term.memory().noted(noted.is_ok(), now);
    }
}

fn note_of(notes: &mut BTreeMap<SessionId, v1::LeaseNote>, session: SessionId) -> &mut v1::LeaseNote {
    notes.entry(session).or_insert_with(|| v1::LeaseNote { session: session.get(), ..Default::default() })
}

/// Closes sessions that were silent for too long, and cuts off those that do not give leases back.
async fn expire_sessions(term: Arc<Term>) {
    let ttl = term.shared.settings.session_ttl;
    let mut not_before = term.elected + ttl;
    let mut last = term.now();
    let mut next_scan = last + STRAYS_SCAN;
    let mut tick = tokio::time::interval(EXPIRY_TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // The log may take its time with these: that is no standstill.
    let mut closing: Fuse<BoxFuture<'static, Result<(), Gone>>> = Fuse::terminated();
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
        let now = term.now();
        if now >= next_scan {
            next_scan = now + STRAYS_SCAN;
            watch_strays(&term, now);
        }
        if now.saturating_sub(last) > EXPIRY_TICK + STALL {
            tracing::warn!(
                stalled_ms = (now - last).as_millis(),
                "this master stood still: no session expires yet"
            );
            not_before = now + ttl;
        }
        last = now;
        term.memory().make_room();
        if now < not_before {
            continue;
        }
        {
            let mut memory = term.memory();
            let before = now.saturating_sub(RECALL_WAIT);
            memory.leases.end_untold(before, now);
            memory.dispatch();
            for id in memory.leases.overdue(before) {
                memory.fence(id);
            }
        }
        if closing.is_terminated() {
            closing = close_silent(Arc::clone(&term), now.saturating_sub(ttl + EXPIRY_MARGIN)).boxed().fuse();
        }
    }
}

/// Closes the sessions that were not heard since before `before`.
async fn close_silent(term: Arc<Term>, before: Duration) -> Result<(), Gone> {
    let term = &*term;
    let mut closings = futures::stream::iter(silent(term, before))
        .map(|id| term.expire_session(id, before))
        .buffer_unordered(CLOSED_AT_ONCE);
    while let Some(closed) = closings.next().await {
        closed?;
    }
    Ok(())
}

/// Has sessions expire like others that the state knows and the leader does not: whoever opened one was gone when it was applied.
/// Else each would live until the next election, and hold up everybody then who waits for what it may hold.
fn watch_strays(term: &Term, now: Duration) {
    let kv = term.kv();
    let rows = match state::sessions(&*kv) {
        Ok(rows) => rows,
        Err(error) => {
            super::store_failed("reading the sessions", &error);
            return;
        }
    };
    let mut strays: Vec<SessionId> = rows.into_iter().map(|(id, _)| id).collect();
    {
        let memory = term.memory();
        strays.retain(|id| !memory.sessions.contains_key(id));
    }
    for id in strays {
        // Read again: one that was closed in between is gone from the state before it is gone from memory.
        match state::session(&*kv, id) {
            Ok(Some(row)) => {
                term.memory().sessions.entry(id).or_insert_with(|| Session::new(row, now));
            }
            Ok(None) => {}
            Err(error) => {
                super::store_failed("reading a session", &error);
            }
        }
    }
}

fn silent(term: &Term, since: Duration) -> Vec<SessionId> {
    let memory = term.memory();
    memory.sessions.iter().filter(|(_, session)| session.seen < since).map(|(id, _)| *id).collect()
}

/// Frees inodes without a name that nobody holds open.
async fn free_orphans(term: Arc<Term>) {
    if term.reclaimed().await.is_err() {
        return;
    }
    let mut next_scan = term.now();
    loop {
        let now = term.now();
        if now >= next_scan {
            next_scan = now + ORPHAN_SCAN;
            scan_orphans(&term).await;
        }
        let batch = {
            let mut memory = term.memory();
            memory.release_abandoned(now.saturating_sub(term.shared.settings.session_ttl));
            memory.opens.take_unused(REAP_BATCH)
        };
        if reap(&term, &batch).await.is_err() {
            return;
        }
        if batch.len() < REAP_BATCH {
            tokio::time::sleep(REAP_TICK).await;
        }
    }
}

/// Frees inodes, large ones in steps: while it is going on nobody can open them.
async fn reap(term: &Arc<Term>, batch: &[InodeNo]) -> Result<(), Gone> {
    let mut left = batch.to_vec();
    // Whoever still caches what he saw of one is to find that it is gone.
    let _claim = if left.is_empty() { None } else { Some(change::Claim::to_free(term, &left).await?) };
    while !left.is_empty() {
        let began = term.now();
        let reap = v1::Reap { inos: left.iter().map(|ino| ino.get()).collect(), rows: REAP_ROWS };
        if let Err(error) = term.shared.system(system::Op::Reap(reap)).await? {
            tracing::error!(%error, "freeing unnamed inodes");
            break;
        }
        let kv = term.kv();
        left.retain(|ino| match state::attr(&*kv, *ino) {
            // One that was given a name again in between is no orphan any more.
            Ok(attr) => attr.is_some_and(|attr| attr.nlink == 0),
            Err(error) => {
                super::store_failed("reading an inode", &error);
                false
            }
        });
        if !left.is_empty() {
            // Half of the time belongs to everybody else.
            tokio::time::sleep((term.now() - began).min(REAP_REST_MAX)).await;
        }
    }
    term.memory().opens.reaped(batch);
    Ok(())
}

/// Tells the open table of every orphan there is.
async fn scan_orphans(term: &Term) {
    let mut after = InodeNo(0);
    loop {
        let page = match state::orphans(&*term.kv(), after, ORPHAN_PAGE) {
            Ok(page) => page,
            Err(error) => {
                super::store_failed("reading the orphans", &error);
                return;
            }
        };
        {
            let mut memory = term.memory();
            for ino in &page {
                memory.opens.orphaned(*ino);
            }
        }
        let Some(last) = page.last().filter(|_| page.len() == ORPHAN_PAGE) else { return };
        after = *last;
        tokio::task::yield_now().await;
    }
}
