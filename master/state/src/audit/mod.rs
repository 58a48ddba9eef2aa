//! The audit log and the intrusion alerts in the replicated state (`docs/design/security.md`).
//!
//! The command that makes a change also writes its record, so the log has each change exactly once.
//!
//! Only the state machine knows whether a change succeeded, and under which path. A file beside the Raft log
//! would need its own replication, recovery and backup.

pub(super) mod change;
pub mod feed;
pub mod paths;
pub(super) mod places;
pub mod read;
pub mod viewer;

pub use super::ops::history::protection;

use super::context::ApplyContext;
use super::keys::{self, tag};
use super::ops::history::{alert_snapshots, snapshots};
use super::rows::{OpResult, number, refused};
use dfs_proto::v1::system_answer::Body;
use dfs_proto::v1::{self, AlertsRow, ErrorCode, SnapshotRow, Timestamp, alert, audit_step};
use prost::Message;
use std::io;

/// A block ends once it has about this size: the state store works best with small values.
const BLOCK_BYTES: usize = 8 << 10;
/// The size of a record without its paths, roughly.
const RECORD_BYTES: usize = 64;
/// The most blocks that one command deletes.
const TRIM_MAX: usize = 512;
const ALERTS_KEY: [u8; 1] = [tag::ALERTS];

fn key(first: u64) -> Vec<u8> {
    keys::key(tag::AUDIT, &[first], &[])
}

/// Writes the records of a batch.
pub(super) fn flush(s: &mut ApplyContext<'_>) {
    let mut records = std::mem::take(&mut s.audit_records).into_iter();
    while records.len() > 0 {
        let mut block = Vec::new();
        let mut bytes = 0;
        while bytes < BLOCK_BYTES
            && let Some(record) = records.next()
        {
            bytes += RECORD_BYTES + record.path.len() + record.new_path.len();
            bytes += record.places.iter().map(Message::encoded_len).sum::<usize>();
            block.push(record);
        }
        let log = s.cluster.audit.get_or_insert_default();
        s.tx.put(key(log.next), log.append(s.now.millis(), block));
    }
}

pub(super) fn step(s: &mut ApplyContext<'_>, step: &v1::AuditStep) -> OpResult<Body> {
    match &step.op {
        // This changes no row that a snapshot needs, so it runs once and is never rolled back.
        Some(audit_step::Op::Append(append)) => s.audit_records.extend_from_slice(&append.records),
        Some(audit_step::Op::Trim(before)) => trim(s, *before)?,
        Some(audit_step::Op::SetAlerts(row)) => set_alerts(s, row)?,
        Some(audit_step::Op::UnlockSnapshot(id)) => unlock_snapshot(s, *id)?,
        None => return refused(ErrorCode::ErrorNotSupported, "a command this master does not know"),
    }
    Ok(Body::Empty(v1::Empty {}))
}

fn trim(s: &mut ApplyContext<'_>, before: u64) -> io::Result<()> {
    let log = s.cluster.audit.get_or_insert_default();
    let blocks = s.tx.collect(&(key(log.first), key(log.next)), TRIM_MAX + 1, |key, value| {
        Ok((number(key, 0)?, value.len() as u64))
    })?;
    let count = blocks.partition_point(|(first, _)| *first < before).min(TRIM_MAX);
    for (first, bytes) in &blocks[..count] {
        s.tx.delete(key(*first));
        log.bytes = log.bytes.saturating_sub(*bytes);
    }
    (log.first, log.bytes) = blocks.get(count).map_or((log.next, 0), |(first, _)| (*first, log.bytes));
    Ok(())
}

fn set_alerts(s: &mut ApplyContext<'_>, row: &AlertsRow) -> OpResult<()> {
    if row.version != s.tx.row::<AlertsRow>(&ALERTS_KEY)?.unwrap_or_default().version + 1 {
        return refused(ErrorCode::ErrorConflict, "the alerts were changed concurrently");
    }
    s.tx.put_row(ALERTS_KEY.into(), row);
    s.cluster.audit.get_or_insert_default().pauses_expiry =
        row.alerts.iter().any(|alert| alert.open && alert.rule() == alert::Rule::MassChange);
    Ok(())
}

fn unlock_snapshot(s: &mut ApplyContext<'_>, id: u64) -> OpResult<()> {
    let row: AlertsRow = s.tx.row(&ALERTS_KEY)?.unwrap_or_default();
    let alert = row.alerts.iter().find(|alert| alert.id == id).ok_or(ErrorCode::ErrorNotFound)?;
    for snapshot in alert_snapshots::find(&s.tx, &s.hash_key, &row, alert)? {
        if snapshot.locked_until.is_some_and(|until| until != Timestamp::from_millis(alert.until_ms)) {
            return refused(ErrorCode::ErrorNotPermitted, "the lock of its snapshot was extended");
        }
        snapshots::put(s, &SnapshotRow { locked_until: None, ..snapshot });
    }
    Ok(())
}
