//! Finding entries of the trash: its rows, by name, and by opening a removed folder. All read the trash in its
//! order, so a page ends when it is full or its time is over, even if it has found nothing.

use super::removed_tree::{RemovedTree, find_entry, number_of};
use super::trash::{PAGE, Removed, Scope};
use crate::console::files::Words;
use crate::console::messages::{Form, Json, Reply};
use crate::console::request::request;
use crate::console::user::User;
use crate::files::{parent, split};
use crate::http::Field;
use crate::sorted_dirs::natural;
use dfs_client::history::TrashListing;
use dfs_client::v1::{Kind, TrashEntry};
use schemars::JsonSchema;
use serde::Serialize;
use std::time::{Duration, Instant};

const PAGE_TIME: Duration = Duration::from_secs(2);

#[derive(Serialize, JsonSchema)]
pub struct FoundInTrash {
    /// Up to 100. A page that is not the last may be empty.
    entries: Vec<Removed>,
    /// The `before` of the next page. Null on the last one.
    next: Option<u64>,
}

struct Page {
    entries: Vec<TrashEntry>,
    next: Option<u64>,
    began: Instant,
}

impl Page {
    fn new() -> Self {
        Self { entries: Vec::new(), next: None, began: Instant::now() }
    }

    fn is_open(&self) -> bool {
        self.next.is_none()
    }

    /// Adds what was found in a batch. `unread_before`: where the next one starts, if there is one.
    fn add(&mut self, found: impl Iterator<Item = TrashEntry>, unread_before: Option<u64>) {
        self.entries.extend(found);
        if self.entries.len() > PAGE {
            self.entries.truncate(PAGE);
            self.next = self.entries.last().map(number_of);
        } else if self.began.elapsed() > PAGE_TIME {
            self.next = unread_before;
        }
    }

    fn reply(self) -> Json<FoundInTrash> {
        Json(FoundInTrash { entries: self.entries.iter().map(Removed::from).collect(), next: self.next })
    }
}

/// The first page of the wanted entries of a listing.
async fn find(
    listing: TrashListing,
    before: Option<u64>,
    is_wanted: impl Fn(&TrashEntry) -> bool,
) -> Reply<FoundInTrash> {
    let mut listing = listing.newest_first().before(before.unwrap_or(u64::MAX));
    let mut page = Page::new();
    while page.is_open() && listing.unread_before().is_some() {
        let batch = listing.read_pages(1).await?;
        page.add(batch.into_iter().filter(&is_wanted), listing.unread_before());
    }
    Ok(page.reply())
}

pub async fn rows(user: User, Form(scope): Form<Scope>) -> Reply<FoundInTrash> {
    let before = scope.before?;
    find(user.fs.list_trash(&scope.path).trees(true), before, |_| true).await
}

request! {
    pub struct SearchRequest {
        /// Words that a name must all contain, as for `/api/search`.
        text: String,
    }
}

pub async fn search(
    user: User,
    Form(scope): Form<Scope>,
    Form(request): Form<SearchRequest>,
) -> Reply<FoundInTrash> {
    let words = Words::of_request(&request.text)?;
    let before = scope.before?;
    find(user.fs.list_trash(&scope.path), before, move |entry| words.are_in(split(&entry.path).1)).await
}

request! {
    pub struct FolderRequest {
        /// The folder's path.
        path: Vec<u8>,
        /// The id of its entry.
        tree: Field<u64>,
        /// The `next` of the page before.
        before: Field<u64>,
    }
}

pub async fn open_folder(user: User, Form(request): Form<FolderRequest>) -> Reply<FoundInTrash> {
    let before = request.before?;
    let top = find_entry(&user.fs, &request.path, request.tree?).await?;
    let mut tree = RemovedTree::new(&user.fs, &top, before);

    let mut page = Page::new();
    while page.is_open()
        && let Some(batch) = tree.next().await?
    {
        page.add(batch.into_iter().filter(|entry| parent(&entry.path) == top.path), tree.unread_before());
    }

    let is_whole = before.is_none() && page.is_open();
    if is_whole {
        page.entries.sort_by_cached_key(|entry| {
            (entry.attr.unwrap_or_default().kind() != Kind::Dir, natural::key(split(&entry.path).1))
        });
    }
    Ok(page.reply())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_that_has_found_nothing_ends_with_its_time() {
        let mut page = Page::new();
        page.began -= 2 * PAGE_TIME;
        page.add(std::iter::empty(), Some(7));
        assert_eq!(page.next, Some(7));
    }
}
