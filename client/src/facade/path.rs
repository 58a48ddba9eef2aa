//! Path resolution: validates a path and walks it from the root, checking search permission on each
//! directory.

use super::FileSystem;
use super::admin::invalid;
use bytes::Bytes;
use dfs_proto::limits::{NAME_MAX, PATH_MAX};
use dfs_proto::v1::resolve_path::Follow;
use dfs_proto::v1::{self, Attr, ErrorCode, Kind};
use dfs_proto::{FsError, FsResult, InodeNo};

/// Permission bits, as in access(2).
pub(super) const READ: u32 = 4;
pub(super) const WRITE: u32 = 2;
pub(super) const SEARCH: u32 = 1;
/// How often a path is resolved while other clients replace the inodes on it.
const ATTEMPTS: usize = 8;
/// How many bytes of a path an error message shows.
const SHOWN_MAX: usize = 512;

/// The last name of a path, in a directory that the user may search. The name need not exist.
pub(super) struct Target<'p> {
    pub dir: InodeNo,
    pub name: &'p [u8],
    /// The path ends with a slash.
    pub wants_dir: bool,
}

impl Target<'_> {
    /// The request that creates this name.
    pub fn create(&self, kind: Kind, mode: u32, exclusive: bool) -> v1::Create {
        v1::Create {
            parent: self.dir.get(),
            name: Bytes::copy_from_slice(self.name),
            kind: kind.into(),
            mode: mode & 0o7777,
            exclusive,
            ..v1::Create::default()
        }
    }
}

impl FileSystem {
    /// Walks to the directory that holds a path's last name. `None`: the path is the root.
    pub(super) async fn locate<'p>(&self, path: &'p [u8]) -> FsResult<Option<Target<'p>>> {
        retry_races(|code| code == ErrorCode::ErrorStale, || self.locate_once(path)).await
    }

    async fn locate_once<'p>(&self, path: &'p [u8]) -> FsResult<Option<Target<'p>>> {
        if self.follows_symlinks {
            return Box::pin(self.locate_following(path)).await;
        }

        let names = split(path)?;
        let Some((name, parents)) = names.split_last() else { return Ok(None) };
        let mut dir = self.client.getattr(InodeNo::ROOT).await?;
        self.require(&dir, SEARCH).await?;
        for parent in parents {
            dir = self.client.lookup(&self.cred, InodeNo(dir.ino), parent).await?;
            self.require(&dir, SEARCH).await?;
        }
        Ok(Some(Target { dir: InodeNo(dir.ino), name, wants_dir: path.ends_with(b"/") }))
    }

    pub(super) async fn lookup(&self, target: &Target<'_>) -> FsResult<Attr> {
        let attr = self.client.lookup(&self.cred, target.dir, target.name).await?;
        if target.wants_dir { directory(&attr).map(|()| attr) } else { Ok(attr) }
    }

    pub(super) async fn resolve(&self, path: &[u8]) -> FsResult<Attr> {
        if self.follows_symlinks {
            return Box::pin(self.resolve_at_leader(path, Follow::All)).await;
        }

        match self.locate(path).await? {
            Some(target) => self.lookup(&target).await,
            None => self.client.getattr(InodeNo::ROOT).await,
        }
    }

    /// Checks that `dir` is a directory on which the user has a permission.
    ///
    /// All users share the client's caches, and a cache hit checks nothing, so this must precede every lookup
    /// and listing. The master decides every denial.
    pub(super) async fn require(&self, dir: &Attr, permission: u32) -> FsResult<()> {
        directory(dir)?;
        if self.client.surely_allows(&self.cred, *dir, permission) {
            return Ok(());
        }
        self.client.access(&self.cred, InodeNo(dir.ino), permission).await
    }
}

/// Repeats `attempt` while it fails because it raced with another client, at most [`ATTEMPTS`] times in all.
pub(super) async fn retry_races<T, F: Future<Output = FsResult<T>>>(
    is_race: impl Fn(ErrorCode) -> bool,
    attempt: impl Fn() -> F,
) -> FsResult<T> {
    for _ in 1..ATTEMPTS {
        match attempt().await {
            Err(error) if is_race(error.code) => {}
            result => return result,
        }
    }
    attempt().await
}

fn directory(attr: &Attr) -> FsResult<()> {
    match attr.kind() {
        Kind::Dir => Ok(()),
        Kind::Symlink => Err(FsError::new(ErrorCode::ErrorNotDir, "symlinks are not followed")),
        _ => Err(ErrorCode::ErrorNotDir.into()),
    }
}

/// Validates a path and returns its names.
fn split(path: &[u8]) -> FsResult<Vec<&[u8]>> {
    check(path)?;
    let names: Vec<&[u8]> = path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()).collect();
    if names.iter().any(|name| matches!(*name, b"." | b"..")) {
        return Err(invalid("a path must not contain the names '.' or '..'"));
    }
    Ok(names)
}

pub(super) fn check(path: &[u8]) -> FsResult<()> {
    let too_long = |part, most| {
        Err(FsError::new(ErrorCode::ErrorNameTooLong, format!("a {part} may have at most {most} bytes")))
    };
    if path.len() > PATH_MAX {
        return too_long("path", PATH_MAX);
    }
    if !path.starts_with(b"/") {
        return Err(invalid("a path must start with '/'"));
    }
    if path.contains(&0) {
        return Err(invalid("a path must not contain a NUL byte"));
    }
    if path.split(|byte| *byte == b'/').any(|name| name.len() > NAME_MAX) {
        return too_long("name", NAME_MAX);
    }
    Ok(())
}

/// The path of the directory, with its trailing slash, and the last name. None: the path is the root.
pub(super) fn split_last(path: &[u8]) -> Option<(&[u8], &[u8])> {
    let end = path.iter().rposition(|byte| *byte != b'/')? + 1;
    let start = path[..end].iter().rposition(|byte| *byte == b'/')? + 1;
    Some((&path[..start], &path[start..end]))
}

pub(super) fn is_root() -> FsError {
    FsError::new(ErrorCode::ErrorInvalid, "the root directory cannot be removed, renamed or replaced")
}

/// A path for messages: quoted, on one line, and of bounded length.
pub(super) fn show(path: &[u8]) -> String {
    let shown = String::from_utf8_lossy(&path[..path.len().min(SHOWN_MAX)]);
    format!("{shown:?}{}", if path.len() > SHOWN_MAX { "..." } else { "" })
}

/// Adds a path to an error's message.
pub(super) fn at(path: &[u8]) -> impl FnOnce(FsError) -> FsError {
    move |error| error.during(show(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_name_is_split_off() {
        assert_eq!(split_last(b"/a//b//"), Some((&b"/a//"[..], &b"b"[..])));
        assert_eq!(split_last(b"/a"), Some((&b"/"[..], &b"a"[..])));
        assert_eq!(split_last(b"//"), None);
    }
}
