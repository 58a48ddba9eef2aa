//! The records of a journal. `docs/FORMATS.md` describes the format. Never reuse a tag.

use bytes::Bytes;
use dfs_proto::v1::{self, Attr, Cred, EarlierSession, Timestamp};

/// Numbers the changes in a journal, in the order in which programs made them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct EntryId(pub u64);

/// Whose journal it is. Only a client with the same values replays it.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Owner {
    #[prost(string, tag = "1")]
    pub cluster_id: String,
    /// A cluster that was restored from a backup has another, and gives out the same inode numbers again.
    #[prost(string, tag = "2")]
    pub history: String,
    /// 0: a client without a credential.
    #[prost(uint64, tag = "3")]
    pub identity: u64,
}

/// The secret from which a segment's key is derived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub(crate) enum KeySource {
    Plaintext = 0,
    /// One that the masters send with the welcome.
    Cluster = 1,
    /// The private key of the credential.
    Credential = 2,
}

/// The first frame of a segment. It is never encrypted.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Header {
    #[prost(message, required, tag = "1")]
    pub owner: Owner,
    /// The mount's root, below which conflicting data is saved.
    #[prost(uint64, tag = "2")]
    pub root: u64,
    #[prost(enumeration = "KeySource", tag = "3")]
    pub key_source: i32,
    /// Random, so that each segment has a key of its own.
    #[prost(bytes = "vec", tag = "4")]
    pub salt: Vec<u8>,
}

/// Every other frame.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Batch {
    #[prost(message, repeated, tag = "1")]
    pub records: Vec<Record>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Record {
    /// 0: it concerns no single entry.
    #[prost(uint64, tag = "1")]
    pub entry: u64,
    #[prost(oneof = "Body", tags = "2, 3, 4, 5, 6, 7")]
    pub body: Option<Body>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum Body {
    #[prost(message, tag = "2")]
    Change(Box<Change>),
    /// It replaces an earlier one of the same entry.
    #[prost(message, tag = "3")]
    Data(Box<Data>),
    #[prost(message, tag = "4")]
    Sent(Sent),
    #[prost(message, tag = "5")]
    Commit(Commit),
    /// The entry is stored, or was refused and dealt with.
    #[prost(message, tag = "6")]
    Done(v1::Empty),
    #[prost(message, tag = "7")]
    Renumbered(Renumbered),
}

/// An asynchronous metadata operation.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Change {
    #[prost(message, required, tag = "1")]
    pub cred: Cred,
    #[prost(message, required, tag = "2")]
    pub mutation: v1::Mutation,
    #[prost(message, required, tag = "3")]
    pub behind: v1::Behind,
    #[prost(message, optional, tag = "4")]
    pub previous_rights: Option<v1::Rights>,
    /// The session that acknowledged it, and that has reserved the number of a new inode.
    #[prost(message, required, tag = "5")]
    pub session: EarlierSession,
}

/// Everything that was buffered for a file at one moment.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Data {
    /// The file without the buffered changes.
    #[prost(message, required, tag = "1")]
    pub base: Attr,
    /// In file order.
    #[prost(message, repeated, tag = "2")]
    pub pieces: Vec<Piece>,
    /// The pieces are those of the entry's previous record.
    #[prost(bool, tag = "3")]
    pub has_same_pieces: bool,
    /// The data from this offset on was written with O_APPEND.
    #[prost(uint64, optional, tag = "4")]
    pub appended_from: Option<u64>,
    /// The time of the last write.
    #[prost(message, required, tag = "5")]
    pub mtime: Timestamp,
    #[prost(message, optional, tag = "6")]
    pub attrs: Option<Attrs>,
    /// The user whose write clears suid, sgid and capabilities.
    #[prost(message, optional, tag = "7")]
    pub kill_priv: Option<Cred>,
    /// Where each commit ends that was sent and may have been applied.
    #[prost(uint64, repeated, tag = "8")]
    pub commit_ends: Vec<u64>,
    #[prost(message, required, tag = "9")]
    pub writer: Cred,
    /// Who gets the copy after a conflict.
    #[prost(message, required, tag = "10")]
    pub recipient: Cred,
    #[prost(message, optional, tag = "11")]
    pub name: Option<Name>,
    /// A replay has adapted it to another client's change, which its times now include.
    #[prost(bool, tag = "12")]
    pub is_merged: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Piece {
    #[prost(uint64, tag = "1")]
    pub offset: u64,
    #[prost(bytes = "bytes", tag = "2")]
    pub bytes: Bytes,
}

/// Mode, owner and times that go to the masters with the data.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Attrs {
    #[prost(message, required, tag = "1")]
    pub set: v1::SetAttr,
    #[prost(message, required, tag = "2")]
    pub cred: Cred,
    #[prost(message, required, tag = "3")]
    pub ctime: Timestamp,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Name {
    #[prost(uint64, tag = "1")]
    pub parent: u64,
    #[prost(bytes = "bytes", tag = "2")]
    pub name: Bytes,
}

/// The entry's operation is about to be sent. The masters keep its result under these numbers.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Sent {
    #[prost(message, required, tag = "1")]
    pub session: EarlierSession,
    #[prost(uint64, tag = "2")]
    pub seq: u64,
}

/// A commit is about to be sent for a file that has an entry.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Commit {
    #[prost(uint64, tag = "1")]
    pub ino: u64,
    /// The end of its last slice in the file.
    #[prost(uint64, optional, tag = "2")]
    pub end: Option<u64>,
    /// The ctime that it gives the file, if it may overtake operations that were acknowledged before then.
    #[prost(message, optional, tag = "3")]
    pub ctime: Option<Timestamp>,
}

/// A replay is about to create an inode under a new number, because the old one is no longer reserved.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Renumbered {
    #[prost(uint64, tag = "1")]
    pub old: u64,
    #[prost(uint64, tag = "2")]
    pub new: u64,
}

impl Record {
    pub fn of(entry: EntryId, body: Body) -> Self {
        Self { entry: entry.0, body: Some(body) }
    }

    pub fn general(body: Body) -> Self {
        Self { entry: 0, body: Some(body) }
    }

    /// Whether it is a change that a program made, as opposed to a note on one.
    pub fn is_from_program(&self) -> bool {
        match &self.body {
            Some(Body::Change(_)) => true,
            Some(Body::Data(data)) => !data.is_merged,
            _ => false,
        }
    }
}

impl Data {
    /// The time of its last change.
    pub fn ctime(&self) -> Timestamp {
        let set_at = self.attrs.as_ref().map(|attrs| attrs.ctime);
        later(self.mtime, set_at.unwrap_or(self.mtime))
    }

    pub fn to_pieces(&self) -> Vec<(u64, Bytes)> {
        self.pieces.iter().map(|piece| (piece.offset, piece.bytes.clone())).collect()
    }
}

impl From<(u64, Bytes)> for Piece {
    fn from((offset, bytes): (u64, Bytes)) -> Self {
        Self { offset, bytes }
    }
}

pub(crate) fn later(one: Timestamp, other: Timestamp) -> Timestamp {
    std::cmp::max_by_key(one, other, Timestamp::key)
}
