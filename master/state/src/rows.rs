//! Typed rows: typed access to a transaction, the inode as a struct, and the error type of operations.

use super::keys;
use super::kv::Tx;
use super::preallocation::Preallocation;
use bytes::Bytes;
use dfs_proto::tree::InodeClass;
use dfs_proto::v1::{self, Attr, ErrorCode, Kind, Timestamp};
use dfs_proto::{ByteLen, ByteOffset, ChunkId, FsError, InodeNo, NodeId, SessionId};
use prost::Message;
use std::io;
use std::ops::ControlFlow;

/// FS_FL_USER_MODIFIABLE of linux/fs.h: the flags that chattr may change.
pub const FLAGS_MODIFIABLE: u32 = 0x0003_80ff;

/// Why an operation failed.
#[derive(Debug)]
pub enum OpError {
    /// The operation is not allowed or not possible: the command returns this error and writes nothing.
    Refused(FsError),
    /// The store failed or is corrupt: the whole batch stops, and none of it is applied.
    Broken(io::Error),
}

/// What an operation returns.
pub type OpResult<T> = Result<T, OpError>;

impl From<io::Error> for OpError {
    fn from(error: io::Error) -> Self {
        Self::Broken(error)
    }
}

impl From<FsError> for OpError {
    fn from(error: FsError) -> Self {
        Self::Refused(error)
    }
}

impl From<ErrorCode> for OpError {
    fn from(code: ErrorCode) -> Self {
        Self::Refused(code.into())
    }
}

/// A refusal with a message.
pub fn refused<T>(code: ErrorCode, message: impl Into<String>) -> OpResult<T> {
    Err(OpError::Refused(FsError::new(code, message)))
}

/// Separates refusals, which are results, from failures of the store.
pub fn answered<T>(result: OpResult<T>) -> io::Result<Result<T, FsError>> {
    match result {
        Ok(value) => Ok(Ok(value)),
        Err(OpError::Refused(error)) => Ok(Err(error)),
        Err(OpError::Broken(error)) => Err(error),
    }
}

/// The error for a corrupt row at `key`.
pub fn corrupt(key: &[u8], problem: impl std::fmt::Display) -> io::Error {
    let hex: String = key.iter().map(|byte| format!("{byte:02x}")).collect();
    io::Error::new(io::ErrorKind::InvalidData, format!("state row {hex}: {problem}"))
}

/// Reads a row's value as its message.
pub fn decode<M: Message + Default>(key: &[u8], value: &[u8]) -> io::Result<M> {
    M::decode(value).map_err(|error| corrupt(key, error))
}

/// The number at `index` of a key, which the table's layout requires to be there.
pub fn number(key: &[u8], index: usize) -> io::Result<u64> {
    keys::number(key, index).ok_or_else(|| corrupt(key, "the key is too short"))
}

impl Tx<'_> {
    /// The row at `key`.
    pub fn row<M: Message + Default>(&self, key: &[u8]) -> io::Result<Option<M>> {
        self.read(key, |value| decode(key, value))?.transpose()
    }

    pub fn put_row(&mut self, key: Vec<u8>, row: &impl Message) {
        self.put(key, row.encode_to_vec());
    }

    /// The keys of a range, at most `limit` of them.
    pub fn keys(&self, (from, to): &keys::KeyRange, limit: usize) -> io::Result<Vec<Vec<u8>>> {
        let mut found = Vec::new();
        if limit == 0 {
            return Ok(found);
        }

        self.scan_keys(from, to, &mut |key| {
            found.push(key.to_vec());
            if found.len() == limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        Ok(found)
    }

    /// The rows of a range, at most `limit` of them, each through `read`.
    pub fn collect<T>(
        &self,
        (from, to): &keys::KeyRange,
        limit: usize,
        mut read: impl FnMut(&[u8], &[u8]) -> io::Result<T>,
    ) -> io::Result<Vec<T>> {
        let mut rows = Vec::new();
        let mut failure = None;
        if limit == 0 {
            return Ok(rows);
        }

        self.scan(from, to, &mut |key, value| {
            match read(key, value) {
                Ok(row) => rows.push(row),
                Err(error) => failure = Some(error),
            }
            if failure.is_some() || rows.len() == limit {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        })?;

        failure.map_or(Ok(rows), Err)
    }

    /// An inode as it is stored in `value`.
    pub fn decode_inode(&self, key: &[u8], value: &[u8]) -> io::Result<Inode> {
        let row = match &self.cache {
            Some(cache) => cache.inodes.decode(value),
            None => v1::InodeRow::decode(value),
        };
        Inode::from_row(key, row.map_err(|error| corrupt(key, error))?)
    }

    /// The inode, or None where there is none of this number.
    pub fn find_inode(&self, ino: InodeNo) -> io::Result<Option<Inode>> {
        let key = keys::inode(ino);
        let Some(inode) = self.read(&key, |value| self.decode_inode(&key, value))? else { return Ok(None) };

        let mut inode = inode?;
        inode.ignores_flags = self.is_mirroring && inode.file_lock().is_none();
        if let Some(limit) = self.ctime_limit
            && inode.attr.ctime.is_some_and(|ctime| ctime.key() > limit.latest.key())
        {
            inode.attr.ctime = Some(limit.replacement);
        }
        Ok(Some(inode))
    }

    /// The inode; its absence is ESTALE, as it is for a handle whose file is gone: the kernel walks the path
    /// again.
    pub fn inode(&self, ino: InodeNo) -> OpResult<Inode> {
        match self.find_inode(ino)? {
            Some(inode) if !inode.is_retained() => Ok(inode),
            _ => refused(ErrorCode::ErrorStale, format!("inode {ino} does not exist")),
        }
    }

    pub fn put_inode(&mut self, inode: &Inode) {
        let value = match &self.cache {
            Some(cache) => cache.inodes.encode(inode.to_row()),
            None => inode.to_row().encode_to_vec(),
        };
        self.put(keys::inode(inode.ino()), value);
    }

    pub fn find_chunk(&self, chunk: ChunkId) -> io::Result<Option<v1::ChunkState>> {
        self.row(&keys::chunk(chunk))
    }

    pub fn put_chunk(&mut self, state: &v1::ChunkState) {
        self.put_row(keys::chunk(ChunkId(state.chunk)), state);
    }

    pub fn find_session(&self, session: SessionId) -> io::Result<Option<v1::SessionRow>> {
        let key = keys::session(session);
        let Some(cache) = &self.cache else { return self.row(&key) };
        let row = self.read(&key, |value| cache.sessions.decode(value))?;
        row.transpose().map_err(|error| corrupt(&key, error))
    }

    pub fn put_session(&mut self, session: SessionId, row: v1::SessionRow) {
        let value = match &self.cache {
            Some(cache) => cache.sessions.encode(row),
            None => row.encode_to_vec(),
        };
        self.put(keys::session(session), value);
    }

    /// The whole value of an xattr.
    pub fn xattr(&self, ino: InodeNo, name: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let parts = self.collect(&keys::xattr_parts(ino, name), usize::MAX, |_, value| Ok(value.to_vec()))?;
        Ok((!parts.is_empty()).then(|| parts.concat()))
    }

    pub fn put_xattr(&mut self, ino: InodeNo, name: &[u8], value: &[u8]) -> io::Result<()> {
        self.delete_xattr(ino, name)?;
        self.put(keys::xattr(ino, name, 0), value[..value.len().min(keys::XATTR_PART)].to_vec());
        for (part, bytes) in (0..).zip(value.chunks(keys::XATTR_PART)).skip(1) {
            self.put(keys::xattr(ino, name, part), bytes.to_vec());
        }
        Ok(())
    }

    /// Deletes an xattr; returns whether it existed.
    pub fn delete_xattr(&mut self, ino: InodeNo, name: &[u8]) -> io::Result<bool> {
        let old = self.keys(&keys::xattr_parts(ino, name), usize::MAX)?;
        let found = !old.is_empty();
        for key in old {
            self.delete(key);
        }
        Ok(found)
    }

    pub fn find_node(&self, node: NodeId) -> io::Result<Option<v1::NodeRow>> {
        self.row(&keys::node(node))
    }
}

/// An inode's row, with its required fields unwrapped.
#[derive(Debug, Clone, PartialEq)]
pub struct Inode {
    pub attr: Attr,
    /// A symlink's target.
    pub target: Bytes,
    /// The size of its xattr rows, which `usage/accounting.rs` maintains.
    pub xattr_bytes: u64,
    /// See `ops/namespace/xattr_list.rs`.
    pub xattr_list_bound: u32,
    /// The sum of the slices' lengths.
    pub mapped: ByteLen,
    pub preallocation: Preallocation,
    /// A commit that is stored but not yet applied: see `ops/data/prepared.rs`.
    pub prepared: Option<v1::Commit>,
    /// See `history/coverage.rs`.
    pub coverage: v1::Coverage,
    /// Of the latest removals from a directory, oldest first.
    pub tallies: Vec<v1::RemovalTally>,
    /// The entry through which its owner reaches it by number.
    pub trash_key: Option<v1::TrashKey>,
    pub trash_entries: u64,
    /// Only its trash entries keep it.
    pub trashed: bool,
    /// A file's lock, or a directory's pin: see `ops/object_lock/`.
    pub object_lock: Option<v1::LockRow>,
    /// See `ops/edits.rs`.
    pub is_overwritten: bool,
    pub backdated_edits: u64,
    /// See `usage/links/copies.rs`.
    pub copy_of: Option<InodeNo>,
    pub twin: Option<InodeNo>,
    pub bytes_in_parts: u64,
    /// Not stored. A mirror must follow its source also where the copy is immutable or append-only.
    pub ignores_flags: bool,
}

impl Inode {
    /// An inode without data.
    pub fn new(attr: Attr, target: Bytes) -> Self {
        Self {
            attr,
            target,
            xattr_bytes: 0,
            xattr_list_bound: 0,
            mapped: ByteLen(0),
            preallocation: Preallocation::default(),
            prepared: None,
            coverage: v1::Coverage::default(),
            tallies: Vec::new(),
            trash_key: None,
            trash_entries: 0,
            trashed: false,
            object_lock: None,
            is_overwritten: false,
            backdated_edits: 0,
            copy_of: None,
            twin: None,
            bytes_in_parts: 0,
            ignores_flags: false,
        }
    }

    pub fn from_row(key: &[u8], row: v1::InodeRow) -> io::Result<Self> {
        let attr = row.attr.ok_or_else(|| corrupt(key, "an inode without attributes"))?;
        let mapped = ByteLen(row.mapped_bytes);
        let preallocation = Preallocation::from_row(row.preallocation);
        Ok(Self {
            attr,
            target: row.target,
            xattr_bytes: row.xattr_bytes,
            xattr_list_bound: row.xattr_list_bound,
            mapped,
            preallocation,
            prepared: row.prepared,
            coverage: row.coverage.unwrap_or_default(),
            tallies: row.tallies,
            trash_key: row.trash_key,
            trash_entries: row.trash_entries,
            trashed: row.trashed,
            object_lock: row.object_lock,
            is_overwritten: row.is_overwritten,
            backdated_edits: row.backdated_edits,
            copy_of: (row.copy_of != 0).then_some(InodeNo(row.copy_of)),
            twin: (row.twin != 0).then_some(InodeNo(row.twin)),
            bytes_in_parts: row.bytes_in_parts,
            ignores_flags: false,
        })
    }

    pub fn to_row(&self) -> v1::InodeRow {
        v1::InodeRow {
            attr: Some(self.attr),
            target: self.target.clone(),
            xattr_bytes: self.xattr_bytes,
            xattr_list_bound: self.xattr_list_bound,
            mapped_bytes: self.mapped.get(),
            prepared: self.prepared.clone(),
            preallocation: self.preallocation.to_row(),
            coverage: Some(self.coverage).filter(|coverage| *coverage != v1::Coverage::default()),
            tallies: self.tallies.clone(),
            trash_key: self.trash_key,
            trash_entries: self.trash_entries,
            trashed: self.trashed,
            object_lock: self.object_lock,
            is_overwritten: self.is_overwritten,
            backdated_edits: self.backdated_edits,
            copy_of: self.copy_of.map_or(0, InodeNo::get),
            twin: self.twin.map_or(0, InodeNo::get),
            bytes_in_parts: self.bytes_in_parts,
        }
    }

    pub fn ino(&self) -> InodeNo {
        InodeNo(self.attr.ino)
    }

    /// Whether it exists only for the trash or for snapshots. Clients cannot address it, and it is not an
    /// orphan.
    pub fn is_retained(&self) -> bool {
        self.trashed || matches!(self.ino().class(), InodeClass::Holder(_))
    }

    pub fn kind(&self) -> Kind {
        self.attr.kind()
    }

    pub fn is_dir(&self) -> bool {
        self.kind() == Kind::Dir
    }

    pub fn is_file(&self) -> bool {
        self.kind() == Kind::File
    }

    pub fn file_lock(&self) -> Option<v1::LockRow> {
        self.object_lock.filter(|_| self.is_file())
    }

    pub fn has_flag(&self, flag: u32) -> bool {
        self.attr.flags & flag != 0 && !self.ignores_flags
    }

    /// Records a change of the inode's metadata, not of its content.
    pub fn changed(&mut self, now: Timestamp) {
        self.attr.changed(now);
    }

    /// The inode's content changed: a file's bytes, a directory's entries.
    pub fn modified(&mut self, now: Timestamp) {
        self.attr.modified(now);
    }

    /// Sets the mapped byte count and updates `blocks`.
    pub fn set_mapped(&mut self, mapped: ByteLen) {
        self.mapped = mapped;
        self.attr.blocks = self.blocks();
    }

    /// Records that a slice now maps a range that was a hole.
    pub fn fill(&mut self, at: ByteOffset, len: ByteLen) {
        self.preallocation.mapped(&(at.get()..(at + len).get()));
        self.set_mapped(ByteLen(self.mapped.get() + len.get()));
    }

    /// Changes the preallocated ranges and updates `blocks`.
    pub fn change_preallocation(&mut self, change: impl FnOnce(&mut Preallocation)) {
        let before = self.preallocation.unwritten();
        change(&mut self.preallocation);
        // Without preallocation the row must stay as level 1 writes it, even if `blocks` is corrupt.
        if self.preallocation.unwritten() != before {
            self.attr.blocks = self.blocks();
        }
    }

    /// The bytes that are written or preallocated.
    pub fn allocated(&self) -> u64 {
        self.mapped.get().saturating_add(self.preallocation.unwritten())
    }

    /// The correct value of `attr.blocks`.
    pub fn blocks(&self) -> u64 {
        self.allocated().div_ceil(512)
    }
}
