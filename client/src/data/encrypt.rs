//! Deferred encryption of appends. The write path decides where each piece goes, and the append stream
//! encrypts it outside the lock.

use dfs_proto::encryption::stored_len;
use dfs_proto::v1::{AppendRequest, DataKey};

/// How to encrypt an append whose payload is still plaintext. Every replica's stream computes the same bytes
/// from it.
#[derive(Clone, Debug, PartialEq)]
pub struct Encryption {
    pub(crate) key: DataKey,
    /// The lengths of the payload's pieces. They are encrypted separately, so that no unit holds data of two
    /// files.
    pub(crate) pieces: Vec<usize>,
}

/// The length of an append in its chunk.
pub(crate) fn stored_length(request: &AppendRequest, encryption: Option<&Encryption>) -> usize {
    encryption.map_or(request.payload.len(), |encryption| {
        encryption.pieces.iter().map(|piece| stored_len(*piece as u64) as usize).sum()
    })
}

/// The request as the daemons get it. The write path keeps the plaintext for reads and retries, so the cipher
/// writes to a new buffer.
pub(crate) fn apply(request: AppendRequest, encryption: Option<&Encryption>) -> AppendRequest {
    let Some(Encryption { key, pieces }) = encryption else { return request };
    let mut stored = Vec::with_capacity(stored_length(&request, encryption));
    let mut rest = &request.payload[..];
    for length in pieces {
        let (piece, later) = rest.split_at(*length);
        key.encrypt(request.chunk, request.offset + stored.len() as u64, piece, &mut stored);
        rest = later;
    }
    debug_assert!(rest.is_empty(), "the pieces make up the payload");
    AppendRequest { payload: stored.into(), ..request }
}

/// The block cache holds the plaintext of encrypted slices at their chunk offset plus this, beyond the stored
/// bytes of any chunk.
pub(crate) const PLAINTEXT_BASE: u64 = 2 * dfs_proto::limits::CHUNK_SIZE_MAX;
