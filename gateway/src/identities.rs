//! The cluster's valid identities, as the leader listed them a moment ago.

use crate::now_ms;
use dfs_client::v1::IdentityRow;
use dfs_client::{Admin, Cred, FsResult, InodeNo};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

const TTL: Duration = Duration::from_secs(1);

pub struct Identity {
    pub id: u64,
    pub name: String,
    /// The directory that has its buckets.
    pub root: InodeNo,
    /// Whom it acts as through this gateway.
    pub uid: u32,
    pub is_read_only: bool,
}

impl Identity {
    fn new(row: IdentityRow, default_user: &Cred) -> Self {
        let root = root_of(&row);
        let user = row.user.unwrap_or_else(|| default_user.clone());
        let user = if row.root_squash { user.squashed() } else { user };
        Self { id: row.id, name: row.name, root, uid: user.uid, is_read_only: row.read_only }
    }
}

pub fn root_of(row: &IdentityRow) -> InodeNo {
    if row.root == 0 { InodeNo::ROOT } else { InodeNo(row.root) }
}

/// The gateway cannot act as a master or a chunk daemon.
fn is_valid(row: &IdentityRow, now_ms: u64) -> bool {
    row.is_active(now_ms) && !row.role().is_node()
}

struct Listing {
    asked_at: Instant,
    identities: FsResult<Arc<[Identity]>>,
}

/// However many requests need it, the leader gets one question in each [`TTL`].
#[derive(Default)]
pub struct Identities(Mutex<Option<Listing>>);

impl Identities {
    pub async fn get(&self, admin: &Admin, default_user: &Cred) -> FsResult<Arc<[Identity]>> {
        let needed_at = Instant::now();
        let mut cached = self.0.lock().await;
        if let Some(listing) = cached.as_ref().filter(|listing| needed_at < listing.asked_at + TTL) {
            return listing.identities.clone();
        }

        let asked_at = Instant::now();
        let identities = admin.identities().await.map(|rows| {
            let valid = rows.into_iter().filter(|row| is_valid(row, now_ms()));
            valid.map(|row| Identity::new(row, default_user)).collect()
        });
        cached.insert(Listing { asked_at, identities }).identities.clone()
    }
}

/// The directories that have buckets, each with the users who have had them: revoked identities count.
pub async fn users_by_root(admin: &Admin, default_user: &Cred) -> FsResult<BTreeMap<InodeNo, BTreeSet<u32>>> {
    let mut users = BTreeMap::<_, BTreeSet<_>>::new();
    for row in admin.identities().await? {
        let identity = Identity::new(row, default_user);
        users.entry(identity.root).or_default().insert(identity.uid);
    }
    Ok(users)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revoked_and_expired_identities_are_left_out() {
        let verdicts = [(0, 0), (0, 11), (0, 10), (5, 0)].map(|(revoked_ms, expires_ms)| {
            is_valid(&IdentityRow { revoked_ms, expires_ms, ..IdentityRow::default() }, 10)
        });
        assert_eq!(verdicts, [true, true, false, false]);
    }

    #[test]
    fn an_identity_acts_as_its_own_user_or_as_the_gateways() {
        let uid = |row| Identity::new(row, &Cred::default()).uid;
        assert_eq!(uid(IdentityRow::default()), 0);
        assert_eq!(uid(IdentityRow { root_squash: true, ..IdentityRow::default() }), Cred::NOBODY);
        assert_eq!(
            uid(IdentityRow { user: Some(Cred { uid: 7, ..Cred::default() }), ..IdentityRow::default() }),
            7
        );
    }

    #[test]
    fn the_identities_of_servers_are_left_out() {
        use dfs_client::v1::Role;

        let verdicts = [Role::Admin, Role::Master, Role::Chunkd]
            .map(|role| is_valid(&IdentityRow { role: role.into(), ..IdentityRow::default() }, 10));
        assert_eq!(verdicts, [true, false, false]);
    }
}
