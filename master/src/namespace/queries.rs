//! Queries: the read path. It answers lookups, opens and lease requests from the applied state and the session tables, and grants
//! leases on what it returns.

use super::claim;
use super::leases::table::{Clock, Kind};
use super::link::{SessionLink, not_opened, opened};
use super::locks::table::Owner;
use super::opens::Access;
use super::reply::{Done, Shown, answer, empty, failed, leased, reply};
use crate::chunks::locations::Appends;
use crate::leader::{NotLeading, store_failed};
use crate::state;
use dfs_proto::cred::PRIVILEGED;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{self, Answer, Attr, Cred, ErrorCode, Query, hold, query};
use dfs_proto::{ChunkId, FsError, InodeNo, NodeId};
use futures::FutureExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// Slices sent along with an Open.
const OPEN_SLICES: u32 = 16;
/// How long whoever buffers changes of an inode may take to say what it looks like; then he is to give them up.
const ASK_WAIT: Duration = Duration::from_secs(1);
/// How often he is asked because he answers without knowing of all that was committed before.
const ASKS: usize = 4;
/// How often the state is looked at while others change what is asked about; then the question takes its turn with them.
const LOOKS: usize = 4;
/// Questions answered before others get a turn.
const READS_IN_A_ROW: usize = 64;
/// A page with this many entries that come without a lease, because the log has not noted yet that the session may have it,
/// waits for that, but not for longer than this.
const UNNOTED: usize = 8;
const NOTE_WAIT: Duration = Duration::from_secs(1);

/// A question or a hold that is answered from memory.
pub struct Read {
    pub seq: u64,
    pub cred: Cred,
    pub op: ReadOp,
}

/// See [`Read`].
pub enum ReadOp {
    Query(Query),
    Hold(hold::Op),
}

/// Answers the questions of one frame after one confirmation that this master still leads: from then on the applied
/// state holds everything that was answered before they arrived.
pub async fn read(link: Arc<SessionLink>, reads: Vec<Read>) -> Result<Done, NotLeading> {
    // An Open counts before it looks; see `namespace/opens.rs`.
    let mut opens = reads.iter().map(|read| Opening::begin(&link, read)).collect::<Vec<_>>();
    link.namespace.leader.master.confirm().await?;
    let mut replies = Vec::with_capacity(reads.len());
    let mut waiting = Vec::new();
    for (at, (read, opening)) in reads.into_iter().zip(opens.drain(..)).enumerate() {
        if at % READS_IN_A_ROW == READS_IN_A_ROW - 1 {
            tokio::task::yield_now().await;
        }
        match look(&link, &read, opening.as_ref(), Patience::ForNotes) {
            Ok(shown) => replies.push(leased(read.seq, shown)),
            Err(Unready::Hidden(ino)) => {
                waiting.push(look_behind(Arc::clone(&link), read, opening, ino).boxed());
            }
            Err(Unready::Unnoted(noted)) => {
                waiting.push(look_when_noted(Arc::clone(&link), read, noted).boxed());
            }
        }
    }
    Ok(Done::Replies(replies, waiting))
}

/// Why an answer is to be given later.
enum Unready {
    /// What it would say of this inode is not true: another session buffers changes of it.
    Hidden(InodeNo),
    /// Leases on what it lists are to be had once the log has noted something, which this tells of.
    Unnoted(watch::Receiver<u64>),
}

/// What else than the truth an answer is to wait for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Patience {
    /// Leases on what it lists.
    ForNotes,
    Nothing,
}

/// Answers when the changes that another session buffers are committed.
async fn look_behind(
    link: Arc<SessionLink>,
    read: Read,
    opening: Option<Opening>,
    mut hidden: InodeNo,
) -> Result<Done, NotLeading> {
    let asked = link.namespace.now();
    loop {
        // Whoever only wants to know what it looks like asks the one who changes it, and does not disturb him.
        if only_looks_at(&read, hidden)
            && let Some(answer) = look_at_anothers(&link, &read, hidden).await
        {
            return Ok(Done::Reply(reply(read.seq, answer)));
        }
        let _seen = claim::see(&link, hidden).await?;
        let left = NOTE_WAIT.saturating_sub(link.namespace.now().saturating_sub(asked));
        let patience = if left.is_zero() { Patience::Nothing } else { Patience::ForNotes };
        match look(&link, &read, opening.as_ref(), patience) {
            Ok(shown) => return Ok(Done::Reply(leased(read.seq, shown))),
            // A name that stands for something else by now, or somebody who was quicker.
            Err(Unready::Hidden(ino)) => hidden = ino,
            Err(Unready::Unnoted(mut noted)) => {
                let _in_time = tokio::time::timeout(left, noted.changed()).await;
            }
        }
        // Whoever changes it meanwhile gets his turn.
        tokio::task::yield_now().await;
    }
}

/// Whether a question is about the attributes of an inode, extended ones too, and not about names in it.
fn only_looks_at(read: &Read, ino: InodeNo) -> bool {
    match &read.op {
        ReadOp::Query(Query {
            op: Some(query::Op::GetAttr(_) | query::Op::GetXattr(_) | query::Op::ListXattr(_)),
        }) => true,
        ReadOp::Query(Query { op: Some(query::Op::Lookup(lookup)) }) => lookup.parent != ino.get(),
        ReadOp::Query(_) | ReadOp::Hold(_) => false,
    }
}

/// Answers with a page of a directory when leases on its entries are to be had: else each entry would be asked for again.
async fn look_when_noted(
    link: Arc<SessionLink>,
    read: Read,
    mut noted: watch::Receiver<u64>,
) -> Result<Done, NotLeading> {
    let asked = link.namespace.now();
    loop {
        let left = NOTE_WAIT.saturating_sub(link.namespace.now().saturating_sub(asked));
        let in_time =
            !left.is_zero() && matches!(tokio::time::timeout(left, noted.changed()).await, Ok(Ok(())));
        let patience = if in_time { Patience::ForNotes } else { Patience::Nothing };
        match look(&link, &read, None, patience) {
            Ok(shown) => return Ok(Done::Reply(leased(read.seq, shown))),
            Err(Unready::Unnoted(again)) => noted = again,
            Err(Unready::Hidden(ino)) => return look_behind(link, read, None, ino).await,
        }
    }
}

/// The attributes of an inode with what another session buffers of it, or its extended attributes when the changes are made that this
/// session's programs were told of. None: it does not say, or may keep what matters.
async fn look_at_anothers(link: &SessionLink, read: &Read, ino: InodeNo) -> Option<Answer> {
    let ReadOp::Query(query) = &read.op else { return None };
    for _ in 0..ASKS {
        // Others have seen what is committed by now: he is to answer when he has heard of it, too.
        let committed = state::attr(&*link.namespace.kv(), ino).ok()??.version;
        let asked = link.namespace.tables().ask(link.session, ino, committed)?;
        let v1::Told { attr, settled, .. } = tokio::time::timeout(ASK_WAIT, asked).await.ok()?.ok()?;
        let told = attr?;
        let is_label = matches!(query.op, Some(query::Op::GetXattr(_) | query::Op::ListXattr(_)));
        if told.version < committed || (is_label && !settled) {
            continue;
        }
        let (mut answer, hidden) = ask_for_names(link, &read.cred, query);
        if hidden.is_some() {
            return None;
        }
        if is_label {
            let op = query.op.as_ref()?;
            return (!state::changes_with_bytes(op, &read.cred, &answer)).then_some(answer);
        }
        let Some(Body::Entry(v1::Entry { attr: Some(attr), .. })) = &mut answer.body else { return None };
        // A name that stands for something else by now is looked up in the usual way.
        if attr.ino != ino.get()
            || (attr.ino, attr.generation, attr.kind) != (told.ino, told.generation, told.kind)
        {
            return None;
        }
        // Rights that the master has not checked are no one's to give.
        let rights = |attr: &Attr| (attr.uid, attr.gid, attr.mode);
        if told.mode & PRIVILEGED != 0 && rights(&told) != rights(attr) {
            return None;
        }
        // What was committed after he answered came after this.
        *attr = told;
        return Some(answer);
    }
    None
}

/// Answers a question or a hold from the applied state.
fn look(
    link: &Arc<SessionLink>,
    read: &Read,
    opening: Option<&Opening>,
    patience: Patience,
) -> Result<Shown, Unready> {
    let seen = link.namespace.tables().leases.clock();
    match &read.op {
        ReadOp::Query(query) => {
            let (answer, seen) = ask_in_time(link, &read.cred, query, seen)?;
            let leases = lease_what_is_shown(link, query, &answer, seen, patience)?;
            Ok(Shown { answer, seen, leases })
        }
        ReadOp::Hold(hold::Op::Open(open)) => match opening {
            Some(opening) => opening.look(&read.cred, open, seen),
            None => Ok(Shown::new(failed(gone(InodeNo(open.ino))), seen)),
        },
        ReadOp::Hold(hold) => Ok(Shown::new(hold_now(link, hold), seen)),
    }
}

/// Answers a question if nobody buffers changes that would falsify the answer, and says when that was seen. Whoever committed
/// his and gave them up between the look at the state and the look at the leases has changed the inode since then.
fn ask_in_time(
    link: &SessionLink,
    cred: &Cred,
    query: &Query,
    mut seen: Clock,
) -> Result<(Answer, Clock), Unready> {
    let mut looks = 1;
    loop {
        let (answer, hidden) = ask_for_names(link, cred, query);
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
        (seen, looks) = (tables.leases.clock(), looks + 1);
    }
}

/// Answers a question, and says which directory, of those whose names decide the answer, another session may change on its own.
/// Looked at before the state is: what programs were told by somebody who changes one no more is applied by then.
fn ask_for_names(link: &SessionLink, cred: &Cred, query: &Query) -> (Answer, Option<InodeNo>) {
    let dirs = || match &query.op {
        Some(op) => state::names_shown(&*link.namespace.kv(), op),
        None => Ok(Vec::new()),
    };
    let broken =
        |error| (failed(store_failed("finding the directories whose names a query returns", &error)), None);
    let mut before = match dirs() {
        Ok(before) => before,
        Err(error) => return broken(error),
    };
    for _ in 0..LOOKS {
        let hidden = |dir: &&InodeNo| link.namespace.tables().leases.is_hidden(link.session, **dir);
        if let Some(dir) = before.iter().find(hidden) {
            return (failed(ErrorCode::ErrorUnavailable), Some(*dir));
        }
        let answer = ask(link, cred, query);
        // A path may lead elsewhere by now.
        match dirs() {
            Ok(after) if after == before => return (answer, None),
            Ok(after) => before = after,
            Err(error) => return broken(error),
        }
    }
    // The directories on it are renamed all the time: it is as good as any answer of this moment.
    (ask(link, cred, query), None)
}

fn ask(link: &SessionLink, cred: &Cred, query: &Query) -> Answer {
    let access = match &query.op {
        Some(query::Op::GetSlices(slices)) => opened(link, slices.ino),
        Some(query::Op::GetChunks(chunks)) => opened(link, chunks.ino),
        _ => Ok(Access { read: true, write: false }),
    };
    let reads = match access {
        Ok(access) => access.read,
        Err(error) => return failed(error),
    };
    match state::query(&*link.namespace.kv(), cred, query) {
        Ok(mut answer) => {
            if let Some(Body::Layout(layout)) = &answer.body {
                link.namespace.chunks.notice(layout);
            }
            // Whoever has it open for writing only may see where its bytes are (lseek), but gets no token for them.
            if reads {
                link.namespace.chunks.complete(link.session, &mut answer, Appends::None);
            }
            answer
        }
        Err(error) => failed(store_failed("answering a query", &error)),
    }
}

/// Gives leases on what an answer shows, but for what others hold write leases on. With patience, a page of a directory many
/// of whose entries come without one for a moment only is to be given again later.
fn lease_what_is_shown(
    link: &SessionLink,
    query: &Query,
    answer: &Answer,
    seen: Clock,
    patience: Patience,
) -> Result<Vec<InodeNo>, Unready> {
    use query::Op;
    let (mut tables, session) = (link.namespace.tables(), link.session);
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
        // Refused by what the attributes said.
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
            // What others buffer is not in it: it is shown, but not to be believed.
            let ino = InodeNo(entry.ino);
            if !tables.leases.is_hidden(session, ino) {
                granted.push(ino);
            }
        }
    }
    // One after another of what is in this directory is about to be changed.
    let taken = match &query.op {
        Some(Op::ReadDir(read)) if read.take => Some(InodeNo(read.ino)),
        _ => None,
    };
    let wanted = if taken.is_some() { Kind::Write } else { Kind::Read };
    // A stream that was replaced tells nobody of a lease.
    let serving = tables.serves(session, link.generation);
    if serving && patience == Patience::ForNotes {
        let unnoted = granted.iter().filter(|ino| !tables.leases.is_noted(session, **ino, wanted)).count();
        if unnoted >= UNNOTED {
            let noted = tables.hints.tell_when_noted();
            tables.dispatch();
            return Err(Unready::Unnoted(noted));
        }
    }
    // Others who look into the directory have its lease recalled first, and with it those on what is in it.
    let with_it = taken.filter(|dir| serving && tables.leases.grant(session, *dir, Kind::Write, seen));
    let alone = taken.is_some_and(|dir| tables.leases.held(session, dir) == Some(Kind::Write));
    let mut grant = |ino: &InodeNo| {
        (alone && tables.leases.grant(session, *ino, Kind::Write, seen))
            || tables.leases.grant(session, *ino, Kind::Read, seen)
    };
    granted.retain(|ino| serving && grant(ino));
    granted.extend(with_it);
    tables.dispatch();
    Ok(granted)
}

fn hold_now(link: &SessionLink, hold: &hold::Op) -> Answer {
    let namespace = &link.namespace;
    match hold {
        hold::Op::Close(close) => {
            let ino = InodeNo(close.ino);
            let mut tables = namespace.tables();
            if tables.serves(link.session, link.generation) && tables.opens.close(link.session, ino) {
                let granted = tables.locks.table.release_file(ino, link.session);
                tables.locks.wake(granted);
            }
            empty()
        }
        hold::Op::ReleaseLocks(release) => {
            let owner = Owner { session: link.session, key: release.owner };
            let mut tables = namespace.tables();
            let granted = tables.locks.table.release_owner(InodeNo(release.ino), owner);
            tables.locks.wake(granted);
            empty()
        }
        hold::Op::CancelLock(cancel) => {
            namespace.tables().locks.cancel_wait(link.session, cancel.seq);
            empty()
        }
        hold::Op::SealChunk(seal) => seal_chunk(link, seal),
        // They may wait, and are carried out on their own.
        hold::Op::Open(_) | hold::Op::Lock(_) | hold::Op::GetLock(_) | hold::Op::TakeLease(_) => {
            failed(ErrorCode::ErrorInvalid)
        }
    }
}

fn gone(ino: InodeNo) -> FsError {
    FsError::new(ErrorCode::ErrorStale, format!("inode {ino} is gone"))
}

/// An Open that was counted, and is not granted yet.
struct Opening {
    link: Arc<SessionLink>,
    ino: InodeNo,
    granted: AtomicBool,
}

impl Opening {
    /// Counts the open. None: it is not an Open, or the inode is being freed.
    fn begin(link: &Arc<SessionLink>, read: &Read) -> Option<Self> {
        let ReadOp::Hold(hold::Op::Open(open)) = &read.op else { return None };
        let ino = InodeNo(open.ino);
        let mut tables = link.namespace.tables();
        let counts = tables.serves(link.session, link.generation) && tables.opens.open(link.session, ino);
        drop(tables);
        // Made only when it counts: dropping one takes the lock and takes a count back.
        counts.then(|| Self { link: Arc::clone(link), ino, granted: AtomicBool::new(false) })
    }

    fn look(&self, cred: &Cred, open: &v1::Open, seen: Clock) -> Result<Shown, Unready> {
        let (kv, session) = (self.link.namespace.kv(), self.link.session);
        let refused = |error: FsError| Ok(Shown::new(failed(error), seen));
        if self.link.namespace.tables().leases.is_hidden(session, self.ino) {
            return Err(Unready::Hidden(self.ino));
        }
        let attr = match state::check_open(&*kv, cred, open) {
            Ok(Ok(attr)) => attr,
            Ok(Err(error)) => return refused(error),
            Err(error) => return refused(store_failed("opening a file", &error)),
        };
        let mut leases = {
            let mut tables = self.link.namespace.tables();
            if tables.leases.is_hidden(session, self.ino) {
                return Err(Unready::Hidden(self.ino));
            }
            self.granted.store(true, Ordering::Relaxed);
            let access = Access { read: open.read || open.exec, write: open.write };
            tables.opens.allow(session, self.ino, access);
            if attr.nlink == 0 {
                tables.opens.orphaned(self.ino);
            }
            let granted = tables.serves(session, self.link.generation)
                && ((open.write && tables.leases.grant(session, self.ino, Kind::Write, seen))
                    || tables.leases.grant(session, self.ino, Kind::Read, seen));
            tables.dispatch();
            if granted { vec![self.ino] } else { Vec::new() }
        };
        let mut layout = None;
        if open.read && attr.kind() == v1::Kind::File && attr.size > 0 {
            match state::layout(&*kv, self.ino, 0, attr.size, OPEN_SLICES) {
                Ok(Ok(slices)) => {
                    self.link.namespace.chunks.notice(&slices);
                    layout = Some(slices);
                }
                // Only a courtesy: the client asks when it reads.
                Ok(Err(_)) => {}
                Err(error) => {
                    store_failed("reading slices", &error);
                }
            }
        }
        let mut beside = Vec::new();
        if open.beside && open.read {
            let (layouts, granted) = self.look_beside(cred, seen);
            beside = layouts;
            leases.extend(granted);
        }
        let mut answer = answer(Body::Opened(v1::Opened { attr: Some(attr), layout, beside }));
        self.link.namespace.chunks.complete(session, &mut answer, Appends::None);
        Ok(Shown { answer, seen, leases })
    }

    /// What the opener will want to know of the files beside this one, as far as he has leases to believe it under; and those that he gets
    /// with it. Others were given with an answer of another moment, and are told of with that.
    fn look_beside(&self, cred: &Cred, seen: Clock) -> (Vec<v1::Layout>, Vec<InodeNo>) {
        let (link, session) = (&self.link, self.link.session);
        let mut granted = Vec::new();
        let may_have = |ino| {
            let mut tables = link.namespace.tables();
            if !tables.serves(session, link.generation) {
                return false;
            }
            let grants = tables.leases.grant(session, ino, Kind::Read, seen);
            granted.extend(grants.then_some(ino));
            grants || tables.leases.held(session, ino).is_some()
        };
        let layouts = state::layouts_beside(&*link.namespace.kv(), cred, self.ino, may_have);
        link.namespace.tables().dispatch();
        let layouts = layouts.unwrap_or_else(|error| {
            store_failed("reading slices", &error);
            Vec::new()
        });
        (layouts, granted)
    }
}

impl Drop for Opening {
    fn drop(&mut self) {
        if !*self.granted.get_mut() {
            let mut tables = self.link.namespace.tables();
            if tables.serves(self.link.session, self.link.generation) {
                tables.opens.close(self.link.session, self.ino);
            }
        }
    }
}

/// Gives a lease, once nobody else's is in its way.
pub async fn take_lease(link: Arc<SessionLink>, seq: u64, take: v1::TakeLease) -> Result<Done, NotLeading> {
    let refused = |error: FsError| Ok(Done::Reply(reply(seq, failed(error))));
    let ino = InodeNo(take.ino);
    let kind = if take.kind() == v1::LeaseKind::LeaseWrite { Kind::Write } else { Kind::Read };
    if kind == Kind::Write {
        let access = opened(&link, take.ino);
        if !access.as_ref().is_ok_and(|access| access.write) {
            return refused(access.err().unwrap_or_else(|| not_opened(take.ino)));
        }
    }
    match state::attr(&*link.namespace.kv(), ino) {
        Ok(Some(_)) => {}
        Ok(None) => return refused(gone(ino)),
        Err(error) => return refused(store_failed("reading an inode", &error)),
    }
    if link.namespace.tables().leases.is_full(link.session, ino) {
        // Whoever reads can do without; whoever writes tries again.
        let code = if kind == Kind::Read { ErrorCode::ErrorNoLocks } else { ErrorCode::ErrorUnavailable };
        return refused(FsError::new(code, "the lease table is full; recalling some leases"));
    }
    claim::take(&link, ino, kind).await?;
    link.namespace.leader.master.confirm().await?;
    let seen = link.namespace.tables().leases.clock();
    let answer = match state::attr(&*link.namespace.kv(), ino) {
        Ok(Some(attr)) => answer(Body::Leased(v1::Leased { attr: Some(attr) })),
        Ok(None) => failed(gone(ino)),
        Err(error) => failed(store_failed("reading an inode", &error)),
    };
    Ok(Done::Reply(leased(seq, Shown { answer, seen, leases: vec![ino] })))
}

/// The client appends no more to one of its chunks.
fn seal_chunk(link: &SessionLink, seal: &v1::SealChunk) -> Answer {
    let namespace = &link.namespace;
    let id = ChunkId(seal.chunk);
    match state::chunk_state(&*namespace.kv(), id) {
        Ok(Some(chunk)) if chunk.session != link.session.get() => failed(FsError::new(
            ErrorCode::ErrorNotPermitted,
            format!("chunk {id} belongs to another session"),
        )),
        Ok(Some(chunk)) => {
            if seal.failed {
                for node in seal.suspects.iter().filter(|node| chunk.nodes.contains(node)) {
                    namespace.chunks.nodes.suspect(NodeId(*node));
                }
            }
            if chunk.phase() != Phase::Sealed {
                namespace.chunks.jobs.seal(id, seal.failed);
            }
            empty()
        }
        Ok(None) => empty(),
        Err(error) => failed(store_failed("reading a chunk", &error)),
    }
}
