//! The names of users and groups, as this machine knows them.

use dfs_proto::quota::Account;
use nix::unistd::{Group, User};

#[derive(Debug, thiserror::Error)]
#[error("this machine has no such {0}: give its number")]
pub struct Unknown(&'static str);

fn id_of(text: &str, by_name: Option<u32>, kind: &'static str) -> Result<u32, Unknown> {
    by_name.or_else(|| text.parse().ok().filter(|id| *id != u32::MAX)).ok_or(Unknown(kind))
}

pub fn parse_user(text: &str) -> Result<Account, Unknown> {
    parse_uid(text).map(Account::User)
}

pub fn parse_uid(text: &str) -> Result<u32, Unknown> {
    let by_name = User::from_name(text).ok().flatten().map(|user| user.uid.as_raw());
    id_of(text, by_name, "user")
}

pub fn parse_group(text: &str) -> Result<Account, Unknown> {
    let by_name = Group::from_name(text).ok().flatten().map(|group| group.gid.as_raw());
    id_of(text, by_name, "group").map(Account::Group)
}

/// The name, or else the number.
pub fn user_name(uid: u32) -> String {
    User::from_uid(uid.into()).ok().flatten().map_or_else(|| uid.to_string(), |user| user.name)
}

/// The name, or else the number.
pub fn group_name(gid: u32) -> String {
    Group::from_gid(gid.into()).ok().flatten().map_or_else(|| gid.to_string(), |group| group.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_owner_is_a_name_or_a_number() {
        assert_eq!(parse_user("root").unwrap(), Account::User(0));
        assert_eq!(parse_group("471100").unwrap(), Account::Group(471_100));
        assert_eq!([user_name(0), group_name(471_100)], ["root", "471100"]);
        for text in ["", "-1", "4294967295", "no such user"] {
            assert!(parse_user(text).is_err(), "{text}");
        }
    }
}
