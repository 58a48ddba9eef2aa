//! Queries: the read path. It answers lookups and opens from the applied state and the session tables, and
//! grants leases on what it returns.

mod callbacks;
pub mod compound;
mod confirmation;
mod holds;
mod paths;
mod trash;

pub use confirmation::{Confirmation, reserves_quota};

use super::confinement::{WRITE, mirrors};
use super::leases::table::{Clock, Kind};
use super::link::{SessionLink, opened};
use super::opens::Access;
use super::reply::{Answered, Done, Running, Shown, failed, leased, reply};
use super::{quotas, recall_guard, write_barrier, write_grants};
use crate::chunks::locations::Appends;
use crate::leader::{NotLeading, store_failed};
use crate::state;
use callbacks::{ASK_WAIT, read_through_callback};
use confirmation::Reading;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::{self, Answer, Cred, ErrorCode, Query, hold, query};
use dfs_proto::{FsError, InodeNo};
use dfs_telemetry::trace::Span;
use futures::FutureExt;
use holds::{Opening, hold_now};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Slices sent along with an Open.
const OPEN_SLICES: u32 = 16;
/// The most reads of the state while other sessions change the queried inode. After that the query makes a
/// claim.
const LOOKS: usize = 4;
/// Queries answered before the task yields.
const READS_IN_A_ROW: usize = 64;
/// A directory page with this many entries that lack a lease hint waits for the hints, but no longer than
/// `HINT_WAIT`.
const UNHINTED: usize = 8;
const HINT_WAIT: Duration = Duration::from_secs(1);
/// How long a report of usage or trash waits for the changes that clients buffer.
const WRITE_BACK_WAIT: Duration = Duration::from_millis(250);

/// A query or a hold that is answered from memory.
pub struct Read {
    pub seq: u64,
    pub cred: Cred,
    pub op: ReadOp,
    pub span: Span,
    pub compound: v1::Compound,
    pub confirmation: Confirmation,
}

/// See [`Read`].
#[derive(Clone)]
pub enum ReadOp {
    Query(Query),
    Hold(hold::Op),
}

impl ReadOp {
    fn lists_view(&self) -> bool {
        matches!(self, Self::Query(Query { op: Some(query::Op::ReadDir(op)) }) if !InodeNo(op.ino).is_live())
    }

    /// The inode that it asks to write.
    fn written(&self) -> Option<InodeNo> {
        match self {
            Self::Hold(hold::Op::Open(open)) => open.write.then_some(InodeNo(open.ino)),
            Self::Query(Query { op: Some(query::Op::Access(access)) }) => {
                (access.mask & WRITE != 0).then_some(InodeNo(access.ino))
            }
            Self::Query(_) | Self::Hold(_) => None,
        }
    }

    /// Whether it opens a file for writes that may go on beside those of other sessions.
    const fn joins_writers(&self) -> bool {
        matches!(self, Self::Hold(hold::Op::Open(v1::Open { write: true, append: false, .. })))
    }

    /// The others never wait for a turn: a release of locks must not fall behind a later request.
    const fn reads_store(&self) -> bool {
        matches!(self, Self::Query(_) | Self::Hold(hold::Op::Open(_)))
    }
}

/// Answers the queries of one frame, after a single leadership confirmation if one requires it. From then on
/// the applied state holds every change that was acknowledged before they arrived.
pub async fn read(link: Arc<SessionLink>, mut reads: Vec<Read>) -> Result<Done, NotLeading> {
    // An Open is counted before it reads the inode; see `namespace/opens.rs`.
    let mut opens = reads.iter().map(|read| Opening::begin(&link, read)).collect::<Vec<_>>();
    if reads.iter().any(|read| read.confirmation == Confirmation::Required) {
        let _phases: Vec<_> = reads.iter().map(|read| read.span.phase("raft")).collect();
        link.namespace.leader.master.confirm().await?;
        for read in &mut reads {
            read.confirmation = Confirmation::Done;
        }
    }

    let mut replies = Vec::with_capacity(reads.len());
    let mut waiting = Vec::new();
    for (at, (read, opening)) in reads.into_iter().zip(opens.drain(..)).enumerate() {
        if at % READS_IN_A_ROW == READS_IN_A_ROW - 1 {
            tokio::task::yield_now().await;
        }

        if read.op.lists_view() {
            waiting.push(list_view(Arc::clone(&link), read).boxed());
            continue;
        }
        if let Some(tree) = trash::query_of(&read.op) {
            waiting.push(trash::list(Arc::clone(&link), read, tree).boxed());
            continue;
        }
        if read.op.reads_store() && link.namespace.cold_reads.are_likely() {
            waiting.push(read_cold(Arc::clone(&link), read, opening).boxed());
            continue;
        }
        match answer_or_defer(&link, read, opening).await {
            Ok(answered) => replies.push(answered),
            Err(deferred) => waiting.push(deferred),
        }
    }

    Ok(Done::Replies(replies, waiting))
}

/// Returns the response, or the future that waits for it.
async fn answer_or_defer(
    link: &Arc<SessionLink>,
    read: Read,
    opening: Option<Opening>,
) -> Result<Answered, Running> {
    let namespace = &link.namespace;
    let attempt =
        || namespace.cold_reads.watch(|| try_answer(link, &read, opening.as_ref(), WaitPolicy::ForHints));
    let result = if read.op.reads_store() {
        link.query_slice.run(|| namespace.now(), attempt).await
    } else {
        attempt()
    };

    match result {
        Ok(shown) => Ok(leased(read.seq, shown)),
        Err(Unready::Hidden(ino)) => {
            Err(read.span.clone().instrument(read_after_flush(Arc::clone(link), read, opening, ino)).boxed())
        }
        Err(Unready::Unhinted(hint_updates)) => {
            Err(read_when_hinted(Arc::clone(link), read, hint_updates).boxed())
        }
        Err(Unready::Unconfirmed) => Err(read_when_confirmed(Arc::clone(link), read, opening)),
    }
}

async fn answer(link: &Arc<SessionLink>, read: Read, opening: Option<Opening>) -> Result<Done, NotLeading> {
    match answer_or_defer(link, read, opening).await {
        Ok(answered) => Ok(Done::Reply(answered)),
        Err(deferred) => deferred.await,
    }
}

fn read_when_confirmed(link: Arc<SessionLink>, mut read: Read, opening: Option<Opening>) -> Running {
    Box::pin(async move {
        let phase = read.span.phase("raft");
        read.confirmation.obtain(&link).await?;
        drop(phase);
        answer(&link, read, opening).await
    })
}

/// Answers with a page of a snapshot's directory. It first passes the names that were added later, in steps
/// between which other requests run. A snapshot never changes, so the steps need no common view.
async fn list_view(link: Arc<SessionLink>, mut read: Read) -> Result<Done, NotLeading> {
    let namespace = &link.namespace;
    let is_allowed =
        matches!(&read.op, ReadOp::Query(query) if link.confinement().check_query(query).is_ok());
    while is_allowed && let ReadOp::Query(Query { op: Some(query::Op::ReadDir(list)) }) = &mut read.op {
        if namespace.cold_reads.are_likely() {
            let cred = read.cred.clone();
            let step = *list;
            link.prefetch(move |link| state::skip_later_names(&*link.namespace.kv(), &cred, &step).map(drop))
                .await;
        }

        let skip =
            || namespace.cold_reads.watch(|| state::skip_later_names(&*namespace.kv(), &read.cred, list));
        // The query itself reports an error.
        let Ok(Some(cookie)) = link.query_slice.run(|| namespace.now(), skip).await else { break };
        list.cookie = cookie;
    }

    if namespace.cold_reads.are_likely() {
        return read_cold(link, read, None).await;
    }
    answer(&link, read, None).await
}

/// Answers a query once another thread has brought its rows into the caches.
async fn read_cold(link: Arc<SessionLink>, read: Read, opening: Option<Opening>) -> Result<Done, NotLeading> {
    let cred = read.cred.clone();
    let op = read.op.clone();
    let with_layout = read.compound.layout;
    link.prefetch(move |link| read_rows(link, &cred, &op, with_layout)).await;

    answer(&link, read, opening).await
}

/// Makes the reads of [`try_answer`], without its effects.
fn read_rows(link: &SessionLink, cred: &Cred, op: &ReadOp, with_layout: bool) -> io::Result<()> {
    let kv = link.namespace.kv();
    match op {
        ReadOp::Query(query) if link.confinement().check_query(query).is_ok() => {
            let found = state::query_below(&*kv, link.rule.root(), cred, query)?;
            if with_layout {
                compound::layout_of(link, cred, &found);
            }
            if let Some(mut body) = found.body {
                super::acls::shown_in(&*kv, &mut body, |_| true);
            }
        }
        ReadOp::Hold(hold::Op::Open(open))
            if link.confinement().check_reachable(InodeNo(open.ino)).is_ok() =>
        {
            let ino = InodeNo(open.ino);
            let Ok(attr) = state::check_open(&*kv, cred, open)? else { return Ok(()) };
            if open.write {
                state::usage::quotas_above(&*kv, ino)?;
            }
            if open.read {
                drop(state::layout(&*kv, ino, 0, attr.size, OPEN_SLICES)?);
            }
            if open.read && open.beside {
                state::prefetched_layouts(&*kv, cred, ino, |_| true)?;
            }
        }
        ReadOp::Query(_) | ReadOp::Hold(_) => {}
    }
    Ok(())
}

/// Whether a query reports on a whole tree, and should include what clients have just done there.
pub fn surveys_tree(query: &Query) -> bool {
    matches!(
        &query.op,
        Some(query::Op::Tree(op))
            if op.cursor.is_empty() && matches!(op.topic(), Topic::Usage | Topic::Trash | Topic::Quotas)
    )
}

/// Answers such a query. It recalls no lease, so a client that keeps writing delays it only briefly.
pub async fn survey(link: Arc<SessionLink>, query: Read) -> Result<Done, NotLeading> {
    await_write_back(&link.namespace).await;
    read(link, vec![query]).await
}

/// Gives the clients a moment to send the changes that they buffer.
pub async fn await_write_back(namespace: &super::state::Namespace) {
    write_barrier::write_back(namespace, WRITE_BACK_WAIT).await;
}

/// Why a response must wait.
enum Unready {
    /// It could be stale for this inode, because another session buffers changes of it.
    Hidden(InodeNo),
    /// Leases on the listed entries need hints in the log first. The receiver signals new hints.
    Unhinted(watch::Receiver<u64>),
    /// Another leader could have changed what it shows.
    Unconfirmed,
}

/// What a response may wait for, beyond what correctness requires.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WaitPolicy {
    /// The hints for leases on the listed entries.
    ForHints,
    Nothing,
}

/// Answers a query once another session's buffered changes are committed.
async fn read_after_flush(
    link: Arc<SessionLink>,
    mut read: Read,
    opening: Option<Opening>,
    mut hidden: InodeNo,
) -> Result<Done, NotLeading> {
    let asked = link.namespace.now();
    loop {
        // A query for attributes uses a getattr callback, which leaves the holder its lease.
        if reads_only_attributes(&read, hidden) {
            if !read.confirmation.before_reading(&link).may_precede_round() {
                read.confirmation.obtain(&link).await?;
            }
            let mut confirmation = read.confirmation;
            let (reported, confirmed) =
                tokio::join!(read_through_callback(&link, &read, hidden), confirmation.obtain(&link));
            confirmed?;
            read.confirmation = confirmation;

            // If the holder has given up its lease instead, the response can grant one.
            let is_hidden = link.namespace.tables().leases.is_hidden(link.session, hidden);
            if let Some(answer) = reported.filter(|_| is_hidden) {
                return Ok(Done::Reply(reply(read.seq, answer)));
            }
        }

        // The round takes no longer than the recall.
        let is_joining = read.op.joins_writers() && link.allows_range_leases();
        let recall = async {
            if is_joining {
                recall_guard::see_rights(&link, hidden).await
            } else {
                recall_guard::see(&link, hidden).await
            }
        };
        let (_seen, ()) = tokio::try_join!(recall, read.confirmation.obtain(&link))?;
        let left = HINT_WAIT.saturating_sub(link.namespace.now().saturating_sub(asked));
        let wait_policy = if left.is_zero() { WaitPolicy::Nothing } else { WaitPolicy::ForHints };
        match try_answer(&link, &read, opening.as_ref(), wait_policy) {
            Ok(shown) => return Ok(Done::Reply(leased(read.seq, shown))),
            // The name now refers to another inode, or another session was quicker.
            Err(Unready::Hidden(ino)) => hidden = ino,
            Err(Unready::Unconfirmed) => {}
            Err(Unready::Unhinted(mut hint_updates)) => {
                let _in_time = tokio::time::timeout(left, hint_updates.changed()).await;
            }
        }

        // Let a concurrent writer take its turn.
        tokio::task::yield_now().await;
    }
}

/// Whether a query is about an inode's attributes or xattrs, and not about its directory entries.
fn reads_only_attributes(read: &Read, ino: InodeNo) -> bool {
    match &read.op {
        ReadOp::Query(Query {
            op: Some(query::Op::GetAttr(_) | query::Op::GetXattr(_) | query::Op::ListXattr(_)),
        }) => true,
        ReadOp::Query(Query { op: Some(query::Op::Lookup(lookup)) }) => lookup.parent != ino.get(),
        ReadOp::Query(_) | ReadOp::Hold(_) => false,
    }
}

/// Answers with a directory page once its entries can be leased. Otherwise the client would look up each
/// entry again.
async fn read_when_hinted(
    link: Arc<SessionLink>,
    read: Read,
    mut hint_updates: watch::Receiver<u64>,
) -> Result<Done, NotLeading> {
    let asked = link.namespace.now();
    loop {
        let left = HINT_WAIT.saturating_sub(link.namespace.now().saturating_sub(asked));
        let in_time =
            !left.is_zero() && matches!(tokio::time::timeout(left, hint_updates.changed()).await, Ok(Ok(())));
        let wait_policy = if in_time { WaitPolicy::ForHints } else { WaitPolicy::Nothing };
        match try_answer(&link, &read, None, wait_policy) {
            Ok(shown) => return Ok(Done::Reply(leased(read.seq, shown))),
            Err(Unready::Unhinted(again)) => hint_updates = again,
            Err(Unready::Unconfirmed) => return read_when_confirmed(link, read, None).await,
            Err(Unready::Hidden(ino)) => return read_after_flush(link, read, None, ino).await,
        }
    }
}

/// Answers a query or a hold from the applied state.
fn try_answer(
    link: &Arc<SessionLink>,
    read: &Read,
    opening: Option<&Opening>,
    wait_policy: WaitPolicy,
) -> Result<Shown, Unready> {
    let reading = read.confirmation.before_reading(link);
    let seen = reading.seen;

    let allowed = match &read.op {
        ReadOp::Query(query) => link.confinement().check_query(query),
        ReadOp::Hold(hold::Op::Open(open)) => link.confinement().check_reachable(InodeNo(open.ino)),
        ReadOp::Hold(_) => Ok(()),
    };
    if let Err(error) =
        allowed.and_then(|()| read.op.written().map_or(Ok(()), |ino| mirrors::check_writable(link, ino)))
    {
        return refuse(error, reading);
    }

    match &read.op {
        ReadOp::Query(query) => {
            let (mut answer, seen) = query_if_current(link, &read.cred, query, seen)?;
            if !reading.covers_answer(link, query, &answer) {
                return Err(Unready::Unconfirmed);
            }

            let leases = lease_returned_inodes(link, query, &answer, seen, wait_policy)?;
            if link.leases_only_open_files {
                omit_stale_attrs(link, &mut answer, seen);
            }
            if read.compound.layout {
                compound::add_layout(link, &read.cred, &mut answer);
            }
            Ok(Shown { answer, seen, leases })
        }
        ReadOp::Hold(hold::Op::Open(open)) => match opening {
            Some(opening) => opening.try_answer(&read.cred, open, reading),
            None => refuse(gone(InodeNo(open.ino)), reading),
        },
        ReadOp::Hold(hold) => Ok(Shown::new(hold_now(link, hold), seen)),
    }
}

/// Other clients tell from a missing lease that a listed file's attributes may be stale.
fn omit_stale_attrs(link: &SessionLink, answer: &mut Answer, seen: Clock) {
    let Some(Body::DirPage(page)) = &mut answer.body else { return };
    let leases = &link.namespace.tables().leases;
    for entry in page.entries.iter_mut().filter(|entry| entry.kind() == v1::Kind::File) {
        let ino = InodeNo(entry.ino);
        if leases.is_hidden(link.session, ino) || leases.has_changed(link.session, ino, seen) {
            entry.attr = None;
        }
    }
}

/// A refusal may depend on more than the inodes in its request.
fn refuse(error: FsError, reading: Reading) -> Result<Shown, Unready> {
    if reading.is_confirmed() {
        Ok(Shown::new(failed(error), reading.seen))
    } else {
        Err(Unready::Unconfirmed)
    }
}

/// Answers a query unless another session buffers changes that affect it, and returns the clock of the read.
/// A holder may commit and return its lease between the read of the state and the check of the leases; the
/// inode then shows as changed since the clock.
fn query_if_current(
    link: &SessionLink,
    cred: &Cred,
    query: &Query,
    mut seen: Clock,
) -> Result<(Answer, Clock), Unready> {
    let mut looks = 1;
    loop {
        let (answer, hidden) = query_with_directory(link, cred, query);
        if let Some(dir) = hidden {
            return Err(Unready::Hidden(dir));
        }

        let hides = query.op.as_ref().and_then(|op| state::shown_as_committed(op, &answer));
        let Some(ino) = hides else { return Ok((answer, seen)) };
        let tables = link.namespace.tables();
        if tables.leases.is_hidden(link.session, ino) {
            return Err(Unready::Hidden(ino));
        }
        if !tables.leases.has_changed(link.session, ino, seen) {
            return Ok((answer, seen));
        }
        if looks == LOOKS {
            return Err(Unready::Hidden(ino));
        }
        seen = tables.leases.clock();
        looks += 1;
    }
}

/// Answers a query. Also returns a directory whose entries affect the result and that another session may
/// change asynchronously. The leases are checked before the state is read: a session that has returned its
/// lease has had all its operations applied.
fn query_with_directory(link: &SessionLink, cred: &Cred, query: &Query) -> (Answer, Option<InodeNo>) {
    let dir = match &query.op {
        Some(query::Op::ResolvePath(op)) => return paths::resolve(link, cred, op),
        Some(query::Op::Lookup(op)) => InodeNo(op.parent),
        Some(query::Op::ReadDir(op)) => InodeNo(op.ino),
        _ => return (run_query(link, cred, query), None),
    };

    if link.namespace.tables().leases.is_hidden(link.session, dir) {
        return (failed(ErrorCode::ErrorUnavailable), Some(dir));
    }
    (run_query(link, cred, query), None)
}

fn run_query(link: &SessionLink, cred: &Cred, query: &Query) -> Answer {
    let access = match &query.op {
        Some(query::Op::GetSlices(slices)) => opened(link, slices.ino),
        Some(query::Op::GetChunks(chunks)) => opened(link, chunks.ino),
        _ => Ok(Access { read: true, write: false }),
    };

    let reads = match access {
        Ok(access) => access.read,
        Err(error) => return failed(error),
    };
    match state::query_below(&*link.namespace.kv(), link.rule.root_of(query), cred, query) {
        Ok(mut answer) => {
            if let Some(Body::Layout(layout)) = &answer.body {
                link.namespace.fragmented.note_layout(layout, || link.namespace.now());
            }

            if let (Some(query::Op::ReadDir(op)), Some(Body::DirPage(_))) = (&query.op, &answer.body)
                && let Some(version) = op.changed_since.filter(|_| InodeNo(op.ino).is_live())
                && let Some(changes) =
                    link.namespace.leader.master.node.name_journal().changes_since(InodeNo(op.ino), version)
            {
                answer.body = Some(Body::NameChanges(v1::NameChanges { changes, ..Default::default() }));
            }

            if matches!(&query.op, Some(query::Op::Tree(op)) if op.mirrors) {
                mirrors::complete_report(link, &mut answer);
            }

            // A write-only open may see the file's layout (for lseek), but gets no token to read it.
            if reads {
                add_tokens(link, query, &mut answer);
            }
            if let (Some(query::Op::Tree(op)), Some(Body::StatFs(stats))) = (&query.op, &mut answer.body)
                && let Err(refusal) = quotas::limit_stats(link, cred, op, stats)
            {
                answer = failed(refusal);
            }

            if let (
                Some(query::Op::Tree(op)),
                Some(Body::Tree(v1::TreeReport { storage: Some(report), .. })),
            ) = (&query.op, &mut answer.body)
            {
                crate::chunks::convert::complete_report(&link.namespace.chunks, op, link.rule.root(), report);
            }

            if let (Some(query::Op::Tree(op)), Some(Body::Tree(report))) = (&query.op, &mut answer.body)
                && op.topic() == v1::tree_query::Topic::SnapshotsAbove
            {
                report.snapshots.retain(|snapshot| {
                    let created_ms = snapshot.created.unwrap_or_default().millis();
                    link.rule.sees_above(created_ms, snapshot.attr.unwrap_or_default().uid)
                });
            }
            answer
        }
        Err(error) => failed(store_failed("answering a query", &error)),
    }
}

fn add_tokens(link: &SessionLink, query: &Query, answer: &mut Answer) {
    let chunks = &link.namespace.chunks;
    let holder = link.holder();
    match (&query.op, &mut answer.body) {
        (Some(query::Op::GetChunks(get)), Some(Body::Chunks(found))) if holder.is_restricted => {
            let layout_at = |offset: &u64| {
                state::layout(&*link.namespace.kv(), InodeNo(get.ino), *offset, 1, 1).ok()?.ok()
            };
            let slices: Vec<_> = get
                .offsets
                .iter()
                .take(get.chunks.len())
                .filter_map(layout_at)
                .flat_map(|layout| layout.slices)
                .collect();
            chunks.complete_all(holder, &mut found.chunks, &slices, Appends::None);
        }
        _ => chunks.complete(holder, answer, Appends::None),
    }
}

/// Grants leases on the inodes in a response, except where other sessions hold write leases. With
/// `WaitPolicy::ForHints`, a directory page is deferred if many of its entries only lack a lease hint.
fn lease_returned_inodes(
    link: &SessionLink,
    query: &Query,
    answer: &Answer,
    seen: Clock,
    wait_policy: WaitPolicy,
) -> Result<Vec<InodeNo>, Unready> {
    use query::Op;

    // The client is about to change this directory's entries one after another.
    let taken = match &query.op {
        Some(Op::ReadDir(read)) if read.take && !link.leases_only_open_files => {
            Some(InodeNo(read.ino)).filter(|dir| write_grants::may_lease_directory(link, *dir))
        }
        _ => None,
    };
    let uncovered = match &answer.body {
        Some(Body::DirPage(page)) if taken.is_some() => write_grants::with_own_rules(link, page),
        _ => Vec::new(),
    };

    let mut tables = link.namespace.tables();
    let session = link.session;
    let dir = match &query.op {
        Some(Op::Lookup(lookup)) => Some(lookup.parent),
        Some(Op::ReadDir(read)) => Some(read.ino),
        _ => None,
    };

    let ino = match (&query.op, &answer.body) {
        (Some(Op::GetSlices(slices)), Some(Body::Layout(_))) => Some(slices.ino),
        (Some(Op::GetXattr(xattr)), Some(Body::Data(_))) => Some(xattr.ino),
        (Some(Op::ListXattr(xattr)), Some(Body::Names(_))) => Some(xattr.ino),
        (Some(Op::ReadLink(link)), Some(Body::Data(_))) => Some(link.ino),
        (_, Some(Body::Entry(entry))) => entry.attr.as_ref().map(|attr| attr.ino),
        // A refusal also follows from the attributes.
        (Some(Op::Access(access)), _) => Some(access.ino),
        _ => None,
    };

    let mut granted = Vec::new();
    let known = |body: &Body| match body {
        Body::Failure(failure) => failure.code() == ErrorCode::ErrorNotFound,
        _ => true,
    };
    if answer.body.as_ref().is_some_and(known) {
        granted.extend(dir.into_iter().chain(ino).map(InodeNo));
    }

    if let Some(Body::DirPage(page)) = &answer.body {
        for entry in page.entries.iter().filter(|entry| entry.attr.is_some()) {
            // The entry lacks other sessions' buffered changes: it is listed, but must not be cached.
            let ino = InodeNo(entry.ino);
            if !tables.leases.is_hidden(session, ino) {
                granted.push(ino);
            }
        }
    }

    let now = link.namespace.now();
    granted.retain(|ino| link.accepts_lease(&tables, *ino) && !tables.shared.is_shared(*ino, now));
    let taken = taken
        .filter(|dir| !tables.shared.is_shared(*dir, now) || tables.leases.writer(*dir) == Some(session));
    let wanted = if taken.is_some() { Kind::Write } else { Kind::Read };

    // A replaced stream cannot deliver a lease.
    let serving = tables.serves(session, link.generation);
    if serving && wait_policy == WaitPolicy::ForHints {
        let unnoted = granted.iter().filter(|ino| !tables.leases.is_hinted(session, **ino, wanted)).count();
        if unnoted >= UNHINTED || (unnoted > 0 && taken.is_some()) {
            let hint_updates = tables.hints.watch_hints();
            tables.dispatch();
            return Err(Unready::Unhinted(hint_updates));
        }
    }

    // Another session that reads the directory first recalls its lease, and with it the leases on its
    // entries.
    let with_it = taken.filter(|dir| serving && tables.leases.grant(session, *dir, Kind::Write, seen));
    let owns_directory = taken.is_some_and(|dir| tables.leases.held(session, dir) == Some(Kind::Write));
    let mut grant = |ino: &InodeNo| {
        (owns_directory && !uncovered.contains(ino) && tables.leases.grant(session, *ino, Kind::Write, seen))
            || tables.leases.grant(session, *ino, Kind::Read, seen)
    };
    granted.retain(|ino| serving && grant(ino));
    granted.extend(with_it);
    tables.dispatch();
    Ok(granted)
}

pub(super) fn gone(ino: InodeNo) -> FsError {
    FsError::new(ErrorCode::ErrorStale, format!("inode {ino} is gone"))
}
