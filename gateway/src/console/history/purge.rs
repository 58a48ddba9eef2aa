//! Deleting entries of the trash for good.

use super::removed_tree::{BATCH, RemovedTree, find_entry, number_of};
use super::trash::{Scope, skip};
use crate::console::actions::{Subject, title};
use crate::console::messages::{Form, Json, Reply};
use crate::console::request::request;
use crate::console::user::User;
use crate::http::{Failure, Field};
use dfs_client::history::{Progress, TrashListing};
use dfs_client::v1::TrashKey;
use dfs_client::v1::alert::Rule;
use dfs_client::{FileSystem, FsError, FsResult};
use dfs_proto::tree::PURGE_MAX;
use hyper::StatusCode;
use schemars::JsonSchema;
use serde::Serialize;

#[derive(Serialize, JsonSchema)]
pub struct Purged {
    /// The number of files and folders.
    purged: usize,
}

/// The masters would let an admin delete what an alert protects.
async fn refuse_during_alert(user: &User) -> Result<(), Failure> {
    let Ok(admin) = user.admin() else { return Ok(()) };
    if admin.alerts().await?.iter().any(|alert| alert.open && alert.rule() == Rule::MassChange) {
        let line =
            "An alert on a mass change is open, and the trash may have the only copies. Clear it first.";
        return Err(Failure::new(StatusCode::CONFLICT, line));
    }
    Ok(())
}

/// `left`: how many entries the masters have kept.
fn report(progress: &Progress, left: FsResult<usize>) -> Reply<Purged> {
    let sent = progress.stage().done as usize;
    let interrupted = |error: FsError| Failure::from(error).after(format!("{sent} deleted for good."));
    let left = left.map_err(interrupted)?;

    let purged = sent.saturating_sub(left);
    if left > 0 {
        let line = format!("{purged} deleted for good. {left} stay until an admin clears the alert on them.");
        return Err(Failure::new(StatusCode::CONFLICT, line));
    }
    Ok(Json(Purged { purged }))
}

async fn purge(fs: &FileSystem, keys: &[TrashKey], progress: &Progress) -> FsResult<()> {
    for some in keys.chunks(PURGE_MAX) {
        fs.purge_trash(some).await?;
        progress.advance(some.len());
    }
    Ok(())
}

pub async fn empty(user: User, Form(scope): Form<Scope>) -> Reply<Purged> {
    if !scope.path.starts_with(b"/") {
        return Err(Failure::bad_request("path: expected a folder, or / for the whole trash"));
    }

    refuse_during_alert(&user).await?;
    let subject = Subject::Purge { path: scope.path.clone(), number: None };
    let action = user.tenant.actions.begin(subject, "Emptying the trash".to_owned())?;
    let progress = action.progress();

    // What others delete meanwhile stays.
    let newest = user.fs.list_trash(&scope.path).newest_first().read(1).await?;
    let end = newest.first().map_or(0, |entry| number_of(entry) + 1);
    let end = end.min(scope.before?.unwrap_or(end));
    let listing = || user.fs.list_trash(&scope.path).before(end);

    progress.begin(None);
    let left = async {
        purge_listed(&user.fs, listing(), &progress).await?;
        skip(&mut listing(), usize::MAX).await
    };
    report(&progress, left.await)
}

async fn purge_listed(fs: &FileSystem, mut listing: TrashListing, progress: &Progress) -> FsResult<()> {
    loop {
        let keys: Vec<_> = listing.read(PURGE_MAX).await?.iter().filter_map(|entry| entry.key).collect();
        if keys.is_empty() {
            return Ok(());
        }
        purge(fs, &keys, progress).await?;
    }
}

request! {
    pub struct PurgeRequest {
        /// The entry's path.
        path: Vec<u8>,
        /// The id of a file, or of a folder that is deleted with what was removed along with it.
        tree: Field<u64>,
    }
}

pub async fn purge_tree(user: User, Form(request): Form<PurgeRequest>) -> Reply<Purged> {
    let number = request.tree?;
    let subject = Subject::Purge { path: request.path.clone(), number };
    let action = user.tenant.actions.begin(subject, title("Deleting", &[&request.path]))?;
    let progress = action.progress();

    let top = find_entry(&user.fs, &request.path, number).await?;
    refuse_during_alert(&user).await?;

    // All are found first, because a purge changes which entries have rows of their own.
    let mut keys = Vec::from_iter(top.key);
    let mut tree = RemovedTree::new(&user.fs, &top, None);
    while let Some(batch) = tree.next().await? {
        keys.extend(batch.iter().filter_map(|entry| entry.key));
        progress.advance(batch.len());
    }

    // The folder goes last, so that an interruption leaves one row.
    keys.reverse();
    progress.begin(Some(keys.len() as u64));
    let left = async {
        purge(&user.fs, &keys, &progress).await?;
        count_left(user.fs.list_trash(&top.path).before(number_of(&top) + 1), &keys).await
    };
    report(&progress, left.await)
}

/// `keys` are sorted by their numbers.
async fn count_left(listing: TrashListing, keys: &[TrashKey]) -> FsResult<usize> {
    let mut listing = listing.after(keys.first().map_or(0, |key| key.number.saturating_sub(1)));
    let mut left = 0;
    loop {
        let batch = listing.read(BATCH).await?;
        if batch.is_empty() {
            return Ok(left);
        }

        let numbers = batch.iter().map(number_of);
        left += numbers.filter(|number| keys.binary_search_by_key(number, |key| key.number).is_ok()).count();
    }
}
