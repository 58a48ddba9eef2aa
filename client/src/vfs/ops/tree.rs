//! Tree operations: snapshots, versions, trash, quotas and usage.

use crate::cache::Touched;
use crate::vfs::{Client, ClientState, unexpected};
use bytes::Bytes;
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::{self, Cred, ErrorCode, TreeReport, answer, query, tree_change};
use dfs_proto::{FsResult, InodeNo};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How often a call is repeated, and how far apart, while the masters count the files of a newly upgraded
/// cluster.
pub(super) const COUNTING_RETRIES: u32 = 50;
pub(super) const COUNTING_PAUSE: Duration = Duration::from_millis(200);

/// How long a rename waits until everything below a moved directory has the settings of its new place, and
/// the longest pause between its questions.
const ADOPTION_WAIT: Duration = Duration::from_secs(10);
const ADOPTION_PAUSE_MAX: Duration = Duration::from_millis(100);

async fn report<F: Future<Output = FsResult<answer::Body>>>(
    retries: u32,
    request: impl Fn() -> F,
) -> FsResult<TreeReport> {
    match once_counted(retries, request).await? {
        answer::Body::Tree(report) => Ok(report),
        other => Err(unexpected(&other)),
    }
}

async fn once_counted<F: Future<Output = FsResult<answer::Body>>>(
    retries: u32,
    request: impl Fn() -> F,
) -> FsResult<answer::Body> {
    let mut retries = 0..retries;
    loop {
        match request().await {
            Err(error) if error.code == ErrorCode::ErrorBusy && retries.next().is_some() => {
                tokio::time::sleep(COUNTING_PAUSE).await;
            }
            result => return result,
        }
    }
}

impl Client {
    /// Takes, locks or deletes a snapshot, purges trash entries, or sets a quota, a schedule or a retention.
    ///
    /// # Errors
    /// `ErrorNotPermitted`, `ErrorNotDir`, `ErrorExists`, `ErrorNotFound`, and the session's.
    pub async fn change_tree(
        &self,
        cred: &Cred,
        ino: InodeNo,
        change: tree_change::Op,
    ) -> FsResult<TreeReport> {
        let inner = &self.inner;
        inner.flush_if_dirty(ino).await?;
        report(COUNTING_RETRIES, || async {
            let changes_attr = matches!(change, tree_change::Op::SetVersions(_));
            let touched = if changes_attr { Touched::inode(ino) } else { Touched::default() };
            let (_in_flight, answer) = inner.change(cred, change.clone().on(ino), touched).await;
            if changes_attr {
                inner.cache.forget_attr(ino);
            }
            answer
        })
        .await
    }

    /// Lets the program's next write find the versions and replicas of a moved directory's new place. The
    /// rename has succeeded whatever happens here, and the leader finishes a large tree on its own.
    pub(super) async fn await_adoption(&self, cred: &Cred, renamed: &v1::Renamed) {
        let is_adopting = async |dir| {
            self.query_tree(cred, dir, Topic::Adoption, &[]).await.is_ok_and(|report| report.is_adopting)
        };
        let all_done = async {
            for dir in renamed.moved.iter().chain(&renamed.replaced) {
                let mut pause = Duration::from_millis(1);
                while is_adopting(InodeNo(dir.ino)).await {
                    tokio::time::sleep(pause).await;
                    pause = ADOPTION_PAUSE_MAX.min(2 * pause);
                }
            }
        };
        let _is_still_running = tokio::time::timeout(ADOPTION_WAIT, all_done).await;
    }

    /// Moves the settings of a trash entry to a directory.
    pub(crate) async fn restore_settings(
        &self,
        cred: &Cred,
        entry: v1::TrashKey,
        dir: InodeNo,
    ) -> FsResult<()> {
        let (_in_flight, answer) =
            self.inner.change(cred, entry.restore_settings(dir), Touched::default()).await;
        answer.map(drop)
    }

    pub(crate) async fn query_tree_page(&self, cred: &Cred, query: &v1::TreeQuery) -> FsResult<answer::Body> {
        once_counted(COUNTING_RETRIES, || self.inner.master.query(cred, query::Op::Tree(query.clone()))).await
    }

    /// Fetches and merges all pages of a report; see [`v1::TreeQuery`]. Snapshots, versions and trash entries
    /// come oldest first.
    ///
    /// # Errors
    /// `ErrorAccess`, `ErrorNotFound`, and the session's.
    pub async fn query_tree(
        &self,
        cred: &Cred,
        ino: InodeNo,
        topic: Topic,
        name: &[u8],
    ) -> FsResult<TreeReport> {
        let mut query = v1::TreeQuery {
            ino: ino.get(),
            topic: topic.into(),
            name: Bytes::copy_from_slice(name),
            cursor: Bytes::new(),
            ..v1::TreeQuery::default()
        };

        // `dfs stat` and `dfs df` do without this report.
        let retries = if topic == Topic::Storage { 0 } else { COUNTING_RETRIES };
        let mut all = TreeReport::default();
        loop {
            let page =
                report(retries, || self.inner.master.query(cred, query::Op::Tree(query.clone()))).await?;
            all.usages.extend(page.usages);
            all.snapshots.extend(page.snapshots);
            all.trash.extend(page.trash);
            all.exclusive_bytes += page.exclusive_bytes;
            all.schedule = page.schedule;
            all.is_adopting = page.is_adopting;

            if let Some(storage) = page.storage {
                all.storage.get_or_insert_default().add(storage);
            }
            if page.next <= query.cursor {
                break;
            }
            query.cursor = page.next;
        }

        all.snapshots.sort_by_key(|snapshot| (snapshot.number, snapshot.attr.map(|attr| attr.ino)));
        all.trash.sort_by_key(|entry| entry.key.map(|key| key.number));
        Ok(all)
    }
}

impl ClientState {
    pub(super) fn mark_modified(&self, ino: InodeNo) {
        if let Some(file) = self.files.state(ino) {
            file.modified.store(true, Ordering::Relaxed);
        }
    }
}
