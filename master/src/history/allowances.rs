//! The job that keeps each tenant's history within its allowance. The state machine decides what goes.

use crate::chunks::space::rooms;
use crate::leader::LeaderResult;
use crate::leader::job::{PeriodicJob, Progress, Total};
use crate::namespace::state::Namespace;
use crate::state;
use crate::state::trim::{self, Search};
use crate::state::usage::allowance;
use dfs_env::defect::{self, Defect};
use dfs_proto::InodeNo;
use dfs_proto::v1::{HistoryAccount, TrimHistory, tree_step};
use futures::future::try_join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const STEPS: Total = Total("trimming_steps");

const ACCOUNTS_PAGE: usize = 256;
/// The most steps in flight. They remove more items than a client can add meanwhile.
const STEPS_MAX: usize = 8;
/// How often the job forgets what it has skipped, and looks at a page of accounts for removed directories.
const REVIEW_EVERY: Duration = Duration::from_secs(30);

pub struct Allowances {
    namespace: Arc<Namespace>,
    /// For some exceeded accounts: the position before which alerts protect everything.
    skipped: BTreeMap<(u64, u64), u64>,
    alerts_version: u64,
    /// The accounts whose trimming was logged since the last review.
    logged: BTreeSet<(u64, u64)>,
    reviewed: HistoryAccount,
    /// Since boot.
    review_at: Duration,
}

impl PeriodicJob for Allowances {
    const NAME: &'static str = "history-allowances";
    const ACTIVITY: &'static str = "removing history beyond its allowance";
    const TICK: Duration = Duration::from_millis(200);

    fn progress(&self) -> Progress {
        Progress::default().total(STEPS)
    }

    async fn pass(&mut self) -> LeaderResult {
        if !self.namespace.leader.master.tree().uses_allowances || defect::has(Defect::AllowanceIgnored) {
            return Ok(());
        }

        let mut steps = 1;
        while self.round(steps).await? {
            steps = STEPS_MAX.min(steps * 2);
        }
        Ok(())
    }
}

impl Allowances {
    pub fn new(namespace: Arc<Namespace>) -> Self {
        Self {
            namespace,
            skipped: BTreeMap::new(),
            alerts_version: 0,
            logged: BTreeSet::new(),
            reviewed: HistoryAccount::default(),
            review_at: Duration::ZERO,
        }
    }

    /// Gives each exceeded account one turn. Returns whether any may need another.
    async fn round(&mut self, steps: usize) -> LeaderResult<bool> {
        let chunks = &self.namespace.chunks;
        let now = chunks.now();
        let free = rooms::writable_bytes(chunks, |_| 0);
        chunks.space.pacing().update(now, free, chunks.leader.master.settings.session_ttl);
        if now >= self.review_at {
            self.review_at = now + REVIEW_EVERY;
            self.review().await?;
        }

        let mut is_busy = false;
        let mut after = HistoryAccount::default();
        loop {
            let page = allowance::exceeded(&*self.namespace.kv(), after, ACCOUNTS_PAGE)?;
            let Some(last) = page.last() else { return Ok(is_busy) };
            after = *last;

            for account in page {
                is_busy |= self.turn(account, steps).await?;
                tokio::task::yield_now().await;
            }
        }
    }

    async fn turn(&mut self, account: HistoryAccount, steps: usize) -> LeaderResult<bool> {
        let protected = crate::space::protected(&self.namespace.leader)?;
        if std::mem::replace(&mut self.alerts_version, protected.version()) != protected.version() {
            self.skipped.clear();
        }

        let from = self.skipped.entry((account.dir, account.subject)).or_default();
        let found = trim::search(&*self.namespace.kv(), &protected, account, *from)?;
        match found {
            Search::Found(position) => {
                if self.logged.insert((account.dir, account.subject)) {
                    let dir = allowance::shown_path(&*self.namespace.kv(), InodeNo(account.dir))?;
                    tracing::info!(%dir, "history exceeds its allowance; deleting trash entries or versions");
                }
                try_join_all((0..steps).map(|_| self.propose(account, position))).await?;
                Ok(true)
            }
            Search::Continue(next) | Search::End(next) => {
                *from = next;
                Ok(matches!(found, Search::Continue(_)))
            }
        }
    }

    /// A step ends the allowance of a directory that is gone.
    async fn review(&mut self) -> LeaderResult {
        self.skipped.clear();
        self.logged.clear();

        let kv = self.namespace.kv();
        let page = allowance::accounts(&*kv, self.reviewed, ACCOUNTS_PAGE)?;
        self.reviewed = page.get(ACCOUNTS_PAGE - 1).map(|(account, _)| *account).unwrap_or_default();
        for (account, row) in page {
            if row.limits.is_some() && state::attr(&*kv, InodeNo(account.dir))?.is_none() {
                self.propose(account, 0).await?;
            }
        }
        Ok(())
    }

    async fn propose(&self, account: HistoryAccount, from: u64) -> LeaderResult {
        let step = tree_step::Op::TrimHistory(TrimHistory { account: Some(account), from });
        super::propose_step(&self.namespace, step).await?;
        STEPS.add(1);
        Ok(())
    }
}
