//! The chunk file format and its reader. Chunk daemons write and read chunk files; clients on the same
//! machine read sealed ones directly (short-circuit reads).

pub mod format;
pub mod hot_chunks;
pub mod index_cache;
pub mod read;

pub use format::Entry;
pub use index_cache::Indexes;
pub use read::{ChunkFile, Piece};

use dfs_proto::ChunkId;
use std::path::{Path, PathBuf};

/// Where a chunk's file is in a data directory.
#[must_use]
pub fn path_in(data: &Path, chunk: ChunkId) -> PathBuf {
    let id = chunk.get();
    data.join("chunks").join(format!("{:02x}", id & 0xff)).join(format!("{id:016x}.chunk"))
}
