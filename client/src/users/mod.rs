//! Users: a private home, its quota and an identity in one step, for `dfs user` and the console.
//!
//! The cluster has no table of users. A user is a directory in [`Layout::homes`] that is marked with its
//! name, and the identity of that name. A team is a group with a directory in [`Layout::teams`].
//!
//! [`Users::add`] checks everything first (`plan.rs`), and then makes the teams' directories, the home and
//! the identity, in this order. Each step recognises its own result, so a repeat completes an interrupted
//! call. A lock on the root directory keeps two calls from choosing the same number.

mod directories;
mod error;
mod plan;

pub use dfs_env::accounts;
pub use directories::{HOME_MODE, Kept, reason_to_keep};
pub use error::UserError;

use crate::{Admin, FileSystem, Inode};
use accounts::AccountError;
use dfs_proto::FsResult;
use dfs_proto::access::{check_name, id_of_key};
use dfs_proto::v1::{ChangeIdentityRequest, Cred, ErrorCode, IdentityRow, Role};
use dfs_transport::tls::credential::PrivateKey;
use futures::{StreamExt, TryStreamExt};
use plan::{Place, Plan, Survey};
use std::collections::BTreeMap;

/// How many homes are read at a time.
const PARALLEL: usize = 32;

/// Where homes and teams are.
#[derive(Clone, Debug)]
pub struct Layout {
    /// The directory of the homes: by default `/home`.
    pub homes: String,
    /// The directory of the teams' directories: by default `/teams`.
    pub teams: String,
}

impl Default for Layout {
    fn default() -> Self {
        Self { homes: "/home".to_owned(), teams: "/teams".to_owned() }
    }
}

impl Layout {
    fn home(&self, name: &str) -> String {
        format!("{}/{name}", self.homes.trim_end_matches('/'))
    }

    fn team(&self, name: &str) -> String {
        format!("{}/{name}", self.teams.trim_end_matches('/'))
    }
}

/// A user to add. Build it with `..Default::default()`.
#[derive(Clone, Debug, Default)]
pub struct NewUser {
    /// The name of the home and of the identity.
    pub name: String,
    /// By default that of the name on this machine, or else a free one.
    pub uid: Option<u32>,
    /// Names or numbers, besides those of the name on this machine. Without those, the first is the primary
    /// one.
    pub groups: Vec<String>,
    /// Further groups, each with a shared directory. One that this machine does not know gets a free number.
    pub teams: Vec<String>,
    /// The most bytes in the home.
    pub quota: Option<u64>,
    /// The identity sees the home as `/`.
    pub confine: bool,
    /// Accept a uid that somebody of another name has.
    pub force: bool,
}

/// The result of [`Users::add`].
#[non_exhaustive]
pub struct Added {
    /// The user as it is now.
    pub user: User,
    /// The text of the credential file, if this call has created the identity. There is no other copy.
    pub credential: Option<String>,
    /// What may be a mistake.
    pub warning: Option<String>,
}

/// A user's home and identity.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct User {
    /// The name of both.
    pub name: String,
    /// The identity's user and groups, or without one the home's owner and group.
    pub cred: Cred,
    /// The teams among its groups.
    pub teams: Vec<String>,
    /// The home's path.
    pub home: String,
    /// The bytes that the home's quota counts.
    pub used_bytes: u64,
    /// Their limit.
    pub quota: Option<u64>,
    /// Whether it has an active identity.
    pub has_identity: bool,
}

/// The result of [`Users::remove`].
#[non_exhaustive]
pub struct Removed {
    /// False: the user had been removed before.
    pub was_present: bool,
    /// The home, which stays.
    pub home: Option<String>,
}

/// Adds, lists and removes users.
#[derive(Clone)]
pub struct Users {
    fs: FileSystem,
    admin: Option<Admin>,
    layout: Layout,
}

fn check_user_name(name: &str) -> Result<(), UserError> {
    if check_name(name).is_err() || name.starts_with(['.', '-']) {
        return Err(UserError::InvalidName(name.to_owned()));
    }
    Ok(())
}

fn teams_of(user: &Cred, teams: &BTreeMap<u32, String>) -> Vec<String> {
    user.all_groups().filter_map(|gid| teams.get(&gid).cloned()).collect()
}

async fn blocking<T: Send + 'static>(lookup: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(lookup).await.expect("a lookup does not panic")
}

impl Users {
    /// `fs` acts as root. Without `admin`, as on a cluster without authentication, users have no identity.
    #[must_use]
    pub const fn new(fs: FileSystem, admin: Option<Admin>, layout: Layout) -> Self {
        Self { fs, admin, layout }
    }

    async fn identities(&self) -> FsResult<Vec<IdentityRow>> {
        match &self.admin {
            Some(admin) => admin.identities().await,
            None => Ok(Vec::new()),
        }
    }

    fn active<'r>(&self, identities: &'r [IdentityRow], name: &str) -> Option<&'r IdentityRow> {
        identities.iter().find(|row| row.name == name && row.is_active(self.fs.now().millis()))
    }

    /// Whether [`Users::add`] would create an identity.
    ///
    /// # Errors
    /// The name is invalid, or the identities cannot be listed.
    pub async fn lacks_identity(&self, name: &str) -> Result<bool, UserError> {
        check_user_name(name)?;
        Ok(self.admin.is_some() && self.active(&self.identities().await?, name).is_none())
    }

    /// A group by its number, by its name on this machine, or by the name of its team.
    ///
    /// # Errors
    /// It is none of those.
    pub async fn gid(&self, group: &str) -> Result<u32, UserError> {
        let text = group.to_owned();
        let local = blocking(move || accounts::gid(&text)).await;
        let is_name = check_user_name(group).is_ok() && group.parse::<u32>().is_err();
        let dir = if is_name { directories::find(&self.fs, &self.layout.team(group)).await? } else { None };

        match (local, dir.and_then(|dir| directories::team_of(dir.attr()))) {
            (Ok(local), Some(team)) if local != team => {
                Err(UserError::TwoGroups { name: group.to_owned(), local, team })
            }
            (Err(AccountError::UnknownGroup(_)), Some(team)) => Ok(team),
            (local, _) => Ok(local?),
        }
    }

    /// Makes whatever the user lacks. For a user who exists, it sets the quota and adds groups. It runs to
    /// its end even if its future is dropped.
    ///
    /// `key` is that of a new identity. A repeat with the same key returns the credential again.
    ///
    /// # Errors
    /// See [`UserError`].
    pub async fn add(&self, new: NewUser, key: Option<PrivateKey>) -> Result<Added, UserError> {
        check_user_name(&new.name)?;
        new.teams.iter().try_for_each(|team| check_user_name(team))?;

        let users = self.clone();
        let add = async move { users.fs.inode("/").await?.while_locked(users.add_locked(new, key)).await? };
        tokio::spawn(add).await.expect("adding a user does not panic")
    }

    async fn add_locked(&self, new: NewUser, key: Option<PrivateKey>) -> Result<Added, UserError> {
        let mut survey = Survey::take(self).await?;
        let plan = survey.plan(&new).await?;

        // The key of an identity that has ended can have no other.
        let is_spent = |key: &PrivateKey| {
            let id = id_of_key(key.public());
            plan.identity.is_none() && survey.identities.iter().any(|row| row.id == id)
        };
        let key = key.filter(|key| !is_spent(key));
        self.apply(&new, plan, key).await.map_err(UserError::Incomplete)
    }

    async fn apply(&self, new: &NewUser, plan: Plan, key: Option<PrivateKey>) -> FsResult<Added> {
        for (team, gid) in plan.teams.iter().filter(|(team, _)| !team.is_assigned) {
            directories::give_to_team(&self.open(team).await?, *gid).await?;
        }

        let home = self.open(&plan.home).await?;
        directories::mark_home(&home, Some(&new.name)).await?;
        if let Some(bytes) = new.quota {
            directories::limit_bytes(&home, bytes).await?;
        }
        if !plan.home.is_assigned {
            directories::give_to_user(&home, plan.user.uid, plan.user.gid).await?;
        }
        self.fs.sync().await?;

        // Nothing may fail after the credential is issued, because there is no other copy.
        let user = self.describe(&new.name, &[], &BTreeMap::new()).await?.ok_or(ErrorCode::ErrorStale)?;
        let teams = self.teams().await?;
        let root = if plan.confine { home.attr().ino } else { 0 };
        let credential = self.make_identity(&new.name, &plan, root, key).await?;

        let user = User {
            teams: teams_of(&plan.user, &teams),
            cred: plan.user,
            has_identity: self.admin.is_some(),
            ..user
        };
        Ok(Added { user, credential, warning: plan.warning })
    }

    async fn open(&self, place: &Place) -> FsResult<Inode> {
        match &place.dir {
            Some(dir) => Ok(dir.clone()),
            None => directories::create(&self.fs, &place.path).await,
        }
    }

    /// Creates or completes the identity. Returns its credential, if `key` is new or is that identity's.
    async fn make_identity(
        &self,
        name: &str,
        plan: &Plan,
        root: u64,
        key: Option<PrivateKey>,
    ) -> FsResult<Option<String>> {
        let Some(admin) = &self.admin else { return Ok(None) };
        let path = if root == 0 { "" } else { &plan.home.path };
        let rule = IdentityRow {
            name: name.to_owned(),
            role: Role::User.into(),
            root,
            path: path.to_owned().into(),
            user: Some(plan.user.clone()),
            ..IdentityRow::default()
        };

        let Some(identity) = &plan.identity else {
            let key = key.map_or_else(PrivateKey::generate, Ok)?;
            return admin.create_identity_with_key(rule, 0, key).await.map(Some);
        };

        let has_root = root == 0 || root == identity.root;
        if !has_root || identity.user != rule.user {
            let change = ChangeIdentityRequest {
                name: name.to_owned(),
                root,
                path: rule.path.clone(),
                added_groups: plan.user.all_groups().collect(),
                ..ChangeIdentityRequest::default()
            };
            admin.change_identity(change).await?;
        }

        match key {
            Some(key) if id_of_key(key.public()) == identity.id => {
                admin.create_identity_with_key(rule, 0, key).await.map(Some)
            }
            _ => Ok(None),
        }
    }

    /// The teams' names, by group.
    async fn teams(&self) -> FsResult<BTreeMap<u32, String>> {
        let dirs = directories::list(&self.fs, &self.layout.teams).await?;
        Ok(dirs.into_iter().filter_map(|(name, attr)| Some((directories::team_of(&attr)?, name))).collect())
    }

    /// None: it has no marked home.
    async fn describe(
        &self,
        name: &str,
        identities: &[IdentityRow],
        teams: &BTreeMap<u32, String>,
    ) -> FsResult<Option<User>> {
        let home = self.layout.home(name);
        let Some(dir) = directories::find(&self.fs, &home).await? else { return Ok(None) };
        if !directories::is_home_of(&dir, name).await? {
            return Ok(None);
        }

        let owner = Cred { uid: dir.attr().uid, gid: dir.attr().gid, groups: Vec::new() };
        let acts_as = self.active(identities, name).and_then(|identity| identity.user.clone());
        let has_identity = acts_as.is_some();
        let cred = acts_as.unwrap_or(owner);

        let tree = directories::usage(&dir).await?;
        Ok(Some(User {
            name: name.to_owned(),
            teams: teams_of(&cred, teams),
            cred,
            home,
            used_bytes: dir.counted_bytes().await?,
            quota: tree.quota.and_then(|quota| quota.bytes),
            has_identity,
        }))
    }

    /// All users, by name.
    ///
    /// # Errors
    /// The cluster's.
    pub async fn list(&self) -> FsResult<Vec<User>> {
        let identities = self.identities().await?;
        let teams = self.teams().await?;
        let homes = directories::list(&self.fs, &self.layout.homes).await?;

        let users = futures::stream::iter(homes.keys()).map(|name| self.describe(name, &identities, &teams));
        let users: Vec<_> = users.buffered(PARALLEL).try_collect().await?;
        Ok(users.into_iter().flatten().collect())
    }

    /// Revokes a user's identity, and takes the user off the list. The home keeps its files, owner and quota.
    /// A repeat succeeds.
    ///
    /// # Errors
    /// There never was such a user, or the identity of that name is somebody else's.
    pub async fn remove(&self, name: &str) -> Result<Removed, UserError> {
        check_user_name(name)?;
        let path = self.layout.home(name);
        let home = directories::find(&self.fs, &path).await?;
        let is_marked = match &home {
            Some(dir) => directories::is_home_of(dir, name).await?,
            None => false,
        };

        let mut identities = self.identities().await?;
        identities.retain(|row| row.name == name);
        let active = self.active(&identities, name);
        if active.is_some_and(|row| row.role() != Role::User) {
            return Err(UserError::OtherIdentity(name.to_owned()));
        }

        let had_identity = identities.iter().any(|row| row.role() == Role::User);
        if !had_identity && home.is_none() {
            return Err(UserError::NotFound(name.to_owned()));
        }

        // Also if it is revoked: an interrupted call may not have reached the chunk daemons.
        if had_identity && let Some(admin) = &self.admin {
            admin.revoke_identity(name).await?;
        }
        if is_marked && let Some(dir) = &home {
            directories::mark_home(dir, None).await?;
            self.fs.sync().await?;
        }
        Ok(Removed { was_present: is_marked || active.is_some(), home: home.map(|_| path) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_one_visible_directory() {
        assert!(["ann", "a.b-c_d@example.org", "7"].iter().all(|name| check_user_name(name).is_ok()));
        for name in ["", ".", "..", ".snapshots", "-x", "a/b", "a b", &"a".repeat(65)] {
            assert!(check_user_name(name).is_err(), "{name}");
        }
    }
}
