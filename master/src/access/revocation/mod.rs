//! Revocation: its effect on sessions and chunk daemons (`enforce.rs`), and how it outlives a restore.
//!
//! A backup lacks what was revoked after it. So every chunk daemon keeps a *revocation list*:
//!
//! ```text
//!   state ──── revoked, changed, signed out ─────▶ leader's list ──replace──▶ each chunk daemon
//!     ▲                                              │    ▲   ▲                   │      │
//!     └──────────── whatever the state lacks ────────┘    │   └──once a term──────┘      │
//!                                                         └── file ◀── restore, recover ─┘
//! ```
//!
//! The leader reads a daemon's list before it replaces it, so nothing that only the daemon knows is lost. It
//! reads the file of a restore before it serves, and acknowledges a revocation once a daemon has it. `list.rs`
//! decides, `keeper.rs` acts, and `store.rs` reaches the daemons.

pub(super) mod enforce;
pub(crate) mod former_clients;
pub(super) mod keeper;
mod list;
pub(crate) mod store;
pub(super) mod tokens;
