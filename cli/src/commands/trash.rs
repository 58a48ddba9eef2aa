//! `dfs trash`: lists, restores and purges removed files.

use super::undo;
use crate::context::Context;
use crate::current_dir::CWD_VARIABLE;
use crate::error::{About, CliError};
use crate::file_access::{Last, Remote, SYMLINKS_MAX, components, join, missing};
use crate::output::table;
use crate::typed_path::{Needs, normalized};
use crate::{Result, format, json};
use dfs_client::discovery::mount_table;
use dfs_client::history::{History, Selection, TrashListing};
use dfs_client::v1::{Kind, TrashEntry};
use dfs_client::{ErrorCode, FsError, InodeNo};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The entries that are printed or purged at a time.
const PAGE: usize = 4096;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// List your removed files at and below a path, oldest first; root sees those of all users
    Ls {
        #[arg(default_value = "/")]
        path: OsString,
        /// Show a removed tree as one entry
        #[arg(long)]
        trees: bool,
        /// Show at most this many entries
        #[arg(long, value_name = "COUNT")]
        limit: Option<usize>,
        /// Continue after the entry with this id
        #[arg(long, value_name = "ID")]
        after: Option<u64>,
    },
    /// Bring back a removed file, or a tree as it was before its last removal; overwrites nothing
    Restore {
        path: OsString,
        /// Restore under this path instead
        #[arg(long, value_name = "PATH")]
        to: Option<OsString>,
        /// Also restore what was deleted before that removal
        #[arg(long)]
        all: bool,
        /// Restore only the entry with this id, instead of the newest
        #[arg(long, conflicts_with = "all")]
        id: Option<u64>,
        /// Restore the tree with this id in `ls --trees`, instead of the newest
        #[arg(long, value_name = "ID", conflicts_with_all = ["all", "id"])]
        tree: Option<u64>,
        /// Restore the files that renames have replaced, instead of removed ones
        #[arg(long, conflicts_with_all = ["all", "id", "tree"])]
        replaced: bool,
    },
    /// Delete for good all that `ls` shows
    Empty {
        /// Default: /, unless that would delete entries outside the directory of `dfs pwd`
        path: Option<OsString>,
    },
}

/// An absolute path as the trash records it. Only what precedes a `..` is resolved, because the directories
/// may be gone. Those of a relative path may be gone even there.
async fn trash_path(remote: &Remote, absolute: &[u8], typed: &[u8]) -> Result<Vec<u8>> {
    if absolute.is_empty() {
        return Err(CliError::Usage("a path in the trash must not be empty".to_owned()));
    }

    let mut remaining = components(absolute);
    let mut path = b"/".to_vec();
    let mut links = 0;
    while let Some(name) = remaining.pop_front() {
        let next = normalized(&join(&path, &name));
        if name == b".." || !remaining.iter().any(|name| name == b"..") {
            path = next;
            continue;
        }

        match remote.resolve(&next, typed, Last::Keep).await?.and_then(|place| place.attr) {
            None if typed.starts_with(b"/") => return Err(missing(typed)),
            Some(link) if link.kind() == Kind::Symlink => {
                links += 1;
                if links > SYMLINKS_MAX {
                    return Err(FsError::from(ErrorCode::ErrorLoop)).about(format::name(typed));
                }

                let target = remote.client.readlink(InodeNo(link.ino)).await.about(format::name(typed))?;
                if target.starts_with(b"/") {
                    path = b"/".to_vec();
                }
                remaining = components(&target).into_iter().chain(remaining).collect();
            }
            _ => path = next,
        }
    }
    Ok(components(&path).iter().fold(Vec::new(), |path, name| join(&path, name)))
}

/// The path in the trash that the user means, by the rules of `typed_path.rs`. A path also makes sense in the
/// cluster if only the trash has something there.
async fn meant_path(remote: &Remote, typed: &[u8], is_purge: bool) -> Result<Vec<u8>> {
    let is_absolute = typed.starts_with(b"/");
    if is_absolute && components(typed).is_empty() {
        return Ok(Vec::new());
    }

    let prefers_cluster = !remote.is_personal && is_in_mount_beside_shell(typed);
    if prefers_cluster && let Some(literal) = literal_with_entries(remote, typed).await? {
        return Ok(literal);
    }

    let absolute = remote.absolute_as(typed, Needs::FormerEntry, Last::Keep).await?;
    let path = trash_path(remote, &absolute, typed).await?;
    let is_translated = is_absolute && absolute != typed;
    if prefers_cluster || !is_translated {
        return Ok(path);
    }

    // Users type a mount's paths all the time, so only a purge asks the trash about a removed first name.
    if remote.is_personal && !is_purge && !has_first_name(remote, typed).await {
        return Ok(path);
    }

    match literal_with_entries(remote, typed).await? {
        Some(literal) if literal != path => Err(CliError::Usage(format!(
            "'{}' is ambiguous: give {} for the mount's file, or set {CWD_VARIABLE}=/ for that path of \
             the trash",
            format::name(typed),
            format::name(&normalized(&path))
        ))),
        _ => Ok(path),
    }
}

/// Whether a path is in a mount of dfs that the shell is not in.
fn is_in_mount_beside_shell(typed: &[u8]) -> bool {
    let Some(point) = mount_table::dfs_mount_of(Path::new(OsStr::from_bytes(typed))) else { return false };
    let shells_mount = std::env::current_dir().ok().and_then(|dir| mount_table::dfs_mount_of(&dir));
    shells_mount != Some(point)
}

/// Whether the session's root has the first name of an absolute path.
async fn has_first_name(remote: &Remote, typed: &[u8]) -> bool {
    let Some(name) = components(typed).pop_front() else { return false };
    remote.number_at(&join(b"/", &name)).await.is_some()
}

/// An absolute path read as one of the cluster, if the user has entries there.
async fn literal_with_entries(remote: &Remote, typed: &[u8]) -> Result<Option<Vec<u8>>> {
    let Ok(literal) = trash_path(remote, typed, typed).await else { return Ok(None) };
    let entries = remote.history().list_trash(&literal).read(1).await.about(format::name(typed))?;
    Ok(if entries.is_empty() { None } else { Some(literal) })
}

pub async fn run(context: &Context, remote: &Remote, command: Command) -> Result {
    let path = match &command {
        Command::Ls { path, .. } | Command::Restore { path, .. } | Command::Empty { path: Some(path) } => {
            path.as_os_str()
        }
        Command::Empty { path: None } => OsStr::new("/"),
    };
    let history = remote.history();
    let shown = format::name(path.as_bytes());
    let path = meant_path(remote, path.as_bytes(), matches!(command, Command::Empty { .. })).await?;

    match command {
        Command::Ls { trees, limit, after, .. } => {
            let listing = history.list_trash(&path).trees(trees).after(after.unwrap_or(0));
            list(context, listing, limit.unwrap_or(usize::MAX), &shown).await
        }
        Command::Restore { to, all, id, tree, replaced, .. } => {
            let to = match to {
                Some(to) => {
                    let absolute = remote.absolute(to.as_bytes(), Needs::Parent).await?;
                    trash_path(remote, &absolute, to.as_bytes()).await?
                }
                None => path.clone(),
            };
            let selection = id.map_or(if all { Selection::All } else { Selection::Latest }, Selection::One);
            let outcome = match tree {
                Some(number) => history.restore_trash_tree(&path, &to, number).await,
                None if replaced => history.restore_replaced(&path, &to).await,
                None => history.restore_trash(&path, &to, selection).await,
            };
            undo::report(context, outcome.about(shown)?)
        }
        Command::Empty { path: given } => {
            let within = if given.is_none() { remote.working_dir().await? } else { Vec::new() };
            empty(context, history, &path, &within, &shown).await
        }
    }
}

async fn list(context: &Context, mut listing: TrashListing, limit: usize, shown: &str) -> Result {
    if context.output.json {
        let entries = listing.read(limit).await.about(shown)?;
        return context.output.value(&json::list::<_, json::TrashEntry>(&entries));
    }

    let mut printed = 0;
    loop {
        let entries = listing.read(PAGE.min(limit - printed)).await.about(shown)?;
        let rows: Vec<_> = entries.iter().map(row).collect();
        let text = table(&[">ID", "MODE", "OWNER", ">SIZE", "REMOVED", "PATH"], &rows);
        let without_headings = text.split_once('\n').map_or("", |(_, rows)| rows);
        context.output.text(if printed == 0 { &text } else { without_headings })?;

        printed += entries.len();
        if entries.len() < PAGE {
            return Ok(());
        }
    }
}

/// Purges the entries that exist when it begins, unless one is outside the directory `within`.
async fn empty(context: &Context, history: History<'_>, path: &[u8], within: &[u8], shown: &str) -> Result {
    let newest = history.list_trash(path).newest_first().read(1).await.about(shown)?;
    let end = newest.first().and_then(|entry| entry.key).map_or(0, |key| key.number + 1);
    let listing = || history.list_trash(path).before(end);

    if !components(within).is_empty() {
        visit(listing(), shown, async |entries| refuse_entries_outside(within, entries)).await?;
    }
    let listed = visit(listing(), shown, async |entries| {
        let keys: Vec<_> = entries.iter().filter_map(|entry| entry.key).collect();
        history.purge(&keys).await.about(shown)
    })
    .await?;

    let left = visit(listing(), shown, async |_| Ok(())).await?;
    let purged = listed.saturating_sub(left);
    context.output.summary(&json::Purged { purged }, &format!("{purged} purged"))?;
    if left > 0 {
        let cause = format!(
            "{left} entries stay while an alert protects them: an admin can end that with `dfs alerts clear`"
        );
        return Err(CliError::failed(shown, cause));
    }
    Ok(())
}

/// Calls `each` with every page. Returns the number of entries.
async fn visit(
    mut listing: TrashListing,
    shown: &str,
    each: impl AsyncFn(&[TrashEntry]) -> Result,
) -> Result<usize> {
    let mut count = 0;
    loop {
        let entries = listing.read(PAGE).await.about(shown)?;
        if entries.is_empty() {
            return Ok(count);
        }
        each(&entries).await?;
        count += entries.len();
    }
}

/// Without a path, the user may mean the working directory, as with `dfs ls`.
fn refuse_entries_outside(current: &[u8], entries: &[TrashEntry]) -> Result {
    let names = Vec::from(components(current));
    if entries.iter().all(|entry| Vec::from(components(&entry.path)).starts_with(&names)) {
        return Ok(());
    }

    let current = format::name(current);
    Err(CliError::Usage(format!(
        "the trash has entries outside the current directory: give the path {current}, or / for all"
    )))
}

fn row(entry: &TrashEntry) -> Vec<String> {
    let key = entry.key.unwrap_or_default();
    let attr = entry.attr.unwrap_or_default();
    vec![
        key.number.to_string(),
        format::mode(&attr),
        format::accounts::user_name(attr.uid),
        format::size(attr.size),
        format::local_time(entry.deleted),
        format::name(&entry.path),
    ]
}
