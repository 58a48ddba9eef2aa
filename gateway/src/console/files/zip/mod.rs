//! A folder as a ZIP file, which is written while the client reads it.
//!
//! What the user may not read is left out, and listed in a file of the archive. Any other failure breaks the
//! connection before the archive's directory, so that no program takes it for complete.

mod names;
mod writer;

use super::selection::{Selection, find};
use super::usage::usage_of;
use super::walk::{Node, READ, SEARCH, Walk, at, require};
use crate::console::content::set_disposition;
use crate::console::messages::{Form, text};
use crate::console::user::User;
use crate::files::{self, READ_STEP, found, is_reserved};
use crate::http::{self, Failure, Response};
use bytes::Bytes;
use dfs_client::{Attr, File, FileSystem, FsResult, InodeNo};
use futures::{StreamExt, TryStreamExt, stream};
use hyper::{Method, StatusCode};
use std::io;
use tokio::sync::mpsc;
use writer::{ENTRIES_MAX, Writer};

/// An archive has its own session with this cache. It reads everything once, and would fill its tenant's.
const CACHE_BYTES: u64 = 12 << 20;
/// So many files are opened at a time, and read if they are small.
const FILES_AT_ONCE: usize = 16;
const SMALL_FILE_MAX: u64 = 128 << 10;

pub async fn download(
    user: User,
    method: Method,
    Form(selection): Form<Selection>,
) -> Result<Response, Failure> {
    let dir = find(&user.fs, &selection.path).await?;
    dir.inode.check_listable().await.map_err(at(&dir.path))?;
    let name = if dir.name().is_empty() { "files".to_owned() } else { text(dir.name()) };

    let is_whole = selection.name.is_empty();
    let base = if is_whole { files::parent(&dir.path) } else { &dir.path }.len();
    let entries = if is_whole { vec![dir] } else { selection.nodes(&user.fs).await? };
    check(&entries).await?;

    let mut response = http::response("application/zip", http::stream(stream::empty()));
    set_disposition(&mut response, "attachment", &format!("{name}.zip"));
    if method == Method::HEAD {
        return Ok(response);
    }

    let fs = user.tenant.delegation.connect_with_cache(user.fs.cred(), CACHE_BYTES).await?;
    let (sender, mut receiver) = mpsc::channel(1);
    let task = tokio::spawn(async move {
        let result = write(&fs, entries, base, Writer::new(sender)).await;
        tokio::spawn(async move { fs.shutdown().await });
        result.inspect_err(|error| tracing::info!(%error, "a ZIP download was not finished"))
    });

    let pieces = stream::poll_fn(move |context| receiver.poll_recv(context)).map(Ok);
    let end = stream::once(async { task.await?.map(|()| Bytes::new()).map_err(io::Error::other) });
    *response.body_mut() = http::stream(pieces.chain(end));
    Ok(response)
}

/// Refuses while a status can still be sent. The masters do not count the entries of a snapshot.
async fn check(entries: &[Node]) -> Result<(), Failure> {
    let mut count = 0;
    for Node { path, inode } in entries {
        require(inode, READ).await.map_err(at(path))?;
        if inode.is_dir() && InodeNo(inode.attr().ino).is_live() {
            let usage = usage_of(inode).await.map_err(at(path))?;
            count += usage.files + usage.directories;
        }
    }

    if count >= ENTRIES_MAX {
        return Err(Failure::new(StatusCode::PAYLOAD_TOO_LARGE, writer::Error::TooMany.to_string()));
    }
    Ok(())
}

enum Source {
    Folder,
    File { file: File, attr: Box<Attr>, head: Bytes },
    Omitted(&'static str),
}

async fn open(node: &Node) -> FsResult<Source> {
    let inode = &node.inode;
    if !inode.is_dir() && !inode.is_file() {
        return Ok(Source::Omitted("a symlink or a special file"));
    }
    if !inode.permits(if inode.is_dir() { READ | SEARCH } else { READ }).await? {
        return Ok(Source::Omitted("permission denied"));
    }
    if inode.is_dir() {
        return Ok(Source::Folder);
    }

    let Some(file) = found(inode.read().await)? else { return Ok(Source::Omitted("deleted meanwhile")) };
    let attr = Box::new(file.stat().await?);
    let head =
        files::read_exact(&file, 0, if attr.size <= SMALL_FILE_MAX { attr.size as usize } else { 0 }).await?;
    Ok(Source::File { file, attr, head })
}

/// `base`: how many bytes of each path the archive leaves out.
async fn write(
    fs: &FileSystem,
    mut nodes: Vec<Node>,
    base: usize,
    mut zip: Writer,
) -> Result<(), writer::Error> {
    for node in &mut nodes {
        *node = find(fs, &node.path).await?;
    }

    let mut walk = Walk::default();
    loop {
        for some in nodes.chunks(FILES_AT_ONCE) {
            let sources = futures::future::join_all(some.iter().map(open)).await;
            for (node, source) in some.iter().zip(sources) {
                let path = &node.path[base..];
                match source.map_err(at(&node.path))? {
                    Source::Omitted(cause) => zip.omit(path, cause)?,
                    Source::Folder => {
                        zip.add_folder(path, node.inode.attr()).await?;
                        walk.enter(node);
                    }
                    Source::File { file, attr, head } => {
                        let offsets = stream::iter((head.len() as u64..attr.size).step_by(READ_STEP));
                        let rest = offsets.then(|offset| {
                            files::read_exact(
                                &file,
                                offset,
                                (attr.size - offset).min(READ_STEP as u64) as usize,
                            )
                        });
                        let data = stream::iter([Ok(head)]).chain(rest).map_err(at(&node.path)).boxed();
                        zip.add_file(path, &attr, data).await?;
                    }
                }
            }
        }

        let Some(dir) = walk.upcoming() else { return zip.finish(fs.now()).await };
        nodes.clear();
        match found(walk.next().await)?.flatten() {
            Some(page) => nodes = page.nodes(|entry| !is_reserved(&entry.name)).await?,
            None => zip.omit(&dir.path[base..], "deleted meanwhile")?,
        }
    }
}
