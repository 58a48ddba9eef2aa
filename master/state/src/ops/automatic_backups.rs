//! The list of automatic backups, with their holds.
//!
//! Such a hold covers the same chunks as that of an explicit backup ([`crate::retention`]). It is not
//! in their table, because it has no expiry time and must never be merged with one that does not give way.

use crate::context::ApplyContext;
use crate::keys::tag;
use crate::kv::{Kv, Tx};
use crate::rows::{OpResult, refused};
use dfs_proto::ChunkId;
use dfs_proto::v1::backup_step::Op;
use dfs_proto::v1::system_answer::Body;
use dfs_proto::v1::{self, AutomaticBackup, AutomaticBackupsRow, ErrorCode};
use std::io;

const KEY: [u8; 1] = [tag::AUTOMATIC_BACKUPS];

fn row(tx: &Tx<'_>) -> io::Result<AutomaticBackupsRow> {
    tx.row(&KEY).map(Option::unwrap_or_default)
}

pub fn read(kv: &dyn Kv) -> io::Result<AutomaticBackupsRow> {
    row(&Tx::new(kv))
}

/// Whether a backup that has its hold may refer to an idle chunk.
pub(crate) fn covers(tx: &Tx<'_>, chunk: ChunkId, idle_since_s: u64) -> io::Result<bool> {
    Ok(row(tx)?.backups.iter().any(|backup| {
        chunk.get() < backup.chunk_bound && backup.held_since_s.is_some_and(|since| since <= idle_since_s)
    }))
}

pub(crate) fn step(s: &mut ApplyContext<'_>, step: &v1::BackupStep) -> OpResult<Body> {
    let mut row = row(&s.tx)?;
    match &step.op {
        Some(Op::Begin(key)) => {
            s.cluster.last_hold = key.id.max(s.cluster.last_hold + 1);
            row.backups.retain(AutomaticBackup::is_complete);
            row.backups.push(AutomaticBackup {
                id: s.cluster.last_hold,
                term: key.term,
                taken_ms: s.now.millis(),
                held_since_s: Some(s.now.millis() / 1000),
                chunk_bound: u64::MAX,
                ..AutomaticBackup::default()
            });
        }
        Some(Op::Update(new)) => {
            // A hold that was released meanwhile must not return: its chunks may be gone.
            if let Some(old) = row.backups.iter_mut().find(|old| old.key() == new.key()) {
                *old = AutomaticBackup { held_since_s: old.held_since_s, ..new.clone() };
            }
        }
        Some(Op::Forget(id)) => row.backups.retain(|backup| backup.id != *id),
        None => return refused(ErrorCode::ErrorInvalid, "an unknown backup command"),
    }

    s.tx.put_row(KEY.to_vec(), &row);
    Ok(Body::Empty(v1::Empty {}))
}

/// Ends a backup's hold, and leaves it listed. False: no automatic backup has this id and a hold.
pub(crate) fn release(s: &mut ApplyContext<'_>, id: u64) -> io::Result<bool> {
    let mut row = row(&s.tx)?;
    let backup = row.backups.iter_mut().find(|backup| backup.id == id);
    let was_held = backup.and_then(|backup| backup.held_since_s.take()).is_some();
    if was_held {
        s.tx.put_row(KEY.to_vec(), &row);
    }
    Ok(was_held)
}

/// Follows a step back of the state's time, so that the holds cover the chunks that become idle next.
pub(crate) fn rewind(s: &mut ApplyContext<'_>) -> io::Result<()> {
    let Some(mut row) = s.tx.row::<AutomaticBackupsRow>(&KEY)? else { return Ok(()) };
    for since_s in row.backups.iter_mut().filter_map(|backup| backup.held_since_s.as_mut()) {
        *since_s = (s.now.millis() / 1000).min(*since_s);
    }
    s.tx.put_row(KEY.to_vec(), &row);
    Ok(())
}
