//! Leadership: the state common to all of the leader's subsystems, the supervisor of background jobs, and the
//! jobs that concern the masters themselves.
//!
//! Only the leader serves. Its in-memory state belongs to one term and is discarded with it. Streams end with
//! their term, and their peers look for the next leader.

pub(crate) mod audit_settings;
pub(crate) mod authority;
pub(crate) mod clock_skew;
pub(crate) mod confined_settings;
pub(crate) mod context;
mod error;
pub(crate) mod job;
mod job_status;
pub(crate) mod keyring;
pub(crate) mod membership;
pub(crate) mod rates;
pub(crate) mod refusals;
pub(crate) mod signatures;
pub(crate) mod state;
pub(crate) mod supervisor;
pub(crate) mod upgrade;

pub use error::{LeaderError, LeaderResult, NotLeading, redirect_to_leader, store_failed};
