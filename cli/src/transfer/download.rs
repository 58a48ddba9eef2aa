//! Downloads to local files and pipes. A local file gets its final name only when it is complete.

use super::{Options, PIECE, PIECES_AT_ONCE, Progress, STEP, ranges, temporary_name};
use crate::error::{About, CliError};
use crate::file_access::{Listing, Remote, join};
use crate::{Result, format};
use bytes::Bytes;
use dfs_client::v1::{Attr, Kind};
use dfs_client::{InodeNo, OpenFile, OpenFlags};
use dfs_env::Env;
use futures::TryStreamExt;
use std::cell::RefCell;
use std::ffi::OsStr;
use std::fs::{File, FileTimes, Metadata, Permissions};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;

const READ: OpenFlags =
    OpenFlags { read: true, write: false, append: false, truncate: false, exec: false, sync: false };

/// The context of a download.
pub struct Download {
    pub remote: Remote,
    pub env: Env,
    pub options: Options,
    pub progress: Progress,
}

/// One entry of a tree that is being downloaded.
struct Job {
    attr: Attr,
    path: Vec<u8>,
    local: PathBuf,
}

impl Download {
    /// Downloads a file or, with `recursive`, a tree to `local`.
    pub async fn path(&self, path: &[u8], attr: &Attr, local: &Path) -> Result {
        match attr.kind() {
            Kind::Dir if self.options.recursive => self.tree(path, attr, local).await,
            Kind::Dir => Err(CliError::failed(format::name(path), "Is a directory (-r copies it)")),
            _ => self.download_entry(path, attr, &follow_file_link(local)?).await,
        }
    }

    /// Writes a whole file to a pipe. It may grow meanwhile: what is there is read to its end.
    pub async fn stream(&self, path: &[u8], attr: &Attr, output: &mut (impl AsyncWrite + Unpin)) -> Result {
        require_file(path, attr)?;
        let shown = format::name(path);
        let ino = InodeNo(attr.ino);
        let open = self.remote.client.open(&self.remote.cred, ino, READ).await.about(&shown)?;
        let copy = async {
            let size = self.remote.client.getattr(ino).await.about(&shown)?.size;
            let mut at = 0;
            loop {
                let block = self.remote.client.read(&open, at, STEP).await.about(&shown)?;
                if block.is_empty() {
                    output.flush().await.about("standard output")?;
                    return if at < size { Err(truncated_error(&shown)) } else { Ok(()) };
                }
                output.write_all(&block).await.about("standard output")?;
                at += block.len() as u64;
                self.progress.add_bytes(block.len() as u64);
            }
        };

        let copied = self.progress.stop.unless_interrupted(copy).await;
        let released = self.remote.client.release(Arc::clone(&open)).await.about(&shown);
        copied?;
        self.progress.file_done();
        released
    }

    /// One file or symlink.
    async fn download_entry(&self, path: &[u8], attr: &Attr, local: &Path) -> Result {
        let existing = std::fs::symlink_metadata(local).ok();
        if existing.is_some() && self.options.keep_existing {
            return Ok(());
        }

        if attr.kind() == Kind::Symlink {
            let target = self.remote.client.readlink(InodeNo(attr.ino)).await.about(format::name(path))?;
            let replaced = existing.is_some_and(|existing| existing.is_symlink());
            symlink(OsStr::from_bytes(&target), local, replaced, self.env.random()).about(local.display())?;
            self.progress.file_done();
            return Ok(());
        }

        require_file(path, attr)?;
        match std::fs::metadata(local) {
            Ok(meta) if meta.is_dir() => Err(CliError::failed(local.display(), "Is a directory")),
            // A device or a named pipe is written to, not replaced.
            Ok(meta) if !meta.is_file() => {
                // A named pipe opens only when it has a reader, which may be never.
                let opening =
                    async { tokio::fs::File::options().write(true).open(local).await.about(local.display()) };
                let mut output = self.progress.stop.unless_interrupted(opening).await?;
                self.stream(path, attr, &mut output).await
            }
            _ => self.download_file(path, attr, local).await,
        }
    }

    /// One regular file: under a temporary name, then renamed. One that it replaces leaves it its mode and
    /// owner.
    async fn download_file(&self, path: &[u8], attr: &Attr, local: &Path) -> Result {
        let shown = format::name(path);
        let Some(name) = local.file_name() else {
            return Err(CliError::failed(local.display(), "Is a directory"));
        };

        let part = temporary_name(name.as_bytes(), self.env.random());
        let part = local.with_file_name(OsStr::from_bytes(&part));
        let old = std::fs::symlink_metadata(local).ok().filter(Metadata::is_file);
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(old.as_ref().map_or(attr.mode, Metadata::mode) & 0o777)
            .open(&part)
            .about(local.display())?;

        let file = Arc::new(file);
        let work = async {
            let attr = self.copy_pieces(&shown, InodeNo(attr.ino), &file, local).await?;
            self.finish(&attr, &file, old.as_ref()).about(local.display())?;
            std::fs::rename(&part, local).about(local.display())
        };

        let result = self.progress.stop.unless_interrupted(work).await;
        if result.is_err()
            && let Err(error) = std::fs::remove_file(&part)
        {
            tracing::warn!(%error, part = %part.display(), "cannot remove a temporary file");
        }

        result?;
        self.progress.file_done();
        Ok(())
    }

    /// Size (a hole at the end was not written), owner, mode and times.
    fn finish(&self, attr: &Attr, file: &File, old: Option<&Metadata>) -> std::io::Result<()> {
        file.set_len(attr.size)?;
        if let Some(old) = old {
            copy_owner_and_mode(file, old)?;
        }
        if self.options.preserve { preserve_attributes(attr, file) } else { Ok(()) }
    }

    /// The data of a file, several pieces at a time; each has an open file of its own, so that each reads
    /// ahead. Answers the attributes as of the open: those in a directory's listing lack what others have
    /// written and not committed yet.
    async fn copy_pieces(&self, shown: &str, ino: InodeNo, file: &Arc<File>, local: &Path) -> Result<Attr> {
        let client = &self.remote.client;
        let open = client.open(&self.remote.cred, ino, READ).await.about(shown)?;
        let copy = async {
            let attr = client.getattr(ino).await.about(shown)?;
            let data = ranges::remote_data(client, &open, attr.size).await.about(shown)?;
            // What looks like a hole at the end may have been cut off meanwhile.
            let hole = data.last().map_or(0, |last| last.end) < attr.size;
            if hole && client.getattr(ino).await.about(shown)?.size < attr.size {
                return Err(truncated_error(shown));
            }

            let pieces = ranges::pieces(&data, PIECE);
            let is_single_piece = pieces.len() == 1;
            futures::stream::iter(pieces.into_iter().map(Ok))
                .try_for_each_concurrent(PIECES_AT_ONCE, |piece| {
                    let open = is_single_piece.then(|| Arc::clone(&open));
                    self.copy_piece(shown, ino, open, piece, file, local)
                })
                .await?;
            Ok(attr)
        };

        let copied = copy.await;
        let released = client.release(open).await.about(shown);
        let attr = copied?;
        released?;
        Ok(attr)
    }

    async fn copy_piece(
        &self,
        shown: &str,
        ino: InodeNo,
        given: Option<Arc<OpenFile>>,
        piece: Range<u64>,
        file: &Arc<File>,
        local: &Path,
    ) -> Result {
        let client = &self.remote.client;
        let own = match given {
            Some(_) => None,
            None => Some(client.open(&self.remote.cred, ino, READ).await.about(shown)?),
        };
        let Some(open) = given.as_ref().or(own.as_ref()) else { return Ok(()) };

        let copy = async {
            let mut at = piece.start;
            while at < piece.end {
                let want = usize::try_from(piece.end - at).map_or(STEP, |left| left.min(STEP));
                let block = client.read(open, at, want).await.about(shown)?;
                if block.is_empty() {
                    return Err(truncated_error(shown));
                }
                let length = block.len() as u64;
                write_block(file, at, block).await.about(local.display())?;
                at += length;
                self.progress.add_bytes(length);
            }

            Ok(())
        };

        let copied = copy.await;
        match own {
            Some(own) => copied.and(client.release(own).await.about(shown)),
            None => copied,
        }
    }

    /// Downloads a tree: one task walks and makes directories, several move files.
    async fn tree(&self, path: &[u8], attr: &Attr, local: &Path) -> Result {
        let directories = RefCell::new(Vec::new());
        let walk = |jobs| self.walk(path, attr, local, jobs, &directories);
        self.progress
            .tree(walk, |job: Job| async move { self.download_entry(&job.path, &job.attr, &job.local).await })
            .await?;

        if self.options.preserve {
            // Whatever was put into a directory changed its times. Those below come first: the mode of one
            // above may be in their way.
            for (attr, local) in directories.into_inner().iter().rev() {
                let kept = File::open(local).and_then(|directory| preserve_attributes(attr, &directory));
                self.progress.record(kept.about(local.display()));
            }
        }
        Ok(())
    }

    /// Makes the directories of a tree, notes them in `directories`, and sends what is in them.
    async fn walk(
        &self,
        path: &[u8],
        attr: &Attr,
        local: &Path,
        jobs: mpsc::Sender<Job>,
        directories: &RefCell<Vec<(Attr, PathBuf)>>,
    ) -> Result {
        let mut pending = vec![(*attr, path.to_vec(), local.to_owned(), None)];
        let mut first = true;
        while let Some((attr, path, local, rest)) = pending.pop() {
            let is_new = rest.is_none();
            let mut listing = rest.unwrap_or_else(|| Listing::new(InodeNo(attr.ino), &path));
            let listed = match make_directory(&local) {
                Ok(()) => listing.next_batch(&self.remote).await,
                Err(error) => Err(error),
            };
            let entries = match listed {
                Err(error) if first => return Err(error),
                Err(error) => {
                    self.progress.record(Err(error));
                    continue;
                }
                Ok(entries) => entries,
            };

            first = false;
            if is_new {
                directories.borrow_mut().push((attr, local.clone()));
            }
            if listing.has_more() {
                pending.push((attr, path.clone(), local.clone(), Some(listing)));
            }

            for entry in entries {
                if self.progress.stop.is_stopped() {
                    return Err(CliError::Interrupted);
                }

                // No server may lead us out of the directory.
                if entry.name.contains(&b'/') || matches!(&entry.name[..], b"" | b"." | b"..") {
                    self.progress.record(Err(CliError::failed(
                        format::name(&path),
                        "has an entry with an invalid name",
                    )));
                    continue;
                }

                let path = join(&path, &entry.name);
                let local = local.join(OsStr::from_bytes(&entry.name));
                let Some(attr) = entry.attr else {
                    self.progress
                        .record(Err(CliError::failed(format::name(&path), "vanished while it was copied")));
                    continue;
                };
                if attr.kind() == Kind::Dir {
                    pending.push((attr, path, local, None));
                } else if jobs.send(Job { attr, path, local }).await.is_err() {
                    return Ok(());
                }
            }
        }

        Ok(())
    }
}

/// Gives a file the owner and the mode of the one that it replaces, as far as that is possible: a disk of FAT
/// has one owner for all its files, and the root of a container cannot give any to those whom the container
/// does not know.
fn copy_owner_and_mode(file: &File, old: &Metadata) -> std::io::Result<()> {
    let new = file.metadata()?;
    // Only root can give files away.
    if new.uid() == 0
        && (new.uid(), new.gid()) != (old.uid(), old.gid())
        && let Err(error) = fchown(file, Some(old.uid()), Some(old.gid()))
    {
        tracing::warn!(%error, "a file that is replaced does not keep its owner");
    }

    if new.mode() & 0o777 != old.mode() & 0o777
        && let Err(error) = file.set_permissions(Permissions::from_mode(old.mode() & 0o777))
    {
        tracing::warn!(%error, "a file that is replaced does not keep its mode");
    }
    Ok(())
}

/// Gives a local file or directory the mode and the times of the remote one.
fn preserve_attributes(attr: &Attr, file: &File) -> std::io::Result<()> {
    file.set_permissions(Permissions::from_mode(attr.mode & 0o1777))?;
    let mut times = FileTimes::new();
    if let Some(atime) = attr.atime {
        times = times.set_accessed(atime.to_system());
    }
    if let Some(mtime) = attr.mtime {
        times = times.set_modified(mtime.to_system());
    }
    file.set_times(times)
}

/// A file ended before the size that it had when it was opened.
fn truncated_error(shown: &str) -> CliError {
    CliError::failed(shown, "became shorter while it was read")
}

/// Where a file goes whose local name the user gave: a symlink to a file stays, and what it leads to is
/// replaced. It may be /dev/stdout.
fn follow_file_link(local: &Path) -> Result<PathBuf> {
    if local.is_symlink() && local.is_file() {
        local.canonicalize().about(local.display())
    } else {
        Ok(local.to_owned())
    }
}

/// Makes a symlink. What replaces one is renamed over it, as a file is.
fn symlink(target: &OsStr, local: &Path, replaced: bool, random: u64) -> std::io::Result<()> {
    if !replaced {
        return std::os::unix::fs::symlink(target, local);
    }
    let name = temporary_name(local.file_name().unwrap_or_default().as_bytes(), random);
    let part = local.with_file_name(OsStr::from_bytes(&name));
    std::os::unix::fs::symlink(target, &part)?;
    let renamed = std::fs::rename(&part, local);
    if renamed.is_err()
        && let Err(error) = std::fs::remove_file(&part)
    {
        tracing::warn!(%error, part = %part.display(), "cannot remove a temporary symlink");
    }
    renamed
}

fn make_directory(local: &Path) -> Result {
    match std::fs::create_dir(local) {
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists && local.is_dir() => Ok(()),
        result => result.about(local.display()),
    }
}

fn require_file(path: &[u8], attr: &Attr) -> Result {
    match attr.kind() {
        Kind::File => Ok(()),
        Kind::Dir => Err(CliError::failed(format::name(path), "Is a directory")),
        kind => Err(CliError::failed(format::name(path), format!("is a {}, not a file", format::kind(kind)))),
    }
}

/// One positioned write, off the runtime's threads.
async fn write_block(file: &Arc<File>, at: u64, block: Bytes) -> std::io::Result<()> {
    let file = Arc::clone(file);
    tokio::task::spawn_blocking(move || file.write_all_at(&block, at)).await.map_err(std::io::Error::other)?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symlinks_to_files_are_followed() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let top = dir.path().canonicalize().expect("it is there");
        std::fs::write(top.join("file"), "").expect("written");
        for (link, target, place) in
            [("link", "file", "file"), ("dangling", "nothing", "dangling"), ("pipe", "/dev/null", "pipe")]
        {
            std::os::unix::fs::symlink(target, top.join(link)).expect("linked");
            assert_eq!(follow_file_link(&top.join(link)).expect("a place"), top.join(place));
        }
        assert_eq!(follow_file_link(&top.join("new")).expect("a place"), top.join("new"));
    }
}
