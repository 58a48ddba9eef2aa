//! Checks that lease hints, stored results and the expiry index agree with their sessions.

use super::found::Tables;
use super::{Found, Subject, Violations};
use crate::keys;
use dfs_proto::SessionId;

pub fn check(found: &mut Found, violations: &mut Violations) {
    let tables = &found.tables;
    let mut open = tables.sessions.read();
    for (session, kind, bucket) in tables.leased.read().filter(|(session, ..)| !open.contains(session)) {
        let subject = match u32::try_from(bucket) {
            Ok(bucket) => Subject::Row(keys::leased(SessionId(session), kind, bucket)),
            Err(_) => Subject::Nothing,
        };
        violations.push(&subject, format!("leases of session {session}, which does not exist"));
    }

    let mut open = tables.sessions.read();
    for session in tables.dormant.read().filter(|session| open.contains(session)) {
        let row = Subject::Row(keys::dormant(SessionId(session)));
        violations.push(&row, format!("session {session} is both open and dormant"));
    }

    check_ended(tables, violations);
    check_answers(tables, violations);
}

fn check_ended(tables: &Tables, violations: &mut Violations) {
    let mut ended = tables.ended.read();
    for (session, seconds) in tables.ended_at.read() {
        let row = Subject::Row(keys::ended_at(seconds, SessionId(session)));
        violations.unless(ended.contains(&(session, seconds)), &row, || {
            format!("session {session}, which did not end at {seconds}, is scheduled for expiry")
        });
    }

    let mut open = tables.sessions.read();
    let mut scheduled = tables.ended_at.read();
    for (session, seconds, _) in tables.ended.read() {
        let right = scheduled.contains(&(session, seconds)) && !open.contains(&session);
        violations.unless(right, &Subject::Row(keys::ended(SessionId(session))), || {
            format!("session {session} has ended and is not scheduled for expiry, or has not ended")
        });
    }
}

fn check_answers(tables: &Tables, violations: &mut Violations) {
    let mut open = tables.sessions.read();
    let mut ended = tables.ended.read();
    for (session, seq) in tables.answers.read() {
        let row = Subject::Row(keys::answer(SessionId(session), seq));
        let running = open.get(&session).map(|(_, floor)| *floor);
        match running.or_else(|| ended.get(&session).map(|(.., floor)| *floor)) {
            None => violations.push(&row, format!("answer {seq} of session {session}, which does not exist")),
            Some(floor) => violations.unless(seq >= floor, &row, || {
                format!("answer {seq} of session {session} is below the deduplication floor")
            }),
        }
    }
}
