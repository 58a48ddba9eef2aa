//! The codec of the audit log: each block contains the hash of the one before it, and the log's state that of
//! the last.

use crate::access::digest;
use crate::v1::{AuditBlock, AuditRecord, AuditState};
use bytes::Bytes;
use prost::Message;

impl AuditState {
    /// Extends the log by a block, and returns the bytes to store.
    pub fn append(&mut self, time_ms: u64, records: Vec<AuditRecord>) -> Vec<u8> {
        let block = AuditBlock { first: self.next, time_ms, previous: self.head.clone(), records };
        let stored = block.encode_to_vec();
        self.next += block.records.len() as u64;
        self.bytes += stored.len() as u64;
        self.head = Bytes::copy_from_slice(&digest(&stored));
        stored
    }
}

/// Decodes a stored block.
///
/// # Errors
/// A line that says that it is corrupt.
pub fn decode(stored: &[u8]) -> Result<AuditBlock, String> {
    AuditBlock::decode(stored).map_err(|error| format!("a block of the audit log is corrupt: {error}"))
}

/// Verifies consecutive blocks.
#[derive(Default)]
pub struct Verifier {
    /// What the blocks so far add up to.
    seen: Option<AuditState>,
}

impl Verifier {
    /// Checks the next block. Returns the state of a log that would end with it.
    ///
    /// # Errors
    /// A line that names the damaged records. The verifier continues after them.
    pub fn add(&mut self, stored: &[u8]) -> Result<&AuditState, String> {
        let AuditBlock { first, previous, records, .. } = decode(stored)?;
        let seen = self.seen.get_or_insert_with(|| AuditState {
            first,
            next: first,
            head: previous.clone(),
            ..AuditState::default()
        });
        let linked = check_link(seen, first, &previous);
        seen.next = first.saturating_add(records.len() as u64);
        seen.head = Bytes::copy_from_slice(&digest(stored));
        linked.map(|()| &*seen)
    }

    /// Checks that the blocks include the whole log.
    ///
    /// # Errors
    /// As [`Self::add`].
    pub fn finish(&self, state: &AuditState) -> Result<(), String> {
        let first = self.seen.as_ref().map_or(state.next, |seen| seen.first);
        if first > state.first {
            return Err(format!("the audit log lacks records {} to {}", state.first, first - 1));
        }
        self.seen.as_ref().map_or(Ok(()), |seen| check_link(seen, state.next, &state.head))
    }
}

fn check_link(seen: &AuditState, next: u64, hash: &[u8]) -> Result<(), String> {
    if seen.next != next {
        return Err(format!("the audit log continues with record {next} instead of {}", seen.next));
    }
    if seen.head != hash {
        return Err(format!("the audit log was altered just before record {next}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn verify(blocks: &[Vec<u8>], state: &AuditState) -> Result<(), String> {
        let mut verifier = Verifier::default();
        blocks.iter().try_for_each(|block| verifier.add(block).map(drop))?;
        verifier.finish(state)
    }

    proptest! {
        #[test]
        fn blocks_round_trip_and_any_change_is_detected(
            paths in prop::collection::vec(any::<Vec<u8>>(), 1..6),
            at: usize,
            bit: usize,
        ) {
            let record =
                |path: &Vec<u8>| vec![AuditRecord { path: path.clone().into(), ..AuditRecord::default() }];
            let mut state = AuditState::default();
            let mut blocks: Vec<_> = paths.iter().map(|path| state.append(1, record(path))).collect();
            let at = at % blocks.len();
            prop_assert_eq!(decode(&blocks[at]).unwrap().records, record(&paths[at]));
            prop_assert_eq!(verify(&blocks, &state), Ok(()));
            let byte = bit / 8 % blocks[at].len();
            blocks[at][byte] ^= 1 << (bit % 8);
            prop_assert!(verify(&blocks, &state).is_err());
            blocks.remove(at);
            prop_assert!(verify(&blocks, &state).is_err());
        }
    }
}
