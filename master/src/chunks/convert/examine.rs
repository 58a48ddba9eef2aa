//! The examiner: compares chunks with the policies of their files, and queues what is due.

use super::plan::Transition;
use crate::chunks::classes;
use crate::chunks::compact::plan::is_sparse;
use crate::chunks::manager::ChunkManager;
use crate::leader::LeaderResult;
use crate::leader::job::{PeriodicJob, Progress, Total};
use crate::state::forms::policy::{Policies, Storage};
use crate::state::{self, forms::tiers};
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::{ChunkState, ExtentRow, Kind, StorageReport, TreeQuery};
use dfs_proto::{ByteLen, ByteOffset, ChunkId, InodeNo};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// Extents or slices read at once, and the pause after each page.
const PAGE: usize = 256;
const PAUSE: Duration = Duration::from_millis(1);

const EXAMINED: Total = Total("examined_chunks");

pub struct Examiner(pub Arc<ChunkManager>);

impl PeriodicJob for Examiner {
    const NAME: &'static str = "storage-policies";
    const ACTIVITY: &'static str = "examining storage policies";
    const TICK: Duration = Duration::from_millis(250);

    fn progress(&self) -> Progress {
        Progress::default()
            .reading("waiting_chunks", &self.0, |manager| manager.conversions.queue().unexamined_chunks())
            .total(EXAMINED)
    }

    async fn pass(&mut self) -> LeaderResult {
        let manager = &*self.0;
        let next = || manager.conversions.queue().next_unexamined();
        while let Some(id) = next() {
            let chunk = state::chunk_state(&*manager.kv(), id)?.unwrap_or_default();
            let mut due = BTreeMap::new();
            visit_due(manager, &chunk, |_, extent, target| {
                *due.entry(Transition::of(&chunk, target)).or_default() += extent.live();
            })
            .await?;

            if chunk.phase() == Phase::Sealed || due.is_empty() {
                manager.conversions.queue().set_due(id, &due, manager.now());
            } else {
                manager.tasks.seal(id, false);
            }
            EXAMINED.add(1);
        }

        Ok(())
    }
}

/// Passes each extent that is to be rewritten, with its target, to `visit`.
pub(super) async fn visit_due(
    manager: &ChunkManager,
    chunk: &ChunkState,
    mut visit: impl FnMut(ByteOffset, &ExtentRow, Storage),
) -> io::Result<()> {
    let kv = manager.kv();
    let id = ChunkId(chunk.chunk);
    let mut from = ByteOffset(0);
    let cluster = state::cluster_row(&*kv)?.unwrap_or_default();
    // Re-encryption comes first, so an encrypted cluster uploads no plaintext.
    if chunk.live == 0 || chunk.data_key != cluster.data_key {
        return Ok(());
    }

    let now_s = (manager.leader.master.env.clock.system_ms() / 1000)
        .cast_signed()
        .max(cluster.now.map_or(0, |now| now.seconds));
    let mut policies = Policies::new(tiers::read(&*kv)?, now_s);
    policies.full_classes = manager.classes.full(manager.now());
    let current = Storage::of(chunk);
    let is_urgent = manager.rewrites.urgent().contains(id);
    let moves_all = chunk.form.is_some()
        && (is_sparse(chunk) || is_urgent || manager.conversions.queue().damaged.contains(&id));

    loop {
        let page = state::extents(&*kv, id, from, PAGE)?;
        for (at, extent) in &page {
            // Another form may need more space than the old chunk gives back.
            let target = if is_urgent { current } else { policies.of_extent(&*kv, chunk, *at, extent)? };
            if moves_all || target != current {
                visit(*at, extent, target);
            }
        }
        tokio::time::sleep(PAUSE).await;
        let Some((at, last)) = page.get(PAGE - 1) else { break };
        from = *at + ByteLen(last.length);
    }

    manager.conversions.queue().expire_by(
        id,
        manager.now().saturating_add(Duration::from_secs(policies.changes_at_s.abs_diff(now_s))),
    );
    Ok(())
}

/// Has the chunks of a file examined, because its policy has changed.
pub async fn reexamine_file(manager: &ChunkManager, ino: InodeNo) -> io::Result<()> {
    let mut from = ByteOffset(0);
    loop {
        let page = state::slices(&*manager.kv(), ino, from, PAGE)?;
        page.iter().for_each(|(_, slice)| manager.conversions.queue().reexamine(ChunkId(slice.chunk)));
        let Some((at, _)) = page.get(PAGE - 1) else { return Ok(()) };
        from = *at + ByteLen(1);
        tokio::task::yield_now().await;
    }
}

/// Adds what only the leader knows to a storage report, and expedites the conversions that its caller waits
/// for.
pub fn complete_report(manager: &ChunkManager, query: &TreeQuery, root: InodeNo, report: &mut StorageReport) {
    // A confined identity does not get the cluster's totals.
    let is_directory = || {
        let attr = state::attr(&*manager.kv(), InodeNo(query.ino)).ok().flatten();
        attr.is_some_and(|attr| attr.kind() == Kind::Dir)
    };
    if root == InodeNo::ROOT && is_directory() {
        report.forms.clone_from(&manager.scanner.summary().forms);
        report.classes = classes::space::all(manager);
    }

    for at in 0..report.forms.len() {
        report.forms[at].tier =
            report.tier_name(report.forms[at].form.unwrap_or_default().tier).unwrap_or_default().to_owned();
    }

    let mut queue = manager.conversions.queue();
    for chunk in report.pending_chunks.drain(..).filter(|_| query.topic() == Topic::Conversion) {
        queue.hurry(ChunkId(chunk), manager.now());
    }

    let unreachable = report.tiers.iter().find(|tier| !manager.tiers.is_reachable(tier.id));
    report.delay =
        unreachable.map_or_else(|| queue.delay.clone(), |tier| format!("tier {} is unreachable", tier.name));
}
