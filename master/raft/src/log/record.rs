//! The records of the Raft log, their bodies as bytes, and the state that they add up to. No I/O.
//!
//! A payload's length has its own checksum. Without it, a flipped bit in a length would look like a record
//! cut off by the end of the file, and everything after it would be dropped as an unfinished write.

use crate::storage::raft_meta::{LogId, Vote};
use bytes::{Buf, BufMut, Bytes, TryGetError};
use dfs_proto::checksum::crc32c;
use openraft::CommittedLeaderId;

/// Marks the start of a payload, so that complete entries can be found after a damaged one.
pub(super) const PAYLOAD_MAGIC: [u8; 4] = *b"dfsR";
/// The bytes of an entry before that: its kind and its log id.
pub(super) const BEFORE_PAYLOAD: usize = 4 + 24;
/// The longest payload: a batch and its protobuf framing.
const PAYLOAD_MAX: usize = 64 << 20;
const STATE_VERSION: u8 = 1;

mod kind {
    pub const VOTE: u32 = 0;
    pub const ENTRY: u32 = 1;
    pub const COMMIT: u32 = 2;
    pub const TRUNCATE: u32 = 3;
    pub const PURGE: u32 = 4;
    pub const STATE: u32 = 5;
}

/// An entry's payload: its kind (see `codec.rs`) and bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredPayload {
    pub kind: u32,
    pub data: Bytes,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Record {
    Vote(Vote),
    Entry(LogId, StoredPayload),
    Commit(LogId),
    /// Removes the entries after this one.
    Truncate(Option<LogId>),
    /// Removes the entries up to and including this one.
    Purge(LogId),
    /// Begins each file, so that the earlier files can be removed.
    State(LogState),
}

/// What the log knows besides its entries.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogState {
    pub vote: Option<Vote>,
    /// The last entry, or the last purged one.
    pub last: Option<LogId>,
    /// All entries up to this one are committed; later ones may be, too.
    pub committed: Option<LogId>,
    pub purged: Option<LogId>,
}

/// Why bytes are not the next record of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum RecordError {
    #[error("the record is incomplete")]
    Incomplete,
    #[error("a checksum is wrong")]
    Checksum,
    #[error("the record is malformed")]
    Malformed,
    #[error("the record does not follow from the earlier ones")]
    OutOfOrder,
}

impl From<TryGetError> for RecordError {
    fn from(_: TryGetError) -> Self {
        Self::Incomplete
    }
}

impl LogState {
    /// The state after a record.
    pub(super) fn after(self, record: &Record) -> Result<Self, RecordError> {
        let is_next = |id: &LogId| self.last.is_none_or(|last| last < *id && id.index == last.index + 1);
        match record {
            Record::Vote(vote) if Some(*vote) >= self.vote => Ok(Self { vote: Some(*vote), ..self }),
            Record::Entry(id, _) if is_next(id) => Ok(Self { last: Some(*id), ..self }),
            Record::Commit(id) if (self.committed..=self.last).contains(&Some(*id)) => {
                Ok(Self { committed: Some(*id), ..self })
            }
            Record::Truncate(kept) if *kept >= self.committed => {
                Ok(Self { last: self.last.min(*kept), ..self })
            }
            Record::Purge(id) => {
                Ok(Self { purged: self.purged.max(Some(*id)), last: self.last.max(Some(*id)), ..self })
            }
            Record::State(state) if *state == self => Ok(self),
            _ => Err(RecordError::OutOfOrder),
        }
    }
}

impl Record {
    /// Appends the body: the kind and the fields, big endian.
    pub fn encode(&self, to: &mut Vec<u8>) {
        match self {
            Self::Vote(vote) => {
                to.put_u32(kind::VOTE);
                put_vote(to, vote);
            }
            Self::Entry(id, payload) => {
                to.put_u32(kind::ENTRY);
                put_id(to, id);
                put_payload_header(to, payload.kind, payload.data.len());
                to.put_slice(&payload.data);
            }
            Self::Commit(id) => {
                to.put_u32(kind::COMMIT);
                put_id(to, id);
            }
            Self::Truncate(kept) => {
                to.put_u32(kind::TRUNCATE);
                put_option(to, kept.as_ref(), put_id);
            }
            Self::Purge(id) => {
                to.put_u32(kind::PURGE);
                put_id(to, id);
            }
            Self::State(state) => {
                to.put_u32(kind::STATE);
                to.put_u8(STATE_VERSION);
                put_option(to, state.vote.as_ref(), put_vote);
                for id in [state.last, state.committed, state.purged] {
                    put_option(to, id.as_ref(), put_id);
                }
                // Reserved.
                to.put_u8(0);
            }
        }
    }

    /// Takes a body from the front of `from`.
    pub fn decode(from: &mut &[u8]) -> Result<Self, RecordError> {
        match from.try_get_u32()? {
            kind::VOTE => Ok(Self::Vote(get_vote(from)?)),
            kind::ENTRY => Ok(Self::Entry(get_id(from)?, get_payload(from)?)),
            kind::COMMIT => Ok(Self::Commit(get_id(from)?)),
            kind::TRUNCATE => Ok(Self::Truncate(get_option(from, get_id)?)),
            kind::PURGE => Ok(Self::Purge(get_id(from)?)),
            kind::STATE => Ok(Self::State(get_state(from)?)),
            _ => Err(RecordError::Malformed),
        }
    }
}

fn put_id(to: &mut Vec<u8>, id: &LogId) {
    to.put_u64(id.leader_id.term);
    to.put_u64(id.leader_id.node_id);
    to.put_u64(id.index);
}

fn get_id(from: &mut &[u8]) -> Result<LogId, RecordError> {
    let leader = CommittedLeaderId::new(from.try_get_u64()?, from.try_get_u64()?);
    let index = from.try_get_u64()?;
    // Every entry has a next index.
    if index == u64::MAX { Err(RecordError::Malformed) } else { Ok(LogId::new(leader, index)) }
}

fn put_vote(to: &mut Vec<u8>, vote: &Vote) {
    to.put_u64(vote.leader_id().term);
    to.put_u64(vote.leader_id().node_id);
    to.put_u8(vote.is_committed().into());
}

fn get_vote(from: &mut &[u8]) -> Result<Vote, RecordError> {
    let term = from.try_get_u64()?;
    let node = from.try_get_u64()?;
    Ok(if get_flag(from)? { Vote::new_committed(term, node) } else { Vote::new(term, node) })
}

fn get_flag(from: &mut &[u8]) -> Result<bool, RecordError> {
    match from.try_get_u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(RecordError::Malformed),
    }
}

fn put_option<T>(to: &mut Vec<u8>, value: Option<&T>, put: fn(&mut Vec<u8>, &T)) {
    to.put_u8(value.is_some().into());
    if let Some(value) = value {
        put(to, value);
    }
}

fn get_option<T>(
    from: &mut &[u8],
    get: fn(&mut &[u8]) -> Result<T, RecordError>,
) -> Result<Option<T>, RecordError> {
    get_flag(from)?.then(|| get(from)).transpose()
}

fn put_payload_header(to: &mut Vec<u8>, kind: u32, length: usize) {
    let start = to.len();
    to.put_slice(&PAYLOAD_MAGIC);
    to.put_u32(kind);
    to.put_u32(length.try_into().expect("an entry fits into a message"));

    let checksum = crc32c(&to[start..]);
    to.put_u32(checksum);
}

fn get_payload(from: &mut &[u8]) -> Result<StoredPayload, RecordError> {
    let mut header = from.split_off(..12).ok_or(RecordError::Incomplete)?;
    if from.try_get_u32()? != crc32c(header) {
        return Err(RecordError::Checksum);
    }

    let magic = header.get_u32().to_be_bytes();
    let kind = header.get_u32();
    let length = header.get_u32() as usize;
    if magic != PAYLOAD_MAGIC || length > PAYLOAD_MAX {
        return Err(RecordError::Malformed);
    }

    let data = from.split_off(..length).ok_or(RecordError::Incomplete)?;
    Ok(StoredPayload { kind, data: Bytes::copy_from_slice(data) })
}

fn get_state(from: &mut &[u8]) -> Result<LogState, RecordError> {
    if from.try_get_u8()? != STATE_VERSION {
        return Err(RecordError::Malformed);
    }

    let state = LogState {
        vote: get_option(from, get_vote)?,
        last: get_option(from, get_id)?,
        committed: get_option(from, get_id)?,
        purged: get_option(from, get_id)?,
    };
    if get_flag(from)? { Err(RecordError::Malformed) } else { Ok(state) }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::codec::tests::any_log_id;
    use crate::log::tests::id;
    use proptest::option;
    use proptest::prelude::*;

    fn any_vote() -> impl Strategy<Value = Vote> {
        any::<(u64, u64, bool)>().prop_map(|(term, node, is_committed)| {
            if is_committed { Vote::new_committed(term, node) } else { Vote::new(term, node) }
        })
    }

    pub fn any_record() -> impl Strategy<Value = Record> {
        let ids = proptest::array::uniform3(option::of(any_log_id()));
        prop_oneof![
            any_vote().prop_map(Record::Vote),
            (any_log_id(), 0_u32..3, any::<Vec<u8>>())
                .prop_map(|(id, kind, data)| Record::Entry(id, StoredPayload { kind, data: data.into() })),
            any_log_id().prop_map(Record::Commit),
            option::of(any_log_id()).prop_map(Record::Truncate),
            any_log_id().prop_map(Record::Purge),
            (option::of(any_vote()), ids).prop_map(|(vote, [last, committed, purged])| {
                Record::State(LogState { vote, last, committed, purged })
            }),
        ]
    }

    #[test]
    fn a_record_that_would_undo_a_vote_or_a_commit_or_leave_a_gap_is_refused() {
        let vote = Some(Vote::new(2, 1));
        let state = LogState { vote, last: Some(id(5)), committed: Some(id(3)), purged: None };
        let entry = |id| Record::Entry(id, StoredPayload { kind: 0, data: Bytes::new() });

        for record in [
            Record::Vote(Vote::new(1, 1)),
            entry(id(5)),
            entry(id(7)),
            entry(LogId::new(CommittedLeaderId::new(0, 1), 6)),
            Record::Commit(id(2)),
            Record::Commit(id(6)),
            Record::Truncate(Some(id(2))),
            Record::State(LogState::default()),
        ] {
            assert_eq!(state.after(&record), Err(RecordError::OutOfOrder), "{record:?}");
        }

        assert_eq!(state.after(&entry(id(6))).unwrap().last, Some(id(6)));
        assert_eq!(state.after(&Record::Truncate(Some(id(3)))).unwrap().last, Some(id(3)));
        assert_eq!(state.after(&Record::Purge(id(9))).unwrap().last, Some(id(9)));
    }
}
