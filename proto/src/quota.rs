//! Accounts: whose files a quota limits, or a usage counter counts.

use crate::units::format_bytes;
use crate::v1::quota_refusal::Unit;
use crate::{FeatureLevel, v1};
use std::fmt;

/// The names of the features in error messages.
pub const FEATURE: &str = "accounting by user or group";
pub const ALLOWANCE_FEATURE: &str = "a history allowance";
/// A quota on files allows this many names for each. Hard links are free, but the masters store them.
const NAMES_PER_FILE: u64 = 100;

/// All files below a directory, or those of one owner. Accounts sort as their numbers do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Account {
    All,
    User(u32),
    Group(u32),
    /// Has no files. Its quota applies to each user who has none in the same directory.
    EachUser,
}

impl Account {
    /// Its number in messages and keys.
    #[must_use]
    pub fn number(self) -> u64 {
        match self {
            Self::All => 0,
            Self::User(uid) => 1 << 32 | u64::from(uid),
            Self::Group(gid) => 2 << 32 | u64::from(gid),
            Self::EachUser => 3 << 32,
        }
    }

    /// The inverse of [`Account::number`].
    #[must_use]
    pub const fn from_number(number: u64) -> Option<Self> {
        match (number >> 32, number as u32) {
            (0, 0) => Some(Self::All),
            (1, uid) => Some(Self::User(uid)),
            (2, gid) => Some(Self::Group(gid)),
            (3, 0) => Some(Self::EachUser),
            _ => None,
        }
    }

    /// The same for a log entry. Masters of the release before level 8 propose any number, and must agree with
    /// later ones on what it means.
    #[must_use]
    pub fn from_number_at(number: u64, level: FeatureLevel) -> Option<Self> {
        Self::from_number(number).filter(|account| *account != Self::EachUser || level >= FeatureLevel::V8)
    }
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => f.write_str("a directory"),
            Self::User(uid) => write!(f, "user {uid}"),
            Self::Group(gid) => write!(f, "group {gid}"),
            Self::EachUser => f.write_str("each user"),
        }
    }
}

impl Unit {
    /// What a quota allows of it. None: any amount.
    #[must_use]
    pub fn limit(self, quota: v1::Quota) -> Option<u64> {
        match self {
            Self::Bytes => quota.bytes,
            Self::Files => quota.files,
            Self::Names => quota.files.map(|files| files.saturating_mul(NAMES_PER_FILE)),
        }
    }

    fn show(self, count: u64) -> String {
        match self {
            Self::Bytes if count >= 1024 => format_bytes(count),
            Self::Bytes => format!("{count} bytes"),
            Self::Files => format!("{count} files"),
            Self::Names => format!("{count} names"),
        }
    }
}

impl v1::QuotaRefusal {
    /// Names the quota, its limit and what it leaves. `name`: that of its user or group, in place of the number.
    #[must_use]
    pub fn describe(&self, name: Option<&str>) -> String {
        let whose = match (Account::from_number(self.account), name) {
            (None | Some(Account::All), _) => "the".to_owned(),
            (Some(Account::User(_)), Some(name)) => format!("user {name}'s"),
            (Some(Account::Group(_)), Some(name)) => format!("group {name}'s"),
            (Some(account), _) => format!("{account}'s"),
        };

        let default = if self.is_default { " default" } else { "" };
        let limit = self.unit().show(self.limit);
        let left = self.unit().show(self.left);
        let text = format!("{whose}{default} quota of {limit} on {} has {left} left", self.place);
        if self.unnamed_bytes == 0 {
            return text;
        }
        format!("{text}, not counting {} in open files without a name", Unit::Bytes.show(self.unnamed_bytes))
    }
}

impl v1::AccountUsage {
    /// The sizes of all names, with xattrs and open files without a name. A quota limits `counted_bytes`.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.named().bytes.saturating_add(self.extra_bytes)
    }

    /// All names, and open files without one. A quota limits `counted_files`.
    #[must_use]
    pub fn used_files(&self) -> u64 {
        self.named().files + self.named().directories + self.unnamed_files
    }

    fn named(&self) -> v1::Usage {
        self.tree.as_ref().and_then(|tree| tree.usage).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn numbers_round_trip_and_keep_the_order(uid: u32, gid: u32) {
            let accounts = [Account::All, Account::User(uid), Account::Group(gid), Account::EachUser];
            let numbers = accounts.map(Account::number);
            assert!(accounts.is_sorted() && numbers.is_sorted());
            assert_eq!(numbers.map(Account::from_number), accounts.map(Some));
            assert_eq!(Account::from_number(numbers[3] + 1), None);
        }
    }
}
