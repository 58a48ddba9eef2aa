//! Lease requests: a session asks for leases that other sessions must return first.

use super::confinement::mirrors;
use super::leases::table::Kind;
use super::link::{SessionLink, not_opened, opened};
use super::queries::{self, Confirmation, Read, ReadOp, gone};
use super::reply::{Done, Shown, answer, failed, leased, reply};
use super::{quotas, recall_guard, write_barrier, write_grants};
use crate::leader::{NotLeading, store_failed};
use crate::state::{self, history::views};
use dfs_proto::posix::permissions::{EXEC, WRITE};
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{self, Attr, Cred, ErrorCode, Query, query};
use dfs_proto::{FsError, FsResult, InodeNo};
use std::sync::Arc;
use std::time::Duration;

/// The most other sessions that may be waiting for a directory when one asks for its write lease. More are
/// faster in shared mode.
const CONTENDERS_MAX: usize = 3;
/// With `keeps_data`, a larger file costs its readers more to read again than one synchronous change costs.
const RECALLED_SIZE_MAX: u64 = 1 << 20;
/// How long a request waits for leases that it can do without.
pub(super) const RECALL_WAIT: Duration = Duration::from_millis(250);

/// Grants a lease, once no other session's lease conflicts.
pub async fn take_lease(
    link: Arc<SessionLink>,
    seq: u64,
    cred: Cred,
    take: v1::TakeLease,
    compound: v1::Compound,
    mut confirmation: Confirmation,
) -> Result<Done, NotLeading> {
    let refused = |error: FsError| Ok(Done::Reply(reply(seq, failed(error))));
    let ino = InodeNo(take.ino);
    let kind = if take.kind() == v1::LeaseKind::LeaseWrite { Kind::Write } else { Kind::Read };
    let before = match check(&link, &cred, ino, kind) {
        Ok(attr) => attr,
        Err(error) => return refused(error),
    };
    let is_dir = before.kind() == v1::Kind::Dir;
    if compound.is_speculative && !queries::compound::writer_agrees(&link, ino).await {
        return refused(ErrorCode::ErrorBusy.into());
    }

    let pass = if kind == Kind::Write {
        Some(write_barrier::Pass::take(&link.namespace, vec![ino]).await)
    } else {
        None
    };

    if is_dir && kind == Kind::Write {
        let is_crowded =
            link.namespace.tables().leases.has_more_contenders(link.session, ino, CONTENDERS_MAX);
        if is_crowded || !write_grants::may_lease_directory(&link, ino) {
            return refused(ErrorCode::ErrorBusy.into());
        }
    }

    match compound.ranges.filter(|_| kind == Kind::Write && may_share(&link, &before)) {
        Some(request) => recall_guard::share(&link, ino, request).await?,
        None => recall_guard::take(&link, ino, kind).await?,
    }
    if is_dir {
        // The reservation may have ended during the wait.
        quotas::cover_lease(&link, ino);
    }
    let credit = pass.filter(|_| !is_dir).and_then(|_| quotas::initial_credit(&link, ino));
    if kind == Kind::Write && queries::reserves_quota(&link, ino) {
        confirmation = Confirmation::Required;
    }
    confirmation.obtain_for_leased(&link, ino).await?;

    let seen = link.namespace.tables().leases.clock();
    let answer = attr(&link, ino).map_or_else(failed, |attr| {
        if compound.layout
            && kind == Kind::Read
            && let Some(tail) = queries::compound::tail_of(&link, &cred, attr)
        {
            return tail;
        }

        // No frame of this client is read before this response is on its way.
        let mut tables = link.namespace.tables();
        let delegates_locks = tables.serves(link.session, link.generation)
            && tables.leases.writer(ino) == Some(link.session)
            && tables.dormant.have_no_locks_on(ino)
            && tables.locks.requeue_waiters(ino, link.session);
        answer(Body::Leased(v1::Leased { attr: Some(attr), credit, delegates_locks }))
    });
    Ok(Done::Reply(leased(seq, Shown { answer, seen, leases: vec![ino] })))
}

/// Whether a write to a file changes only its data, size and times, and cannot be refused.
fn may_share(link: &SessionLink, attr: &Attr) -> bool {
    attr.kind() == v1::Kind::File
        && attr.flags == 0
        && !attr.is_privileged()
        && link.allows_range_leases()
        && quotas::may_buffer(link, InodeNo(attr.ino))
}

fn attr(link: &SessionLink, ino: InodeNo) -> FsResult<Attr> {
    views::attr(&*link.namespace.kv(), ino)
        .map_err(|error| store_failed("reading an inode", &error))?
        .ok_or_else(|| gone(ino))
}

/// Returns the inode's attributes if the session may have this lease.
fn check(link: &SessionLink, cred: &Cred, ino: InodeNo, kind: Kind) -> FsResult<Attr> {
    let attr = attr(link, ino);
    let changes_names = |dir: &Attr| may_change_names(link, cred, dir);
    let needs_open_for_writing = kind == Kind::Write && !attr.as_ref().is_ok_and(changes_names);
    if needs_open_for_writing && !opened(link, ino.get())?.write {
        return Err(not_opened(ino.get()));
    }

    let attr = attr?;
    if needs_open_for_writing {
        mirrors::check_writable(link, ino)?;
    }

    if link.namespace.tables().leases.is_full(link.session, ino) {
        // Only the writer of a file cannot do without a lease, and retries.
        let retries = kind == Kind::Write && attr.kind() != v1::Kind::Dir;
        let code = if retries { ErrorCode::ErrorUnavailable } else { ErrorCode::ErrorNoLocks };
        return Err(FsError::new(code, "the lease table is full; recalling some leases"));
    }

    if !ino.is_leasable() || !link.accepts_lease(&link.namespace.tables(), ino) {
        return Err(FsError::new(ErrorCode::ErrorNoLocks, "this inode cannot be cached"));
    }
    Ok(attr)
}

fn may_change_names(link: &SessionLink, cred: &Cred, dir: &Attr) -> bool {
    if dir.kind() != v1::Kind::Dir || dir.nlink == 0 || dir.flags != 0 || link.rule.read_only {
        return false;
    }

    let access = Query { op: Some(query::Op::Access(v1::Access { ino: dir.ino, mask: WRITE | EXEC })) };
    let answer = state::query(&*link.namespace.kv(), cred, &access);
    answer.is_ok_and(|answer| matches!(answer.body, Some(Body::Entry(_))))
}

/// Whether a query is a listing that asks for [`take_entries`].
pub fn recalls_entries(query: &Query) -> bool {
    matches!(query.op, Some(query::Op::ReadDir(v1::ReadDir { take: true, recall: true, .. })))
}

/// Recalls the leases on a directory and a page of its files at once, and then answers the listing, which
/// grants them to this session.
pub async fn take_entries(link: Arc<SessionLink>, read: Read) -> Result<Done, NotLeading> {
    if let Some(inos) = idle_inodes(&link, &read)
        && let Ok(claim) = tokio::time::timeout(RECALL_WAIT, recall_guard::exclude(&link, inos)).await
    {
        drop(claim?);
    }
    queries::read(link, vec![read]).await
}

/// The directory of a page, and its files that no session has open. None: the session has no right to them,
/// or the directory is busy.
fn idle_inodes(link: &SessionLink, read: &Read) -> Option<Vec<InodeNo>> {
    let ReadOp::Query(Query { op: Some(query::Op::ReadDir(list)) }) = read.op else { return None };
    let dir = InodeNo(list.ino);
    let names = Query { op: Some(query::Op::ReadDir(v1::ReadDir { plus: list.keeps_data, ..list })) };
    link.confinement().check_query(&names).ok()?;
    if !may_change_names(link, &read.cred, &attr(link, dir).ok()?)
        || !write_grants::may_lease_directory(link, dir)
    {
        return None;
    }

    let listed = state::query_below(&*link.namespace.kv(), link.rule.root(), &read.cred, &names).ok()?;
    let Body::DirPage(page) = listed.body? else { return None };
    let tables = link.namespace.tables();
    let is_own = tables.leases.writer(dir) == Some(link.session);
    let is_busy = tables.shared.is_shared(dir, link.namespace.now())
        || tables.leases.has_more_contenders(link.session, dir, CONTENDERS_MAX);
    if tables.leases.pauses_write_grants || (is_busy && !is_own) {
        return None;
    }

    let is_spared = |entry: &v1::DirEntry| {
        entry.kind() == v1::Kind::Dir || entry.attr.is_some_and(|attr| attr.size > RECALLED_SIZE_MAX)
    };
    let files = page.entries.iter().filter(|entry| !is_spared(entry)).map(|entry| InodeNo(entry.ino));
    let mut inos: Vec<_> = files.filter(|ino| !tables.opens.is_open(*ino)).collect();
    if !is_own {
        inos.push(dir);
    }
    Some(inos)
}
