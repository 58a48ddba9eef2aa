//! Deleting files and whole folders.

use super::check_new_path;
use super::selection::{
    Selection, check_changeable, check_detachable, check_parents, find, paths_of, progress,
};
use super::walk::{Node, SEARCH, WRITE, Walk, at, at_entry};
use crate::console::actions::{Subject, title};
use crate::console::messages::{Form, Json, PathRequest, Reply};
use crate::console::user::User;
use crate::files::{parent, refuse_snapshots};
use crate::http::{self, Failure};
use crate::sorted_dirs::PARALLEL;
use dfs_client::history::{Forecast, Loss, Progress};
use dfs_client::tree::TreeRemoval;
use dfs_client::{FileSystem, FsResult, Inode, InodeNo};
use futures::future::join_all;
use schemars::JsonSchema;
use serde::Serialize;

/// A request without a path names the root too.
fn is_root(path: &[u8]) -> bool {
    path.iter().all(|byte| *byte == b'/')
}

pub async fn delete(user: User, Form(request): Form<PathRequest>) -> Reply {
    if is_root(&request.path) {
        return Err(Failure::bad_request("The root cannot be deleted."));
    }
    check_new_path(&request.path)?;

    delete_all(&user, &[find(&user.fs, &request.path).await?]).await?;
    Ok(Json(()))
}

#[derive(Serialize, JsonSchema)]
pub struct Deleted {
    /// Percent-encoded.
    path: String,
    /// For `/api/restore-trash`. Null: the user's trash does not keep all of it.
    tree: Option<u64>,
}

pub async fn delete_entries(user: User, Form(selection): Form<Selection>) -> Reply<Vec<Deleted>> {
    let entries = selection.nodes(&user.fs).await?;
    let survey = delete_all(&user, &entries).await?;

    let mut deleted = Vec::new();
    for some in entries.chunks(PARALLEL) {
        for result in join_all(some.iter().map(|entry| find_in_trash(&user.fs, entry))).await {
            deleted.push(result.map_err(|error| Failure::from(error).after("All entries were deleted."))?);
        }
    }

    let lacks_room = survey.losses.iter().any(|loss| matches!(loss, Loss::BeyondAllowance(_)));
    for (entry, is_whole) in deleted.iter_mut().zip(survey.is_whole) {
        if lacks_room || !is_whole {
            entry.tree = None;
        }
    }
    Ok(Json(deleted))
}

#[derive(Serialize, JsonSchema)]
pub struct Outlook {
    /// For how many seconds at least the trash keeps what enters it. Null: nothing does.
    trash: Option<u64>,
    /// Why the user could not undo it, or what else it would destroy.
    warnings: Vec<String>,
}

pub async fn check_entries(User { fs, .. }: User, Form(selection): Form<Selection>) -> Reply<Outlook> {
    let entries = selection.nodes(&fs).await?;
    let Survey { forecast, losses, foreign, .. } = check(&fs, &entries, &Progress::default()).await?;

    let describe = |loss: &Loss| match loss {
        Loss::OlderHistory(_) => format!("The trash is full: {loss}."),
        _ => format!("This cannot be undone: {loss}."),
    };
    let mut warnings: Vec<_> = losses.iter().map(describe).collect();
    if foreign > 0 {
        warnings.push(format!(
            "You cannot undo this: other users own {foreign} of the files, and only they or root can restore them."
        ));
    }
    Ok(Json(Outlook { trash: forecast.retention_s(), warnings }))
}

async fn find_in_trash(fs: &FileSystem, node: &Node) -> FsResult<Deleted> {
    let newest = fs.list_trash(&node.path).newest_first().read(1).await?.pop();
    // If the trash is off, that may be an earlier file of this name.
    let own = newest.filter(|entry| {
        entry.path == node.path && entry.attr.is_some_and(|attr| attr.btime == node.inode.attr().btime)
    });
    Ok(Deleted {
        path: http::encode(&node.path),
        tree: own.and_then(|entry| entry.key).map(|key| key.number),
    })
}

async fn delete_all(user: &User, entries: &[Node]) -> Result<Survey, Failure> {
    let paths = paths_of(entries);
    let title = title("Deleting", &paths);
    let action = user.tenant.actions.begin(Subject::Delete(paths), title)?;
    let counter = action.progress();

    let survey = check(&user.fs, entries, &counter).await;
    let survey = survey.map_err(|failure| failure.after("Nothing was deleted."))?;
    counter.begin(Some(counter.stage().done));

    let fs = user.fs.for_tree_removal();
    for (whole, entry) in entries.iter().enumerate() {
        let mut part = 0;
        if let Err(error) = remove(&fs, entry, &mut part, &counter).await {
            return Err(Failure::from(error).after(progress("deleted", entries, whole, part)));
        }
    }
    Ok(survey)
}

/// An empty folder can be removed even if it cannot be read.
fn has_entries(node: &Node) -> bool {
    node.inode.is_dir() && node.inode.attr().size > 0
}

/// What the trash will do with the entries of a delete.
struct Survey {
    forecast: Forecast,
    losses: Vec<Loss>,
    /// The names that enter the trash of another user.
    foreign: u64,
    /// For each entry, whether all of it enters the trash of this user.
    is_whole: Vec<bool>,
}

impl Survey {
    /// Returns whether the name enters the user's trash.
    async fn add(&mut self, fs: &FileSystem, dir: &Inode, node: &Node) -> FsResult<bool> {
        let attr = node.inode.attr();
        let is_kept = self.forecast.add(InodeNo(dir.attr().ino), node.name(), attr).await?;
        let is_own = fs.cred().is_root() || fs.cred().uid == attr.uid;

        self.foreign += u64::from(is_kept && !is_own);
        Ok(is_kept && is_own)
    }
}

/// Finds what the masters would refuse, and what the trash would keep.
async fn check(fs: &FileSystem, entries: &[Node], counter: &Progress) -> Result<Survey, Failure> {
    let is_one_step = matches!(entries, [entry] if !entry.inode.is_dir());
    if !is_one_step {
        check_parents(fs, entries).await?;
    }

    let mut survey = Survey { forecast: fs.forecast(), losses: Vec::new(), foreign: 0, is_whole: Vec::new() };
    for top in entries {
        let mut walk = Walk::default();
        check_folder(top, &mut walk).await.map_err(at(&top.path))?;
        let mut is_whole = survey.add(fs, &find(fs, parent(&top.path)).await?.inode, top).await?;
        counter.advance(1);

        while let Some(page) = walk.next().await? {
            for entry in page.nodes(|_| true).await? {
                crate::s3::refuse_bucket_file(entry.name())?;
                check_detachable(fs, &page.dir.inode, &entry)?;
                check_folder(&entry, &mut walk).await.map_err(at(&entry.path))?;
                is_whole &= survey.add(fs, &page.dir.inode, &entry).await?;
                counter.advance(1);
            }
        }
        survey.is_whole.push(is_whole);
    }

    survey.losses = survey.forecast.losses().await?;
    Ok(survey)
}

async fn check_folder(node: &Node, walk: &mut Walk) -> FsResult<()> {
    if !node.inode.is_dir() {
        return Ok(());
    }

    // An empty folder may be a mirror's target.
    if has_entries(node) || node.inode.permits(WRITE | SEARCH).await? {
        check_changeable(&node.inode).await?;
    }
    if has_entries(node) {
        walk.enter(node);
    }
    refuse_snapshots(&node.inode).await
}

/// Counts the names that it removes below the entry.
async fn remove(fs: &FileSystem, top: &Node, removed: &mut u64, counter: &Progress) -> FsResult<()> {
    if has_entries(top) {
        let dir = fs.inode_by_number(InodeNo(top.inode.attr().ino)).await?;
        let mut removal = TreeRemoval::new(&dir, &top.path);
        let count = |_: Inode, _: &[u8], _| async {
            counter.advance(1);
            Ok(())
        };
        let emptied = removal.run_with(count, Err).await;
        *removed = removal.removed();
        emptied.map_err(at_entry)?;
    }

    counter.advance(1);
    fs.remove(&top.path).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_root_has_several_spellings() {
        assert_eq!(["", "/", "//", "/a"].map(|path| is_root(path.as_bytes())), [true, true, true, false]);
    }
}
