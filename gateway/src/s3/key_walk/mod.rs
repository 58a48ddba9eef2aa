//! Walks a bucket's keys in byte order. A directory sorts as its name with a slash, so a depth-first walk has
//! that order: `a-b`, `a/`, `a/x`, `a0`.
//!
//! A listing has the keys that begin with its prefix. Those with the delimiter after that prefix are cut
//! there, and appear once, as a common prefix. With the delimiter `/` the walk thus reads one directory.
//!
//! Nothing is kept between pages. The next one starts from the last key, by a binary search in each directory
//! on its path. Names that no key can express, and directories that the user may not read, are left out.

pub mod listed_etags;

use super::errors::Result;
use super::object::Object;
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
    pub fn common_prefix<'k>(&self, key: &'k str) -> Option<&'k str> {
        if self.delimiter.is_empty() {
            return None;
        }
        let at = key.strip_prefix(self.prefix)?.find(self.delimiter)?;
        Some(&key[..self.prefix.len() + at + self.delimiter.len()])
    }

    /// The position of a directory's first name that can lead to a wanted key.
    fn first_position(&self, dir_key: &str, names: &[Box<[u8]>]) -> usize {
        let lowest = self.prefix.max(self.after);
        let Some(rest) = lowest.strip_prefix(dir_key).map(str::as_bytes) else {
            return if dir_key > lowest { 0 } else { names.len() };
        };

        let contains_lowest = |name: &[u8]| name.ends_with(b"/") && rest.starts_with(name);
        names.partition_point(|name| **name < *rest && !contains_lowest(name))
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
    pub async fn list_page(&self, bucket: &str, selection: &Selection<'_>) -> Result<Page> {
        // The walk starts in the deepest directory that the prefix names.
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

        // If this page needed stored ETags, the next one probably does too.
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
            // Names are sorted, so the first one without the prefix ends its directory.
            let unmatched = prefix.strip_prefix(&level.key).unwrap_or_default();
            let Some(name) =
                level.names.get(level.next).filter(|name| name.starts_with(unmatched.as_bytes()))
            else {
                levels.pop();
                continue;
            };

            level.next += 1;
            let Some(key) = key_of(&level.key, name) else {
                continue;
            };

            if let Some(group) = selection.common_prefix(&key) {
                let is_listed = keys.last().is_some_and(|(last, _)| last == group);
                if group > after && !is_listed {
                    keys.push((group.to_owned(), Found::Prefix));
                }
            } else if !key.ends_with('/') {
                if *key > *after {
                    keys.push((key, Found::FileIn(Arc::clone(&level.dir))));
                }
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

        let is_selected = *key > *selection.after && key.starts_with(selection.prefix);
        if is_selected && let Some(object) = Object::load(dir.clone()).await? {
            keys.push((key.clone(), Found::Directory(Box::new(object))));
        }

        let next = selection.first_position(&key, &names);
        Ok(Level { dir: Arc::new(dir), key, names, next })
    }
}

fn key_of(dir_key: &str, name: &[u8]) -> Option<String> {
    let key = [dir_key, str::from_utf8(name).ok()?].concat();
    (key.len() <= KEY_BYTES_MAX).then_some(key)
}

/// None: the file has been removed since its directory was read.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_common_prefix_ends_at_the_first_delimiter_after_the_prefix() {
        for (prefix, delimiter, expected) in [
            ("", "/", Some("a/")),
            ("a/", "/", Some("a/b--c/")),
            ("a", "--", Some("a/b--")),
            ("a/b--c/", "/", None),
            ("x", "/", None),
            ("", "", None),
        ] {
            let selection = Selection { prefix, delimiter, after: "", limit: 1 };
            assert_eq!(selection.common_prefix("a/b--c/d"), expected, "{prefix} {delimiter}");
        }
    }

    #[test]
    fn a_page_resumes_inside_the_directory_of_its_marker() {
        let names = ["a-b", "a/", "a0", "b"].map(|name| Box::from(name.as_bytes()));
        for (prefix, after, expected) in
            [("", "c", 0), ("", "d/a/x", 1), ("", "d/a0x", 3), ("d/b", "d/a", 3), ("", "e", 4)]
        {
            let selection = Selection { prefix, delimiter: "", after, limit: 1 };
            assert_eq!(selection.first_position("d/", &names), expected, "{prefix} {after}");
        }
    }

    #[test]
    fn a_key_is_utf8_and_limited() {
        assert!(key_of("d/", &[b'a'; KEY_BYTES_MAX - 2]).is_some());
        assert!(key_of("d/", &[b'a'; KEY_BYTES_MAX - 1]).is_none());
        assert!(key_of("d/", b"\xff").is_none());
    }
}
