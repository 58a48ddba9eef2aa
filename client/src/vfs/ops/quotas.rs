//! Quotas of users and groups, and reports of who uses what.

use super::tree::{COUNTING_PAUSE, COUNTING_RETRIES};
use crate::cache::Touched;
use crate::vfs::{Client, unexpected};
use dfs_proto::quota::Account;
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::{self, AccountUsage, Cred, ErrorCode, Quota, answer, mutation, query, tree_change};
use dfs_proto::{FsResult, InodeNo};
use std::ops::RangeInclusive;

/// Repeats a request for a while if the masters are still counting.
async fn once_counted<F: Future<Output = FsResult<answer::Body>>>(request: impl Fn() -> F) -> F::Output {
    for _ in 0..COUNTING_RETRIES {
        match request().await {
            Err(error) if error.code == ErrorCode::ErrorBusy => tokio::time::sleep(COUNTING_PAUSE).await,
            result => return result,
        }
    }
    request().await
}

fn quota_change(
    dir: InodeNo,
    account: Account,
    quota: Quota,
    allowance: Option<v1::SetAllowance>,
) -> v1::TreeChange {
    v1::TreeChange {
        ino: dir.get(),
        op: Some(tree_change::Op::SetQuota(quota)),
        account: account.number(),
        allowance,
        ..v1::TreeChange::default()
    }
}

impl Client {
    /// Sets an account's quota below a directory. One without limits removes it. Without `allowance`, a new
    /// quota gets the default history allowance, and an existing one keeps its own.
    ///
    /// # Errors
    /// [`NEEDS_FORCE`](crate::history::NEEDS_FORCE) if a lower allowance would delete history.
    /// `ErrorNotPermitted`, `ErrorNotDir`, and the session's.
    pub async fn set_quota(
        &self,
        cred: &Cred,
        dir: InodeNo,
        account: Account,
        quota: Quota,
        allowance: Option<v1::SetAllowance>,
    ) -> FsResult<()> {
        self.change_quota(cred, quota_change(dir, account, quota, allowance)).await
    }

    /// As [`Client::set_quota`], even if a lower allowance deletes history.
    ///
    /// # Errors
    /// `ErrorNotPermitted`, `ErrorNotDir`, and the session's.
    pub async fn force_quota(
        &self,
        cred: &Cred,
        dir: InodeNo,
        account: Account,
        quota: Quota,
        allowance: Option<v1::SetAllowance>,
    ) -> FsResult<()> {
        self.change_quota(
            cred,
            v1::TreeChange { force: true, ..quota_change(dir, account, quota, allowance) },
        )
        .await
    }

    /// Gives a directory the last settings of `source`, a removed directory in a snapshot.
    pub(crate) async fn copy_settings(&self, cred: &Cred, source: InodeNo, dir: InodeNo) -> FsResult<()> {
        let empty = quota_change(dir, Account::All, Quota::default(), None);
        self.change_quota(cred, v1::TreeChange { settings_of: source.get(), ..empty }).await
    }

    async fn change_quota(&self, cred: &Cred, change: v1::TreeChange) -> FsResult<()> {
        if change.account == Account::EachUser.number() && self.feature_level() < dfs_proto::FeatureLevel::V8
        {
            let text = "a default quota for each user needs feature level 8: run `dfs cluster upgrade`";
            return Err(dfs_proto::FsError::new(v1::ErrorCode::ErrorNotSupported, text));
        }

        let request = || async {
            self.inner.change(cred, mutation::Op::Tree(change.clone()), Touched::default()).await.1
        };
        once_counted(request).await.map(drop)
    }

    /// The accounts of a range that have something below a directory. A range of one always has an entry.
    ///
    /// # Errors
    /// `ErrorAccess`, `ErrorNotDir`; `ErrorNotSupported` as for [`Client::set_quota`]; and the session's.
    pub async fn usage_by_account(
        &self,
        cred: &Cred,
        dir: InodeNo,
        accounts: RangeInclusive<Account>,
    ) -> FsResult<Vec<AccountUsage>> {
        let range = v1::AccountRange { first: accounts.start().number(), last: accounts.end().number() };
        self.quota_report(cred, dir, Topic::Usage, range).await
    }

    /// The quotas of all accounts at and below a directory, with paths relative to it.
    ///
    /// # Errors
    /// As [`Client::query_tree`].
    pub async fn quotas(&self, cred: &Cred, dir: InodeNo) -> FsResult<Vec<AccountUsage>> {
        self.quota_report(cred, dir, Topic::Quotas, v1::AccountRange::default()).await
    }

    async fn quota_report(
        &self,
        cred: &Cred,
        dir: InodeNo,
        topic: Topic,
        accounts: v1::AccountRange,
    ) -> FsResult<Vec<AccountUsage>> {
        let mut query = v1::TreeQuery {
            ino: dir.get(),
            topic: topic.into(),
            accounts: Some(accounts),
            ..Default::default()
        };

        let mut usages = Vec::new();
        loop {
            let page =
                match once_counted(|| self.inner.master.query(cred, query::Op::Tree(query.clone()))).await? {
                    answer::Body::Quotas(page) => page,
                    other => return Err(unexpected(&other)),
                };

            usages.extend(page.usages);
            if page.next <= query.cursor {
                return Ok(usages);
            }
            query.cursor = page.next;
        }
    }
}
