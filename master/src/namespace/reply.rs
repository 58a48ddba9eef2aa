//! Responses to client requests, with the leases that they grant.

use super::leases::table::Clock;
use crate::leader::NotLeading;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{self, Answer, ErrorCode, Reply};
use dfs_proto::{FsError, InodeNo};
use futures::future::BoxFuture;

/// The response to a request of a kind that this version does not support.
pub fn not_understood(seq: u64) -> Answered {
    let error = FsError::new(ErrorCode::ErrorNotSupported, "the request has no operation this master knows");
    reply(seq, failed(error))
}

pub fn reply(seq: u64, answer: Answer) -> Answered {
    Answered { reply: Reply { seq, answer: Some(answer), ..Reply::default() }, leases: Vec::new() }
}

/// A response that may be cached under leases, some of which it grants.
pub fn leased(seq: u64, shown: Shown) -> Answered {
    let Shown { answer, seen, leases } = shown;
    Answered { reply: Reply { seq, answer: Some(answer), seen: seen.to_proto(), ..Reply::default() }, leases }
}

/// A response read from the state at `seen`.
pub struct Shown {
    pub answer: Answer,
    pub seen: Clock,
    /// The inodes on which it grants leases.
    pub leases: Vec<InodeNo>,
}

impl Shown {
    pub fn new(answer: Answer, seen: Clock) -> Self {
        Self { answer, seen, leases: Vec::new() }
    }
}

/// A response, and the inodes on which it grants leases.
pub struct Answered {
    pub reply: Reply,
    pub leases: Vec<InodeNo>,
}

/// The result of a running request.
#[allow(clippy::large_enum_variant, reason = "nearly all of them are single replies")]
pub enum Done {
    Reply(Answered),
    /// A response whose audit record is committed.
    Recorded(Answered),
    /// Responses, and the requests that are still running.
    Replies(Vec<Answered>, Vec<Running>),
    /// A keep-alive to send back.
    Alive(u64),
}

/// A running request.
pub type Running = BoxFuture<'static, Result<Done, NotLeading>>;

/// A failure as an answer.
pub(crate) fn failed(error: impl Into<FsError>) -> v1::Answer {
    v1::Answer { body: Some(v1::answer::Body::Failure(error.into().into())) }
}

/// A body as an answer.
pub(super) fn answer(body: v1::answer::Body) -> v1::Answer {
    v1::Answer { body: Some(body) }
}

pub fn empty() -> Answer {
    answer(Body::Empty(v1::Empty {}))
}

/// The refusal of a request that was made under a lost lock.
pub fn lock_was_lost(seq: u64) -> Answered {
    reply(seq, failed(FsError::new(ErrorCode::ErrorIo, "it was made under a lock that has been lost")))
}
