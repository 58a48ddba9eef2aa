//! Data plane: moves file contents between the client and the chunk daemons.
//!
//! Writes are buffered in memory and written back to chunks in the background ([`write`](mod@write)). Reads combine
//! chunks, caches and uncommitted writes ([`read`]).

pub mod read;
pub(crate) mod streams;
#[cfg(test)]
mod tests;
pub mod write;

use crate::async_meta::ordered_queue::QueuePosition;
#[doc(hidden)]
pub use crate::compat::data::*;
use crate::leases::Leases;
use crate::master::Master;
use bytes::{Bytes, BytesMut};
use dfs_env::Env;
use dfs_proto::limits;
use dfs_proto::v1::{self, Attr};
use dfs_proto::{ChunkId, FsResult, InodeNo};
use read::layout::LayoutTicket;
use read::{ReadState, Reader};
use std::sync::Arc;
use std::time::Duration;
pub use write::Under;
use write::driver::{Hooks, Writer};
use write::{PoolPolicy, Settings};

pub use write::attrs::AttrSet;
pub use write::core::Dirty;
pub use write::errors::WriteBackError;

/// The data plane's settings.
#[derive(Clone, Copy, Debug)]
pub struct DataConfig {
    /// Bytes that may wait in memory to be committed; writers wait beyond.
    pub write_memory: u64,
    /// Bytes of chunks kept in memory for reads.
    pub read_cache: u64,
    /// How long an append may make no progress before its chunk is given up and its bytes are sent elsewhere.
    pub append_progress: Duration,
    /// Most bytes read ahead for one open file; 0: none.
    pub readahead_bytes: u64,
    /// How long bytes may make no progress before the operation fails. None: for ever.
    pub operation_timeout: Option<Duration>,
    /// How old uncommitted bytes grow at most before they are synced and committed without being asked.
    pub write_behind: Duration,
    /// Whether sealed chunks on this machine are read without their daemon.
    pub local_reads: bool,
}

impl Default for DataConfig {
    fn default() -> Self {
        Self {
            write_memory: limits::WRITE_MEMORY,
            read_cache: limits::READ_CACHE,
            append_progress: Duration::from_millis(limits::APPEND_PROGRESS_MS),
            readahead_bytes: 16 << 20,
            operation_timeout: Some(Duration::from_millis(limits::OPERATION_MS)),
            write_behind: Duration::from_millis(limits::WRITE_BEHIND_MS),
            local_reads: true,
        }
    }
}

/// What the write side tells the read side.
struct ToReader(Arc<Reader>);

impl Hooks for ToReader {
    fn committed(&self, ino: InodeNo, slices: &[v1::CommitSlice], attr: Option<&Attr>) {
        self.0.committed(ino, slices, attr.map(|attr| attr.version));
    }

    fn keep(&self, chunk: ChunkId, offset: u64, bytes: Bytes) {
        self.0.keep(chunk, offset, bytes);
    }
}

/// The read and write paths of one client.
pub struct DataPlane {
    writer: Arc<Writer>,
    reader: Arc<Reader>,
}

impl DataPlane {
    /// Must be called within a tokio runtime: background work runs there, whoever calls later and from where.
    #[must_use]
    pub fn new(env: Env, master: Arc<dyn Master>, config: DataConfig, leases: Arc<Leases>) -> Arc<Self> {
        let settings = Settings {
            memory: config.write_memory,
            append_progress: config.append_progress,
            operation_timeout: config.operation_timeout.unwrap_or(Duration::ZERO),
            write_behind: config.write_behind,
        };
        let reader = Arc::new(Reader::new(&env, Arc::clone(&master), &config, leases));
        let hooks = Arc::new(ToReader(Arc::clone(&reader)));
        let writer = Writer::new(env, master, hooks, settings);
        Arc::new(Self { writer, reader })
    }

    /// Whether it is known without a question where all committed bytes of a file are.
    #[must_use]
    pub fn knows_layout(&self, attr: &Attr) -> bool {
        self.reader.knows_layout(attr)
    }

    /// Buffers bytes without waiting, from any thread. None: there is no memory now, call [`DataPlane::write`].
    ///
    /// # Errors
    /// An earlier error of the inode's bytes in the background, once; ErrorFileTooBig.
    #[must_use]
    pub fn try_write(&self, ino: InodeNo, offset: u64, data: &[u8]) -> Option<FsResult<()>> {
        self.writer.try_write(ino, offset, data)
    }

    /// Buffers bytes as long as a lease lasts; waits while memory is full. Answers how many it took. After an error a front
    /// part may have been taken.
    ///
    /// # Errors
    /// As [`DataPlane::try_write`], and ErrorIo when no memory came free within the operation time-out.
    pub async fn write(&self, ino: InodeNo, offset: u64, data: &[u8], under: Under<'_>) -> FsResult<usize> {
        self.writer.write(ino, offset, data, under).await
    }

    /// Waits until there may be memory for writes.
    ///
    /// # Errors
    /// ErrorIo when none came free within the operation time-out.
    pub async fn room(&self) -> FsResult<()> {
        self.writer.room().await
    }

    /// Returns when everything written to the inode so far is on disk on every replica and committed. Answers the
    /// attributes after the last commit; none if there was nothing to commit.
    ///
    /// # Errors
    /// ErrorNoSpace and ErrorIo after the operation time-out, or an earlier such error that nobody has seen. The bytes
    /// are dropped then. What the master answered to the commit.
    pub async fn flush(&self, ino: InodeNo) -> FsResult<Option<Attr>> {
        self.writer.flush(ino).await
    }

    /// Returns when everything written to the inode so far is durable: on disk on every replica, and in the logs of a majority of masters. They
    /// may still have to make it part of the file. `plain`: up to where the masters know the file, if it has no holes there, and this client has
    /// a write lease, which it does not give back before the file is whole. None: the masters make it part of the file before this returns.
    ///
    /// # Errors
    /// As [`DataPlane::flush`].
    pub async fn sync(&self, ino: InodeNo, plain: Option<u64>) -> Result<(), WriteBackError> {
        self.writer.sync(ino, plain).await
    }

    /// As [`DataPlane::sync`], for a write that returns when it is durable, or when it is committed if it `commits`: what it is answered the next
    /// sync or close is told, too.
    ///
    /// # Errors
    /// As [`DataPlane::flush`].
    pub async fn settle_write(&self, ino: InodeNo, commits: bool, plain: Option<u64>) -> FsResult<()> {
        self.writer.settle_write(ino, commits, plain).await
    }

    /// Starts to write an inode's bytes out. True: nothing suggests that they might not be stored, and nobody needs to wait. `size`:
    /// up to where the file is known to have no holes; None: it may have some.
    ///
    /// # Errors
    /// An earlier error of the inode, once.
    pub fn leave(&self, ino: InodeNo, size: Option<u64>) -> Result<bool, WriteBackError> {
        self.writer.leave(ino, size)
    }

    /// [`DataPlane::flush`] of every inode.
    ///
    /// # Errors
    /// The first one.
    pub async fn flush_all(&self) -> FsResult<()> {
        self.writer.flush_all().await
    }

    /// How many commits went to the masters beside their bytes.
    #[must_use]
    pub fn noted(&self) -> u64 {
        self.writer.noted()
    }

    /// [`DataPlane::sync`] of every inode.
    ///
    /// # Errors
    /// The first one.
    pub async fn sync_all(&self) -> FsResult<()> {
        self.writer.sync_all().await
    }

    /// Whether everything is committed, and every error told.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.writer.is_clean()
    }

    /// What the inode's attributes show of bytes that are not committed.
    #[must_use]
    pub fn dirty(&self, ino: InodeNo) -> Option<Dirty> {
        self.writer.dirty(ino)
    }

    /// Whether bytes of a file wait that leave holes, or fill some: `dense` is how long it is if it is known to have none.
    #[must_use]
    pub fn moves_holes(&self, ino: InodeNo, dense: Option<u64>) -> bool {
        self.writer.moves_holes(ino, dense)
    }

    /// Whether the masters are still to hear what becomes of a commit of the inode that they have noted.
    #[must_use]
    pub fn is_undecided(&self, ino: InodeNo) -> bool {
        self.writer.is_undecided(ino)
    }

    /// Whether a crash of everything would lose nothing of an inode's bytes.
    #[must_use]
    pub fn is_durable(&self, ino: InodeNo) -> bool {
        self.writer.is_durable(ino)
    }

    /// Keeps attributes that somebody sets, to be committed with the bytes written before: they are on their way when this
    /// returns. False: there are none, and nothing was kept.
    #[must_use]
    pub fn set_attrs(&self, ino: InodeNo, cred: &v1::Cred, set: AttrSet) -> bool {
        self.writer.set_attrs(ino, cred, set)
    }

    /// Whether a program may be told of a change of an inode's names that comes after all that is written: that is certain to be stored soon.
    #[must_use]
    pub fn may_be_followed(&self, ino: InodeNo) -> bool {
        self.writer.may_be_followed(ino)
    }

    /// This change comes after everything that was written to the inode so far, which is stored soon: [`Master::followed`] is told then.
    pub fn follow(&self, ino: InodeNo, place: QueuePosition) {
        self.writer.follow(ino, place);
    }

    /// What waits for more to be stored together with is stored now.
    pub fn hurry(&self) {
        self.writer.hurry();
    }

    /// Keeps an error of an earlier flush that nobody was told of, for the next write or flush of the inode.
    pub fn keep_error(&self, ino: InodeNo, error: dfs_proto::FsError) {
        self.writer.keep_error(ino, error, false);
    }

    /// The inode's next commit clears suid, sgid and capabilities.
    pub fn kill_priv(&self, ino: InodeNo, writer: &v1::Cred) {
        self.writer.kill_priv(ino, writer);
    }

    /// Nobody has the inode open any more: what a write was to clear whose bytes never came stays.
    pub fn keep_priv(&self, ino: InodeNo) {
        self.writer.keep_priv(ino);
    }

    /// Which chunks the inode's bytes go into from now on: its attributes say so. 0 stands for the cluster's default.
    pub fn set_policy(&self, ino: InodeNo, attr: &Attr, defaults: crate::master::Defaults) {
        let replicas = if attr.replicas == 0 { defaults.replicas } else { attr.replicas };
        let chunk_size = if attr.chunk_size == 0 { defaults.chunk_size } else { attr.chunk_size };
        self.writer.set_policy(ino, PoolPolicy { replicas, chunk_size, min_replicas: attr.min_replicas });
    }

    /// Reads `[offset, offset + len)`, cut at the end of the file that `attr` tells of (uncommitted bytes included), of that
    /// version or a later one. Holes are zeros; bytes not committed yet show.
    ///
    /// # Errors
    /// ErrorIo when no replica has the bytes or none answers within the operation time-out, and the session's.
    pub async fn read(
        &self,
        ino: InodeNo,
        state: &ReadState,
        attr: &Attr,
        offset: u64,
        len: usize,
    ) -> FsResult<Bytes> {
        let len = usize::try_from(attr.size.saturating_sub(offset)).map_or(len, |left| left.min(len));
        if len == 0 {
            return Ok(Bytes::new());
        }
        // Looked at first: a commit that ends meanwhile moves bytes from here to the layout, never the other way.
        let dirty = self.writer.read(ino, offset, len);
        match &dirty[..] {
            [] => return self.reader.read(ino, state, attr, offset, len).await,
            [(at, bytes)] if *at == offset && bytes.len() == len => return Ok(bytes.clone()),
            _ => {}
        }
        let index = |at: u64| usize::try_from(at - offset).expect("within the read");
        let end = offset + len as u64;
        let mut data = BytesMut::zeroed(len);
        let mut at = offset;
        for (start, bytes) in dirty.iter().chain(std::iter::once(&(end, Bytes::new()))) {
            if at < *start {
                let gap = self.reader.read(ino, state, attr, at, index(*start) - index(at)).await?;
                // Fewer where the file has become shorter.
                data[index(at)..index(at) + gap.len()].copy_from_slice(&gap);
            }
            data[index(*start)..index(*start) + bytes.len()].copy_from_slice(bytes);
            at = start + bytes.len() as u64;
        }
        Ok(data.freeze())
    }

    /// To be called before the master is asked something that it answers with a layout, too.
    #[must_use]
    pub fn asking(&self) -> LayoutTicket {
        self.reader.asking()
    }

    /// A file is opened to read whose layout is not known. Whether those of the files beside it will be wanted, too.
    #[must_use]
    pub fn reads_on(&self, ino: InodeNo) -> bool {
        self.reader.reads_on(ino)
    }

    /// Takes note of an answer of the master about the file from its beginning ([`v1::Opened`]).
    pub fn learn_layout(&self, ino: InodeNo, layout: &v1::Layout, asked: LayoutTicket) {
        self.reader.learn_layout(ino, layout, asked);
    }

    /// The inode's committed bytes have changed otherwise than by writes through here: truncated, cloned, punched.
    pub fn forget_layout(&self, ino: InodeNo) {
        self.reader.forget_layout(ino);
    }

    /// Whether the masters give no room for the inode's bytes at the moment.
    #[must_use]
    pub fn lacks_room(&self, ino: InodeNo) -> bool {
        self.writer.lacks_room(ino)
    }

    /// The inode is unlinked and closed: its bytes need not be written, unless a change comes after them.
    pub fn abandon(&self, ino: InodeNo) {
        self.writer.abandon(ino);
        self.reader.forget_layout(ino);
    }

    /// The inode's bytes cannot be written, or need not be.
    pub fn discard(&self, ino: InodeNo) {
        self.writer.discard(ino);
        self.reader.forget_layout(ino);
    }

    /// The host that this client runs on: replicas there are read first.
    pub fn prefer_host(&self, host: &str) {
        self.reader.peers().set_host(host);
    }

    /// How often bytes were read from this machine's disks, without a daemon.
    #[must_use]
    pub fn reads_here(&self) -> crate::ShortCircuitReads {
        self.reader.reads_here()
    }

    /// How many reads were sent to chunk daemons.
    #[must_use]
    pub fn reads_asked(&self) -> u64 {
        self.reader.reads_asked()
    }
}
