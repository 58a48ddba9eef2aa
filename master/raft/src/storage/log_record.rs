//! The record format of the Raft log: log ids, votes and payloads, as the log on disk and the simulated log
//! store them.
//!
//! A payload's length has its own checksum. Without it, a flipped bit in a length would look like a record
//! cut off by the end of the file, and everything after it would be dropped as an unfinished write.

use super::files::invalid;
use super::raft_meta::{LogId, Vote};
use bytes::Bytes;
use openraft::CommittedLeaderId;
use raft_log::codeq::{Decode, Encode};
use std::io::{self, Read};

/// Marks the start of a payload, so that complete records can be found after a damaged one.
pub(crate) const MAGIC: u32 = 0x6466_7352;
/// The longest payload: a batch and its protobuf framing.
const PAYLOAD_MAX: u32 = 64 << 20;

/// A log id as the log keeps it: term, node, index, in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredId(pub u64, pub u64, pub u64);

impl From<&LogId> for StoredId {
    fn from(id: &LogId) -> Self {
        Self(id.leader_id.term, id.leader_id.node_id, id.index)
    }
}

impl From<&StoredId> for LogId {
    fn from(id: &StoredId) -> Self {
        Self::new(CommittedLeaderId::new(id.0, id.1), id.2)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd)]
pub struct StoredVote(pub Vote);

/// An entry's payload: its kind (see `raft/codec.rs`) and bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredPayload {
    pub kind: u32,
    pub data: Bytes,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NoUserData;

fn read<const N: usize>(mut from: impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}

impl Encode for StoredId {
    fn encode<W: io::Write>(&self, mut to: W) -> io::Result<usize> {
        for number in [self.0, self.1, self.2] {
            to.write_all(&number.to_be_bytes())?;
        }
        Ok(24)
    }
}

impl Decode for StoredId {
    fn decode<R: Read>(mut from: R) -> io::Result<Self> {
        let mut next = || read::<8>(&mut from).map(u64::from_be_bytes);
        Ok(Self(next()?, next()?, next()?))
    }
}

impl Encode for StoredVote {
    fn encode<W: io::Write>(&self, mut to: W) -> io::Result<usize> {
        to.write_all(&self.0.leader_id().term.to_be_bytes())?;
        to.write_all(&self.0.leader_id().node_id.to_be_bytes())?;
        to.write_all(&[u8::from(self.0.is_committed())])?;
        Ok(17)
    }
}

impl Decode for StoredVote {
    fn decode<R: Read>(mut from: R) -> io::Result<Self> {
        let term = u64::from_be_bytes(read(&mut from)?);
        let node = u64::from_be_bytes(read(&mut from)?);
        match read::<1>(&mut from)? {
            [0] => Ok(Self(Vote::new(term, node))),
            [1] => Ok(Self(Vote::new_committed(term, node))),
            [other] => Err(invalid(format!("a vote with the flag {other}"))),
        }
    }
}

impl Encode for NoUserData {
    fn encode<W: io::Write>(&self, _: W) -> io::Result<usize> {
        Ok(0)
    }
}

impl Decode for NoUserData {
    fn decode<R: Read>(_: R) -> io::Result<Self> {
        Ok(Self)
    }
}

fn payload_header(kind: u32, length: u32) -> [u8; 16] {
    let mut header = [0; 16];
    header[..4].copy_from_slice(&MAGIC.to_be_bytes());
    header[4..8].copy_from_slice(&kind.to_be_bytes());
    header[8..12].copy_from_slice(&length.to_be_bytes());
    let sum = dfs_proto::checksum::crc32c(&header[..12]);
    header[12..].copy_from_slice(&sum.to_be_bytes());
    header
}

impl Encode for StoredPayload {
    fn encode<W: io::Write>(&self, mut to: W) -> io::Result<usize> {
        let length = u32::try_from(self.data.len()).map_err(invalid)?;
        to.write_all(&payload_header(self.kind, length))?;
        to.write_all(&self.data)?;
        Ok(16 + self.data.len())
    }
}

impl Decode for StoredPayload {
    fn decode<R: Read>(mut from: R) -> io::Result<Self> {
        let header = read::<16>(&mut from)?;
        let number = |at: usize| u32::from_be_bytes(header[at..at + 4].try_into().expect("four bytes"));
        let kind = number(4);
        let length = number(8);
        if header != payload_header(kind, length) || length > PAYLOAD_MAX {
            return Err(invalid("a damaged payload header"));
        }
        let mut data = vec![0; length as usize];
        from.read_exact(&mut data)?;
        Ok(Self { kind, data: data.into() })
    }
}
