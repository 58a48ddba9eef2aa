//! COPY and MOVE. The library would delete the destination first, and so lose it if the transfer failed.
//!
//! A file replaces a file in one rename or link. With a collection on either side it takes several steps:
//!
//! 1. A copy is built under a temporary name beside the destination.
//! 2. The old destination is renamed aside.
//! 3. The source or the copy takes its name. If that fails, the old destination gets it back.
//! 4. The old destination is removed.

use super::{Share, fs_path, guard, properties, stored_response};
use crate::files::{self, Draft, found};
use crate::http::{self, Failure, Response, text_header};
use crate::s3::Permissions;
use dav_server::davpath::DavPath;
use dav_server::ls::DavLockSystem;
use dfs_client::tree::{Copier, Original, TreeCopy, TreeError, TreeRemoval};
use dfs_client::v1::{DirEntry, Kind};
use dfs_client::{ErrorCode, FsError, FsResult, Inode, InodeNo};
use hyper::http::request::Parts;
use hyper::{HeaderMap, StatusCode};

#[derive(Clone, Copy, PartialEq)]
enum Action {
    Move,
    Copy { deep: bool },
}

/// How an action is performed.
#[derive(Debug, PartialEq)]
enum Plan {
    /// Atomically, over a file.
    Rename,
    /// Steps 2 to 4.
    Displace,
    CopyFile,
    /// A collection is copied without its members onto another collection.
    Nothing,
    /// All four steps.
    StageCopy {
        deep: bool,
    },
}

impl Action {
    /// `old_is_dir` is None if nothing is replaced.
    fn plan(self, source_is_dir: bool, old_is_dir: Option<bool>) -> Plan {
        match (self, source_is_dir, old_is_dir) {
            (Self::Move, false, Some(false)) => Plan::Rename,
            (Self::Move, ..) => Plan::Displace,
            (Self::Copy { .. }, false, None | Some(false)) => Plan::CopyFile,
            (Self::Copy { deep: false }, true, Some(true)) => Plan::Nothing,
            (Self::Copy { deep }, ..) => Plan::StageCopy { deep },
        }
    }
}

/// A copy into the source would never end, and replacing a collection above the source would remove the
/// source.
pub fn parse_destination(headers: &HeaderMap, from: &DavPath) -> Result<DavPath, Failure> {
    let Some(uri) = text_header(headers, "destination").and_then(|url| url.parse().ok()) else {
        return Err(Failure::bad_request("The header Destination is missing or invalid."));
    };
    let to = guard::parse_path(&uri)?;

    // A proxy may change the scheme and the port.
    let own_host = http::host_name(headers);
    if !own_host.is_empty() && uri.host().is_some_and(|host| !host.eq_ignore_ascii_case(&own_host)) {
        return Err(Failure::new(StatusCode::BAD_GATEWAY, "The destination is on another host."));
    }

    let is_above_source = files::is_within(fs_path(from), fs_path(&to));
    let is_below_source = files::is_within(fs_path(&to), fs_path(from));
    if is_above_source || is_below_source {
        return Err(Failure::new(StatusCode::FORBIDDEN, "The source and the destination overlap."));
    }
    Ok(to)
}

pub fn overwrites(headers: &HeaderMap) -> bool {
    text_header(headers, "overwrite").is_none_or(|flag| flag.eq_ignore_ascii_case("T"))
}

/// The name is visible: after a crash, it may be the only one of the old destination.
fn temporary_sibling(path: &[u8]) -> Vec<u8> {
    files::join(files::parent(path), format!("dfs-transfer-{:016x}", rand::random::<u64>()).as_bytes())
}

impl Share {
    pub(super) async fn transfer(self, from: DavPath, mut head: Parts) -> Result<Response, Failure> {
        let to = parse_destination(&head.headers, &from)?;
        // The library must check the same path as is changed here.
        http::set(&mut head.headers, "destination", &http::encode(to.as_bytes()));
        if let Some(refusal) = self.find_objection(&head).await {
            return Ok(refusal);
        }

        let old = found(self.fs.inode(fs_path(&to)).await)?.filter(|_| overwrites(&head.headers));
        let deep = text_header(&head.headers, "depth") != Some("0");
        let action = if head.method == "MOVE" { Action::Move } else { Action::Copy { deep } };

        if old.is_some() {
            crate::s3::check_removable(&self.fs, fs_path(&to)).await?;
        }

        // In a task, so that a disconnection does not stop it halfway.
        let task = tokio::spawn(async move {
            self.replace(&head, action, fs_path(&from), fs_path(&to), old.as_ref()).await?;

            // Locks end with their resource, and do not move with it.
            let _released = DavLockSystem::delete(&self, &to).await;
            if action == Action::Move {
                let _released = DavLockSystem::delete(&self, &from).await;
            }
            Ok(stored_response(old.is_some()))
        });
        task.await.map_err(Failure::TransferInterrupted)?
    }

    async fn replace(
        &self,
        head: &Parts,
        action: Action,
        from: &[u8],
        to: &[u8],
        old: Option<&Inode>,
    ) -> FsResult<()> {
        let source = self.fs.inode(from).await?;
        // A rename between two names of one file changes nothing, and would report a move.
        if old.is_some_and(|old| old.attr().ino == source.attr().ino) {
            return Err(FsError::new(
                ErrorCode::ErrorNotPermitted,
                "the source and the destination are one file",
            ));
        }

        match action.plan(source.is_dir(), old.map(Inode::is_dir)) {
            Plan::Rename => self.fs.rename(from, to).await,
            Plan::Displace => self.displace(from, to, old.is_some()).await,
            Plan::CopyFile => self.copy_file(&source, to, old.is_some()).await,
            Plan::Nothing => Ok(()),
            Plan::StageCopy { deep } => {
                let staged = temporary_sibling(to);
                let steps = async {
                    self.copy_tree(&source, from, staged.clone(), deep).await?;
                    // The destination may have been locked during the copy.
                    if self.find_objection(head).await.is_some() {
                        return Err(ErrorCode::ErrorConflict.into());
                    }
                    self.displace(&staged, to, old.is_some()).await
                };

                let result = steps.await;
                self.discard(&staged).await;
                result
            }
        }
    }

    /// Renames over anything, and removes that last.
    async fn displace(&self, from: &[u8], to: &[u8], exists: bool) -> FsResult<()> {
        if !exists {
            return self.fs.rename_new(from, to).await;
        }
        let aside = temporary_sibling(to);
        self.fs.rename_new(to, &aside).await?;
        if let Err(cause) = self.fs.rename_new(from, to).await {
            return self.fs.rename_new(&aside, to).await.and(Err(cause));
        }
        self.discard(&aside).await;
        Ok(())
    }

    async fn discard(&self, path: &[u8]) {
        if let Err(error) = found(self.remove_tree(path).await) {
            tracing::warn!(%error, "a transfer leaves files under a temporary name");
        }
    }

    async fn copy_file(&self, source: &Inode, to: &[u8], replace: bool) -> FsResult<()> {
        let mut draft = Draft::new(&self.fs.inode(files::parent(to)).await?).await?;
        draft.append_range(&source.read().await?, 0..source.attr().size).await?;
        properties::copy(source, &draft.file).await?;

        let copy = draft.file.inode().await?;
        Permissions::of(source).await?.restrict(&copy).await?;
        self.own_files.add(&copy);
        draft.file.publish(to, replace).await
    }

    /// Returns the copy of a collection, which is still empty.
    async fn copy_inode(&self, source: &Inode, to: Vec<u8>) -> FsResult<Option<Collection>> {
        match source.attr().kind() {
            Kind::Dir => {}
            Kind::File => return self.copy_file(source, &to, false).await.map(|()| None),
            Kind::Symlink => {
                let (dir, name) = files::split(&to);
                return self.fs.inode(dir).await?.copy_symlink(source, name).await.map(|()| None);
            }
            _ => {
                let cause = "the collection has a device, a pipe or a socket, which cannot be copied";
                return Err(FsError::new(ErrorCode::ErrorNotPermitted, cause));
            }
        }
        if guard::is_too_deep(&to) {
            return Err(ErrorCode::ErrorNameTooLong.into());
        }

        let copy = files::make_dir(&self.fs, &to).await?;
        Permissions::of(source).await?.restrict(&copy).await?;
        Ok(Some(Collection { ino: InodeNo(copy.attr().ino), path: to }))
    }

    async fn copy_tree(&self, top: &Inode, from: &[u8], to: Vec<u8>, deep: bool) -> FsResult<()> {
        let Some(copy) = self.copy_inode(top, to).await?.filter(|_| deep) else { return Ok(()) };
        TreeCopy::new(&MemberCopier(self), top, from, copy).run(Err).await
    }

    /// What has a reserved name stays, with the directories above it.
    async fn remove_tree(&self, top: &[u8]) -> FsResult<()> {
        let inode = self.fs.inode(top).await?;
        if !inode.is_dir() {
            return self.remove_unlocked(top).await;
        }

        let prepare = |_, dir: &[u8], name: bytes::Bytes| self.check_discardable(files::join(dir, &name));
        let unless_reserved =
            |error: TreeError| if files::is_reserved(&error.path) { Ok(()) } else { Err(error) };
        TreeRemoval::new(&inode, top).run_with(prepare, unless_reserved).await?;
        self.fs.remove(top).await
    }

    async fn check_discardable(&self, path: Vec<u8>) -> FsResult<()> {
        if files::is_reserved(&path) || self.is_locked_elsewhere(&path).await {
            return Err(ErrorCode::ErrorAccess.into());
        }
        Ok(())
    }

    /// The check of a collection does not see the locks that mounts hold on its files.
    pub(super) async fn remove_unlocked(&self, path: &[u8]) -> FsResult<()> {
        if self.is_locked_elsewhere(path).await {
            return Err(ErrorCode::ErrorAccess.into());
        }
        self.fs.remove(path).await
    }

    /// Removes a directory that has only symlinks and special files, which no listing shows.
    pub(super) async fn remove_emptied(&self, path: &[u8]) -> FsResult<()> {
        let dir = self.fs.inode(path).await?;
        let mut cursor = self.tenant.dirs.names(&dir).await?.is_empty().then_some(0);
        while cursor.is_some() {
            let page = self.fs.list(path, cursor, u32::MAX).await?;
            for entry in page.entries {
                if !matches!(entry.kind, Kind::File | Kind::Dir) {
                    dir.unlink(&entry.name).await?;
                }
            }
            cursor = page.next;
        }
        self.fs.remove(files::join(path, b"")).await
    }
}

#[derive(Clone)]
struct Collection {
    ino: InodeNo,
    path: Vec<u8>,
}

struct MemberCopier<'s>(&'s Share);

impl Copier for MemberCopier<'_> {
    type Dir = Collection;
    type Error = FsError;

    fn number_of(dir: &Collection) -> InodeNo {
        dir.ino
    }

    fn includes(&self, entry: &DirEntry) -> bool {
        !files::is_reserved(&entry.name)
    }

    async fn copy(&self, original: &Original, into: &Collection) -> FsResult<Option<Collection>> {
        self.0.copy_inode(&original.inode, files::join(&into.path, &original.name)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::headers;

    #[test]
    fn the_destination_lies_apart_from_the_source() {
        let from = DavPath::new("/a/b/").unwrap();
        let parse =
            |url| parse_destination(&headers(format!("host: LocalHost:1\ndestination: {url}")), &from);
        assert_eq!(fs_path(&parse("http://localhost/a/b%20c").unwrap()), b"/a/b c");
        assert_eq!(parse("http://other.invalid/c").unwrap_err().status(), 502);

        for (url, status) in [("", 400), ("/..", 400), ("/", 403), ("/a/%62", 403), ("/x/../a/b/c", 403)] {
            assert_eq!(parse(url).unwrap_err().status(), status, "{url}");
        }
    }

    #[test]
    fn only_a_file_is_replaced_directly_and_only_by_a_file() {
        let copy = Action::Copy { deep: true };
        assert_eq!(Action::Move.plan(false, Some(false)), Plan::Rename);
        assert_eq!(Action::Move.plan(false, None), Plan::Displace);
        assert_eq!(copy.plan(false, Some(false)), Plan::CopyFile);
        assert_eq!(Action::Copy { deep: false }.plan(true, Some(true)), Plan::Nothing);

        for (source_is_dir, old_is_dir) in [(false, true), (true, false), (true, true)] {
            assert_eq!(Action::Move.plan(source_is_dir, Some(old_is_dir)), Plan::Displace);
            assert_eq!(copy.plan(source_is_dir, Some(old_is_dir)), Plan::StageCopy { deep: true });
        }
    }
}
