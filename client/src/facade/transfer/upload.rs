//! Uploads from local files and pipes. A file is written under a temporary name, flushed and renamed, so it
//! appears only when it is complete.

use super::error::{About, Cause, Result, TransferError, failed};
use super::overlap::ClusterOperand;
use super::source::Source;
use super::{Control, Options, STEP, bytes_of, is_bucket, local_access, refuse_overlap, temporary_name};
use crate::tree::join;
use crate::{FileSystem, Inode, InodeNo, OpenFile, OpenFlags, Privileges};
use bytes::Bytes;
use dfs_proto::posix::acl;
use dfs_proto::v1::{Attr, Create, ErrorCode, Kind, SetAttr, Timestamp};
use std::cell::RefCell;
use std::fs::{File, Metadata};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::mpsc;

/// The context of an upload.
pub struct Upload<'o> {
    /// The session and the user.
    pub fs: FileSystem,
    /// It applies to new files and directories, unless their modes are preserved.
    pub umask: u32,
    /// What is moved and kept.
    pub options: Options,
    /// Its progress and its stop.
    pub control: Control<'o>,
}

/// Where an upload goes.
pub struct Destination {
    /// The directory.
    pub parent: InodeNo,
    /// The name in it.
    pub name: Vec<u8>,
    /// What has that name now.
    pub attr: Option<Attr>,
    /// For errors.
    pub path: Vec<u8>,
}

/// One file of a tree that is being uploaded.
struct Job {
    local: PathBuf,
    place: Destination,
}

impl Upload<'_> {
    /// Uploads one local file or, with `recursive`, a tree. What is named on the command line is followed
    /// when it is a symlink; inside trees symlinks stay symlinks.
    pub async fn path(&self, local: &Path, place: Destination) -> Result {
        let meta = std::fs::metadata(local).about(bytes_of(local))?;
        if meta.is_dir() && !self.options.recursive {
            return Err(failed(bytes_of(local), Cause::NotRecursive));
        }

        let in_cluster = ClusterOperand { parent: Some(place.parent), attr: place.attr, referent: None };
        refuse_overlap(&self.fs, local, in_cluster).await?;
        if meta.is_dir() {
            return self.tree(local, place).await;
        }

        if meta.is_file() {
            return self.upload_file(local, &place).await;
        }
        if self.should_skip(&place)? {
            return Ok(());
        }

        // A named pipe opens only when it has a writer, which may be never.
        let opening = async { tokio::fs::File::open(local).await.about(bytes_of(local)) };
        let input = self.control.unless_interrupted(opening).await?;
        self.stream(input, &place, 0o666).await
    }

    /// Uploads one regular file.
    async fn upload_file(&self, local: &Path, place: &Destination) -> Result {
        if self.should_skip(place)? {
            return Ok(());
        }

        let file = File::open(local).about(bytes_of(local))?;
        let meta = file.metadata().about(bytes_of(local))?;
        let meta = &meta;
        let access = local_access(meta, |value| rustix::fs::fgetxattr(&file, acl::ACCESS, value));
        let mode = access.about(bytes_of(local))?.mode_without_acl();

        self.replace(place, mode, Some(meta), |open| async move {
            if meta.len() > 0 {
                self.copy_pieces(&Source::new(file, meta, local), &open).await
            } else {
                // Those of /proc say that they are empty, and are not.
                self.copy(
                    tokio::fs::File::from_std(file),
                    |error| failed(bytes_of(local), error),
                    &open,
                    place,
                )
                .await
            }
        })
        .await
    }

    /// Uploads what comes out of a pipe.
    pub async fn stream(&self, input: impl AsyncRead + Unpin, place: &Destination, mode: u32) -> Result {
        if self.should_skip(place)? {
            return Ok(());
        }
        self.replace(place, mode, None, |open| async move {
            self.copy(input, TransferError::Input, &open, place).await
        })
        .await
    }

    /// Writes what an input says until its end, and answers how much that was.
    async fn copy(
        &self,
        mut input: impl AsyncRead + Unpin,
        input_error: impl Fn(std::io::Error) -> TransferError,
        open: &OpenFile,
        place: &Destination,
    ) -> Result<u64> {
        let mut buffer = vec![0; STEP];
        let privileges = Privileges::of_writer(&self.fs.cred);
        let mut at = 0;
        loop {
            let filled = fill(&mut input, &mut buffer).await.map_err(&input_error)?;
            if filled == 0 {
                return Ok(at);
            }
            self.fs.client.write(open, at, &buffer[..filled], &privileges).await.about(&place.path)?;
            at += filled as u64;
            self.control.observer.add_bytes(filled as u64);
        }
    }

    /// Whether what is there stays.
    fn should_skip(&self, place: &Destination) -> Result<bool> {
        match &place.attr {
            Some(attr) if attr.kind() == Kind::Dir => Err(failed(&place.path, ErrorCode::ErrorIsDir)),
            Some(attr) if attr.kind() != Kind::File => Err(failed(&place.path, Cause::NotFile(attr.kind()))),
            existing => Ok(existing.is_some() && self.options.keep_existing),
        }
    }

    /// Makes a file under a temporary name, lets `fill` write it and answer its size, makes it durable and
    /// renames it.
    async fn replace<F: Future<Output = Result<u64>>>(
        &self,
        place: &Destination,
        mode: u32,
        meta: Option<&Metadata>,
        fill: impl FnOnce(Arc<OpenFile>) -> F,
    ) -> Result {
        // The rename needs only the right to write the directory.
        if let Some(attr) = place.attr {
            Inode { fs: self.fs.clone(), attr }.check_writable().await.about(&place.path)?;
        }

        let client = &self.fs.client;
        let cred = &self.fs.cred;
        let name = temporary_name(&place.name, rand::random());
        let request = Create {
            parent: place.parent.get(),
            name: name.clone().into(),
            kind: Kind::File.into(),
            // It is private until it has the permissions of the file that it replaces.
            mode: if place.attr.is_some() { 0o600 } else { mode },
            umask: if self.options.preserve { 0 } else { self.umask },
            exclusive: true,
            ..Create::default()
        };

        let flags = OpenFlags { write: true, ..OpenFlags::default() };
        let (entry, open) = client.create_open(cred, request, flags).await.about(&place.path)?;
        let work = async {
            if let Some(attr) = place.attr {
                let new = Inode { fs: self.fs.clone(), attr: entry.attr };
                new.take_over_from(&Inode { fs: self.fs.clone(), attr }).await.about(&place.path)?;
            }

            let size = fill(Arc::clone(&open)).await?;
            client.flush(&open).await.about(&place.path)?;
            self.finish(&entry.attr, size, mode, meta, place).await?;
            client
                .rename(cred, place.parent, &name, place.parent, &place.name, false, false)
                .await
                .about(&place.path)
        };

        let result = self.control.unless_interrupted(work).await;
        if result.is_err() {
            // The first error is what the user must hear of; a temporary file that stays is hidden, and named
            // so.
            if let Err(error) = client.unlink(cred, place.parent, &name).await {
                tracing::warn!(%error, name = %String::from_utf8_lossy(&name), "cannot remove a temporary file");
            } else {
                client.abandon_removed_file(&open);
            }
        }

        let released = client.release(open).await.about(&place.path);
        result?;
        released?;
        self.control.observer.file_done();
        Ok(())
    }

    /// Size (a hole at the end was not written), mode and times.
    async fn finish(
        &self,
        attr: &Attr,
        size: u64,
        mode: u32,
        meta: Option<&Metadata>,
        place: &Destination,
    ) -> Result {
        let kept = meta.filter(|_| self.options.preserve);
        let now = self.fs.client.getattr(InodeNo(attr.ino)).await.about(&place.path)?;
        if now.size == size && kept.is_none() {
            return Ok(());
        }

        let mut change = SetAttr {
            ino: attr.ino,
            size: (now.size != size).then_some(size),
            by_handle: true,
            ..kept.map(|meta| preserved(meta, mode)).unwrap_or_default()
        };
        if let Some(source) = kept
            && place.attr.is_some()
        {
            let inherited = Inode { fs: self.fs.clone(), attr: now }.access().await.about(&place.path)?;
            change.mode = change.mode.map(|mode| inherited.preserved_mode(mode, source.gid()));
        }
        self.fs.client.setattr(&self.fs.cred, change).await.about(&place.path).map(drop)
    }

    /// The data of a regular file, several pieces at a time.
    async fn copy_pieces(&self, source: &Source<'_>, open: &OpenFile) -> Result<u64> {
        let privileges = &Privileges::of_writer(&self.fs.cred);
        let write = |at, block: Bytes| async move {
            self.fs.client.write(open, at, &block, privileges).await.about(source.path).map(drop)
        };
        source.read_unchanged(write, |bytes| self.control.observer.add_bytes(bytes)).await
    }

    /// Uploads a tree: one task walks and makes directories, several move files.
    async fn tree(&self, local: &Path, place: Destination) -> Result {
        let directories = RefCell::new(Vec::new());
        let walk = |jobs| self.walk(local, place, jobs, &directories);
        self.control
            .tree(walk, |job: Job| async move { self.upload_entry(&job.local, &job.place).await })
            .await?;
        if self.options.preserve {
            // Whatever was put into a directory changed its times, and needed the right to.
            for (ino, local) in directories.into_inner() {
                self.control.record(self.preserve_attributes(ino, &local).await);
            }
        }
        Ok(())
    }

    /// Gives a directory the mode and the times of the local one. A bucket keeps its mode.
    async fn preserve_attributes(&self, ino: InodeNo, local: &Path) -> Result {
        let meta = std::fs::metadata(local).about(bytes_of(local))?;
        let mode = directory_mode(local, &meta)?;
        let mut change = SetAttr { ino: ino.get(), ..preserved(&meta, mode) };

        let dir = self.fs.inode_by_number(ino).await.about(bytes_of(local))?;
        if change.mode != Some(dir.attr.mode) && is_bucket(&dir).await.about(bytes_of(local))? {
            change.mode = None;
        }
        self.fs.client.setattr(&self.fs.cred, change).await.about(bytes_of(local)).map(drop)
    }

    /// Makes the directories of a tree, notes them in `directories`, and sends what is in them. An error
    /// ends a directory, not the walk.
    async fn walk(
        &self,
        local: &Path,
        place: Destination,
        jobs: mpsc::Sender<Job>,
        directories: &RefCell<Vec<(InodeNo, PathBuf)>>,
    ) -> Result {
        let mut pending = vec![(local.to_owned(), place)];
        let mut first = true;
        while let Some((local, place)) = pending.pop() {
            let listed = self.ensure_directory(&local, &place).await;
            let (ino, is_new, names) = match listed {
                // Nothing can be done when even the top fails.
                Err(error) if first => return Err(error),
                Err(error) => {
                    self.control.record(Err(error));
                    continue;
                }
                Ok(listed) => listed,
            };

            first = false;
            directories.borrow_mut().push((ino, local.clone()));
            for name in names {
                if self.control.is_stopped() {
                    return Err(TransferError::Interrupted);
                }

                let child = local.join(&name);
                let path = join(&place.path, name.as_bytes());
                let found = if is_new { Ok(None) } else { self.lookup(ino, name.as_bytes(), &path).await };
                let attr = match found {
                    Ok(attr) => attr,
                    Err(error) => {
                        self.control.record(Err(error));
                        continue;
                    }
                };

                let place = Destination { parent: ino, name: name.into_vec(), attr, path };
                if std::fs::symlink_metadata(&child).is_ok_and(|meta| meta.is_dir()) {
                    pending.push((child, place));
                } else if jobs.send(Job { local: child, place }).await.is_err() {
                    return Ok(());
                }
            }
        }

        Ok(())
    }

    async fn lookup(&self, parent: InodeNo, name: &[u8], path: &[u8]) -> Result<Option<Attr>> {
        match self.fs.client.lookup(&self.fs.cred, parent, name).await {
            Ok(attr) => Ok(Some(attr)),
            Err(error) if error.code == ErrorCode::ErrorNotFound => Ok(None),
            Err(error) => Err(error).about(path),
        }
    }

    /// Makes a directory unless it is there. Answers it, whether it is new, and the names in the local one.
    async fn ensure_directory(
        &self,
        local: &Path,
        place: &Destination,
    ) -> Result<(InodeNo, bool, Vec<std::ffi::OsString>)> {
        let meta = std::fs::metadata(local).about(bytes_of(local))?;
        let mut names = std::fs::read_dir(local)
            .and_then(|entries| {
                entries.map(|entry| Ok(entry?.file_name())).collect::<std::io::Result<Vec<_>>>()
            })
            .about(bytes_of(local))?;
        names.sort();

        if let Some(attr) = &place.attr {
            if attr.kind() != Kind::Dir {
                return Err(failed(&place.path, ErrorCode::ErrorNotDir));
            }
            return Ok((InodeNo(attr.ino), false, names));
        }

        let request = Create {
            parent: place.parent.get(),
            name: place.name.clone().into(),
            kind: Kind::Dir.into(),
            // Without the owner's rights nothing could be put into it.
            mode: directory_mode(local, &meta)? | 0o700,
            umask: if self.options.preserve { 0 } else { self.umask },
            exclusive: true,
            ..Create::default()
        };

        let created = self.fs.client.create(&self.fs.cred, request).await.about(&place.path)?;
        Ok((InodeNo(created.attr.ino), true, names))
    }

    /// One entry of a tree that is not a directory.
    async fn upload_entry(&self, local: &Path, place: &Destination) -> Result {
        let meta = std::fs::symlink_metadata(local).about(bytes_of(local))?;
        if meta.is_file() {
            return self.upload_file(local, place).await;
        }

        if !meta.is_symlink() {
            return Err(failed(bytes_of(local), Cause::Special));
        }

        let replaced = match &place.attr {
            Some(_) if self.options.keep_existing => return Ok(()),
            Some(old) if old.kind() != Kind::Symlink => {
                return Err(failed(&place.path, ErrorCode::ErrorExists));
            }
            old => old.is_some(),
        };

        let client = &self.fs.client;
        let cred = &self.fs.cred;
        // What replaces one is renamed over it, as a file is.
        let name = if replaced { temporary_name(&place.name, rand::random()) } else { place.name.clone() };
        let target = std::fs::read_link(local).about(bytes_of(local))?;

        let request = Create {
            parent: place.parent.get(),
            name: name.clone().into(),
            kind: Kind::Symlink.into(),
            mode: 0o777,
            target: target.into_os_string().into_vec().into(),
            exclusive: true,
            ..Create::default()
        };
        let link = client.create(cred, request).await.about(&place.path)?;

        if replaced {
            let renamed =
                client.rename(cred, place.parent, &name, place.parent, &place.name, false, false).await;
            if renamed.is_err()
                && let Err(error) = client.unlink(cred, place.parent, &name).await
            {
                tracing::warn!(%error, name = %String::from_utf8_lossy(&name), "cannot remove a temporary symlink");
            }
            renamed.about(&place.path)?;
        }
        if self.options.preserve {
            let times = SetAttr { ino: link.attr.ino, mode: None, ..preserved(&meta, 0) };
            client.setattr(cred, times).await.about(&place.path)?;
        }

        self.control.observer.file_done();
        Ok(())
    }
}

/// The permission bits for the copy of a local directory, which does not get the ACL.
fn directory_mode(local: &Path, meta: &Metadata) -> Result<u32> {
    let access = local_access(meta, |value| rustix::fs::getxattr(local, acl::ACCESS, value));
    Ok(access.about(bytes_of(local))?.mode_without_acl())
}

/// The permission bits `mode`, with the sticky bit and the times of a local file or directory. What
/// set-user-id and set-group-id mean depends on an owner that is not kept.
fn preserved(meta: &Metadata, mode: u32) -> SetAttr {
    let stamp = |seconds, nanos: i64| Timestamp { seconds, nanos: u32::try_from(nanos).unwrap_or(0) };
    SetAttr {
        mode: Some(meta.mode() & 0o1000 | mode),
        atime: Some(stamp(meta.atime(), meta.atime_nsec())),
        mtime: Some(stamp(meta.mtime(), meta.mtime_nsec())),
        ..SetAttr::default()
    }
}

/// Fills the buffer as far as the input goes; a pipe gives a few KiB at a time.
pub async fn fill(input: &mut (impl AsyncRead + Unpin), buffer: &mut [u8]) -> std::io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match input.read(&mut buffer[filled..]).await? {
            0 => break,
            got => filled += got,
        }
    }
    Ok(filled)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_pipes_small_pieces_become_whole_blocks() {
        let (mut writer, mut reader) = tokio::io::duplex(3);
        let writing = tokio::spawn(async move {
            tokio::io::AsyncWriteExt::write_all(&mut writer, b"0123456789").await.expect("written");
        });
        let mut buffer = [0; 8];
        assert_eq!(fill(&mut reader, &mut buffer).await.expect("read"), 8);
        assert_eq!(&buffer, b"01234567");
        assert_eq!(fill(&mut reader, &mut buffer).await.expect("read"), 2);
        assert_eq!(fill(&mut reader, &mut buffer).await.expect("read"), 0);
        writing.await.expect("ended");
    }
}
