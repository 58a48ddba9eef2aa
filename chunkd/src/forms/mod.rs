//! Erasure-coded and tiered chunks. Any daemon serves any of them, given its locator.
//!
//! Daemons decode, and not clients: a decode reads other files' bytes, which a restricted identity must not
//! see.

pub mod codec;
mod download_queue;
mod fragments;
mod peers;
mod rebuild;
mod tier;
mod tier_health;
mod tiers;

use crate::store::Store;
use bytes::Bytes;
use dfs_chunkfile::Piece;
use dfs_env::Env;
use dfs_proto::checksum::crc32c;
use dfs_proto::limits::{CHECKSUM_UNIT, STORED_READ_MAX};
use dfs_proto::token::ClusterKey;
use dfs_proto::v1::{ErrorCode, Locator, Unit};
use dfs_proto::{ChunkId, FsError, FsResult};
use std::ops::Range;

/// Reads chunks by their locators. The chunk service and the copier share it.
pub struct Forms {
    env: Env,
    store: Store,
    peers: peers::Peers,
    pub tiers: tiers::Tiers,
}

impl Forms {
    pub fn new(env: &Env, store: Store, key: Option<ClusterKey>) -> Self {
        Self {
            env: env.clone(),
            peers: peers::Peers::new(env.clone(), key),
            tiers: tiers::Tiers::new(env.clone(), store.clone()),
            store,
        }
    }

    /// Reads whole units that cover a range, from a local replica or from the fragments.
    pub async fn read(&self, locator: &Locator, offset: u64, length: usize) -> FsResult<Piece> {
        let chunk = ChunkId(locator.chunk);
        let units = whole_units(locator, offset, length)?;
        if !locator.form().is_coded() {
            return self.store.read(chunk, offset, length).await;
        }

        // The usual case: the client has asked the holder, whose stored checksums go out unchanged.
        let index = offset / locator.fragment_len();
        let within = offset % locator.fragment_len();
        if within + length as u64 <= locator.fragment_len()
            && let Ok(piece) = self.store.read(chunk.fragment(index as usize), within, length).await
        {
            return Ok(Piece { start: piece.start + offset - within, ..piece });
        }
        Ok(checksummed(units.start, self.read_fragments(locator, units).await?))
    }

    /// The same from the tier. `ErrorBusy`: the data is on its way, so repeat the read.
    pub async fn read_tier(&self, locator: &Locator, offset: u64, length: usize) -> FsResult<Piece> {
        let units = whole_units(locator, offset, length)?;
        Ok(checksummed(units.start, self.tiers.try_read(locator, units).await?))
    }
}

/// Widens a read to checksum units, which restart with each fragment.
fn whole_units(locator: &Locator, offset: u64, length: usize) -> FsResult<Range<u64>> {
    let end = offset.saturating_add(length as u64);
    let unit = CHECKSUM_UNIT as u64;
    let fragment = locator.fragment_len();
    if !(1..=STORED_READ_MAX).contains(&length) || end > locator.length {
        return Err(FsError::new(
            ErrorCode::ErrorRange,
            format!("chunk {}: cannot read {length} bytes at {offset}", locator.chunk),
        ));
    }
    let rounded = end - end % fragment + (end % fragment).next_multiple_of(unit).min(fragment);
    Ok(offset - offset % fragment % unit..rounded.min(locator.length))
}

fn checksummed(start: u64, data: Bytes) -> Piece {
    let units = data
        .chunks(CHECKSUM_UNIT)
        .map(|unit| Unit { length: unit.len() as u32, checksum: crc32c(unit) })
        .collect();
    Piece { start, units, data }
}

/// Concatenates, without a copy if there is one part.
pub fn joined(mut parts: Vec<Bytes>) -> Bytes {
    if parts.len() == 1 { parts.remove(0) } else { parts.concat().into() }
}

/// Pads the end of a data fragment with zeros.
pub fn padded(bytes: Bytes, length: usize) -> Bytes {
    if bytes.len() == length { bytes } else { [&bytes[..], &vec![0; length - bytes.len()]].concat().into() }
}
