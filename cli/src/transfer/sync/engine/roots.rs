//! The start of a transfer: finds the sources, and decides where they go.
//!
//! A directory's place does not depend on whether the target exists, so a repeated command nests nothing.

use super::link_table::Links;
use super::state::{ENTRIES_AT_ONCE, Engine, Item, Slots, TargetDir, below};
use crate::error::{About, CliError};
use crate::file_access::missing;
use crate::json::TransferAction;
use crate::transfer::sync::operands::{Operand, Request, as_path};
use crate::transfer::sync::options::Options;
use crate::transfer::sync::report::Report;
use crate::transfer::sync::temporary;
use crate::transfer::sync::tree::{Detail, InodeOf, Shape, Tree};
use crate::{Result, format};
use futures::{StreamExt, stream};
use std::cell::Cell;
use std::collections::HashSet;
use std::os::unix::ffi::OsStrExt;
use std::rc::Rc;
use tokio::sync::{OnceCell, RwLock};
use tokio::task::LocalSet;

/// Reports the failures of single files, and returns one that prevents the whole transfer.
pub async fn run<S: Tree, T: Tree>(source: S, target: T, request: Request, report: Rc<Report>) -> Result {
    let detail = if request.options.archive { Detail::Full } else { Detail::Basic };
    let source_detail = if request.options.archive { Detail::Full } else { Detail::Access };
    let mut roots = Vec::new();
    for operand in &request.sources {
        roots.extend(report.record(find_root(&source, operand, &request.options, source_detail).await));
    }

    let lacks_a_source = roots.len() < request.sources.len();
    roots.retain(|root| root.path.is_empty() || !request.options.excludes(&root.path, root.inode.is_dir()));
    if roots.is_empty() {
        return Ok(());
    }

    let (top, top_path) = find_top(&target, &request, &mut roots, &report).await?;
    let engine = Rc::new(Engine {
        source,
        target,
        options: request.options,
        report,
        detail,
        source_detail,
        roots,
        top,
        top_path,
        slots: Slots::default(),
        links: Links::default(),
        flags_lock: RwLock::new(()),
        source_is_listable: OnceCell::new(),
        listing_has_failed: Cell::new(lacks_a_source),
    });
    LocalSet::new().run_until(engine.sync_roots()).await;
    Ok(())
}

async fn find<T: Tree>(tree: &T, path: &[u8], follow: bool, detail: Detail) -> Result<Option<InodeOf<T>>> {
    let Some(handle) = tree.resolve(path, follow).await? else { return Ok(None) };
    tree.inspect(&handle, detail).await.about(format::name(path)).map(Some)
}

async fn find_root<S: Tree>(
    source: &S,
    operand: &Operand,
    options: &Options,
    detail: Detail,
) -> Result<Item<S>> {
    let origin = format::name(&operand.path);
    let follow = operand.is_followed(options);
    let inode = find(source, &operand.path, follow, detail).await?.ok_or_else(|| missing(&operand.path))?;

    if inode.is_dir() && !options.recursive {
        return Err(CliError::failed(origin, "Is a directory (-r copies it)"));
    }
    if operand.name.is_none() && !inode.is_dir() {
        return Err(CliError::failed(origin, "Not a directory"));
    }
    Ok(Item { inode, origin, path: operand.name.clone().unwrap_or_default() })
}

/// Finds or creates the directory that receives the roots, and returns it with its path. A single file may
/// take the target's name instead.
async fn find_top<S: Tree, T: Tree>(
    tree: &T,
    request: &Request,
    roots: &mut [Item<S>],
    report: &Report,
) -> Result<(Option<InodeOf<T>>, Vec<u8>)> {
    let Request { sources, target, options } = request;
    let shown = format::name(&target.path);
    let existing = find(tree, &target.path, true, Detail::Basic).await?;
    if existing.as_ref().is_some_and(InodeOf::<T>::is_dir) {
        return Ok((existing, target.path.clone()));
    }

    let path = as_path(&target.path);
    let (parent_path, name) = path.parent().zip(path.file_name()).ok_or_else(|| missing(&target.path))?;
    let parent_path = parent_path.as_os_str().as_bytes();
    let parent = find(tree, &below(parent_path, b"."), true, Detail::Basic).await?;
    let parent = parent.ok_or_else(|| missing(&target.path))?;

    let is_dir = roots[0].inode.is_dir();
    let takes_name = if is_dir { options.previews_plain_copy } else { target.name.is_some() };
    if sources.len() == 1 && takes_name {
        roots[0].path = name.as_bytes().to_vec();
        return Ok((Some(parent), parent_path.to_vec()));
    }
    if existing.is_some() || options.previews_plain_copy {
        return Err(CliError::failed(shown, "Not a directory"));
    }

    report.changed(TransferAction::Mkdir, &target.path);
    if options.dry_run {
        return Ok((None, target.path.clone()));
    }
    let original = roots.iter().find(|root| root.path.is_empty());
    let mode = original.map_or(0o777, |root| super::settle::initial_mode(&root.inode, options.keeps_modes));
    let created =
        tree.create(&parent.handle, name.as_bytes(), &Shape::DIRECTORY, mode).await.about(&shown)?;
    Ok((Some(tree.inspect(&created, Detail::Basic).await.about(&shown)?), target.path.clone()))
}

impl<S: Tree, T: Tree> Engine<S, T> {
    async fn sync_roots(self: &Rc<Self>) {
        // Unless it is the copy of a source, the top keeps its flags and its mode.
        let writable = OnceCell::from(());
        let top = Rc::new(TargetDir { inode: self.top.clone(), path: Vec::new(), is_new: false, writable });
        if let Err(error) = self.remove_leftovers_of_roots(&top).await {
            // A drop box can be written, but not listed.
            tracing::debug!(?error, "cannot look for temporary files");
        }

        // Of several sources for one name, the first wins.
        let mut names = HashSet::new();
        let roots: Vec<_> =
            self.roots.iter().filter(|root| names.insert(&root.path) || root.inode.is_dir()).collect();
        for group in roots.chunk_by(|one, next| !one.inode.is_dir() && !next.inode.is_dir()).rev() {
            let sync = async |root: &&Item<S>| {
                let root = Item::clone(root);
                if root.inode.is_dir() {
                    self.directory_task(root, &top).await;
                } else {
                    self.report.record(self.sync_entry(root, &top).await);
                }
            };
            stream::iter(group).for_each_concurrent(ENTRIES_AT_ONCE, &sync).await;
        }
    }

    /// Other temporary files in the top may belong to commands that are still running.
    async fn remove_leftovers_of_roots(self: &Rc<Self>, top: &TargetDir<T>) -> Result {
        let files = self.roots.iter().filter(|root| !root.inode.is_dir());
        let stems: HashSet<_> = files.map(|root| temporary::stem(&root.path)).collect();
        if !stems.is_empty() {
            let is_leftover =
                async |name: &[u8]| Ok(temporary::parse(name).is_some_and(|stem| stems.contains(stem)));
            self.remove_entries(top, is_leftover).await?;
        }
        Ok(())
    }
}
