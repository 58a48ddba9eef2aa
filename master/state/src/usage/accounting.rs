//! Accounting: derives the changes of the usage counters from the inode rows, xattrs and links that a command
//! has changed, and enforces quotas. A *link* is a row of the parent index.

use super::deltas::{Deltas, Rule};
use super::ledger::Ledger;
use super::links::shifts::{Move, Shifts};
use super::links::{self, Relinked, Side, copies, guests};
use super::totals::{Totals, Weight};
use super::{charges, depth, policy};
use crate::context::ApplyContext;
use crate::keys::{self, NO_PARENT, tag};
use crate::kv::{Changes, Key};
use crate::rows::{Inode, OpResult, number, refused};
use bytes::Bytes;
use dfs_proto::v1::{self, ErrorCode, LinkState, ParentIndex, TreeState, command, mutation};
use dfs_proto::{FeatureLevel, InodeNo};
use std::collections::BTreeMap;
use std::io;

/// The most bytes of one inode's xattrs. On fjall, listing them reads them all.
const XATTR_BYTES_MAX: u64 = if cfg!(test) { 1 << 20 } else { 64 << 20 };
/// The same for a directory with a quota, whose counters leave them out, and the first batch version with
/// that limit. The largest value fits.
const QUOTA_XATTR_BYTES_MAX: u64 = 128 << 10;
const QUOTA_XATTRS_LIMITED_SINCE: u32 = 16;

/// A change of one directory's counters. It applies to the ledgers that include its link.
struct Posting {
    link: Key,
    dir: InodeNo,
    weight: Weight,
}

/// What one command changes, whichever ledger records it.
#[derive(Default)]
struct Postings {
    own: Vec<Posting>,
    /// The links of directories that were added (true) or removed.
    directory_links: Vec<(Key, bool)>,
    relinked: Vec<Relinked>,
}

impl Postings {
    fn add_at_link(&mut self, link: &[u8], weight: Weight) -> io::Result<()> {
        self.own.push(Posting { link: Key::from_slice(link), dir: InodeNo(number(link, 1)?), weight });
        Ok(())
    }

    fn change_at_link(&mut self, link: &[u8], old: Weight, new: Weight) -> io::Result<()> {
        if old.accounts() == new.accounts() {
            return self.add_at_link(link, Weight { totals: new.totals + -old.totals, ..new });
        }
        self.add_at_link(link, -old)?;
        self.add_at_link(link, new)
    }

    /// Moves an orphan's charge. `old`: what it counted; `wanted`: its new directory and weight.
    fn recharge(
        &mut self,
        s: &mut ApplyContext<'_>,
        ino: InodeNo,
        old: Option<Weight>,
        wanted: Option<(InodeNo, Weight)>,
    ) -> io::Result<()> {
        let released = charges::replace(&mut s.tx, ino, wanted.map(|(dir, _)| dir))?.zip(old);
        let released = released.map(|(dir, weight)| (dir, -weight.unnamed()));
        let charged = wanted.map(|(dir, weight)| (dir, weight.unnamed()));

        for (dir, weight) in released.into_iter().chain(charged) {
            self.own.push(Posting { link: charges::link(ino).into(), dir, weight });
        }
        Ok(())
    }

    fn deltas(&self, s: &mut ApplyContext<'_>, ledger: Ledger, rule: Rule) -> OpResult<Deltas> {
        let mut deltas = Deltas::new(ledger, rule);
        for posting in &self.own {
            if deltas.ledger.includes(&posting.link) {
                deltas.add(posting.dir, posting.weight);
            }
        }

        // A rename within one directory cancels out here, so it reads no counters.
        let mut arrivals = BTreeMap::<(u64, u64), i32>::new();
        for (link, is_added) in self.directory_links.iter().filter(|(link, _)| deltas.ledger.includes(link)) {
            *arrivals.entry((number(link, 0)?, number(link, 1)?)).or_default() +=
                if *is_added { 1 } else { -1 };
        }
        for (&(child, dir), &count) in &arrivals {
            for _ in 0..count.abs() {
                deltas.add_contents(s, InodeNo(dir), InodeNo(child), count > 0)?;
            }
        }

        deltas.propagate(s)?;

        // An exchange with a file can change which name of that file is the first, inside the moved directory.
        // That has gone to its old parent.
        if !self.relinked.is_empty() {
            for ((child, dir), count) in arrivals.into_iter().filter(|(_, count)| *count != 0) {
                deltas.pass_on(s, InodeNo(dir), InodeNo(child), count > 0)?;
            }
        }
        Ok(deltas)
    }

    fn moves(&self) -> io::Result<Vec<Move>> {
        let mut moves = Vec::new();
        for (old, _) in self.directory_links.iter().filter(|(_, is_added)| !is_added) {
            for (new, _) in self.directory_links.iter().filter(|(_, is_added)| *is_added) {
                let [dir, from] = [number(old, 0)?, number(old, 1)?].map(InodeNo);
                let to = InodeNo(number(new, 1)?);
                if number(new, 0)? == dir.get() && from != to {
                    moves.push(Move { dir, from, to });
                }
            }
        }
        Ok(moves)
    }

    /// `root`: the directory that the caller is confined to.
    fn commit(self, s: &mut ApplyContext<'_>, rule: Rule, root: InodeNo) -> OpResult<()> {
        if self.own.is_empty() {
            return Ok(());
        }

        let in_force = Ledger::in_force(s.tree());
        let in_force = self.deltas(s, in_force, rule)?;
        let shifts = Shifts::of_command(s, &self.relinked, &self.moves()?)?;
        in_force.check_quotas(s, &shifts.in_force, root)?;
        let recount = Ledger::of_recount(s.tree()).map(|ledger| self.deltas(s, ledger, rule)).transpose()?;

        // The cached directory rows have no rollback, so nothing is refused from here on.
        let all = || std::iter::once(&in_force).chain(&recount);
        for deltas in all() {
            deltas.apply(s)?;
        }
        shifts.apply(s)?;

        let mut new_links = BTreeMap::new();
        for (link, is_added) in &self.directory_links {
            let new_link = new_links.entry(InodeNo(number(link, 0)?)).or_insert(None);
            *new_link = is_added.then_some(link).or(*new_link);
        }
        for (dir, link) in new_links {
            if let Some(link) = link {
                set_parent(s, dir, link)?;
            } else {
                let row = s.directories.get(&s.tx, dir)?;
                all().try_for_each(|deltas| deltas.ledger.forget(&mut s.tx, dir, row))?;
                if policy::has_quotas(row) {
                    guests::forget(&mut s.tx, s.cluster.tree.get_or_insert_default(), dir)?;
                }
                depth::set_counted(s, dir, false)?;
                s.directories.remove(&mut s.tx, dir);
            }
        }
        Ok(())
    }
}

/// The accounting of one command.
struct Accountant<'c> {
    command: &'c v1::Command,
    changes: &'c Changes,
    postings: Postings,
    /// The old and the new weight of each changed inode, unless it is relinked.
    weights: BTreeMap<InodeNo, (Weight, Weight)>,
    /// Some ledger has the counters of level 8.
    counts_files_once: bool,
}

/// Updates the counters after an operation. It is the last step of a command.
pub fn account(s: &mut ApplyContext<'_>, changes: &Changes, command: &v1::Command) -> OpResult<()> {
    if changes.is_empty() {
        return Ok(());
    }

    let rule = rule_of(s, command)?;
    let inodes = changed_inodes(s, changes)?;
    if !inodes.iter().any(|inode| inode.old.as_ref().is_some_and(copies::is_marked)) {
        return post(s, changes, command, rule, inodes);
    }

    let with_copies = copies::review(s, changes, command)?;
    let inodes = changed_inodes(s, &with_copies)?;

    // Removing one of the two while it is open must not need space beside the other.
    let is_staged = rule == Rule::Strict && !command.open_inodes.is_empty();
    post(s, &with_copies, command, if is_staged { Rule::Staged } else { rule }, inodes)
}

/// An inode whose row a command has changed.
struct ChangedInode {
    ino: InodeNo,
    old: Option<Inode>,
}

fn changed_inodes(s: &ApplyContext<'_>, changes: &Changes) -> io::Result<Vec<ChangedInode>> {
    let read = |(key, before): (&Key, &Option<Vec<u8>>)| {
        let old = before.as_ref().map(|row| s.tx.decode_inode(key, row)).transpose()?;
        Ok(ChangedInode { ino: InodeNo(number(key, 0)?), old })
    };
    changes.iter().filter(|(key, _)| key[0] == tag::INODE).map(read).collect()
}

fn post(
    s: &mut ApplyContext<'_>,
    changes: &Changes,
    command: &v1::Command,
    rule: Rule,
    inodes: Vec<ChangedInode>,
) -> OpResult<()> {
    let root = command.scope.as_ref().map_or(InodeNo::ROOT, |scope| InodeNo(scope.root));
    let mut xattr_growth = xattr_growth(s, changes)?;
    let mut accountant = Accountant {
        command,
        changes,
        postings: Postings::default(),
        weights: BTreeMap::new(),
        counts_files_once: s.tree().links.is_some(),
    };

    for ChangedInode { ino, old } in inodes {
        let mut new = s.tx.find_inode(ino)?;
        if let Some((inode, growth)) = new.as_mut().zip(xattr_growth.remove(&ino)) {
            resize_xattrs(s, inode, growth, rule, root)?;
        }

        accountant.orphan_changed(s, ino, old.as_ref(), new.as_ref())?;
        new.map_or(Ok(()), |new| accountant.inode_changed(s, old.as_ref(), &new))?;
    }
    for (link, before) in changes.iter().filter(|(key, _)| key[0] == tag::PARENT) {
        accountant.link_changed(link, before.is_none())?;
    }

    accountant.postings.commit(s, rule, root)
}

impl Accountant<'_> {
    /// Leaves out what no ledger counts, so that it is no change either.
    fn weigh(&self, inode: &Inode) -> Weight {
        let weight = Weight::of(inode);
        if self.counts_files_once { weight } else { Weight { totals: weight.totals.at_level_7(), ..weight } }
    }

    /// Posts an inode's growth, or its change of owner, at each link that the command has left alone.
    fn inode_changed(
        &mut self,
        s: &mut ApplyContext<'_>,
        before: Option<&Inode>,
        inode: &Inode,
    ) -> io::Result<()> {
        let new = self.weigh(inode);
        let mut old = before.map_or(new, |before| self.weigh(before));
        if !inode.is_file() {
            // Only a repair changes the rest, and the counters never followed that fault.
            let Totals { extra_bytes, named_bytes, .. } = old.totals;
            old.totals = Totals { extra_bytes, named_bytes, ..new.totals };
        }

        let before = before.unwrap_or(inode);
        if self.counts_files_once && !inode.is_dir() && before.attr.nlink.max(inode.attr.nlink) > 1 {
            return self.relink(s, inode.ino(), (old, before.attr.nlink), (new, inode.attr.nlink));
        }

        self.weights.insert(inode.ino(), (old, new));
        if old == new {
            return Ok(());
        }

        for link in links::of(&s.tx, inode.ino(), inode.attr.nlink as usize)? {
            if !self.changes.contains_key(&link) {
                self.postings.change_at_link(&link, old, new)?;
            }
        }
        Ok(())
    }

    /// Posts all changes of an inode that has or had several names. `old` and `new` have its link count.
    fn relink(
        &mut self,
        s: &mut ApplyContext<'_>,
        ino: InodeNo,
        old: (Weight, u32),
        new: (Weight, u32),
    ) -> io::Result<()> {
        let (from, to) = keys::parents_after(ino, NO_PARENT);
        let changed = self.changes.range(Key::from(from)..Key::from(to));
        let (added, removed): (Vec<_>, Vec<_>) =
            changed.map(|(link, _)| link.clone()).partition(|link| self.changes[link].is_none());
        if old == new && added.is_empty() && removed.is_empty() {
            return Ok(());
        }

        // With the same weight, only the first of the other names can count differently.
        let wanted = if old.0 == new.0 { added.len() + 1 } else { new.1 as usize };
        let mut kept = links::of(&s.tx, ino, wanted)?;
        kept.retain(|link| !added.contains(link));

        let old = Side::new(old.0, old.1, removed, kept.first());
        let new = Side::new(new.0, new.1, added, kept.first());
        let hash = links::hash(s.tree(), ino);
        for link in &kept {
            self.postings.change_at_link(link, old.weight_at(link, hash), new.weight_at(link, hash))?;
        }
        for link in &old.own {
            self.postings.add_at_link(link, -old.weight_at(link, hash))?;
        }
        for link in &new.own {
            self.postings.add_at_link(link, new.weight_at(link, hash))?;
        }

        self.postings.relinked.push(Relinked { ino, old, new });
        Ok(())
    }

    fn link_changed(&mut self, link: &Key, is_added: bool) -> io::Result<()> {
        // A link changes without its inode only when fsck repairs the index. The counters never followed that
        // fault.
        let Some(&(old, new)) = self.weights.get(&InodeNo(number(link, 0)?)) else { return Ok(()) };
        if new.totals.directories > 0 {
            self.postings.directory_links.push((link.clone(), is_added));
        }
        self.postings.add_at_link(link, if is_added { new } else { -old })
    }

    /// Begins, adjusts or ends the charge of an inode that has or had no name.
    fn orphan_changed(
        &mut self,
        s: &mut ApplyContext<'_>,
        ino: InodeNo,
        old: Option<&Inode>,
        new: Option<&Inode>,
    ) -> io::Result<()> {
        let orphan = new.filter(|new| charges::is_orphan(new)).map(|new| self.weigh(new));
        let former = old.filter(|old| charges::is_orphan(old)).map(|old| self.weigh(old));
        if orphan == former || !charges::are_kept(s.tree()) {
            return Ok(());
        }

        let grows = former.zip(orphan).is_some_and(|(old, new)| {
            new.totals.used_bytes() > old.totals.used_bytes()
                || new.totals.named_bytes > old.totals.named_bytes
        });
        let is_open = old.is_none() || grows || self.command.open_inodes.contains(&ino.get());
        if former.is_none() && !is_open {
            return Ok(());
        }

        let dir = match orphan {
            Some(_) if is_open => charges::home(&s.tx, &mut s.directories, ino)?,
            Some(_) => charges::current(&s.tx, ino)?,
            None => None,
        };
        self.postings.recharge(s, ino, former, dir.zip(orphan))
    }
}

fn rule_of(s: &mut ApplyContext<'_>, command: &v1::Command) -> io::Result<Rule> {
    let Some(command::Body::Mutation(change)) = &command.body else { return Ok(Rule::Exempt) };
    let inos = match &change.op {
        _ if !charges::are_kept(s.tree()) => [None, None],
        Some(mutation::Op::CopyRange(copy)) => [Some(copy.from), Some(copy.to)],
        Some(mutation::Op::SetAttr(set)) if set.size.is_none() => [Some(set.ino), None],
        Some(mutation::Op::SetXattr(set)) => [Some(set.ino), None],
        _ => [None, None],
    };

    for ino in inos.into_iter().flatten() {
        if s.tx.get(&keys::orphan(InodeNo(ino)))?.is_some() {
            return Ok(Rule::Staged);
        }
    }
    Ok(Rule::Strict)
}

/// By how many bytes the xattr rows of each inode have grown, keys included.
fn xattr_growth(s: &mut ApplyContext<'_>, changes: &Changes) -> io::Result<BTreeMap<InodeNo, i64>> {
    let are_counted = s.tree().ledger > 0 || s.tree().recount.is_some();
    let mut growth = BTreeMap::new();
    for (key, before) in changes.iter().filter(|(key, _)| are_counted && key[0] == tag::XATTR) {
        let size = |value: &[u8]| (key.len() + value.len()) as i64;
        let delta = s.tx.read(key, size)?.unwrap_or(0) - before.as_deref().map_or(0, size);
        *growth.entry(InodeNo(number(key, 0)?)).or_default() += delta;
    }
    Ok(growth)
}

fn resize_xattrs(
    s: &mut ApplyContext<'_>,
    inode: &mut Inode,
    growth: i64,
    rule: Rule,
    root: InodeNo,
) -> OpResult<()> {
    inode.xattr_bytes = inode.xattr_bytes.saturating_add_signed(growth);
    s.tx.put_inode(inode);
    if growth <= 0 || rule == Rule::Exempt {
        return Ok(());
    }
    if inode.xattr_bytes > XATTR_BYTES_MAX {
        return refused(ErrorCode::ErrorNoSpace, "the inode's attributes are too large");
    }

    // A directory counts in its parent, but its xattrs must also fit into what its own quotas leave.
    if inode.is_dir() {
        let is_large =
            s.batch_version >= QUOTA_XATTRS_LIMITED_SINCE && inode.xattr_bytes > QUOTA_XATTR_BYTES_MAX;
        if is_large && policy::has_quotas(s.directories.get(&s.tx, inode.ino())?) {
            return refused(ErrorCode::ErrorQuota, "a directory with a quota can have 128 KiB of attributes");
        }

        let weight = Weight::of(inode);
        let Totals { extra_bytes, named_bytes, .. } = weight.totals;
        let totals = Totals { extra_bytes, named_bytes, ..Totals::default() };
        let mut own = Deltas::new(Ledger::in_force(s.tree()), rule);
        own.add(inode.ino(), Weight { totals, ..weight });
        own.check_quotas(s, &guests::Changes::default(), root)?;
    }
    Ok(())
}

/// Charges the orphans that the leader has found open, and releases the closed ones.
pub fn review_charges(s: &mut ApplyContext<'_>, op: &v1::ReviewCharges) -> OpResult<()> {
    if !charges::are_kept(s.tree()) || op.open.len() + op.closed.len() > charges::REVIEW_MAX {
        return refused(ErrorCode::ErrorInvalid, "these orphans cannot be charged in one command");
    }

    let mut postings = Postings::default();
    for (inos, is_open) in [(&op.open, true), (&op.closed, false)] {
        for ino in inos.iter().copied().map(InodeNo) {
            let weight = s.tx.find_inode(ino)?.filter(charges::is_orphan).as_ref().map(Weight::of);
            let dir = if is_open { charges::home(&s.tx, &mut s.directories, ino)? } else { None };
            postings.recharge(s, ino, weight, dir.zip(weight))?;
        }
    }
    postings.commit(s, Rule::Exempt, InodeNo::ROOT)
}

pub(super) fn set_parent(s: &mut ApplyContext<'_>, dir: InodeNo, link: &[u8]) -> io::Result<()> {
    depth::set_counted(s, dir, false)?;
    let row = s.directories.get_mut(&s.tx, dir)?;
    row.parent = number(link, 1)?;
    row.name = Bytes::copy_from_slice(keys::tail(link, 2).unwrap_or_default());
    depth::set_counted(s, dir, true)
}

/// Starts the counters of a new cluster, which has nothing to count.
pub fn init(s: &mut ApplyContext<'_>, op: &v1::Init) {
    let trash_s = op.trash_s;
    s.cluster.parent_index = Some(ParentIndex { complete: true, ..ParentIndex::default() });
    s.cluster.tree = Some(TreeState { ready: true, uses_trash: trash_s > 0, ..TreeState::default() });
    s.tree().ledger = s.contains_tenants().into();
    if s.level() >= FeatureLevel::V8 {
        s.tree().links =
            Some(LinkState { first_ledger: 1, key: op.link_key, generation: 1, ..LinkState::default() });
    }
    s.tx.put_row(
        super::key(InodeNo::ROOT),
        &dfs_proto::v1::DirectoryRow { trash_s: Some(trash_s), ..Default::default() },
    );
}
