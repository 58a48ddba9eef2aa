//! Paged reports of who uses what below a directory, and of the quotas there.

use super::counted::Counted;
use super::ledger::Ledger;
use super::totals::saturate;
use super::{Directories, allowance, owner_quotas, policies, policy, recount, still_counting};
use crate::access::scope;
use crate::context::directory;
use crate::kv::Tx;
use crate::permissions::{self, EXEC, READ};
use crate::rows::{OpResult, refused};
use crate::{feature_level, keys};
use dfs_proto::quota::{self, Account};
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::{self, AccountUsage, Cred, DirectoryRow, ErrorCode, QuotaReport, Scope, TreeUsage};
use dfs_proto::{FeatureLevel, InodeNo};
use std::io;

/// The most entries of one page, and the most directories that it examines.
const PAGE: usize = if cfg!(test) { 3 } else { 256 };

struct Report<'r> {
    tx: &'r Tx<'r>,
    cred: &'r Cred,
    top: InodeNo,
    tree: &'r v1::TreeState,
    ledger: Ledger,
    directories: Directories,
    page: QuotaReport,
    /// The entries of this page, and those that the caller may not see.
    examined: usize,
}

/// Answers a query with `accounts`. A cursor names the directory and the account that come next.
pub fn answer(
    tx: &Tx<'_>,
    cluster: &v1::ClusterRow,
    cred: &Cred,
    query: &v1::TreeQuery,
) -> OpResult<QuotaReport> {
    let level = FeatureLevel::of(cluster.format);
    feature_level::require(level, FeatureLevel::V4, dfs_proto::tree::FEATURE)?;
    let tree = cluster.tree.as_ref().filter(|tree| tree.uncounted.is_none()).ok_or_else(still_counting)?;
    let top = tx.inode(InodeNo(query.ino))?.ino();
    if !top.is_live() {
        return refused(ErrorCode::ErrorNotSupported, "the path is inside a snapshot");
    }

    let ledger = Ledger::in_force(tree);
    let mut report = Report {
        tx,
        cred,
        examined: 0,
        top,
        tree,
        ledger,
        directories: Directories::default(),
        page: QuotaReport::default(),
    };
    let [next_dir, next_account] = [0, 1].map(|index| keys::number(&query.cursor, index).unwrap_or(0));
    if query.topic() == Topic::Quotas {
        report.quotas(InodeNo(next_dir), next_account)?;
        return Ok(report.page);
    }

    permissions::require(tx, cred, &directory(tx, top)?, READ | EXEC)?;
    let range = query.accounts.unwrap_or_default();
    if range.last > 0 {
        feature_level::require(level, FeatureLevel::V7, quota::FEATURE)?;
        super::require_owner_counters(tree)?;
    }

    // A quota can be seen and changed during a repair, with the counters that it is checked against.
    let row = super::row(tx, top)?;
    match Account::from_number(range.first).filter(|_| range.first == range.last) {
        Some(account) => report.add(top, &row, &[account])?,
        None if recount::is_exact(tree) => report.owners(&row, range.first.max(next_account), range.last)?,
        None => return Err(still_counting().into()),
    }
    Ok(report.page)
}

/// Whether a user can read a directory, and reach it from `top`.
fn shows_quotas(tx: &Tx<'_>, cred: &Cred, top: InodeNo, dir: InodeNo) -> io::Result<bool> {
    let Some(inode) = tx.find_inode(dir)? else { return Ok(false) };
    let scope = Scope { root: top.get(), user: Some(cred.clone()) };
    Ok(permissions::permits(tx, cred, &inode, READ | EXEC)? && scope::contains(tx, &scope, &inode)?)
}

fn sees_all_accounts(tx: &Tx<'_>, cred: &Cred, dir: InodeNo) -> io::Result<bool> {
    let owns = |dir| tx.find_inode(dir).map(|found| found.is_some_and(|dir| dir.attr.uid == cred.uid));
    Ok(cred.is_root() || owns(dir)? || owns(InodeNo::ROOT)?)
}

fn is_callers(cred: &Cred, account: Account) -> bool {
    match account {
        Account::User(uid) => uid == cred.uid,
        Account::Group(gid) => cred.in_group(gid),
        _ => true,
    }
}

/// Whether a report of the quotas below `top` shows an account to a user.
pub(crate) fn shows(tx: &Tx<'_>, cred: &Cred, top: InodeNo, account: v1::HistoryAccount) -> io::Result<bool> {
    let dir = InodeNo(account.dir);
    let is_own = Account::from_number(account.subject).is_some_and(|subject| is_callers(cred, subject));
    Ok(shows_quotas(tx, cred, top, dir)? && (is_own || sees_all_accounts(tx, cred, dir)?))
}

impl Report<'_> {
    fn owners(&mut self, row: &DirectoryRow, first: u64, last: u64) -> io::Result<()> {
        let counters = self.ledger.list(self.tx, self.top, row, first, PAGE + 1)?;
        let accounts: Vec<_> =
            counters.iter().map(|(account, _)| *account).filter(|account| account.number() <= last).collect();
        self.add(self.top, row, &accounts)
    }

    fn quotas(&mut self, next_dir: InodeNo, next_account: u64) -> io::Result<()> {
        let dirs = policies(self.tx, InodeNo(next_dir.get().saturating_sub(1)), PAGE + 1)?;

        for (dir, row) in dirs.iter().take(PAGE).filter(|(_, row)| policy::has_quotas(row)) {
            if !shows_quotas(self.tx, self.cred, self.top, *dir)? {
                continue;
            }

            let first = if *dir == next_dir { next_account } else { 0 };
            let own = row.quota.filter(|_| first == 0).map(|_| Account::All);
            let owners = owner_quotas::list(self.tx, *dir, first, PAGE + 1)?;
            let accounts: Vec<_> =
                own.into_iter().chain(owners.iter().map(|(account, _)| *account)).collect();
            self.add(*dir, row, &accounts)?;
            if !self.page.next.is_empty() {
                return Ok(());
            }
        }

        self.page.next = dirs.get(PAGE).map(|(dir, _)| owner_quotas::key(*dir, 0)).unwrap_or_default().into();
        Ok(())
    }

    /// Adds entries, and sets the cursor to the first that does not fit.
    fn add(&mut self, dir: InodeNo, row: &DirectoryRow, accounts: &[Account]) -> io::Result<()> {
        let trash_s = self.directories.trash_seconds(self.tx, dir)?;
        let path = self.path_of(dir)?;
        let sees_all = sees_all_accounts(self.tx, self.cred, dir)?;

        for account in accounts.iter().copied() {
            if self.examined == PAGE {
                self.page.next = owner_quotas::key(dir, account.number()).into();
                break;
            }

            self.examined += 1;
            if !sees_all && !is_callers(self.cred, account) {
                continue;
            }

            let totals = self.ledger.get(self.tx, dir, row, account)?;
            let quota = owner_quotas::in_effect(self.tx, dir, row, account)?;
            let counted = Counted::read(self.tx, self.tree, row, (dir, account), totals)?;

            let mut entry = AccountUsage::default();
            entry.account = account.number();
            entry.tree =
                Some(TreeUsage { path: path.clone(), usage: Some(totals.to_usage()), quota, trash_s });
            entry.extra_bytes = saturate(totals.extra_bytes);
            entry.unnamed_files = saturate(totals.unnamed_files);
            entry.counted_bytes = saturate(counted.bytes());
            entry.counted_files = saturate(counted.files);
            entry.is_default = quota.is_some() && owner_quotas::is_default(self.tx, dir, account)?;
            entry.history =
                allowance::usage(self.tx, v1::HistoryAccount { dir: dir.get(), subject: entry.account })?;
            self.page.usages.push(entry);
        }
        Ok(())
    }

    fn path_of(&mut self, dir: InodeNo) -> io::Result<bytes::Bytes> {
        let chain = self.directories.chain(self.tx, dir)?;
        let below = chain.iter().take_while(|(dir, _)| *dir != self.top);
        let mut names: Vec<&[u8]> = below.map(|(_, row)| &row.name[..]).collect();
        names.reverse();
        Ok([&b"/"[..], &names.join(&b'/')].concat().into())
    }
}
