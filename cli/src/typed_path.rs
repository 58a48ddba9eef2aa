//! Turns a path as the user typed it into an absolute path of the cluster.
//!
//! All relative paths of a command start in one directory, whatever exists there:
//!
//! | The shell is in | Without `dfs cd` | With it |
//! |---|---|---|
//! | No mount | The root | Its directory |
//! | A mount that this session can follow | The shell's directory | Refused if the shell has moved since |
//! | Any other mount of dfs | Refused | Likewise |
//!
//! An absolute path in a mount of this cluster stands for the file that the mount shows there, but only if it
//! makes no sense as a path of the cluster: a command that works without a mount must not act elsewhere beside
//! one.

use crate::current_dir::{CWD_VARIABLE, CurrentDir};
use crate::error::{About, CliError};
use crate::file_access::{Last, Place, Remote, Start, components, join, missing};
use crate::{Result, format, mount_table};
use dfs_client::InodeNo;
use dfs_client::mount_ioctl::InodeIdentity;
use dfs_client::v1::Attr;
use dfs_proto::limits::PATH_MAX;
use rustix::fs::{AtFlags, CWD, StatxFlags};
use std::ffi::{OsStr, OsString};
use std::io::ErrorKind;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

/// How long a mount may take to answer.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(5);

/// What must exist for a command to accept a path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Needs {
    Entry,
    /// A name that may have been removed.
    FormerEntry,
    Parent,
    Nothing,
}

impl Remote {
    /// Resolves a path as the user typed it. Its last name may be missing, the directories above it not.
    pub async fn walk(&self, path: &[u8], last: Last) -> Result<Place> {
        self.find(path, last, Needs::Parent).await?.ok_or_else(|| missing(path))
    }

    /// As [`Remote::walk`]; `None`: a directory above it is missing.
    pub async fn find(&self, path: &[u8], last: Last, needs: Needs) -> Result<Option<Place>> {
        self.resolve(&Box::pin(self.absolute_as(path, needs, last)).await?, path, last).await
    }

    /// What is at a path.
    pub async fn existing(&self, path: &[u8], last: Last) -> Result<(Place, Attr)> {
        let place = self.find(path, last, Needs::Entry).await?.ok_or_else(|| missing(path))?;
        let attr = *place.existing()?;
        Ok((place, attr))
    }

    /// Where a file is, or can be made: not where "name/" asks for a directory that is not there.
    pub async fn file_place(&self, path: &[u8]) -> Result<Place> {
        let place = self.walk(path, Last::Follow).await?;
        if place.attr.is_none() && path.ends_with(b"/") { Err(missing(path)) } else { Ok(place) }
    }

    /// Where something named `name` goes when the user says `target`: into it if it is a directory, else
    /// there.
    pub async fn destination(&self, target: &[u8], name: &[u8]) -> Result<Place> {
        let place = self.file_place(target).await?;
        if place.is_dir() { self.walk(&join(target, name), Last::Follow).await } else { Ok(place) }
    }

    /// Whether `target` is a directory to put the sources into. Several sources need one.
    pub async fn is_target_dir(&self, sources: usize, target: &[u8]) -> Result<bool> {
        let is_dir = self.walk(target, Last::Follow).await?.is_dir();
        if sources > 1 && !is_dir {
            return Err(CliError::failed(format::name(target), "several sources need an existing directory"));
        }
        Ok(is_dir)
    }

    pub async fn absolute(&self, path: &[u8], needs: Needs) -> Result<Vec<u8>> {
        self.absolute_as(path, needs, Last::Follow).await
    }

    /// `last`: what the command does to a symlink at the path's end.
    pub async fn absolute_as(&self, path: &[u8], needs: Needs, last: Last) -> Result<Vec<u8>> {
        // An empty path must stay invalid.
        if !is_relative(path) {
            return Ok(self.translated(path, needs).await?.unwrap_or_else(|| path.to_vec()));
        }

        let start = self.start().await?;
        if start.is_shells {
            let local = PathBuf::from(OsStr::from_bytes(path));
            let follows = last == Last::Follow || (last == Last::Keep && path.ends_with(b"/"));
            let cause = match ask_mount(move || leaves_mount(&local, follows)).await {
                Some(false) => return Ok(join(&start.path, path)),
                Some(true) => "leads out of the shell's mount, or through an absolute symlink",
                None => "cannot be checked, because the shell's mount does not answer",
            };
            return Err(CliError::Usage(format!("'{}' {cause}: give an absolute path", format::name(path))));
        }
        Ok(join(&start.path, path))
    }

    /// Where relative paths start.
    pub async fn working_dir(&self) -> Result<Vec<u8>> {
        Ok(self.start().await?.path.clone())
    }

    /// A command's paths, or the working directory if there are none.
    pub async fn paths_or_working_dir(&self, paths: &[OsString]) -> Result<Vec<Vec<u8>>> {
        if paths.is_empty() {
            return Ok(vec![self.working_dir().await?]);
        }
        Ok(paths.iter().cloned().map(OsStringExt::into_vec).collect())
    }

    /// Refuses a command before its first change, if that would happen at one of its later paths.
    pub async fn check_paths(&self, paths: &[OsString], needs: Needs, last: Last) -> Result {
        for path in paths {
            self.absolute_as(path.as_bytes(), needs, last).await?;
        }
        Ok(())
    }

    async fn start(&self) -> Result<&Start> {
        self.start.get_or_try_init(|| Box::pin(self.choose_start())).await
    }

    async fn choose_start(&self) -> Result<Start> {
        if let Some(path) = CurrentDir::from_environment() {
            if is_relative(&path) {
                return Err(CliError::Usage(format!("{CWD_VARIABLE}: not an absolute path")));
            }
            return Ok(Start { path, is_shells: false });
        }

        let Some(choice) = self.current_dir.get()? else {
            let shell = self.shell_dir().await?;
            return Ok(Start { is_shells: shell.is_some(), path: shell.unwrap_or_else(|| b"/".to_vec()) });
        };

        if choice.shell_has_moved()
            && let Some(shell) = self.shell_dir().await?
        {
            if shell == choice.path {
                return Ok(Start { path: shell, is_shells: true });
            }
            return Err(CliError::Usage(format!(
                "a relative path is ambiguous: `dfs cd` chose {}, but the shell has moved to {} since. Give an \
                 absolute path, or run `dfs cd` to follow the shell",
                format::name(&choice.path),
                format::name(&shell)
            )));
        }
        Ok(Start { path: choice.path, is_shells: false })
    }

    /// The cluster's path of the process's working directory. None: that is in no mount of dfs.
    async fn shell_dir(&self) -> Result<Option<Vec<u8>>> {
        let refusal = |cause: &str| {
            CliError::Usage(format!(
                "{cause}: give an absolute path, or choose a directory with `dfs cd DIR`"
            ))
        };
        let local = std::env::current_dir().map_err(|_| refusal("the shell's directory is gone"))?;
        let Some(point) = mount_table::dfs_mount_of(&local) else { return Ok(None) };

        match self.through_mount(&point, &local).await {
            Some(path) if self.is_shell_dir(&path).await => Ok(Some(path)),
            _ => Err(refusal(&format!(
                "the shell is in {}, which this command cannot find in its cluster; the mount may be of another \
                 cluster, identity or snapshot",
                local.display()
            ))),
        }
    }

    /// The kernel's path of a directory may be outdated: another client may have renamed it.
    async fn is_shell_dir(&self, path: &[u8]) -> bool {
        let Ok(Some(Place { attr: Some(attr), .. })) = self.resolve(path, path, Last::Follow).await else {
            return false;
        };

        match ask_mount(|| InodeIdentity::of(Path::new("."))).await {
            Some(Ok(shell)) => shell.is_same_inode(&InodeIdentity::new(&self.client.cluster_id(), &attr)),
            Some(Err(error)) => error.kind() == ErrorKind::PermissionDenied,
            None => false,
        }
    }

    async fn translated(&self, path: &[u8], needs: Needs) -> Result<Option<Vec<u8>>> {
        let local = Path::new(OsStr::from_bytes(path));
        let Some(point) = mount_of(local) else { return Ok(None) };
        if !self.is_absent(point.as_os_str().as_bytes()).await {
            return Ok(None);
        }
        let Some(translated) = self.through_mount(&point, local).await else { return Ok(None) };

        let could_be_created = needs == Needs::Nothing || (needs == Needs::Parent && local == point);
        let check = async || {
            let above = point.parent().unwrap_or(&point);
            if could_be_created && !self.is_absent(above.as_os_str().as_bytes()).await {
                return Err(CliError::Usage(format!(
                    "'{}' is ambiguous: give {} for the mount's file, or set {CWD_VARIABLE}=/ for that path of \
                     the cluster",
                    local.display(),
                    format::name(&translated)
                )));
            }
            Ok(())
        };

        // After one path of the mount, the others are meant the same way.
        self.translates.get_or_try_init(check).await?;
        Ok(Some(translated))
    }

    async fn is_absent(&self, path: &[u8]) -> bool {
        self.resolve(path, path, Last::Keep)
            .await
            .is_ok_and(|place| place.is_none_or(|place| place.attr.is_none()))
    }

    async fn through_mount(&self, point: &Path, path: &Path) -> Option<Vec<u8>> {
        let identify = {
            let point = point.to_owned();
            let path = path.to_owned();
            move || if stays_inside(&point, &path) { InodeIdentity::of(&point).ok() } else { None }
        };
        let identity = ask_mount(identify).await??;

        let attr = self.client.getattr(identity.ino()).await.ok()?;
        if InodeIdentity::new(&self.client.cluster_id(), &attr) != identity {
            return None;
        }

        let top = self.path_of(identity.ino()).await.ok()?;
        let rest = path.as_os_str().as_bytes().strip_prefix(point.as_os_str().as_bytes())?;
        Some(rest.strip_prefix(b"/").map_or_else(|| top.clone(), |rest| join(&top, rest)))
    }

    /// The path of a directory, from the listings of the directories above it.
    async fn path_of(&self, mut dir: InodeNo) -> Result<Vec<u8>> {
        let mut path = Vec::new();
        while dir != InodeNo::ROOT {
            let parent = InodeNo(self.client.lookup(&self.cred, dir, b"..").await.about("..")?.ino);
            let entry = self
                .list(parent, b"..")
                .await?
                .into_iter()
                .find(|entry| entry.ino == dir.get() && path.len() < PATH_MAX);
            path = [b"/", &entry.ok_or_else(|| missing(&path))?.name[..], &path].concat();
            dir = parent;
        }
        Ok(if path.is_empty() { b"/".to_vec() } else { path })
    }
}

/// None: the mount does not answer.
async fn ask_mount<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    tokio::time::timeout(MOUNT_TIMEOUT, tokio::task::spawn_blocking(call)).await.ok()?.ok()
}

/// An absolute path without `.` and `..`, as a shell's `cd` computes it.
pub fn normalized(path: &[u8]) -> Vec<u8> {
    let mut names = Vec::new();
    for name in components(path) {
        if name == b".." {
            names.pop();
        } else {
            names.push(name);
        }
    }
    [b"/".to_vec(), names.join(&b'/')].concat()
}

fn is_relative(path: &[u8]) -> bool {
    !path.is_empty() && !path.starts_with(b"/")
}

/// Whether a relative path passes through something that the shell and the cluster resolve differently: `..`
/// at the mount's top, another mount, or an absolute symlink.
fn leaves_mount(path: &Path, follows_last: bool) -> bool {
    let mount = |path: &Path, flags| {
        let found = rustix::fs::statx(CWD, path, flags, StatxFlags::MNT_ID).ok()?;
        Some((found.stx_dev_major, found.stx_dev_minor, found.stx_mnt_id))
    };
    let own = mount(Path::new("."), AtFlags::empty());

    path.ancestors().any(|part| {
        let follows = follows_last || part != path;
        let flags = if follows { AtFlags::empty() } else { AtFlags::SYMLINK_NOFOLLOW };
        let is_absolute_link = follows && part.read_link().is_ok_and(|target| target.is_absolute());
        is_absolute_link || mount(part, flags).is_some_and(|found| Some(found) != own)
    })
}

fn mount_of(path: &Path) -> Option<PathBuf> {
    // `..` may leave the mount.
    let is_literal = CurrentDir::from_environment().is_some()
        || path.components().any(|name| name == Component::ParentDir);
    if is_literal { None } else { mount_table::dfs_mount_of(path) }
}

/// A symlink that leaves the mount would lead to an unrelated file in the cluster.
fn stays_inside(point: &Path, path: &Path) -> bool {
    path.ancestors()
        .filter(|path| path.is_symlink())
        .all(|link| link.canonicalize().is_ok_and(|target| target.starts_with(point)))
}
