//! Shifts: what one command changes in the guest counters.
//!
//! | Change | Work |
//! |---|---|
//! | A link comes or goes | Reads the file's links until one is found in each quota above that link |
//! | A tree moves within its quotas, or has no outside links | None |
//! | Any other tree moves, or gets its first quota | A bounded walk. Beyond the bound, an estimate that is never too low, until a survey replaces it |

use super::Relinked;
use super::guests::{self, Changes, Guests};
use super::places::{Places, QuotaDirs, shared_files};
use crate::context::ApplyContext;
use crate::keys::{self, NO_PARENT};
use crate::kv::Key;
use crate::rows::number;
use crate::usage::ledger::Ledger;
use crate::usage::totals::{Totals, Weight};
use dfs_proto::InodeNo;
use dfs_proto::v1::LinkState;
use std::collections::BTreeMap;
use std::io;

/// The links that are read at a time.
const PAGE: usize = if cfg!(test) { 3 } else { 32 };

/// A directory that gets another parent.
#[derive(Clone, Copy)]
pub struct Move {
    pub dir: InodeNo,
    pub from: InodeNo,
    pub to: InodeNo,
}

#[derive(Default)]
pub struct Shifts {
    links: LinkState,
    pub in_force: Changes,
    surveyed: Changes,
    is_estimate: bool,
}

/// The tree before and after a command.
struct Views {
    old: Places,
    new: Places,
    /// A tree enters or leaves a quota.
    has_crossing: bool,
}

impl Shifts {
    /// Call it before the directory rows change.
    pub fn of_command(s: &mut ApplyContext<'_>, files: &[Relinked], moves: &[Move]) -> io::Result<Self> {
        if files.is_empty() && moves.is_empty() {
            return Ok(Self::default());
        }
        let Some(links) = guests::state(s.tree()) else { return Ok(Self::default()) };

        let mut shifts = Self { links, ..Self::default() };
        let new = Places::after(moves.iter().map(|moved| (moved.dir, moved.to)).collect());
        let mut views = Views { old: Places::default(), new, has_crossing: false };

        let mut carried = BTreeMap::new();
        for moved in moves {
            let mut old = QuotaDirs::new();
            let mut new = QuotaDirs::new();
            views.old.add(s, moved.from, &mut old)?;
            views.new.add(s, moved.to, &mut new)?;
            if old == new {
                continue;
            }

            views.has_crossing = true;
            if let Some(shared) = shared_files(s, moved.dir)? {
                carried.extend(shared.into_iter().map(|inode| (inode.ino(), inode)));
            } else {
                shifts.estimate(s, moved.dir, &(&new - &old), Guests::at_most)?;
                shifts.estimate(s, moved.dir, &(&old - &new), Guests::left_by)?;
            }
        }

        for file in files {
            carried.remove(&file.ino);
            shifts.follow(s, &mut views, file)?;
        }
        for inode in carried.values() {
            let file = Relinked::unchanged(&s.tx, inode)?;
            shifts.follow(s, &mut views, &file)?;
        }
        Ok(shifts)
    }

    /// Counts the guests of a directory that has got its first quota.
    pub fn of_new_quota(s: &mut ApplyContext<'_>, dir: InodeNo) -> io::Result<Self> {
        let Some(links) = guests::state(s.tree()) else { return Ok(Self::default()) };
        let mut shifts = Self { links, ..Self::default() };

        let Some(shared) = shared_files(s, dir)? else {
            // Its owners may be too many for an estimate of each.
            for changes in [&mut shifts.in_force, &mut shifts.surveyed] {
                changes.add((dir, guests::NOT_COUNTED), Guests { bytes: 0, files: 1 });
            }
            shifts.is_estimate = true;
            return Ok(shifts);
        };

        let mut places = Places::default();
        for inode in shared {
            if places.hosts(s, &inode)?.contains(&dir) {
                let weight = Weight::of(&inode);
                shifts.add(inode.ino(), dir, weight, Guests::one(weight));
            }
        }
        Ok(shifts)
    }

    fn add(&mut self, ino: InodeNo, dir: InodeNo, weight: Weight, delta: Guests) {
        self.in_force.add_for(dir, weight, delta);
        if self.links.survey.is_some_and(|survey| ino.get() < survey.next_ino) {
            self.surveyed.add_for(dir, weight, delta);
        }
    }

    /// Adds to some directories the most guests that the tree `top` can give them. A move has passed the bound on
    /// the owners of its tree by now.
    fn estimate(
        &mut self,
        s: &mut ApplyContext<'_>,
        top: InodeNo,
        dirs: &QuotaDirs,
        most: fn(Totals) -> Guests,
    ) -> io::Result<()> {
        self.is_estimate = true;
        let ledger = Ledger::in_force(s.tree());
        for (account, totals) in ledger.list(&s.tx, top, s.directories.get(&s.tx, top)?, 0, usize::MAX)? {
            for dir in dirs {
                self.in_force.add((*dir, account), most(totals));
                self.surveyed.add((*dir, account), most(totals));
            }
        }
        Ok(())
    }

    /// Takes a file out of the directories whose guest it was, and adds it to those whose guest it is.
    fn follow(&mut self, s: &mut ApplyContext<'_>, views: &mut Views, file: &Relinked) -> io::Result<()> {
        let Relinked { ino, old, new } = file;
        let old_home = views.old.above(s, &old.first)?;
        let new_home = views.new.above(s, &new.first)?;
        let mut old_holders = views.old.above(s, &old.own)?;
        let mut new_holders = views.new.above(s, &new.own)?;

        // If only links change, all other directories cancel out. So do those that keep one of its names.
        let only_links_change = old.weight == new.weight && !views.has_crossing;
        let open = &(&old_holders | &new_holders) | &(&old_home ^ &new_home);
        let mut kept = QuotaDirs::new();
        let mut after = NO_PARENT;

        while !(only_links_change && open.is_subset(&kept)) {
            let range = keys::parents_after(*ino, after);
            let page = s.tx.collect(&range, PAGE + new.own.len(), |key, _| Ok(Key::from_slice(key)))?;
            for link in page.iter().filter(|link| !new.own.contains(link)) {
                after = InodeNo(number(link, 1)?);
                views.old.add(s, after, &mut old_holders)?;
                views.new.add(s, after, &mut new_holders)?;
                views.old.add(s, after, &mut kept)?;
            }
            if page.len() < PAGE + new.own.len() {
                break;
            }
        }

        for dir in old_holders.difference(&old_home) {
            self.add(*ino, *dir, old.weight, -Guests::one(old.weight));
        }
        for dir in new_holders.difference(&new_home) {
            self.add(*ino, *dir, new.weight, Guests::one(new.weight));
        }
        Ok(())
    }

    pub fn apply(&self, s: &mut ApplyContext<'_>) -> io::Result<()> {
        if self.links.generation > 0 {
            self.in_force.apply(&mut s.tx, self.links.generation)?;
        }
        if let Some(survey) = self.links.survey {
            self.surveyed.apply(&mut s.tx, survey.generation)?;
        }

        if self.is_estimate {
            s.tree().links.get_or_insert_default().is_estimate = true;
        }
        Ok(())
    }
}
