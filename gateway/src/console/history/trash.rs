//! The trash: listing, restoring and emptying.

use super::{RestoreReport, report};
use crate::console::files::{check_new_path, check_unused};
use crate::console::messages::{Form, Json, Reply, millis, text};
use crate::console::request::request;
use crate::console::user::User;
use crate::http::{self, Failure, Field};
use dfs_client::history::{Selection, TrashListing};
use dfs_client::v1::alert::Rule;
use dfs_client::v1::{Kind, TrashEntry};
use dfs_client::{FileSystem, FsResult};
use hyper::StatusCode;
use schemars::JsonSchema;
use serde::Serialize;

const PAGE: usize = 100;
/// How many entries are counted from the start of a page on.
const COUNTED: usize = 1000;

request! {
    pub struct Scope {
        /// Only entries at and below this path.
        path: Vec<u8>,
        /// Only entries with a lower id, which were deleted earlier.
        before: Field<u64>,
    }
}

request! {
    pub struct PageRequest {
        /// How many entries to skip.
        offset: Field<usize>,
        /// Lists a removed folder as one entry.
        trees: bool,
    }
}

#[derive(Serialize, JsonSchema)]
pub struct Trash {
    entries: Vec<Removed>,
    total: usize,
    /// There are more entries than `total`.
    more: bool,
    /// The number of entries on a full page.
    page: usize,
}

#[derive(Serialize, JsonSchema)]
struct Removed {
    id: u64,
    /// The whole path, for display.
    name: String,
    /// Percent-encoded.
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

/// Returns how many entries it has skipped.
async fn skip(listing: &mut TrashListing, most: usize) -> FsResult<usize> {
    let mut skipped = 0;
    while let count @ 1.. = listing.read(COUNTED.min(most - skipped)).await?.len() {
        skipped += count;
    }
    Ok(skipped)
}

pub async fn list(user: User, Form(scope): Form<Scope>, Form(request): Form<PageRequest>) -> Reply<Trash> {
    let mut listing = user.fs.list_trash(&scope.path).newest_first().trees(request.trees);
    if let Some(before) = scope.before? {
        listing = listing.before(before);
    }

    let skipped = skip(&mut listing, request.offset?.unwrap_or(0)).await?;
    let counted = listing.read(COUNTED).await?;
    let more = !listing.read(1).await?.is_empty();

    let entries = counted.iter().take(PAGE).map(Removed::from).collect();
    Ok(Json(Trash { entries, total: skipped + counted.len(), more, page: PAGE }))
}

request! {
    pub struct RestoreRequest {
        /// The entry's path. Without an id, the last removal at or below it is undone.
        path: Vec<u8>,
        /// The id of an entry that is restored alone.
        id: Field<u64>,
        /// The id of a file, or of a folder that is restored with its contents.
        tree: Field<u64>,
        /// With `tree`: the path to restore it to, which must not exist.
        to: Option<Vec<u8>>,
    }
}

pub async fn restore(User { fs, .. }: User, Form(request): Form<RestoreRequest>) -> Reply<RestoreReport> {
    let path = &request.path;
    let outcome = match (request.tree?, &request.to) {
        (Some(number), Some(to)) => {
            check_new_path(to)?;
            check_unused(&fs, to).await?;
            fs.restore_trash_as(path, number, to).await
        }
        (Some(number), None) => fs.restore_trash_tree(path, number).await,
        (None, None) => fs.restore_trash(path, request.id?.map_or(Selection::Latest, Selection::One)).await,
        (None, Some(_)) => return Err(Failure::bad_request("`to` needs `tree`.")),
    };
    report(outcome)
}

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

pub async fn empty(user: User, Form(scope): Form<Scope>) -> Reply<Purged> {
    if !scope.path.starts_with(b"/") {
        return Err(Failure::bad_request("path: expected a folder, or / for the whole trash"));
    }

    refuse_during_alert(&user).await?;
    let fs = user.fs;

    // What others delete meanwhile stays.
    let newest = fs.list_trash(&scope.path).newest_first().read(1).await?;
    let end = newest.first().and_then(|entry| entry.key).map_or(0, |key| key.number + 1);
    let end = end.min(scope.before?.unwrap_or(end));
    let listing = || fs.list_trash(&scope.path).before(end);

    let mut sent = 0;
    let left = async {
        purge(&fs, listing(), &mut sent).await?;
        skip(&mut listing(), usize::MAX).await
    };
    let left = left.await.map_err(|error| Failure::from(error).after(format!("{sent} deleted for good.")))?;

    let purged = sent.saturating_sub(left);
    if left > 0 {
        let line = format!("{purged} deleted for good. {left} stay until an admin clears the alert on them.");
        return Err(Failure::new(StatusCode::CONFLICT, line));
    }
    Ok(Json(Purged { purged }))
}

async fn purge(fs: &FileSystem, mut listing: TrashListing, sent: &mut usize) -> FsResult<()> {
    loop {
        let entries = listing.read(dfs_proto::tree::PURGE_MAX).await?;
        let keys: Vec<_> = entries.iter().filter_map(|entry| entry.key).collect();
        if keys.is_empty() {
            return Ok(());
        }

        fs.purge_trash(&keys).await?;
        *sent += keys.len();
    }
}
