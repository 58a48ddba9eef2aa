//! Steps of the state's time, which otherwise only rises with the commands' stamps.
//!
//! A step back leaves times in the future. Each kind is corrected when it must be:
//!
//! | rows | when |
//! |---|---|
//! | backup holds | at once, or they would not cover the chunks that become idle next (I14) |
//! | idle chunks, ended sessions, trash | a page with each command; until then they only expire late |
//! | inodes | by their next mutation, which recalls their leases anyway |
//! | audit records | never, because of their hash chain; searches use the list of rewinds |

use crate::state::context::ApplyContext;
use crate::state::dedup::ended_sessions;
use crate::state::keys::{self, tag};
use crate::state::retention;
use crate::state::rows::{OpResult, decode, number};
use dfs_proto::SessionId;
use dfs_proto::limits::BACKUP_HOLDS_MAX;
use dfs_proto::v1::system_answer::Body;
use dfs_proto::v1::{self, BackupHold, EndedRow, TimeRewind, Timestamp, TrashRow};
use std::io;

const REWINDS_MAX: usize = 8;
const PAGE: usize = 512;
/// In key order.
const RESTAMPED_TABLES: [u8; 3] = [tag::IDLE, tag::ENDED_AT, tag::TRASH];

pub(in crate::state) fn set(s: &mut ApplyContext<'_>, op: &v1::SetTime) -> OpResult<Body> {
    s.cluster.time.get_or_insert_default().skips.clone_from(&op.skips);

    s.advance_time(op.advance_to_ms.map(Timestamp::from_millis));
    if let Some(to_ms) = op.rewind_to_ms.filter(|to_ms| *to_ms < s.now.millis()) {
        rewind(s, to_ms)?;
    }
    restamp_page(s)?;

    s.cluster.time.take_if(|steps| *steps == v1::TimeSteps::default());
    Ok(Body::Empty(v1::Empty {}))
}

fn rewind(s: &mut ApplyContext<'_>, to_ms: u64) -> io::Result<()> {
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
            let restamped = BackupHold { taken: Some(s.now), ..hold };
            s.tx.delete(retention::key_of(&hold));
            s.tx.put_row(retention::key_of(&restamped), &restamped);
        }
    }
    super::automatic_backups::rewind(s)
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
