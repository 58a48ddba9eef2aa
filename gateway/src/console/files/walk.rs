//! Reading folders and trees as the console shows them.

use crate::console::messages::text;
use crate::files::{found, is_reserved, join};
use crate::sorted_dirs::PARALLEL;
use dfs_client::tree::{self, TreeError};
use dfs_client::v1::{DirEntry, Kind};
use dfs_client::{Attr, ErrorCode, FsError, FsResult, Inode};
use dfs_proto::limits::PATH_MAX;
use futures::{StreamExt, TryStreamExt};

pub const READ: u32 = 4;
pub const WRITE: u32 = 2;
pub const SEARCH: u32 = 1;
/// The entries of a larger folder are measured as listed, without the writes that mounts still buffer.
const LOOKED_UP_MAX: u64 = 20_000;

/// Puts a path before an error's cause.
pub fn at(path: &[u8]) -> impl Fn(FsError) -> FsError {
    move |error| error.during(text(path))
}

/// The same for the failure of a tree's entry.
pub fn at_entry(error: TreeError) -> FsError {
    at(&error.path)(error.cause)
}

/// Refuses without asking the masters, where many refusals would raise an intrusion alert.
pub async fn require(inode: &Inode, permissions: u32) -> FsResult<()> {
    if inode.permits(permissions).await? { Ok(()) } else { Err(ErrorCode::ErrorAccess.into()) }
}

/// Whether listings show an entry.
pub fn is_shown(entry: &DirEntry) -> bool {
    matches!(entry.kind(), Kind::File | Kind::Dir) && !is_reserved(&entry.name)
}

/// A file or a folder, with its path.
#[derive(Clone)]
pub struct Node {
    pub path: Vec<u8>,
    pub inode: Inode,
}

pub struct Page {
    pub dir: Node,
    pub entries: Vec<DirEntry>,
}

impl Page {
    /// Looks up some of its entries, and leaves out those that are gone.
    pub async fn nodes(&self, is_wanted: impl Fn(&DirEntry) -> bool) -> FsResult<Vec<Node>> {
        let names: Vec<_> =
            self.entries.iter().filter(|entry| is_wanted(entry)).map(|entry| entry.name.clone()).collect();
        let lookups = futures::stream::iter(names).map(|name| async move {
            let path = join(&self.dir.path, &name);
            let inode = found(self.dir.inode.child(&name).await).map_err(at(&path))?;
            FsResult::Ok(inode.map(|inode| Node { path, inode }))
        });
        Ok(lookups.buffered(PARALLEL).try_collect::<Vec<_>>().await?.into_iter().flatten().collect())
    }

    /// The names and attributes of the entries that listings show.
    pub async fn attributes(&self) -> FsResult<Vec<(Vec<u8>, Attr)>> {
        if self.dir.inode.attr().size > LOOKED_UP_MAX {
            let shown = self.entries.iter().filter(|entry| is_shown(entry));
            return Ok(shown.map(|entry| (entry.name.to_vec(), entry.attr.unwrap_or_default())).collect());
        }
        Ok(self
            .nodes(is_shown)
            .await?
            .iter()
            .map(|node| (node.name().to_vec(), *node.inode.attr()))
            .collect())
    }
}

impl Node {
    pub fn name(&self) -> &[u8] {
        crate::files::split(&self.path).1
    }
}

/// Reads the folders that it is given, in that order.
#[derive(Default)]
pub struct Walk(tree::Walk<Vec<u8>>);

impl Walk {
    pub fn of(dir: Node) -> Self {
        Self(tree::Walk::of(dir.inode, dir.path))
    }

    /// Adds a node, if it is a folder.
    pub fn enter(&mut self, node: &Node) {
        if node.inode.is_dir() {
            self.0.enqueue(node.inode.clone(), node.path.clone());
        }
    }

    /// The folder of the next page.
    pub fn upcoming(&self) -> Option<Node> {
        self.0.upcoming().map(|(inode, path)| Node { path: path.clone(), inode: inode.clone() })
    }

    /// After an error, it continues with the next folder.
    pub async fn next(&mut self) -> FsResult<Option<Page>> {
        let Some(dir) = self.upcoming() else { return Ok(None) };
        check_readable(&dir).await.inspect_err(|_| self.0.skip_upcoming())?;

        let Some(page) = self.0.next_page().await else { return Ok(None) };
        let entries = page.entries.map_err(at(&dir.path))?;
        Ok(Some(Page { dir, entries }))
    }
}

async fn check_readable(dir: &Node) -> FsResult<()> {
    if dir.path.len() > PATH_MAX {
        return Err(FsError::new(ErrorCode::ErrorNameTooLong, "folders are nested too deeply"));
    }
    if dir.inode.is_dir() {
        require(&dir.inode, READ | SEARCH).await.map_err(at(&dir.path))?;
    }
    Ok(())
}
