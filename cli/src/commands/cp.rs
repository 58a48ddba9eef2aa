//! `dfs cp`: copies inside the cluster. A copy refers to the chunks of its source until either file is
//! changed.

use crate::context::Context;
use crate::each::{Each, Written};
use crate::error::{About, CliError, print_error};
use crate::file_access::{Last, Place, Remote, base_name, ends_with_dot, join, missing};
use crate::{Result, format, json};
use dfs_client::tree::{self, Original, TreeCopy};
use dfs_client::v1::{Attr, Create, ErrorCode, Kind, SetAttr};
use dfs_client::{FsResult, InodeNo, OpenFlags};
use std::cell::Cell;
use std::collections::HashSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

const READ: u32 = 4;

#[derive(clap::Args, Debug)]
pub struct Args {
    #[arg(required = true, value_name = "SOURCE")]
    sources: Vec<OsString>,
    /// An existing directory, or the new name of a single source
    target: OsString,
    /// Include directories and their contents; symlinks are copied as symlinks
    #[arg(short, short_alias = 'R', long, default_value_if("archive", "true", "true"))]
    recursive: bool,
    /// Keep owners, modes, times, extended attributes and storage policies, as far as you may set them
    #[arg(short, long, default_value_if("archive", "true", "true"))]
    preserve: bool,
    /// As -rp, but fails if an owner or a group cannot be kept. Hard links become separate files
    #[arg(short, long)]
    archive: bool,
    /// Do not overwrite existing files
    #[arg(short, long)]
    no_clobber: bool,
}

struct Copier<'c> {
    remote: &'c Remote,
    args: &'c Args,
    files: Cell<u64>,
    bytes: Cell<u64>,
    /// The directory that is being copied.
    top: Cell<Option<u64>>,
    has_lost_owner: Cell<bool>,
}

/// A directory whose entries and attributes are still to be copied.
#[derive(Clone)]
struct PendingDir {
    source: Attr,
    copy: Attr,
    place: Place,
}

pub async fn run(context: &Context, remote: &Remote, args: Args) -> Result {
    let into_dir = remote.is_target_dir(args.sources.len(), args.target.as_bytes()).await?;
    let copier = Copier {
        remote,
        args: &args,
        files: Cell::new(0),
        bytes: Cell::new(0),
        top: Cell::new(None),
        has_lost_owner: Cell::new(false),
    };
    let mut each = Each::new();
    let mut written = Written::default();

    for source in &args.sources {
        each.record(copier.copy_argument(source.as_bytes(), into_dir, &mut written).await)?;
    }

    each.failed |= copier.has_lost_owner.get();
    let files = copier.files.get();
    let bytes = copier.bytes.get();
    context.output.summary(
        &json::Copied { files, bytes, ok: !each.failed },
        &format!("copied {files} file(s), {}", format::size(bytes)),
    )?;
    each.finish()
}

impl tree::Copier for Copier<'_> {
    type Dir = PendingDir;
    type Error = CliError;

    fn number_of(dir: &PendingDir) -> InodeNo {
        InodeNo(dir.copy.ino)
    }

    async fn copy(&self, original: &Original, into: &PendingDir) -> Result<Option<PendingDir>> {
        let parent = Self::number_of(into);
        let name = original.name.clone();
        let path = join(&into.place.path, &name);
        let attr = match self.remote.client.lookup(&self.remote.cred, parent, &name).await {
            Err(error) if error.code == ErrorCode::ErrorNotFound => None,
            found => Some(found.about(format::name(&path))?),
        };
        self.copy_inode(*original.inode.attr(), &original.path, Place { parent, name, attr, path }).await
    }

    async fn finish(&self, dir: PendingDir) -> Result {
        self.set_attributes(&dir).await.about(dir.place.shown())
    }
}

impl Copier<'_> {
    async fn copy_argument(&self, path: &[u8], into_dir: bool, written: &mut Written) -> Result {
        let remote = self.remote;
        let target = self.args.target.as_bytes();
        let (from, source) =
            remote.existing(path, if self.args.recursive { Last::Keep } else { Last::Follow }).await?;
        if from.is_dir() && !self.args.recursive {
            return Err(CliError::failed(from.shown(), "Is a directory (-r copies it)"));
        }

        let last = if source.kind() == Kind::Symlink { Last::Keep } else { Last::Follow };
        let place = match base_name(path) {
            // "dir/." stands for the directory's contents.
            Some(name) if into_dir && !ends_with_dot(path) => remote.walk_below(target, &name, last).await?,
            _ => remote.walk(target, last).await?,
        };
        let names_missing_dir = place.attr.is_none() && place.path.ends_with(b"/");
        if !from.is_dir() && names_missing_dir {
            return Err(missing(&place.path));
        }

        if !from.is_dir() {
            written.claim(path, &place.path)?;
        }

        if from.is_dir() && self.is_below(&place, &source).await.about(place.shown())? {
            return Err(CliError::failed(from.shown(), "cannot be copied into itself"));
        }

        self.top.set(Some(source.ino));
        let Some(copy) = self.copy_inode(source, &from.path, place).await? else { return Ok(()) };
        let top = remote.inode(&source, &from.path).await?;
        let mut each = Each::new();
        TreeCopy::new(self, &top, &from.path, copy).run(|error| each.report(error)).await?;
        each.finish()
    }

    async fn is_below(&self, place: &Place, top: &Attr) -> FsResult<bool> {
        let mut dir = place.attr.filter(|_| place.is_dir()).map_or(place.parent, |attr| InodeNo(attr.ino));
        let mut seen = HashSet::from([InodeNo::ROOT]);
        while dir.get() != top.ino && seen.insert(dir) {
            dir = InodeNo(self.remote.client.lookup(&self.remote.cred, dir, b"..").await?.ino);
        }
        Ok(dir.get() == top.ino)
    }

    async fn copy_inode(&self, source: Attr, source_path: &[u8], place: Place) -> Result<Option<PendingDir>> {
        let subject = format!("{} to {}", format::name(source_path), place.shown());
        match place.attr {
            Some(_) if self.args.no_clobber && source.kind() != Kind::Dir => return Ok(None),
            Some(old) if old.ino == source.ino => {
                return Err(CliError::failed(subject, "they are the same file"));
            }
            // The copy of `a/a` into the parent of `a` would change files before they are read.
            Some(old) if Some(old.ino) == self.top.get() => {
                return Err(CliError::failed(subject, "the copy would overwrite its source"));
            }
            Some(old) if old.kind() != source.kind() => {
                return Err(CliError::failed(
                    subject,
                    format!(
                        "a {} cannot replace a {}",
                        format::kind(source.kind()),
                        format::kind(old.kind())
                    ),
                ));
            }
            _ => {}
        }

        let copy = self.create_copy(&source, &place).await.about(&subject)?;
        if source.kind() == Kind::Dir {
            return Ok(Some(PendingDir { source, copy, place }));
        }

        if self.args.preserve {
            self.remote.history().clone_attrs(&source, &copy).await.about(&subject)?;
            let result = self.remote.client.getattr(InodeNo(copy.ino)).await.about(&subject)?;
            self.check_owner_kept(&source, &result, &place);

            let allowed = if result.has_acl {
                source.mode
            } else {
                self.mode_without_acl(&source).await.about(&subject)?
            };
            let is_more_permissive = result.mode & !allowed != 0;
            if is_more_permissive {
                return Err(CliError::failed(
                    subject,
                    "the data was copied, but only the target's owner can restrict its mode",
                ));
            }
        }

        self.files.update(|files| files + 1);
        self.bytes.update(|bytes| bytes.saturating_add(source.size));
        Ok(None)
    }

    fn check_owner_kept(&self, source: &Attr, copy: &Attr, place: &Place) {
        let is_lost = self.args.archive && (source.uid, source.gid) != (copy.uid, copy.gid);
        if is_lost && !self.has_lost_owner.replace(true) {
            print_error(&format!("owners are not kept: that needs root (first at {})", place.shown()));
        }
    }

    async fn mode_without_acl(&self, source: &Attr) -> FsResult<u32> {
        if !source.has_acl {
            return Ok(source.mode);
        }
        self.remote.fs().inode_by_number(InodeNo(source.ino)).await?.mode_without_acl().await
    }

    async fn create_copy(&self, source: &Attr, place: &Place) -> FsResult<Attr> {
        let client = &self.remote.client;
        let cred = &self.remote.cred;
        let ino = InodeNo(source.ino);

        // A copy is private until it has the source's owner, and a directory is writable until it is filled.
        let mode = if self.args.preserve {
            0o700
        } else {
            self.mode_without_acl(source).await? & 0o1777 | if source.kind() == Kind::Dir { 0o700 } else { 0 }
        };

        let parent = place.parent.get();
        let name = place.name.clone().into();
        let mut request = Create {
            parent,
            name,
            kind: source.kind,
            mode,
            umask: self.remote.umask,
            rdev: source.rdev,
            exclusive: true,
            ..Create::default()
        };

        match (source.kind(), place.attr) {
            (Kind::File, old) => return self.copy_file(source, old, request).await,
            (Kind::Dir, Some(old)) => return Ok(old),
            (Kind::Symlink, _) => {
                request.target = client.readlink(ino).await?;
                request.mode = 0o777;
                request.umask = 0;
            }
            _ => {}
        }

        if place.attr.is_some() {
            client.unlink(cred, place.parent, &place.name).await?;
        }
        Ok(client.create(cred, request).await?.attr)
    }

    /// As in cp(1), an existing file keeps its inode and its permissions.
    async fn copy_file(&self, source: &Attr, old: Option<Attr>, new: Create) -> FsResult<Attr> {
        let client = &self.remote.client;
        let cred = &self.remote.cred;
        let flags = OpenFlags { write: true, ..OpenFlags::default() };
        client.access(cred, InodeNo(source.ino), READ).await?;

        let file = match old {
            Some(old) => {
                self.remote.fs().check_owner(&old, flags)?;
                client.open(cred, InodeNo(old.ino), flags).await?
            }
            None => client.create_open(cred, new, flags).await?.1,
        };

        let fill = async {
            self.remote.history().clone_data(source, &file).await?;
            let size = SetAttr {
                ino: file.ino.get(),
                size: Some(source.size),
                by_handle: true,
                kill_priv: !cred.is_root(),
                ..SetAttr::default()
            };
            let attr = client.setattr(cred, size).await?;
            client.flush(&file).await.map(|()| attr)
        };

        let filled = fill.await;
        client.release(file).await.and(filled)
    }

    async fn set_attributes(&self, dir: &PendingDir) -> FsResult<()> {
        let added_bits = !dir.source.mode & 0o700;
        if self.args.preserve {
            self.remote.history().clone_attrs(&dir.source, &dir.copy).await?;
            let result = self.remote.client.getattr(InodeNo(dir.copy.ino)).await?;
            self.check_owner_kept(&dir.source, &result, &dir.place);
        } else if added_bits != 0 && dir.place.attr.is_none() {
            let change =
                SetAttr { ino: dir.copy.ino, mode: Some(dir.copy.mode & !added_bits), ..SetAttr::default() };
            self.remote.client.setattr(&self.remote.cred, change).await?;
        }
        Ok(())
    }
}
