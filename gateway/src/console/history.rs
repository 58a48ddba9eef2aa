//! The trash, and the earlier states of an inode: a file's versions, or a folder's snapshots.

use super::messages::{Form, Json, PathRequest, Reply, millis, text};
use super::user::User;
use crate::http::{self, Failure, Field, Parameters};
use dfs_client::Inode;
use dfs_client::history::{Restored, Selection};
use dfs_client::v1::tree_change::Op;
use dfs_client::v1::{CreateSnapshot, Kind, Snapshot, TrashEntry};
use hyper::StatusCode;
use serde::Serialize;

const TRASH_PAGE: usize = 100;
/// How many entries are counted from the start of a page on.
const TRASH_COUNTED: usize = 1000;

pub struct TrashRequest {
    path: Vec<u8>,
    offset: Field<usize>,
}

impl From<&Parameters> for TrashRequest {
    fn from(form: &Parameters) -> Self {
        Self { path: form.bytes("path").into(), offset: form.number("offset") }
    }
}

#[derive(Default, Serialize)]
pub struct Trash {
    entries: Vec<Removed>,
    total: usize,
    /// There are more entries than `total`.
    more: bool,
    /// The number of entries on a full page.
    page: usize,
}

#[derive(Default, Serialize)]
struct Removed {
    id: u64,
    name: String,
    path: String,
    dir: bool,
    size: u64,
    deleted: Option<i64>,
}

impl From<&TrashEntry> for Removed {
    fn from(entry: &TrashEntry) -> Self {
        let attr = entry.attr.unwrap_or_default();
        Self {
            id: entry.key.unwrap_or_default().number,
            name: text(&entry.path),
            path: http::encode(&entry.path),
            dir: attr.kind() == Kind::Dir,
            size: attr.size,
            deleted: millis(entry.deleted),
        }
    }
}

/// The newest entries come first.
pub async fn list_trash(user: User, Form(request): Form<TrashRequest>) -> Reply<Trash> {
    let offset = request.offset?.unwrap_or(0);
    let mut listing = user.fs.list_trash(&request.path).newest_first();

    let mut skipped = 0;
    while let count @ 1.. = listing.read(TRASH_COUNTED.min(offset - skipped)).await?.len() {
        skipped += count;
    }
    let counted = listing.read(TRASH_COUNTED).await?;
    let more = !listing.read(1).await?.is_empty();

    let entries = counted.iter().take(TRASH_PAGE).map(Removed::from).collect();
    Ok(Json(Trash { entries, total: skipped + counted.len(), more, page: TRASH_PAGE }))
}

pub struct RestoreTrashRequest {
    path: Vec<u8>,
    /// Of one entry. Without it, the last removal at or below the path is undone.
    id: Field<u64>,
    /// The id of a directory that is restored with its tree.
    tree: Field<u64>,
}

impl From<&Parameters> for RestoreTrashRequest {
    fn from(form: &Parameters) -> Self {
        Self { path: form.bytes("path").into(), id: form.number("id"), tree: form.number("tree") }
    }
}

pub async fn restore_trash(user: User, Form(request): Form<RestoreTrashRequest>) -> Reply {
    if let Some(number) = request.tree? {
        return report(&user.fs.restore_trash_tree(&request.path, number).await?);
    }

    let selection = request.id?.map_or(Selection::Latest, Selection::One);
    report(&user.fs.restore_trash(&request.path, selection).await?)
}

/// A restore continues after a path has failed, and then counts as a failure.
fn report(outcome: &Restored) -> Reply {
    let Restored { restored, failures, .. } = outcome;
    let Some((path, error)) = failures.first() else { return Ok(Json(())) };

    let line = format!("{restored} restored, {} not. {}: {error}", failures.len(), text(path));
    Err(Failure::new(StatusCode::CONFLICT, line))
}

#[derive(Default, Serialize)]
pub struct History {
    dir: bool,
    entries: Vec<Earlier>,
}

#[derive(Default, Serialize)]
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

/// The newest entries come first.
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

pub async fn find_earlier(live: &Inode, id: &[u8]) -> Result<Inode, Failure> {
    match live.history().await?.into_iter().find(|(snapshot, _)| id_of(snapshot) == id) {
        Some((_, inode)) => Ok(inode),
        None => Err(Failure::new(StatusCode::NOT_FOUND, "This version or snapshot does not exist any more.")),
    }
}

/// Names a snapshot or a version.
pub struct SnapshotRequest {
    path: Vec<u8>,
    id: Vec<u8>,
}

impl From<&Parameters> for SnapshotRequest {
    fn from(form: &Parameters) -> Self {
        Self { path: form.bytes("path").into(), id: form.bytes("id").into() }
    }
}

pub async fn restore(user: User, Form(request): Form<SnapshotRequest>) -> Reply {
    let live = user.fs.inode(&request.path).await?;
    let earlier = find_earlier(&live, &request.id).await?;
    report(&live.restore(&earlier).await?)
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
    use crate::console::messages::assert_matches_typedef;
    use dfs_client::ErrorCode;

    #[test]
    fn responses_have_the_keys_that_the_page_expects() {
        assert_matches_typedef::<Trash>();
        assert_matches_typedef::<Removed>();
        assert_matches_typedef::<History>();
        assert_matches_typedef::<Earlier>();
    }

    #[test]
    fn a_partial_restore_is_a_failure() {
        let mut outcome = Restored::default();
        outcome.restored = 2;
        assert!(report(&outcome).is_ok());

        outcome.failures.push((b"/a".to_vec(), ErrorCode::ErrorExists.into()));
        assert_eq!(report(&outcome).err().unwrap().to_string(), "2 restored, 1 not. /a: exists");
    }
}
