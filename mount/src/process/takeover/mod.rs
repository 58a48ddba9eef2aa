//! Takeover (`dfs-mount --takeover`): replaces the process of a live mount. See `docs/design/mount.md`.
//!
//! ```text
//!   command.rs            predecessor.rs                          successor.rs
//!      │── request ──────────▶│── starts the program, setup ─────────▶│ loads the settings, tries the cluster
//!      │  (control_socket.rs) │◀──────────────────────────── prepared ┤
//!      │                      │ flushes, pauses the mount             │
//!      │                      │── snapshot ──────────────────────────▶│ restores it
//!      │                      │◀───────────── serving (commit point) ─┤
//!      │◀──────────────── done┤ exits                                 │ reclaims the session, reads requests
//! ```

pub mod channel;
pub mod command;
pub mod control_socket;
pub mod predecessor;
pub mod successor;

use dfs_proto::InodeNo;
use dfs_proto::v1::Timestamp;
use std::time::Duration;

/// Another client's lease can delay the answer.
const ROOT_TIMEOUT: Duration = Duration::from_secs(3);

/// Tells the roots of two identities apart, which both have the number 1.
async fn root_born(client: &dfs_client::Client) -> Option<Timestamp> {
    tokio::time::timeout(ROOT_TIMEOUT, client.getattr(InodeNo::ROOT)).await.ok()?.ok()?.btime
}
