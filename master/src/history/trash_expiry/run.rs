//! The trash expiry job: reads the free space and the oldest entries, and proposes their purge.

use super::plan::{ENTRIES_MAX, Entry, Excess, Purge, RecentPurges, Space, Step};
use crate::backup::automatic::pressure::{self, TrashTurn};
use crate::chunks::compact::EXPEDITE;
use crate::history::propose_step;
use crate::leader::LeaderResult;
use crate::leader::job::{PeriodicJob, Progress, Total};
use crate::namespace::state::Namespace;
use crate::state;
use crate::state::trash;
use dfs_proto::InodeNo;
use dfs_proto::tree::PURGE_MAX;
use dfs_proto::v1::{TrashKey, TrashKeys, tree_step};
use std::sync::Arc;
use std::time::Duration;

const PURGED: Total = Total("purged_entries");

static AT_LIMIT: dfs_env::LogRateLimit = dfs_env::LogRateLimit::new();

/// The job that purges the trash.
pub struct TrashExpiry {
    namespace: Arc<Namespace>,
    recent_purges: RecentPurges,
}

impl TrashExpiry {
    pub fn new(namespace: Arc<Namespace>) -> Self {
        Self { namespace, recent_purges: RecentPurges::default() }
    }

    fn measure_space(&mut self, live_bytes: u64) -> Space {
        let chunks = &self.namespace.chunks;
        let now = chunks.now();
        let disks = chunks.nodes.space();
        Space {
            daemons: chunks.nodes.registered() as u64,
            replicas: chunks.leader.replicas.max(1).into(),
            total_bytes: disks.total,
            free_bytes: disks.free,
            // What backups hold is not on its way to being free.
            chunk_bytes: disks.chunks.saturating_sub(chunks.space.reclaimable().bytes),
            live_bytes,
            purged_bytes: self.recent_purges.pending_bytes(now),
            is_exhausted: chunks.space.take_demand(now),
        }
    }

    /// Takes the trash's turn among what gives way. Returns the bytes that the oldest entries must free.
    async fn give_way(&mut self, shortage: u64) -> LeaderResult<u64> {
        if shortage == 0 {
            return Ok(0);
        }
        let entries = match pressure::trash_turn(&self.namespace.chunks, shortage).await? {
            TrashTurn::Wait => return Ok(0),
            TrashTurn::Oldest => return Ok(shortage),
            TrashTurn::Unheld(entries) => entries,
        };

        self.begin_early_purge(Excess { bytes: entries.iter().map(|(_, bytes)| bytes).sum(), entries: 0 });
        for batch in entries.chunks(PURGE_MAX) {
            self.namespace.chunks.space.expect_relief(self.namespace.now());
            let keys = batch.iter().map(|(key, _)| *key).collect();
            propose_step(&self.namespace, tree_step::Op::PurgeTrash(TrashKeys { keys })).await?;
            PURGED.add(batch.len());
        }
        Ok(0)
    }

    /// Logs why entries go early, and prepares for the space that they free.
    fn begin_early_purge(&mut self, Excess { bytes, entries }: Excess) {
        if entries > 0
            && let Some(suppressed) = AT_LIMIT.now()
        {
            tracing::warn!(
                limit = ENTRIES_MAX,
                suppressed,
                "the trash has too many entries; purging the oldest"
            );
        }

        if bytes > 0 {
            tracing::warn!(bytes, "the chunk daemons are nearly full; purging the oldest trash entries");
            let compacted_by = self.namespace.now() + EXPEDITE;
            self.namespace.chunks.rewrites.expedite(compacted_by);

            let settings = &self.namespace.leader.master.settings;
            self.recent_purges.add(bytes, compacted_by + settings.session_ttl.max(settings.keep_deleted));
        }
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
        let cluster = self.namespace.leader.master.cluster()?;
        let shortage = self.measure_space(cluster.live_bytes).shortage();
        let Some(tree) = cluster.tree.as_ref().filter(|tree| tree.trash_entries > 0) else { return Ok(()) };

        // Until the reclaim gate opens, a purge frees nothing, and the shortage would take the whole trash.
        self.namespace.reclaimed().await?;

        let excess = Excess::of(tree, self.give_way(shortage).await?);
        self.begin_early_purge(excess);
        purge_due_entries(&self.namespace, excess, cluster.pauses_expiry()).await
    }
}

async fn purge_due_entries(namespace: &Namespace, excess: Excess, is_paused: bool) -> LeaderResult {
    let kv = namespace.kv();
    let mut purge = Purge::new(excess, read_heads(namespace).await?);
    loop {
        let time = (!is_paused).then(|| namespace.leader.master.clock.reading());
        match purge.next_step(time.as_ref()) {
            Step::Read((key, row)) => {
                let inode = state::attr(&*kv, InodeNo(row.ino))?;
                let following = trash::entries(&*kv, TrashKey { number: key.number + 1, ..key }, 1)?.pop();
                purge.select(key, inode, following);
            }
            Step::Propose(keys) => {
                if excess.bytes > 0 {
                    namespace.chunks.space.expect_relief(namespace.now());
                }
                let count = keys.len();
                propose_step(namespace, tree_step::Op::PurgeTrash(TrashKeys { keys })).await?;
                PURGED.add(count);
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
