//! Read path: maps file ranges to chunk ranges, fetches and verifies the data, and reads ahead.
//!
//! ```text
//! read ─▶ layout.rs ─▶ parts ─▶ block_cache.rs ───────────────────────────────────────────────▶ bytes
//!                         └───▶ single_flight.rs ─▶ fetch.rs ─▶ replicas ─────────────────────────┘
//!         readahead.rs ───────▶                     (chunk_locations/, disk/, replica_selection.rs)
//! ```
//!
//! Sequential reads fetch up to a 1 MiB block of the file, so a read within one block is a slice of the
//! network buffer and needs no copy. Random reads fetch only the requested range.

mod ahead;
pub(crate) mod bandwidth;
pub mod block_cache;
pub(crate) mod chunk_locations;
mod decrypt;
pub(crate) mod disk;
pub(crate) mod fetch;
mod from_layout;
pub mod layout;
pub(crate) mod layout_prefetch;
pub mod readahead;
pub(crate) mod replica_selection;
mod route;
pub(crate) mod short_circuit;
pub(crate) mod single_flight;
mod tier_downloads;
mod wide_area;

pub use readahead::ReadState;
pub use short_circuit::ShortCircuitReads;

use super::DataConfig;
use crate::leases::Leases;
use crate::master::Master;
use ahead::small_files::{SmallFileReadahead, Wide};
use ahead::strides::Records;
use block_cache::{BlockCache, Run};
use bytes::{Bytes, BytesMut};
use chunk_locations::{ChunkLocations, ChunkRef};
use decrypt::Decryptor;
use dfs_chunkfile::hot_chunks::SHORT;
use dfs_env::Env;
use dfs_proto::error::ErrorCode;
use dfs_proto::limits::{CHECKSUM_UNIT, FILE_SIZE_MAX, LAYOUT_SLICES_MAX};
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{CommitSlice, Cred, Envelope, GetSlices, Layout, Slice, query};
use dfs_proto::{ChunkId, FsError, FsResult, InodeNo};
use dfs_telemetry::{Lookups, trace};
use fetch::Fetcher;
use futures::StreamExt;
use layout::{LayoutTicket, Layouts, Segment};
use layout_prefetch::LayoutPrefetch;
use readahead::{BLOCK, Plan, WholeFiles};
use replica_selection::Peers;
use single_flight::{Flight, SingleFlight, Ticket};
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::task::Poll;
use tokio::runtime::Handle;

/// Pass this as the version if the data need not match the version of the attributes.
pub const ANY_VERSION: u64 = u64::MAX;
/// Committed records up to this length go into every cache, because small files are often read soon after.
const WRITTEN_KEPT_MAX: usize = 128 << 10;
/// Parts of one read that are fetched at the same time.
const PARTS_AT_ONCE: usize = 64;
/// Slices per query for a random read, except for one in every `SCATTERED` reads.
const SLICES_FEW: u32 = 64;
const SCATTERED: u32 = 64;
/// Limit on the queries for one layout. A file of tiny slices is read in pieces anyway.
const LAYOUT_ANSWERS_MAX: usize = 1024;
/// How many times a read refetches the layout when its data has moved.
const LAYOUTS_MAX: usize = 3;

/// The read path: its caches, predictors and I/O.
pub(crate) struct Reader {
    master: Arc<dyn Master>,
    layouts: Layouts,
    blocks: Arc<BlockCache>,
    locations: Arc<ChunkLocations>,
    fetcher: Arc<Fetcher>,
    decryptor: Arc<Decryptor>,
    single_flight: Arc<SingleFlight>,
    small_files: SmallFileReadahead,
    whole_files: WholeFiles,
    layout_prefetch: LayoutPrefetch,
    handle: Handle,
    /// The setting for the readahead of one stream, in bytes.
    ahead_max: u64,
    /// The same under a rate limit.
    limited_ahead_max: AtomicU64,
    /// Counts random reads of heavily fragmented files.
    scattered: AtomicU32,
    pub(crate) lookups: Lookups,
}

/// How a file is being read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pattern {
    Sequential,
    Random,
    /// At random, in a file that far exceeds the block cache. Neither the data nor its neighbours are likely
    /// to be read again in time.
    Scattered,
}

/// A piece of a read: a range of one chunk that one fetch covers.
#[derive(Clone, Copy, Debug)]
struct Part {
    place: ChunkRef,
    from: u64,
    len: usize,
    /// The range to fetch on a cache miss.
    fetch_from: u64,
    fetch_len: usize,
    /// Set in an encrypted chunk. The ranges above are then those of the plaintext.
    envelope: Option<Envelope>,
}

fn block_len(len: u64) -> usize {
    usize::try_from(len).expect("at most a block")
}

/// The parts of a slice that a range of the file falls into.
fn parts(ino: InodeNo, slice: &Slice, range: Range<u64>) -> impl Iterator<Item = Part> + use<> {
    parts_fetching(ino, slice, range.clone(), range)
}

/// As [`parts`], but each fetches as much of a wider range as lies in its block.
fn parts_fetching(
    ino: InodeNo,
    slice: &Slice,
    range: Range<u64>,
    fetch: Range<u64>,
) -> impl Iterator<Item = Part> + use<> {
    let slice = *slice;
    let end = slice.file_offset + slice.length;
    let mut at = range.start.max(slice.file_offset);
    let to = range.end.min(end);
    std::iter::from_fn(move || {
        if at >= to {
            return None;
        }

        let block = at - at % BLOCK;
        let next = (block + BLOCK).min(to);
        let low = block.max(slice.file_offset).max(fetch.start);
        let high = (block + BLOCK).min(end).min(fetch.end);
        let part = Part {
            place: ChunkRef { chunk: ChunkId(slice.chunk), ino, offset: at },
            from: slice.chunk_offset + (at - slice.file_offset),
            len: block_len(next - at),
            fetch_from: slice.chunk_offset + (low - slice.file_offset),
            fetch_len: block_len(high - low),
            envelope: slice.envelope,
        };

        at = next;
        Some(part)
    })
}

impl Reader {
    /// Must be called within a runtime. Fetches run there, whichever thread reads.
    pub(crate) fn new(env: &Env, master: Arc<dyn Master>, config: &DataConfig, leases: Arc<Leases>) -> Self {
        let handle = Handle::current();
        let locations = Arc::new(ChunkLocations::new(env.clone(), Arc::clone(&master)));
        let peers = Peers::new(env.clone(), handle.clone(), Arc::clone(&master), config.local_reads);
        let blocks = BlockCache::new(config.read_cache);

        let fetcher = Arc::new(Fetcher::new(
            peers,
            Arc::clone(&locations),
            config.operation_timeout,
            blocks.keeps(BLOCK),
        ));

        let decryptor = Decryptor {
            env: env.clone(),
            fetcher: Arc::clone(&fetcher),
            locations: Arc::clone(&locations),
            operation_timeout: config.operation_timeout,
        };

        Self {
            scattered: AtomicU32::new(0),
            lookups: Lookups::new(),
            layouts: Layouts::new(Some(leases)),
            blocks: Arc::new(blocks),
            fetcher,
            decryptor: Arc::new(decryptor),
            single_flight: Arc::new(SingleFlight::default()),
            small_files: SmallFileReadahead::default(),
            whole_files: WholeFiles::default(),
            layout_prefetch: LayoutPrefetch::default(),
            ahead_max: config.readahead_bytes,
            limited_ahead_max: AtomicU64::new(u64::MAX),
            master,
            locations,
            handle,
        }
    }

    pub(crate) fn peers(&self) -> &Peers {
        self.fetcher.peers()
    }

    pub(crate) fn short_circuit_reads(&self) -> ShortCircuitReads {
        self.fetcher
            .peers()
            .short_circuit
            .as_ref()
            .map(short_circuit::ShortCircuit::reads)
            .unwrap_or_default()
    }

    pub(crate) fn daemon_read_count(&self) -> u64 {
        self.fetcher.read_count()
    }

    pub(crate) fn blocks(&self) -> &Arc<BlockCache> {
        &self.blocks
    }

    /// Offers the cache what this client has written.
    pub(crate) fn keep(&self, chunk: ChunkId, offset: u64, bytes: Bytes) {
        if bytes.len() <= WRITTEN_KEPT_MAX || self.blocks.replaces_page_cache() {
            self.blocks.put(chunk, &Run { start: offset, bytes });
        }
    }

    pub(crate) fn committed(&self, ino: InodeNo, slices: &[CommitSlice], version: Option<u64>) {
        if self.disk_cache().is_some() {
            // The disk cache goes by a location's length and nonce, which must be as new as the layout.
            slices.iter().for_each(|slice| self.locations.forget(ChunkId(slice.chunk)));
        }
        self.layouts.committed(ino, slices, version);
    }

    pub(crate) fn forget_layout(&self, ino: InodeNo) {
        self.layouts.forget(ino);
    }

    pub(crate) fn layout_up_to(&self, ino: InodeNo, version: u64) -> Option<(Vec<Slice>, Range<u64>)> {
        self.layouts.up_to(ino, version)
    }

    pub(crate) fn knows_layout(&self, attr: &dfs_proto::v1::Attr) -> bool {
        attr.size == 0 || self.layouts.knows(InodeNo(attr.ino), attr.size - 1, attr.size, attr.version)
    }

    pub(crate) fn reads_on(&self, ino: InodeNo) -> bool {
        self.layout_prefetch.is_sequential(ino)
    }

    /// Call this before sending a request whose response includes a layout.
    pub(crate) fn asking(&self) -> LayoutTicket {
        self.layouts.asking()
    }

    /// Caches a layout that starts at `from`.
    pub(crate) fn learn_layout(&self, ino: InodeNo, layout: &Layout, from: u64, ticket: LayoutTicket) {
        self.locations.learn(&layout.chunks);
        self.layouts.learn(ino, layout, from, layout.complete_to, ticket);
    }

    /// The segments of `[from, to)` and their end, which is below `to` only with [`ANY_VERSION`]. `whole`:
    /// the read is sequential.
    async fn segments(
        &self,
        ino: InodeNo,
        from: u64,
        to: u64,
        version: u64,
        whole: bool,
    ) -> FsResult<(Vec<Segment>, u64)> {
        if let Some(segments) = self.layouts.get(ino, from, to, version) {
            return Ok((segments, to));
        }

        let private = Layouts::new(None);
        let mut at = from;
        let mut end = to;

        // In a heavily fragmented file, each random read would fetch thousands of slices and evict the cached
        // ones. Allow that only occasionally, in case the hot region has moved.
        let few = !whole
            && self.layouts.is_long(ino, version)
            && !self.scattered.fetch_add(1, Ordering::Relaxed).is_multiple_of(SCATTERED);

        let mut most = if few { SLICES_FEW } else { LAYOUT_SLICES_MAX };
        for _ in 0..LAYOUT_ANSWERS_MAX {
            let ticket = self.layouts.asking();
            let until = if self.fetcher.is_wide_area() { to } else { FILE_SIZE_MAX };
            let (layout, complete) = self.fetch_layout(ino, at..until, most).await?;
            if version != ANY_VERSION && layout.attr.is_some_and(|attr| attr.version != version) {
                return Err(FsError::new(ErrorCode::ErrorConflict, "another client has changed the file"));
            }

            if version == ANY_VERSION {
                // The layout may be newer than the reader's size: the file may have been truncated since.
                end = layout.attr.as_ref().map_or(end, |attr| end.min(attr.size.max(from)));
            }
            self.locations.learn(&layout.chunks);
            if !few {
                self.layouts.learn(ino, &layout, at, complete, ticket);
            }

            // This read began before any concurrent change, so it can use the response even if the cache
            // rejects it.
            private.learn(ino, &layout, at, complete, private.asking());

            if complete >= to {
                let segments = private.get(ino, from, end, 0);
                let gaps = || FsError::new(ErrorCode::ErrorIo, "the layout has gaps");
                return segments.map(|segments| (segments, end)).ok_or_else(gaps);
            }
            if complete <= at {
                break;
            }

            at = complete;
            // Grow the batch: at a few slices per query, a long read could exceed the query limit.
            most = (most * 8).min(LAYOUT_SLICES_MAX);
        }

        Err(FsError::new(ErrorCode::ErrorIo, format!("the master's layout of inode {ino} does not end")))
    }

    /// See [`super::DataPlane::slices_from`].
    pub(crate) async fn slices_from(
        &self,
        ino: InodeNo,
        version: u64,
        first: Range<u64>,
        count: u32,
    ) -> FsResult<(Vec<Slice>, u64)> {
        if let Some(cached) = self.layouts.slices_from(ino, version, &first, count as usize) {
            return Ok(cached);
        }
        self.fetch_slices(ino, first.start, count).await
    }

    /// [`Reader::slices_from`], from the leader even if they are cached.
    async fn fetch_slices(&self, ino: InodeNo, from: u64, count: u32) -> FsResult<(Vec<Slice>, u64)> {
        let ticket = self.layouts.asking();
        let (layout, complete) = self.fetch_layout(ino, from..FILE_SIZE_MAX, count.max(SLICES_FEW)).await?;
        // The chunks are not cached: a file that is open only for writing gets no tokens.
        self.layouts.learn(ino, &layout, from, complete, ticket);
        Ok((layout.slices, complete))
    }

    async fn fetch_layout(
        &self,
        ino: InodeNo,
        range: Range<u64>,
        max_slices: u32,
    ) -> FsResult<(Layout, u64)> {
        let query = query::Op::GetSlices(GetSlices {
            ino: ino.get(),
            offset: range.start,
            length: range.end - range.start,
            max_slices,
        });

        match self.master.query(&Cred::default(), query).await? {
            Body::Layout(layout) => {
                let complete = layout::complete_to(&layout, range.start, range.end, max_slices);
                Ok((layout, complete))
            }
            other => {
                let text = format!("unexpected response from the master: {other:?}");
                Err(FsError::new(ErrorCode::ErrorIo, text))
            }
        }
    }

    /// Reads committed data; holes are zeros. `attr` gives the file size, for readahead, and the required
    /// version. With [`ANY_VERSION`] it reads the current version, and the result is short if the file has
    /// shrunk.
    pub(crate) async fn read(
        &self,
        ino: InodeNo,
        state: &ReadState,
        attr: &dfs_proto::v1::Attr,
        offset: u64,
        len: usize,
    ) -> FsResult<Bytes> {
        let end = offset + len as u64;
        let range = offset..end;
        let limits = self.ahead_limits();
        let mut plan = state.plan(range.clone(), attr.size.max(end), limits, &self.whole_files);
        if !self.blocks.keeps(BLOCK) {
            // Every read would fetch the whole block again.
            plan.fetch = range.clone();
        }

        let exceeds_cache = self.exceeds_cache(attr.size);
        if exceeds_cache {
            self.drop_behind(ino, &plan.ahead);
        }

        let pattern = match (plan.sequential, exceeds_cache && plan.records.is_none()) {
            (true, _) => Pattern::Sequential,
            (false, false) => Pattern::Random,
            (false, true) => Pattern::Scattered,
        };

        let version = attr.version;
        let ahead = plan.records.map_or_else(|| plan.ahead.clone(), Records::span);
        if !ahead.is_empty() {
            self.extend_layout(ino, &range, &ahead, version).await;
        }

        let mut result = {
            let mut read = pin!(self.read_once(ino, range.clone(), version, pattern, &plan));
            match futures::poll!(&mut read) {
                Poll::Ready(result) => result,
                Poll::Pending if plan.sequential => {
                    state.waits();
                    tokio::select! {
                        biased;
                        result = read => result,
                        never = self.keep_reading_ahead(ino, state, attr, &range) => match never {},
                    }
                }
                Poll::Pending => read.await,
            }
        };

        // Compaction may have moved the data since the layout was cached, so query the master. It may move
        // again meanwhile.
        for _ in 0..LAYOUTS_MAX {
            match &result {
                Err(error) if error.code == ErrorCode::ErrorNoChunk => {
                    self.forget_layout(ino);
                    plan.ahead = 0..0;
                    plan.records = None;
                    result = self.read_once(ino, range.clone(), version, pattern, &plan).await;
                }
                _ => return result,
            }
        }

        result.map_err(|error| match error.code {
            ErrorCode::ErrorNoChunk => FsError { code: ErrorCode::ErrorIo, ..error },
            _ => error,
        })
    }

    async fn read_once(
        &self,
        ino: InodeNo,
        range: Range<u64>,
        version: u64,
        pattern: Pattern,
        plan: &Plan,
    ) -> FsResult<Bytes> {
        let Range { start: offset, end } = range;
        let (segments, end) =
            self.segments(ino, offset, end, version, plan.sequential || plan.records.is_some()).await?;

        let whole = plan.sequential && self.blocks.keeps(BLOCK);
        let single = match &segments[..] {
            [Segment { slice: Some(slice), .. }] => {
                let mut parts = parts_fetching(ino, slice, offset..end, plan.fetch.clone());
                parts.next().filter(|_| parts.next().is_none())
            }
            _ => None,
        };

        if let Some(part) = single {
            // Zero copy: the result is a slice of the network buffer.
            let cached = self.cached(&part);
            self.lookups.count(cached.is_some());
            let local = cached.or_else(|| if whole { None } else { self.read_local(&part, pattern) });
            if local.is_none() && pattern == Pattern::Scattered && part.envelope.is_none() {
                return self.read_uncached(&part).await;
            }
            let ticket = local.map_or_else(|| self.start_planned(&part, plan), Ticket::Local);
            self.read_ahead(ino, plan);
            return self.finish(&part, ticket).await;
        }

        self.assemble(ino, &segments, offset..end, plan).await
    }

    async fn read_uncached(&self, part: &Part) -> FsResult<Bytes> {
        let _phase = trace::phase("chunk_read");
        match Box::pin(self.fetcher.fetch(part.place, part.from, part.len)).await {
            Err(error) if error.code == ErrorCode::ErrorCorrupt => Box::pin(self.read_by_units(part)).await,
            fetched => fetched?.part(part.from, part.len).ok_or_else(wrong_range),
        }
    }

    /// Assembles a read from several parts.
    async fn assemble(
        &self,
        ino: InodeNo,
        segments: &[Segment],
        range: Range<u64>,
        plan: &Plan,
    ) -> FsResult<Bytes> {
        let len = usize::try_from(range.end - range.start)
            .map_err(|_| FsError::new(ErrorCode::ErrorInvalid, "a read is longer than memory"))?;
        let mut data = BytesMut::with_capacity(len);
        let used = || {
            segments.iter().filter_map(|segment| {
                let part = segment.offset..segment.offset + segment.length;
                segment.slice.map(|slice| (slice, part))
            })
        };

        let places =
            used().map(|(slice, part)| ChunkRef { chunk: ChunkId(slice.chunk), ino, offset: part.start });
        self.locations.prepare(ino, places).await?;

        let mut places = Vec::new();
        for (slice, part) in used() {
            let mut at = buffer_index(part.start - range.start);
            for part in parts_fetching(ino, &slice, part, plan.fetch.clone()) {
                places.push((at, part));
                at += part.len;
            }
        }

        self.read_ahead(ino, plan);
        let mut fetched = futures::stream::iter(places)
            .map(|(at, part)| async move {
                let ticket = self.begin(&part);
                self.lookups.count(matches!(ticket, Ticket::Local(_)));
                let bytes = self.finish(&part, ticket).await?;
                Ok::<_, FsError>((at, bytes))
            })
            .buffered(PARTS_AT_ONCE);

        while let Some(fetched) = fetched.next().await {
            let (at, bytes) = fetched?;
            // A gap between two parts is a hole.
            data.resize(at, 0);
            data.extend_from_slice(&bytes);
        }

        data.resize(len, 0);
        Ok(data.freeze())
    }

    /// As [`Reader::at_once`]. Where no page cache is in front of this one, it keeps the part: each read of
    /// the chunk file opens it and verifies a whole checksum unit.
    fn read_local(&self, part: &Part, pattern: Pattern) -> Option<Bytes> {
        let bytes = self.at_once(part)?;
        if pattern == Pattern::Random && self.blocks.replaces_page_cache() {
            self.blocks.put(part.place.chunk, &Run { start: part.cache_offset(), bytes: bytes.clone() });
            self.mark_read(part);
        }
        Some(bytes)
    }

    /// Reads a part from a local chunk file in the page cache.
    fn at_once(&self, part: &Part) -> Option<Bytes> {
        if let Some(units) = part.units() {
            return self.decrypt_at_once(&units);
        }
        self.fetcher.at_once(part.place.chunk, part.from, part.len)?.part(part.from, part.len)
    }

    fn cached(&self, part: &Part) -> Option<Bytes> {
        self.blocks.get(part.place.chunk, part.cache_offset(), part.len)
    }

    /// Looks a part up in the block cache. On a miss, joins or starts a fetch.
    fn begin(&self, part: &Part) -> Ticket {
        self.cached(part).map_or_else(|| self.start_fetch(part), Ticket::Local)
    }

    /// As [`Reader::start_fetch`], but a strided reader gets no neighbouring data.
    fn start_planned(&self, part: &Part, plan: &Plan) -> Ticket {
        if plan.records.is_some() && part.units().is_none() {
            self.start_own_fetch(part)
        } else {
            self.start_fetch(part)
        }
    }

    /// Starts a fetch for a part, or joins one in flight.
    fn start_fetch(&self, part: &Part) -> Ticket {
        if let Some(units) = part.units() {
            return self.start_unit_fetch(units);
        }

        let place = part.place;
        let from = part.fetch_from;
        let len = part.fetch_len;
        let covers = (part.from, part.len);

        // Neighbouring data is useful only if the cache can hold it.
        let length = self.locations.length(place.chunk).filter(|_| self.blocks.keeps(BLOCK)).unwrap_or(0);
        if let Some(Wide { now, next }) = self.small_files.wide(place.chunk, from, len, length) {
            let ticket = self.fetch_wide(*part, covers, now);
            if let Some(next) = next.filter(|_| self.room_in_flight() > 0) {
                drop(self.fetch_wide(*part, (next.start, 1), next));
            }
            return ticket;
        }
        self.start_own_fetch(part)
    }

    fn start_own_fetch(&self, part: &Part) -> Ticket {
        let Part { place, fetch_from: from, fetch_len: len, .. } = *part;
        let covers = (part.from, part.len);
        let fetcher = Arc::clone(&self.fetcher);
        let blocks = Arc::clone(&self.blocks);
        self.single_flight.join(&self.handle, place.chunk, covers, (from, len), move || async move {
            let run = fetcher.fetch(place, from, len).await?;
            blocks.put(place.chunk, &run);
            Ok(run)
        })
    }

    /// Fetches a whole region. A failure yields an empty run, because corruption next to a part must not fail
    /// its read.
    fn fetch_wide(&self, part: Part, covers: (u64, usize), range: Range<u64>) -> Ticket {
        let place = part.place;
        let fetcher = Arc::clone(&self.fetcher);
        let blocks = Arc::clone(&self.blocks);
        let from = range.start;
        let len = block_len(range.end - range.start);
        self.single_flight.join(&self.handle, place.chunk, covers, (from, len), move || async move {
            let fetched = match fetcher.region_from_disk(&part, &range).await {
                Some(run) => Ok(run),
                None => fetcher.try_fetch(place, from, len).await,
            };
            match fetched {
                Ok(run) => {
                    blocks.put(place.chunk, &run);
                    Ok(run)
                }
                Err(error) => {
                    tracing::debug!(chunk = %place.chunk, from, len, %error, "parts are fetched one by one");
                    Ok(Run { start: from, bytes: Bytes::new() })
                }
            }
        })
    }

    async fn finish(&self, part: &Part, ticket: Ticket) -> FsResult<Bytes> {
        let flight = match ticket {
            Ticket::Local(bytes) => return Ok(bytes),
            Ticket::Flight(flight) => flight,
        };
        let _phase = trace::phase("chunk_read");
        let bytes = match part.units() {
            Some(units) => self.finish_units(&units, flight).await,
            None => match self.land(part, flight).await {
                Err(error) if error.code == ErrorCode::ErrorCorrupt => self.read_by_units(part).await,
                landed => landed,
            },
        };

        self.mark_read(part);
        bytes
    }

    /// Call this when a program has got a part from its fetch, past the cache.
    fn mark_read(&self, part: &Part) {
        self.blocks.mark_read(part.place.chunk, part.cache_offset());
        if let Some(units) = part.units() {
            self.blocks.mark_read(part.place.chunk, units.stored().from);
        }
    }

    async fn land(&self, part: &Part, flight: Flight) -> FsResult<Bytes> {
        if let Some(bytes) = flight.land().await?.part(part.from, part.len) {
            return Ok(bytes);
        }
        let run = self.fetcher.fetch(part.place, part.fetch_from, part.fetch_len).await?;
        self.blocks.put(part.place.chunk, &run);
        run.part(part.from, part.len).ok_or_else(wrong_range)
    }

    /// Reads a part by checksum units. Corruption next to the part then does not fail the read, and replicas
    /// that are corrupt in different places can supply it together.
    async fn read_by_units(&self, part: &Part) -> FsResult<Bytes> {
        let mut at = part.from;
        let end = part.from + part.len as u64;
        let mut data = BytesMut::with_capacity(part.len);
        let mut most = 1;
        while at < end {
            // A one-byte read returns its whole unit. Short records have short units, so grow the request
            // until it hits a corrupt one.
            let len = block_len(end - at).min(most);
            let run = match self.fetcher.fetch(part.place, at, len).await {
                Err(error) if error.code == ErrorCode::ErrorCorrupt && len > 1 => {
                    most = 1;
                    continue;
                }
                Err(error) if error.code == ErrorCode::ErrorCorrupt => {
                    return Err(FsError { code: ErrorCode::ErrorIo, ..error });
                }
                fetched => fetched?,
            };

            most = (most * 4).min(CHECKSUM_UNIT);
            self.blocks.put(part.place.chunk, &run);
            let next = end.min(run.start + run.bytes.len() as u64).max(at + 1);
            data.extend_from_slice(&run.part(at, block_len(next - at)).ok_or_else(wrong_range)?);
            at = next;
        }

        Ok(data.freeze())
    }
}

fn wrong_range() -> FsError {
    FsError::new(ErrorCode::ErrorIo, "a fetch returned a different range")
}

fn buffer_index(distance: u64) -> usize {
    usize::try_from(distance).expect("within a buffer")
}
