//! What one caller may see of the tree in `dfs watch` and `dfs top`: the names below its root that its user
//! could find.

use super::places::{KnownRights, OPEN};
use crate::access::former_roots;
use crate::kv::{Kv, Tx};
use crate::permissions::acl::Acl;
use crate::permissions::{EXEC, READ};
use crate::usage::Directories;
use bytes::Bytes;
use dfs_proto::v1::{Attr, Cred, DirectoryRights, ErrorCode, Kind, Place};
use dfs_proto::{FsError, FsResult, InodeNo};
use std::io;

/// A caller's view. It remembers the directories that it has read, so each use needs a new one.
pub struct Viewer<'k> {
    pub(super) tx: Tx<'k>,
    pub(super) directories: Directories,
    pub(super) rights: KnownRights,
    pub(super) root: InodeNo,
    /// The directories that were the root before it was restored.
    former_roots: Vec<u64>,
    cred: &'k Cred,
    /// The root of the identity, if the caller has chosen its own below that.
    pub top: Option<InodeNo>,
    /// It sees no change from before this time.
    pub since_ms: u64,
    /// The record at hand is from before the watch began, so the present rights say nothing about it.
    pub(super) is_replay: bool,
    /// It has hidden a name for lack of a record of its rights.
    pub(super) is_unsure: bool,
}

/// A directory and its name.
pub type Step = (InodeNo, Bytes);

/// The path that these steps from the root form.
#[must_use]
pub fn path_of(steps: &[Step]) -> Bytes {
    let names: Vec<&[u8]> = steps.iter().map(|(_, name)| &name[..]).collect();
    [b"/", &names.join(&b'/')[..]].concat().into()
}

impl<'k> Viewer<'k> {
    pub fn new(kv: &'k dyn Kv, root: InodeNo, cred: &'k Cred) -> io::Result<Self> {
        let tx = Tx::new(kv);
        let former_roots = former_roots::of(&tx, root)?;
        Ok(Self {
            tx,
            directories: Directories::default(),
            rights: KnownRights::default(),
            root,
            former_roots,
            cred,
            top: None,
            since_ms: 0,
            is_replay: false,
            is_unsure: false,
        })
    }

    /// The directories below the root that lead to `dir`, itself included. None: it is elsewhere, or gone.
    fn steps_to(&mut self, dir: InodeNo) -> io::Result<Option<Vec<Step>>> {
        let chain = self.directories.chain(&self.tx, dir)?;
        let Some(depth) = chain.iter().position(|(dir, _)| *dir == self.root) else { return Ok(None) };

        Ok(Some(chain[..depth].iter().rev().map(|(dir, row)| (*dir, row.name.clone())).collect()))
    }

    /// Whether the directory exists and grants all of `mask`.
    fn may(&mut self, dir: InodeNo, mask: u32) -> io::Result<bool> {
        Ok(self.rights.get(&self.tx, dir)?.is_some_and(|rights| permits(rights, self.cred, mask)))
    }

    /// The path of a directory that the caller may list.
    pub(super) fn listable_path(&mut self, dir: InodeNo) -> io::Result<FsResult<Bytes>> {
        let exists = self.rights.get(&self.tx, dir)?.is_some();
        let (true, Some(steps)) = (exists, self.steps_to(dir)?) else { return Ok(Err(gone())) };

        let mut is_allowed = self.may(self.root, EXEC)? && self.may(dir, READ)?;
        for (dir, _) in &steps {
            is_allowed &= self.may(*dir, EXEC)?;
        }
        Ok(if is_allowed { Ok(path_of(&steps)) } else { Err(ErrorCode::ErrorAccess.into()) })
    }

    /// The way from the root to a directory, as far as the caller may know it. None: it is not below the root.
    pub fn known_steps_to(&mut self, dir: InodeNo) -> io::Result<Option<Vec<Step>>> {
        let Some(mut steps) = self.steps_to(dir)? else { return Ok(None) };

        let mut parent = self.root;
        let mut known = 0;
        for (dir, _) in &steps {
            // Users know the name of their own home, also where they cannot list all homes.
            let mask = if self.is_own(*dir)? { EXEC } else { READ | EXEC };
            if !self.may(parent, mask)? {
                break;
            }
            parent = *dir;
            known += 1;
        }

        steps.truncate(known);
        Ok(Some(steps))
    }

    fn is_own(&mut self, dir: InodeNo) -> io::Result<bool> {
        let rights = self.rights.get(&self.tx, dir)?;
        Ok(rights.is_some_and(|rights| rights.uid == self.cred.uid || self.cred.in_group(rights.gid)))
    }

    /// How many of a place's directories are above the root. None: the place is not below it.
    pub(super) fn root_depth(&self, place: &Place) -> Option<usize> {
        place.dirs.iter().position(|dir| *dir == self.root.get() || self.former_roots.contains(dir))
    }

    /// Whether the directory at this depth of a place granted all of `mask` then, and still does if it exists.
    pub(super) fn passes(&mut self, place: &Place, depth: usize, mask: u32) -> io::Result<bool> {
        if self.cred.is_root() {
            return Ok(true);
        }

        let (Some(dir), Some(number)) = (place.dirs.get(depth), place.rights.get(depth)) else {
            return Ok(false);
        };
        let grants = |rights: &DirectoryRights| permits(rights, self.cred, mask);
        let then = if *number == OPEN {
            Some(true)
        } else {
            place.distinct_rights.get(*number as usize - 1).map(grants)
        };
        let now = self.rights.get(&self.tx, InodeNo(*dir))?.map(grants);

        Ok(match (then, now) {
            (Some(then), Some(now)) => then && now,
            (Some(then), None) => then,
            (None, Some(now)) if !now || !self.is_replay => now,
            (None, _) => {
                self.is_unsure = true;
                false
            }
        })
    }

    /// Whether the caller could get to a root of its own choice when a place was recorded.
    pub(super) fn reached_root(&mut self, place: &Place, root_depth: usize) -> io::Result<bool> {
        let Some(top) = self.top.filter(|top| self.is_replay && *top != self.root) else { return Ok(true) };

        let top_depth = place.dirs.iter().position(|dir| *dir == top.get());
        let mut has_reached = top_depth.is_some();
        for depth in top_depth.unwrap_or(root_depth)..root_depth {
            has_reached &= self.passes(place, depth, EXEC)?;
        }

        self.is_unsure |= !has_reached;
        Ok(has_reached)
    }
}

/// The error for a directory that is not where the caller has found it.
pub(super) fn gone() -> FsError {
    FsError::new(ErrorCode::ErrorNotFound, "the directory was moved or removed")
}

fn permits(rights: &DirectoryRights, cred: &Cred, mask: u32) -> bool {
    let attr = Attr {
        kind: Kind::Dir.into(),
        uid: rights.uid,
        gid: rights.gid,
        mode: rights.mode,
        has_acl: !rights.acl.is_empty(),
        ..Attr::default()
    };
    if !attr.consults_acl(cred) {
        return attr.permits(cred, mask, None);
    }

    match Acl::parse(&rights.acl) {
        Ok(Some(acl)) => attr.permits(cred, mask, Some(&acl)),
        _ => false,
    }
}
