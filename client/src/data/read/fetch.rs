//! Hedged reads: fetches verified chunk data from whichever replica delivers it first.

use super::block_cache::Run;
use super::chunk_locations::{ChunkLocations, ChunkRef};
use super::replica_selection::{Peer, Peers};
use super::route::{self, StoredFile};
use super::short_circuit::{Checksums, Locality};
use crate::data::disk_cache::DiskCache;
use dfs_proto::address::node_at;
use dfs_proto::checksum::crc32c;
use dfs_proto::error::ErrorCode;
use dfs_proto::limits::CHECKSUM_UNIT;
use dfs_proto::v1::Form;
use dfs_proto::v1::{ChunkAccess, ReadEncoding, ReadReply, ReadRequest};
use dfs_proto::{ChunkId, FsError, FsResult, PROTOCOL_VERSION};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use lru::LruCache;
use parking_lot::Mutex;
use std::num::NonZeroUsize;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::Instant;

/// Time-out of one read from one daemon, not counting the allowance for a slow link.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// The most that one round over all replicas counts towards the time-out. A longer round means a slow link,
/// or that this process was paused: its connections broke meanwhile, and it had no time to reconnect.
const ROUND: Duration = Duration::from_secs(10);
/// How long a short-circuit read may take before the client also asks the daemons.
const SHORT_CIRCUIT_WAIT: Duration = Duration::from_millis(250);
/// The least time between two requests for data that a daemon is downloading from a bucket.
const BUSY_INTERVAL: Duration = Duration::from_millis(500);
/// Rounds over all replicas after which corruption on all of them is considered final.
const ROUNDS_FINAL: u32 = 3;
/// How long a reader at another site tries a chunk, and how many that have failed it remembers.
const WIDE_AREA_TIMEOUT: Duration = Duration::from_secs(20);
const GIVEN_UP_MAX: NonZeroUsize = NonZeroUsize::new(4096).expect("not zero");

/// Where a fetch looks.
#[derive(Clone, Copy)]
pub(super) enum Source {
    /// In the disk cache first, which also gets the result.
    Any,
    Cluster,
}

pub(crate) struct Fetcher {
    peers: Peers,
    pub(super) locations: Arc<ChunkLocations>,
    pub(super) disk_cache: OnceLock<DiskCache>,
    operation_timeout: Option<Duration>,
    next_id: AtomicU64,
    /// Sequential readers fetch whole blocks, so a short read is a random one.
    short_is_random: bool,
    /// Set for a reader at another site (`wide_area.rs`): the chunks that get only one round, because a
    /// read of them has timed out. A lost chunk may have thousands of files.
    given_up: OnceLock<Mutex<LruCache<ChunkId, ()>>>,
}

impl Fetcher {
    pub(crate) fn new(
        peers: Peers,
        locations: Arc<ChunkLocations>,
        operation_timeout: Option<Duration>,
        short_is_random: bool,
    ) -> Self {
        Self {
            peers,
            locations,
            operation_timeout,
            next_id: AtomicU64::new(1),
            short_is_random,
            given_up: OnceLock::new(),
            disk_cache: OnceLock::new(),
        }
    }

    pub(super) fn use_wide_area_reads(&self) {
        self.given_up.get_or_init(|| Mutex::new(LruCache::new(GIVEN_UP_MAX)));
    }

    pub(super) fn is_wide_area(&self) -> bool {
        self.given_up.get().is_some()
    }

    fn gives_up(&self, chunk: ChunkId, waited: Duration) -> bool {
        let is_late = self.operation_timeout.is_some_and(|bound| waited > bound);
        let Some(given_up) = self.given_up.get() else { return is_late };
        if is_late || waited > WIDE_AREA_TIMEOUT {
            given_up.lock().put(chunk, ());
        }
        given_up.lock().contains(&chunk)
    }

    /// Asks one daemon for the digest of a range. False: it is another, or the daemon gives none.
    pub(super) async fn has_digest_of(&self, place: ChunkRef, from: u64, bytes: &[u8]) -> FsResult<bool> {
        let access = self.locations.get(place, from, bytes.len(), false).await?;
        let Some(peer) = route::plan(&self.peers, &access, from).0.into_iter().next() else {
            return Ok(false);
        };

        let request = self.request(&peer, &access, from, bytes.len(), ReadEncoding::ReadDigest);
        let patience = ATTEMPT_TIMEOUT + self.peers.bandwidth.patience(0);
        let Ok(Ok(reply)) =
            tokio::time::timeout(patience, self.peers.send_unmeasured_read(&peer, request)).await
        else {
            self.peers.penalize(&peer);
            return Ok(false);
        };
        Ok(reply.is_digest_of(bytes))
    }

    pub(crate) fn peers(&self) -> &Peers {
        &self.peers
    }

    /// How many reads were sent to daemons.
    pub(crate) fn read_count(&self) -> u64 {
        self.next_id.load(Ordering::Relaxed) - 1
    }

    /// As [`Fetcher::fetch`], but only if the data is in this machine's page cache.
    pub(crate) fn at_once(&self, chunk: ChunkId, from: u64, len: usize) -> Option<Run> {
        let short_circuit = self.peers.short_circuit.as_ref()?;
        let access = self.locations.cached(chunk)?;
        let file = StoredFile::of(&access, from, len)?;
        let (_, files) = self.peers.nearest(chunk, file.holders)?;
        short_circuit.read_at_once(&files, file.id, from - file.start, len).map(|run| file.in_chunk(run))
    }

    /// Reads ciphertext without verifying its checksums here. None: use [`Fetcher::fetch`], which also
    /// reports damage.
    pub(super) async fn unverified(&self, access: &ChunkAccess, from: u64, len: usize) -> Option<Run> {
        self.get(access, from, len, Checksums::Skip).await.ok()
    }

    /// As [`Fetcher::fetch`], but tries each known replica only once.
    ///
    /// # Errors
    /// The most informative error from the replicas.
    pub(crate) async fn try_fetch(&self, place: ChunkRef, from: u64, len: usize) -> FsResult<Run> {
        let access = self.locations.get(place, from, len, false).await?;
        self.get(&access, from, len, Checksums::Verify).await
    }

    /// Fetches `[from, from + len)` of a chunk. The result may include surrounding bytes.
    ///
    /// # Errors
    /// ErrorNoChunk: the chunk is gone, and the caller must fetch the layout again. ErrorCorrupt: no
    /// responding replica has the whole range; a one-byte read returns its checksum unit if any replica has
    /// that. ErrorIo: no replica responded within the operation time-out.
    pub(crate) fn fetch(
        &self,
        place: ChunkRef,
        from: u64,
        len: usize,
    ) -> impl Future<Output = FsResult<Run>> {
        self.fetch_from(Source::Any, place, from, len)
    }

    pub(super) async fn fetch_from(
        &self,
        source: Source,
        place: ChunkRef,
        from: u64,
        len: usize,
    ) -> FsResult<Run> {
        let chunk = place.chunk;
        let mut pause = Duration::from_millis(20);
        let mut waited = Duration::ZERO;
        for round in 0_u32.. {
            // This clock stops while the machine is suspended.
            let began = Instant::now();
            let access = self.locations.get(place, from, len, round > 0).await?;
            let fetched = match source {
                Source::Any => self.get(&access, from, len, Checksums::Verify).await,
                Source::Cluster => self.get_from_cluster(&access, from, len, Checksums::Verify).await,
            };
            let error = match fetched {
                Ok(run) => return Ok(run),
                Err(error) => error,
            };

            waited += began.elapsed().min(ROUND) + pause;
            let late = self.gives_up(chunk, waited);
            match error.code {
                // Retry once with a fresh replica list first: the chunk may only have moved.
                ErrorCode::ErrorNoChunk if round > 0 => return Err(error),
                ErrorCode::ErrorNoChunk => continue,
                ErrorCode::ErrorCorrupt if len > 1 || round + 1 >= ROUNDS_FINAL => return Err(error),
                _ if late => {
                    return Err(FsError::new(
                        ErrorCode::ErrorIo,
                        format!("the data is lost or unreachable: chunk {chunk}: {error}"),
                    ));
                }
                _ => {
                    tracing::debug!(%chunk, %error, "no replica answered a read, trying again");
                }
            }

            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(Duration::from_secs(1));
        }

        Err(ErrorCode::ErrorIo.into())
    }

    async fn get(&self, access: &ChunkAccess, from: u64, len: usize, checksums: Checksums) -> FsResult<Run> {
        match self.disk_cache.get() {
            // Boxed, so that it does not enlarge the reads of a client without a cache.
            Some(cache) => Box::pin(self.get_through(cache, access, from, len)).await,
            None => self.get_from_cluster(access, from, len, checksums).await,
        }
    }

    /// Tries a short-circuit read, then falls back to the replicas.
    pub(super) async fn get_from_cluster(
        &self,
        access: &ChunkAccess,
        from: u64,
        len: usize,
        checksums: Checksums,
    ) -> FsResult<Run> {
        let chunk = ChunkId(access.chunk);
        let near = self.peers.short_circuit.as_ref().and_then(|short_circuit| {
            let file = StoredFile::of(access, from, len)?;
            Some((short_circuit, self.peers.nearest(chunk, file.holders)?, file))
        });
        let Some((short_circuit, (peer, files), file)) = near else {
            return self.read_replicas(access, from, len, checksums, None).await;
        };

        let mut read = pin!(short_circuit.read(files, file.id, from - file.start, len, checksums));
        match tokio::time::timeout(SHORT_CIRCUIT_WAIT, &mut read).await {
            Ok(Ok(Some(run))) => Ok(file.in_chunk(run)),
            Ok(Ok(None)) => self.read_replicas(access, from, len, checksums, None).await,
            Ok(Err(error)) => {
                tracing::warn!(%chunk, address = peer.address(), %error, "a short-circuit read failed");
                peer.set_files(Locality::Unknown);
                // Ask that daemon first: it hits the same error and has the replica repaired.
                self.read_replicas(access, from, len, checksums, Some(peer)).await
            }
            Err(_) => tokio::select! {
                biased;
                Ok(Some(run)) = &mut read => Ok(file.in_chunk(run)),
                answer = self.read_replicas(access, from, len, checksums, None) => answer,
            },
        }
    }

    /// Tries the replicas in turn, and hedges to the next one when one is slow. Returns the most informative
    /// error: unreachable (may recover), then corrupt, then missing. For more than one byte, corrupt ranks
    /// first: that replica may still have the bytes needed, so the caller retries it with a smaller range
    /// before waiting for the others.
    ///
    /// A daemon that is downloading the data from a bucket is asked again and again, and no other meanwhile.
    async fn read_replicas(
        &self,
        access: &ChunkAccess,
        from: u64,
        len: usize,
        checksums: Checksums,
        first: Option<Arc<Peer>>,
    ) -> FsResult<Run> {
        let chunk = ChunkId(access.chunk);
        let (mut order, hedge_min) = route::plan(&self.peers, access, from);
        let hedge_min = if self.is_wide_area() { WIDE_AREA_TIMEOUT } else { hedge_min };
        // The route ignores latencies where it prefers one daemon, so a hung one must be penalized.
        let preferred = order.first().filter(|_| access.form.is_some_and(Form::is_coded)).cloned();
        if let Some(first) = first {
            order.retain(|peer| !Arc::ptr_eq(peer, &first));
            order.insert(0, first);
        }

        let is_tiered = access.form.is_some_and(|form| form.tier != 0);
        let ask = |peer: Arc<Peer>| async move {
            let repeat_at = is_tiered.then(|| Instant::now() + BUSY_INTERVAL);
            (self.read_replica(&peer, access, from, len, checksums).await, peer, repeat_at)
        };

        let mut waiting = order.into_iter();
        let mut in_flight = FuturesUnordered::new();
        let mut hedge_after = Duration::ZERO;
        let mut asked_at = Instant::now();
        let mut worst: Option<FsError> = None;
        loop {
            if in_flight.is_empty() || hedge_after.is_zero() {
                match waiting.next() {
                    Some(peer) => {
                        hedge_after =
                            peer.hedge_after().max(self.peers.bandwidth.patience(len)).max(hedge_min);
                        asked_at = Instant::now();
                        in_flight.push(ask(peer));
                    }
                    None if in_flight.is_empty() => break,
                    None => hedge_after = ATTEMPT_TIMEOUT,
                }
            }

            let received = self.peers.bandwidth.received();
            match tokio::time::timeout(hedge_after, in_flight.next()).await {
                Ok(Some((Ok(run), ..))) => return Ok(run),
                Ok(Some((Err(error), peer, Some(repeat_at)))) if error.code == ErrorCode::ErrorBusy => {
                    self.peers.tier_downloads.record(chunk, peer.address());
                    in_flight.clear();
                    tokio::time::sleep_until(repeat_at).await;
                    in_flight.push(ask(peer));
                    hedge_after = ATTEMPT_TIMEOUT;
                }
                Ok(Some((Err(error), ..))) => {
                    let rank = |error: &FsError| match error.code {
                        ErrorCode::ErrorNoChunk => 0,
                        ErrorCode::ErrorCorrupt if len > 1 => 3,
                        ErrorCode::ErrorCorrupt => 1,
                        _ => 2,
                    };
                    if worst.as_ref().is_none_or(|worst| rank(&error) > rank(worst)) {
                        worst = Some(error);
                    }
                    hedge_after = Duration::ZERO;
                }
                Ok(None) => {}
                Err(_) => {
                    // Later reads may have filled the link since this one was sent.
                    let is_link_busy = self.peers.bandwidth.received() > received;
                    let patience =
                        if is_link_busy { self.peers.bandwidth.patience(0) } else { Duration::ZERO };
                    hedge_after = patience.saturating_sub(asked_at.elapsed());
                    if hedge_after.is_zero() {
                        preferred.iter().for_each(|peer| self.peers.penalize(peer));
                    }
                }
            }
        }

        Err(worst.unwrap_or_else(|| {
            FsError::new(ErrorCode::ErrorUnavailable, format!("chunk {chunk} has no replica now"))
        }))
    }

    fn request(
        &self,
        peer: &Peer,
        access: &ChunkAccess,
        from: u64,
        len: usize,
        encoding: ReadEncoding,
    ) -> ReadRequest {
        let listed = access.replicas.iter().map(|replica| (&replica.address, &replica.node));
        // The rest of a random page's checksum unit is rarely read.
        let is_random_page = self.short_is_random && len < CHECKSUM_UNIT && len.is_multiple_of(4096);
        ReadRequest {
            node: node_at(peer.address(), listed),
            id: self.next_id.fetch_add(1, Ordering::Relaxed),
            version: PROTOCOL_VERSION,
            chunk: access.chunk,
            offset: from,
            length: u32::try_from(len).expect("at most READ_MAX"),
            token: access.token.clone(),
            files: false,
            exact: is_random_page || encoding != ReadEncoding::ReadPlain,
            encoding: encoding.into(),
            trace: dfs_telemetry::trace::context(),
        }
    }

    pub(super) async fn read_replica(
        &self,
        peer: &Peer,
        access: &ChunkAccess,
        from: u64,
        len: usize,
        checksums: Checksums,
    ) -> FsResult<Run> {
        let chunk = ChunkId(access.chunk);
        let encoding =
            if self.is_wide_area() { ReadEncoding::ReadCompressed } else { ReadEncoding::ReadPlain };
        let request = self.request(peer, access, from, len, encoding);

        let patience = ATTEMPT_TIMEOUT + self.peers.bandwidth.patience(len);
        let tier_only = access.form.is_some_and(|form| form.tier_only);
        let sent = async {
            if tier_only {
                self.peers.send_unmeasured_read(peer, request).await
            } else {
                self.peers.send_read(peer, request).await
            }
        };

        let reply = match tokio::time::timeout(patience, sent).await {
            Ok(Ok(reply)) => reply,
            Ok(Err(error)) => {
                self.peers.penalize(peer);
                return Err(error);
            }
            Err(_) => {
                self.peers.bandwidth.missed();
                self.peers.penalize(peer);
                let text = format!("{} did not answer a read", peer.address());
                return Err(FsError::new(ErrorCode::ErrorTimedOut, text));
            }
        };

        let reply = if self.is_wide_area() { reply.decompressed()? } else { reply };
        verify(reply, from, len, checksums).inspect_err(|error| {
            if error.code == ErrorCode::ErrorBusy {
                return;
            }

            if error.code == ErrorCode::ErrorNoChunk {
                // The chunk was probably compacted or moved. The caller asks the masters for its new
                // location.
                tracing::debug!(%chunk, address = peer.address(), "a replica is gone");
            } else {
                tracing::warn!(%chunk, address = peer.address(), %error, "a replica could not be read");
            }

            match error.code {
                ErrorCode::ErrorCorrupt | ErrorCode::ErrorNoChunk => self.peers.record_damage(peer, chunk),
                _ if tier_only => {}
                _ => self.peers.penalize(peer),
            }
        })
    }
}

/// Checks a reply end to end: its units are whole, match their checksums, and cover what was asked for.
fn verify(reply: ReadReply, from: u64, len: usize, checksums: Checksums) -> FsResult<Run> {
    if let Some(failure) = reply.failure {
        return Err(failure.into());
    }

    let corrupt = |flaw: &str| FsError::new(ErrorCode::ErrorCorrupt, format!("corrupt data: {flaw}"));
    let mut rest: &[u8] = &reply.data;
    for unit in &reply.units {
        let len = usize::try_from(unit.length).map_err(|_| corrupt("a unit is too long"))?;
        if len > rest.len() {
            return Err(corrupt("the units are longer than the bytes"));
        }
        let (bytes, others) = rest.split_at(len);
        if matches!(checksums, Checksums::Verify) && crc32c(bytes) != unit.checksum {
            return Err(corrupt("a checksum does not match"));
        }
        rest = others;
    }

    if !rest.is_empty() {
        return Err(corrupt("bytes without a checksum"));
    }

    let run = Run { start: reply.start, bytes: reply.data };
    if run.part(from, len).is_none() {
        return Err(corrupt("the response does not match the requested range"));
    }
    Ok(run)
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::Unit;

    fn reply(start: u64, parts: &[&[u8]]) -> ReadReply {
        let unit = |part: &&[u8]| Unit { length: part.len() as u32, checksum: crc32c(part) };
        ReadReply {
            start,
            units: parts.iter().map(unit).collect(),
            data: parts.concat().into(),
            ..ReadReply::default()
        }
    }

    #[test]
    fn only_whole_and_sound_answers_are_taken() {
        let good = reply(10, &[b"abc", b"defg"]);
        assert_eq!(verify(good.clone(), 12, 3, Checksums::Verify).unwrap().part(12, 3).unwrap(), "cde");
        let code = |reply, from, len| verify(reply, from, len, Checksums::Verify).unwrap_err().code;
        assert_eq!(code(good.clone(), 9, 3), ErrorCode::ErrorCorrupt);
        assert_eq!(code(good.clone(), 12, 6), ErrorCode::ErrorCorrupt);

        let mut flipped = good.clone();
        flipped.data = b"abcdefG".to_vec().into();
        assert_eq!(code(flipped, 10, 2), ErrorCode::ErrorCorrupt, "all that came is checked");

        let mut short = good.clone();
        short.units.pop();
        assert_eq!(code(short, 10, 2), ErrorCode::ErrorCorrupt);

        let mut long = good;
        long.units[1].length = 5;
        assert_eq!(code(long, 10, 2), ErrorCode::ErrorCorrupt);
    }
}
