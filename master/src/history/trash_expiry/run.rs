//! The trash expiry job: reads the oldest entries, and proposes their purge.

use super::plan::{ENTRIES_MAX, Entry, Purge, Skipped, Step};
use crate::history::propose_step;
use crate::leader::LeaderResult;
use crate::leader::job::{PeriodicJob, Progress, Total};
use crate::namespace::state::Namespace;
use crate::space;
use crate::state::kv::Tx;
use crate::state::trash;
use dfs_proto::v1::{TrashKey, TrashKeys, tree_step};
use std::sync::Arc;
use std::time::Duration;

const PURGED: Total = Total("purged_entries");

static AT_LIMIT: dfs_env::LogRateLimit = dfs_env::LogRateLimit::new();

/// The job that purges the trash.
pub struct TrashExpiry {
    namespace: Arc<Namespace>,
    skipped: Skipped,
    /// Of the alerts for which they were skipped.
    alerts_version: u64,
}

impl TrashExpiry {
    pub fn new(namespace: Arc<Namespace>) -> Self {
        Self { namespace, skipped: Skipped::default(), alerts_version: 0 }
    }
}

impl PeriodicJob for TrashExpiry {
    const NAME: &'static str = "trash-expiry";
    const ACTIVITY: &'static str = "purging the trash";
    const TICK: Duration = Duration::from_secs(1);

    fn progress(&self) -> Progress {
        Progress::default()
            .reading("kept_entries", &self.namespace, |namespace| {
                Some(namespace.leader.master.cluster().ok()?.tree.unwrap_or_default().trash_entries)
            })
            .total(PURGED)
    }

    async fn pass(&mut self) -> LeaderResult {
        let namespace = &*self.namespace;
        namespace.reclaimed().await?;

        let entries = namespace.leader.master.cluster()?.tree.unwrap_or_default().trash_entries;
        if entries == 0 {
            return Ok(());
        }

        // A pass that fails forgets them, because it may have gone past entries that it did not purge.
        let mut skipped = std::mem::take(&mut self.skipped);
        let version = space::protected(&namespace.leader)?.version();
        if std::mem::replace(&mut self.alerts_version, version) != version {
            skipped = Skipped::default();
        }

        let excess = skipped.excess(entries);
        if excess > 0
            && let Some(suppressed) = AT_LIMIT.now()
        {
            tracing::warn!(
                limit = ENTRIES_MAX,
                suppressed,
                "the trash has too many entries; purging the oldest"
            );
        }

        purge_due_entries(namespace, Purge::new(excess, &mut skipped, read_heads(namespace).await?)).await?;
        self.skipped = skipped;
        Ok(())
    }
}

async fn purge_due_entries(namespace: &Namespace, mut purge: Purge<'_>) -> LeaderResult {
    let kv = namespace.kv();
    let mut protected = space::protected(&namespace.leader)?;
    loop {
        match purge.next_step(&namespace.leader.master.clock.reading()) {
            Step::Read(entry) => {
                let (key, row) = *entry;
                let from = purge.decide(key, protected.keeps_entry(&Tx::new(&*kv), &row)?);
                purge.follow(from, trash::entries(&*kv, from, 1)?.pop());
                tokio::task::coop::consume_budget().await;
            }
            Step::Propose(keys) => {
                let count = keys.len();
                propose_step(namespace, tree_step::Op::PurgeTrash(TrashKeys { keys })).await?;
                PURGED.add(count);
                protected = space::protected(&namespace.leader)?;
            }
            Step::Done => return Ok(()),
        }
    }
}

/// The oldest entry of each retention.
async fn read_heads(namespace: &Namespace) -> LeaderResult<Vec<Entry>> {
    let mut heads = Vec::new();
    let mut from = TrashKey::default();
    while let Some((key, row)) = trash::entries(&*namespace.kv(), from, 1)?.pop() {
        from = TrashKey { retention_s: key.retention_s + 1, number: 0 };
        heads.push((key, row));
        tokio::task::coop::consume_budget().await;
    }
    Ok(heads)
}
