//! Usage arithmetic.

use super::links::copies;
use crate::rows::Inode;
use dfs_proto::quota::Account;
use dfs_proto::v1::{CounterRow, DirectoryRow, TreeState, Usage};
use std::ops::{Add, Neg};

/// The bytes of xattrs and symlink target that come free with each inode. An inherited ACL or a security
/// label thus does not keep a file from filling its quota exactly.
const FREE_METADATA: u64 = 256;

/// Usage, or a change of it. It has 128 bits, because three sparse files can overflow 64.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    pub bytes: i128,
    pub stored_bytes: i128,
    pub files: i128,
    pub directories: i128,
    /// Xattrs, symlink targets and open orphans. They count in quotas, but not in `dfs du`.
    pub extra_bytes: i128,
    pub unnamed_files: i128,
    /// From level 8: allocated bytes and metadata, of the inodes whose first name is here.
    pub named_bytes: i128,
    /// The same of open orphans.
    pub unnamed_bytes: i128,
    /// The same for each further name of an inode.
    pub further_bytes: i128,
    pub further_names: i128,
    /// A sum of hashes, to which all names of one inode together add zero.
    pub balance: u64,
    /// See `links/copies.rs`. Both count at an inode's first name.
    pub copy_bytes: i128,
    pub original_bytes: i128,
}

/// A count that is stored in two halves.
pub fn join(high: u64, low: u64) -> i128 {
    i128::from(high) << 64 | i128::from(low)
}

/// The inverse of [`join`]. A negative count becomes zero.
pub fn split(count: i128) -> (u64, u64) {
    (saturate(count >> 64), count.max(0) as u64)
}

/// The data that a quota counts. A prepared commit counts as if it filled holes, as far as there are any.
pub fn counted_data(inode: &Inode) -> u64 {
    let Some(commit) = &inode.prepared else { return inode.allocated() };

    let mut size = inode.attr.size;
    let mut allocated = inode.allocated();
    for slice in &commit.slices {
        let range = slice.file_offset..slice.file_offset.saturating_add(slice.length);
        size = size.max(range.end);
        allocated = allocated.saturating_add(inode.preallocation.outside(&range));
    }
    allocated.min(size.saturating_add(inode.preallocation.unwritten()))
}

pub fn saturate(count: i128) -> u64 {
    u64::try_from(count.max(0)).unwrap_or(u64::MAX)
}

impl Totals {
    /// What the only name of an inode counts, without a directory's contents.
    /// A prepared commit counts from the start, because it can no longer be refused later.
    pub fn of_inode(inode: &Inode) -> Self {
        let prepared = inode.prepared.iter().flat_map(|commit| &commit.slices);
        let size = prepared
            .map(|slice| slice.file_offset.saturating_add(slice.length))
            .fold(inode.attr.size, u64::max);
        let metadata = inode.xattr_bytes.saturating_add(inode.target.len() as u64);
        let extra_bytes = i128::from(metadata.saturating_sub(FREE_METADATA));

        // A twin is checked when it gets its name. Its original has taken the space until then.
        let is_draft_of_twin = inode.copy_of.is_some() && inode.attr.nlink == 0;
        let data = if inode.is_file() && !is_draft_of_twin { counted_data(inode) } else { 0 };

        Self {
            bytes: if inode.is_file() { size.into() } else { 0 },
            stored_bytes: inode.mapped.get().into(),
            files: (!inode.is_dir()).into(),
            directories: inode.is_dir().into(),
            extra_bytes,
            named_bytes: i128::from(data) + extra_bytes,
            copy_bytes: copies::copy_bytes(inode).into(),
            original_bytes: copies::original_bytes(inode).into(),
            ..Self::default()
        }
    }

    /// Without the counters of level 8.
    pub const fn at_level_7(self) -> Self {
        Self {
            named_bytes: 0,
            unnamed_bytes: 0,
            further_bytes: 0,
            further_names: 0,
            balance: 0,
            copy_bytes: 0,
            original_bytes: 0,
            ..self
        }
    }

    /// All that is below a directory, in the ledger that is in force.
    pub fn of_row(row: &DirectoryRow, tree: &TreeState) -> Self {
        if tree.ledger == 0 {
            return Self::of_level_4(row, tree.generation);
        }
        let in_force = row.ledgers.iter().filter(|part| part.ledger == tree.ledger);
        let all = in_force.flat_map(|part| &part.counters).find(|counter| counter.account == 0);
        all.map(Self::of_counter).unwrap_or_default()
    }

    pub fn of_level_4(row: &DirectoryRow, generation: u64) -> Self {
        row.usage.filter(|_| row.generation == generation).map_or_else(Self::default, |usage| Self {
            bytes: i128::from(row.bytes_high) << 64 | i128::from(usage.bytes),
            stored_bytes: usage.stored_bytes.into(),
            files: usage.files.into(),
            directories: usage.directories.into(),
            ..Self::default()
        })
    }

    pub fn store_at_level_4(self, row: &mut DirectoryRow, generation: u64) {
        row.usage = Some(Usage { bytes: self.bytes as u64, ..self.to_usage() });
        row.bytes_high = (self.bytes >> 64) as i64;
        row.generation = generation;
    }

    pub fn of_counter(counter: &CounterRow) -> Self {
        Self {
            bytes: join(counter.bytes_high, counter.bytes),
            stored_bytes: counter.stored_bytes.into(),
            files: counter.files.into(),
            directories: counter.directories.into(),
            extra_bytes: join(counter.extra_bytes_high, counter.extra_bytes),
            unnamed_files: counter.unnamed_files.into(),
            named_bytes: join(counter.named_bytes_high, counter.named_bytes),
            unnamed_bytes: join(counter.unnamed_bytes_high, counter.unnamed_bytes),
            further_bytes: join(counter.further_bytes_high, counter.further_bytes),
            further_names: counter.further_names.into(),
            balance: counter.balance,
            copy_bytes: join(counter.copy_bytes_high, counter.copy_bytes),
            original_bytes: join(counter.original_bytes_high, counter.original_bytes),
        }
    }

    /// None: it counts nothing. Only a damaged counter can fall below zero, and stops there.
    pub fn to_counter(self, account: Account) -> Option<CounterRow> {
        let (bytes_high, bytes) = split(self.bytes);
        let (extra_bytes_high, extra_bytes) = split(self.extra_bytes);
        let (named_bytes_high, named_bytes) = split(self.named_bytes);
        let (unnamed_bytes_high, unnamed_bytes) = split(self.unnamed_bytes);
        let (further_bytes_high, further_bytes) = split(self.further_bytes);
        let (copy_bytes_high, copy_bytes) = split(self.copy_bytes);
        let (original_bytes_high, original_bytes) = split(self.original_bytes);

        let counts = CounterRow {
            account: 0,
            bytes,
            bytes_high,
            stored_bytes: saturate(self.stored_bytes),
            files: saturate(self.files),
            directories: saturate(self.directories),
            extra_bytes,
            extra_bytes_high,
            unnamed_files: saturate(self.unnamed_files),
            named_bytes,
            named_bytes_high,
            unnamed_bytes,
            unnamed_bytes_high,
            further_bytes,
            further_bytes_high,
            further_names: saturate(self.further_names),
            balance: self.balance,
            copy_bytes,
            copy_bytes_high,
            original_bytes,
            original_bytes_high,
        };
        (counts != CounterRow::default()).then(|| CounterRow { account: account.number(), ..counts })
    }

    /// What has a name. Saturates.
    pub fn to_usage(self) -> Usage {
        let [bytes, stored_bytes, files, directories] =
            [self.bytes, self.stored_bytes, self.files, self.directories].map(saturate);
        Usage { bytes, stored_bytes, files, directories }
    }

    /// What a quota on bytes limits below level 8.
    pub const fn used_bytes(self) -> i128 {
        self.bytes.wrapping_add(self.extra_bytes)
    }

    /// What a quota on files limits below level 8.
    pub const fn used_files(self) -> i128 {
        self.files + self.directories + self.unnamed_files
    }
}

impl Add for Totals {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.wrapping_add(other.bytes),
            stored_bytes: self.stored_bytes + other.stored_bytes,
            files: self.files + other.files,
            directories: self.directories + other.directories,
            extra_bytes: self.extra_bytes.wrapping_add(other.extra_bytes),
            unnamed_files: self.unnamed_files + other.unnamed_files,
            named_bytes: self.named_bytes.wrapping_add(other.named_bytes),
            unnamed_bytes: self.unnamed_bytes.wrapping_add(other.unnamed_bytes),
            further_bytes: self.further_bytes.wrapping_add(other.further_bytes),
            further_names: self.further_names + other.further_names,
            balance: self.balance.wrapping_add(other.balance),
            copy_bytes: self.copy_bytes.wrapping_add(other.copy_bytes),
            original_bytes: self.original_bytes.wrapping_add(other.original_bytes),
        }
    }
}

impl Neg for Totals {
    type Output = Self;

    fn neg(self) -> Self {
        Self {
            bytes: self.bytes.wrapping_neg(),
            stored_bytes: -self.stored_bytes,
            files: -self.files,
            directories: -self.directories,
            extra_bytes: self.extra_bytes.wrapping_neg(),
            unnamed_files: -self.unnamed_files,
            named_bytes: self.named_bytes.wrapping_neg(),
            unnamed_bytes: self.unnamed_bytes.wrapping_neg(),
            further_bytes: self.further_bytes.wrapping_neg(),
            further_names: -self.further_names,
            balance: self.balance.wrapping_neg(),
            copy_bytes: self.copy_bytes.wrapping_neg(),
            original_bytes: self.original_bytes.wrapping_neg(),
        }
    }
}

/// What one inode counts, and for whom.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Weight {
    pub uid: u32,
    pub gid: u32,
    pub totals: Totals,
}

impl Weight {
    pub fn of(inode: &Inode) -> Self {
        Self { uid: inode.attr.uid, gid: inode.attr.gid, totals: Totals::of_inode(inode) }
    }

    /// What the same inode counts as an open orphan.
    pub fn unnamed(self) -> Self {
        let totals = Totals {
            extra_bytes: self.totals.used_bytes(),
            unnamed_bytes: self.totals.named_bytes,
            unnamed_files: 1,
            ..Totals::default()
        };
        Self { totals, ..self }
    }

    /// What one name counts, of an inode that is no directory. `hash`: that of its number.
    pub fn at_name(mut self, is_first: bool, nlink: u32, hash: u64) -> Self {
        let Some(further @ 1..) = nlink.checked_sub(1) else { return self };
        if is_first {
            self.totals.balance = hash.wrapping_mul(further.into()).wrapping_neg();
        } else {
            self.totals.balance = hash;
            self.totals.further_names = 1;
            self.totals.further_bytes = std::mem::take(&mut self.totals.named_bytes);
            self.totals.copy_bytes = 0;
            self.totals.original_bytes = 0;
        }
        self
    }

    pub const fn accounts(&self) -> [Account; 3] {
        [Account::All, Account::User(self.uid), Account::Group(self.gid)]
    }
}

impl Neg for Weight {
    type Output = Self;

    fn neg(self) -> Self {
        Self { totals: -self.totals, ..self }
    }
}

/// Totals by account, in order and without zeros.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Shares(Vec<(Account, Totals)>);

impl Shares {
    pub fn merge(&mut self, more: impl IntoIterator<Item = (Account, Totals)>) {
        self.0.extend(more);
        self.0.sort_by_key(|(account, _)| *account);
        self.0.dedup_by(|next, kept| {
            let is_same_account = next.0 == kept.0;
            if is_same_account {
                kept.1 = kept.1 + next.1;
            }
            is_same_account
        });
        self.0.retain(|(_, totals)| *totals != Totals::default());
    }

    pub fn get(&self, account: Account) -> Totals {
        match self.0.binary_search_by_key(&account, |(account, _)| *account) {
            Ok(at) => self.0[at].1,
            Err(_) => Totals::default(),
        }
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = (Account, Totals)> {
        self.0.iter().copied()
    }

    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn counters_round_trip(sizes in proptest::array::uniform7(1..i128::MAX), counts: [u64; 5]) {
            let [bytes, extra_bytes, named_bytes, unnamed_bytes, further_bytes, copy_bytes, original_bytes] = sizes;
            let [stored_bytes, files, directories, unnamed_files, further_names] = counts.map(i128::from);
            let totals = Totals {
                bytes, stored_bytes, files, directories, extra_bytes, unnamed_files,
                named_bytes, unnamed_bytes, further_bytes, further_names, balance: 0, copy_bytes, original_bytes,
            };
            assert_eq!(Totals::of_counter(&totals.to_counter(Account::All).unwrap()), totals);
            assert_eq!((-totals).to_counter(Account::User(1)), None);
        }
    }
}
