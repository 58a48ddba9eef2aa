//! Downloads to local files and pipes. A local file gets its final name only when it is complete.

use super::error::{About, Cause, Result, TransferError, failed};
use super::overlap::ClusterOperand;
use super::recheck::Recheck;
use super::{Access, Control, Options, STEP, bytes_of, local_access, ranges, refuse_overlap, temporary_name};
use crate::tree::{Walk, join};
use crate::{FileSystem, Inode, InodeNo, OpenFile, OpenFlags};
use bytes::Bytes;
use dfs_proto::checksum::crc32c_append;
use dfs_proto::posix::acl;
use dfs_proto::v1::{Attr, ErrorCode, Kind, Timestamp};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;
use std::cell::RefCell;
use std::ffi::OsStr;
use std::fs::{DirBuilder, File, FileTimes, Metadata, Permissions};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;

const READ: OpenFlags =
    OpenFlags { read: true, write: false, append: false, truncate: false, exec: false, sync: false };

/// The context of a download.
pub struct Download<'o> {
    /// The session and the user.
    pub fs: FileSystem,
    /// What is moved and kept.
    pub options: Options,
    /// Its progress and its stop.
    pub control: Control<'o>,
}

/// One entry of a tree that is being downloaded.
struct Job {
    attr: Attr,
    path: Vec<u8>,
    local: PathBuf,
}

impl Download<'_> {
    /// Downloads a file or, with `recursive`, a tree to `local`.
    pub async fn path(&self, path: &[u8], attr: &Attr, local: &Path) -> Result {
        if attr.kind() == Kind::Dir && !self.options.recursive {
            return Err(failed(path, Cause::NotRecursive));
        }

        refuse_overlap(&self.fs, local, ClusterOperand { attr: Some(*attr), ..ClusterOperand::default() })
            .await?;
        if attr.kind() == Kind::Dir {
            return self.tree(path, attr, local).await;
        }
        self.download_entry(path, attr, &follow_file_link(local)?).await
    }

    /// Writes a whole file to a pipe. It may grow meanwhile: what is there is read to its end. If it is
    /// rewritten, the call fails after the last byte.
    pub async fn stream(&self, path: &[u8], attr: &Attr, output: &mut (impl AsyncWrite + Unpin)) -> Result {
        self.require_readable_file(path, attr)?;
        let ino = InodeNo(attr.ino);
        let open = self.fs.client.open(&self.fs.cred, ino, READ).await.about(path)?;
        let copy = async {
            let before = self.fs.client.getattr(ino).await.about(path)?;
            let mut at = 0;
            let mut checksum = 0;
            loop {
                let block = self.fs.client.read(&open, at, STEP).await.about(path)?;
                if block.is_empty() {
                    break;
                }
                output.write_all(&block).await.map_err(TransferError::Output)?;
                at += block.len() as u64;
                checksum = crc32c_append(checksum, &block);
                self.control.observer.add_bytes(block.len() as u64);
            }

            output.flush().await.map_err(TransferError::Output)?;
            if at < before.size {
                return Err(failed(path, Cause::Shortened));
            }
            let recheck = Recheck { client: &self.fs.client, open: &open, path, before: &before };
            recheck.against_checksum(at, checksum).await
        };

        let copied = self.control.unless_interrupted(copy).await;
        let released = self.fs.client.release(Arc::clone(&open)).await.about(path);
        copied?;
        self.control.observer.file_done();
        released
    }

    fn require_readable_file(&self, path: &[u8], attr: &Attr) -> Result {
        match attr.kind() {
            Kind::File => self.fs.check_owner(attr, READ).about(path),
            Kind::Dir => Err(failed(path, ErrorCode::ErrorIsDir)),
            kind => Err(failed(path, Cause::NotFile(kind))),
        }
    }

    /// One file or symlink.
    async fn download_entry(&self, path: &[u8], attr: &Attr, local: &Path) -> Result {
        let existing = std::fs::symlink_metadata(local).ok();
        if existing.is_some() && self.options.keep_existing {
            return Ok(());
        }

        if attr.kind() == Kind::Symlink {
            let target = self.fs.client.readlink(InodeNo(attr.ino)).await.about(path)?;
            let replaced = existing.is_some_and(|existing| existing.is_symlink());
            symlink(OsStr::from_bytes(&target), local, replaced, rand::random()).about(bytes_of(local))?;
            if self.options.preserve {
                preserve_symlink_times(attr, local).about(bytes_of(local))?;
            }
            self.control.observer.file_done();
            return Ok(());
        }

        self.require_readable_file(path, attr)?;
        match std::fs::metadata(local) {
            Ok(meta) if meta.is_dir() => Err(failed(bytes_of(local), ErrorCode::ErrorIsDir)),
            // A device or a named pipe is written to, not replaced.
            Ok(meta) if !meta.is_file() => {
                // A named pipe opens only when it has a reader, which may be never.
                let opening =
                    async { tokio::fs::File::options().write(true).open(local).await.about(bytes_of(local)) };
                let mut output = self.control.unless_interrupted(opening).await?;
                self.stream(path, attr, &mut output).await
            }
            _ => self.download_file(path, attr, local).await,
        }
    }

    /// One regular file: under a temporary name, then renamed. One that it replaces leaves it its
    /// permissions.
    async fn download_file(&self, path: &[u8], attr: &Attr, local: &Path) -> Result {
        let Some(name) = local.file_name() else {
            return Err(failed(bytes_of(local), ErrorCode::ErrorIsDir));
        };

        let part = temporary_name(name.as_bytes(), rand::random());
        let part = local.with_file_name(OsStr::from_bytes(&part));
        let old = std::fs::symlink_metadata(local).ok().filter(Metadata::is_file);
        // The rename needs only the right to write the directory.
        if old.is_some() {
            let allowed = rustix::fs::accessat(CWD, local, rustix::fs::Access::WRITE_OK, AtFlags::EACCESS);
            allowed.map_err(std::io::Error::from).about(bytes_of(local))?;
        }

        let mode = if old.is_some() { 0o600 } else { self.without_acl(path, attr).await?.mode & 0o777 };
        let file = File::options()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(&part)
            .about(bytes_of(local))?;

        let file = Arc::new(file);
        let work = async {
            let inherited =
                old.as_ref().map(|old| take_over(&file, local, old)).transpose().about(bytes_of(local))?;

            let mut attr = self.copy_pieces(path, InodeNo(attr.ino), &file, local).await?;
            if self.options.preserve {
                attr = self.without_acl(path, &attr).await?;
            }
            if let Some(access) = inherited {
                attr.mode = access.preserved_mode(attr.mode, attr.gid);
            }
            self.finish(&attr, &file).about(bytes_of(local))?;
            std::fs::rename(&part, local).about(bytes_of(local))
        };

        let result = self.control.unless_interrupted(work).await;
        if result.is_err()
            && let Err(error) = std::fs::remove_file(&part)
        {
            tracing::warn!(%error, part = %part.display(), "cannot remove a temporary file");
        }

        result?;
        self.control.observer.file_done();
        Ok(())
    }

    /// The attributes for a copy, which does not get the ACL.
    async fn without_acl(&self, path: &[u8], attr: &Attr) -> Result<Attr> {
        let source = Inode { fs: self.fs.clone(), attr: *attr };
        let mode = source.mode_without_acl().await.about(path)?;
        Ok(Attr { mode, has_acl: false, ..*attr })
    }

    /// Size (a hole at the end was not written), mode and times.
    fn finish(&self, attr: &Attr, file: &File) -> std::io::Result<()> {
        file.set_len(attr.size)?;
        if self.options.preserve { preserve_attributes(attr, file) } else { Ok(()) }
    }

    /// The data of a file, several pieces at a time.
    /// Answers the attributes as of the open: those in a directory's listing lack what others have
    /// written and not committed yet.
    async fn copy_pieces(&self, path: &[u8], ino: InodeNo, file: &Arc<File>, local: &Path) -> Result<Attr> {
        let client = &self.fs.client;
        let open = client.open(&self.fs.cred, ino, READ).await.about(path)?;
        let copy = async {
            let attr = client.getattr(ino).await.about(path)?;
            let data = ranges::remote_data(client, &open, attr.size).await.about(path)?;
            // What looks like a hole at the end may have been cut off meanwhile.
            let hole = data.last().map_or(0, |last| last.end) < attr.size;
            if hole && client.getattr(ino).await.about(path)?.size < attr.size {
                return Err(failed(path, Cause::Shortened));
            }

            let open = &open;
            let copy_piece = |piece| async move {
                if !ranges::needs_own_readahead(&piece) {
                    return self.copy_piece(path, open, piece, file, local).await;
                }

                let own = client.open(&self.fs.cred, ino, READ).await.about(path)?;
                let copied = self.copy_piece(path, &own, piece, file, local).await;
                copied.and(client.release(own).await.about(path))
            };
            ranges::copy_pieces(&data, copy_piece).await?;

            Recheck { client, open, path, before: &attr }.against_file(&data, file, local).await?;
            Ok(attr)
        };

        let copied = copy.await;
        let released = client.release(open).await.about(path);
        let attr = copied?;
        released?;
        Ok(attr)
    }

    async fn copy_piece(
        &self,
        path: &[u8],
        open: &OpenFile,
        piece: Range<u64>,
        file: &Arc<File>,
        local: &Path,
    ) -> Result {
        let read = |at, wanted| async move { self.fs.client.read(open, at, wanted).await.about(path) };
        let write = |at, block| async move { write_block(file, at, block).await.about(bytes_of(local)) };
        let moved = |bytes| self.control.observer.add_bytes(bytes);

        let is_whole = ranges::copy_piece(piece, read, write, moved).await?;
        if is_whole { Ok(()) } else { Err(failed(path, Cause::Shortened)) }
    }

    /// Downloads a tree: one task walks and makes directories, several move files.
    async fn tree(&self, path: &[u8], attr: &Attr, local: &Path) -> Result {
        let directories = RefCell::new(Vec::new());
        let walk = |jobs| self.walk(path, attr, local, jobs, &directories);
        self.control
            .tree(walk, |job: Job| async move { self.download_entry(&job.path, &job.attr, &job.local).await })
            .await?;

        if self.options.preserve {
            // Whatever was put into a directory changed its times. Those below come first: the mode of one
            // above may be in their way.
            for (attr, local) in directories.into_inner().iter().rev() {
                let kept = File::open(local).and_then(|directory| preserve_attributes(attr, &directory));
                self.control.record(kept.about(bytes_of(local)));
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
        self.copy_directory(path, attr, local, directories).await?;

        let top = Inode { fs: self.fs.clone(), attr: *attr };
        let mut walk = Walk::of(top, (path.to_vec(), local.to_owned()));
        let mut is_first = true;
        while let Some(page) = walk.next_page().await {
            let (path, local) = page.note;
            let entries = match page.entries.about(&path) {
                Ok(entries) => entries,
                Err(error) if is_first => return Err(error),
                Err(error) => {
                    self.control.record(Err(error));
                    continue;
                }
            };

            is_first = false;
            for entry in entries {
                if self.control.is_stopped() {
                    return Err(TransferError::Interrupted);
                }

                // No server may lead us out of the directory.
                if entry.name.contains(&b'/') || matches!(&entry.name[..], b"" | b"." | b"..") {
                    self.control.record(Err(failed(&path, Cause::InvalidName)));
                    continue;
                }

                let path = join(&path, &entry.name);
                let local = local.join(OsStr::from_bytes(&entry.name));
                let Some(inode) = page.dir.listed(&entry) else {
                    self.control.record(Err(failed(&path, Cause::Vanished)));
                    continue;
                };

                if !inode.is_dir() {
                    if jobs.send(Job { attr: inode.attr, path, local }).await.is_err() {
                        return Ok(());
                    }
                } else if let Err(error) = self.copy_directory(&path, &inode.attr, &local, directories).await
                {
                    self.control.record(Err(error));
                } else {
                    walk.descend(inode, (path, local));
                }
            }
        }

        Ok(())
    }

    /// Makes one directory, and notes it in `directories`.
    async fn copy_directory(
        &self,
        path: &[u8],
        attr: &Attr,
        local: &Path,
        directories: &RefCell<Vec<(Attr, PathBuf)>>,
    ) -> Result {
        let attr = self.without_acl(path, attr).await?;
        make_directory(local, &attr)?;
        directories.borrow_mut().push((attr, local.to_owned()));
        Ok(())
    }
}

/// Gives a new file the group and the permissions of the one at `local`, and for root its owner.
fn take_over(file: &File, local: &Path, old: &Metadata) -> Result<Access, Cause> {
    let new = file.metadata()?;
    if (new.uid(), new.gid()) != (old.uid(), old.gid()) {
        // Even root may be refused: a container does not know all users.
        let changed =
            fchown(file, Some(old.uid()), Some(old.gid())).or_else(|_| fchown(file, None, Some(old.gid())));
        if let Err(error) = changed {
            tracing::debug!(%error, "a file that is replaced does not keep its group");
        }
    }

    let access = local_access(old, |value| rustix::fs::lgetxattr(local, acl::ACCESS, value))?;
    let new = file.metadata()?;
    let access = access.handed_to(new.uid(), new.gid())?;

    let replaced = match &access.acl {
        Some(value) => rustix::fs::fsetxattr(file, acl::ACCESS, value, XattrFlags::empty()),
        None => match rustix::fs::fremovexattr(file, acl::ACCESS) {
            Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(()),
            // A disk of FAT has one owner for all its files, and no ACLs.
            Err(Errno::PERM) if new.mode() == old.mode() => Ok(()),
            removed => removed,
        },
    };
    replaced.map_err(std::io::Error::from)?;

    if file.metadata()?.mode() & 0o777 != access.mode {
        file.set_permissions(Permissions::from_mode(access.mode))?;
    }
    Ok(access)
}

fn preserve_symlink_times(attr: &Attr, link: &Path) -> std::io::Result<()> {
    let timespec = |time: Timestamp| Timespec { tv_sec: time.seconds, tv_nsec: time.nanos.into() };
    let times = Timestamps {
        last_access: timespec(attr.atime.unwrap_or_default()),
        last_modification: timespec(attr.mtime.unwrap_or_default()),
    };
    Ok(rustix::fs::utimensat(CWD, link, &times, AtFlags::SYMLINK_NOFOLLOW)?)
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

/// Where a file goes whose local name the user gave: a symlink to a file stays, and what it leads to is
/// replaced. It may be /dev/stdout.
fn follow_file_link(local: &Path) -> Result<PathBuf> {
    if local.is_symlink() && local.is_file() {
        local.canonicalize().about(bytes_of(local))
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

/// The copy of a private directory is private. Without the owner's rights nothing could be put into it.
fn make_directory(local: &Path, original: &Attr) -> Result {
    match DirBuilder::new().mode(original.mode & 0o777 | 0o700).create(local) {
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists && local.is_dir() => Ok(()),
        result => result.about(bytes_of(local)),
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
