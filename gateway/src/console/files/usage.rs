//! What takes the space below a folder.

use super::entry::Entry;
use super::selection::find;
use super::walk::{Node, READ, SEARCH, Walk};
use crate::console::messages::{Form, Json, PathRequest, Reply};
use crate::console::user::User;
use crate::files::found;
use crate::sorted_dirs::PARALLEL;
use dfs_client::v1::tree_query::Topic;
use dfs_client::v1::{self, Kind};
use dfs_client::{Attr, FsResult, Inode};
use futures::{StreamExt, TryStreamExt};
use schemars::JsonSchema;
use serde::Serialize;
use std::cmp::Reverse;

const LARGEST_SHOWN: usize = 20;

#[derive(Serialize, JsonSchema)]
pub struct Usage {
    bytes: u64,
    files: u64,
    directories: u64,
    free: u64,
    /// Here a folder's size is that of everything below it.
    largest: Vec<Entry>,
}

pub async fn usage_of(inode: &Inode) -> FsResult<v1::Usage> {
    Ok(inode.query_tree(Topic::Usage).await?.usages.pop().and_then(|tree| tree.usage).unwrap_or_default())
}

pub async fn measure(user: User, Form(request): Form<PathRequest>) -> Reply<Usage> {
    let dir = find(&user.fs, &request.path).await?;
    let usage = usage_of(&dir.inode).await?;

    let mut largest = Vec::new();
    let mut walk = Walk::of(dir.clone());
    while let Some(page) = walk.next().await? {
        let sizes = futures::stream::iter(page.attributes().await?)
            .map(|(name, attr)| measure_entry(&dir, name, attr));
        largest.extend(sizes.buffered(PARALLEL).try_collect::<Vec<_>>().await?.into_iter().flatten());
        largest.sort_by_key(|entry| Reverse(entry.size));
        largest.truncate(LARGEST_SHOWN);
    }

    let free = dir.inode.space().await?.free_bytes;
    Ok(Json(Usage { bytes: usage.bytes, files: usage.files, directories: usage.directories, free, largest }))
}

/// None: it is gone, or is a folder that the user may not read.
async fn measure_entry(dir: &Node, name: Vec<u8>, mut attr: Attr) -> FsResult<Option<Entry>> {
    if attr.kind() == Kind::Dir {
        let Some(below) = found(dir.inode.child(&name).await)? else { return Ok(None) };
        if !below.permits(READ | SEARCH).await? {
            return Ok(None);
        }
        attr.size = found(usage_of(&below).await)?.unwrap_or_default().bytes;
    }
    Ok(Some(Entry::new(&dir.path, &name, &attr)))
}
