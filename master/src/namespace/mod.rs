//! The namespace service: client sessions, mutations and queries, and the leases, open files and locks that
//! sessions hold.
//!
//! What sessions hold is in the leader's memory, not in the Raft log. A client reclaims it when it attaches
//! to a new leader. Until every session that existed at the election has done so or has expired, the leader
//! grants and frees nothing that a later reclaim could contradict. This is the *reclaim gate* (`state.rs`).
//!
//! The lease, lock and open tables are pure: their methods take events and return the consequences.
//! `tables.rs` keeps one of each per term, behind one mutex.

pub(crate) mod acls;
pub(crate) mod charges;
pub(crate) mod confinement;
pub(crate) mod dormancy;
pub(crate) mod lease_requests;
pub mod leases;
pub(crate) mod link;
pub mod locks;
pub(crate) mod mutations;
pub mod opens;
pub(crate) mod orphans;
pub(crate) mod queries;
mod query_slice;
pub(crate) mod quotas;
pub(crate) mod rates;
pub(crate) mod recall_guard;
pub(crate) mod reply;
pub(crate) mod sessions;
pub(crate) mod state;
mod tables;
pub(crate) mod write_barrier;
mod write_grants;
