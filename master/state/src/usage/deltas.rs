//! Deltas: the changes of one command to one ledger, from the directories that it touches up to the root.

use super::counted::{Counted, Excess};
use super::ledger::{self, INLINE_MAX, Ledger};
use super::links::guests::{self, Guests};
use super::owner_quotas;
use super::totals::{Shares, Totals, Weight};
use crate::context::ApplyContext;
use crate::keys::{self, NO_PARENT};
use crate::rows::{OpResult, refused};
use dfs_proto::quota::Account;
use dfs_proto::v1::ErrorCode;
use dfs_proto::{FeatureLevel, InodeNo};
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

    /// The same for the changes below `child`, once they are propagated.
    pub fn pass_on(
        &mut self,
        s: &mut ApplyContext<'_>,
        dir: InodeNo,
        child: InodeNo,
        arrives: bool,
    ) -> OpResult<()> {
        let Some(changes) = self.by_dir.get(&child) else { return Ok(()) };
        let signed = |(account, totals): (Account, Totals)| (account, if arrives { totals } else { -totals });

        let mut passed = Self::new(self.ledger.clone(), self.rule);
        passed.by_dir.entry(dir).or_default().merge(changes.iter().map(signed));
        passed.propagate(s)?;
        for (dir, shares) in passed.by_dir {
            self.by_dir.entry(dir).or_default().merge(shares.iter());
        }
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

    /// Refuses growth beyond a quota. What is over its quota can still shrink and be rearranged. `root`: the
    /// directory that the caller is confined to.
    pub fn check_quotas(
        &self,
        s: &mut ApplyContext<'_>,
        guests: &guests::Changes,
        root: InodeNo,
    ) -> OpResult<()> {
        if self.rule == Rule::Exempt || !s.tree().uses_quotas {
            return Ok(());
        }

        for (dir, shares) in &self.by_dir {
            for (account, delta) in shares.iter() {
                self.check_quota(s, (*dir, account), delta, guests, root)?;
            }
        }
        // A guest can come although an owner's totals stay the same.
        for (id, _) in guests.iter() {
            self.check_quota(s, id, self.delta(id), guests, root)?;
        }
        Ok(())
    }

    fn delta(&self, (dir, account): (InodeNo, Account)) -> Totals {
        self.by_dir.get(&dir).map(|shares| shares.get(account)).unwrap_or_default()
    }

    fn check_quota(
        &self,
        s: &mut ApplyContext<'_>,
        id @ (dir, account): (InodeNo, Account),
        delta: Totals,
        guests: &guests::Changes,
        root: InodeNo,
    ) -> OpResult<()> {
        let row = s.directories.get(&s.tx, dir)?;
        let Some(quota) = owner_quotas::in_effect(&s.tx, dir, row, account)? else { return Ok(()) };
        let totals = self.ledger.get(&s.tx, dir, row, account)?;

        // A directory without outside links has no guests, whatever an estimate says.
        let old_balance = self.ledger.get(&s.tx, dir, row, Account::All)?.balance;
        let new_balance = old_balance.wrapping_add(self.delta((dir, Account::All)).balance);
        let stored = match &s.cluster.tree {
            Some(tree) if old_balance != 0 || new_balance != 0 => guests::in_force(&s.tx, tree, id)?,
            _ => None,
        };
        let none = Some(Guests::default());
        let old_guests = if old_balance == 0 { none } else { stored };
        let new_guests = if new_balance == 0 { none } else { stored.map(|stored| stored + guests.get(id)) };

        let before = Counted::new(&self.ledger, totals, old_guests);
        let after = Counted::new(&self.ledger, totals + delta, new_guests);
        let is_staged = self.rule == Rule::Staged;
        let Some(unit) = before.exceeded(after, quota, is_staged) else { return Ok(()) };

        let excess = Excess { dir, account, quota, unit, taken: before.taken(after, quota, unit, is_staged) };
        if s.level() < FeatureLevel::V8 {
            return Err(excess.refusal_at_level_7().into());
        }
        Err(excess.refusal(&s.tx, &mut s.directories, root)?.into())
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
