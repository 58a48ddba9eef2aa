//! Carries out changes.

use super::answers::Appends;
use super::change::{Change, Names};
use super::connection::{Answered, Done, Link, Rights};
use super::term::Term;
use super::{Gone, failed, steps, store_failed, write_quorum};
use crate::leases::buckets::{NEIGHBOURS, bucket_of};
use crate::leases::opens::{Access, Ticket};
use crate::leases::table::{Clock, Kind};
use crate::placement::{Candidate, NoPlace, least_room};
use crate::quorum;
use crate::state::{self, Applied};
use dfs_env::defect::{self, Defect};
use dfs_proto::limits::{ALLOC_CHUNKS_MAX, EARLIER_SESSIONS_MAX, NODE_SUSPECT_MS, REPLICAS_MAX};
use dfs_proto::v1::{
    self, Answer, Command, Cred, ErrorCode, Mutation, Reply, answer::Body, command, mutation,
};
use dfs_proto::{ByteLen, FsError, InodeNo, SessionId};
use std::sync::Arc;
use std::time::Duration;

/// How often it is looked whether the earlier sessions of a client have ended.
const EARLIER_TICK: Duration = Duration::from_millis(50);

/// On whose behalf a request runs; nobody's when the client did not say, certainly not root's.
pub fn cred(cred: Option<Cred>, rights: Rights) -> Cred {
    let cred = cred.unwrap_or_else(Cred::nobody);
    if rights == Rights::RootIsNobody { cred.squashed() } else { cred }
}

/// The answer to a request of a kind this version does not have.
pub fn not_understood(seq: u64) -> Answered {
    let error = FsError::new(ErrorCode::ErrorNotSupported, "the request has no operation this master knows");
    reply(seq, failed(error))
}

pub fn reply(seq: u64, answer: Answer) -> Answered {
    Answered { reply: Reply { seq, answer: Some(answer), ..Reply::default() }, leases: Vec::new() }
}

/// An answer that may be cached under leases, some of which come with it.
pub fn leased(seq: u64, shown: Shown) -> Answered {
    let Shown { answer, seen, leases } = shown;
    Answered { reply: Reply { seq, answer: Some(answer), seen: seen.to_proto(), ..Reply::default() }, leases }
}

/// An answer from the state as it was at `seen`.
pub struct Shown {
    pub answer: Answer,
    pub seen: Clock,
    /// The inodes of which the session gets leases with it.
    pub leases: Vec<InodeNo>,
}

impl Shown {
    pub fn new(answer: Answer, seen: Clock) -> Self {
        Self { answer, seen, leases: Vec::new() }
    }
}

// ---- mutations ----

/// What comes with a change.
pub struct Asked {
    pub seq: u64,
    pub lowest_unanswered: u64,
    pub cred: Cred,
    pub earlier: Vec<v1::EarlierSession>,
    pub behind: Option<v1::Behind>,
    pub wish: Names,
}

/// Has a change applied.
pub async fn mutate(link: Arc<Link>, asked: Asked, mut mutation: Mutation) -> Result<Done, Gone> {
    let Asked { seq, lowest_unanswered, cred, earlier, behind, wish } = asked;
    if earlier.len() > EARLIER_SESSIONS_MAX {
        let error = FsError::new(ErrorCode::ErrorInvalid, format!("{} earlier sessions", earlier.len()));
        return Ok(Done::Reply(reply(seq, failed(error))));
    }
    let Some(op) = &mutation.op else { return Ok(Done::Reply(not_understood(seq))) };
    if let mutation::Op::Commit(commit) = op {
        let (ino, now) = (InodeNo(commit.ino), link.term.now());
        link.term.memory().leases.progress(link.session, ino, now);
    }
    // They are polled in the order in which they came, so they get their turns in that order.
    let turn = if behind.is_some() { Some(Arc::clone(&link.lane).lock_owned().await) } else { None };
    // In its turn, as what was sent before may open the file.
    if let Err(error) = check_opens(&link, op) {
        // What was to open it may have been held back with this.
        let needs = behind.as_ref().map_or(0, |behind| behind.needs);
        let held_back = needs != 0 && !state::is_made(&*link.term.kv(), link.session, needs).unwrap_or(true);
        let error = if held_back { ErrorCode::ErrorHeldBack.into() } else { error };
        return Ok(Done::Reply(reply(seq, failed(error))));
    }
    if behind.is_some() {
        // Sent again one by one they would lose their order.
        ended(&link, &earlier).await;
    }
    let makes = match (&behind, op) {
        (Some(behind), mutation::Op::Create(_)) => {
            let ino = InodeNo(behind.ino);
            // Whoever names another one gets no right to it.
            let may = state::may_number(&*link.term.kv(), link.session, &earlier, seq, ino);
            match may {
                Ok(may) => may.then_some(ino),
                Err(error) => {
                    return Ok(Done::Reply(reply(seq, failed(store_failed("looking for a number", &error)))));
                }
            }
        }
        _ => None,
    };
    if let Some(ino) = makes.filter(|_| earlier.is_empty()) {
        born(&link, ino).await?;
    }
    let at_once = behind.as_ref().and_then(|behind| Change::at_once(&link, op, behind));
    let alone = at_once.is_some();
    let change = match at_once {
        Some(change) => change,
        None => match Change::begin(&link, op, behind.as_ref(), wish).await? {
            Ok(change) => change,
            Err(error) => return Ok(Done::Reply(reply(seq, failed(error)))),
        },
    };
    // What it answers then may be old: others have changed things since.
    let sessions = earlier.iter().map(|before| SessionId(before.session)).chain([link.session]);
    // What is changed alone brings no leases, old or new.
    let repeated = match if alone { Ok(false) } else { state::is_answered(&*link.term.kv(), sessions, seq) } {
        Ok(repeated) => repeated,
        Err(error) => {
            return Ok(Done::Reply(reply(seq, failed(store_failed("looking for an answer", &error)))));
        }
    };
    if let Some(mutation::Op::Commit(commit)) = &mutation.op
        && commit.prepare
        && let Err(error) = check_prepared(&link, commit, repeated)
    {
        return Ok(Done::Reply(reply(seq, failed(error))));
    }
    let mut appends = Appends::None;
    let (mut creating, mut committing) = (None, None);
    match &mut mutation.op {
        Some(mutation::Op::AllocChunks(alloc)) => {
            appends = Appends::All;
            if let Err(error) = place(&link.term, alloc).await {
                return Ok(Done::Reply(reply(seq, failed(error))));
            }
        }
        Some(mutation::Op::Create(create)) if create.open => {
            creating = Some(Creating::begin(&link, makes));
        }
        Some(mutation::Op::CopyRange(copy)) if !repeated => {
            if let Err(error) = write_quorum::check_copy(&link.term, copy) {
                return Ok(Done::Reply(reply(seq, failed(error))));
            }
        }
        Some(mutation::Op::Commit(commit)) => committing = Some(commit.ino),
        Some(
            mutation::Op::Create(_)
            | mutation::Op::CopyRange(_)
            | mutation::Op::Unlink(_)
            | mutation::Op::Rename(_)
            | mutation::Op::Link(_)
            | mutation::Op::SetAttr(_)
            | mutation::Op::SetXattr(_)
            | mutation::Op::RemoveXattr(_)
            | mutation::Op::Fallocate(_)
            | mutation::Op::Touch(_)
            | mutation::Op::ReserveInos(_),
        )
        | None => {}
    }
    let opening = creating.is_some();
    let linking = matches!(mutation.op, Some(mutation::Op::Link(_)));
    let command = Box::new(Command {
        session: link.session.get(),
        seq,
        lowest_unanswered,
        cred: Some(cred),
        body: Some(command::Body::Mutation(mutation)),
        earlier,
        behind,
        ..Command::default()
    });
    let (applied, change) = steps::propose(&link, change, command, turn).await?;
    let mut answer = match applied {
        Applied::Answer(answer) => answer,
        Applied::System(_) => {
            failed(FsError::new(ErrorCode::ErrorIo, "the state machine took a request for a system command"))
        }
    };
    if let Some(ino) = committing {
        link.quorum_retries.limit(ino, &mut answer, link.term.now());
    }
    settle(&link, &answer, creating, linking);
    if let Some(Body::Inos(range)) = &answer.body {
        note_reserved(&link, range);
    }
    let created = matches!(&answer.body, Some(Body::Entry(entry)) if entry.created);
    if repeated {
        drop(change);
        link.term.complete(link.session, &mut answer, appends);
        return Ok(Done::Reply(reply(seq, answer)));
    }
    let (seen, leases) = change.end(&answer, opening && created);
    link.term.complete(link.session, &mut answer, appends);
    Ok(Done::Reply(leased(seq, Shown { answer, seen, leases })))
}

/// Refuses to prepare what could not be made later, or what others would miss.
fn check_prepared(link: &Link, commit: &v1::Commit, repeated: bool) -> Result<(), FsError> {
    if overlap(&commit.slices) {
        // Its chunk could never be sealed.
        return Err(FsError::new(ErrorCode::ErrorInvalid, "slices of one commit share bytes of a chunk"));
    }
    let held = || link.term.memory().leases.held(link.session, InodeNo(commit.ino));
    if !repeated && held() != Some(Kind::Write) {
        // They would look at the file as it is without what is prepared.
        return Err(FsError::new(
            ErrorCode::ErrorWouldBlock,
            "a commit is prepared under a write lease only",
        ));
    }
    Ok(())
}

/// Whether two slices have a byte of a chunk in common.
fn overlap(slices: &[v1::CommitSlice]) -> bool {
    let place = |slice: &v1::CommitSlice| (slice.chunk, slice.chunk_offset, slice.length);
    let mut places: Vec<_> = slices.iter().map(place).collect();
    places.sort_unstable();
    places.windows(2).any(|pair| pair[0].0 == pair[1].0 && pair[0].1.saturating_add(pair[0].2) > pair[1].1)
}

/// Waits until the sessions that a client had before have ended: a silent one does so by itself.
async fn ended(link: &Link, earlier: &[v1::EarlierSession]) {
    let kv = link.term.kv();
    let lives = |before: &v1::EarlierSession| {
        state::session(&*kv, SessionId(before.session)).is_ok_and(|row| row.is_some())
    };
    while earlier.iter().any(lives) {
        tokio::time::sleep(EARLIER_TICK).await;
    }
}

/// The session makes an inode under a number of its own, and has the lease on it from before it is there. The log keeps its
/// note of the bucket while there are numbers left in it; so none is used up while notes of the session are being taken back.
async fn born(link: &Link, ino: InodeNo) -> Result<(), Gone> {
    loop {
        let mut forgotten = {
            let mut memory = link.term.memory();
            if !memory.forgets_notes_of(link.session) {
                memory.leases.born(link.session, ino);
                return Ok(());
            }
            memory.tell_when_noted()
        };
        forgotten.changed().await.map_err(|_| Gone::default())?;
    }
}

/// The log has noted where the session will make inodes.
fn note_reserved(link: &Link, range: &v1::InoRange) {
    let (mut memory, now) = (link.term.memory(), link.term.now());
    for first in (range.from..range.to).step_by(usize::try_from(NEIGHBOURS).unwrap_or(usize::MAX)) {
        for kind in [Kind::Read, Kind::Write] {
            memory.leases.noted(link.session, kind, bucket_of(InodeNo(first)), now);
        }
    }
    memory.dispatch();
}

/// What the session has opened an inode for.
pub fn opened(link: &Link, ino: u64) -> Result<Access, FsError> {
    link.term.memory().opens.access(link.session, InodeNo(ino)).ok_or_else(|| not_opened(ino))
}

pub fn not_opened(ino: u64) -> FsError {
    FsError::new(ErrorCode::ErrorAccess, format!("this session has not opened inode {ino} for that"))
}

/// Refuses what only an open file allows, and this session has not opened it for that.
fn check_opens(link: &Link, op: &mutation::Op) -> Result<(), FsError> {
    let has = |ino: u64, wanted: fn(Access) -> bool| {
        if wanted(opened(link, ino)?) { Ok(()) } else { Err(not_opened(ino)) }
    };
    let description = op.describe();
    description.reads.map_or(Ok(()), |ino| has(ino.get(), |access| access.read))?;
    description.needs_open_for_write.map_or(Ok(()), |ino| has(ino.get(), |access| access.write))
}

/// Keeps the open table in step with what was applied.
fn settle(link: &Link, answer: &Answer, creating: Option<Creating>, linking: bool) {
    let orphan = match &answer.body {
        Some(Body::Entry(v1::Entry { attr: Some(attr), created, .. })) => {
            if let Some(creating) = creating {
                creating.end(attr, *created);
            } else if linking {
                // O_TMPFILE and linkat: it was without a name, and has its first one now.
                link.term.memory().opens.named(InodeNo(attr.ino));
            }
            return;
        }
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
        link.term.memory().opens.orphaned(InodeNo(attr.ino));
    }
}

/// A Create that opens, from before it is proposed until its open is counted; see `leases/opens.rs`.
struct Creating {
    link: Arc<Link>,
    ticket: Option<Ticket>,
    /// What it makes, if that is known: then its open is counted from the beginning, for what the client sends after it.
    opened: Option<InodeNo>,
}

impl Creating {
    fn begin(link: &Arc<Link>, makes: Option<InodeNo>) -> Self {
        let mut memory = link.term.memory();
        let ticket = memory.opens.creating();
        let opened = makes.filter(|ino| {
            let opened =
                memory.serves(link.session, link.generation) && memory.opens.open(link.session, *ino);
            if opened {
                memory.opens.allow(link.session, *ino, Access { read: true, write: true });
            }
            opened
        });
        drop(memory);
        Self { link: Arc::clone(link), ticket: Some(ticket), opened }
    }

    /// `created`: it was made, not found: who made it may do everything. (Who found it has yet to ask.)
    fn end(mut self, attr: &v1::Attr, created: bool) {
        let Some(ticket) = self.ticket.take() else { return };
        let (session, ino) = (self.link.session, InodeNo(attr.ino));
        let mut memory = self.link.term.memory();
        // A stream that was replaced meanwhile counts nothing: its client asks again through the new one.
        let serves = memory.serves(session, self.link.generation);
        if serves && (self.opened == Some(ino) || memory.opens.open(session, ino)) {
            memory.opens.allow(session, ino, Access { read: created, write: created });
            if attr.nlink == 0 {
                memory.opens.orphaned(ino);
            }
            memory.opens.created(ticket);
        } else {
            let now = self.link.term.now();
            memory.abandon(ticket, now);
        }
    }

    fn fail(mut self) {
        let Some(ticket) = self.ticket.take() else { return };
        let mut memory = self.link.term.memory();
        if let Some(ino) = self.opened
            && memory.serves(self.link.session, self.link.generation)
        {
            memory.opens.close(self.link.session, ino);
        }
        memory.opens.created(ticket);
    }
}

impl Drop for Creating {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket.take() {
            let now = self.link.term.now();
            self.link.term.memory().abandon(ticket, now);
        }
    }
}

/// Chooses daemons for the chunks that are to be allocated.
async fn place(term: &Term, alloc: &mut v1::AllocChunks) -> Result<(), FsError> {
    alloc.count = alloc.count.clamp(1, ALLOC_CHUNKS_MAX);
    let replicas = if alloc.replicas == 0 { term.replicas } else { alloc.replicas.min(REPLICAS_MAX) };
    // Not logged: a master of level 1 does not know the field.
    let own = std::mem::take(&mut alloc.min_replicas);
    let capacity = ByteLen(if alloc.chunk_size == 0 { term.chunk_size } else { alloc.chunk_size });
    let mut candidates = arrived(term, replicas as usize, capacity).await;
    let quorum = write_quorum::required(term, own, replicas);
    let replicas = replicas as usize;
    alloc.placements.clear();
    for _ in 0..alloc.count {
        let mut random = || term.shared.env.random();
        let places = term.placement.place(&candidates, &[], replicas, capacity, &mut random);
        let places = match (places, alloc.placements.first()) {
            // Chunks allocated ahead of need must neither make the cluster look full nor have fewer replicas than the first.
            (Ok(places), Some(first)) if places.len() < first.nodes.len() => break,
            (Err(_), Some(_)) => break,
            (Ok(places), _) if places.len() >= quorum || defect::has(Defect::QuorumIgnored) => places,
            (Ok(places), _) => return Err(no_quorum(term, &candidates, places.len(), quorum, capacity)),
            (Err(error), None) => return Err(no_place(term, error, 1, capacity)),
        };
        for candidate in candidates.iter_mut().filter(|candidate| places.contains(&candidate.node)) {
            candidate.free = ByteLen(candidate.free.get().saturating_sub(capacity.get()));
        }
        alloc.placements.push(v1::Placement { nodes: places.iter().map(|node| node.get()).collect() });
    }
    alloc.count = u32::try_from(alloc.placements.len()).unwrap_or(1);
    Ok(())
}

/// Why only `possible` replicas can be placed: for lack of space if enough daemons are up, else for lack of daemons.
fn no_quorum(
    term: &Term,
    candidates: &[Candidate],
    possible: usize,
    quorum: usize,
    capacity: ByteLen,
) -> FsError {
    let error = quorum::unreachable(possible, quorum, term.nodes.registered());
    if candidates.iter().filter(|candidate| candidate.is_open()).count() < quorum {
        return error;
    }
    FsError::new(
        no_place(term, NoPlace::Full, quorum, capacity).code,
        format!("{}; the others are full", error.message),
    )
}

/// Why there is no chunk. ERROR_NO_SPACE says that waiting does not help, and programs are told soon: so no daemon is away that
/// may have room, and none is about to delete what files have given up. Of those that were removed before an election that is
/// known once it is settled who has them open.
fn no_place(term: &Term, error: NoPlace, quorum: usize, capacity: ByteLen) -> FsError {
    let are_full = term.nodes.are_full(least_room(capacity), quorum);
    if are_full && term.is_reclaimed() && !term.coming.is_near(term.now()) {
        FsError::new(ErrorCode::ErrorNoSpace, NoPlace::Full.to_string())
    } else {
        // Whoever waits in vain is told that there was no room only if somebody said so.
        let code = match error {
            NoPlace::NoNodes => ErrorCode::ErrorIo,
            NoPlace::Full => ErrorCode::ErrorNoNodes,
        };
        FsError::new(code, error.to_string())
    }
}

/// The daemons to choose from. Right after an election they are only coming back: a chunk should not be born with too
/// few replicas because of that.
async fn arrived(term: &Term, replicas: usize, capacity: ByteLen) -> Vec<Candidate> {
    let mut links = term.nodes.links();
    loop {
        links.borrow_and_update();
        let candidates = term.nodes.candidates_for(least_room(capacity));
        let up = candidates.iter().filter(|candidate| candidate.is_open()).count();
        let waited = term.now().saturating_sub(term.elected);
        let left = Duration::from_millis(NODE_SUSPECT_MS).saturating_sub(waited);
        if up >= replicas || left.is_zero() {
            return candidates;
        }
        let step = left.min(Duration::from_millis(100));
        let _changed_or_not = tokio::time::timeout(step, links.changed()).await;
    }
}
