//! Accounting: derives the changes of the usage counters from the inode rows, xattrs and links that a command
//! has changed, and enforces quotas. A *link* is a row of the parent index.

use super::deltas::{Deltas, Rule};
use super::ledger::Ledger;
use super::totals::{Totals, Weight};
use super::{charges, depth, policy};
use crate::context::ApplyContext;
use crate::keys::{self, NO_PARENT, tag};
use crate::kv::{Changes, Key};
use crate::rows::{Inode, OpResult, number, refused};
use bytes::Bytes;
use dfs_proto::InodeNo;
use dfs_proto::v1::{self, ErrorCode, ParentIndex, TreeState, command, mutation};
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
}

impl Postings {
    fn add_at_link(&mut self, link: &[u8], weight: Weight) -> io::Result<()> {
        self.own.push(Posting { link: Key::from_slice(link), dir: InodeNo(number(link, 1)?), weight });
        Ok(())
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
        for ((child, dir), count) in arrivals {
            for _ in 0..count.abs() {
                deltas.add_contents(s, InodeNo(dir), InodeNo(child), count > 0)?;
            }
        }

        deltas.propagate(s)?;
        Ok(deltas)
    }

    fn commit(self, s: &mut ApplyContext<'_>, rule: Rule) -> OpResult<()> {
        if self.own.is_empty() {
            return Ok(());
        }

        let in_force = Ledger::in_force(s.tree());
        let in_force = self.deltas(s, in_force, rule)?;
        in_force.check_quotas(s)?;
        let recount = Ledger::of_recount(s.tree()).map(|ledger| self.deltas(s, ledger, rule)).transpose()?;

        // The cached directory rows have no rollback, so nothing is refused from here on.
        let all = || std::iter::once(&in_force).chain(&recount);
        for deltas in all() {
            deltas.apply(s)?;
        }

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
    /// The old and the new weight of each changed inode.
    weights: BTreeMap<InodeNo, (Weight, Weight)>,
}

/// Updates the counters after an operation. It is the last step of a command.
pub fn account(s: &mut ApplyContext<'_>, changes: &Changes, command: &v1::Command) -> OpResult<()> {
    if changes.is_empty() {
        return Ok(());
    }

    let rule = rule_of(s, command)?;
    let mut xattr_growth = xattr_growth(s, changes)?;
    let mut accountant =
        Accountant { command, changes, postings: Postings::default(), weights: BTreeMap::new() };

    // Inode rows sort before links.
    for (key, before) in changes {
        if key[0] == tag::INODE {
            let ino = InodeNo(number(key, 0)?);
            let old = before.as_ref().map(|row| s.tx.decode_inode(key, row)).transpose()?;
            let mut new = s.tx.find_inode(ino)?;
            if let Some((inode, growth)) = new.as_mut().zip(xattr_growth.remove(&ino)) {
                resize_xattrs(s, inode, growth, rule)?;
            }

            accountant.orphan_changed(s, ino, old.as_ref(), new.as_ref())?;
            new.map_or(Ok(()), |new| accountant.inode_changed(s, old.as_ref(), &new))?;
        } else if key[0] == tag::PARENT {
            accountant.link_changed(key, before.is_none())?;
        }
    }

    accountant.postings.commit(s, rule)
}

impl Accountant<'_> {
    /// Posts an inode's growth, or its change of owner, at each link that the command has left alone.
    fn inode_changed(
        &mut self,
        s: &ApplyContext<'_>,
        before: Option<&Inode>,
        inode: &Inode,
    ) -> io::Result<()> {
        let new = Weight::of(inode);
        let mut old = before.map_or(new, Weight::of);
        if !inode.is_file() {
            // Only a repair changes the rest, and the counters never followed that fault.
            old.totals = Totals { extra_bytes: old.totals.extra_bytes, ..new.totals };
        }
        self.weights.insert(inode.ino(), (old, new));
        if old == new {
            return Ok(());
        }

        let links = keys::parents_after(inode.ino(), NO_PARENT);
        for link in s.tx.collect(&links, inode.attr.nlink as usize, |key, _| Ok(Key::from_slice(key)))? {
            if self.changes.contains_key(&link) {
                continue;
            }
            if old.accounts() == new.accounts() {
                self.postings.add_at_link(&link, Weight { totals: new.totals + -old.totals, ..new })?;
            } else {
                self.postings.add_at_link(&link, -old)?;
                self.postings.add_at_link(&link, new)?;
            }
        }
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
        let orphan = new.filter(|new| charges::is_orphan(new)).map(Weight::of);
        let former = old.filter(|old| charges::is_orphan(old)).map(Weight::of);
        if orphan == former || !charges::are_kept(s.tree()) {
            return Ok(());
        }

        let grows =
            former.zip(orphan).is_some_and(|(old, new)| new.totals.used_bytes() > old.totals.used_bytes());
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

fn resize_xattrs(s: &mut ApplyContext<'_>, inode: &mut Inode, growth: i64, rule: Rule) -> OpResult<()> {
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
        let totals = Totals { extra_bytes: weight.totals.extra_bytes, ..Totals::default() };
        let mut own = Deltas::new(Ledger::in_force(s.tree()), rule);
        own.add(inode.ino(), Weight { totals, ..weight });
        own.check_quotas(s)?;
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
    postings.commit(s, Rule::Exempt)
}

pub(super) fn set_parent(s: &mut ApplyContext<'_>, dir: InodeNo, link: &[u8]) -> io::Result<()> {
    depth::set_counted(s, dir, false)?;
    let row = s.directories.get_mut(&s.tx, dir)?;
    row.parent = number(link, 1)?;
    row.name = Bytes::copy_from_slice(keys::tail(link, 2).unwrap_or_default());
    depth::set_counted(s, dir, true)
}

/// Starts the counters of a new cluster, which has nothing to count.
pub fn init(s: &mut ApplyContext<'_>, trash_s: u64) {
    s.cluster.parent_index = Some(ParentIndex { complete: true, ..ParentIndex::default() });
    s.cluster.tree = Some(TreeState { ready: true, uses_trash: trash_s > 0, ..TreeState::default() });
    s.tree().ledger = s.contains_tenants().into();
    s.tx.put_row(
        super::key(InodeNo::ROOT),
        &dfs_proto::v1::DirectoryRow { trash_s: Some(trash_s), ..Default::default() },
    );
}
