//! The trash: listing and restoring.

use super::{RestoreReport, report};
use crate::console::actions::{Subject, title};
use crate::console::files::{check_new_path, check_unused};
use crate::console::messages::{Form, Json, Reply, millis, text};
use crate::console::request::request;
use crate::console::user::User;
use crate::http::{self, Failure, Field};
use dfs_client::FsResult;
use dfs_client::history::{Selection, TrashListing};
use dfs_client::v1::{Kind, TrashEntry};
use schemars::JsonSchema;
use serde::Serialize;

pub const PAGE: usize = 100;
/// How many entries are counted from the start of a page on.
const COUNTED: usize = 1000;

request! {
    pub struct Scope {
        /// Only entries at and below this path.
        pub path: Vec<u8>,
        /// Only entries with a lower id, which were deleted earlier.
        pub before: Field<u64>,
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
pub struct Removed {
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
pub async fn skip(listing: &mut TrashListing, most: usize) -> FsResult<usize> {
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

pub async fn restore(user: User, Form(request): Form<RestoreRequest>) -> Reply<RestoreReport> {
    let RestoreRequest { path, id, tree, to } = request;
    let id = id?;
    let tree = tree?;
    let subject = Subject::RestoreTrash { path: path.clone(), number: tree.or(id) };
    let action = user.tenant.actions.begin(subject, title("Restoring", &[&path]))?;

    let fs = &user.fs;
    let progress = action.progress();
    let outcome = match (tree, &to) {
        (Some(number), Some(to)) => {
            check_new_path(to)?;
            check_unused(fs, to).await?;
            progress.observe(fs.restore_trash_as(&path, number, to)).await
        }
        (Some(number), None) => progress.observe(fs.restore_trash_tree(&path, number)).await,
        (None, None) => {
            progress.observe(fs.restore_trash(&path, id.map_or(Selection::Latest, Selection::One))).await
        }
        (None, Some(_)) => return Err(Failure::bad_request("`to` needs `tree`.")),
    };
    report(outcome)
}
