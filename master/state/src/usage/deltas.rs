//! Deltas: the changes of one command to one ledger, from the directories that it touches up to the root.

use super::ledger::{self, INLINE_MAX, Ledger};
use super::owner_quotas;
use super::totals::{Shares, Totals, Weight};
use crate::context::ApplyContext;
use crate::keys::{self, NO_PARENT};
use crate::rows::{OpResult, refused};
use dfs_proto::InodeNo;
use dfs_proto::quota::Account;
use dfs_proto::v1::{ErrorCode, Quota};
use std::collections::BTreeMap;
use std::io;

/// The most spilled counters that a client's command changes.
const SPILLED_MAX: usize = if cfg!(test) { 64 } else { 16_384 };

/// How quotas apply to a command.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// It is the leader's, and cannot be refused.
    Exempt,
    Strict,
    /// It clones data into or out of an orphan, or sets its attributes, as a restore and a locked WebDAV
    /// upload do. That stores no file data, so the files with and without a name may each fill a quota.
    Staged,
}

pub struct Deltas {
    pub ledger: Ledger,
    rule: Rule,
    by_dir: BTreeMap<InodeNo, Shares>,
}

impl Deltas {
    pub const fn new(ledger: Ledger, rule: Rule) -> Self {
        Self { ledger, rule, by_dir: BTreeMap::new() }
    }

    pub fn add(&mut self, dir: InodeNo, weight: Weight) {
        self.by_dir.entry(dir).or_default().merge(self.ledger.shares(weight));
    }

    /// Adds all that is below `child` to `dir` if it arrives there, and otherwise subtracts it.
    pub fn add_contents(
        &mut self,
        s: &mut ApplyContext<'_>,
        dir: InodeNo,
        child: InodeNo,
        arrives: bool,
    ) -> OpResult<()> {
        let row = s.directories.get(&s.tx, child)?;
        self.check_work(self.ledger.spilled(row) as usize)?;

        let contents = self.ledger.list(&s.tx, child, row, 0, usize::MAX)?;
        let signed = |(account, totals): (Account, Totals)| (account, if arrives { totals } else { -totals });
        self.by_dir.entry(dir).or_default().merge(contents.into_iter().map(signed));
        Ok(())
    }

    /// `mv` answers EXDEV by copying the files one by one.
    fn check_work(&self, spilled: usize) -> OpResult<()> {
        if spilled > SPILLED_MAX && self.rule != Rule::Exempt {
            let text = "the directory has files of too many owners to move at once: move its parts";
            return refused(ErrorCode::ErrorCrossDevice, text);
        }
        Ok(())
    }

    /// Adds each directory's change to its ancestors.
    pub fn propagate(&mut self, s: &mut ApplyContext<'_>) -> OpResult<()> {
        self.by_dir.retain(|_, shares| !shares.is_empty());
        let mut spilled = 0;
        for (dir, row) in s.directories.ancestry(&s.tx, self.by_dir.keys().copied())? {
            let Some(shares) = self.by_dir.get(&dir).filter(|shares| !shares.is_empty()) else { continue };
            spilled += shares.iter().len().saturating_sub(INLINE_MAX);
            self.check_work(spilled)?;

            let parent = InodeNo(row.parent);
            let is_linked =
                self.ledger.is_complete() || self.ledger.includes(&keys::parent(dir, parent, &row.name));
            if parent != NO_PARENT && is_linked {
                let shares = shares.clone();
                self.by_dir.entry(parent).and_modify(|sum| sum.merge(shares.iter())).or_insert(shares);
            }
        }
        Ok(())
    }

    /// Refuses growth beyond a quota. What is over its quota can still shrink and be rearranged.
    pub fn check_quotas(&self, s: &mut ApplyContext<'_>) -> OpResult<()> {
        if self.rule == Rule::Exempt || !s.tree().uses_quotas {
            return Ok(());
        }

        for (dir, shares) in &self.by_dir {
            let row = s.directories.get(&s.tx, *dir)?;
            for (account, delta) in shares.iter() {
                let Some(quota) = owner_quotas::get(&s.tx, *dir, row, account)? else { continue };
                let total = self.ledger.get(&s.tx, *dir, row, account)? + delta;
                let is_staged = self.rule == Rule::Staged;
                check_quota(account, quota, delta, total, is_staged)?;
            }
        }
        Ok(())
    }

    /// Returns how many counters it has changed.
    pub fn apply(&self, s: &mut ApplyContext<'_>) -> io::Result<usize> {
        let in_force = s.tree().ledger;
        let mut changed = 0;
        for (dir, shares) in self.by_dir.iter().filter(|(_, shares)| !shares.is_empty()) {
            let row = s.directories.get_mut(&s.tx, *dir)?;
            ledger::drop_replaced(row, in_force);
            self.ledger.add(&mut s.tx, *dir, row, shares)?;
            changed += shares.iter().len();
        }
        Ok(changed)
    }
}

fn check_quota(
    account: Account,
    quota: Quota,
    delta: Totals,
    total: Totals,
    is_staged: bool,
) -> OpResult<()> {
    let bytes = |totals: Totals| if is_staged { totals.extra_bytes } else { totals.used_bytes() };
    for (limit, growth, total, unit) in [
        // A staged clone must fit when it gets its name, although the sum does not grow then.
        (quota.bytes, delta.bytes, total.bytes, "bytes"),
        (quota.bytes, bytes(delta), bytes(total), "bytes"),
        (quota.files, delta.used_files(), total.used_files(), "files"),
    ] {
        if let Some(limit) = limit.filter(|limit| growth > 0 && total > i128::from(*limit)) {
            let text = format!("{account}'s quota of {limit} {unit} would be exceeded");
            return refused(ErrorCode::ErrorQuota, text);
        }
    }
    Ok(())
}
