//! Data plane: moves file contents between the client and the chunk daemons.
//!
//! Writes are buffered in memory and written back to chunks in the background ([`write`](mod@write)). Reads
//! combine chunks, caches and uncommitted writes ([`read`]).

pub(crate) mod disk_cache;
pub(crate) mod encrypt;
pub mod read;
mod replacement;
pub(crate) mod streams;
#[cfg(test)]
mod tests;
pub mod write;

use crate::async_meta::ordered_queue::QueuePosition;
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
pub use write::errors::{DataError, DataResult, WriteBackError};

/// The data plane's settings.
#[derive(Clone, Copy, Debug)]
pub struct DataConfig {
    /// Limit on uncommitted bytes in memory. Writers block beyond it.
    pub write_memory: u64,
    /// Size of the block cache in bytes.
    pub read_cache: u64,
    /// How long an append may stall before its chunk is abandoned and its data is resent elsewhere.
    pub append_progress: Duration,
    /// As [`crate::ClientConfig::readahead`].
    pub readahead_bytes: u64,
    /// How long an operation may stall before it fails. None: forever.
    pub operation_timeout: Option<Duration>,
    /// The maximum age of uncommitted data before it is synced and committed in the background.
    pub write_behind: Duration,
    /// Whether sealed chunks on this machine are read directly from their files (short-circuit reads).
    pub local_reads: bool,
}

impl Default for DataConfig {
    fn default() -> Self {
        Self {
            write_memory: limits::WRITE_MEMORY,
            read_cache: limits::READ_CACHE,
            append_progress: Duration::from_millis(limits::APPEND_PROGRESS_MS),
            readahead_bytes: crate::ClientConfig::READAHEAD_AUTO,
            operation_timeout: Some(Duration::from_millis(limits::OPERATION_MS)),
            write_behind: Duration::from_millis(limits::WRITE_BEHIND_MS),
            local_reads: true,
        }
    }
}

/// Passes commits and committed data from the write path to the read path.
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
    /// Its calls return a [`DataError`] where those of this type return an `FsError`.
    pub(crate) writer: Arc<Writer>,
    pub(crate) reader: Arc<Reader>,
}

impl DataPlane {
    /// Must be called within a tokio runtime. Background work runs there, whichever thread makes later calls.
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

    /// Whether the file's committed layout is cached, or its end, which is all that a follower reads.
    #[must_use]
    pub fn knows_layout(&self, attr: &Attr) -> bool {
        self.reader.knows_layout(attr)
    }

    /// Buffers data without blocking, from any thread. None: the buffer is full, call [`DataPlane::write`].
    ///
    /// # Errors
    /// An earlier write-back error of the inode, once; ErrorFileTooBig.
    #[must_use]
    pub fn try_write(&self, ino: InodeNo, offset: u64, data: &[u8]) -> Option<FsResult<()>> {
        self.writer.try_write(ino, offset, data)
    }

    /// Buffers data while the lease lasts, and waits while the buffer is full. Returns the number of bytes
    /// accepted. After an error a prefix may have been buffered.
    ///
    /// # Errors
    /// As [`DataPlane::try_write`], and ErrorIo when no memory came free within the operation time-out.
    #[cfg(test)]
    pub async fn write(&self, ino: InodeNo, offset: u64, data: &[u8], under: Under<'_>) -> FsResult<usize> {
        Ok(self.writer.write(ino, offset, data, under).await?)
    }

    /// Waits until there may be memory for writes.
    ///
    /// # Errors
    /// ErrorIo when none came free within the operation time-out.
    pub async fn room(&self) -> FsResult<()> {
        Ok(self.writer.room().await?)
    }

    /// Waits until everything written to the inode so far is on disk on every replica and committed. Returns
    /// the attributes after the last commit, or None if there was nothing to commit.
    ///
    /// # Errors
    /// ErrorNoSpace, ErrorIo or ErrorTimedOut after the operation time-out: the data stays buffered.
    /// Otherwise the error for which data was dropped, now or earlier.
    #[cfg(test)]
    pub async fn flush(&self, ino: InodeNo) -> FsResult<Option<Attr>> {
        Ok(self.writer.flush(ino).await?)
    }

    /// Waits until everything written to the inode so far is durable: on disk on every replica, and in the
    /// logs of a majority of masters. The commit may be only prepared. `plain`: the file's size at the
    /// masters, if it has no holes up to there and this client keeps its write lease until the commit is
    /// confirmed. None: the commit takes effect before this returns.
    ///
    /// # Errors
    /// ErrorNoSpace, ErrorIo or ErrorTimedOut after the operation time-out: the data stays buffered.
    /// Otherwise the error for which data was dropped, now or earlier.
    pub async fn sync(&self, ino: InodeNo, plain: Option<u64>) -> Result<(), WriteBackError> {
        self.writer.sync(ino, plain).await
    }

    /// As [`DataPlane::sync`], for a synchronous write. With `commits` it waits until the data is committed.
    /// Its error is also reported to the next sync or close.
    ///
    /// # Errors
    /// As [`DataPlane::flush`].
    #[cfg(test)]
    pub async fn settle_write(&self, ino: InodeNo, commits: bool, plain: Option<u64>) -> FsResult<()> {
        Ok(self.writer.settle_write(ino, commits, plain).await?)
    }

    /// Starts write-back of an inode. True: there is no sign that it might fail, so the caller need not wait.
    /// `size`: the file is known to have no holes up to this offset. None: it may have holes.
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
    #[cfg(test)]
    pub async fn flush_all(&self) -> FsResult<()> {
        Ok(self.writer.flush_all().await?)
    }

    /// The number of prepared commits, which go to the masters in parallel with their data.
    #[must_use]
    pub fn prepared_commit_count(&self) -> u64 {
        self.writer.prepared_commit_count()
    }

    /// [`DataPlane::sync`] of every inode.
    ///
    /// # Errors
    /// The first one.
    #[cfg(test)]
    pub async fn sync_all(&self) -> FsResult<()> {
        Ok(self.writer.sync_all().await?)
    }

    /// Whether all data is committed and all errors are reported.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.writer.is_clean()
    }

    /// How uncommitted writes affect the inode's attributes.
    #[must_use]
    pub fn dirty(&self, ino: InodeNo) -> Option<Dirty> {
        self.writer.dirty(ino)
    }

    /// Whether uncommitted writes may create or fill holes. `dense`: the file's size, if it is known to have
    /// no holes.
    #[must_use]
    pub fn moves_holes(&self, ino: InodeNo, dense: Option<u64>) -> bool {
        self.writer.moves_holes(ino, dense)
    }

    /// Whether the inode has a prepared commit that is not yet confirmed or dropped at the masters.
    #[must_use]
    pub fn is_undecided(&self, ino: InodeNo) -> bool {
        self.writer.is_undecided(ino)
    }

    /// Whether all of an inode's data would survive a crash of the client and all servers.
    #[must_use]
    pub fn is_durable(&self, ino: InodeNo) -> bool {
        self.writer.is_durable(ino)
    }

    /// Buffers an attribute change, to be committed soon with the data written before it. False: nothing was
    /// buffered, for example because there is no such data.
    #[must_use]
    pub fn set_attrs(&self, ino: InodeNo, cred: &v1::Cred, set: AttrSet) -> bool {
        self.writer.set_attrs(ino, cred, set)
    }

    /// Whether a name change that is ordered after the inode's writes may be acknowledged early: they are
    /// certain to be stored soon.
    #[must_use]
    pub fn may_be_followed(&self, ino: InodeNo) -> bool {
        self.writer.may_be_followed(ino)
    }

    /// Orders a change after all writes to the inode so far. Calls [`Master::followed`] when they are stored,
    /// which happens soon.
    pub fn follow(&self, ino: InodeNo, place: QueuePosition) {
        self.writer.follow(ino, place);
    }

    /// Starts write-back of the current batch now.
    pub fn start_batch(&self) {
        self.writer.start_batch();
    }

    /// Keeps the unreported error of an earlier flush for the next write or flush of the inode.
    pub fn keep_error(&self, ino: InodeNo, error: dfs_proto::FsError) {
        self.writer.keep_error(ino, error.into(), false);
    }

    /// The inode's next commit clears suid, sgid and capabilities.
    pub fn kill_priv(&self, ino: InodeNo, writer: &v1::Cred) {
        self.writer.kill_priv(ino, writer);
    }

    /// Call this on the inode's last close. Cancels the clearing of privileges for a write whose data never
    /// arrived.
    pub fn keep_priv(&self, ino: InodeNo) {
        self.writer.keep_priv(ino);
    }

    /// Sets the chunk policy for the inode's future writes from its attributes. 0 means the cluster's
    /// default.
    pub fn set_policy(&self, ino: InodeNo, attr: &Attr, defaults: crate::master::Defaults) {
        let replicas = if attr.replicas == 0 { defaults.replicas } else { attr.replicas };
        let chunk_size = if attr.chunk_size == 0 { defaults.chunk_size } else { attr.chunk_size };
        let dfs_proto::v1::ClassPolicy { class, is_strict, .. } = attr.classes.unwrap_or_default();
        let policy = PoolPolicy { replicas, chunk_size, min_replicas: attr.min_replicas, class, is_strict };
        self.writer.set_policy(ino, policy);
    }

    /// Reads `[offset, offset + len)` from the version in `attr` or a later one, up to the size in `attr`
    /// (which includes uncommitted data). Holes read as zeros. Uncommitted writes are visible.
    ///
    /// # Errors
    /// ErrorIo when no replica has the data or none responds within the operation time-out; session errors.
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

        // Read the dirty data first: a concurrent commit moves data from there to the layout, never the other
        // way.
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
                // The result is short if the file has shrunk.
                data[index(at)..index(at) + gap.len()].copy_from_slice(&gap);
            }
            data[index(*start)..index(*start) + bytes.len()].copy_from_slice(bytes);
            at = start + bytes.len() as u64;
        }
        Ok(data.freeze())
    }

    /// Reads without the uncommitted writes.
    pub(crate) async fn read_committed(&self, attr: &Attr, offset: u64, len: usize) -> FsResult<Bytes> {
        self.reader.read(InodeNo(attr.ino), &ReadState::default(), attr, offset, len).await
    }

    /// The cached slices and the range that they cover, even without a lease, unless they are newer than
    /// `version`.
    pub(crate) fn layout_up_to(
        &self,
        ino: InodeNo,
        version: u64,
    ) -> Option<(Vec<v1::Slice>, std::ops::Range<u64>)> {
        self.reader.layout_up_to(ino, version)
    }

    /// The committed slices from the start of `first` on, and the offset up to which the list is complete. It
    /// has at least `count` slices, or covers `first`.
    pub(crate) async fn slices_from(
        &self,
        ino: InodeNo,
        version: u64,
        first: std::ops::Range<u64>,
        count: u32,
    ) -> FsResult<(Vec<v1::Slice>, u64)> {
        self.reader.slices_from(ino, version, first, count).await
    }

    /// Gives buffered writes the time of a resize that will overtake them. False: a commit, attributes or an
    /// error are pending.
    pub(crate) fn touch_between_commits(&self, ino: InodeNo, mtime: v1::Timestamp) -> bool {
        self.writer.touch_between_commits(ino, mtime)
    }

    /// Call this before sending a request whose response includes a layout.
    #[must_use]
    pub fn asking(&self) -> LayoutTicket {
        self.reader.asking()
    }

    /// Records an open for reading of a file whose layout is not cached. True: prefetch its neighbours'
    /// layouts too.
    #[must_use]
    pub fn reads_on(&self, ino: InodeNo) -> bool {
        self.reader.reads_on(ino)
    }

    /// Caches a layout that starts at offset 0 ([`v1::Opened`]).
    pub fn learn_layout(&self, ino: InodeNo, layout: &v1::Layout, asked: LayoutTicket) {
        self.reader.learn_layout(ino, layout, 0, asked);
    }

    /// Invalidates the layout after a change that bypassed the write path: a truncate, clone or hole punch.
    pub fn forget_layout(&self, ino: InodeNo) {
        self.reader.forget_layout(ino);
    }

    /// Whether the masters currently refuse to allocate chunks for the inode's data.
    #[must_use]
    pub fn lacks_room(&self, ino: InodeNo) -> bool {
        self.writer.lacks_room(ino)
    }

    /// Discards the data of an unlinked and closed inode, unless a pending change is ordered after it.
    pub fn abandon(&self, ino: InodeNo) {
        self.writer.abandon(ino);
        self.reader.forget_layout(ino);
    }

    /// Drops an inode's buffered data, and reports the error to its writers.
    pub(crate) fn fail(&self, ino: InodeNo, error: &dfs_proto::FsError) {
        self.writer.fail(ino, error);
    }

    /// Discards an inode's data that cannot or need not be written.
    #[cfg(test)]
    pub fn discard(&self, ino: InodeNo) {
        self.writer.discard(ino);
        self.reader.forget_layout(ino);
    }

    /// Sets this client's host. Reads prefer the replicas on it.
    pub fn prefer_host(&self, host: &str) {
        self.reader.peers().set_host(host);
    }

    pub(crate) fn scrape(&self, scrape: &mut dfs_telemetry::Scrape) {
        scrape.lookups(
            "mount_block_cache_lookups",
            "Reads of the block cache; a wait for readahead is a miss",
            &self.reader.lookups,
        );
        scrape.gauge("mount_block_cache_bytes", "Data in the block cache", self.reader.blocks().used());
        scrape.gauge(
            "mount_write_buffer_bytes",
            "Written data that is not committed yet",
            self.writer.buffered(),
        );
        if let Some(cache) = self.reader.disk_cache() {
            cache.scrape(scrape);
        }
    }

    /// Counts of short-circuit reads.
    #[must_use]
    pub fn short_circuit_reads(&self) -> crate::ShortCircuitReads {
        self.reader.short_circuit_reads()
    }

    /// How many reads were sent to chunk daemons.
    #[must_use]
    pub fn daemon_read_count(&self) -> u64 {
        self.reader.daemon_read_count()
    }
}
