//! The entries that a user has selected, and the folder that they go to.

use super::check_new_path;
use super::walk::{Node, SEARCH, WRITE, at, require};
use crate::console::messages::text;
use crate::console::outer_snapshots;
use crate::console::request::request;
use crate::files::{self, found, is_within, join};
use crate::http::Failure;
use dfs_client::{ErrorCode, FileSystem, FsError, FsResult, Inode, InodeNo};
use dfs_proto::posix::attr::{FLAG_APPEND, FLAG_IMMUTABLE, STICKY};

/// Without repeated or trailing slashes, so that paths can be compared.
pub fn normalize(path: &[u8]) -> Vec<u8> {
    let mut normal = path.to_vec();
    normal.dedup_by(|one, other| *one == b'/' && *other == b'/');
    if normal.len() > 1 {
        normal.pop_if(|last| *last == b'/');
    }
    normal
}

pub async fn find(fs: &FileSystem, path: &[u8]) -> FsResult<Node> {
    Ok(Node { inode: outer_snapshots::resolve(fs, path).await?, path: normalize(path) })
}

request! {
    pub struct Selection {
        /// The folder that has the entries.
        pub path: Vec<u8>,
        /// An entry's name, or its path from that folder. It is repeated for each entry.
        pub name: Vec<Vec<u8>>,
    }
}

impl Selection {
    /// Without those that lie in another selected folder.
    fn paths(&self) -> Result<Vec<Vec<u8>>, Failure> {
        let names_the_folder = |name: &Vec<u8>| name.iter().all(|byte| *byte == b'/');
        if self.path.is_empty() || self.name.is_empty() || self.name.iter().any(names_the_folder) {
            return Err(Failure::bad_request("Expected a folder in `path`, and its entries in `name`."));
        }

        let mut paths: Vec<_> = self.name.iter().map(|name| normalize(&join(&self.path, name))).collect();
        paths.sort_by_cached_key(|path| join(path, b""));
        paths.dedup_by(|later, earlier| is_within(later, earlier));
        Ok(paths)
    }

    pub async fn nodes(&self, fs: &FileSystem) -> Result<Vec<Node>, Failure> {
        let mut nodes = Vec::new();
        for path in self.paths()? {
            check_new_path(&path)?;
            nodes.push(find(fs, &path).await?);
        }
        Ok(nodes)
    }
}

request! {
    pub struct Destination {
        /// The folder that gets them.
        to: Vec<u8>,
    }
}

impl Destination {
    pub async fn open(&self, fs: &FileSystem, entries: &[Node]) -> Result<Node, Failure> {
        check_new_path(&self.to)?;
        let dir = find(fs, &self.to).await?;
        check_changeable(&dir.inode).await.map_err(at(&dir.path))?;

        if let Some(entry) = entries.iter().find(|entry| is_within(&dir.path, &entry.path)) {
            return Err(Failure::bad_request(format!("{} cannot go into itself.", text(&entry.path))));
        }

        let mut names: Vec<_> = entries.iter().map(Node::name).collect();
        names.sort_unstable();
        if let Some(pair) = names.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(Failure::bad_request(format!("Two of the entries are named {}.", text(pair[0]))));
        }
        Ok(dir)
    }
}

pub async fn check_unused(fs: &FileSystem, path: &[u8]) -> FsResult<()> {
    match found(fs.stat(path).await)? {
        Some(_) => Err(at(path)(ErrorCode::ErrorExists.into())),
        None => Ok(()),
    }
}

/// Fails unless the user may add and remove entries.
pub async fn check_changeable(dir: &Inode) -> FsResult<()> {
    if !dir.is_dir() {
        return Err(ErrorCode::ErrorNotDir.into());
    }
    if !InodeNo(dir.attr().ino).is_live() {
        return Err(FsError::new(ErrorCode::ErrorReadOnly, "a snapshot cannot be changed"));
    }
    require(dir, WRITE | SEARCH).await?;
    dir.check_writable().await
}

/// Fails if an entry may not leave a folder that the user can otherwise change.
pub fn check_detachable(fs: &FileSystem, dir: &Inode, entry: &Node) -> FsResult<()> {
    let attr = entry.inode.attr();
    let owns_either = files::owns(fs, dir) || files::owns(fs, &entry.inode);
    let cause = if !InodeNo(attr.ino).is_live() {
        "snapshots cannot be changed"
    } else if dir.attr().mode & STICKY != 0 && !owns_either {
        "it belongs to another user"
    } else if attr.flags & (FLAG_APPEND | FLAG_IMMUTABLE) != 0 {
        "it is immutable, append-only or locked"
    } else if dir.attr().flags & FLAG_APPEND != 0 {
        "its folder is append-only"
    } else {
        return Ok(());
    };
    Err(at(&entry.path)(FsError::new(ErrorCode::ErrorNotPermitted, cause)))
}

/// Fails unless each entry may leave its folder.
pub async fn check_parents(fs: &FileSystem, entries: &[Node]) -> FsResult<()> {
    let mut checked = None;
    for entry in entries {
        let path = files::parent(&entry.path);
        let dir = find(fs, path).await?.inode;
        if checked.replace(path) != Some(path) {
            check_changeable(&dir).await.map_err(at(path))?;
        }
        check_detachable(fs, &dir, entry)?;
    }
    Ok(())
}

pub fn paths_of(entries: &[Node]) -> Vec<Vec<u8>> {
    entries.iter().map(|entry| entry.path.clone()).collect()
}

/// Says how far an action has come: it has finished `whole` of the entries, and `part` names of the next.
pub fn progress(verb: &str, entries: &[Node], whole: usize, part: u64) -> String {
    let names: Vec<_> = entries[..whole].iter().map(|entry| text(entry.name())).collect();
    let names = names.join(", ");
    let rest = || format!("{part} of the files and folders of {}", text(entries[whole].name()));
    match (whole, part) {
        (0, 0) => format!("Nothing was {verb}."),
        (0, _) => format!("Only this was {verb}: {}.", rest()),
        (_, 0) => format!("Only this was {verb}: {names}."),
        (_, _) => format!("Only this was {verb}: {names}, and {}.", rest()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::Parameters;

    fn paths(form: &str) -> Option<String> {
        Selection::from(&Parameters::parse(form)).paths().ok().map(|paths| text(&paths.join(&b' ')))
    }

    #[test]
    fn an_incomplete_selection_does_not_mean_the_folder() {
        for form in ["path=/a", "path=/a&name=", "path=/a&name=b&name=//", "name=b"] {
            assert_eq!(paths(form), None, "{form}");
        }
    }

    #[test]
    fn nothing_is_selected_twice() {
        assert_eq!(paths("path=//a/&name=b/c&name=b.txt&name=b/&name=b").unwrap(), "/a/b.txt /a/b");
    }
}
