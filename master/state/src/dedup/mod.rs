//! Request deduplication: makes every mutation idempotent under retries (I6). Results are recorded by OpId =
//! (session, sequence).
//!
//! ```text
//!   sequence  ──────────────|────────────────────────────▶
//!              forgotten    ^ floor    answers kept, with holes
//! ```
//!
//! The floor is the client's lowest unanswered sequence, and at most DEDUP_WINDOW behind the newest. No
//! result is kept below it, so a command below it is refused. A mutation that an earlier session of the
//! client applied gets its original result (`ended_sessions.rs`).

pub(crate) mod ended_sessions;

use super::context::ApplyContext;
use super::keys;
use dfs_proto::limits::DEDUP_WINDOW;
use dfs_proto::v1::{self, ErrorCode, answer};
use dfs_proto::{FsError, SessionId};
use ended_sessions::Known;
use std::io;

/// Up to this many results are deleted without a scan for which exist; queries have none.
const FEW: u64 = 16;

/// Runs a mutation unless its OpId already has a stored result.
pub fn once(
    state: &mut ApplyContext<'_>,
    command: &v1::Command,
    run: impl FnOnce(&mut ApplyContext<'_>) -> io::Result<v1::Answer>,
) -> io::Result<v1::Answer> {
    if command.session == 0 {
        return run(state);
    }

    let session = SessionId(command.session);
    let Some(mut row) = state.tx.find_session(session)? else {
        return Ok(failure(ErrorCode::ErrorSessionExpired, format!("session {session} does not exist")));
    };

    raise_floor(state, session, &mut row, command)?;
    if command.seq < row.lowest_unanswered {
        return Ok(failure(
            ErrorCode::ErrorConflict,
            format!("request {} was answered long ago", command.seq),
        ));
    }

    let key = keys::answer(session, command.seq);
    if let Some(recorded) = state.tx.row::<v1::Answer>(&key)? {
        return Ok(recorded);
    }

    let answer = match ended_sessions::known(state, &command.earlier, command.seq)? {
        Known::Answered(answer) => *answer,
        Known::Never => {
            let needs = command.behind.as_ref().map_or(0, |behind| behind.needs);
            if needs != 0 && !is_done(state.tx.row(&keys::answer(session, needs))?.as_ref()) {
                // Nothing is stored: the client sends it again.
                let text = format!("commit {needs}, which comes before it, was not made");
                return Ok(failure(ErrorCode::ErrorHeldBack, text));
            }
            run(state)?
        }
        // The earlier session may still apply it. Nothing is stored, and the client retries.
        Known::NotYet => {
            let text = "a session in which the change was sent has not ended yet";
            return Ok(failure(ErrorCode::ErrorUnavailable, text.to_owned()));
        }
        Known::Forgotten => failure(
            ErrorCode::ErrorIo,
            "the session expired before the answer came, and is not remembered: \
             the change may or may not have been made"
                .to_owned(),
        ),
    };

    if command.goes_on {
        // Only the last step stores its result.
        return Ok(answer);
    }

    state.tx.put_row(key, &answer);
    state.tx.keep();
    Ok(answer)
}

/// Whether this is the result of a successful mutation.
pub fn is_done(recorded: Option<&v1::Answer>) -> bool {
    recorded.is_some_and(|answer| !matches!(answer.body, None | Some(answer::Body::Failure(_))))
}

/// Drops the results that the client has received.
fn raise_floor(
    state: &mut ApplyContext<'_>,
    session: SessionId,
    row: &mut v1::SessionRow,
    command: &v1::Command,
) -> io::Result<()> {
    let floor = command.lowest_unanswered.max(command.seq.saturating_sub(DEDUP_WINDOW as u64));
    if floor <= row.lowest_unanswered {
        return Ok(());
    }

    if floor - row.lowest_unanswered <= FEW {
        (row.lowest_unanswered..floor).for_each(|seq| state.tx.delete(keys::answer(session, seq)));
    } else {
        let answered = keys::answers(session, row.lowest_unanswered, floor);
        for key in state.tx.collect(&answered, usize::MAX, |key, _| Ok(key.to_vec()))? {
            state.tx.delete(key);
        }
    }

    row.lowest_unanswered = floor;
    state.tx.put_row(keys::session(session), row);
    state.tx.keep();
    Ok(())
}

fn failure(code: ErrorCode, message: String) -> v1::Answer {
    v1::Answer { body: Some(answer::Body::Failure(FsError::new(code, message).into())) }
}
