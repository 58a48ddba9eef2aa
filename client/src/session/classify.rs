//! Request classification: predicates on requests and replies that the session uses for ordering and retries.
//! No I/O.

use dfs_proto::v1::{self, Reply, Request, answer::Body, hold, mutation, request};

/// The attributes in a reply that may grant a write lease.
pub(super) fn attr_in(reply: &Reply) -> Option<v1::Attr> {
    match reply.answer.as_ref()?.body.as_ref()? {
        Body::Entry(v1::Entry { attr, .. })
        | Body::Opened(v1::Opened { attr, .. })
        | Body::Leased(v1::Leased { attr, .. }) => *attr,
        _ => None,
    }
}

/// The directories whose entries a mutation changes. None: it changes no entries.
pub(super) fn parents_of(op: &request::Op) -> Option<Vec<u64>> {
    let request::Op::Mutation(v1::Mutation { op: Some(op) }) = op else { return None };
    let parents: Vec<u64> = op.describe().names().map(|name| name.parent.get()).collect();
    (!parents.is_empty()).then_some(parents)
}

/// Whether a request is on the write path. Other clients may be waiting for the data.
pub(super) fn is_urgent(op: &request::Op) -> bool {
    match op {
        request::Op::Mutation(v1::Mutation { op }) => op.as_ref().is_some_and(|op| op.describe().write_path),
        request::Op::Hold(v1::Hold { op }) => matches!(op, Some(hold::Op::SealChunk(_))),
        request::Op::Query(_) => false,
    }
}

/// The inode whose locks a request is about.
pub(super) fn locks_of(op: &request::Op) -> Option<u64> {
    let request::Op::Hold(v1::Hold { op }) = op else { return None };
    match op {
        Some(hold::Op::Lock(lock)) => Some(lock.ino),
        Some(hold::Op::GetLock(lock)) => Some(lock.ino),
        Some(hold::Op::ReleaseLocks(release)) => Some(release.ino),
        Some(
            hold::Op::Open(_)
            | hold::Op::Close(_)
            | hold::Op::SealChunk(_)
            | hold::Op::CancelLock(_)
            | hold::Op::TakeCredit(_)
            | hold::Op::TakeRate(_)
            | hold::Op::ReportOpen(_)
            | hold::Op::TakeLease(_),
        )
        | None => None,
    }
}

/// The lock that a request asks for.
pub(super) fn lock_in(request: &Request) -> Option<&v1::Lock> {
    let Some(request::Op::Hold(v1::Hold { op: Some(hold::Op::Lock(lock)) })) = &request.op else {
        return None;
    };
    Some(lock)
}

/// Whether a request gives locks up.
pub(super) fn gives_up_locks(op: &request::Op) -> bool {
    match op {
        request::Op::Hold(v1::Hold { op: Some(hold::Op::ReleaseLocks(_)) }) => true,
        request::Op::Hold(v1::Hold { op: Some(hold::Op::Lock(lock)) }) => {
            lock.r#type() == v1::lock::Type::Unlock
        }
        _ => false,
    }
}

/// Whether a request opens a file, which the receiver of the answer must close.
pub(super) fn opens_file(request: &Request) -> bool {
    match &request.op {
        Some(request::Op::Hold(v1::Hold { op: Some(hold::Op::Open(_)) })) => true,
        _ => change_in(request).is_some_and(|op| op.describe().opens),
    }
}

pub(super) fn is_wait(request: &Request) -> bool {
    lock_in(request).is_some_and(|lock| lock.wait)
}

/// Turns a blocking lock request into a non-blocking one.
pub(super) fn make_non_blocking(op: &mut request::Op) {
    if let request::Op::Hold(v1::Hold { op: Some(hold::Op::Lock(lock)) }) = op {
        lock.wait = false;
    }
}

pub(super) fn is_cancel(request: &Request) -> bool {
    matches!(&request.op, Some(request::Op::Hold(v1::Hold { op: Some(hold::Op::CancelLock(_)) })))
}

/// Whether a request is a commit without data, of attributes that were set under a write lease.
pub(super) fn is_bare_commit(request: &Request) -> bool {
    matches!(change_in(request), Some(mutation::Op::Commit(commit)) if commit.slices.is_empty())
}

/// Whether a request removes a name or data, which may be the only copy left.
pub(super) fn is_destructive(op: &request::Op) -> bool {
    let request::Op::Mutation(v1::Mutation { op: Some(change) }) = op else { return false };
    change.describe().destructive
}

/// The mutation in a request.
pub(super) fn change_in(request: &Request) -> Option<&mutation::Op> {
    let Some(request::Op::Mutation(v1::Mutation { op })) = &request.op else { return None };
    op.as_ref()
}

/// Whether a request is idempotent: it may be resent in a new session although the old one may have applied
/// it.
pub(super) fn is_idempotent(request: &Request) -> bool {
    let Some(request::Op::Mutation(change)) = &request.op else { return true };
    // A commit cannot be applied twice, but the client must know its outcome before it moves appended data.
    change.op.as_ref().is_some_and(|op| op.describe().idempotent && !matches!(op, mutation::Op::Commit(_)))
}
