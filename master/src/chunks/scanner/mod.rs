//! The chunk scanner: a slow, endless scan of all chunks.
//!
//! It counts what `dfs status` shows. It also finds chunks that need sealing or repair and were missed, for
//! whatever reason.

mod dead_daemons;
pub(crate) mod plan;
mod run;

pub(crate) use run::ChunkScanner;
