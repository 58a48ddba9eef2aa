//! Walks a bucket's keys in byte order. A directory sorts as its name with a slash, so a depth-first walk has
//! that order: `a-b`, `a/`, `a/x`, `a0`.
//!
//! A listing has the keys that begin with its prefix. Those with the delimiter after that prefix are cut
//! there, and appear once, as a common prefix. With the delimiter `/` the walk thus reads one directory.
//!
//! Nothing is kept between pages. The next one starts from the last key, by a binary search in each directory
//! on its path. Names that no key can express are left out. A directory that the user may not read fails the
//! listing, because a client that synchronises would take its keys for deleted.

mod prefetch;

use super::bucket::Bucket;
use super::errors::Result;
use super::object::Object;
use super::record::Record;
use super::{Store, key};
use crate::attributes::Attributes;
use crate::files::{found, is_reserved};
use crate::sorted_dirs::{Names, PARALLEL, View, child};
use dfs_client::{ErrorCode, FsResult, Inode};
use futures::{StreamExt, TryStreamExt};
use std::collections::BTreeSet;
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

/// An entry of a listing of versions.
pub enum Listed {
    /// It may turn out to have no versions.
    Key(String),
    Prefix(String),
}

/// A key whose file is looked up later, together with the others of its page.
enum Found {
    Prefix,
    Directory(Box<Object>),
    FileIn(Arc<Inode>),
    Archived,
}

/// A directory that the walk is in.
struct Level {
    dir: Arc<Inode>,
    key: String,
    names: Names,
    next: usize,
}

struct Walk<'w> {
    store: &'w Store<'w>,
    selection: &'w Selection<'w>,
    /// Of the bucket's files, or of its archive.
    view: View,
    skips_denied: bool,
    keys: Vec<(String, Found)>,
}

impl Store<'_> {
    pub async fn list_page(&self, bucket: &str, selection: &Selection<'_>) -> Result<Page> {
        let top = self.bucket_dir(bucket).await?;
        let mut walk =
            Walk { store: self, selection, view: View::Files, skips_denied: false, keys: Vec::new() };
        let end = walk.run(top).await?;

        let mut keys = walk.keys;
        let next = (keys.len() > selection.limit).then(|| keys[selection.limit - 1].0.clone());
        keys.truncate(selection.limit);

        let entries = futures::stream::iter(keys)
            .map(|key| resolve(&self.tenant.attributes, key))
            .buffered(PARALLEL)
            .try_collect::<Vec<_>>()
            .await?;

        // If this page needed stored ETags, the next one probably does too.
        let has_records = entries
            .iter()
            .flatten()
            .any(|(_, object)| object.as_ref().is_some_and(|object| !object.inode.attr().bare));
        if let Some(end) = end.filter(|_| has_records) {
            prefetch::start(Arc::clone(&self.tenant.attributes), end, selection.limit);
        }
        Ok(Page { entries: entries.into_iter().flatten().collect(), next })
    }

    /// The keys in the bucket or in its archive, and where the next of them start.
    pub async fn keys_with_versions(
        &self,
        bucket: &Bucket,
        selection: &Selection<'_>,
        skips_denied: bool,
    ) -> Result<(Vec<Listed>, Option<String>)> {
        let archive = self.archive(bucket).await?.map(|top| (top, View::Archive));
        let mut merged = BTreeSet::new();
        for (top, view) in [(bucket.dir.clone(), View::Files)].into_iter().chain(archive) {
            let mut walk = Walk { store: self, selection, view, skips_denied, keys: Vec::new() };
            walk.run(top).await?;
            merged.extend(walk.keys.into_iter().map(|(key, found)| (key, matches!(found, Found::Prefix))));
        }

        let is_truncated = merged.len() > selection.limit;
        let next = merged
            .iter()
            .take(selection.limit)
            .next_back()
            .filter(|_| is_truncated)
            .map(|(key, _)| key.clone());
        let listed = |(key, is_prefix)| if is_prefix { Listed::Prefix(key) } else { Listed::Key(key) };
        Ok((merged.into_iter().take(selection.limit).map(listed).collect(), next))
    }
}

impl Walk<'_> {
    /// Finds one key more than the limit, if there is one, and then returns where it has stopped.
    async fn run(&mut self, mut top: Inode) -> FsResult<Option<Level>> {
        // The walk starts in the deepest directory that the prefix names.
        let prefix = self.selection.prefix;
        let top_key = &prefix[..prefix.rfind('/').map_or(0, |slash| slash + 1)];
        for part in top_key.split_inclusive('/') {
            let is_name = key::check_name(part.trim_end_matches('/')).is_ok();
            let below = if is_name { child(&top, part.as_bytes()).await? } else { None };
            let Some(below) = below else { return Ok(None) };
            top = below;
        }
        if self.selection.limit == 0 {
            return Ok(None);
        }

        let mut levels = Vec::from_iter(found(self.enter(top, top_key.to_owned()).await)?);
        while self.keys.len() <= self.selection.limit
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
            if let Some(key) = key_of(&level.key, name) {
                let below = self.visit(&level.dir, name, key).await?;
                levels.extend(below);
            }
        }
        Ok(levels.pop())
    }

    /// Returns the directory to go on in, if the name is one.
    async fn visit(&mut self, dir: &Arc<Inode>, name: &[u8], key: String) -> FsResult<Option<Level>> {
        let after = self.selection.after;
        if let Some(group) = self.selection.common_prefix(&key) {
            let is_listed = self.keys.last().is_some_and(|(last, _)| last == group);
            if group > after && !is_listed && (group != key || self.has_keys_below(dir, name).await?) {
                self.keys.push((group.to_owned(), Found::Prefix));
            }
            return Ok(None);
        }

        if !key.ends_with('/') {
            if *key > *after {
                let found =
                    if self.view == View::Files { Found::FileIn(Arc::clone(dir)) } else { Found::Archived };
                self.keys.push((key, found));
            }
            return Ok(None);
        }

        let Some(below) = child(dir, name).await? else { return Ok(None) };
        match self.enter(below, key.clone()).await {
            Err(error) if error.code == ErrorCode::ErrorAccess && self.skips_denied => Ok(None),
            level => found(level.map_err(|error| error.during(key))),
        }
    }

    /// In the archive, the directory `a/` may only have the versions of the key `a`.
    async fn has_keys_below(&self, dir: &Inode, name: &[u8]) -> FsResult<bool> {
        if self.view == View::Files || !name.ends_with(b"/") {
            return Ok(true);
        }
        let Some(below) = child(dir, name).await? else { return Ok(false) };
        let names = found(self.store.tenant.dirs.view(&below, self.view).await)?.unwrap_or_default();
        Ok(names.iter().any(|name| !is_reserved(name) || is_version_of_dir(name)))
    }

    /// Lists the directory itself if it is an object, and finds its first name that can lead to a wanted key.
    async fn enter(&mut self, dir: Inode, key: String) -> FsResult<Level> {
        let tenant = self.store.tenant;
        let names = tenant.dirs.view(&dir, self.view).await?;

        if *key > *self.selection.after && key.starts_with(self.selection.prefix) {
            let found = match self.view {
                View::Files | View::Console => {
                    Object::load(dir.clone(), &tenant.attributes).await?.map(Box::new).map(Found::Directory)
                }
                View::Archive => names.iter().any(|name| is_version_of_dir(name)).then_some(Found::Archived),
            };
            self.keys.extend(found.map(|found| (key.clone(), found)));
        }

        let next = self.selection.first_position(&key, &names);
        Ok(Level { dir: Arc::new(dir), key, names, next })
    }
}

fn is_version_of_dir(name: &[u8]) -> bool {
    name.starts_with(key::version_prefix(true).as_bytes())
}

fn key_of(dir_key: &str, name: &[u8]) -> Option<String> {
    let key = [dir_key, str::from_utf8(name).ok().filter(|_| !is_reserved(name))?].concat();
    (key.len() <= KEY_BYTES_MAX).then_some(key)
}

/// None: the file has been removed since its directory was read.
async fn resolve(
    attributes: &Attributes,
    (key, what): (String, Found),
) -> FsResult<Option<(String, Option<Object>)>> {
    let dir = match what {
        Found::Prefix | Found::Archived => return Ok(Some((key, None))),
        Found::Directory(object) => return Ok(Some((key, Some(*object)))),
        Found::FileIn(dir) => dir,
    };
    let Some(inode) = child(&dir, key.rsplit('/').next().unwrap_or_default().as_bytes()).await? else {
        return Ok(None);
    };

    // A file that is being replaced loses its record, but its key must stay in the listing.
    let record = found(Record::load(&inode, attributes).await)?.unwrap_or_default();
    Ok(Some((key, Some(Object::new(inode, record, attributes).await?))))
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
