//! Storage forms for `df`, `stat`, `set` and `warm`: bytes by form, and the wait for conversions.

use crate::context::Context;
use crate::error::{About, CliError, print_error};
use crate::file_access::{Remote, join};
use crate::output::table;
use crate::{Result, format};
use dfs_client::tree::Walk;
use dfs_client::v1::tree_query::Topic;
use dfs_client::v1::{Attr, FormUsage, Kind, StorageReport};
use dfs_client::{ErrorCode, FsResult, InodeNo};
use dfs_proto::storage::StorageClass;
use futures::StreamExt;
use std::time::Duration;
use tokio::time::Instant;

pub const AT_ONCE: usize = 64;
/// The shortest pause between two rounds of queries.
const POLL: Duration = Duration::from_millis(500);
/// How long a wait goes on without progress, unless `--timeout` is given.
const STALLED_S: u64 = 600;

async fn query(remote: &Remote, ino: InodeNo, topic: Topic) -> FsResult<StorageReport> {
    Ok(remote.client.query_tree(&remote.cred, ino, topic, &[]).await?.storage.unwrap_or_default())
}

/// The report on a file, or for a directory on the cluster. It is empty in snapshots, and if the masters are
/// too old.
pub async fn report(remote: &Remote, ino: InodeNo) -> FsResult<StorageReport> {
    match query(remote, ino, Topic::Storage).await {
        Err(error) if matches!(error.code, ErrorCode::ErrorNotSupported | ErrorCode::ErrorBusy) => {
            Ok(StorageReport::default())
        }
        report => report,
    }
}

/// Empty if there are only replicas without a class, unless a policy `asks_for_class`.
pub fn forms_table(forms: &[FormUsage], asks_for_class: bool, size: impl Fn(u64) -> String) -> String {
    if forms.iter().all(|usage| usage.form.is_none() && usage.class == 0 && !asks_for_class) {
        return String::new();
    }
    let rows: Vec<_> = forms
        .iter()
        .map(|usage| {
            let class =
                StorageClass(usage.class).name().map_or_else(String::new, |name| format!(" on {name}"));
            vec![
                usage.name() + &class,
                size(usage.logical_bytes),
                size(usage.local_bytes),
                size(usage.tier_bytes),
            ]
        })
        .collect();
    format!("\n{}", table(&["FORM", ">LOGICAL", ">ON DISKS", ">IN BUCKETS"], &rows))
}

/// The regular files at and below a path, with what clients have buffered for them committed.
pub async fn files(remote: &Remote, top: Attr, path: &[u8]) -> Result<Vec<(Attr, Vec<u8>)>> {
    // This query has the clients write back first.
    remote
        .client
        .query_tree(&remote.cred, InodeNo(top.ino), Topic::Usage, &[])
        .await
        .about(format::name(path))?;

    if top.kind() != Kind::Dir {
        return Ok(Vec::from_iter((top.kind() == Kind::File).then(|| (top, path.to_vec()))));
    }

    let mut files = Vec::new();
    let mut walk = Walk::of(remote.inode(&top, path).await?, path.to_vec());
    while let Some(page) = walk.next_page().await {
        for entry in page.entries.about(format::name(&page.note))? {
            let path = join(&page.note, &entry.name);
            match page.dir.listed(&entry) {
                Some(inode) if inode.is_dir() => walk.descend(inode, path),
                Some(inode) if inode.is_file() => files.push((*inode.attr(), path)),
                _ => {}
            }
        }
    }

    Ok(files)
}

/// On a slow link to a bucket, one chunk may take longer than a wait's limit.
async fn is_tiering_advancing(context: &Context) -> bool {
    context.overview(Default::default()).await.is_ok_and(|overview| overview.is_tiering_advancing)
}

/// Waits until each file has had the form that it is due for.
pub async fn wait(context: &Context, remote: &Remote, mut files: Vec<InodeNo>) -> Result {
    let activity = context.output.activity("converting");
    let stall_limit_s = context.choices.timeout_s.unwrap_or(STALLED_S);
    let mut least_pending_bytes = u64::MAX;
    let mut progress_at = Instant::now();
    let mut shared_bytes = 0;

    loop {
        let began = Instant::now();
        let mut pending = StorageReport::default();
        let queries = std::mem::take(&mut files)
            .into_iter()
            .map(|ino| async move { (ino, query(remote, ino, Topic::Conversion).await) });

        let mut reports = futures::stream::iter(queries).buffer_unordered(AT_ONCE);
        while let Some((ino, report)) = reports.next().await {
            match report {
                Err(error) if matches!(error.code, ErrorCode::ErrorStale | ErrorCode::ErrorNotFound) => {}
                Ok(done) if done.pending_bytes == 0 => shared_bytes += done.shared_bytes,
                report => {
                    pending.add(report.about("waiting for the conversion")?);
                    files.push(ino);
                }
            }
        }

        if files.is_empty() {
            break;
        }

        let mut state = format!("{} in {} files is left", format::size(pending.pending_bytes), files.len());
        if !pending.delay.is_empty() {
            state += &format!(": {}", pending.delay);
        }

        let is_overdue = progress_at.elapsed().as_secs() >= stall_limit_s;
        if pending.pending_bytes < least_pending_bytes {
            least_pending_bytes = pending.pending_bytes;
            progress_at = Instant::now();
        } else if is_overdue && pending.delay.is_empty() && is_tiering_advancing(context).await {
            progress_at = Instant::now();
        } else if is_overdue {
            return Err(CliError::Failed(format!(
                "no progress for {}, and {state}; the cluster keeps trying",
                format::duration(stall_limit_s)
            )));
        }

        activity.set_message(state);
        tokio::time::sleep(POLL.max(2 * began.elapsed())).await;
    }

    activity.finish_and_clear();
    if shared_bytes > 0 {
        print_error(&format!(
            "warning: {} keeps another form for the copies, snapshots or trash entries that share it",
            format::size(shared_bytes)
        ));
    }
    Ok(())
}
