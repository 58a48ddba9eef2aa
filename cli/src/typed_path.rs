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
//! one. If it makes sense both ways, it is the cluster's, but is refused while the shell is in that mount.
//!
//! A session with a personal credential exists only beside a mount. For it, a path may get into the mount
//! through symlinks, and is refused if it leads to different files both ways. Such a symlink never stands for
//! its target where the name is to be removed, moved or replaced. Its relative paths start in the shell's
//! directory also outside a mount, and must lead into one.

use crate::current_dir::{CWD_VARIABLE, CurrentDir};
use crate::error::{About, CliError};
use crate::file_access::{
    Last, Origin, Place, Remote, SYMLINKS_MAX, Start, components, ends_with_dot, join, missing,
};
use crate::{Result, format};
use dfs_client::InodeNo;
use dfs_client::discovery::mount_table;
use dfs_client::mount_ioctl::{Description, InodeIdentity};
use dfs_client::v1::Attr;
use dfs_proto::limits::PATH_MAX;
use rustix::fs::{AtFlags, CWD, StatxFlags};
use std::ffi::{OsStr, OsString};
use std::io::ErrorKind;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::Ordering;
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
        if place.is_dir() { self.walk_below(target, name, Last::Follow).await } else { Ok(place) }
    }

    /// Resolves a name that the command puts into a typed directory. The directory alone decides how the path
    /// is read: `data` in the cluster's `/` is not a mount on `/data`.
    pub async fn walk_below(&self, dir: &[u8], name: &[u8], last: Last) -> Result<Place> {
        let path = join(dir, name);
        if Box::pin(self.absolute(dir, Needs::Parent)).await? == dir {
            return self.resolve(&path, &path, last).await?.ok_or_else(|| missing(&path));
        }

        // The name may be a symlink that leaves the mount.
        self.walk(&path, last).await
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
            return Ok(self.translated(path, needs, last).await?.unwrap_or_else(|| path.to_vec()));
        }

        let start = self.start().await?;
        if self.is_personal && start.origin == Origin::Default {
            return Box::pin(self.relative_to_local_dir(path, needs, last)).await;
        }

        if start.origin == Origin::Shell {
            let local = path.to_vec();
            let follows = follows(last, path);
            let depth = components(&start.path).len();
            let cause = match ask_mount(move || leaves(Path::new("."), depth, &local, follows)).await {
                Some(false) => return Ok(join(&start.path, path)),
                Some(true) => "leads out of the shell's mount or your root, or through an absolute symlink",
                None => "cannot be checked, because the shell's mount does not answer",
            };
            return Err(CliError::Usage(format!("'{}' {cause}: give an absolute path", format::name(path))));
        }
        Ok(join(&start.path, path))
    }

    /// A mount's user means by a relative path what other programs do, and never one below the root.
    async fn relative_to_local_dir(&self, path: &[u8], needs: Needs, last: Last) -> Result<Vec<u8>> {
        let dir = std::env::current_dir().about("the shell's directory")?;
        let translated = self.translated(&join(dir.as_os_str().as_bytes(), path), needs, last).await?;
        translated.ok_or_else(|| {
            CliError::Usage(format!("'{}' is not in a mount of dfs: give a path that is", format::name(path)))
        })
    }

    /// Where relative paths start.
    pub async fn working_dir(&self) -> Result<Vec<u8>> {
        Ok(self.start().await?.path.clone())
    }

    /// A command's paths, or the working directory if there are none.
    pub async fn paths_or_working_dir(&self, paths: &[OsString]) -> Result<Vec<Vec<u8>>> {
        if paths.is_empty() {
            self.has_no_typed_path.store(true, Ordering::Relaxed);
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
            return Ok(Start { path, origin: Origin::Chosen });
        }

        let Some(choice) = self.current_dir.get()? else {
            return Ok(match self.shell_dir().await? {
                Some(path) => Start { path, origin: Origin::Shell },
                None => Start { path: b"/".to_vec(), origin: Origin::Default },
            });
        };

        if choice.shell_has_moved()
            && let Some(shell) = self.shell_dir().await?
        {
            if shell == choice.path {
                return Ok(Start { path: shell, origin: Origin::Shell });
            }
            return Err(CliError::Usage(format!(
                "a relative path is ambiguous: `dfs cd` chose {}, but the shell has moved to {} since. Give an \
                 absolute path, or run `dfs cd` to follow the shell",
                format::name(&choice.path),
                format::name(&shell)
            )));
        }
        Ok(Start { path: choice.path, origin: Origin::Chosen })
    }

    /// The cluster's path of the process's working directory. None: that is in no mount of dfs.
    async fn shell_dir(&self) -> Result<Option<Vec<u8>>> {
        let refusal = |cause: &str| {
            CliError::Usage(format!(
                "{cause}: give an absolute path, or choose a directory with `dfs cd DIR`"
            ))
        };
        let local = std::env::current_dir().map_err(|_| refusal("the shell's directory is gone"))?;
        let Some(point) = mount_table::dfs_mount_of(&local) else {
            if mount_table::all().is_err() && ask_mount(may_be_in_mount).await != Some(false) {
                return Err(CliError::Usage(format!(
                    "the shell is in a mount, which this command cannot follow without /proc: give an absolute \
                     path of the cluster, or set {CWD_VARIABLE}"
                )));
            }
            return Ok(None);
        };

        match self.through_mount(&point, &local, true).await {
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

    async fn translated(&self, path: &[u8], needs: Needs, last: Last) -> Result<Option<Vec<u8>>> {
        if CurrentDir::from_environment().is_some() || self.has_no_typed_path.load(Ordering::Relaxed) {
            return Ok(None);
        }

        let local = Path::new(OsStr::from_bytes(path));
        let follows = follows(last, path);
        if self.is_personal {
            if last == Last::Remove && mount_table::is_symlink_into_mount(local) {
                return Err(CliError::Usage(format!(
                    "'{}' is a symlink outside the mount: give the path that it leads to, or use rm or mv on \
                     the symlink itself",
                    format::name(path)
                )));
            }
            return Box::pin(self.translated_for_user(local, follows)).await;
        }

        let Some(point) = mount_table::dfs_mount_of(local) else { return Ok(None) };
        if !self.is_absent(point.as_os_str().as_bytes()).await {
            return Box::pin(self.refuse_two_readings(&point, local)).await.map(|()| None);
        }

        // `..` may leave the mount.
        if local.components().any(|name| name == Component::ParentDir) {
            return Ok(None);
        }
        let Some(translated) = self.through_mount(&point, local, follows).await else {
            // As a path below the root, it would be created there, and then hide the mount's.
            return if self.is_confined_in(&point).await { Err(leads_out(local)) } else { Ok(None) };
        };

        let could_be_created = needs == Needs::Nothing || (needs == Needs::Parent && local == point);
        let check = async || {
            let above = point.parent().unwrap_or(&point);
            if could_be_created && !self.is_absent(above.as_os_str().as_bytes()).await {
                return Err(ambiguous(local, &translated));
            }
            Ok(())
        };

        // After one path of the mount, the others are meant the same way.
        self.translates.get_or_try_init(check).await?;
        Ok(Some(translated))
    }

    async fn translated_for_user(&self, typed: &Path, follows: bool) -> Result<Option<Vec<u8>>> {
        let entered = mount_table::resolve_outside_mounts(typed);
        if mount_table::dfs_mount_of(&entered).is_none() {
            return Ok(None);
        }

        let bytes = typed.as_os_str().as_bytes();
        let follows = follows || ends_with_dot(bytes);
        let mut local =
            ask_mount(move || resolved(&entered, follows)).await.ok_or_else(|| leads_out(typed))?;
        let point = mount_table::dfs_mount_of(&local).ok_or_else(|| leads_out(typed))?;
        if bytes.ends_with(b"/") {
            local.push("");
        } else if ends_with_dot(bytes) {
            local.push(".");
        }

        let translated = self.through_mount(&point, &local, follows).await.ok_or_else(|| leads_out(typed))?;

        // The commands print paths from the root, and one of those may look like a path in the mount.
        let literal = self.number_at(bytes).await;
        if literal.is_some() && typed != point && literal != self.number_at(&translated).await {
            return Err(ambiguous(typed, &translated));
        }
        Ok(Some(translated))
    }

    /// For a path below a mount point that the cluster has too. In that mount, it may come from `$PWD`.
    async fn refuse_two_readings(&self, point: &Path, local: &Path) -> Result {
        let shells_mount = std::env::current_dir().ok().and_then(|dir| mount_table::dfs_mount_of(&dir));
        if shells_mount.as_deref() != Some(point) {
            return Ok(());
        }

        let plain = PathBuf::from(OsString::from_vec(normalized(local.as_os_str().as_bytes())));
        let Some(translated) = self.through_mount(point, &plain, true).await else { return Ok(()) };
        let Some(top) = self.through_mount(point, point, true).await else {
            return Err(ambiguous(local, &translated));
        };

        // The cluster's own path may be what is mounted, or a symlink to it.
        if self.number_at(&top).await == self.number_at(point.as_os_str().as_bytes()).await {
            return Ok(());
        }
        Err(ambiguous(local, &translated))
    }

    /// Whether this session is confined, and the mount is of its cluster.
    async fn is_confined_in(&self, point: &Path) -> bool {
        if self.client.root_number() <= InodeNo::ROOT.get() {
            return false;
        }

        let own = InodeIdentity::new(&self.client.cluster_id(), &Attr::default());
        let point = point.to_owned();
        let mount = ask_mount(move || InodeIdentity::of(&point)).await;
        matches!(mount, Some(Ok(mount)) if mount.is_of_same_cluster(&own))
    }

    /// The inode that a path of the cluster leads to.
    pub async fn number_at(&self, path: &[u8]) -> Option<u64> {
        let place = self.resolve(path, path, Last::Follow).await.ok()??;
        Some(place.attr?.ino)
    }

    async fn is_absent(&self, path: &[u8]) -> bool {
        self.resolve(path, path, Last::Keep)
            .await
            .is_ok_and(|place| place.is_none_or(|place| place.attr.is_none()))
    }

    /// The cluster's path of a path in a mount. None: this session cannot reach it, or might reach another file.
    async fn through_mount(&self, point: &Path, path: &Path, follows: bool) -> Option<Vec<u8>> {
        let (local_top, top) = match self.mounted_dir(point).await {
            Some(top) => (point.to_owned(), top),
            None => (self.root_on_the_way(point, path).await?, b"/".to_vec()),
        };
        let rest = path.as_os_str().as_bytes().strip_prefix(local_top.as_os_str().as_bytes())?;
        let rest = rest.strip_prefix(b"/");

        let is_followed = {
            let path = path.to_owned();
            let rest = rest.unwrap_or_default().to_vec();
            let is_strict = self.is_personal || local_top != point;
            move || {
                if is_strict {
                    !leaves(&local_top, 0, &rest, follows)
                } else {
                    stays_inside(&local_top, &path)
                }
            }
        };
        if !ask_mount(is_followed).await? {
            return None;
        }
        Some(rest.map_or_else(|| top.clone(), |rest| join(&top, rest)))
    }

    /// The path of the directory at a mount's top.
    async fn mounted_dir(&self, point: &Path) -> Option<Vec<u8>> {
        let point = point.to_owned();
        let describe = move || Some((InodeIdentity::of(&point).ok()?, Description::of(&point).ok()));
        let (identity, description) = ask_mount(describe).await??;

        // A confined identity knows its root as inode 1, and all others by another number.
        let number = match description {
            Some(mount) if identity.ino() == InodeNo::ROOT && mount.root != 0 => InodeNo(mount.root),
            _ => identity.ino(),
        };
        let attr = self.client.getattr(number).await.ok()?;
        if !identity.is_same_inode(&InodeIdentity::new(&self.client.cluster_id(), &attr)) {
            return None;
        }
        self.path_of(InodeNo(attr.ino)).await.ok()
    }

    /// The directory between a mount's top and a path that is the root of this confined session.
    async fn root_on_the_way(&self, point: &Path, path: &Path) -> Option<PathBuf> {
        let root = Attr { ino: self.client.root_number(), ..self.client.getattr(InodeNo::ROOT).await.ok()? };
        let root = InodeIdentity::new(&self.client.cluster_id(), &root);

        let dirs: Vec<_> = path.ancestors().take_while(|dir| *dir != point).map(Path::to_owned).collect();
        let is_root =
            move |dir: &PathBuf| dir.is_dir() && InodeIdentity::of(dir).is_ok_and(|found| found == root);
        let found = ask_mount(move || dirs.into_iter().rfind(is_root)).await??;
        // Without a trailing slash.
        Some(found.components().as_path().to_owned())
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

fn leads_out(local: &Path) -> CliError {
    let local = format::name(local.as_os_str().as_bytes());
    CliError::Usage(format!("'{local}' leads out of the mount or directory that this command works in"))
}

/// An absolute path as the kernel resolves it, as far as it exists.
fn resolved(path: &Path, follows_last: bool) -> PathBuf {
    let is_kept = !follows_last && path.file_name().is_some();
    let mut heads = path.ancestors().skip(usize::from(is_kept));
    let real = heads.find_map(|head| {
        let mut real = head.canonicalize().ok()?;
        real.extend(path.strip_prefix(head).ok()?);
        Some(real)
    });
    real.unwrap_or_else(|| path.to_owned())
}

fn ambiguous(local: &Path, translated: &[u8]) -> CliError {
    CliError::Usage(format!(
        "'{}' is ambiguous: give {} for the mount's file, or set {CWD_VARIABLE}=/ for that path of the cluster",
        local.display(),
        format::name(translated)
    ))
}

/// Whether the shell may be in a mount of dfs, judged without the mount table.
fn may_be_in_mount() -> bool {
    let Err(error) = InodeIdentity::of(Path::new(".")) else { return true };
    if error.raw_os_error() == Some(libc::ENOTTY) {
        return false;
    }

    // The directory may be unreadable.
    match rustix::fs::statfs(".") {
        Ok(found) => found.f_type == libc::FUSE_SUPER_MAGIC,
        Err(_) => true,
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

/// Whether a command follows a symlink at the end of this path.
fn follows(last: Last, path: &[u8]) -> bool {
    last == Last::Follow || (last == Last::Keep && path.ends_with(b"/"))
}

fn is_relative(path: &[u8]) -> bool {
    !path.is_empty() && !path.starts_with(b"/")
}

/// Whether a relative path passes through something that this machine and the cluster resolve differently: `..`
/// at the mount's top or the session's root, another mount, or an absolute symlink. `depth`: how far `start` is
/// below that root.
fn leaves(start: &Path, mut depth: usize, path: &[u8], follows_last: bool) -> bool {
    let mount = |path: &Path| {
        let found = rustix::fs::statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::MNT_ID).ok()?;
        Some((found.stx_dev_major, found.stx_dev_minor, found.stx_mnt_id))
    };
    let mut reached = start.join(".");
    let own = mount(&reached);

    let mut remaining = components(path);
    let mut links = 0;
    // The command itself reports a loop.
    while links <= SYMLINKS_MAX
        && let Some(name) = remaining.pop_front()
    {
        if name == b".." && depth == 0 {
            return true;
        }

        depth = if name == b".." { depth - 1 } else { depth + 1 };
        reached.push(OsStr::from_bytes(&name));
        if mount(&reached).is_some_and(|found| Some(found) != own) {
            return true;
        }

        if (follows_last || !remaining.is_empty())
            && let Ok(target) = reached.read_link()
        {
            if target.is_absolute() {
                return true;
            }

            links += 1;
            depth -= 1;
            reached.pop();
            remaining = components(target.as_os_str().as_bytes()).into_iter().chain(remaining).collect();
        }
    }
    false
}

/// A symlink that leaves the mount would lead to an unrelated file in the cluster.
fn stays_inside(point: &Path, path: &Path) -> bool {
    // With a trailing slash, a symlink would not show as one.
    path.components()
        .as_path()
        .ancestors()
        .filter(|path| path.is_symlink())
        .all(|link| link.canonicalize().is_ok_and(|target| target.starts_with(point)))
}
