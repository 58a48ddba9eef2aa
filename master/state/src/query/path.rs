//! Resolves a whole path in one query, for clients that have no kernel to walk it for them.

use super::{Reader, answer_of, entry};
use crate::history::views;
use crate::kv::Kv;
use crate::rows::{Inode, OpResult, refused};
use bytes::Bytes;
use dfs_proto::InodeNo;
use dfs_proto::limits::{PATH_MAX, SYMLINKS_MAX};
use dfs_proto::posix::attr::STICKY;
use dfs_proto::v1::resolve_path::Follow;
use dfs_proto::v1::{self, Attr, Cred, ErrorCode, Kind};
use std::io;

/// The most names that one query looks up. Symlinks with long targets could make that 80,000.
const STEPS_MAX: usize = PATH_MAX;
const OTHERS_WRITE: u32 = 0o002;

/// Answers a `ResolvePath`. Also returns the directories that it has searched, on which the answer depends.
///
/// # Errors
/// The store's.
pub fn resolve_path(
    kv: &dyn Kv,
    root: InodeNo,
    cred: &Cred,
    op: &v1::ResolvePath,
) -> io::Result<(v1::Answer, Vec<InodeNo>)> {
    let mut searched = Vec::new();
    let found = views::read(kv, |kv| Reader::new(kv, root)?.resolve(cred, op, &mut searched));
    Ok((answer_of(found.map(|inode| entry(&inode)))?, searched))
}

impl Reader<'_> {
    pub(super) fn resolve(
        &self,
        cred: &Cred,
        op: &v1::ResolvePath,
        searched: &mut Vec<InodeNo>,
    ) -> OpResult<Inode> {
        if op.path.len() > PATH_MAX {
            return Err(ErrorCode::ErrorNameTooLong.into());
        }
        if !op.path.starts_with(b"/") {
            return refused(ErrorCode::ErrorInvalid, "the path is not absolute");
        }

        let mut inode = self.tx.inode(self.root)?;
        let mut ahead = reversed_names(&op.path);
        let mut links = 0;
        while let Some(name) = ahead.pop() {
            if !inode.is_dir() {
                return Err(ErrorCode::ErrorNotDir.into());
            }
            if name.is_empty() {
                continue;
            }

            let dir = inode.attr;
            searched.push(inode.ino());
            inode = self.step(cred, inode, &name)?;

            let follows = match op.follow() {
                Follow::None => false,
                Follow::Parents => !ahead.is_empty(),
                Follow::All => true,
            };
            if !follows || inode.kind() != Kind::Symlink {
                continue;
            }

            links += 1;
            ahead.extend(reversed_names(&inode.target));
            if links > SYMLINKS_MAX || searched.len() + ahead.len() > STEPS_MAX {
                return Err(ErrorCode::ErrorLoop.into());
            }
            if is_protected(&inode.attr, &dir, cred) {
                return refused(
                    ErrorCode::ErrorAccess,
                    "another user owns this symlink in a sticky directory",
                );
            }

            let start = if inode.target.starts_with(b"/") { self.root } else { InodeNo(dir.ino) };
            inode = self.tx.inode(start)?;
        }
        Ok(inode)
    }
}

/// A path's names, the last one first. A trailing slash is an empty name, which only a directory may precede.
fn reversed_names(path: &Bytes) -> Vec<Bytes> {
    let names = path.rsplit(|byte| *byte == b'/').enumerate();
    names.filter(|(at, name)| *at == 0 || !name.is_empty()).map(|(_, name)| path.slice_ref(name)).collect()
}

/// The rule of Linux's `fs.protected_symlinks`: in a directory such as /tmp, no user can redirect another's access.
fn is_protected(link: &Attr, dir: &Attr, follower: &Cred) -> bool {
    let is_public = dir.mode & STICKY != 0 && dir.mode & OTHERS_WRITE != 0;
    is_public && link.uid != follower.uid && link.uid != dir.uid
}
