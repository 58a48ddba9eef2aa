//! Decides what adding a user does: its numbers, and which directories it gets. It changes nothing.

use super::accounts::{self, AccountError};
use super::directories::{self, Kept, reason_to_keep, team_of};
use super::{NewUser, UserError, Users, blocking};
use crate::Inode;
use dfs_proto::FsResult;
use dfs_proto::access::GROUPS_MAX;
use dfs_proto::quota::Account;
use dfs_proto::v1::{Attr, Cred, IdentityRow};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The numbers of users and teams that the machine does not know. They lie above those of local accounts, and
/// below those of containers and of SSSD's mapping.
const NEW_IDS: Range<u32> = 70_000..100_000;

/// A home or a team's directory.
pub struct Place {
    pub path: String,
    /// None: it must be created.
    pub dir: Option<Inode>,
    /// It has its owner or group already.
    pub is_assigned: bool,
}

pub struct Plan {
    pub user: Cred,
    pub home: Place,
    /// Each with its group.
    pub teams: Vec<(Place, u32)>,
    /// The active one.
    pub identity: Option<IdentityRow>,
    /// The identity gets the home as its root.
    pub confine: bool,
    pub warning: Option<String>,
}

/// What the cluster has.
pub struct Survey<'u> {
    users: &'u Users,
    pub identities: Vec<IdentityRow>,
    homes: BTreeMap<String, Attr>,
    teams: BTreeMap<String, Attr>,
    /// The numbers that this plan has given out.
    chosen: BTreeSet<u32>,
}

impl<'u> Survey<'u> {
    pub async fn take(users: &'u Users) -> FsResult<Self> {
        Ok(Self {
            users,
            identities: users.identities().await?,
            homes: directories::list(&users.fs, &users.layout.homes).await?,
            teams: directories::list(&users.fs, &users.layout.teams).await?,
            chosen: BTreeSet::new(),
        })
    }

    pub async fn plan(&mut self, new: &NewUser) -> Result<Plan, UserError> {
        let identity = self.users.active(&self.identities, &new.name).cloned();
        let current = identity.as_ref().and_then(|identity| identity.user.clone());

        // A replaced credential must not reach further than the lost one.
        let earlier = self.identities.iter().filter(|row| row.name == new.name && row.user.is_some());
        let was_confined = earlier.max_by_key(|row| row.created_ms).is_some_and(|row| row.root != 0);
        let confine = new.confine || (identity.is_none() && was_confined);
        let is_confined = confine || identity.as_ref().is_some_and(|identity| identity.root != 0);
        let is_member = |user: &Cred| self.teams.values().filter_map(team_of).any(|gid| user.in_group(gid));
        let loses_team = new.confine && current.as_ref().is_some_and(is_member);
        if loses_team || (is_confined && !new.teams.is_empty()) {
            return Err(UserError::ConfinedMember);
        }

        // 1. The uid: the given one, the machine's, that of an earlier attempt, or a new one.
        let path = self.users.layout.home(&new.name);
        let dir = directories::find(&self.users.fs, &path).await?;
        let marked = match &dir {
            Some(dir) if directories::is_home_of(dir, &new.name).await? => Some(*dir.attr()),
            _ => None,
        };

        let name = new.name.clone();
        let account = blocking(move || accounts::user_named(&name)).await?;
        let account = account.filter(|account| new.uid.is_none_or(|uid| uid == account.uid));
        let known = account.as_ref().or(current.as_ref()).map(|user| user.uid);
        let uid = match new.uid.or(known).or(marked.map(|home| home.uid)) {
            Some(uid @ (0 | Cred::NOBODY | u32::MAX)) => return Err(UserError::ReservedUid(uid)),
            Some(uid) => uid,
            None => self.new_id().await?,
        };
        self.chosen.insert(uid);
        if identity.is_some() && current.as_ref().map(|user| user.uid) != Some(uid) {
            return Err(UserError::OtherIdentity(new.name.clone()));
        }

        // 2. Neither the home nor the uid is somebody else's.
        let is_assigned = dir.as_ref().is_some_and(|dir| dir.attr().uid == uid);
        let home = Place { path, dir, is_assigned };
        match self.obstacle(&home, &new.name).await? {
            Some(Kept::Owned(uid)) => return Err(UserError::OtherHome { path: home.path, uid }),
            Some(reason) => return Err(UserError::Occupied { path: home.path, reason }),
            None => {}
        }

        let is_settled = new.force || is_assigned || current.is_some();
        let warning =
            if is_settled { None } else { self.check_uid(&new.name, uid, account.is_some()).await? };

        // 3. The groups. A repeat adds only those that it names, and so none that an admin has removed.
        let mut groups: Vec<_> = current.or(account).iter().flat_map(Cred::all_groups).collect();
        if groups.is_empty() {
            groups.extend(marked.map(|home| home.gid));
        }
        for group in &new.groups {
            groups.push(self.users.gid(group).await?);
        }
        if groups.is_empty() {
            groups.push(self.private_group(&new.name, uid, &home).await?);
        }
        self.chosen.extend(&groups);

        let mut teams = Vec::new();
        for team in BTreeSet::from_iter(&new.teams) {
            teams.push(self.team(team).await?);
        }
        groups.extend(teams.iter().map(|(_, gid)| gid));

        let user = Cred::with_groups(uid, groups).filter(|user| user.groups.len() <= GROUPS_MAX);
        Ok(Plan { user: user.ok_or(UserError::TooManyGroups)?, home, teams, identity, confine, warning })
    }

    /// Why a directory cannot be given away. `own`: an identity that does not count.
    async fn obstacle(&self, place: &Place, own: &str) -> FsResult<Option<Kept>> {
        if place.is_assigned {
            return Ok(None);
        }

        let Some(dir) = &place.dir else { return Ok(None) };
        if let Some(gid) = team_of(dir.attr()) {
            return Ok(Some(Kept::Team(gid)));
        }

        let now_ms = self.users.fs.now().millis();
        let is_neighbour =
            |row: &&IdentityRow| row.root == dir.attr().ino && row.name != own && row.is_active(now_ms);
        reason_to_keep(dir, 0, self.identities.iter().find(is_neighbour).map(|row| &*row.name)).await
    }

    /// Refuses the uid of another person, and returns a warning if that is in doubt.
    ///
    /// `is_vouched`: the machine gives this name this uid, so other identities and directories with it are
    /// the same person's.
    async fn check_uid(&self, name: &str, uid: u32, is_vouched: bool) -> Result<Option<String>, UserError> {
        let taken = |holder| Err(UserError::UidTaken { uid, holder });
        for (other, _) in self.homes.iter().filter(|(_, home)| home.uid == uid) {
            let path = self.users.layout.home(other);
            if !is_vouched || directories::is_home_of(&self.users.fs.inode(&path).await?, other).await? {
                return taken(format!("the owner of {path}"));
            }
        }
        if is_vouched {
            return Ok(None);
        }

        let own_mounts = format!("{name}.mount.");
        let is_other = |row: &&IdentityRow| row.name != name && !row.name.starts_with(&own_mounts);
        let has_uid = |row: &&IdentityRow| row.user.as_ref().is_some_and(|user| user.uid == uid);
        if let Some(other) = self.identities.iter().filter(is_other).find(has_uid) {
            return taken(format!("the identity {}", other.name));
        }

        let Some(other) = blocking(move || accounts::user_name(uid)).await else { return Ok(None) };
        if self.has_files(Account::User(uid)).await? {
            return taken(format!("this machine's user {other}, who has files in the cluster"));
        }
        Ok(Some(format!("on this machine, the uid {uid} is that of {other}")))
    }

    /// The group with the user's number, unless others have that.
    async fn private_group(&mut self, name: &str, uid: u32, home: &Place) -> Result<u32, UserError> {
        let has_it = home.is_assigned && home.dir.as_ref().is_some_and(|dir| dir.attr().gid == uid);
        if has_it {
            return Ok(uid);
        }

        if blocking(move || accounts::group_name(uid)).await.is_some_and(|group| group != name) {
            return self.new_id().await;
        }

        let mut users = self.identities.iter().filter_map(|row| row.user.as_ref());
        let has_members = users.any(|user| user.uid != uid && user.in_group(uid));
        if has_members || self.has_files(Account::Group(uid)).await? { self.new_id().await } else { Ok(uid) }
    }

    async fn team(&mut self, name: &str) -> Result<(Place, u32), UserError> {
        let gid = match self.users.gid(name).await {
            Err(UserError::Account(AccountError::UnknownGroup(_))) => self.new_id().await?,
            gid => gid?,
        };

        let path = self.users.layout.team(name);
        let dir = directories::find(&self.users.fs, &path).await?;
        let is_assigned = dir.as_ref().is_some_and(|dir| dir.attr().gid == gid && gid != 0);
        let place = Place { path, dir, is_assigned };
        match self.obstacle(&place, "").await? {
            Some(reason) => Err(UserError::Occupied { path: place.path, reason }),
            None => Ok((place, gid)),
        }
    }

    /// A number that no user and no group has, on this machine or in the cluster.
    async fn new_id(&mut self) -> Result<u32, UserError> {
        let mut used = self.chosen.clone();
        for user in self.identities.iter().filter_map(|row| row.user.as_ref()) {
            used.extend(user.all_groups().chain([user.uid]));
        }
        used.extend(self.homes.values().chain(self.teams.values()).flat_map(|dir| [dir.uid, dir.gid]));

        for id in NEW_IDS.filter(|id| !used.contains(id)) {
            let has_name = blocking(move || accounts::user_name(id).or(accounts::group_name(id)).is_some());
            if has_name.await {
                continue;
            }
            if !self.has_files(Account::User(id)).await? && !self.has_files(Account::Group(id)).await? {
                self.chosen.insert(id);
                return Ok(id);
            }
        }
        Err(UserError::NoFreeId)
    }

    async fn has_files(&self, owner: Account) -> FsResult<bool> {
        Ok(self.users.fs.inode("/").await?.usage_of(owner).await?.used_files() > 0)
    }
}
