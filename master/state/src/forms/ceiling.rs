//! The most redundancy that the trash, snapshots and versions can claim.
//!
//! No command changes the policy of such data. If it needed more daemons than there are, the cluster would
//! stay degraded, and no drain would end. The policy of `/` is the admin's word on what is needed, so the
//! ceiling is never below that.

use crate::keys::{self, tag};
use crate::kv::Tx;
use crate::replication_factor_of;
use crate::rows::decode;
use dfs_proto::InodeNo;
use dfs_proto::v1::{ClusterRow, NodeRow};
use std::io;

#[derive(Clone, Copy)]
pub struct Ceiling {
    pub replicas: u32,
    pub fragments: usize,
}

impl Ceiling {
    /// # Errors
    /// The store's.
    pub fn read(tx: &Tx<'_>) -> io::Result<Self> {
        let cluster: ClusterRow = tx.row(&keys::cluster())?.unwrap_or_default();
        let root = tx.find_inode(InodeNo::ROOT)?.map(|root| root.attr).unwrap_or_default();
        let nodes = tx.collect(&keys::table(tag::NODE), usize::MAX, decode::<NodeRow>)?;
        let daemons = nodes.iter().filter(|node| !node.draining).count();

        Ok(Self {
            replicas: replication_factor_of(&cluster, &root).max(u32::try_from(daemons).unwrap_or(u32::MAX)),
            fragments: root.erasure.unwrap_or_default().form().width().max(daemons),
        })
    }
}
