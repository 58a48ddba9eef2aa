//! Sets the cluster time from the servers' clocks (`docs/design/raft.md`).
//!
//! ```text
//!  elected ──its clock is near the last logged time───────────────────────▶ serving ◀─┐
//!     └──it is not──▶ held at the logged time ──the clocks are heard: step──▶  │       │
//!                     only chunk daemons attach                                └─step──┘
//!                                                             most clocks keep showing another time
//! ```
//!
//! Chunk daemons vote too, so that a single master has witnesses. Clients do not, because anybody with a
//! mount could then move the time.

pub mod follower;
mod plan;
mod run;
pub mod term_start;

pub use run::Timekeeper;
