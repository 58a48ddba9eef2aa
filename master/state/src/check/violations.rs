//! The violations that a check has found: the first descriptions, and all subjects.

use crate::sort::{Decode, Encode, Table, Workspace};

/// The most violations that are described individually.
const TEXTS_MAX: usize = 1000;

/// The subject of a violation. Variants are in repair order: numbers before repairs that allocate one, slices
/// before the extents that they use, both before the chunks that count them, and names before the inodes that
/// count them.
pub enum Subject {
    Numbers,
    /// A key.
    Row(Vec<u8>),
    /// Inode and file offset.
    Slice(u64, u64),
    /// Chunk and offset.
    Extent(u64, u64),
    Chunk(u64),
    /// Parent, hash and name.
    Entry(u64, u64, Vec<u8>),
    /// A missing inode.
    Missing(u64),
    Inode(u64),
    /// A file whose replication factor exceeds that of one of its chunks.
    Wish(u64),
    Counters,
    /// Identity and end.
    LockCharge(u64, u64),
    /// A violation that cannot be repaired.
    Nothing,
}

impl Encode for Subject {
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Numbers => 0_u8.encode(out),
            Self::Row(key) => (1_u8, key).encode(out),
            Self::Slice(ino, at) => (2_u8, ino, at).encode(out),
            Self::Extent(chunk, at) => (3_u8, chunk, at).encode(out),
            Self::Chunk(chunk) => (4_u8, chunk).encode(out),
            Self::Entry(parent, hash, name) => (5_u8, parent, hash, name).encode(out),
            Self::Missing(ino) => (6_u8, ino).encode(out),
            Self::Inode(ino) => (7_u8, ino).encode(out),
            Self::Wish(ino) => (8_u8, ino).encode(out),
            Self::Counters => 9_u8.encode(out),
            Self::LockCharge(identity, until_s) => (10_u8, identity, until_s).encode(out),
            Self::Nothing => 11_u8.encode(out),
        }
    }
}

impl Decode for Subject {
    fn decode(bytes: &mut &[u8]) -> Self {
        match u8::decode(bytes) {
            0 => Self::Numbers,
            1 => Self::Row(Decode::decode(bytes)),
            2 => Self::Slice(u64::decode(bytes), u64::decode(bytes)),
            3 => Self::Extent(u64::decode(bytes), u64::decode(bytes)),
            4 => Self::Chunk(u64::decode(bytes)),
            5 => Self::Entry(u64::decode(bytes), u64::decode(bytes), Decode::decode(bytes)),
            6 => Self::Missing(u64::decode(bytes)),
            7 => Self::Inode(u64::decode(bytes)),
            8 => Self::Wish(u64::decode(bytes)),
            9 => Self::Counters,
            10 => Self::LockCharge(u64::decode(bytes), u64::decode(bytes)),
            _ => Self::Nothing,
        }
    }
}

pub struct Violations {
    texts: Vec<String>,
    /// One for each violation.
    pub subjects: Table<Subject>,
}

impl Violations {
    pub fn new(workspace: &Workspace) -> Self {
        Self { texts: Vec::new(), subjects: Table::new(workspace) }
    }

    #[cold]
    pub fn push(&mut self, subject: &Subject, what: impl Into<String>) {
        self.subjects.push(subject);
        if self.texts.len() < TEXTS_MAX {
            self.texts.push(what.into());
        }
    }

    #[inline]
    pub fn unless(&mut self, holds: bool, subject: &Subject, what: impl FnOnce() -> String) {
        if !holds {
            self.push(subject, what());
        }
    }

    pub fn into_texts(mut self) -> Vec<String> {
        let more = self.subjects.len() - self.texts.len() as u64;
        if more > 0 {
            self.texts.push(format!("and {more} more"));
        }
        self.texts
    }
}
