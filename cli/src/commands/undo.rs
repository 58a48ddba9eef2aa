//! What the commands for snapshots, trash, versions and quotas share: requests by path, and the report of a
//! restore.

use crate::context::Context;
use crate::each::Each;
use crate::error::About;
use crate::file_access::{Last, Remote};
use crate::{Result, format, json};
use dfs_client::InodeNo;
use dfs_client::history::{History, Restored};
use dfs_client::v1::tree_query::Topic;
use dfs_client::v1::{TreeReport, tree_change};

impl Remote {
    pub(super) fn history(&self) -> History<'_> {
        History { client: &self.client, cred: &self.cred }
    }

    pub(super) async fn change_tree(&self, path: &[u8], change: tree_change::Op) -> Result<TreeReport> {
        let (place, attr) = self.existing(path, Last::Follow).await?;
        self.client.change_tree(&self.cred, InodeNo(attr.ino), change).await.about(place.shown())
    }

    pub(super) async fn query_tree(&self, path: &[u8], topic: Topic, name: &[u8]) -> Result<TreeReport> {
        let (place, attr) = self.existing(path, Last::Follow).await?;
        self.client.query_tree(&self.cred, InodeNo(attr.ino), topic, name).await.about(place.shown())
    }
}

/// Prints a line for each path that failed, and the totals.
pub fn report(context: &Context, outcome: Restored) -> Result {
    let Restored { restored, removed, older, failures, .. } = outcome;
    let mut each = Each::new();
    let failed = failures.len();
    for (path, error) in failures {
        each.record(Err::<(), _>(error).about(format::name(&path)))?;
    }

    let notes = [
        (removed, "removed"),
        (failed as u64, "failed"),
        (older, "removed earlier and left in the trash (restore again, or see --all)"),
    ];

    let notes: Vec<_> = notes
        .iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, label)| format!(", {count} {label}"))
        .collect();

    let value = json::Restored { restored, removed, failed, older };
    context.output.summary(&value, &format!("{restored} restored{}", notes.concat()))?;
    each.finish()
}
