//! `dfs trash`: lists, restores and purges removed files.

use super::undo;
use crate::context::Context;
use crate::error::{About, CliError};
use crate::file_access::{Remote, components, join};
use crate::output::table;
use crate::typed_path::Needs;
use crate::{Result, format, json};
use dfs_client::history::Selection;
use dfs_client::v1::TrashEntry;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// List your removed files at and below a path, oldest first; root sees those of all users
    Ls {
        #[arg(default_value = "/")]
        path: OsString,
    },
    /// Bring back a removed file, or a removed directory with its tree; overwrites nothing
    Restore {
        path: OsString,
        /// Restore under this path instead
        #[arg(long, value_name = "PATH")]
        to: Option<OsString>,
        /// Also restore what was removed more than a minute before the rest
        #[arg(long)]
        all: bool,
        /// Restore only the entry with this id, instead of the newest
        #[arg(long, conflicts_with = "all")]
        id: Option<u64>,
    },
    /// Delete for good all that `ls` shows
    Empty {
        /// Default: /, unless that would delete entries outside the directory of `dfs cd`
        path: Option<OsString>,
    },
}

/// A path as the trash records it. It cannot be resolved, because its directories may be gone.
fn trash_path(path: &[u8]) -> Result<Vec<u8>> {
    let names = components(path);
    if path.is_empty() || names.iter().any(|name| name == b"..") {
        return Err(CliError::Usage("a path in the trash must not be empty or contain '..'".to_owned()));
    }
    Ok(names.iter().fold(Vec::new(), |path, name| join(&path, name)))
}

pub async fn run(context: &Context, remote: &Remote, command: Command) -> Result {
    let path = match &command {
        Command::Ls { path } | Command::Restore { path, .. } | Command::Empty { path: Some(path) } => {
            path.as_os_str()
        }
        Command::Empty { path: None } => OsStr::new("/"),
    };
    let history = remote.history();
    let shown = format::name(path.as_bytes());
    let typed = path.as_bytes();

    let mut path = trash_path(typed)?;
    if !typed.starts_with(b"/") {
        path = trash_path(&join(&remote.current_dir.get()?, typed))?;
    }

    // A path also has a meaning in the cluster if only the trash has something there.
    let is_literal = path.is_empty() || !history.trash(&path).await.about(&shown)?.is_empty();
    if !typed.starts_with(b"/") {
        let needs = if is_literal || matches!(command, Command::Empty { .. }) {
            Needs::Nothing
        } else {
            Needs::FormerEntry
        };
        path = trash_path(&remote.absolute(typed, needs).await?)?;
    } else if !is_literal {
        path = trash_path(&remote.absolute(typed, Needs::FormerEntry).await?)?;
    }

    match command {
        Command::Ls { .. } => {
            let entries = history.trash(&path).await.about(shown)?;
            if context.output.json {
                return context.output.value(&json::list::<_, json::TrashEntry>(&entries));
            }
            context.output.text(&table(
                &[">ID", "MODE", ">UID", ">SIZE", "REMOVED", "PATH"],
                &entries.iter().map(row).collect::<Vec<_>>(),
            ))
        }
        Command::Restore { to, all, id, .. } => {
            let to = match to {
                Some(to) => trash_path(&remote.absolute(to.as_bytes(), Needs::Parent).await?)?,
                None => path.clone(),
            };
            let selection = id.map_or(if all { Selection::All } else { Selection::Latest }, Selection::One);
            undo::report(context, history.restore_trash(&path, &to, selection).await.about(shown)?)
        }
        Command::Empty { path: given } => {
            let entries = history.trash(&path).await.about(&shown)?;
            if given.is_none() {
                refuse_entries_outside(&remote.current_dir.get()?, &entries)?;
            }

            let keys: Vec<_> = entries.iter().filter_map(|entry| entry.key).collect();
            history.purge(&keys).await.about(shown)?;
            context.output.summary(&json::Purged { purged: keys.len() }, &format!("{} purged", keys.len()))
        }
    }
}

/// Without a path, the user may mean the directory of `dfs cd`, as with `dfs ls`.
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
        attr.uid.to_string(),
        format::size(attr.size),
        format::local_time(entry.deleted),
        format::name(&entry.path),
    ]
}
