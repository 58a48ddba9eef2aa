//! Access control in the state machine: the rows of identities, the parent index, and the check of a
//! session's scope (I13).
//!
//! The scope is checked here, because only the state machine sees the earlier mutations of a pipeline.

pub mod author;
pub(super) mod former_roots;
pub mod hard_links;
pub(super) mod parent_index;
pub(super) mod removed_paths;
pub mod scope;
pub mod sharing;
pub mod trash_viewer;
pub(super) mod version_scope;
pub mod view_scope;

use super::context::ApplyContext;
use super::keys::{self, tag};
use super::kv::{Kv, Tx};
use super::rows::{OpResult, decode, refused};
use dfs_proto::v1::system_answer::Body;
use dfs_proto::v1::{self, AccessRow, ErrorCode, IdentityRow};
use std::io;

/// The access row. Its version rises with every change of it or of an identity.
///
/// # Errors
/// The store's.
pub fn row(kv: &dyn Kv) -> io::Result<AccessRow> {
    Ok(Tx::new(kv).row(&keys::access())?.unwrap_or_default())
}

/// One identity.
///
/// # Errors
/// The store's.
pub fn identity(kv: &dyn Kv, id: u64) -> io::Result<Option<IdentityRow>> {
    Tx::new(kv).row(&keys::identity(id))
}

/// All identities, in the order of their ids.
///
/// # Errors
/// The store's.
pub fn identities(kv: &dyn Kv) -> io::Result<Vec<IdentityRow>> {
    Tx::new(kv).collect(&keys::table(tag::IDENTITY), usize::MAX, decode)
}

/// Applies a change unless another one came between the leader's read and this command.
pub(super) fn change(s: &mut ApplyContext<'_>, op: &v1::ChangeAccess) -> OpResult<Body> {
    let current: AccessRow = s.tx.row(&keys::access())?.unwrap_or_default();
    let Some(access) = op.access.as_ref().filter(|access| access.version == current.version + 1) else {
        return refused(ErrorCode::ErrorConflict, "the identities were changed concurrently");
    };
    s.tx.put_row(keys::access(), access);
    for identity in &op.identities {
        let mut identity = identity.clone();
        if loses_access(&s.tx, &identity)? {
            identity.first_session = s.cluster.next_session;
        }
        s.tx.put_row(keys::identity(identity.id), &identity);
    }
    Ok(Body::Empty(v1::Empty {}))
}

/// Whether a row takes a root or a group away. Its sessions may have cached what those gave, so they must
/// end.
fn loses_access(tx: &Tx<'_>, new: &IdentityRow) -> io::Result<bool> {
    if new.changed_ms == 0 {
        return Ok(false);
    }

    let old: Option<IdentityRow> = tx.row(&keys::identity(new.id))?;
    Ok(old.is_some_and(|old| !new.covers(&old)))
}
