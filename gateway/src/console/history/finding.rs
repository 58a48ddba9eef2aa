//! Finding entries of the trash: by name, and by opening a removed folder. Both read the trash in its order,
//! so a page ends when it is full or its time is over.

use super::removed_tree::{BATCH, RemovedTree, find_entry, number_of};
use super::trash::{PAGE, Removed, Scope};
use crate::console::files::Words;
use crate::console::messages::{Form, Json, Reply};
use crate::console::request::request;
use crate::console::user::User;
use crate::files::{parent, split};
use crate::http::Field;
use crate::sorted_dirs::natural;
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

    /// Adds what was found in a batch that has ended with the entry `oldest`.
    fn add(&mut self, found: impl Iterator<Item = TrashEntry>, oldest: u64) {
        self.entries.extend(found);
        if self.entries.len() > PAGE {
            self.entries.truncate(PAGE);
            self.next = self.entries.last().map(number_of);
        } else if self.began.elapsed() > PAGE_TIME {
            self.next = Some(oldest);
        }
    }

    fn reply(self) -> Json<FoundInTrash> {
        Json(FoundInTrash { entries: self.entries.iter().map(Removed::from).collect(), next: self.next })
    }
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
    let before = scope.before?.unwrap_or(u64::MAX);
    let mut listing = user.fs.list_trash(&scope.path).newest_first().before(before);

    let mut page = Page::new();
    while page.is_open() {
        let batch = listing.read(BATCH).await?;
        let Some(oldest) = batch.last().map(number_of) else { break };
        page.add(batch.into_iter().filter(|entry| words.are_in(split(&entry.path).1)), oldest);
    }
    Ok(page.reply())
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
        // A later page would not know of the earlier folder.
        let oldest = if tree.has_ended() { 0 } else { tree.before };
        page.add(batch.into_iter().filter(|entry| parent(&entry.path) == top.path), oldest);
    }

    let is_whole = before.is_none() && page.is_open();
    if is_whole {
        page.entries.sort_by_cached_key(|entry| {
            (entry.attr.unwrap_or_default().kind() != Kind::Dir, natural::key(split(&entry.path).1))
        });
    }
    Ok(page.reply())
}
