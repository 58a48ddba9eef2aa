//! COPY and MOVE. The library would delete the destination first, and so lose it if the transfer failed.

use super::{Share, bytes, guard, properties, stored};
use crate::files::{self, DIR_MODE, Draft, Permissions, found};
use crate::http::{self, Failure, Response, text_header};
use crate::sorted_dirs::without_slash;
use dav_server::davpath::DavPath;
use dav_server::ls::DavLockSystem;
use dfs_client::v1::Kind;
use dfs_client::{ErrorCode, FsResult, Inode};
use hyper::StatusCode;
use hyper::header::HeaderName;
use hyper::http::request::Parts;

#[derive(Clone, Copy, PartialEq)]
enum Action {
    Move,
    Copy { deep: bool },
}

/// The name is visible: after a crash, it may be the only one of the old destination.
fn temporary_sibling(path: &[u8]) -> Vec<u8> {
    files::join(files::parent(path), format!("dfs-transfer-{:016x}", rand::random::<u64>()).as_bytes())
}

impl Share {
    pub(super) async fn transfer(self, from: DavPath, mut head: Parts) -> Result<Response, Failure> {
        let uri = text_header(&head.headers, "destination").and_then(|url| url.parse().ok());
        let to = guard::parse_path(
            &uri.ok_or_else(|| Failure::bad_request("The header Destination is missing or invalid."))?,
        )?;
        if files::is_within(bytes(&from), bytes(&to)) || files::is_within(bytes(&to), bytes(&from)) {
            return Err(Failure::new(StatusCode::FORBIDDEN, "The source and the destination overlap."));
        }

        http::set(&mut head.headers, HeaderName::from_static("destination"), &http::encode(to.as_bytes()));
        if let Some(refusal) = self.refusal(&head).await {
            return Ok(refusal);
        }

        let overwrites =
            text_header(&head.headers, "overwrite").is_none_or(|flag| flag.eq_ignore_ascii_case("T"));
        let old = found(self.fs.inode(bytes(&to)).await)?.filter(|_| overwrites);
        let deep = text_header(&head.headers, "depth") != Some("0");
        let action = if head.method == "MOVE" { Action::Move } else { Action::Copy { deep } };

        // In a task, so that a disconnection does not stop it halfway.
        let task = tokio::spawn(async move {
            self.replace(&head, action, bytes(&from), bytes(&to), old.as_ref()).await?;
            let _released = self.delete(&to).await;
            if action == Action::Move {
                let _released = self.delete(&from).await;
            }
            Ok(stored(old.is_some()))
        });
        task.await
            .map_err(|_| Failure::new(StatusCode::SERVICE_UNAVAILABLE, "The transfer was interrupted."))?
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
        match (action, source.is_dir(), old.map(Inode::is_dir)) {
            (Action::Move, false, Some(false)) => self.fs.rename(from, to).await,
            (Action::Move, ..) => self.displace(from, to, old.is_some()).await,
            (Action::Copy { .. }, false, None | Some(false)) => {
                self.copy_file(&source, to, old.is_some()).await
            }
            (Action::Copy { deep: false }, true, Some(true)) => Ok(()),
            (Action::Copy { deep }, ..) => {
                let staged = temporary_sibling(to);
                let steps = async {
                    self.copy_tree(source, staged.clone(), deep).await?;
                    // The destination may have been locked during the copy.
                    if self.refusal(head).await.is_some() {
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
        let mut draft = Draft::new(self.fs.inode(files::parent(to)).await?).await?;
        draft.append_range(&source.read().await?, 0..source.attr().size).await?;
        properties::copy(source, &draft.file).await?;
        Permissions::of(source).restrict(&draft.file.inode().await?).await?;
        draft.file.publish(to, replace).await
    }

    async fn copy_tree(&self, top: Inode, to: Vec<u8>, deep: bool) -> FsResult<()> {
        if !top.is_dir() {
            return self.copy_file(&top, &to, false).await;
        }

        let mut pending = vec![(top, to)];
        while let Some((dir, to)) = pending.pop() {
            if guard::is_too_deep(&to) {
                return Err(ErrorCode::ErrorNameTooLong.into());
            }

            self.fs.mkdir(&to, DIR_MODE).await?;
            Permissions::of(&dir).restrict(&self.fs.inode(&to).await?).await?;
            if !deep {
                break;
            }

            for name in self.tenant.dirs.names(&dir).await?.iter() {
                let child = dir.child(without_slash(name)).await?;
                let to = files::join(&to, without_slash(name));
                if child.is_dir() {
                    pending.push((child, to));
                } else {
                    self.copy_file(&child, &to, false).await?;
                }
            }
        }

        Ok(())
    }

    async fn remove_tree(&self, top: &[u8]) -> FsResult<()> {
        let mut pending = vec![top.to_vec()];
        let mut dirs = Vec::new();
        while let Some(path) = pending.pop() {
            let inode = self.fs.inode(&path).await?;
            if inode.is_dir() {
                pending.extend(
                    self.tenant
                        .dirs
                        .names(&inode)
                        .await?
                        .iter()
                        .map(|name| files::join(&path, without_slash(name))),
                );
                dirs.push(path);
            } else {
                self.remove_unlocked(&path).await?;
            }
        }

        for dir in dirs.iter().rev() {
            self.remove_emptied(dir).await?;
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
