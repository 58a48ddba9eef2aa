//! Decrypting reads: fetches the encrypted units that cover a part, and authenticates them.
//!
//! A long part is decrypted when it arrives, and the block cache holds its plaintext. A short part gets its
//! ciphertext through the cache, so that small-file readahead works without knowing the neighbours'
//! envelopes. If authentication fails, the replicas are tried one by one: checksums cannot tell which of them
//! was changed.

use super::block_cache::Run;
use super::chunk_locations::ChunkLocations;
use super::fetch::Fetcher;
use super::short_circuit::Checksums;
use super::single_flight::{Flight, Ticket};
use super::{Part, Reader, SHORT, block_len, wrong_range};
use crate::data::encrypt::PLAINTEXT_BASE;
use bytes::{Bytes, BytesMut};
use dfs_env::Env;
use dfs_proto::encryption::{UNIT, stored_len};
use dfs_proto::v1::{ChunkAccess, Envelope, ErrorCode};
use dfs_proto::{FsError, FsResult};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The pause between two rounds over the replicas of a corrupt unit.
const RETRY: Duration = Duration::from_millis(500);

/// The units that cover the fetch range of a part.
#[derive(Clone, Copy)]
pub(super) struct Units {
    part: Part,
    envelope: Envelope,
    /// The offset of the fetch range in their plaintext.
    skip: u64,
}

impl Part {
    /// None: the part is not encrypted.
    pub(super) fn units(&self) -> Option<Units> {
        let (envelope, skip) = self.envelope?.covering(self.fetch_from, self.fetch_len as u64);
        Some(Units { part: *self, envelope, skip })
    }

    /// Its offset in the block cache.
    pub(super) fn cache_offset(&self) -> u64 {
        if self.envelope.is_some() { PLAINTEXT_BASE + self.from } else { self.from }
    }

    fn with_range(&self, from: u64, len: usize) -> Self {
        Self { from, len, fetch_from: from, fetch_len: len, ..*self }
    }
}

impl Units {
    /// Their stored bytes, as an ordinary part.
    pub(super) fn stored(&self) -> Part {
        Part {
            envelope: None,
            ..self.part.with_range(self.envelope.start, block_len(stored_len(self.envelope.length)))
        }
    }

    /// The plaintext of the fetch range, at its offset in the block cache.
    fn decrypt(&self, access: &ChunkAccess, fetched: &Run) -> FsResult<Run> {
        let stored = self.stored();
        let ciphertext = fetched.part(stored.from, stored.len).ok_or_else(wrong_range)?;
        let plaintext = access.key.clone().unwrap_or_default().decrypt(&self.envelope, &ciphertext)?;
        let bytes = Run { start: 0, bytes: plaintext.into() }.part(self.skip, self.part.fetch_len);
        Ok(Run { start: PLAINTEXT_BASE + self.part.fetch_from, bytes: bytes.ok_or_else(wrong_range)? })
    }

    fn requested(&self, plaintext: &Run) -> FsResult<Bytes> {
        plaintext.part(self.part.cache_offset(), self.part.len).ok_or_else(wrong_range)
    }
}

/// Fetches and decrypts units.
pub(super) struct Decryptor {
    pub(super) env: Env,
    pub(super) fetcher: Arc<Fetcher>,
    pub(super) locations: Arc<ChunkLocations>,
    pub(super) operation_timeout: Option<Duration>,
}

impl Decryptor {
    /// `ticket`: the stored bytes, if they were already requested.
    async fn fetch(&self, units: &Units, ticket: Option<Ticket>) -> FsResult<Run> {
        let Part { place, from, len, .. } = units.stored();
        // Authentication detects all that checksums do. After any failure the verified read below has the
        // replica repaired.
        if ticket.is_none() {
            let access = self.locations.get(place, from, len, false).await?;
            let units = *units;
            // On another thread, so that the runtime receives the next block meanwhile.
            if let Some(run) = self.fetcher.unverified(&access, from, len).await
                && let Ok(Ok(plaintext)) = self.env.blocking(move || Ok(units.decrypt(&access, &run))).await
            {
                return Ok(plaintext);
            }
        }

        let requested = match ticket {
            Some(Ticket::Local(bytes)) => Some(Run { start: from, bytes }),
            Some(Ticket::Flight(flight)) => Some(flight.land().await?),
            None => None,
        };

        let fetched = match requested.filter(|run| run.part(from, len).is_some()) {
            Some(run) => run,
            None => self.fetcher.fetch(place, from, len).await?,
        };
        let access = self.locations.get(place, from, len, false).await?;
        units.decrypt(&access, &fetched)
    }

    /// Tries each replica in turn. Repeats that for the operation time-out while one that does not respond
    /// may have the data.
    async fn search_replicas(&self, units: &Units) -> FsResult<Run> {
        let Part { place, from, len, .. } = units.stored();
        let peers = self.fetcher.peers();
        let chunk = place.chunk;
        let began = Instant::now();

        let mut fresh = false;
        loop {
            let access = self.locations.get(place, from, len, fresh).await?;
            let mut may_recover = !fresh;
            for peer in peers.order(chunk, &access.replicas) {
                let fetched = self.fetcher.read_replica(&peer, &access, from, len, Checksums::Verify).await;
                match fetched.map(|run| units.decrypt(&access, &run)) {
                    Ok(Ok(plaintext)) => return Ok(plaintext),
                    Ok(Err(error)) => {
                        tracing::error!(
                            %chunk,
                            address = peer.address(),
                            %error,
                            "a replica was changed: run `dfs fsck --deep`"
                        );
                        peers.record_damage(&peer, chunk);
                    }
                    Err(error) => {
                        may_recover |=
                            !matches!(error.code, ErrorCode::ErrorCorrupt | ErrorCode::ErrorNoChunk);
                    }
                }
            }

            if !may_recover || self.operation_timeout.is_some_and(|bound| began.elapsed() > bound) {
                let text = format!("chunk {chunk}: no replica has authentic data at offset {from}");
                return Err(FsError::new(ErrorCode::ErrorIo, text));
            }

            if std::mem::replace(&mut fresh, true) {
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}

impl Reader {
    /// Decrypts a part on this thread if its ciphertext is in the block cache or the page cache.
    pub(super) fn decrypt_at_once(&self, units: &Units) -> Option<Bytes> {
        let stored = units.stored();
        let bytes = self.cached(&stored).or_else(|| self.at_once(&stored))?;
        let access = self.locations.cached(stored.place.chunk)?;
        units.requested(&units.decrypt(&access, &Run { start: stored.from, bytes }).ok()?).ok()
    }

    /// Starts to fetch and decrypt a part, or joins such a fetch.
    pub(super) fn start_unit_fetch(&self, units: Units) -> Ticket {
        let part = units.part;
        let chunk = units.part.place.chunk;
        let covers = (part.cache_offset(), part.len);
        let range = (PLAINTEXT_BASE + part.fetch_from, part.fetch_len);
        self.single_flight.join(&self.handle, chunk, covers, range, || {
            let decryptor = Arc::clone(&self.decryptor);
            let blocks = Arc::clone(&self.blocks);
            let is_short = units.stored().len <= SHORT;
            let ticket = is_short.then(|| self.begin(&units.stored()));
            async move {
                let plaintext = decryptor.fetch(&units, ticket).await?;
                if !is_short {
                    blocks.put(chunk, &plaintext);
                }
                Ok(plaintext)
            }
        })
    }

    pub(super) async fn finish_units(&self, units: &Units, flight: Flight) -> FsResult<Bytes> {
        match flight.land().await {
            // Boxed, so that the rare path does not enlarge the future of every read.
            Err(error) if error.code == ErrorCode::ErrorCorrupt => Box::pin(self.salvage(units)).await,
            landed => units.requested(&landed?),
        }
    }

    /// Reads a part unit by unit, so that replicas that are corrupt in different places can supply it
    /// together.
    async fn salvage(&self, units: &Units) -> FsResult<Bytes> {
        self.forget_on_disk(&units.stored());

        let part = &units.part;
        let mut data = BytesMut::with_capacity(part.len);
        while data.len() < part.len {
            let from = part.from + data.len() as u64;
            let rest_of_unit = UNIT - (units.skip + from - part.fetch_from) % UNIT;
            let unit = part.with_range(from, block_len(rest_of_unit).min(part.len - data.len())).units();
            data.extend_from_slice(
                &self.decryptor.search_replicas(&unit.ok_or_else(wrong_range)?).await?.bytes,
            );
        }
        let plaintext = Run { start: part.cache_offset(), bytes: data.freeze() };
        self.blocks.put(part.place.chunk, &plaintext);
        Ok(plaintext.bytes)
    }
}
