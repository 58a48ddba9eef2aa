//! The names of users and groups, as this machine knows them.

use dfs_client::users::accounts::{self, AccountError};
use dfs_proto::quota::Account;
use dfs_proto::v1::Cred;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// A lookup may ask a server, and a listing needs the same few names for every row.
static NAMES: Mutex<BTreeMap<Account, String>> = Mutex::new(BTreeMap::new());
const NAMES_MAX: usize = 65_536;

pub fn parse_user(text: &str) -> Result<Account, AccountError> {
    parse_uid(text).map(Account::User)
}

pub fn parse_uid(text: &str) -> Result<u32, AccountError> {
    accounts::uid(text)
}

pub fn parse_group(text: &str) -> Result<Account, AccountError> {
    accounts::gid(text).map(Account::Group)
}

/// The name, or else the number.
pub fn user_name(uid: u32) -> String {
    cached(Account::User(uid), || accounts::user_name(uid).unwrap_or_else(|| uid.to_string()))
}

/// The name, or else the number.
pub fn group_name(gid: u32) -> String {
    cached(Account::Group(gid), || accounts::group_name(gid).unwrap_or_else(|| gid.to_string()))
}

/// The same for the user or the group that has a quota.
pub fn owner_name(account: Account) -> Option<String> {
    match account {
        Account::User(uid) => Some(user_name(uid)),
        Account::Group(gid) => Some(group_name(gid)),
        _ => None,
    }
}

/// As `--user` takes it.
pub fn describe_user(user: &Cred) -> String {
    let groups: Vec<_> = user.all_groups().map(group_name).collect();
    format!("{}:{}", user_name(user.uid), groups.join(","))
}

fn cached(account: Account, look_up: impl FnOnce() -> String) -> String {
    let mut names = NAMES.lock();
    if names.len() >= NAMES_MAX {
        names.clear();
    }
    names.entry(account).or_insert_with(look_up).clone()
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
