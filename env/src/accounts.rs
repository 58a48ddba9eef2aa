//! Users and groups by name, from this machine's user database (NSS, so also LDAP). The cluster stores only
//! numbers. Every call may block.

use dfs_proto::v1::Cred;
use nix::errno::Errno;
use nix::unistd::{Gid, Group, User, getgrouplist};
use std::ffi::CString;

/// Why a text names no user or group.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AccountError {
    /// It is neither a known name nor a valid number.
    #[error("this machine has no user '{}': give its number", .0.escape_debug())]
    UnknownUser(String),
    /// The same for a group.
    #[error("this machine has no group '{}': give its number", .0.escape_debug())]
    UnknownGroup(String),
    /// It is not the name of a user, and has no group.
    #[error("expected the name of a user of this machine, or a user and a group, as in 1000:1000")]
    Incomplete,
    /// The name may exist.
    #[error("cannot read this machine's user database: {0}")]
    Database(#[from] Errno),
}

/// A user or a group in a settings file.
#[derive(Debug, serde::Deserialize)]
#[serde(untagged, expecting = "expected a name or a number")]
pub enum NameOrNumber {
    /// It needs no lookup.
    Number(u32),
    /// On this machine.
    Name(String),
}

impl NameOrNumber {
    /// `look_up` is [`uid`] or [`gid`].
    ///
    /// # Errors
    /// Those of `look_up`.
    pub fn id(&self, look_up: fn(&str) -> Result<u32, AccountError>) -> Result<u32, AccountError> {
        match self {
            Self::Number(id) => Ok(*id),
            Self::Name(name) => look_up(name),
        }
    }
}

/// Some sources report a missing entry as an error.
fn entry<T>(found: nix::Result<Option<T>>) -> Result<Option<T>, AccountError> {
    match found {
        Err(Errno::ENOENT | Errno::ESRCH) => Ok(None),
        found => Ok(found?),
    }
}

/// The highest number is no user or group.
fn number(text: &str) -> Option<u32> {
    text.parse().ok().filter(|id| *id != u32::MAX)
}

/// The user of this name with all its groups, as after a login.
///
/// # Errors
/// The database fails.
pub fn user_named(name: &str) -> Result<Option<Cred>, AccountError> {
    let Ok(c_name) = CString::new(name) else { return Ok(None) };
    let Some(user) = entry(User::from_name(name))? else { return Ok(None) };

    let groups = [user.gid].into_iter().chain(getgrouplist(&c_name, user.gid)?);
    Ok(Cred::with_groups(user.uid.as_raw(), groups.map(Gid::as_raw)))
}

/// A user by name or number. A number works even if the database fails.
///
/// # Errors
/// It is neither.
pub fn uid(text: &str) -> Result<u32, AccountError> {
    match (entry(User::from_name(text)), number(text)) {
        (Ok(Some(user)), _) => Ok(user.uid.as_raw()),
        (_, Some(uid)) => Ok(uid),
        (Ok(None), None) => Err(AccountError::UnknownUser(text.to_owned())),
        (Err(error), None) => Err(error),
    }
}

/// A group by name or number.
///
/// # Errors
/// As [`uid`].
pub fn gid(text: &str) -> Result<u32, AccountError> {
    match (entry(Group::from_name(text)), number(text)) {
        (Ok(Some(group)), _) => Ok(group.gid.as_raw()),
        (_, Some(gid)) => Ok(gid),
        (Ok(None), None) => Err(AccountError::UnknownGroup(text.to_owned())),
        (Err(error), None) => Err(error),
    }
}

/// `USER:GROUP[,GROUP…]` by names or numbers, or a user's name alone for all its groups.
///
/// # Errors
/// A part is unknown or missing.
pub fn cred(text: &str) -> Result<Cred, AccountError> {
    let Some((user, groups)) = text.split_once(':') else {
        return user_named(text.trim())?.ok_or(AccountError::Incomplete);
    };

    let user = uid(user.trim())?;
    let groups: Vec<_> = groups.split(',').map(|group| gid(group.trim())).collect::<Result<_, _>>()?;
    Cred::with_groups(user, groups).ok_or(AccountError::Incomplete)
}

/// The name of a user, if this machine can tell it.
#[must_use]
pub fn user_name(uid: u32) -> Option<String> {
    User::from_uid(uid.into()).ok()?.map(|user| user.name)
}

/// The name of a group, if this machine can tell it.
#[must_use]
pub fn group_name(gid: u32) -> Option<String> {
    Group::from_gid(gid.into()).ok()?.map(|group| group.name)
}

/// The text that [`cred`] reads, with names where this machine has them.
#[must_use]
pub fn describe(user: &Cred) -> String {
    let name = user_name(user.uid).unwrap_or_else(|| user.uid.to_string());
    let groups: Vec<_> =
        user.all_groups().map(|gid| group_name(gid).unwrap_or_else(|| gid.to_string())).collect();
    format!("{name}:{}", groups.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_numbers_mix() {
        let user = cred(" 471100: root,471101,0").unwrap();
        assert_eq!(user, Cred { uid: 471_100, gid: 0, groups: vec![471_101] });
        assert_eq!(describe(&user), "471100:root,471101");
        assert_eq!(cred("root").map(|root| (root.uid, root.gid)), Ok((0, 0)));
    }

    #[test]
    fn a_missing_part_is_never_guessed() {
        for text in ["", "0", "0:", ":0", "0:0,", "0:0:0", "no such user", "ro\0ot", "-1:0", "0:4294967295"] {
            assert!(cred(text).is_err(), "{text}");
        }
    }
}
