//! Sets the cluster time from the servers' clocks (`docs/design/time.md`).
//!
//! ```text
//!  elected ──its clock is near the last logged time───────────────────────▶ serving ◀─┐
//!     └──it is not──▶ held at the logged time ──the clocks are heard: step──▶  │       │
//!                     only chunk daemons attach                                └─step──┘
//!                                                             most clocks keep showing another time
//! ```

pub mod follower;
mod plan;
mod run;
pub mod term_start;

pub use run::Timekeeper;
