//! Lock requests: acquire, wait for, test and release a byte-range lock.

use super::Verdict;
use super::table::{self, Lock, Outcome, Owner, Range, WaiterId};
use crate::leader::NotLeading;
use crate::namespace::link::SessionLink;
use crate::namespace::recall_guard;
use crate::namespace::reply::{Done, answer, empty, failed, reply};
use crate::namespace::tables::SessionTables;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{self, ErrorCode};
use dfs_proto::{FsError, InodeNo, SessionId};
use std::sync::Arc;

/// Decodes a lock that a client reports as held; None: it is invalid.
pub fn held(session: SessionId, held: &v1::HeldLock) -> Option<Lock> {
    let range = range_of(held.start, held.end).ok()?;
    let kind = kind_of(held.r#type())?;
    Some(Lock { owner: Owner { session, key: held.owner }, range, kind, pid: held.pid })
}

fn range_of(start: u64, end: u64) -> Result<Range, FsError> {
    if start > end {
        return Err(FsError::new(ErrorCode::ErrorInvalid, "a lock that ends before it begins"));
    }
    Ok(Range { start, end })
}

/// None: an unlock.
fn kind_of(kind: v1::lock::Type) -> Option<table::Kind> {
    match kind {
        v1::lock::Type::Read => Some(table::Kind::Read),
        v1::lock::Type::Write => Some(table::Kind::Write),
        v1::lock::Type::Unlock => None,
    }
}

/// Acquires, waits for or releases a lock.
pub async fn lock(link: Arc<SessionLink>, seq: u64, lock: v1::Lock) -> Result<Done, NotLeading> {
    let done = |answer| Ok(Done::Reply(reply(seq, answer)));
    let ino = InodeNo(lock.ino);
    let range = match range_of(lock.start, lock.end) {
        Ok(range) => range,
        Err(error) => return done(failed(error)),
    };
    let owner = Owner { session: link.session, key: lock.owner };

    let Some(kind) = kind_of(lock.r#type()) else {
        let mut tables = link.namespace.tables();
        let granted = tables.locks.table.unlock(ino, owner, range);
        tables.locks.wake(granted);
        return done(empty());
    };

    let wanted = Lock { owner, range, kind, pid: lock.pid };
    let _expected = Expected::begin(&link, seq);
    // A lock that its holder has yet to reclaim must not be granted to another session.
    link.namespace.reclaimed().await?;
    link.namespace.leader.master.confirm().await?;

    let mut yielded_to = Vec::new();
    loop {
        let taken = with_all_locks(&link, ino, |tables| {
            if !tables.serves(link.session, link.generation) {
                return Err(NotLeading::default());
            }
            if !tables.locks.expects_lock(link.session, seq, link.generation) {
                return Ok(None);
            }

            let outcome = tables.locks.lock(ino, wanted, lock.wait, seq, &yielded_to);
            if outcome.is_err() {
                // A cancellation must also reach a request that is being requeued.
                tables.locks.expect_lock(link.session, seq, link.generation);
            }
            Ok(Some((outcome, tables.may_delegate_locks(ino, link.session))))
        });
        let Some((outcome, alone)) = taken.await?? else {
            return done(failed(ErrorCode::ErrorInterrupted));
        };

        let verdict = match outcome {
            // No frame of this client is read before this response is on its way. So `alone` applies to the
            // lease that the client holds when the response arrives, if it holds any.
            Ok(Outcome::Held) => {
                if !alone {
                    link.namespace.contest(ino, &wanted).await?;
                }
                return done(answer(Body::Lock(v1::LockState { alone, ..Default::default() })));
            }
            Ok(Outcome::WouldBlock | Outcome::Waiting(_)) => return done(failed(ErrorCode::ErrorWouldBlock)),
            Ok(Outcome::Deadlock) => return done(failed(ErrorCode::ErrorDeadlock)),
            Ok(Outcome::TooMany) => return done(failed(ErrorCode::ErrorNoLocks)),
            Err((id, verdict)) => {
                let _wait = Wait { link: Arc::clone(&link), id };
                verdict.await
            }
        };

        match verdict {
            Ok(Verdict::Held) => {
                link.namespace.contest(ino, &wanted).await?;
                // The grant may have taken hours: it counts only if this master still leads.
                link.namespace.leader.master.confirm().await?;
                return done(empty());
            }
            Ok(Verdict::Interrupted) => return done(failed(ErrorCode::ErrorInterrupted)),
            Ok(Verdict::Requeued(holder)) => {
                yielded_to.push(holder);
                link.namespace.leader.master.confirm().await?;
            }
            // The session was reattached or has ended. The client resends the request on its next stream.
            Err(_) => return Err(NotLeading::default()),
        }
    }
}

/// Runs `act` once the leader knows all of a file's locks: a client with delegated locks must report them
/// first.
async fn with_all_locks<T>(
    link: &SessionLink,
    ino: InodeNo,
    act: impl FnOnce(&mut SessionTables) -> T,
) -> Result<T, NotLeading> {
    let mut _claim = None;
    loop {
        {
            let mut tables = link.namespace.tables();
            if !tables.leases.hides_rights(link.session, ino) {
                return Ok(act(&mut tables));
            }
        }
        // While the claim lasts, no other session gets a write lease.
        _claim = Some(recall_guard::see(link, ino).await?);
    }
}

/// A lock request that can be cancelled until it is decided. It also ends with its stream.
struct Expected<'l> {
    link: &'l SessionLink,
    seq: u64,
}

impl<'l> Expected<'l> {
    fn begin(link: &'l SessionLink, seq: u64) -> Self {
        link.namespace.tables().locks.expect_lock(link.session, seq, link.generation);
        Self { link, seq }
    }
}

impl Drop for Expected<'_> {
    fn drop(&mut self) {
        self.link.namespace.tables().locks.expects_lock(self.link.session, self.seq, self.link.generation);
    }
}

/// A wait for a lock; it ends with its stream.
struct Wait {
    link: Arc<SessionLink>,
    id: WaiterId,
}

impl Drop for Wait {
    fn drop(&mut self) {
        self.link.namespace.tables().locks.forget_wait(self.id);
    }
}

/// Returns the conflicting lock, if any.
pub async fn get_lock(link: Arc<SessionLink>, seq: u64, lock: v1::GetLock) -> Result<Done, NotLeading> {
    let done = |answer| Ok(Done::Reply(reply(seq, answer)));
    let Some(kind) = kind_of(lock.r#type()) else { return done(failed(ErrorCode::ErrorInvalid)) };
    let range = match range_of(lock.start, lock.end) {
        Ok(range) => range,
        Err(error) => return done(failed(error)),
    };
    let owner = Owner { session: link.session, key: lock.owner };

    link.namespace.reclaimed().await?;
    link.namespace.leader.master.confirm().await?;
    let ino = InodeNo(lock.ino);
    let wanted = Lock { owner, range, kind, pid: 0 };
    let conflict = with_all_locks(&link, ino, |tables| tables.locks.table.conflict(ino, &wanted)).await?;
    let state = conflict.map_or(v1::LockState::default(), |held| v1::LockState {
        held: true,
        start: held.range.start,
        end: held.range.end,
        r#type: match held.kind {
            table::Kind::Read => v1::lock::Type::Read.into(),
            table::Kind::Write => v1::lock::Type::Write.into(),
        },
        // A process of another machine means nothing here; fcntl(2) shows it as -1 or 0.
        pid: if held.owner.session == link.session { held.pid } else { 0 },
        alone: false,
    });
    done(answer(Body::Lock(state)))
}
