//! Steps of the state's time, which otherwise only rises with the commands' stamps.
//!
//! A step back leaves times in the future. Each kind is corrected when it must be:
//!
//! | rows | when |
//! |---|---|
//! | backup holds | at once, or they would not cover the chunks that become idle next (I14) |
//! | alerts, the locks of their snapshots, tier backups | at once: they are few |
//! | idle chunks, ended sessions, trash | a page with each command; until then they only expire late |
//! | inodes | by their next mutation, which recalls their leases anyway |
//! | audit records | never, because of their hash chain; searches use the list of rewinds |

use super::history::{alert_snapshots, snapshots};
use crate::context::ApplyContext;
use crate::dedup::ended_sessions;
use crate::keys::{self, tag};
use crate::retention;
use crate::rows::{OpResult, decode, number};
use crate::time::backup_dates;
use dfs_proto::SessionId;
use dfs_proto::limits::BACKUP_HOLDS_MAX;
use dfs_proto::v1::system_answer::Body;
use dfs_proto::v1::{self, AlertsRow, BackupHold, EndedRow, TimeRewind, Timestamp, TrashRow};
use std::io;

const REWINDS_MAX: usize = 8;
const PAGE: usize = 512;
/// How far the state's time may creep while it stands still.
const CREEP_MS: u64 = 1000;
/// In key order.
const RESTAMPED_TABLES: [u8; 3] = [tag::IDLE, tag::ENDED_AT, tag::TRASH];

pub(crate) fn set(s: &mut ApplyContext<'_>, op: &v1::SetTime) -> OpResult<Body> {
    s.cluster.time.get_or_insert_default().skips.clone_from(&op.skips);

    s.advance_time(op.advance_to_ms.map(Timestamp::from_millis));
    if let Some(to_ms) = op.rewind_to_ms.filter(|to_ms| *to_ms < s.now.millis()) {
        rewind(s, to_ms, op.follows_step)?;
    }
    restamp_page(s)?;

    s.cluster.time.take_if(|steps| *steps == v1::TimeSteps::default());
    Ok(Body::Empty(v1::Empty {}))
}

fn rewind(s: &mut ApplyContext<'_>, to_ms: u64, follows_step: bool) -> io::Result<()> {
    let standstill_ms = if follows_step { u64::MAX } else { s.now.millis().saturating_sub(CREEP_MS) };
    let next_record = s.cluster.audit.as_ref().map_or(0, |log| log.next);
    let steps = s.cluster.time.get_or_insert_default();
    if steps.rewinds.len() == REWINDS_MAX {
        steps.rewinds.remove(0);
    }
    steps.rewinds.push(TimeRewind { from_ms: s.now.millis(), to_ms, next_record });
    steps.restamp_from = vec![RESTAMPED_TABLES[0]].into();

    s.now = Timestamp::from_millis(to_ms);
    s.cluster.now = Some(s.now);

    for hold in s.tx.collect(&keys::table(tag::HOLD), BACKUP_HOLDS_MAX, decode::<BackupHold>)? {
        if is_future(s, hold.taken) {
            let restamped = restarted(hold, to_ms, standstill_ms);
            s.tx.delete(retention::key_of(&hold));
            s.tx.put_row(retention::key_of(&restamped), &restamped);
        }
    }
    super::automatic_backups::rewind(s)?;
    rewind_tier_backups(s)?;
    rewind_alerts(s)
}

/// A hold whose period begins again. One that was taken while the state's time stood still keeps its end,
/// which came from the corrected clock.
fn restarted(hold: BackupHold, now_ms: u64, standstill_ms: u64) -> BackupHold {
    let taken_ms = hold.taken.map_or(0, Timestamp::millis);
    let period_ms = hold.until.and_then(|until| until.millis().checked_sub(taken_ms));
    let until = match period_ms {
        Some(period_ms) if taken_ms < standstill_ms => Some(Timestamp::from_millis(now_ms + period_ms)),
        _ => hold.until,
    };
    BackupHold { taken: Some(Timestamp::from_millis(now_ms)), until, ..hold }
}

/// The alerts of the future, and their locks, begin again.
fn rewind_alerts(s: &mut ApplyContext<'_>) -> io::Result<()> {
    let now_ms = s.now.millis();
    let mut row: AlertsRow = s.tx.row(&[tag::ALERTS])?.unwrap_or_default();
    if row.alerts.iter().all(|alert| alert.raised_ms <= now_ms) {
        return Ok(());
    }

    let before = row.clone();
    for alert in row.alerts.iter_mut().filter(|alert| alert.raised_ms > now_ms) {
        let own_lock = Some(Timestamp::from_millis(alert.until_ms));
        alert.until_ms = now_ms + alert.until_ms.saturating_sub(alert.raised_ms);
        alert.raised_ms = now_ms;

        let taken = alert_snapshots::find(&s.tx, &s.hash_key, &before, alert)?;
        for mut snapshot in taken.into_iter().filter(|snapshot| snapshot.locked_until == own_lock) {
            snapshot.locked_since = Some(s.now);
            snapshot.locked_until = Some(Timestamp::from_millis(alert.until_ms));
            snapshots::put(s, &snapshot);
        }
    }

    row.version += 1;
    s.tx.put_row(vec![tag::ALERTS], &row);
    Ok(())
}

fn rewind_tier_backups(s: &mut ApplyContext<'_>) -> io::Result<()> {
    let old: v1::TiersRow = s.tx.row(&[tag::TIERS])?.unwrap_or_default();
    let mut new = old.clone();
    for tier in &mut new.tiers {
        backup_dates::rewind(tier, s.now.millis());
    }

    if new != old {
        new.version += 1;
        s.tx.put_row(vec![tag::TIERS], &new);
    }
    Ok(())
}

fn is_future(s: &ApplyContext<'_>, time: Option<Timestamp>) -> bool {
    time.is_some_and(|time| time.key() > s.now.key())
}

fn restamp_page(s: &mut ApplyContext<'_>) -> io::Result<()> {
    let from = s.cluster.time.get_or_insert_default().restamp_from.to_vec();
    let Some(&table) = from.first() else { return Ok(()) };

    let range = (from, keys::table(table).1);
    let rows = s.tx.collect(&range, PAGE + 1, |key, value| Ok((key.to_vec(), value.to_vec())))?;
    for (key, value) in rows.iter().take(PAGE) {
        restamp(s, key, value)?;
    }

    let next_table = RESTAMPED_TABLES.into_iter().find(|other| *other > table);
    let next = rows.get(PAGE).map_or_else(|| Vec::from_iter(next_table), |(key, _)| key.clone());
    s.cluster.time.get_or_insert_default().restamp_from = next.into();
    Ok(())
}

/// The row's real age is unknown, so its period begins again.
fn restamp(s: &mut ApplyContext<'_>, key: &[u8], value: &[u8]) -> io::Result<()> {
    let now = s.now;
    match key[0] {
        tag::IDLE if is_future(s, Some(decode(key, value)?)) => s.tx.put_row(key.to_vec(), &now),
        tag::ENDED_AT => {
            let session = SessionId(number(key, 1)?);
            let row = s.tx.row::<EndedRow>(&keys::ended(session))?;
            let Some(row) = row.filter(|row| is_future(s, row.ended)) else { return Ok(()) };

            let row = EndedRow { ended: Some(now), ..row };
            s.tx.delete(key.to_vec());
            s.tx.put(keys::ended_at(ended_sessions::second_of(&row), session), Vec::new());
            s.tx.put_row(keys::ended(session), &row);
        }
        tag::TRASH => {
            let row: TrashRow = decode(key, value)?;
            if is_future(s, row.deleted) {
                s.tx.put_row(key.to_vec(), &TrashRow { deleted: Some(now), ..row });
            }
        }
        _ => {}
    }
    Ok(())
}
