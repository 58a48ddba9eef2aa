//! What the commands for snapshots, trash, versions and quotas share: requests by path, and the report of a
//! restore.

use crate::context::Context;
use crate::each::Each;
use crate::error::{About, CliError, print_error};
use crate::file_access::{Last, Remote};
use crate::{Result, format, json};
use dfs_client::history::{History, NEEDS_FORCE, RestoreOptions, Restored};
use dfs_client::v1::tree_query::Topic;
use dfs_client::v1::{TreeReport, tree_change};
use dfs_client::{FsResult, InodeNo};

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

/// What a restore does only on request.
#[derive(clap::Args, Clone, Copy, Debug)]
pub struct Consent {
    /// Restore even if that deletes newer data or older history for good
    #[arg(long)]
    force: bool,
    /// Restore even if that opens files to users who are kept out of them
    #[arg(long)]
    reopen: bool,
}

impl From<Consent> for RestoreOptions {
    fn from(Consent { force, reopen }: Consent) -> Self {
        Self { force, reopen, ..Self::default() }
    }
}

/// The failure of an action that would destroy data. It is the same with and without a terminal.
pub fn needs_force(subject: &str, loss: &str) -> CliError {
    CliError::failed(subject, format!("{loss}; confirm with --force"))
}

/// As [`About::about`].
pub fn about_loss<T>(outcome: FsResult<T>, subject: &str) -> Result<T> {
    match outcome {
        Err(error) if error.code == NEEDS_FORCE => Err(needs_force(subject, &error.message)),
        outcome => outcome.about(subject),
    }
}

/// Prints a line for each path that failed, and the totals.
pub fn report(context: &Context, outcome: Restored) -> Result {
    let Restored { restored, removed, older, kept_closed, failures, .. } = outcome;
    let mut each = Each::new();
    let failed = failures.len();
    for (path, error) in failures {
        each.record(Err::<(), _>(error).about(format::name(&path)))?;
    }

    if kept_closed > 0 {
        print_error(&format!(
            "paths that were closed since the snapshot stay closed ({kept_closed}); --reopen opens them"
        ));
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
