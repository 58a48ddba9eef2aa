//! Client fan-out: small records that a caller waits for go to all replicas of their chunk in parallel.
//!
//! Other records use chain replication: the first replica forwards them, so a stream crosses the client's
//! link once. For a small record the extra hop costs more than the extra bytes. Records must not overtake
//! each other, so a chunk switches between the two modes only while no acknowledgement is outstanding. A
//! stream that waits for the switch closes the current fan-out to further records.

use dfs_proto::v1::{AppendReply, Replica};

/// Limit on the bytes of one fan-out.
pub const FAN_OUT_BYTES: u64 = 64 << 10;

/// What a replica has acknowledged.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaProgress {
    pub length: u64,
    pub synced: u64,
    /// The free space on its daemon.
    pub free_bytes: u64,
}

impl ReplicaProgress {
    fn least(self, other: Self) -> Self {
        Self {
            length: self.length.min(other.length),
            synced: self.synced.min(other.synced),
            free_bytes: self.free_bytes.min(other.free_bytes),
        }
    }
}

impl From<&AppendReply> for ReplicaProgress {
    fn from(reply: &AppendReply) -> Self {
        // Synced data has also been received.
        let length = reply.length.max(reply.synced);
        Self { length, synced: reply.synced, free_bytes: reply.free_bytes }
    }
}

/// The progress of each replica during one fan-out.
#[derive(Debug)]
pub struct FanOut {
    /// The chunk's acknowledged length when the fan-out began.
    begun: u64,
    /// In the order of the replicas.
    held: Vec<ReplicaProgress>,
    /// It takes no more records.
    over: bool,
}

impl FanOut {
    /// Every replica has the chunk up to `acked`, up to `synced` on disk.
    #[must_use]
    pub fn new(replicas: usize, acked: u64, synced: u64) -> Self {
        let held = ReplicaProgress { length: acked, synced, free_bytes: u64::MAX };
        Self { begun: acked, held: vec![held; replicas], over: false }
    }

    /// Whether the chunk may grow to this length within the fan-out.
    #[must_use]
    pub fn reaches(&self, end: u64) -> bool {
        !self.over && end - self.begun <= FAN_OUT_BYTES
    }

    /// Records that a writer wants to extend the chunk to `end`. If that exceeds the fan-out, the fan-out
    /// closes: the writer waits for the outstanding replies, and no other record overtakes it.
    pub fn wanted(&mut self, end: u64) {
        self.over = !self.reaches(end);
    }

    /// Handles one replica's reply. Returns the progress of all replicas, if that has advanced.
    pub fn answered(&mut self, nth: usize, reply: &AppendReply) -> Option<ReplicaProgress> {
        let before = self.least();
        let held = self.held.get_mut(nth)?;
        let new = ReplicaProgress::from(reply);
        // Replies may arrive out of order.
        *held = ReplicaProgress {
            length: held.length.max(new.length),
            synced: held.synced.max(new.synced),
            ..new
        };
        let now = self.least();
        (now.length > before.length || now.synced > before.synced).then_some(now)
    }

    fn least(&self) -> ReplicaProgress {
        let all = ReplicaProgress { length: u64::MAX, synced: u64::MAX, free_bytes: u64::MAX };
        self.held.iter().copied().fold(all, ReplicaProgress::least)
    }

    /// The replicas that have not acknowledged up to `end`, or not synced up to `synced`.
    pub fn behind<'r>(&self, replicas: &'r [Replica], end: u64, synced: u64) -> Vec<&'r Replica> {
        let owes = |held: &ReplicaProgress| held.length < end || held.synced < synced;
        replicas.iter().zip(&self.held).filter(|(_, held)| owes(held)).map(|(replica, _)| replica).collect()
    }
}
