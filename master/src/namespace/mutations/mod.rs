//! Mutations: the request path of a change. It checks the request, recalls conflicting leases, proposes the
//! command, and grants leases with the response. `try_mutate` calls the stages in their order.

mod admission;
pub(crate) mod change;
mod name_locks;
pub(crate) mod name_queue;
mod overtaken;
mod steps;
mod trash;

use super::confinement::mirrors;
use super::leases::table::Kind;
use super::link::{SessionLink, not_opened, opened};
use super::opens::{Access, Ticket};
use super::reply::{Answered, Done, Shown, failed, leased, lock_was_lost, not_understood, reply};
use super::write_grants::Effects;
use crate::chunks::allocate::place;
use crate::chunks::locations::Appends;
use crate::chunks::space::pacing;
use crate::chunks::{classes, host_loss, write_quorum};
use crate::leader::{LeaderResult, NotLeading, store_failed};
use crate::state::history::views;
use crate::state::lease_hints::{INODES_PER_BUCKET, bucket_of};
use crate::state::{self, Applied};
use change::{Change, Names};
use dfs_proto::limits::EARLIER_SESSIONS_MAX;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{self, Answer, Command, Cred, ErrorCode, Mutation, command, mutation};
use dfs_proto::{FsError, InodeNo, SessionId};
use futures::FutureExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;

/// How often a mutation checks whether its client's earlier sessions have ended.
const EARLIER_TICK: Duration = Duration::from_millis(50);

/// The request fields that accompany a mutation.
pub struct RequestFields {
    pub seq: u64,
    pub lowest_unanswered: u64,
    pub cred: Cred,
    pub earlier: Vec<v1::EarlierSession>,
    pub behind: Option<v1::Behind>,
    /// It was made under a lock that is lost.
    pub is_fenced: bool,
    pub previous_rights: Option<v1::Rights>,
    pub names_wanted: Names,
}

/// Checks and proposes a mutation, and builds its response.
pub fn mutate(
    link: Arc<SessionLink>,
    asked: RequestFields,
    mutation: Mutation,
) -> impl Future<Output = Result<Done, NotLeading>> {
    let seq = asked.seq;
    try_mutate(link, asked, mutation).map(move |result| match result {
        Ok(answered) => Ok(Done::Reply(answered)),
        Err(error) => error.into_failure().map(|refusal| Done::Reply(reply(seq, failed(refusal)))),
    })
}

async fn try_mutate(
    link: Arc<SessionLink>,
    mut asked: RequestFields,
    mut mutation: Mutation,
) -> LeaderResult<Answered> {
    let seq = asked.seq;
    if asked.earlier.len() > EARLIER_SESSIONS_MAX {
        let text = format!("{} earlier sessions", asked.earlier.len());
        return Err(FsError::new(ErrorCode::ErrorInvalid, text).into());
    }

    let Some(op) = &mut mutation.op else { return Ok(not_understood(seq)) };
    mirrors::stamp(&link, op);

    let mut turn = wait_for_turn(&link, &asked, op).await?;
    if asked.is_fenced && !was_applied(&link, &asked.earlier, seq).await {
        return Ok(lock_was_lost(seq));
    }

    let new_inode = claim_reserved_inode(&link, &asked, op).await?;
    let is_audited = link.namespace.leader.master.settings.audit.enabled;
    let actor = is_audited.then(|| v1::Actor { uid: link.author(op, &asked.cred), ..link.actor.clone() });
    let effects = Effects::of(op, asked.behind.is_some());

    let (mut change, leases) = begin_change(&link, &asked, op).await?;
    let attempt = check_attempt(&link, &mut asked, op, leases)?;
    let open_inodes = super::charges::open_inodes(&link.namespace, op, asked.behind.as_ref());

    // The next operation must find the new rights in the state.
    let _turn_until_applied = turn.take_if(|_| attempt == Attempt::Postponed);
    let follow_up = prepare(&link, &asked, op, attempt, new_inode, &mut change).await?;
    trash::restrict(&link, &asked.cred, &mut mutation)?;

    let command = Box::new(Command {
        session: link.session.get(),
        seq,
        lowest_unanswered: asked.lowest_unanswered,
        cred: Some(asked.cred),
        body: Some(command::Body::Mutation(mutation)),
        earlier: asked.earlier,
        behind: asked.behind,
        scope: link.rule.scope.clone(),
        actor,
        open_inodes,
        ..Command::default()
    });
    let (applied, change) = steps::propose(&link, change, command, turn).await?;

    Ok(respond(&link, seq, applied, attempt, change, effects, follow_up).await)
}

/// Waits until the session's earlier operations are proposed, and checks that it may ask for this one. An
/// asynchronous operation gets the turn, which it keeps until it is proposed itself.
async fn wait_for_turn(
    link: &SessionLink,
    asked: &RequestFields,
    op: &mutation::Op,
) -> LeaderResult<Option<OwnedMutexGuard<()>>> {
    if let mutation::Op::Commit(commit) = op {
        let now = link.namespace.now();
        link.namespace.tables().leases.progress(link.session, InodeNo(commit.ino), now);
    }

    // Requests are polled in order of arrival, so they get their turns in that order.
    let behind = asked.behind.as_ref();
    let turn = if behind.is_some() { Some(Arc::clone(&link.async_order).lock_owned().await) } else { None };

    // Check only after taking the turn, because an earlier operation may open the file.
    if let Err(error) = check_supported(op, behind).and_then(|()| check_opens(link, op)) {
        // The operation that opens the file may have been held back too.
        let needs = behind.map_or(0, |behind| behind.needs);
        let held_back =
            needs != 0 && !state::is_made(&*link.namespace.kv(), link.session, needs).unwrap_or(true);
        let error: FsError = if held_back { ErrorCode::ErrorHeldBack.into() } else { error };
        return Err(error.into());
    }

    if let mutation::Op::Commit(commit) = op
        && let Some(delay) = pacing::delay_of(&link.namespace.chunks, commit)
    {
        Box::pin(tokio::time::sleep(delay)).await;
    }

    if behind.is_some() {
        // Wait here: resent one by one, the operations would lose their order.
        ended(link, &asked.earlier).await;
    }
    Ok(turn)
}

/// The inode that an asynchronous create makes. A client that names a number which it has not reserved gets
/// no right to that inode.
async fn claim_reserved_inode(
    link: &SessionLink,
    asked: &RequestFields,
    op: &mutation::Op,
) -> LeaderResult<Option<InodeNo>> {
    let (Some(behind), mutation::Op::Create(_)) = (&asked.behind, op) else { return Ok(None) };

    let ino = InodeNo(behind.ino);
    let is_reserved = state::may_number(&*link.namespace.kv(), link.session, &asked.earlier, asked.seq, ino)
        .map_err(|error| store_failed("checking a reserved inode number", &error))?;
    if !is_reserved {
        return Ok(None);
    }

    if asked.earlier.is_empty() {
        grant_for_create(link, ino).await?;
    }
    Ok(Some(ino))
}

/// How a change has got the inodes that it touches for itself.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Leases {
    /// The session has write leases on all of them.
    Own,
    /// The leases of other sessions were recalled.
    Recalled,
}

async fn begin_change(
    link: &Arc<SessionLink>,
    asked: &RequestFields,
    op: &mutation::Op,
) -> LeaderResult<(Change, Leases)> {
    let behind = asked.behind.as_ref();
    if let Some(change) = behind.and_then(|behind| Change::begin_under_leases(link, op, behind)) {
        return Ok((change, Leases::Own));
    }

    let admitted = if behind.is_some() {
        Ok(admission::Admission::default())
    } else {
        Box::pin(admission::admit(link, op, &asked.cred, asked.seq, &asked.earlier)).await
    };
    let change = Change::begin(link, op, behind, asked.names_wanted, admitted).await?;
    Ok((change, Leases::Recalled))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    /// It was not applied before, or it runs under the session's own leases and so grants none either way.
    First,
    /// It has a recorded response, which may be stale: other sessions may have made changes since.
    Repeated,
    /// A change of rights that has lost its lease, and now takes effect after another client's change.
    Postponed,
}

/// Tells a repetition from a first attempt, and refuses a first one that comes too late.
fn check_attempt(
    link: &SessionLink,
    asked: &mut RequestFields,
    op: &mutation::Op,
    leases: Leases,
) -> LeaderResult<Attempt> {
    let kv = link.namespace.kv();
    let sessions = asked.earlier.iter().map(|before| SessionId(before.session)).chain([link.session]);
    let is_repeated = leases == Leases::Recalled
        && state::is_answered(&*kv, sessions, asked.seq)
            .map_err(|error| store_failed("looking up a recorded response", &error))?;

    if let mutation::Op::Commit(commit) = op
        && commit.prepare
    {
        check_prepared(link, commit, is_repeated)?;
    }
    if is_repeated {
        return Ok(Attempt::Repeated);
    }

    let is_replayed = !asked.earlier.is_empty();
    let Some(behind) = &mut asked.behind else { return Ok(Attempt::First) };
    if leases == Leases::Own && !is_replayed {
        return Ok(Attempt::First);
    }

    if let Some(time) =
        asked.previous_rights.and_then(|rights| overtaken::postponed_to(&*kv, op, behind, rights))
    {
        behind.made = Some(time);
        return Ok(Attempt::Postponed);
    }
    if overtaken::is_overtaken(&*kv, op, behind, is_replayed) {
        let text = "another client has changed the file since its lease was lost";
        return Err(FsError::new(ErrorCode::ErrorConflict, text).into());
    }
    Ok(Attempt::First)
}

/// What is left to do for an operation once it is applied.
struct FollowUp {
    appends: Appends,
    creating: Option<Creating>,
    committing: Option<u64>,
    is_link: bool,
}

/// Does the work that needs the leader's memory, such as placement.
async fn prepare(
    link: &Arc<SessionLink>,
    asked: &RequestFields,
    op: &mut mutation::Op,
    attempt: Attempt,
    new_inode: Option<InodeNo>,
    change: &mut Change,
) -> LeaderResult<FollowUp> {
    let is_new = attempt != Attempt::Repeated;
    if is_new {
        link.confinement().safeguard(op, &asked.cred, asked.behind.is_some())?;
    }

    let chunks = &link.namespace.chunks;
    let mut follow_up = FollowUp { appends: Appends::None, creating: None, committing: None, is_link: false };
    match op {
        mutation::Op::AllocChunks(alloc) => {
            follow_up.appends = Appends::All;
            alloc.nonce = chunks.new_nonce();
            change.pending_replicas = Some(place(chunks, alloc).await?);
        }
        mutation::Op::Create(create) if create.open => {
            follow_up.creating = Some(Creating::begin(link, new_inode, asked.cred.uid));
        }
        mutation::Op::CopyRange(copy) if is_new => write_quorum::check_copy(chunks, copy)?,
        mutation::Op::SetAttr(set) if is_new => {
            host_loss::check_policy(chunks, set)?;
            classes::check_policy(chunks, set).await?;
        }
        mutation::Op::Commit(commit) => {
            let ino = InodeNo(commit.ino);
            let has_ranges = link.namespace.tables().leases.ranges_of(link.session, ino).is_some();
            commit.merges_mtime = (commit.merges_mtime || has_ranges) && link.allows_range_leases();
            follow_up.committing = Some(commit.ino);
        }
        mutation::Op::Link(_) => follow_up.is_link = true,
        mutation::Op::Create(_)
        | mutation::Op::CopyRange(_)
        | mutation::Op::Unlink(_)
        | mutation::Op::Rename(_)
        | mutation::Op::SetAttr(_)
        | mutation::Op::SetXattr(_)
        | mutation::Op::RemoveXattr(_)
        | mutation::Op::Fallocate(_)
        | mutation::Op::Tree(_)
        | mutation::Op::Touch(_)
        | mutation::Op::ReserveInos(_) => {}
    }
    Ok(follow_up)
}

/// Updates the leader's tables from the outcome, ends the change, and grants leases with the response.
async fn respond(
    link: &Arc<SessionLink>,
    seq: u64,
    applied: Applied,
    attempt: Attempt,
    change: Change,
    effects: Effects,
    follow_up: FollowUp,
) -> Answered {
    let mut answer = match applied {
        Applied::Answer(answer) => answer,
        Applied::System(_) => {
            failed(FsError::new(ErrorCode::ErrorIo, "the state machine took a request for a system command"))
        }
    };

    let FollowUp { appends, creating, committing, is_link } = follow_up;
    let is_created = matches!(&answer.body, Some(Body::Entry(entry)) if entry.created);
    let opens_new_file = creating.is_some() && is_created;
    if let Some(ino) = committing {
        link.quorum_retries.limit(ino, &mut answer, link.namespace.now());
    }

    effects.applied(link, &answer);
    settle(link, &answer, creating, is_link);
    if let Some(Body::Renamed(v1::Renamed { is_adopting: true, .. })) = &answer.body {
        link.namespace.adoption_began.notify_one();
    }
    if let Some(Body::Inos(range)) = &answer.body {
        note_reserved(link, range);
    }

    let granted = if attempt == Attempt::Repeated {
        drop(change);
        None
    } else {
        Some(change.end(&answer, opens_new_file))
    };
    effects.ended(link, &answer).await;
    link.namespace.chunks.complete(link.holder(), &mut answer, appends);

    match granted {
        Some((seen, leases)) => leased(seq, Shown { answer, seen, leases }),
        None => reply(seq, answer),
    }
}

/// Refuses a mutation that must not reach the lease table.
fn check_supported(op: &mutation::Op, behind: Option<&v1::Behind>) -> Result<(), FsError> {
    if behind.is_some() && matches!(op, mutation::Op::Tree(_)) && !op.keeps_version() {
        return Err(FsError::new(ErrorCode::ErrorInvalid, "this operation cannot be asynchronous"));
    }
    views::check_writable(op)
}

/// Refuses to prepare a commit that could not be applied later, or that other sessions would miss.
fn check_prepared(link: &SessionLink, commit: &v1::Commit, repeated: bool) -> Result<(), FsError> {
    if overlap(&commit.slices) {
        // Its chunk could never be sealed.
        return Err(FsError::new(ErrorCode::ErrorInvalid, "slices of one commit share bytes of a chunk"));
    }
    let writer = || link.namespace.tables().leases.writer(InodeNo(commit.ino));
    if !repeated && writer() != Some(link.session) {
        // Other sessions would read the file without the prepared data.
        return Err(FsError::new(
            ErrorCode::ErrorWouldBlock,
            "a commit is prepared under a write lease only",
        ));
    }
    Ok(())
}

/// Whether two slices have a byte of a chunk in common.
fn overlap(slices: &[v1::CommitSlice]) -> bool {
    let span = |slice: &v1::CommitSlice| {
        let stored = slice.extent_range();
        (slice.chunk, stored.start, stored.end - stored.start, slice.envelope.is_some())
    };
    let mut places: Vec<_> = slices.iter().map(span).collect();
    places.sort_unstable();
    // Slices may share a whole envelope.
    places.dedup_by(|place, before| place == before && place.3);
    places.windows(2).any(|pair| pair[0].0 == pair[1].0 && pair[0].1.saturating_add(pair[0].2) > pair[1].1)
}

/// Whether a mutation certainly has a stored response.
async fn was_applied(link: &SessionLink, earlier: &[v1::EarlierSession], seq: u64) -> bool {
    ended(link, earlier).await;
    let sessions = earlier.iter().map(|before| SessionId(before.session)).chain([link.session]);
    state::is_answered(&*link.namespace.kv(), sessions, seq).unwrap_or(false)
}

/// Waits until a client's earlier sessions have ended. A silent session expires by itself.
async fn ended(link: &SessionLink, earlier: &[v1::EarlierSession]) {
    let kv = link.namespace.kv();
    let lives = |before: &v1::EarlierSession| {
        state::session(&*kv, SessionId(before.session)).is_ok_and(|row| row.is_some())
    };
    while earlier.iter().any(lives) {
        tokio::time::sleep(EARLIER_TICK).await;
    }
}

/// Grants the lease on an inode that the session is about to create under a reserved number. The log keeps a
/// bucket's hint while reserved numbers are left in it. So this waits while hints of the session are being
/// removed: no number may be used up then.
async fn grant_for_create(link: &SessionLink, ino: InodeNo) -> Result<(), NotLeading> {
    loop {
        let mut forgotten = {
            let mut tables = link.namespace.tables();
            if !tables.hints.is_removing_hints_of(link.session) {
                tables.leases.grant_for_create(link.session, ino);
                return Ok(());
            }
            tables.hints.watch_hints()
        };
        forgotten.changed().await.map_err(|_| NotLeading::default())?;
    }
}

/// Records the hints that the log added for a session's reserved inode numbers.
fn note_reserved(link: &SessionLink, range: &v1::InoRange) {
    let mut tables = link.namespace.tables();
    let now = link.namespace.now();
    for first in (range.from..range.to).step_by(usize::try_from(INODES_PER_BUCKET).unwrap_or(usize::MAX)) {
        for kind in [Kind::Read, Kind::Write] {
            tables.leases.record_hint(link.session, kind, bucket_of(InodeNo(first)), now);
        }
    }
    tables.dispatch();
}

/// Refuses an operation that needs an open file if the session has not opened the file with that access.
fn check_opens(link: &SessionLink, op: &mutation::Op) -> Result<(), FsError> {
    let has = |ino: u64, wanted: fn(Access) -> bool| {
        if wanted(opened(link, ino)?) { Ok(()) } else { Err(not_opened(ino)) }
    };
    let description = op.describe();
    description.reads.map_or(Ok(()), |ino| has(ino.get(), |access| access.read))?;
    description.needs_open_for_write.map_or(Ok(()), |ino| has(ino.get(), |access| access.write))
}

/// Keeps the open table in step with what was applied.
fn settle(link: &SessionLink, answer: &Answer, creating: Option<Creating>, linking: bool) {
    let orphan = match &answer.body {
        Some(Body::Entry(v1::Entry { attr: Some(attr), created, .. })) => {
            if let Some(creating) = creating {
                creating.end(attr, *created);
            } else if linking {
                // O_TMPFILE and linkat: it was without a name, and has its first one now.
                link.namespace.tables().opens.named(InodeNo(attr.ino));
            }
            return;
        }
        Some(Body::Tree(report)) => return super::orphans::purged(&link.namespace, report),
        Some(Body::Unlinked(unlinked)) => unlinked.attr.as_ref(),
        Some(Body::Renamed(renamed)) => renamed.replaced.as_ref(),
        _ => None,
    };

    if let Some(creating) = creating {
        creating.fail();
    }
    if let Some(attr) = orphan
        && attr.nlink == 0
    {
        link.namespace.tables().opens.orphaned(InodeNo(attr.ino));
    }
}

/// A Create that opens, from before it is proposed until its open is counted; see `namespace/opens.rs`.
struct Creating {
    link: Arc<SessionLink>,
    ticket: Option<Ticket>,
    /// The new inode, if its number is known. Its open is then counted from the start, for the client's
    /// subsequent requests.
    opened: Option<InodeNo>,
    uid: u32,
}

impl Creating {
    fn begin(link: &Arc<SessionLink>, makes: Option<InodeNo>, uid: u32) -> Self {
        let mut tables = link.namespace.tables();
        let ticket = tables.opens.creating();
        let opened = makes.filter(|ino| {
            let opened =
                tables.serves(link.session, link.generation) && tables.opens.open(link.session, *ino);
            if opened {
                tables.opens.allow(link.session, *ino, Access { read: true, write: true });
                tables.opens.set_writer(link.session, *ino, uid);
            }
            opened
        });
        drop(tables);
        Self { link: Arc::clone(link), ticket: Some(ticket), opened, uid }
    }

    /// `created`: the inode is new, so its creator gets full access. A client that found an existing one must
    /// still request access.
    fn end(mut self, attr: &v1::Attr, created: bool) {
        let Some(ticket) = self.ticket.take() else { return };
        let session = self.link.session;
        let ino = InodeNo(attr.ino);
        let mut tables = self.link.namespace.tables();
        // A stream that was replaced meanwhile counts no open: its client resends the request on the new one.
        let serves = tables.serves(session, self.link.generation);
        if serves && (self.opened == Some(ino) || tables.opens.open(session, ino)) {
            tables.opens.allow(session, ino, Access { read: created, write: created });
            if created {
                tables.opens.set_writer(session, ino, self.uid);
            }
            if attr.nlink == 0 {
                tables.opens.orphaned(ino);
            }
            tables.opens.created(ticket);
        } else {
            let now = self.link.namespace.now();
            tables.abandon(ticket, now);
        }
    }

    fn fail(mut self) {
        let Some(ticket) = self.ticket.take() else { return };
        let mut tables = self.link.namespace.tables();
        if let Some(ino) = self.opened
            && tables.serves(self.link.session, self.link.generation)
        {
            tables.opens.close(self.link.session, ino);
        }
        tables.opens.created(ticket);
    }
}

impl Drop for Creating {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket.take() {
            let now = self.link.namespace.now();
            self.link.namespace.tables().abandon(ticket, now);
        }
    }
}
