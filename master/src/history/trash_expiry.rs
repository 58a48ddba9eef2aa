//! The job that purges the trash: entries whose retention is over, and the oldest ones when space or the
//! entry limit requires it.

use super::{seconds_of, step, unix_seconds};
use crate::chunks::compact::EXPEDITE;
use crate::leader::LeaderResult;
use crate::leader::job::{PeriodicJob, Progress, Total};
use crate::namespace::state::Namespace;
use crate::state;
use crate::state::trash;
use dfs_proto::InodeNo;
use dfs_proto::tree::PURGE_MAX;
use dfs_proto::v1::{TrashKey, TrashKeys, TrashRow, tree_step};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The most entries, which bounds what temporary files cost the masters.
const ENTRIES_MAX: u64 = 10_000_000;
/// For each daemon, but at most a tenth of the capacity: the space that the trash leaves free, and what it
/// gives up at a time once an allocation has failed.
const RESERVE_BYTES: u64 = 1 << 30;
const RELIEF_BYTES: u64 = 16 << 30;

const PURGED: Total = Total("purged_entries");

static AT_LIMIT: dfs_env::LogRateLimit = dfs_env::LogRateLimit::new();

/// The bytes that were purged for space and may still be on the daemons, each with the time by which they
/// will be gone.
type Purged = Vec<(u64, Duration)>;

/// The job that purges the trash.
pub struct TrashExpiry {
    namespace: Arc<Namespace>,
    purged: Purged,
}

impl TrashExpiry {
    pub fn new(namespace: Arc<Namespace>) -> Self {
        Self { namespace, purged: Purged::default() }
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
        pass(&self.namespace, &mut self.purged).await
    }
}

/// The bytes of files that must leave the trash now.
fn shortage(namespace: &Namespace, live_bytes: u64, purged: &Purged) -> u64 {
    let chunks = &namespace.chunks;
    let replicas = u64::from(namespace.leader.replicas.max(1));
    let space = chunks.nodes.space();
    let share = |per_daemon: u64| {
        per_daemon.saturating_mul(chunks.nodes.registered() as u64).min(space.total / 10) / replicas
    };
    if chunks.space.take_demand(namespace.now()) {
        return share(RELIEF_BYTES).max(1);
    }
    let garbage =
        (space.chunks / replicas).saturating_sub(live_bytes).max(purged.iter().map(|(bytes, _)| bytes).sum());
    share(RESERVE_BYTES).saturating_sub(space.free / replicas).saturating_sub(garbage)
}

/// The oldest entry of each retention, by age.
async fn heads(namespace: &Namespace) -> LeaderResult<BTreeMap<u64, (TrashKey, TrashRow)>> {
    let mut heads = BTreeMap::new();
    let mut from = TrashKey::default();
    while let Some((key, row)) = trash::entries(&*namespace.kv(), from, 1)?.pop() {
        from = TrashKey { retention_s: key.retention_s + 1, number: 0 };
        heads.insert(key.number, (key, row));
        tokio::task::coop::consume_budget().await;
    }
    Ok(heads)
}

async fn pass(namespace: &Namespace, purged: &mut Purged) -> LeaderResult {
    purged.retain(|(_, gone)| namespace.now() < *gone);
    let cluster = namespace.leader.master.cluster()?;
    let shortage = shortage(namespace, cluster.live_bytes, purged);
    let expires = !cluster.pauses_expiry();
    let Some(tree) = cluster.tree.filter(|tree| tree.trash_entries > 0) else { return Ok(()) };

    // Until the reclaim gate opens, a purge frees nothing, and the shortage would take the whole trash.
    namespace.reclaimed().await?;
    let mut bytes = shortage.min(tree.trash_bytes);
    let mut surplus = tree.trash_entries.saturating_sub(ENTRIES_MAX);
    if surplus > 0
        && let Some(suppressed) = AT_LIMIT.now()
    {
        tracing::warn!(limit = ENTRIES_MAX, suppressed, "the trash has too many entries; purging the oldest");
    }

    let gives_way = bytes > 0;
    if gives_way {
        tracing::warn!(bytes, "the chunk daemons are nearly full; purging the oldest trash entries");
        namespace.chunks.rewrites.expedite(namespace.now() + EXPEDITE);
        let settings = &namespace.leader.master.settings;
        purged.push((bytes, namespace.now() + settings.session_ttl.max(settings.keep_deleted) + EXPEDITE));
    }

    let kv = namespace.kv();
    let now = unix_seconds(namespace);
    let mut heads = heads(namespace).await?;
    let mut keys = Vec::new();
    while let Some((_, (key, row))) = heads.pop_first() {
        if bytes > 0 || surplus > 0 || (expires && seconds_of(row.deleted) + key.retention_s < now) {
            let freed = state::attr(&*kv, InodeNo(row.ino))?
                .filter(|attr| attr.nlink == 0)
                .map_or(0, |attr| attr.blocks * 512);
            (bytes, surplus) = (bytes.saturating_sub(freed), surplus.saturating_sub(1));
            keys.push(key);
            let next = trash::entries(&*kv, TrashKey { number: key.number + 1, ..key }, 1)?.pop();
            heads.extend(
                next.filter(|(next, _)| next.retention_s == key.retention_s)
                    .map(|next| (next.0.number, next)),
            );
        }

        if keys.len() == PURGE_MAX || (heads.is_empty() && !keys.is_empty()) {
            if gives_way {
                namespace.chunks.space.expect_relief(namespace.now());
            }
            let count = keys.len();
            step(namespace, tree_step::Op::PurgeTrash(TrashKeys { keys: std::mem::take(&mut keys) })).await?;
            PURGED.add(count);
        }
    }

    Ok(())
}
