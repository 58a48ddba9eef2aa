//! Turns a path as the user typed it into an absolute path of the cluster.
//!
//! A relative path starts at the directory of `dfs cd`. A path in a mount of this cluster stands for the file
//! that the mount shows there, but only if it makes no sense as a path of the cluster: a command that works
//! without a mount must do the same beside one. The exception is a command that destroys or overwrites: it
//! refuses a relative path that makes sense in both directories.

use crate::current_dir::CurrentDir;
use crate::error::{About, CliError, print_error};
use crate::file_access::{Last, Place, Remote, components, join, missing};
use crate::{Result, format, mount_table};
use dfs_client::InodeNo;
use dfs_client::mount_ioctl::{IDENTIFY, IDENTITY_LEN, InodeIdentity};
use dfs_client::v1::Attr;
use dfs_proto::limits::PATH_MAX;
use std::ffi::OsStr;
use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

/// How long a mount may take to identify its root.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(5);

/// What must exist for a command to accept a path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Needs {
    Entry,
    /// A name that may have been removed.
    FormerEntry,
    Parent,
    Nothing,
}

impl Needs {
    /// For a path that the command removes. A relative one never falls back to the shell's directory: a retry
    /// would remove a second file.
    pub fn to_remove(path: &[u8]) -> Self {
        if path.starts_with(b"/") { Self::Entry } else { Self::Parent }
    }
}

impl Remote {
    /// Resolves a path as the user typed it. Its last name may be missing, the directories above it not.
    pub async fn walk(&self, path: &[u8], last: Last) -> Result<Place> {
        self.find(path, last, Needs::Parent).await?.ok_or_else(|| missing(path))
    }

    /// As [`Remote::walk`]; `None`: a directory above it is missing.
    pub async fn find(&self, path: &[u8], last: Last, needs: Needs) -> Result<Option<Place>> {
        self.resolve(&Box::pin(self.absolute(path, needs)).await?, path, last).await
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
        // An empty path must stay invalid.
        if !is_relative(path) {
            return Ok(self.translated(path, needs).await.unwrap_or_else(|| path.to_vec()));
        }

        // The first relative path decides for all, so that the two paths of a move start in the same
        // directory.
        let start = self.start.get_or_try_init(|| self.choose_start(path, needs)).await?;
        Ok(join(start, path))
    }

    /// Fails if a path exists both in the directory of `dfs cd` and in the shell's. A command passes all that
    /// it will remove or change, before its first change.
    pub async fn refuse_ambiguous(&self, paths: &[impl AsRef<OsStr>]) -> Result {
        let paths = paths.iter().map(|path| path.as_ref().as_bytes().to_vec()).collect();
        self.refuse_two_meanings(paths, Needs::Entry).await
    }

    /// Fails if writing to `target` would overwrite something in the directory of `dfs cd`, and would also
    /// work in the shell's. `names`: what is written into `target` if it is a directory.
    pub async fn refuse_ambiguous_target(&self, target: &[u8], names: &[Vec<u8>]) -> Result {
        if !is_relative(target) {
            return Ok(());
        }

        let place = self.resolve(&join(&self.current_dir.get()?, target), target, Last::Follow).await;
        let paths = if matches!(place, Ok(Some(place)) if place.is_dir()) {
            names.iter().map(|name| join(target, name)).collect()
        } else {
            vec![target.to_vec()]
        };
        self.refuse_two_meanings(paths, Needs::Parent).await
    }

    async fn refuse_two_meanings(&self, mut paths: Vec<Vec<u8>>, needs: Needs) -> Result {
        paths.retain(|path| is_relative(path));
        if paths.is_empty() {
            return Ok(());
        }

        let current = self.current_dir.get()?;
        let shell = self.shell_dir().await;
        let shell_is_elsewhere = match &shell {
            Some(shell) => *shell != current,
            None => self.shell_is_in_other_dir(&current).await,
        };
        if !shell_is_elsewhere {
            return Ok(());
        }

        for path in &paths {
            // The command itself reports a path that does not resolve.
            let found = self.resolve(&join(&current, path), path, Last::Keep).await;
            let Some(at_risk) = found.ok().flatten().filter(|place| place.attr.is_some()) else { continue };

            let second = match &shell {
                Some(shell) => self.resolve(&join(shell, path), path, Last::Keep).await.ok(),
                None => None,
            };
            let has_second_meaning = match second {
                Some(Some(other)) => {
                    (other.attr.is_some() || needs == Needs::Parent) && !is_same_entry(&at_risk, &other)
                }
                Some(None) => false,
                None => makes_sense_locally(path, needs),
            };

            if has_second_meaning {
                let advice = describe_ambiguity(&current, shell.as_deref());
                return Err(CliError::Usage(format!("'{}' is ambiguous: {advice}", format::name(path))));
            }
        }
        Ok(())
    }

    /// Where a relative path starts: the directory of `dfs cd`, unless it makes sense only in the shell's.
    async fn choose_start(&self, path: &[u8], needs: Needs) -> Result<Vec<u8>> {
        let current = self.current_dir.get()?;
        let Some(shell) = self.shell_dir().await.filter(|shell| *shell != current) else {
            if self.refuses_ambiguity {
                self.refuse_two_meanings(vec![path.to_vec()], Needs::Entry).await?;
            }
            if self.shell_is_in_other_dir(&current).await {
                print_error(&format!("warning: {}", describe_ambiguity(&current, None)));
            }
            return Ok(current);
        };

        let is_in_shell_dir = needs == Needs::FormerEntry
            || (needs == Needs::Entry && !self.is_absent(&join(&shell, path)).await);
        if is_in_shell_dir && self.is_absent(&join(&current, path)).await {
            return Ok(shell);
        }

        let line = describe_ambiguity(&current, Some(&shell));
        if self.refuses_ambiguity {
            return Err(CliError::Usage(line));
        }
        print_error(&format!("warning: {line}"));
        Ok(current)
    }

    /// The cluster's path of the process's working directory, if that is in a mount of this cluster.
    async fn shell_dir(&self) -> Option<Vec<u8>> {
        let dir = std::env::current_dir().ok()?;
        self.through_mount(&mount_of(&dir)?, &dir).await
    }

    /// Whether the shell is in a directory of this cluster other than `dir`. Unlike [`Remote::shell_dir`], it
    /// also works if the mount shows a snapshot, or its identity is confined to another root.
    async fn shell_is_in_other_dir(&self, dir: &[u8]) -> bool {
        let Some(local) = std::env::current_dir().ok().filter(|local| mount_of(local).is_some()) else {
            return false;
        };

        let identifying = tokio::task::spawn_blocking(move || identify(&local));
        let Ok(Ok(Some(shell))) = tokio::time::timeout(IDENTIFY_TIMEOUT, identifying).await else {
            return false;
        };

        let attr = self.resolve(dir, dir, Last::Follow).await.ok().flatten().and_then(|place| place.attr);
        attr.is_some_and(|attr| {
            shell.is_other_inode_of_same_cluster(&InodeIdentity::new(&self.client.cluster_id(), &attr))
        })
    }

    async fn translated(&self, path: &[u8], needs: Needs) -> Option<Vec<u8>> {
        let local = Path::new(OsStr::from_bytes(path));
        let point = mount_of(local)?;
        if !self.is_absent(point.as_os_str().as_bytes()).await {
            return None;
        }

        let translated = self.through_mount(&point, local).await?;
        let could_be_created = needs == Needs::Nothing || (needs == Needs::Parent && local == point);
        // Here too, the first path decides.
        let decide = async || {
            let is_literal = could_be_created
                && !self.is_absent(point.parent().unwrap_or(&point).as_os_str().as_bytes()).await;
            if is_literal {
                print_error(&format!(
                    "warning: {} is taken as a path of the cluster; the mount's file is {}",
                    local.display(),
                    format::name(&translated)
                ));
            }
            !is_literal
        };
        self.translates.get_or_init(decide).await.then_some(translated)
    }

    async fn is_absent(&self, path: &[u8]) -> bool {
        self.resolve(path, path, Last::Keep)
            .await
            .is_ok_and(|place| place.is_none_or(|place| place.attr.is_none()))
    }

    pub async fn through_mount(&self, point: &Path, path: &Path) -> Option<Vec<u8>> {
        let identifying = tokio::task::spawn_blocking({
            let point = point.to_owned();
            let path = path.to_owned();
            move || identify(&point).filter(|_| stays_inside(&point, &path))
        });
        let identity = tokio::time::timeout(IDENTIFY_TIMEOUT, identifying).await.ok()?.ok()??;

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

fn describe_ambiguity(current: &[u8], shell: Option<&[u8]>) -> String {
    let Some(shell) = shell else {
        return format!(
            "relative paths start at {}, but the shell is in another directory: give an absolute path",
            format::name(current)
        );
    };

    format!(
        "relative paths start at {}, but the shell is in {}: give an absolute path, or run dfs cd \"$PWD\"",
        format::name(current),
        format::name(shell)
    )
}

/// Two hard links are different entries, but `.` and a directory's name are the same.
fn is_same_entry(one: &Place, other: &Place) -> bool {
    if one.is_dir() {
        one.attr.map(|attr| attr.ino) == other.attr.map(|attr| attr.ino)
    } else {
        one.parent == other.parent && one.name == other.name
    }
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

pub fn is_relative(path: &[u8]) -> bool {
    !path.is_empty() && !path.starts_with(b"/")
}

/// Asks the mount about a relative path. An error such as a timeout leaves the doubt.
fn makes_sense_locally(path: &[u8], needs: Needs) -> bool {
    let path = Path::new(".").join(OsStr::from_bytes(path));
    let needed = path.parent().filter(|parent| needs == Needs::Parent && parent.is_dir()).unwrap_or(&path);
    !needed
        .symlink_metadata()
        .is_err_and(|error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory))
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

fn identify(point: &Path) -> Option<InodeIdentity> {
    let dir = std::fs::File::open(point).ok()?;
    let mut bytes = [0; IDENTITY_LEN];
    // SAFETY: the request's number includes the buffer's length, and FUSE writes no more than that.
    let result = unsafe { libc::ioctl(dir.as_raw_fd(), libc::Ioctl::from(IDENTIFY), bytes.as_mut_ptr()) };
    (result == 0).then_some(InodeIdentity(bytes))
}
