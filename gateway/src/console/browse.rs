//! Folders: listing, usage, creation, renaming and deletion.

use super::messages::{Form, Json, PathRequest, Reply, millis, text};
use super::user::User;
use crate::files::{self, found, join};
use crate::http::{self, Failure, Field, Parameters};
use crate::sorted_dirs::{PARALLEL, children};
use dfs_client::v1::Kind;
use dfs_client::v1::tree_query::Topic;
use dfs_client::{Attr, Inode, TEMPORARY_PREFIX};
use futures::{StreamExt, TryStreamExt};
use serde::Serialize;
use std::cmp::Reverse;

const PAGE: usize = 100;
/// The most entries whose attributes are read in order to sort them.
const MEASURED_MAX: usize = 20_000;
const LARGEST_SHOWN: usize = 20;

#[derive(Default, Serialize)]
struct Entry {
    name: String,
    /// Percent-encoded, because a name need not be UTF-8.
    path: String,
    dir: bool,
    size: u64,
    modified: Option<i64>,
}

impl Entry {
    fn new(dir: &[u8], name: &[u8], inode: &Inode) -> Self {
        Self {
            name: text(name),
            path: http::encode(join(dir, name)),
            dir: inode.is_dir(),
            size: inode.attr().size,
            modified: millis(inode.attr().mtime),
        }
    }
}

/// An order that needs the attributes of every entry.
#[derive(Clone, Copy)]
enum SortAttribute {
    Size,
    Modified,
}

impl SortAttribute {
    fn parse(text: &str) -> Option<Self> {
        match text {
            "size" => Some(Self::Size),
            "modified" => Some(Self::Modified),
            _ => None,
        }
    }

    fn key(self, attr: &Attr, descending: bool) -> (bool, i128) {
        let value: i128 = match self {
            Self::Size => attr.size.into(),
            Self::Modified => attr.mtime.unwrap_or_default().seconds.into(),
        };
        (attr.kind() == Kind::File, if descending { -value } else { value })
    }
}

pub struct ListRequest {
    path: Vec<u8>,
    /// None: by name.
    sort: Option<SortAttribute>,
    descending: bool,
    offset: Field<usize>,
}

impl From<&Parameters> for ListRequest {
    fn from(form: &Parameters) -> Self {
        Self {
            path: form.bytes("path").into(),
            sort: SortAttribute::parse(form.text("sort")),
            descending: form.has("descending"),
            offset: form.number("offset"),
        }
    }
}

#[derive(Default, Serialize)]
pub struct Listing {
    entries: Vec<Entry>,
    total: usize,
    /// The number of entries on a full page.
    page: usize,
}

/// In every order, folders come first.
pub async fn list(user: User, Form(request): Form<ListRequest>) -> Reply<Listing> {
    let dir = user.fs.inode(&request.path).await?;
    let offset = request.offset?.unwrap_or(0);
    let names = user.tenant.dirs.names(&dir).await?;

    let page = if let Some(attribute) = request.sort {
        let mut all = look_up_all(&user, &dir).await?;
        all.sort_by_key(|(_, inode)| attribute.key(inode.attr(), request.descending));
        all.into_iter().skip(offset).take(PAGE).collect()
    } else {
        children(&dir, page_by_name(&names, request.descending, offset)).await?
    };

    let entries = page.iter().map(|(name, inode)| Entry::new(&request.path, name, inode)).collect();
    Ok(Json(Listing { entries, total: names.len(), page: PAGE }))
}

fn page_by_name(sorted: &[Box<[u8]>], descending: bool, offset: usize) -> Vec<Box<[u8]>> {
    let ordered = (0..sorted.len()).map(|at| &sorted[if descending { sorted.len() - 1 - at } else { at }]);
    let dirs = ordered.clone().filter(|name| name.ends_with(b"/"));
    let files = ordered.filter(|name| !name.ends_with(b"/"));
    dirs.chain(files).skip(offset).take(PAGE).cloned().collect()
}

async fn look_up_all(user: &User, dir: &Inode) -> Result<Vec<(Vec<u8>, Inode)>, Failure> {
    let names = user.tenant.dirs.names(dir).await?;
    if names.len() > MEASURED_MAX {
        let line = format!("A folder with more than {MEASURED_MAX} entries can be sorted only by name.");
        return Err(Failure::bad_request(line));
    }
    Ok(children(dir, names.to_vec()).await?)
}

#[derive(Default, Serialize)]
pub struct Usage {
    bytes: u64,
    files: u64,
    directories: u64,
    free: u64,
    /// Here a folder's size is that of everything below it.
    largest: Vec<Entry>,
}

pub async fn measure(user: User, Form(request): Form<PathRequest>) -> Reply<Usage> {
    let path = &request.path;
    let dir = user.fs.inode(path).await?;
    let tree = dir.query_tree(Topic::Usage).await?.usages.pop().unwrap_or_default();
    let usage = tree.usage.unwrap_or_default();

    let measured = futures::stream::iter(look_up_all(&user, &dir).await?)
        .map(|(name, inode)| async move { (bytes_below(&inode).await, name, inode) });
    let mut all: Vec<_> = measured.buffered(PARALLEL).collect().await;
    all.sort_by_key(|(size, ..)| Reverse(*size));
    all.truncate(LARGEST_SHOWN);
    let largest = all
        .into_iter()
        .map(|(size, name, inode)| Entry { size, ..Entry::new(path, &name, &inode) })
        .collect();

    let free = dir.space().await?.free_bytes;
    Ok(Json(Usage { bytes: usage.bytes, files: usage.files, directories: usage.directories, free, largest }))
}

async fn bytes_below(inode: &Inode) -> u64 {
    if inode.is_file() {
        return inode.attr().size;
    }

    // A directory that the user may not read counts among the rest.
    let Ok(mut report) = inode.query_tree(Topic::Usage).await else { return 0 };
    report.usages.pop().and_then(|tree| tree.usage).map_or(0, |usage| usage.bytes)
}

/// Refuses to create a name that listings would hide.
pub fn check_new_path(path: &[u8]) -> Result<(), Failure> {
    if files::is_reserved(path) {
        return Err(Failure::bad_request(format!("Names that begin with {TEMPORARY_PREFIX} are reserved.")));
    }
    Ok(())
}

pub struct MkdirRequest {
    path: Vec<u8>,
    /// As with `mkdir -p`.
    parents: bool,
}

impl From<&Parameters> for MkdirRequest {
    fn from(form: &Parameters) -> Self {
        Self { path: form.bytes("path").into(), parents: form.has("parents") }
    }
}

pub async fn mkdir(user: User, Form(request): Form<MkdirRequest>) -> Reply {
    check_new_path(&request.path)?;
    if request.parents {
        files::make_dirs(&user.fs, &request.path).await?;
    } else {
        files::make_dir(&user.fs, &request.path).await?;
    }
    Ok(Json(()))
}

pub struct MoveRequest {
    path: Vec<u8>,
    to: Vec<u8>,
}

impl From<&Parameters> for MoveRequest {
    fn from(form: &Parameters) -> Self {
        Self { path: form.bytes("path").into(), to: form.bytes("to").into() }
    }
}

/// Never replaces anything.
pub async fn rename(user: User, Form(request): Form<MoveRequest>) -> Reply {
    check_new_path(&request.path)?;
    check_new_path(&request.to)?;
    user.fs.rename_new(&request.path, &request.to).await?;
    Ok(Json(()))
}

/// A request without a path names the root too.
fn is_root(path: &[u8]) -> bool {
    path.iter().all(|byte| *byte == b'/')
}

/// Deletes a file or a whole tree, and stops at the first error.
pub async fn delete(User { fs, .. }: User, Form(request): Form<PathRequest>) -> Reply {
    if is_root(&request.path) {
        return Err(Failure::bad_request("The root cannot be deleted."));
    }
    // Refuse before the tree is emptied.
    check_new_path(&request.path)?;
    crate::s3::check_removable(&fs, &request.path).await?;
    fs.inode(files::parent(&request.path)).await?.check_writable().await?;

    let fs = fs.for_tree_removal();

    // Each visit removes one page of a directory, which stays on the stack until it is empty.
    let mut pending = vec![request.path];
    while let Some(path) = pending.pop() {
        let page = found(fs.list(&path, None, u32::MAX).await)?;
        let entries = page.map(|page| page.entries).unwrap_or_default();
        if entries.is_empty() {
            fs.remove(&path).await?;
            continue;
        }

        let (dirs, files): (Vec<_>, Vec<_>) = entries.into_iter().partition(|entry| entry.kind == Kind::Dir);
        futures::stream::iter(files)
            .map(|file| fs.remove(join(&path, &file.name)))
            .buffer_unordered(PARALLEL)
            .try_collect::<()>()
            .await?;

        pending.push(path.clone());
        pending.extend(dirs.iter().map(|dir| join(&path, &dir.name)));
    }
    Ok(Json(()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::console::messages::assert_matches_typedef;

    #[test]
    fn responses_have_the_keys_that_the_page_expects() {
        assert_matches_typedef::<Entry>();
        assert_matches_typedef::<Listing>();
        assert_matches_typedef::<Usage>();
    }

    #[test]
    fn folders_come_first_in_both_orders_of_names() {
        let names = ["a", "b/", "c", "d/"].map(|name| Box::from(name.as_bytes()));
        assert_eq!(page_by_name(&names, false, 0).concat(), b"b/d/ac");
        assert_eq!(page_by_name(&names, true, 0).concat(), b"d/b/ca");
        assert_eq!(page_by_name(&names, true, 3).concat(), b"a");
        assert!(page_by_name(&names, true, usize::MAX).is_empty());
        assert!(page_by_name(&[], true, 0).is_empty());
    }

    #[test]
    fn folders_come_first_in_both_orders_of_sizes() {
        let mut all = [(Kind::File, u64::MAX), (Kind::Dir, 5), (Kind::File, 1)].map(|(kind, size)| Attr {
            kind: kind.into(),
            size,
            ..Attr::default()
        });
        for (descending, expected) in [(false, [5, 1, u64::MAX]), (true, [5, u64::MAX, 1])] {
            all.sort_by_key(|attr| SortAttribute::Size.key(attr, descending));
            assert_eq!(all.map(|attr| attr.size), expected);
        }
    }

    #[test]
    fn the_root_has_several_spellings() {
        assert_eq!(["", "/", "//", "/a"].map(|path| is_root(path.as_bytes())), [true, true, true, false]);
    }
}
