//! What a quota counts, and the refusal of what exceeds it.
//!
//! The first 256 bytes of an inode's xattrs are free, so that an inherited ACL does not make a create fail.
//! Clones into unnamed files may fill a quota once more, because a restore builds a file that way before it
//! replaces the old one.

use super::ledger::Ledger;
use super::links::guests::{self, Guests};
use super::totals::{Totals, saturate};
use super::{Directories, owner_quotas, policy};
use crate::kv::Tx;
use dfs_proto::quota::Account;
use dfs_proto::v1::quota_refusal::Unit;
use dfs_proto::v1::{DirectoryRow, ErrorCode, Quota, QuotaRefusal, TreeState};
use dfs_proto::{FsError, InodeNo};
use std::io;

/// A refusal shows at most so many names of a path.
const SHOWN_NAMES_MAX: usize = 16;

/// What an account's quota counts in one directory.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counted {
    named_bytes: i128,
    /// What it leaves out, because it holds marked copies and their originals.
    pub shared_bytes: i128,
    /// Open orphans. Below level 8, also xattrs and symlink targets.
    other_bytes: i128,
    /// With directories and open orphans.
    pub files: i128,
    /// The same, with each name of a file.
    pub names: i128,
}

impl Counted {
    /// `guests`: None if they are not counted. Each further name then stands for one.
    pub fn new(ledger: &Ledger, totals: Totals, guests: Option<Guests>) -> Self {
        let names = totals.used_files();
        if !ledger.counts_files_once {
            return Self {
                named_bytes: totals.bytes,
                shared_bytes: 0,
                other_bytes: totals.extra_bytes,
                files: names,
                names,
            };
        }

        let most = Guests::at_most(totals);
        let guests = guests.unwrap_or(most);
        let shared_bytes = totals.copy_bytes.min(totals.original_bytes);
        Self {
            named_bytes: totals
                .named_bytes
                .wrapping_add(guests.bytes.min(most.bytes))
                .wrapping_sub(shared_bytes),
            shared_bytes,
            other_bytes: totals.unnamed_bytes,
            files: names - totals.further_names + guests.files.min(most.files),
            names,
        }
    }

    /// For an account with these totals in the directory that has this row.
    pub fn read(
        tx: &Tx<'_>,
        tree: &TreeState,
        row: &DirectoryRow,
        id: (InodeNo, Account),
        totals: Totals,
    ) -> io::Result<Self> {
        let guests = if Totals::of_row(row, tree).balance == 0 {
            Some(Guests::default())
        } else if policy::has_quotas(row) {
            guests::in_force(tx, tree, id)?
        } else {
            None
        };
        Ok(Self::new(&Ledger::in_force(tree), totals, guests))
    }

    pub const fn bytes(self) -> i128 {
        self.named_bytes.wrapping_add(self.other_bytes)
    }

    pub const fn of(self, unit: Unit) -> i128 {
        match unit {
            Unit::Bytes => self.bytes(),
            Unit::Files => self.files,
            Unit::Names => self.names,
        }
    }

    /// The limit beyond which it grows, if it becomes `after`.
    pub fn exceeded(self, after: Self, quota: Quota, is_staged: bool) -> Option<Unit> {
        let bytes = |counted: Self| if is_staged { counted.other_bytes } else { counted.bytes() };
        let changes = [
            // A staged clone must fit when it gets its name, although the sum does not grow then.
            (Unit::Bytes, self.named_bytes, after.named_bytes),
            (Unit::Bytes, bytes(self), bytes(after)),
            (Unit::Files, self.files, after.files),
            (Unit::Names, self.names, after.names),
        ];

        changes.into_iter().find_map(|(unit, before, after)| {
            let limit = i128::from(unit.limit(quota)?);
            (after > before && after > limit).then_some(unit)
        })
    }

    /// What is in the way of a refused change.
    ///
    /// A staged clone is checked apart from the files with a name, and only against those when it gets its own.
    /// So neither it nor the others of its restore take anything of what is left for it.
    pub fn taken(self, after: Self, quota: Quota, unit: Unit, is_staged: bool) -> Taken {
        if unit != Unit::Bytes || (!is_staged && after.bytes() > self.bytes()) {
            return Taken::all(self, unit);
        }

        let staged = after.other_bytes.wrapping_sub(self.other_bytes);
        let limit = i128::from(quota.bytes.unwrap_or(0));
        let would_fit = staged > 0 && after.named_bytes.wrapping_add(staged) <= limit;
        Taken { counted: self.named_bytes, unnamed_bytes: if would_fit { self.other_bytes } else { 0 } }
    }
}

/// What a refusal reports as used, before the change.
#[derive(Clone, Copy, Debug)]
pub struct Taken {
    counted: i128,
    /// Open orphans, if they alone are the cause.
    unnamed_bytes: i128,
}

impl Taken {
    pub const fn all(counted: Counted, unit: Unit) -> Self {
        Self { counted: counted.of(unit), unnamed_bytes: 0 }
    }
}

/// A limit that a change would exceed.
#[derive(Clone, Copy, Debug)]
pub struct Excess {
    pub dir: InodeNo,
    pub account: Account,
    pub quota: Quota,
    pub unit: Unit,
    pub taken: Taken,
}

impl Excess {
    /// The refusal for a caller who is confined to `root`.
    pub fn refusal(self, tx: &Tx<'_>, directories: &mut Directories, root: InodeNo) -> io::Result<FsError> {
        let limit = self.unit.limit(self.quota).unwrap_or(0);
        Ok(FsError::from(QuotaRefusal {
            account: self.account.number(),
            is_default: owner_quotas::is_default(tx, self.dir, self.account)?,
            place: place(tx, directories, self.dir, root)?,
            unit: self.unit.into(),
            limit,
            left: limit.saturating_sub(saturate(self.taken.counted)),
            unnamed_bytes: saturate(self.taken.unnamed_bytes),
        }))
    }

    /// Refusals are stored, so an old log entry must get the words that it got then.
    pub fn refusal_at_level_7(self) -> FsError {
        let limit = self.unit.limit(self.quota).unwrap_or(0);
        let unit = if self.unit == Unit::Bytes { "bytes" } else { "files" };
        FsError::new(
            ErrorCode::ErrorQuota,
            format!("{}'s quota of {limit} {unit} would be exceeded", self.account),
        )
    }
}

/// A directory's path from `root`, escaped for a message. One outside `root` has none.
fn place(tx: &Tx<'_>, directories: &mut Directories, dir: InodeNo, root: InodeNo) -> io::Result<String> {
    let chain = directories.chain(tx, dir)?;
    let Some(depth) = chain.iter().position(|(dir, _)| *dir == root) else {
        let is_above = directories.chain(tx, root)?.iter().any(|(above, _)| *above == dir);
        return Ok(if is_above { "a directory above /" } else { "a directory outside /" }.to_owned());
    };

    let shown = depth.min(SHOWN_NAMES_MAX);
    let names: Vec<&[u8]> = chain[..shown].iter().rev().map(|(_, row)| &row.name[..]).collect();
    let start = if shown < depth { "/.../" } else { "/" };
    Ok(format!("{start}{}", String::from_utf8_lossy(&names.join(&b'/')).escape_debug()))
}
