//! Shared definitions of dfs: protocols, identifiers, units, errors, limits, checksums and tokens. No I/O.
//!
//! The `.proto` files keep older names: a node is a chunk daemon, an order a command to it, a wish a
//! replication factor, a review a pending change of one, a question a query, a proof a request signature, a
//! note a lease hint, and a mend a repair by fsck. `ClusterRow.format` is the feature level.

pub mod access;
pub mod address;
pub mod checksum;
pub mod encryption;
pub mod error;
pub mod history;
pub mod ids;
pub mod limits;
pub mod mirror;
pub mod monitor;
pub mod object_lock;
pub mod operation;
pub mod posix;
mod prepared_commit;
pub mod quota;
pub mod storage;
pub mod token;
pub mod tree;
pub mod units;
pub mod version;

pub use error::{FsError, FsResult};
pub use ids::{ByteLen, ByteOffset, ChunkId, Epoch, InodeNo, NodeId, SessionId};
pub use version::{FeatureLevel, RELEASE, Versions};

/// The oldest protocol version that this program speaks, and the one that it puts into handshakes and chunk
/// requests. [`Versions::SUPPORTED`] is the whole range.
pub const PROTOCOL_VERSION: u32 = 1;

/// The generated messages and services of `proto/*.proto`.
pub mod v1 {
    #![allow(clippy::all, clippy::pedantic, missing_docs)]
    tonic::include_proto!("dfs.v1");
}

/// The generated messages of a mount takeover, which pass between processes of one machine.
pub mod takeover {
    #![allow(clippy::all, clippy::pedantic, missing_docs)]
    tonic::include_proto!("dfs.takeover");
}
