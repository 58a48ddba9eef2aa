//! Takeover (`dfs-mount --takeover`): replaces the process of a live mount. See `docs/design/takeover.md`.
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
