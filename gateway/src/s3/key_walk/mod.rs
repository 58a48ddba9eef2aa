//! Walks a bucket's keys in byte order. A directory sorts as its name with a slash, so a depth-first walk has
//! that order.

pub mod listed_etags;

use super::errors::Result;
use super::record::Object;
use super::{Store, key};
use crate::files::found;
use crate::sorted_dirs::{Names, PARALLEL, child};
use dfs_client::{ErrorCode, FsResult, Inode};
use futures::{StreamExt, TryStreamExt};
use listed_etags::ListedEtags;
use std::sync::Arc;

const KEY_BYTES_MAX: usize = 1024;

pub struct Selection<'s> {
    pub prefix: &'s str,
    pub delimiter: &'s str,
    /// Only greater keys and common prefixes are listed.
    pub after: &'s str,
    pub limit: usize,
}

impl Selection<'_> {
    /// The common prefix that stands for a key, if any.
    pub fn group<'k>(&self, key: &'k str) -> Option<&'k str> {
        let at =
            key.strip_prefix(self.prefix)?.find(self.delimiter).filter(|_| !self.delimiter.is_empty())?;
        Some(&key[..self.prefix.len() + at + self.delimiter.len()])
    }
}

#[derive(Default)]
pub struct Page {
    /// An entry without an object is a common prefix.
    pub entries: Vec<(String, Option<Object>)>,
    /// Where the next page starts, if there is one.
    pub next: Option<String>,
}

/// A key whose file is looked up later, together with the others of its page.
enum Found {
    Prefix,
    Directory(Box<Object>),
    FileIn(Arc<Inode>),
}

/// A directory that the walk is in.
struct Level {
    dir: Arc<Inode>,
    key: String,
    names: Names,
    next: usize,
}

impl Store<'_> {
    pub async fn page(&self, bucket: &str, selection: &Selection<'_>) -> Result<Page> {
        let mut top = Some(self.bucket(bucket).await?);
        let top_key = &selection.prefix[..selection.prefix.rfind('/').map_or(0, |slash| slash + 1)];
        if !top_key.is_empty() {
            top = match key::path(bucket, top_key) {
                Ok(path) => found(self.fs.inode(path).await)?,
                Err(_) => None,
            };
        }

        let Some(top) = top.filter(|_| selection.limit > 0) else { return Ok(Page::default()) };
        let (mut keys, end) = self.walk(top, top_key, selection).await?;
        let next = (keys.len() > selection.limit).then(|| keys[selection.limit - 1].0.clone());
        keys.truncate(selection.limit);

        let entries = futures::stream::iter(keys)
            .map(|key| resolve(&self.tenant.etags, key))
            .buffered(PARALLEL)
            .try_collect::<Vec<_>>()
            .await?;

        let has_records = entries
            .iter()
            .flatten()
            .any(|(_, object)| object.as_ref().is_some_and(|object| !object.inode.attr().bare));
        if let Some(Level { dir, names, next, .. }) = end.filter(|_| has_records) {
            self.tenant.etags.prefetch(dir, names, next.saturating_sub(1)..next + selection.limit);
        }
        Ok(Page { entries: entries.into_iter().flatten().collect(), next })
    }

    /// Finds one key more than the limit, if there is one, and then also returns where the walk has stopped.
    async fn walk(
        &self,
        top: Inode,
        top_key: &str,
        selection: &Selection<'_>,
    ) -> FsResult<(Vec<(String, Found)>, Option<Level>)> {
        let mut keys = Vec::new();
        let &Selection { prefix, after, .. } = selection;
        let mut levels = vec![self.enter(top, top_key.to_owned(), selection, &mut keys).await?];
        while keys.len() <= selection.limit
            && let Some(level) = levels.last_mut()
        {
            let unmatched = prefix.strip_prefix(&level.key).unwrap_or_default();
            let Some(name) =
                level.names.get(level.next).filter(|name| name.starts_with(unmatched.as_bytes()))
            else {
                levels.pop();
                continue;
            };

            level.next += 1;
            let Some(key) = str::from_utf8(name)
                .ok()
                .map(|name| [&level.key, name].concat())
                .filter(|key| key.len() <= KEY_BYTES_MAX)
            else {
                continue;
            };

            if let Some(group) = selection.group(&key) {
                if group > after && keys.last().is_none_or(|(last, _)| last != group) {
                    keys.push((group.to_owned(), Found::Prefix));
                }
            } else if !key.ends_with('/') {
                keys.extend((*key > *after).then(|| (key, Found::FileIn(Arc::clone(&level.dir)))));
            } else if let Some(dir) = child(&level.dir, name).await? {
                match self.enter(dir, key, selection, &mut keys).await {
                    Err(error) if error.code == ErrorCode::ErrorAccess => {}
                    level => levels.extend(found(level)?),
                }
            }
        }

        Ok((keys, levels.pop()))
    }

    /// Lists the directory itself if it is an object, and finds its first name that can lead to a wanted key.
    async fn enter(
        &self,
        dir: Inode,
        key: String,
        selection: &Selection<'_>,
        keys: &mut Vec<(String, Found)>,
    ) -> FsResult<Level> {
        let names = self.tenant.dirs.names(&dir).await?;
        let lowest = selection.prefix.max(selection.after);
        if *key > *selection.after && key.starts_with(selection.prefix) {
            keys.extend(
                Object::of(dir.clone())
                    .await?
                    .map(|object| (key.clone(), Found::Directory(Box::new(object)))),
            );
        }

        let next = match lowest.strip_prefix(&key).map(str::as_bytes) {
            Some(rest) => names
                .partition_point(|name| **name < *rest && !(name.ends_with(b"/") && rest.starts_with(name))),
            None if *key > *lowest => 0,
            None => names.len(),
        };
        Ok(Level { dir: Arc::new(dir), key, names, next })
    }
}

async fn resolve(
    etags: &ListedEtags,
    (key, found): (String, Found),
) -> FsResult<Option<(String, Option<Object>)>> {
    let dir = match found {
        Found::Prefix => return Ok(Some((key, None))),
        Found::Directory(object) => return Ok(Some((key, Some(*object)))),
        Found::FileIn(dir) => dir,
    };
    let Some(inode) = child(&dir, key.rsplit('/').next().unwrap_or_default().as_bytes()).await? else {
        return Ok(None);
    };
    Ok(Some((key, Some(etags.object(inode).await?))))
}
