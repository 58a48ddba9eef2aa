//! The trash, and the earlier states of an inode: a file's versions, or a folder's snapshots.

mod above;
mod finding;
mod purge;
mod removed_tree;
mod trash;

use super::actions::{Subject, title};
use super::api::Api;
use super::messages::{Form, Json, PathRequest, Reply, millis, text};
use super::request::request;
use super::user::User;
use crate::http::{self, Failure};
use dfs_client::history::{NEEDS_FORCE, RestoreOptions, Restored};
use dfs_client::v1::tree_change::Op;
use dfs_client::v1::{CreateSnapshot, Snapshot};
use dfs_client::{FsResult, Inode};
use hyper::StatusCode;
use schemars::JsonSchema;
use serde::Serialize;

const FAILURES_SHOWN: usize = 10;

pub fn routes(api: Api) -> Api {
    api.section("Undo")
        .get("/api/trash", "Lists a page of the user's trash, the newest first.", trash::list)
        .get(
            "/api/trash-rows",
            "Lists a page of the trash in a bounded time, a folder as one row.",
            finding::rows,
        )
        .get("/api/search-trash", "Finds names in the trash, also in removed folders.", finding::search)
        .get("/api/removed-folder", "Lists a page of what was removed with a folder.", finding::open_folder)
        .post("/api/restore-trash", "Restores from the trash. It replaces nothing.", trash::restore)
        .post("/api/empty-trash", "Deletes entries of the trash for good.", purge::empty)
        .post("/api/purge-trash", "Deletes one file or folder of the trash for good.", purge::purge_tree)
        .get("/api/history", "Lists a file's versions or a folder's snapshots, the newest first.", list)
        .get("/api/snapshots-above", "Finds a folder in the snapshots of those above it.", list_above)
        .post("/api/restore", "Restores a version or a snapshot. Newer files stay.", restore)
        .post("/api/create-snapshot", "Takes a snapshot of a folder.", create_snapshot)
        .post("/api/delete-snapshot", "Deletes a snapshot.", delete_snapshot)
}

/// The refusal of an action that would destroy data. The page asks, and repeats it with `force`.
pub fn needs_force(loss: &str) -> Failure {
    Failure::new(StatusCode::PRECONDITION_REQUIRED, format!("Nothing was changed: {loss}."))
}

#[derive(Serialize, JsonSchema)]
pub struct RestoreReport {
    /// How many files and folders have narrower permissions, so that the restore opens nothing.
    kept_closed: u64,
}

/// A restore continues after a path has failed, and then counts as a failure.
fn report(outcome: FsResult<Restored>) -> Reply<RestoreReport> {
    let outcome = outcome.map_err(|error| match error.code {
        NEEDS_FORCE => needs_force(&error.message),
        _ => Failure::from(error),
    });
    let Restored { restored, kept_closed, failures, .. } = match outcome {
        Err(failure) if failure.status() == StatusCode::SERVICE_UNAVAILABLE => {
            return Err(failure.after("The restore was interrupted: repeat it to finish it."));
        }
        outcome => outcome?,
    };
    if failures.is_empty() {
        return Ok(Json(RestoreReport { kept_closed }));
    }

    let count = failures.len();
    let shown = failures.into_iter().take(FAILURES_SHOWN);
    let causes: Vec<_> = shown.map(|(path, error)| http::explain(&error.during(text(&path)))).collect();
    Err(Failure::new(
        StatusCode::CONFLICT,
        format!("The restore is incomplete, with {restored} done and {count} failed. {}", causes.join("; ")),
    ))
}

#[derive(Serialize, JsonSchema)]
pub struct History {
    dir: bool,
    entries: Vec<Earlier>,
}

#[derive(Serialize, JsonSchema)]
struct Earlier {
    /// Percent-encoded.
    id: String,
    name: String,
    created: Option<i64>,
    locked_until: Option<i64>,
    size: u64,
}

/// A snapshot's name, or a version's number.
fn id_of(snapshot: &Snapshot) -> Vec<u8> {
    if snapshot.name.is_empty() { snapshot.number.to_string().into() } else { snapshot.name.to_vec() }
}

pub async fn list(user: User, Form(request): Form<PathRequest>) -> Reply<History> {
    let live = user.fs.inode(&request.path).await?;
    let history = live.history().await?;

    let entries = history.iter().rev().map(|(snapshot, inode)| Earlier {
        id: http::encode(id_of(snapshot)),
        name: text(&id_of(snapshot)),
        created: millis(snapshot.created),
        locked_until: millis(snapshot.locked_until),
        size: inode.attr().size,
    });
    Ok(Json(History { dir: live.is_dir(), entries: entries.collect() }))
}

#[derive(Serialize, JsonSchema)]
pub struct SnapshotAbove {
    name: String,
    created: Option<i64>,
    /// For display: the folder of which it was taken. Null: that is above the user's root.
    folder: Option<String>,
    /// The folder as it is in the snapshot. Percent-encoded.
    path: String,
}

pub async fn list_above(user: User, Form(request): Form<PathRequest>) -> Reply<Vec<SnapshotAbove>> {
    user.fs.inode(&request.path).await?.check_listable().await?;
    let all = above::list(&user.fs, &request.path).await?;

    let described = all.iter().map(|found| SnapshotAbove {
        name: text(&found.snapshot.name),
        created: millis(found.snapshot.created),
        folder: found.folder.as_deref().map(text),
        path: http::encode(&found.path),
    });
    Ok(Json(described.collect()))
}

fn no_longer_kept() -> Failure {
    Failure::new(StatusCode::NOT_FOUND, "This version or snapshot does not exist any more.")
}

async fn find_above(user: &User, path: &[u8], from: &[u8]) -> Result<Inode, Failure> {
    let all = above::list(&user.fs, path).await?;
    Ok(all.into_iter().find(|found| found.path == from).ok_or_else(no_longer_kept)?.inode)
}

pub async fn find_earlier(live: &Inode, id: &[u8]) -> Result<Inode, Failure> {
    match live.history().await?.into_iter().find(|(snapshot, _)| id_of(snapshot) == id) {
        Some((_, inode)) => Ok(inode),
        None => Err(no_longer_kept()),
    }
}

request! {
    pub struct SnapshotRequest {
        /// A file or a folder.
        path: Vec<u8>,
        /// A snapshot's name, or a version's number.
        id: Vec<u8>,
    }
}

request! {
    pub struct Consent {
        /// Restores even if that deletes newer data or older history for good. Otherwise that gets status 428.
        force: bool,
        /// Restores even if that opens files to users who are kept out of them.
        reopen: bool,
    }
}

request! {
    pub struct Source {
        /// In place of `id`: a `path` from `/api/snapshots-above`.
        from: Option<Vec<u8>>,
    }
}

pub async fn restore(
    user: User,
    Form(request): Form<SnapshotRequest>,
    Form(Source { from }): Form<Source>,
    Form(Consent { force, reopen }): Form<Consent>,
) -> Reply<RestoreReport> {
    let live = user.fs.inode(&request.path).await?;
    let earlier = match from {
        None => find_earlier(&live, &request.id).await?,
        Some(from) if request.id.is_empty() && live.is_dir() => {
            find_above(&user, &request.path, &from).await?
        }
        Some(_) => return Err(Failure::bad_request("`from` is for a folder, and excludes `id`.")),
    };

    let subject = Subject::Restore(request.path.clone());
    let action = user.tenant.actions.begin(subject, title("Restoring", &[&request.path]))?;
    let options = RestoreOptions { force, reopen, ..RestoreOptions::default() };
    let result = report(action.progress().observe(live.restore_with(&earlier, options)).await);

    let Err(failure) = result else { return result };
    if live.is_file() && user.fs.stat(&request.path).await.is_ok_and(|now| now.mtime != live.attr().mtime) {
        return Err(failure.after("The file is partly restored. Its content before is kept as a version."));
    }
    Err(failure)
}

pub async fn create_snapshot(user: User, Form(request): Form<SnapshotRequest>) -> Reply {
    let snapshot = CreateSnapshot { name: request.id.into(), ..CreateSnapshot::default() };
    user.managed_inode(&request.path).await?.change_tree(Op::CreateSnapshot(snapshot)).await?;
    Ok(Json(()))
}

pub async fn delete_snapshot(user: User, Form(request): Form<SnapshotRequest>) -> Reply {
    user.managed_inode(&request.path).await?.change_tree(Op::DeleteSnapshot(request.id.into())).await?;
    Ok(Json(()))
}

#[cfg(test)]
mod tests {
    use super::*;

    use dfs_client::ErrorCode;

    #[test]
    fn a_partial_restore_is_a_failure() {
        let mut outcome = Restored::default();
        outcome.restored = 2;
        assert!(report(Ok(Restored::default())).is_ok());

        outcome.failures.push((b"/a".to_vec(), ErrorCode::ErrorExists.into()));
        assert_eq!(
            report(Ok(outcome)).err().unwrap().to_string(),
            "The restore is incomplete, with 2 done and 1 failed. Already exists: /a"
        );
    }
}
