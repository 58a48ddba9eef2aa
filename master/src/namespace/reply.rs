//! Responses to client requests, with the leases that they grant.

use super::leases::table::Clock;
use crate::leader::NotLeading;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{self, Answer, ErrorCode, Reply};
use dfs_proto::{FsError, InodeNo};
use futures::future::BoxFuture;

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

/// An answer, and the inodes of which the session was given leases with it.
pub struct Answered {
    pub reply: Reply,
    pub leases: Vec<InodeNo>,
}

/// What a running request ended with.
#[allow(clippy::large_enum_variant, reason = "nearly all of them are single replies")]
pub enum Done {
    Reply(Answered),
    /// Answers, and what is to run until it has further ones.
    Replies(Vec<Answered>, Vec<Running>),
    /// A keep-alive to send back.
    Alive(u64),
}

/// A request that runs.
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
