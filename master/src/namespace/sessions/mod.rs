//! Client sessions as the leader tracks them: liveness, the attached stream, and pending recalls.

pub(crate) mod expiry;
mod slow_recall;

use super::leases::table::Recall;
use dfs_proto::v1::{self, SessionRow};
use dfs_proto::{FeatureLevel, InodeNo};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// A session as the leader sees it.
pub(crate) struct Session {
    pub row: SessionRow,
    /// The id and name of its client's identity; 0 and empty without one, and until the client attaches.
    pub identity: (u64, String),
    /// That identity's `changed_ms` when the client attached.
    pub rule_ms: u64,
    /// Its client's address, without the port; empty until the client attaches.
    pub address: String,
    /// Time since boot at its last sign of life, or at the election.
    pub seen: Duration,
    /// Counts the streams that attached it; only the newest one serves.
    pub generation: watch::Sender<u64>,
    /// It is being closed, and can no longer be attached.
    pub closing: bool,
    pub attached: bool,
    /// It did not return a lease in time, or was evicted. The leader ignores it, and expires it once its
    /// client can no longer assume that it holds a lease.
    pub fenced: bool,
    /// It will not become dormant.
    pub evicted: bool,
    /// Revoked leases, for its stream's next frame.
    pub(crate) revoked: BTreeSet<InodeNo>,
    /// Recalls and getattr callbacks for its stream's next frame.
    pub(crate) recalls: Vec<Recall>,
    pub(crate) asks: Vec<v1::Ask>,
    /// How many of its least needed leases it must return.
    pub(crate) surplus: usize,
    /// How many requests it has made of this leader.
    pub requests: u64,
    /// The newest feature level that its client supports; None until the client attaches.
    pub max_level: Option<FeatureLevel>,
    /// Its client's release; empty if unknown.
    pub release: String,
    /// How far its client's clock was ahead at the last keep-alive.
    pub clock_offset_ms: Option<i64>,
    /// Wakes its stream.
    pub wake: Arc<Notify>,
}

impl Session {
    /// A session without a stream yet.
    pub fn new(row: SessionRow, now: Duration) -> Self {
        Self {
            row,
            identity: Default::default(),
            rule_ms: 0,
            address: String::new(),
            seen: now,
            generation: watch::Sender::new(0),
            closing: false,
            attached: false,
            fenced: false,
            evicted: false,
            revoked: BTreeSet::new(),
            recalls: Vec::new(),
            asks: Vec::new(),
            surplus: 0,
            requests: 0,
            max_level: None,
            release: String::new(),
            clock_offset_ms: None,
            wake: Arc::default(),
        }
    }

    pub fn is_attachable(&self) -> bool {
        !self.closing && !self.fenced
    }
}
