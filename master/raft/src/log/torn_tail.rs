//! Torn write detection: truncates a last record that a power loss left incomplete, and refuses any other
//! damage.
//!
//! A record is torn if one of its 512-byte sectors was never written, and so reads as zeroes, and no complete
//! record follows.

use super::disk::LogTypes;
use crate::startup::REMEDY;
use crate::storage::files::invalid;
use crate::storage::log_record::MAGIC;
use raft_log::codeq::Decode;
use raft_log::{RaftLogAction, RaftLogRecord, WALRecord};
use std::path::Path;
use std::{fs, io};

/// The bytes before a payload's magic number: record type and log id.
const BEFORE_MAGIC: usize = 4 + 24;
pub(super) const SECTOR: usize = 512;
/// All fields that determine a record's length lie within this many bytes of its start.
const LENGTHS_WITHIN: usize = 256;

/// Truncates a torn last record of the last log file. Leaves the cases that raft-log repairs itself: a record
/// cut off by the end of the file, and zeroes up to the end.
pub(super) fn cut_torn_tail(path: &Path) -> io::Result<()> {
    let bytes = fs::read(path)?;
    let mut at = 0;
    let error = loop {
        if at == bytes.len() {
            return Ok(());
        }
        let mut rest = &bytes[at..];
        match RaftLogRecord::<LogTypes>::decode(&mut rest) {
            // raft-log would take the vote and the end of the log from it, unchecked. It writes one here
            // only for `save_user_data` and `update_state`, which the master therefore must not call.
            Ok(WALRecord::Checkpoint(_)) if at > 0 => {
                return Err(invalid(format!(
                    "the Raft log is damaged at byte {at} of {}: \
                     this record belongs at the start of a file; {REMEDY}",
                    path.display(),
                )));
            }
            Ok(_) => at = bytes.len() - rest.len(),
            Err(error) => break error,
        }
    };

    let tail = &bytes[at..];
    let changed = || {
        invalid(format!(
            "the Raft log is damaged at byte {at} of {} ({error}): \
             it was written whole and has changed since; {REMEDY}",
            path.display(),
        ))
    };

    if is_one_bit_from_whole(tail) {
        return Err(changed());
    }
    let is_incomplete_last_record =
        error.kind() == io::ErrorKind::UnexpectedEof && find_record(&tail[1..]).is_none();
    if is_incomplete_last_record || tail.iter().all(|byte| *byte == 0) {
        return Ok(());
    }

    if let Some(distance) = find_record(&tail[1..]) {
        return Err(invalid(format!(
            "the Raft log is damaged at byte {at} of {} ({error}) and whole entries follow at byte {}: \
             refusing to drop them; {REMEDY}",
            path.display(),
            at + 1 + distance,
        )));
    }

    if !has_unwritten_sector(at, tail) {
        return Err(changed());
    }

    tracing::warn!(
        file = %path.display(),
        at,
        bytes = tail.len(),
        "cut off the last write of the Raft log, torn by a power loss"
    );
    let file = fs::OpenOptions::new().write(true).open(path)?;
    file.set_len(at as u64)?;
    file.sync_all()
}

/// Whether the tail is a complete record except for one flipped bit in the fields that determine its length.
/// Such a record may look cut off by the end of the file, like an unfinished write.
fn is_one_bit_from_whole(tail: &[u8]) -> bool {
    let mut bytes = tail.to_vec();
    // Type, log id, payload header; small records have nothing else.
    (0..tail.len().min(LENGTHS_WITHIN) * 8).any(|bit| {
        bytes[bit / 8] ^= 1 << (bit % 8);
        let mut rest = bytes.as_slice();
        let whole = RaftLogRecord::<LogTypes>::decode(&mut rest).is_ok() && has_no_entry(rest);
        bytes[bit / 8] ^= 1 << (bit % 8);
        whole
    })
}

/// Whether only complete commit records remain. They are written after entries.
fn has_no_entry(mut rest: &[u8]) -> bool {
    while !rest.is_empty() {
        let record = RaftLogRecord::<LogTypes>::decode(&mut rest);
        if !matches!(record, Ok(WALRecord::Action(RaftLogAction::Commit(_)))) {
            return false;
        }
    }
    true
}

/// Where the next whole entry begins.
fn find_record(bytes: &[u8]) -> Option<usize> {
    let magic = MAGIC.to_be_bytes();
    (BEFORE_MAGIC..bytes.len().saturating_sub(4)).find_map(|at| {
        if bytes[at..at + 4] != magic {
            return None;
        }
        let start = at - BEFORE_MAGIC;
        match RaftLogRecord::<LogTypes>::decode(&bytes[start..]) {
            Ok(WALRecord::Action(RaftLogAction::Append(..))) => Some(start),
            _ => None,
        }
    })
}

/// Whether a disk sector of `bytes` was never written. `at` is their offset in the file.
fn has_unwritten_sector(at: usize, bytes: &[u8]) -> bool {
    let first = (SECTOR - at % SECTOR).min(bytes.len());
    let (head, rest) = bytes.split_at(first);
    std::iter::once(head).chain(rest.chunks(SECTOR)).any(|sector| sector.iter().all(|byte| *byte == 0))
}
