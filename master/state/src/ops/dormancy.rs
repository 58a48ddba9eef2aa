//! The rows of dormant sessions and contested locks. The leader decides their contents
//! (`namespace/dormancy/`); this module stores and loads them.

use super::session;
use crate::context::ApplyContext;
use crate::keys::{self, tag};
use crate::kv::{Kv, Tx};
use crate::rows::{OpResult, decode, number, refused};
use dfs_proto::v1::dormancy_step::{Begin, Op};
use dfs_proto::v1::system_answer::Body;
use dfs_proto::v1::{self, ContestedRow, DormancyClockRow, DormantRow, ErrorCode};
use dfs_proto::{InodeNo, SessionId};
use std::io;

/// Everything that is stored about dormant sessions.
#[derive(Debug, Default)]
pub struct Stored {
    pub clock_ms: u64,
    pub sessions: Vec<(SessionId, DormantRow)>,
    pub contested: Vec<(InodeNo, ContestedRow)>,
}

pub fn load(kv: &dyn Kv) -> io::Result<Stored> {
    let tx = Tx::new(kv);
    let sessions = tx.collect(&keys::table(tag::DORMANT), usize::MAX, |key, value| {
        Ok((SessionId(number(key, 0)?), decode(key, value)?))
    })?;
    let contested = tx.collect(&keys::table(tag::CONTESTED), usize::MAX, |key, value| {
        Ok((InodeNo(number(key, 0)?), decode(key, value)?))
    })?;
    Ok(Stored { clock_ms: clock_ms(&tx)?, sessions, contested })
}

/// The record of a dormant session.
pub fn record(kv: &dyn Kv, session: SessionId) -> io::Result<Option<DormantRow>> {
    Tx::new(kv).row(&keys::dormant(session))
}

fn clock_ms(tx: &Tx<'_>) -> io::Result<u64> {
    Ok(tx.row::<DormancyClockRow>(&keys::dormancy_clock())?.map_or(0, |clock| clock.now_ms))
}

pub(crate) fn step(s: &mut ApplyContext<'_>, step: &v1::DormancyStep) -> OpResult<Body> {
    let now_ms = clock_ms(&s.tx)?.max(step.now_ms);
    s.tx.put_row(keys::dormancy_clock(), &DormancyClockRow { now_ms });

    match &step.op {
        Some(Op::Begin(op)) => return begin(s, op),
        Some(Op::Contest(op)) => {
            s.tx.put_row(keys::contested(InodeNo(op.ino)), &op.row.clone().unwrap_or_default());
        }
        Some(Op::Remove(op)) => {
            op.sessions.iter().for_each(|session| s.tx.delete(keys::dormant(SessionId(*session))));
            op.contested.iter().for_each(|ino| s.tx.delete(keys::contested(InodeNo(*ino))));
        }
        None => return refused(ErrorCode::ErrorNotSupported, "a step this master does not know"),
    }
    Ok(Body::Empty(v1::Empty {}))
}

fn begin(s: &mut ApplyContext<'_>, op: &Begin) -> OpResult<Body> {
    let id = SessionId(op.session);
    // A repeat must neither replace the record nor bring back one that was removed.
    if let Some(row) = &op.row
        && s.tx.find_session(id)?.is_some()
    {
        s.tx.put_row(keys::dormant(id), row);
    }
    session::close(s, &v1::CloseSession { target: op.session, keep_answers: true })
}
