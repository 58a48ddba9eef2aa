//! Changes that remove very many pieces of a file. One command for a million of them would take longer than anybody waits for an
//! answer, and everybody else would wait, too: so they are made in steps.
//!
//! ```text
//!   truncate   |--- stays ---|--- 3 ---|--- 2 ---|--- 1 ---|
//!   punch      |--- stays ---|--- 3 ---|--- 2 ---|--- 1 ---|--- stays ---|
//! ```
//!
//! The last pieces go first. So whoever looks meanwhile at a file that is cut short, or finds what was done when this master is
//! gone, sees one that is merely longer than it is to be. And each step looks for a piece that reaches into its part from before:
//! if earlier steps had removed what was there, all of that would have to be passed by.
//!
//! All steps have the number of the change: none is taken once that is answered, by whatever stream it came again. Whether it is
//! allowed is judged with the first one: nobody hears of a refusal when a part is done, unless the change had to be sent again.

use super::change::Change;
use super::connection::Link;
use super::{Gone, store_failed};
use crate::state::{self, Applied};
use dfs_proto::limits::{FILE_SIZE_MAX, REAP_ROWS_MAX};
use dfs_proto::v1::{self, Answer, Command, Mutation, answer::Body, command, mutation::Op};
use dfs_proto::{ByteOffset, InodeNo};
use std::io;

/// A step that is not the last one.
struct Step {
    op: Op,
    /// What is left of the change after it.
    rest: Op,
}

/// Has a change applied; `turn` as in [`Change::propose`].
pub async fn propose<T: Send + 'static>(
    link: &Link,
    mut change: Change,
    mut command: Box<Command>,
    turn: T,
) -> Result<(Applied, Change), Gone> {
    for Step { op, rest } in steps(link, &command).await {
        let step = Command { body: Some(body_of(op)), goes_on: true, ..Command::clone(&command) };
        let (applied, after) = change.propose(Box::new(step), ()).await?;
        change = after;
        if !matches!(applied, Applied::Answer(Answer { body: Some(Body::Entry(_)) })) {
            // What is left hears why.
            break;
        }
        (command.body, command.begun) = (Some(body_of(rest)), true);
    }
    change.propose(command, turn).await
}

fn body_of(op: Op) -> command::Body {
    command::Body::Mutation(Mutation { op: Some(op) })
}

/// The steps of a change before its last one.
async fn steps(link: &Link, command: &Command) -> Vec<Step> {
    let Some(command::Body::Mutation(Mutation { op: Some(op) })) = &command.body else { return Vec::new() };
    // An earlier session of the client may have made it, or may yet: then nothing is done now.
    let waits = || state::is_undecided(&*link.term.kv(), command).unwrap_or(true);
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
        | Op::Touch(_)
        | Op::ReserveInos(_) => return Vec::new(),
    };
    steps.unwrap_or_else(|error| {
        // The change itself will meet it, too.
        store_failed("reading a file's slices", &error);
        Vec::new()
    })
}

/// Of a truncation.
async fn cuts(link: &Link, whole: &v1::SetAttr) -> io::Result<Vec<Step>> {
    let others = (whole.mode, whole.uid, whole.gid, whole.flags);
    let times = (whole.atime, whole.mtime);
    // Whether anything else may be set is judged each time.
    let is_plain = others == (None, None, None, None) && !whole.sets_policy() && times == (None, None);
    let Some(size) = whole.size.filter(|_| is_plain) else { return Ok(Vec::new()) };
    let cut =
        |end| Step { op: Op::SetAttr(v1::SetAttr { size: Some(end), ..*whole }), rest: Op::SetAttr(*whole) };
    let ends = ends(link, whole.ino, size, u64::MAX).await?;
    Ok(ends.into_iter().rev().map(cut).collect())
}

/// Of a hole that is made.
async fn holes(link: &Link, whole: &v1::Fallocate) -> io::Result<Vec<Step>> {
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

/// Where a range of a file is to be parted so that no part has too many pieces for one command.
async fn ends(link: &Link, ino: u64, mut from: u64, to: u64) -> io::Result<Vec<u64>> {
    let (kv, mut ends) = (link.term.kv(), Vec::new());
    let next = |from| state::slice_after(&*kv, InodeNo(ino), ByteOffset(from), ByteOffset(to), REAP_ROWS_MAX);
    while let Some(end) = next(from)? {
        from = end.get();
        ends.push(from);
        tokio::task::yield_now().await;
    }
    Ok(ends)
}
