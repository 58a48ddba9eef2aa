//! What depends on an identity, so that its revocation needs more than the ordinary confirmation.

use dfs_client::v1::{IdentityRow, Role};
use std::collections::BTreeSet;

/// What the console knows when it decides.
pub struct Dependents<'d> {
    pub identities: &'d [IdentityRow],
    /// The identities with which gateways have run.
    pub gateways: BTreeSet<u64>,
    pub this_gateway: &'d str,
    pub anonymous: Option<&'d str>,
    pub caller: &'d str,
    pub now_ms: u64,
}

impl Dependents<'_> {
    fn runs_gateway(&self, row: &IdentityRow) -> bool {
        row.name == self.this_gateway || self.gateways.contains(&row.id)
    }

    /// A gateway is no person, and an admin who expires sooner is no successor.
    fn has_successor(&self, admin: &IdentityRow) -> bool {
        let end = |row: &IdentityRow| if row.expires_ms == 0 { u64::MAX } else { row.expires_ms };
        self.identities.iter().any(|other| {
            let is_other_admin = other.role() == Role::Admin && other.name != admin.name;
            is_other_admin
                && other.is_active(self.now_ms)
                && !self.runs_gateway(other)
                && end(other) >= end(admin)
        })
    }

    /// The gravest consequence of revoking it, if there is one for others than its holder.
    pub fn warning(&self, row: &IdentityRow) -> Option<&'static str> {
        let is_admin = row.role() == Role::Admin;
        if !row.is_active(self.now_ms) {
            None
        } else if row.name == self.this_gateway {
            Some("This gateway runs with this identity. Its console, S3 and WebDAV would stop for everyone.")
        } else if self.runs_gateway(row) {
            Some("Another gateway has run with this identity. Its console, S3 and WebDAV would stop.")
        } else if row.role().is_node() {
            Some("A server of the cluster has this identity. Unless it was drained, data could be lost.")
        } else if is_admin && !self.has_successor(row) {
            Some("This is the last admin. A new one would need `dfs-master credential` on a master.")
        } else if row.name == self.caller {
            Some("You are signed in with this identity, and could not sign in again.")
        } else if self.anonymous == Some(&row.name) {
            Some("This gateway serves public buckets with this identity. They would stop being public.")
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identities() -> Vec<IdentityRow> {
        let admins = ["here", "there", "me", "colleague"].map(|name| (name, Role::Admin));
        let others = [("disk", Role::Chunkd), ("public", Role::User), ("ann", Role::User)];
        let row = |((name, role), id): ((&str, Role), u64)| IdentityRow {
            id,
            name: name.into(),
            role: role.into(),
            ..IdentityRow::default()
        };
        admins.into_iter().chain(others).zip(0..).map(row).collect()
    }

    fn dependents(identities: &[IdentityRow]) -> Dependents<'_> {
        let gateways = [1].into();
        Dependents {
            identities,
            gateways,
            this_gateway: "here",
            anonymous: Some("public"),
            caller: "me",
            now_ms: 5,
        }
    }

    #[test]
    fn only_what_others_depend_on_has_a_warning() {
        let rows = identities();
        let expected =
            ["This gateway runs", "Another gateway", "You are", "none", "A server", "public", "none"];
        for (row, expected) in rows.iter().zip(expected) {
            assert!(dependents(&rows).warning(row).unwrap_or("none").contains(expected), "{}", row.name);
            assert_eq!(dependents(&rows).warning(&IdentityRow { revoked_ms: 1, ..row.clone() }), None);
        }
    }

    #[test]
    fn gateways_and_temporary_admins_do_not_replace_the_last_admin() {
        let mut rows = identities();
        rows[2].expires_ms = 9;
        assert!(dependents(&rows).warning(&rows[3]).unwrap().contains("last admin"));
    }
}
