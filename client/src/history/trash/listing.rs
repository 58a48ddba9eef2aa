//! Paged listings of the trash.

use super::last_removal::Removed;
use crate::Client;
use crate::history::History;
use bytes::Bytes;
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::{self, Cred, TrashEntry, TrashItem, answer};
use dfs_proto::{FsResult, InodeNo};
use std::collections::VecDeque;

/// The user's trash entries at and below a path, oldest first. They are fetched as they are read, except
/// while a migration builds the index: then the first read fetches all. Set the options before that read.
#[must_use]
pub struct TrashListing {
    client: Client,
    cred: Cred,
    path: Bytes,
    options: v1::TrashQuery,
    /// None: the last page has been fetched.
    cursor: Option<Bytes>,
    fetched: VecDeque<TrashItem>,
}

impl History<'_> {
    /// Begins a listing of the trash. Paths are as in [`History::trash`].
    pub fn list_trash(self, path: &[u8]) -> TrashListing {
        TrashListing {
            client: self.client.clone(),
            cred: self.cred.clone(),
            path: Bytes::copy_from_slice(path),
            options: v1::TrashQuery::default(),
            cursor: Some(Bytes::new()),
            fetched: VecDeque::new(),
        }
    }
}

impl TrashListing {
    /// Reverses the order.
    pub fn newest_first(mut self) -> Self {
        self.options.newest_first = true;
        self
    }

    /// Whether a removed tree is listed as the entry of its top directory alone.
    pub fn trees(mut self, trees: bool) -> Self {
        self.options.trees = trees;
        self
    }

    /// Lists only the entries with a higher number.
    pub fn after(mut self, number: u64) -> Self {
        self.options.after = number;
        self
    }

    /// Lists only the entries with a lower number.
    pub fn before(mut self, number: u64) -> Self {
        self.options.before = Some(number);
        self
    }

    /// The next `limit` entries, and fewer only at the end.
    ///
    /// # Errors
    /// As [`Client::query_tree`].
    pub async fn read(&mut self, limit: usize) -> FsResult<Vec<TrashEntry>> {
        Ok(self.read_items(limit).await?.into_iter().filter_map(|item| item.entry).collect())
    }

    /// The entries of the next `pages` responses of the leader, each of which takes a bounded time. There may
    /// be none although more follow: see [`TrashListing::unread_before`].
    ///
    /// # Errors
    /// As [`Client::query_tree`].
    pub async fn read_pages(&mut self, pages: usize) -> FsResult<Vec<TrashEntry>> {
        for _ in 0..pages {
            self.fetch_next().await?;
        }
        Ok(self.fetched.drain(..).filter_map(|item| item.entry).collect())
    }

    /// For a listing with the newest first: the number for [`TrashListing::before`] with which another one
    /// continues it. None: all entries have been read.
    #[must_use]
    pub fn unread_before(&self) -> Option<u64> {
        if let Some(item) = self.fetched.front() {
            return Some(number(item) + 1);
        }

        match <[u8; 8]>::try_from(&self.cursor.as_ref()?[..]) {
            Ok(end) => Some(u64::from_be_bytes(end)),
            Err(_) => Some(self.options.before.unwrap_or(u64::MAX)),
        }
    }

    /// All entries, with what a restore needs.
    pub(super) async fn read_removed(mut self) -> FsResult<Vec<Removed>> {
        self.options.for_restore = true;
        Ok(self.read_items(usize::MAX).await?.into_iter().map(Removed::from).collect())
    }

    async fn read_items(&mut self, limit: usize) -> FsResult<Vec<TrashItem>> {
        while self.fetched.len() < limit && self.cursor.is_some() {
            self.fetch_next().await?;
        }

        let count = limit.min(self.fetched.len());
        Ok(self.fetched.drain(..count).collect())
    }

    async fn fetch_next(&mut self) -> FsResult<()> {
        let Some(cursor) = self.cursor.clone() else { return Ok(()) };
        let mut page = self.fetch(cursor).await?;
        if !page.is_ordered {
            page = self.fetch_rest(page).await?;
        }

        self.fetched.extend(page.items);
        self.cursor = Some(page.next).filter(|next| !next.is_empty());
        Ok(())
    }

    async fn fetch(&self, cursor: Bytes) -> FsResult<v1::TrashPage> {
        let query = v1::TreeQuery {
            ino: InodeNo::ROOT.get(),
            topic: Topic::Trash.into(),
            name: self.path.clone(),
            cursor,
            trash: Some(self.options),
            ..v1::TreeQuery::default()
        };

        match self.client.query_tree_page(&self.cred, &query).await? {
            answer::Body::Trash(page) => Ok(page),
            _ => Err(dfs_proto::FsError::new(
                v1::ErrorCode::ErrorIo,
                "the master did not send a page of the trash",
            )),
        }
    }

    /// Completes a listing for which the masters have no index, and applies the options.
    async fn fetch_rest(&self, mut all: v1::TrashPage) -> FsResult<v1::TrashPage> {
        while !all.next.is_empty() {
            let page = self.fetch(all.next.clone()).await?;
            all.items.extend(page.items);
            all.next = page.next;
        }

        all.items.sort_by_key(|item| std::cmp::Reverse(number(item)));

        let wanted = self.options.after.saturating_add(1)..self.options.before.unwrap_or(u64::MAX);
        all.items.retain(|item| wanted.contains(&number(item)));
        if !self.options.newest_first {
            all.items.reverse();
        }
        Ok(all)
    }
}

fn number(item: &TrashItem) -> u64 {
    item.entry.as_ref().and_then(|entry| entry.key).map_or(0, |key| key.number)
}

pub(super) fn parent_path(path: &[u8]) -> &[u8] {
    &path[..path.iter().rposition(|byte| *byte == b'/').unwrap_or(0)]
}

/// The nearest first.
pub(super) fn ancestors_of(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::successors(Some(path), |&path| (!path.is_empty()).then(|| parent_path(path))).skip(1)
}
