//! The clients that were running when their identity was revoked. They go on presenting its certificate,
//! which is no intrusion. A peer could claim to be one of them, so they are known by their addresses.

use crate::leader::context::MasterContext;
use crate::leader::refusals::actor_of;
use crate::namespace::state::Namespace;
use crate::state;
use dfs_proto::v1::IdentityRow;
use dfs_transport::rpc::IdentifiedPeer;
use std::collections::BTreeSet;

/// The most addresses of one identity.
const ADDRESSES_MAX: usize = 4096;

/// Adds the addresses of their open and dormant sessions to the rows that revoke identities.
pub(in crate::access) fn record(namespace: &Namespace, rows: &mut [IdentityRow]) {
    for row in rows.iter_mut().filter(|row| row.revoked_ms != 0 && row.last_addresses.is_empty()) {
        let tables = namespace.tables();
        let open = tables.sessions.values().map(|session| (session.identity.0, &session.address));
        let dormant = tables.dormant.records().values().map(|session| (session.identity, &session.address));

        let own =
            open.chain(dormant).filter(|(identity, address)| *identity == row.id && !address.is_empty());
        let addresses: BTreeSet<_> = own.map(|(_, address)| address).collect();
        row.last_addresses = addresses.into_iter().take(ADDRESSES_MAX).cloned().collect();
    }
}

/// Whether a peer is where its identity had a session when it was revoked.
pub fn include(master: &MasterContext, peer: &IdentifiedPeer) -> bool {
    let Ok(Some(subject)) = peer.subject(false) else { return false };
    let Ok(Some(row)) = state::access::identity(&*master.node.kv(), subject.id) else { return false };
    row.last_addresses.binary_search(&actor_of(peer).address).is_ok()
}
