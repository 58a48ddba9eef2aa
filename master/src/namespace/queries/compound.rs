//! Compound requests: a query together with what its client would ask for next.

use super::{ASK_WAIT, Confirmation, OPEN_SLICES, Read, ReadOp, read};
use crate::chunks::locations::Appends;
use crate::leader::NotLeading;
use crate::namespace::confinement::mirrors;
use crate::namespace::leases::table::Kind;
use crate::namespace::link::SessionLink;
use crate::namespace::reply::{Done, Shown, answer, leased};
use crate::namespace::{lease_requests::RECALL_WAIT, recall_guard};
use crate::state;
use dfs_proto::InodeNo;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::name_changes::Base;
use dfs_proto::v1::{self, Answer, Attr, Cred, NameChange, NameChanges, Query, hold, query};
use std::sync::Arc;
use tokio::time::timeout;

/// All names of a directory of up to this size are sent if its changes are unknown.
const WHOLE_MAX: u32 = 256;
/// A smaller directory takes no place in the name journal.
const JOURNALLED_MIN: u64 = 128;
/// The part of a log that its followers read, and the most slices that are sent for it.
const TAIL_BYTES: u64 = 16 << 10;
const TAIL_SLICES: u32 = 256;

/// The first slices of the file that a lookup has found, if the caller could open it for reading.
pub(super) fn layout_of(link: &SessionLink, cred: &Cred, found: &Answer) -> Option<v1::Layout> {
    let Some(Body::Entry(entry)) = &found.body else { return None };
    readable_layout(link, cred, entry.attr?, 0, OPEN_SLICES)
}

/// The last slices of a file, for a walk that reads. A restricted session gets no layouts on speculation.
pub fn tail_of(link: &SessionLink, cred: &Cred, attr: Attr) -> Option<Answer> {
    if link.rule.is_restricted() {
        return None;
    }

    let layout = readable_layout(link, cred, attr, attr.size.saturating_sub(TAIL_BYTES), TAIL_SLICES)?;
    Some(with_tokens(link, layout))
}

fn readable_layout(link: &SessionLink, cred: &Cred, attr: Attr, from: u64, max: u32) -> Option<v1::Layout> {
    if attr.kind() != v1::Kind::File || attr.size == 0 {
        return None;
    }
    let ino = InodeNo(attr.ino);
    let kv = link.namespace.kv();

    link.confinement().check_reachable(ino).ok()?;
    let open = v1::Open { ino: attr.ino, read: true, ..v1::Open::default() };
    state::check_open(&*kv, cred, &open).ok()?.ok()?;

    let layout = state::layout(&*kv, ino, from, attr.size - from, max).ok()?.ok()?;
    (layout.attr?.version == attr.version).then_some(v1::Layout { attr: Some(attr), ..layout })
}

/// Replaces the response to a lookup by that layout.
pub(super) fn add_layout(link: &SessionLink, cred: &Cred, found: &mut Answer) {
    if let Some(layout) = layout_of(link, cred, found) {
        *found = with_tokens(link, layout);
    }
}

fn with_tokens(link: &SessionLink, layout: v1::Layout) -> Answer {
    let mut answer = answer(Body::Layout(layout));
    link.namespace.chunks.complete(link.holder(), &mut answer, Appends::None);
    answer
}

/// Recalls the leases of other sessions, so that the response to an Open grants the write lease.
pub async fn open_exclusively(link: Arc<SessionLink>, request: Read) -> Result<Done, NotLeading> {
    // The inode must not be freed during the wait.
    let _counted = super::Opening::begin(&link, &request);
    if let ReadOp::Hold(hold::Op::Open(open)) = &request.op
        && may_write(&link, &request.cred, open)
        && let Ok(claim) = timeout(RECALL_WAIT, recall_guard::exclude(&link, vec![InodeNo(open.ino)])).await
    {
        drop(claim?);
    }
    read(link, vec![request]).await
}

fn may_write(link: &SessionLink, cred: &Cred, open: &v1::Open) -> bool {
    let ino = InodeNo(open.ino);
    open.write
        && link.confinement().check_reachable(ino).is_ok()
        && mirrors::check_writable(link, ino).is_ok()
        && matches!(state::check_open(&*link.namespace.kv(), cred, open), Ok(Ok(_)))
}

/// Whether a speculative request may queue for a lease: no other session buffers changes of the inode, or
/// that session agrees. Its response only decides whether a recall follows, so it needs no trust.
pub async fn writer_agrees(link: &SessionLink, ino: InodeNo) -> bool {
    let asked = {
        let mut tables = link.namespace.tables();
        // It would lose the lease as soon as it got it, unasked.
        if tables.leases.has_waiting_writer(ino) {
            return false;
        }
        if !tables.leases.is_hidden(link.session, ino) {
            return true;
        }
        tables.ask(link.session, v1::Ask { ino: ino.get(), proposes_recall: true, ..v1::Ask::default() })
    };

    let Some(asked) = asked else { return false };
    matches!(timeout(ASK_WAIT, asked).await, Ok(Ok(v1::Told { agrees: true, .. })))
}

/// Answers a GetAttr of a directory with a lease and the changes of its names, or else as usual.
pub async fn update_listing(link: Arc<SessionLink>, request: Read) -> Result<Done, NotLeading> {
    let (ReadOp::Query(Query { op: Some(query::Op::GetAttr(get)) }), Some(update)) =
        (&request.op, request.compound.listing)
    else {
        return read(link, vec![request]).await;
    };
    let dir = InodeNo(get.ino);
    let may_list = dir.is_live() && list(&link, &request.cred, dir, u64::MAX).is_some();
    if !may_list || !take_lease(&link, dir, update.is_watched).await? {
        return read(link, vec![request]).await;
    }

    let shown = changes_under_lease(&link, &request.cred, dir, update.since, request.confirmation).await?;
    Ok(Done::Reply(leased(request.seq, shown)))
}

/// Queues for a directory's read lease. False: that would cost more than it saves.
async fn take_lease(link: &SessionLink, dir: InodeNo, is_watched: bool) -> Result<bool, NotLeading> {
    let session = link.session;
    let is_worthwhile = {
        let mut tables = link.namespace.tables();
        if tables.leases.writer(dir) == Some(session) {
            return Ok(true);
        }
        let may_wait = is_watched
            || (!tables.leases.is_hidden(session, dir) && tables.leases.is_hinted(session, dir, Kind::Read));
        may_wait
            && link.accepts_lease(&tables, dir)
            && !tables.shared.is_shared(dir, link.namespace.now())
            && !tables.leases.is_full(session, dir)
    };
    if !is_worthwhile {
        return Ok(false);
    }

    if let Ok(taken) = timeout(RECALL_WAIT, recall_guard::take(link, dir, Kind::Read)).await {
        taken?;
    }
    Ok(link.namespace.tables().leases.held(session, dir).is_some())
}

async fn changes_under_lease(
    link: &SessionLink,
    cred: &Cred,
    dir: InodeNo,
    since: Option<u64>,
    confirmation: Confirmation,
) -> Result<Shown, NotLeading> {
    confirmation.obtain_for_leased(link, dir).await?;
    let seen = link.namespace.tables().leases.clock();

    let query = Query { op: Some(query::Op::GetAttr(v1::GetAttr { ino: dir.get(), generation: 0 })) };
    let mut found = super::run_query(link, cred, &query);
    if let Some(Body::Entry(v1::Entry { attr: Some(attr), .. })) = found.body {
        let (base, changes) = changes_of(link, cred, &attr, since).unwrap_or((Base::Unknown, Vec::new()));
        found = answer(Body::NameChanges(NameChanges { changes, dir: Some(attr), base: base.into() }));
    }
    Ok(Shown { answer: found, seen, leases: vec![dir] })
}

fn changes_of(
    link: &SessionLink,
    cred: &Cred,
    attr: &Attr,
    since: Option<u64>,
) -> Option<(Base, Vec<NameChange>)> {
    let dir = InodeNo(attr.ino);
    // The mode may have changed during the wait for the lease.
    list(link, cred, dir, u64::MAX)?;
    if since == Some(attr.version) {
        return Some((Base::Version, Vec::new()));
    }

    if attr.size >= JOURNALLED_MIN {
        let journal = link.namespace.leader.master.node.name_journal();
        journal.watch(dir);
        let earlier = since.filter(|since| *since < attr.version);
        if let Some(changes) = earlier.and_then(|since| journal.changes_between(dir, since, attr.version)) {
            return Some((Base::Version, changes));
        }
    }
    if attr.size > u64::from(WHOLE_MAX) {
        return None;
    }

    let all = list(link, cred, dir, 0).filter(|page| page.end)?;
    let names = all.entries.into_iter().map(|entry| NameChange {
        name: entry.name,
        kind: entry.kind,
        ino: entry.ino,
    });
    Some((Base::Empty, names.collect()))
}

/// None: the caller may not list the directory.
fn list(link: &SessionLink, cred: &Cred, dir: InodeNo, cookie: u64) -> Option<v1::DirPage> {
    let page = v1::ReadDir { ino: dir.get(), cookie, max_entries: WHOLE_MAX + 1, ..v1::ReadDir::default() };
    let query = Query { op: Some(query::Op::ReadDir(page)) };
    link.confinement().check_query(&query).ok()?;
    match super::run_query(link, cred, &query).body? {
        Body::DirPage(page) => Some(page),
        _ => None,
    }
}
