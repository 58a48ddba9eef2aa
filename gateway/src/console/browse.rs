//! Directories: listing, usage, creation and deletion.

use super::{Call, Result, millis, text};
use crate::files::{self, found, join};
use crate::http::{self, Failure};
use crate::sorted_dirs::{PARALLEL, children};
use dfs_client::v1::Kind;
use dfs_client::v1::tree_query::Topic;
use dfs_client::{Inode, TEMPORARY_PREFIX};
use futures::{StreamExt, TryStreamExt};
use serde_json::{Value, json};

const PAGE: usize = 100;
/// The most entries whose attributes are read in order to sort them.
const MEASURED_MAX: usize = 20_000;
const LARGEST_SHOWN: usize = 20;

async fn bytes_below(inode: &Inode) -> u64 {
    if inode.is_file() {
        return inode.attr().size;
    }
    // A directory that the user may not read counts among the rest.
    inode
        .query_tree(Topic::Usage)
        .await
        .ok()
        .and_then(|mut report| report.usages.pop()?.usage)
        .map_or(0, |usage| usage.bytes)
}

impl Call<'_> {
    /// `path` is percent-encoded, because a name need not be UTF-8.
    fn entry(&self, name: &[u8], inode: &Inode, size: u64) -> Value {
        json!({"name": text(name), "path": http::encode(join(self.path(), name)), "dir": inode.is_dir(), "size": size, "modified": millis(inode.attr().mtime)})
    }

    async fn all_entries(&self, dir: &Inode) -> Result<Vec<(Vec<u8>, Inode)>> {
        let names = self.tenant.dirs.names(dir).await?;
        if names.len() > MEASURED_MAX {
            return Err(Failure::bad_request(format!(
                "A folder with more than {MEASURED_MAX} entries can be sorted only by name."
            )));
        }
        Ok(children(dir, names.to_vec()).await?)
    }

    /// Folders come first.
    pub async fn list(&self) -> Result {
        let dir = self.inode().await?;
        let offset = self.parameters.number("offset")?.unwrap_or(0);
        let descends = self.parameters.has("descending");
        let names = self.tenant.dirs.names(&dir).await?;
        let page = if let key @ ("size" | "modified") = self.parameters.text("sort") {
            let mut all = self.all_entries(&dir).await?;
            let value = |inode: &Inode| {
                if key == "size" {
                    i128::from(inode.attr().size)
                } else {
                    inode.attr().mtime.unwrap_or_default().seconds.into()
                }
            };

            all.sort_by_key(|(_, inode)| {
                (inode.is_file(), if descends { -value(inode) } else { value(inode) })
            });
            all.into_iter().skip(offset).take(PAGE).collect()
        } else {
            let ordered =
                || (0..names.len()).map(|at| &names[if descends { names.len() - 1 - at } else { at }]);
            let shown = [true, false]
                .into_iter()
                .flat_map(|is_dir| ordered().filter(move |name| name.ends_with(b"/") == is_dir))
                .skip(offset)
                .take(PAGE)
                .cloned()
                .collect();
            children(&dir, shown).await?
        };

        let entries: Value =
            page.iter().map(|(name, inode)| self.entry(name, inode, inode.attr().size)).collect();
        Ok(json!({"entries": entries, "total": names.len(), "page": PAGE}))
    }

    pub async fn usage(&self) -> Result {
        let dir = self.inode().await?;
        let tree = dir.query_tree(Topic::Usage).await?.usages.pop().unwrap_or_default();
        let measured = futures::stream::iter(self.all_entries(&dir).await?)
            .map(|(name, inode)| async move { (bytes_below(&inode).await, name, inode) });
        let mut all: Vec<_> = measured.buffered(PARALLEL).collect().await;
        all.sort_by_key(|(bytes, ..)| std::cmp::Reverse(*bytes));

        let largest: Value = all
            .iter()
            .take(LARGEST_SHOWN)
            .map(|(bytes, name, inode)| self.entry(name, inode, *bytes))
            .collect();

        let usage = tree.usage.unwrap_or_default();
        let free = dir.space().await?.free_bytes;
        Ok(
            json!({"bytes": usage.bytes, "files": usage.files, "directories": usage.directories, "free": free, "largest": largest}),
        )
    }

    /// A path to create. A reserved name would be hidden.
    pub fn new_path(&self, parameter: &str) -> Result<&[u8]> {
        let path = self.parameters.bytes(parameter);
        if path.split(|byte| *byte == b'/').any(|name| name.starts_with(TEMPORARY_PREFIX.as_bytes())) {
            return Err(Failure::bad_request(format!(
                "Names that begin with {TEMPORARY_PREFIX} are reserved."
            )));
        }
        Ok(path)
    }

    pub async fn mkdir(&self) -> Result<()> {
        if self.parameters.has("parents") {
            files::make_dirs(self.fs, self.new_path("path")?).await?;
        } else {
            self.fs.mkdir(self.new_path("path")?, files::DIR_MODE).await?;
        }
        Ok(())
    }

    /// Deletes a file or a whole tree, and stops at the first error.
    pub async fn delete(&self) -> Result<()> {
        if self.path().iter().all(|byte| *byte == b'/') {
            return Err(Failure::bad_request("The root cannot be deleted."));
        }

        // Refuse before the tree is emptied.
        self.fs.inode(files::split(self.path()).0).await?.check_writable().await?;
        let mut pending = vec![self.path().to_vec()];
        while let Some(path) = pending.pop() {
            let entries = found(self.fs.list(&path, None, u32::MAX).await)?
                .map(|page| page.entries)
                .unwrap_or_default();
            if entries.is_empty() {
                self.fs.remove(&path).await?;
                continue;
            }

            let below = |is_dir| {
                entries
                    .iter()
                    .filter(|entry| (entry.kind == Kind::Dir) == is_dir)
                    .map(|entry| join(&path, &entry.name))
                    .collect::<Vec<_>>()
            };

            futures::stream::iter(below(false))
                .map(|file| self.fs.remove(file))
                .buffer_unordered(PARALLEL)
                .try_collect::<()>()
                .await?;
            pending.push(path.clone());
            pending.extend(below(true));
        }

        Ok(())
    }
}
