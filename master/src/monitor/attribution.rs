//! Which user has caused a request, for `dfs top`. No I/O.
//!
//! A client commits, closes and allocates as root, and often after the system call has returned. Such a request
//! counts for the user who has opened or changed its inode, or else for the session's latest user.

use dfs_proto::v1::{self, hold, mutation, query, request};
use lru::LruCache;
use std::num::NonZeroUsize;

/// The inodes of one session whose users are remembered.
const INODES_MAX: NonZeroUsize = NonZeroUsize::new(8192).expect("not zero");

/// What a request with root's credentials tells of its cause.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    /// A call that changes something, or opens a file. It has its caller's credentials.
    Change,
    /// The same for a call that only asks.
    Question,
    /// Earlier writes, whichever call it is sent from.
    EarlierWrites,
    /// An earlier use of a file, likewise.
    EarlierUse,
    /// Any call, or the client itself.
    Unknown,
}

fn cause_of(op: &request::Op) -> Cause {
    match op {
        request::Op::Mutation(v1::Mutation { op: Some(op) }) => match op {
            mutation::Op::Commit(commit) if commit.set.is_none() => Cause::EarlierWrites,
            mutation::Op::AllocChunks(_) | mutation::Op::ReserveInos(_) => Cause::EarlierWrites,
            mutation::Op::Touch(_) => Cause::EarlierUse,
            op if op.keeps_version() => Cause::EarlierWrites,
            _ => Cause::Change,
        },
        request::Op::Hold(v1::Hold { op: Some(op) }) => match op {
            hold::Op::Open(open) if open.write => Cause::Change,
            hold::Op::Open(_) | hold::Op::ReportOpen(_) => Cause::Question,
            hold::Op::SealChunk(_) | hold::Op::TakeCredit(_) => Cause::EarlierWrites,
            hold::Op::Close(_) => Cause::EarlierUse,
            _ => Cause::Unknown,
        },
        request::Op::Query(v1::Query { op: Some(query::Op::Access(_) | query::Op::Tree(_)) }) => {
            Cause::Question
        }
        _ => Cause::Unknown,
    }
}

/// What is known of one request.
pub struct Evidence {
    /// The user of its credentials.
    pub uid: u32,
    /// The user whose system call the client names.
    pub caller: Option<u32>,
    /// The inode that it addresses or creates; 0: none.
    pub ino: u64,
    /// The session's only user that has this inode open for writing.
    pub writer: Option<u32>,
}

/// The recent users of one session.
pub struct Attribution {
    /// The user that the client's own requests run as.
    own_uid: u32,
    inodes: LruCache<u64, u32>,
    latest_user: u32,
    latest_writer: u32,
}

impl Attribution {
    pub fn new(own_uid: u32) -> Self {
        Self { own_uid, inodes: LruCache::sparse(INODES_MAX), latest_user: own_uid, latest_writer: own_uid }
    }

    /// The user to charge.
    pub fn charge(&mut self, op: &request::Op, evidence: &Evidence) -> u32 {
        let cause = cause_of(op);
        let named = match cause {
            _ if evidence.uid != self.own_uid => Some(evidence.uid),
            Cause::Change | Cause::Question => Some(evidence.caller.unwrap_or(evidence.uid)),
            Cause::Unknown => evidence.caller,
            Cause::EarlierWrites | Cause::EarlierUse => None,
        };
        if let Some(uid) = named {
            self.note(uid, evidence.ino, cause == Cause::Change);
            return uid;
        }

        let latest = if cause == Cause::EarlierWrites { self.latest_writer } else { self.latest_user };
        let writer = if cause == Cause::Unknown { None } else { evidence.writer };
        writer.or_else(|| self.inodes.peek(&evidence.ino).copied()).unwrap_or(latest)
    }

    /// Notes a use of an inode. A look at it does not take it over from another user.
    pub fn note(&mut self, uid: u32, ino: u64, is_change: bool) {
        self.latest_user = uid;
        if is_change {
            self.latest_writer = uid;
        }
        if ino != 0 && (is_change || !self.inodes.contains(&ino)) {
            self.inodes.put(ino, uid);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(op: mutation::Op) -> request::Op {
        request::Op::Mutation(v1::Mutation { op: Some(op) })
    }

    fn by(uid: u32, ino: u64) -> Evidence {
        Evidence { uid, caller: None, ino, writer: None }
    }

    #[test]
    fn background_work_counts_for_the_user_who_has_caused_it() {
        let create = change(mutation::Op::Create(v1::Create::default()));
        let commit = change(mutation::Op::Commit(v1::Commit::default()));
        let allocate = change(mutation::Op::AllocChunks(v1::AllocChunks::default()));
        let close = request::Op::Hold(v1::Hold { op: Some(hold::Op::Close(v1::Close::default())) });
        let getattr = request::Op::Query(v1::Query { op: Some(query::Op::GetAttr(v1::GetAttr::default())) });
        let mut users = Attribution::new(0);

        assert_eq!(users.charge(&create, &by(1000, 7)), 1000);
        assert_eq!(users.charge(&create, &by(1001, 8)), 1001);
        assert_eq!(users.charge(&getattr, &Evidence { caller: Some(1002), ..by(0, 7) }), 1002);

        assert_eq!(users.charge(&commit, &by(0, 7)), 1000);
        assert_eq!(users.charge(&close, &Evidence { caller: Some(1002), ..by(0, 8) }), 1001);
        assert_eq!(users.charge(&allocate, &by(0, 0)), 1001);
        assert_eq!(users.charge(&commit, &Evidence { writer: Some(1003), ..by(0, 9) }), 1003);
    }

    #[test]
    fn the_work_of_root_stays_its_own() {
        let create = change(mutation::Op::Create(v1::Create::default()));
        let commit = change(mutation::Op::Commit(v1::Commit::default()));
        let mut users = Attribution::new(0);

        assert_eq!(users.charge(&create, &by(1000, 7)), 1000);
        assert_eq!(users.charge(&create, &by(0, 8)), 0);
        assert_eq!(users.charge(&create, &by(1000, 9)), 1000);
        assert_eq!(users.charge(&commit, &by(0, 8)), 0);
    }
}
