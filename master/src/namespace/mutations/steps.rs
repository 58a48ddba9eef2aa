//! Incremental truncate and hole punching. One command that removes a million slices would outlast the
//! client's timeout and block all other commands, so the leader splits it into steps.
//!
//! ```text
//!   truncate   |--- stays ---|--- 3 ---|--- 2 ---|--- 1 ---|
//!   punch      |--- stays ---|--- 3 ---|--- 2 ---|--- 1 ---|--- stays ---|
//! ```
//!
//! The last slices go first. A reader, or the next leader, then sees a file that is merely longer than it
//! will be. Also, each step searches backwards for a slice that reaches into its range, and would have to
//! skip all deleted rows if earlier steps had removed them.
//!
//! All steps carry the mutation's sequence number, so none is applied once the mutation is answered, on
//! whichever stream it was repeated. Permissions are checked with the first step. A client sees a refusal
//! after a partial change only if it had to resend the mutation.

use super::change::Change;
use crate::leader::{NotLeading, store_failed};
use crate::namespace::link::SessionLink;
use crate::state::{self, Applied};
use dfs_proto::limits::{FILE_SIZE_MAX, REAP_ROWS_MAX};
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::mutation::Op;
use dfs_proto::v1::{self, Answer, Command, Mutation, command};
use dfs_proto::{ByteOffset, InodeNo};
use std::io;

/// A step that is not the last one.
struct Step {
    op: Op,
    /// What is left of the change after it.
    rest: Op,
}

/// Proposes a change, in steps if it is large; `turn` as in [`Change::propose`].
pub async fn propose<T: Send + 'static>(
    link: &SessionLink,
    mut change: Change,
    mut command: Box<Command>,
    turn: T,
) -> Result<(Applied, Change), NotLeading> {
    for Step { op, rest } in steps(link, &command).await {
        let step = Command { body: Some(body_of(op)), goes_on: true, ..Command::clone(&command) };
        let (applied, after) = change.propose(Box::new(step), ()).await?;
        change = after;
        if !matches!(applied, Applied::Answer(Answer { body: Some(Body::Entry(_)) })) {
            // The final command reports the error.
            break;
        }
        command.body = Some(body_of(rest));
        command.begun = true;
    }
    change.propose(command, turn).await
}

fn body_of(op: Op) -> command::Body {
    command::Body::Mutation(Mutation { op: Some(op) })
}

/// The steps of a change before its last one.
async fn steps(link: &SessionLink, command: &Command) -> Vec<Step> {
    let Some(command::Body::Mutation(Mutation { op: Some(op) })) = &command.body else { return Vec::new() };
    // An earlier session of the client may have applied the change, or still may. Then no step is taken now.
    let waits = || state::is_undecided(&*link.namespace.kv(), command).unwrap_or(true);
    let steps = match op {
        Op::SetAttr(whole) if whole.size.is_some() && !waits() => cuts(link, whole).await,
        Op::Fallocate(whole) if !waits() => holes(link, whole).await,
        Op::SetAttr(_)
        | Op::Fallocate(_)
        | Op::Create(_)
        | Op::Unlink(_)
        | Op::Rename(_)
        | Op::Link(_)
        | Op::SetXattr(_)
        | Op::RemoveXattr(_)
        | Op::Commit(_)
        | Op::CopyRange(_)
        | Op::AllocChunks(_)
        | Op::Tree(_)
        | Op::Touch(_)
        | Op::ReserveInos(_) => return Vec::new(),
    };

    steps.unwrap_or_else(|error| {
        // The change itself will hit the same error.
        store_failed("reading a file's slices", &error);
        Vec::new()
    })
}

/// The steps of a truncation.
async fn cuts(link: &SessionLink, whole: &v1::SetAttr) -> io::Result<Vec<Step>> {
    let others = (whole.mode, whole.uid, whole.gid, whole.flags);
    let times = (whole.atime, whole.mtime);
    // Split only a plain truncation: the permission to set other attributes would be checked at every step.
    let is_plain = others == (None, None, None, None) && !whole.sets_policy() && times == (None, None);
    let Some(size) = whole.size.filter(|_| is_plain) else { return Ok(Vec::new()) };
    let cut =
        |end| Step { op: Op::SetAttr(v1::SetAttr { size: Some(end), ..*whole }), rest: Op::SetAttr(*whole) };
    let ends = ends(link, whole.ino, size, u64::MAX).await?;
    Ok(ends.into_iter().rev().map(cut).collect())
}

/// The steps of a hole punch.
async fn holes(link: &SessionLink, whole: &v1::Fallocate) -> io::Result<Vec<Step>> {
    let to = whole.offset.checked_add(whole.length).filter(|to| *to <= FILE_SIZE_MAX);
    let Some(mut to) = to.filter(|_| whole.punch_hole || whole.zero_range) else { return Ok(Vec::new()) };
    let hole = |from, to: u64| Op::Fallocate(v1::Fallocate { offset: from, length: to - from, ..*whole });
    let mut steps = Vec::new();
    for end in ends(link, whole.ino, whole.offset, to).await?.into_iter().rev() {
        steps.push(Step { op: hole(end, to), rest: hole(whole.offset, end) });
        to = end;
    }
    Ok(steps)
}

/// The offsets at which to split a range of a file, so that no part has too many slices for one command.
async fn ends(link: &SessionLink, ino: u64, mut from: u64, to: u64) -> io::Result<Vec<u64>> {
    let kv = link.namespace.kv();
    let mut ends = Vec::new();
    let next = |from| state::slice_after(&*kv, InodeNo(ino), ByteOffset(from), ByteOffset(to), REAP_ROWS_MAX);
    while let Some(end) = next(from)? {
        from = end.get();
        ends.push(from);
        tokio::task::yield_now().await;
    }
    Ok(ends)
}
