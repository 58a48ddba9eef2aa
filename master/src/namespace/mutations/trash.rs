//! What the leader takes out of a request about the trash before it proposes it.

use crate::leader::store_failed;
use crate::namespace::link::SessionLink;
use crate::state::access::trash_viewer;
use dfs_proto::tree::PURGE_MAX;
use dfs_proto::v1::{self, Cred, mutation, tree_change};
use dfs_proto::{FsResult, InodeNo};

/// Drops the entries that the caller cannot list from a purge.
pub fn restrict(link: &SessionLink, cred: &Cred, mutation: &mut v1::Mutation) -> FsResult<()> {
    match &mut mutation.op {
        // The state machine refuses a longer list.
        Some(mutation::Op::Tree(v1::TreeChange { op: Some(tree_change::Op::PurgeTrash(purge)), .. }))
            if purge.keys.len() <= PURGE_MAX && !cred.is_root() =>
        {
            let base = link.rule.scope.as_ref().map_or(InodeNo::ROOT, |scope| InodeNo(scope.root));
            purge.keys = trash_viewer::visible(&*link.namespace.kv(), cred, base, &purge.keys)
                .map_err(|error| store_failed("reading the trash", &error))?;
        }
        _ => {}
    }
    Ok(())
}
