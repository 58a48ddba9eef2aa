//! Queries for a whole path. Its directories are known only after the read, so their leases are checked then.

use super::LOOKS;
use crate::leader::store_failed;
use crate::namespace::link::SessionLink;
use crate::namespace::reply::failed;
use crate::state;
use dfs_proto::InodeNo;
use dfs_proto::v1::{self, Answer, Cred, ErrorCode};
use std::collections::BTreeSet;

/// As `query_with_directory`. A holder may apply its operations and return its lease between the read and the
/// check; the directory then shows as changed since the clock.
pub(super) fn resolve(link: &SessionLink, cred: &Cred, op: &v1::ResolvePath) -> (Answer, Option<InodeNo>) {
    let namespace = &link.namespace;
    // These had no holder before the current read.
    let mut checked = BTreeSet::new();
    let mut looks = 0;
    loop {
        looks += 1;
        let seen = namespace.tables().leases.clock();
        let (answer, dirs) = match state::resolve_path(&*namespace.kv(), link.rule.root(), cred, op) {
            Ok(resolved) => resolved,
            Err(error) => return (failed(store_failed("resolving a path", &error)), None),
        };

        let dirs = BTreeSet::from_iter(dirs);

        // A live path stays below the root, but a snapshot there may be withheld from this session.
        let mut views = dirs.iter().filter(|dir| !dir.is_live());
        if let Err(refusal) = views.try_for_each(|view| link.confinement().check_reachable(*view)) {
            return (failed(refusal), None);
        }

        let tables = namespace.tables();
        let hidden = dirs.iter().find(|dir| tables.leases.is_hidden(link.session, **dir));
        let changed =
            dirs.difference(&checked).find(|dir| tables.leases.has_changed(link.session, **dir, seen));
        let Some(dir) = hidden.or(changed) else { return (answer, None) };
        if hidden.is_some() || looks == LOOKS {
            return (failed(ErrorCode::ErrorUnavailable), Some(*dir));
        }
        checked.extend(dirs);
    }
}
