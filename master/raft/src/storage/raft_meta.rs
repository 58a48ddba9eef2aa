//! Raft metadata in storage: log ids and memberships, and the row that ties a state store or a checkpoint to
//! its last applied entry.

use super::files::invalid;
use openraft::{BasicNode, CommittedLeaderId};
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// The version of everything in this file.
pub const VERSION: u32 = 1;

#[derive(Clone, PartialEq, Message)]
pub struct LogIdRow {
    #[prost(uint64, tag = "1")]
    pub term: u64,
    #[prost(uint64, tag = "2")]
    pub node: u64,
    #[prost(uint64, tag = "3")]
    pub index: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct VotersRow {
    #[prost(uint64, repeated, tag = "1")]
    pub ids: Vec<u64>,
}

/// One configuration of voters, or two while it changes; the nodes that are in none are learners.
#[derive(Clone, PartialEq, Message)]
pub struct MembershipRow {
    #[prost(message, repeated, tag = "1")]
    pub configs: Vec<VotersRow>,
    #[prost(btree_map = "uint64, string", tag = "2")]
    pub nodes: BTreeMap<u64, String>,
}

/// The last applied entry, as stored under the state store's one Raft key and in a checkpoint's header.
#[derive(Clone, PartialEq, Message)]
pub struct AppliedRow {
    #[prost(uint32, tag = "1")]
    pub version: u32,
    #[prost(message, optional, tag = "2")]
    pub last: Option<LogIdRow>,
    #[prost(message, optional, tag = "3")]
    pub membership_at: Option<LogIdRow>,
    #[prost(message, optional, tag = "4")]
    pub membership: Option<MembershipRow>,
    #[prost(string, tag = "5")]
    pub snapshot: String,
    #[prost(string, tag = "6")]
    pub cluster: String,
}

impl From<&LogId> for LogIdRow {
    fn from(id: &LogId) -> Self {
        Self { term: id.leader_id.term, node: id.leader_id.node_id, index: id.index }
    }
}

impl From<&LogIdRow> for LogId {
    fn from(row: &LogIdRow) -> Self {
        Self::new(CommittedLeaderId::new(row.term, row.node), row.index)
    }
}

pub fn log_id_row(id: Option<&LogId>) -> Option<LogIdRow> {
    id.map(Into::into)
}

pub fn log_id(row: Option<&LogIdRow>) -> Option<LogId> {
    row.map(Into::into)
}

pub(crate) fn membership_row(membership: &Membership) -> MembershipRow {
    MembershipRow {
        configs: membership
            .get_joint_config()
            .iter()
            .map(|voters| VotersRow { ids: voters.iter().copied().collect() })
            .collect(),
        nodes: membership.nodes().map(|(id, node)| (*id, node.addr.clone())).collect(),
    }
}

pub(crate) fn membership(row: &MembershipRow) -> Membership {
    let configs: Vec<BTreeSet<u64>> =
        row.configs.iter().map(|voters| voters.ids.iter().copied().collect()).collect();
    let nodes: BTreeMap<u64, BasicNode> =
        row.nodes.iter().map(|(id, address)| (*id, BasicNode::new(address))).collect();
    Membership::new(configs, nodes)
}

/// The last entry applied and the membership as of it, as bytes.
pub fn applied_row(last: Option<&LogId>, stored: &StoredMembership) -> AppliedRow {
    AppliedRow {
        version: VERSION,
        last: log_id_row(last),
        membership_at: log_id_row(stored.log_id().as_ref()),
        membership: Some(membership_row(stored.membership())),
        snapshot: String::new(),
        cluster: String::new(),
    }
}

impl AppliedRow {
    /// Reads the row back.
    ///
    /// # Errors
    /// When it is damaged or of another version.
    pub fn read(bytes: &[u8]) -> io::Result<Self> {
        let row = Self::decode(bytes).map_err(invalid)?;
        if row.version != VERSION {
            return Err(invalid(format!("version {} where this program knows {VERSION}", row.version)));
        }
        Ok(row)
    }

    pub fn last(&self) -> Option<LogId> {
        log_id(self.last.as_ref())
    }

    pub fn membership(&self) -> StoredMembership {
        let inner = self.membership.as_ref().map(membership).unwrap_or_default();
        StoredMembership::new(log_id(self.membership_at.as_ref()), inner)
    }

    pub fn snapshot_meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.last(),
            last_membership: self.membership(),
            snapshot_id: self.snapshot.clone(),
        }
    }

    pub fn of_snapshot(meta: &SnapshotMeta, cluster: &str) -> Self {
        let row = applied_row(meta.last_log_id.as_ref(), &meta.last_membership);
        Self { snapshot: meta.snapshot_id.clone(), cluster: cluster.to_owned(), ..row }
    }
}
pub type LogId = openraft::LogId<u64>;
pub type Vote = openraft::Vote<u64>;
pub type Membership = openraft::Membership<u64, BasicNode>;
pub type StoredMembership = openraft::StoredMembership<u64, BasicNode>;
pub type SnapshotMeta = openraft::SnapshotMeta<u64, BasicNode>;
