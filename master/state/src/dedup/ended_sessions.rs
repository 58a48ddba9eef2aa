//! Deduplication across sessions: the outcome of a mutation whose session ended before the client had the
//! response.
//!
//! The results of a session that ends without a goodbye are kept. No command of an ended session is applied,
//! so these results are final: a sequence with a result was applied, and one without never will be, and may
//! be retried in the client's next session. The end and the retry are both commands, so the log orders them.
//!
//! Results are kept for ENDED_SESSION_KEPT_S, and for the last ENDED_SESSIONS_MAX sessions.

use crate::context::ApplyContext;
use crate::keys::{self, tag};
use crate::rows::number;
use dfs_proto::SessionId;
use dfs_proto::limits::{ENDED_SESSION_KEPT_S, ENDED_SESSIONS_MAX};
use dfs_proto::v1::{self, Timestamp};
use std::io;

/// The maximum number of ended sessions that are dropped when another one ends.
const FORGOTTEN_AT_ONCE: usize = 8;

/// The outcome of a mutation in a client's earlier sessions.
pub enum Known {
    Answered(Box<v1::Answer>),
    /// None of them has applied it, and none ever will.
    Never,
    /// One of them has not ended yet.
    NotYet,
    /// One of them is no longer recorded, or never belonged to this client.
    Forgotten,
}

/// Looks up the outcome of a mutation.
pub fn known(state: &ApplyContext<'_>, earlier: &[v1::EarlierSession], seq: u64) -> io::Result<Known> {
    let mut known = Known::Never;
    for before in earlier {
        let session = SessionId(before.session);
        if let Some(row) = state.tx.find_session(session)? {
            known = if row.nonce == before.nonce { Known::NotYet } else { Known::Forgotten };
            continue;
        }

        let row: Option<v1::EndedRow> = state.tx.row(&keys::ended(session))?;
        match row.filter(|row| determines_outcome(row, before, seq)) {
            Some(_) => {
                if let Some(answer) = state.tx.row(&keys::answer(session, seq))? {
                    return Ok(Known::Answered(Box::new(answer)));
                }
            }
            None => return Ok(Known::Forgotten),
        }
    }

    Ok(known)
}

/// Whether the record of an ended session determines the outcome of mutation `seq`.
#[must_use]
pub fn determines_outcome(row: &v1::EndedRow, before: &v1::EarlierSession, seq: u64) -> bool {
    row.nonce == before.nonce && row.lowest_unanswered <= seq
}

/// Records that a session ended, and keeps its results.
pub fn keep(state: &mut ApplyContext<'_>, session: SessionId, row: &v1::SessionRow) -> io::Result<()> {
    let ended = v1::EndedRow {
        nonce: row.nonce,
        lowest_unanswered: row.lowest_unanswered,
        ended: Some(state.now),
        inos: row.inos.clone(),
    };
    state.tx.put_row(keys::ended(session), &ended);
    state.tx.put(keys::ended_at(seconds(state.now), session), Vec::new());
    forget_oldest(state)
}

/// Whether the results of an ended session are kept.
pub fn is_kept(state: &ApplyContext<'_>, session: SessionId) -> io::Result<bool> {
    Ok(state.tx.get(&keys::ended(session))?.is_some())
}

/// The second in which a session ended, which is its index key; 0 if the row has no time.
#[must_use]
pub fn second_of(row: &v1::EndedRow) -> u64 {
    row.ended.map_or(0, seconds)
}

fn seconds(time: Timestamp) -> u64 {
    u64::try_from(time.seconds).unwrap_or(0)
}

/// Drops expired sessions and the oldest ones above the limit, a few at a time: each may have thousands of
/// results.
fn forget_oldest(state: &mut ApplyContext<'_>) -> io::Result<()> {
    let oldest =
        seconds(Timestamp { seconds: state.now.seconds.saturating_sub(ENDED_SESSION_KEPT_S), nanos: 0 });
    let kept = state.tx.collect(&keys::table(tag::ENDED_AT), usize::MAX, |key, _| {
        Ok((number(key, 0)?, SessionId(number(key, 1)?)))
    })?;
    let surplus = kept.len().saturating_sub(ENDED_SESSIONS_MAX);
    let most = if state.takes_steps { FORGOTTEN_AT_ONCE } else { usize::MAX };
    for (place, (ended, session)) in kept.into_iter().enumerate().take(most) {
        if place >= surplus && ended >= oldest {
            break;
        }
        state.tx.delete(keys::ended_at(ended, session));
        state.tx.delete(keys::ended(session));
        for key in state.tx.collect(&keys::answers_of(session), usize::MAX, |key, _| Ok(key.to_vec()))? {
            state.tx.delete(key);
        }
    }

    Ok(())
}
