//! Copying files and folders. A copy shares the chunks of its source, so no data passes through the gateway.

use super::check_new_path;
use super::selection::{Destination, Selection, check_unused, paths_of, progress};
use super::walk::{Node, READ, Walk, at, at_entry, require};
use crate::console::actions::{Subject, title};
use crate::console::messages::{Form, Json, Reply};
use crate::console::request::request;
use crate::console::user::User;
use crate::files::{self, DIR_MODE, Draft, found, is_reserved, join};
use crate::http::Failure;
use crate::s3::{OwnFiles, Permissions};
use dfs_client::history::Progress;
use dfs_client::tree::{Copier, Original, TreeCopy, TreeError};
use dfs_client::v1::{DirEntry, Kind, SetAttr};
use dfs_client::{FileSystem, FsResult, Inode, InodeNo};
use schemars::JsonSchema;
use serde::Serialize;

const COPIES_MAX: u32 = 1000;

#[derive(Serialize, JsonSchema)]
pub struct Copied {
    /// The number of devices, pipes and sockets, which are not copied.
    skipped: u64,
}

request! {
    pub struct Naming {
        /// The name of the copy of a single entry. By default it has that of the entry.
        new_name: Option<Vec<u8>>,
    }
}

pub async fn copy_entries(
    user: User,
    Form(selection): Form<Selection>,
    Form(destination): Form<Destination>,
    Form(Naming { new_name }): Form<Naming>,
) -> Reply<Copied> {
    let fs = &user.fs;
    let entries = selection.nodes(fs).await?;
    let dir = destination.open(fs, &entries).await?;

    let from = paths_of(&entries);
    let title = title("Copying", &from);
    let subject = Subject::Copy { from, to: dir.path.clone(), name: new_name.clone() };
    let action = user.tenant.actions.begin(subject, title)?;
    let counter = action.progress();

    let names = choose_names(fs, &entries, &dir, new_name).await?;
    let skipped = check(&entries, &dir, &counter).await;
    let skipped = skipped.map_err(|error| Failure::from(error).after("Nothing was copied."))?;
    counter.begin(Some(counter.stage().done - skipped));

    let paths = names.iter().map(|name| join(&dir.path, name)).collect();
    let copier = FolderCopier { own_files: user.own_files.clone(), counter };
    user.store(paths, copy_all(copier, entries, dir, names)).await?;
    Ok(Json(Copied { skipped }))
}

async fn copy_all(
    copier: FolderCopier,
    entries: Vec<Node>,
    dir: Node,
    names: Vec<Vec<u8>>,
) -> Result<(), Failure> {
    for (whole, entry) in entries.iter().enumerate() {
        let mut part = 0;
        if let Err(error) = copy_tree(&copier, entry, &dir.inode, &names[whole], &mut part).await {
            return Err(Failure::from(error).after(progress("copied", &entries, whole, part)));
        }
    }
    Ok(())
}

async fn choose_names(
    fs: &FileSystem,
    entries: &[Node],
    dir: &Node,
    new_name: Option<Vec<u8>>,
) -> Result<Vec<Vec<u8>>, Failure> {
    let Some(name) = new_name else {
        let mut names = Vec::new();
        for entry in entries {
            names.push(choose_name(fs, entry, dir).await?);
        }
        return Ok(names);
    };

    if entries.len() > 1 || name.is_empty() || name.contains(&b'/') {
        return Err(Failure::bad_request("new_name: expected a name without a slash, for a single entry"));
    }

    let path = join(&dir.path, &name);
    check_new_path(&path)?;
    check_unused(fs, &path).await?;
    Ok(vec![name])
}

/// A copy beside its source gets another name.
async fn choose_name(fs: &FileSystem, source: &Node, dir: &Node) -> FsResult<Vec<u8>> {
    if files::parent(&source.path) == dir.path {
        for number in 1..=COPIES_MAX {
            let name = name_of_copy(source.name(), source.inode.is_dir(), number);
            if found(fs.stat(join(&dir.path, &name)).await)?.is_none() {
                return Ok(name);
            }
        }
    }
    check_unused(fs, &join(&dir.path, source.name())).await.map(|()| source.name().to_vec())
}

fn name_of_copy(name: &[u8], is_dir: bool, number: u32) -> Vec<u8> {
    let dot = name.iter().rposition(|byte| *byte == b'.').filter(|dot| *dot > 0 && !is_dir);
    let (stem, extension) = name.split_at(dot.unwrap_or(name.len()));
    let mark = if number == 1 { " (copy)".to_owned() } else { format!(" (copy {number})") };
    [stem, mark.as_bytes(), extension].concat()
}

fn is_copied(kind: Kind) -> bool {
    matches!(kind, Kind::File | Kind::Dir | Kind::Symlink)
}

/// Checks that all is readable and fits the quota. Returns the number of special files.
async fn check(entries: &[Node], dir: &Node, counter: &Progress) -> FsResult<u64> {
    let mut bytes = 0_u64;
    let mut inodes = 0;
    let mut skipped = 0;

    let mut walk = Walk::default();
    let mut nodes = entries.to_vec();
    loop {
        for node in &nodes {
            walk.enter(node);
            if node.inode.is_file() {
                require(&node.inode, READ).await.map_err(at(&node.path))?;
                // A copy keeps the holes, which count in no quota.
                let attr = node.inode.attr();
                bytes = bytes.saturating_add(attr.size.min(attr.blocks.saturating_mul(512)));
            }
            inodes += u64::from(is_copied(node.inode.attr().kind()));
            skipped += u64::from(!is_copied(node.inode.attr().kind()));
        }

        counter.advance(nodes.len());
        let Some(page) = walk.next().await? else { break };
        nodes = page.nodes(|entry| !is_reserved(&entry.name)).await?;
    }

    dir.inode.check_quotas(bytes, inodes).await.map_err(at(&dir.path))?;
    Ok(skipped)
}

/// Counts the names that it creates.
async fn copy_tree(
    copier: &FolderCopier,
    top: &Node,
    dir: &Inode,
    name: &[u8],
    created: &mut u64,
) -> FsResult<()> {
    let folder = copy_inode(&top.inode, dir, name, &copier.own_files).await.map_err(at(&top.path))?;
    copier.counter.advance(1);
    let Some(top_copy) = folder else { return Ok(()) };

    let mut tree = TreeCopy::new(copier, &top.inode, &top.path, top_copy);
    let filled = tree.run(Err).await;
    *created = 1 + tree.copied();
    filled.map_err(at_entry)
}

struct FolderCopier {
    own_files: OwnFiles,
    counter: Progress,
}

impl Copier for FolderCopier {
    type Dir = Inode;
    type Error = TreeError;

    const SKIPS_REMOVED: bool = true;

    fn number_of(dir: &Inode) -> InodeNo {
        InodeNo(dir.attr().ino)
    }

    fn includes(&self, entry: &DirEntry) -> bool {
        is_copied(entry.kind()) && !is_reserved(&entry.name)
    }

    async fn copy(&self, original: &Original, into: &Inode) -> Result<Option<Inode>, TreeError> {
        let copy = copy_inode(&original.inode, into, &original.name, &self.own_files).await;
        self.counter.advance(1);
        copy.map_err(|cause| TreeError { path: original.path.clone(), cause })
    }
}

/// Returns the copy of a folder, which is still empty.
async fn copy_inode(
    source: &Inode,
    dir: &Inode,
    name: &[u8],
    own_files: &OwnFiles,
) -> FsResult<Option<Inode>> {
    match source.attr().kind() {
        Kind::Dir => {
            let copy = dir.make_dir(name, !DIR_MODE & 0o777).await?;
            Permissions::of(source).await?.restrict(&copy).await?;
            return Ok(Some(copy));
        }
        Kind::File => copy_file(source, dir, name, own_files).await?,
        Kind::Symlink => dir.copy_symlink(source, name).await?,
        _ => {}
    }
    Ok(None)
}

async fn copy_file(source: &Inode, dir: &Inode, name: &[u8], own_files: &OwnFiles) -> FsResult<()> {
    let file = source.read().await?;
    let mut draft = Draft::new(dir).await?;
    draft.append_range(&file, 0..file.stat().await?.size).await?;
    draft.sync().await?;

    let copy = draft.file.inode().await?;
    let executable = source.attr().mode & (copy.attr().mode >> 2) & 0o111;
    if executable != 0 {
        copy.set(SetAttr { mode: Some(copy.attr().mode | executable), ..SetAttr::default() }).await?;
    }
    Permissions::of(source).await?.restrict(&draft.file.inode().await?).await?;

    own_files.add(&copy);
    dir.link(&copy, name).await?;
    draft.file.keep_version().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_keeps_its_extension() {
        assert_eq!(name_of_copy(b"a.txt", false, 1), b"a (copy).txt");
        assert_eq!(name_of_copy(b".profile", false, 2), b".profile (copy 2)");
        assert_eq!(name_of_copy(b"v1.2", true, 1), b"v1.2 (copy)");
    }
}
