//! A session's access rule: the credentials that its requests run with, and the directory that it sees as
//! inode 1.

use dfs_proto::InodeNo;
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::{Cred, IdentityRow, MasterFrame, Query, Role, Scope, query};

/// What a session may do. It is fixed when a stream attaches.
pub struct AccessRule {
    /// 0: the client has no credential.
    pub identity: u64,
    /// None: it may address every inode.
    pub scope: Option<Scope>,
    pub read_only: bool,
    /// Its identity cannot open every file, so its tokens must not open whole chunks.
    pub restricts_reads: bool,
    /// With a personal credential: the root of the mount's identity.
    pub mount_root: Option<InodeNo>,
    pub(super) is_admin: bool,
    squashes_root: bool,
    /// When the identity got its present root.
    since_ms: u64,
}

impl AccessRule {
    /// `squashed_network`: the setting `root_squash` covers the client's address.
    pub fn new(identity: &IdentityRow, squashed_network: bool) -> Self {
        let squashes_root = identity.root_squash || squashed_network;
        let user = identity.user.clone().map(|user| if squashes_root { user.squashed() } else { user });
        let scope = (identity.root != 0 || user.is_some())
            .then(|| Scope { root: identity.root.max(InodeNo::ROOT.get()), user });
        let restricts_reads = scope.is_some() || identity.root_squash;
        Self {
            identity: identity.id,
            scope,
            read_only: identity.read_only,
            restricts_reads,
            mount_root: None,
            is_admin: identity.role() == Role::Admin,
            squashes_root,
            since_ms: identity.created_ms.max(identity.root_changed_ms),
        }
    }

    /// Whether it belongs to a user of a mount, who has none of the mirrors and grants of the identity.
    pub const fn is_personal(&self) -> bool {
        self.mount_root.is_some()
    }

    /// Whether it may read its root in a snapshot of a directory above, in which `owner` has that root. An
    /// earlier one may have the files of a previous tenant.
    pub fn sees_above(&self, created_ms: u64, owner: u32) -> bool {
        let was_own = owner != 0 && self.user().is_some_and(|user| user.uid == owner);
        !self.is_personal() && (was_own || created_ms >= self.since_ms)
    }

    /// The time from which it may see the changes below its root, or 0 if its identity has the whole tree.
    /// Earlier ones may be a previous tenant's.
    pub fn sees_changes_since_ms(&self) -> u64 {
        let identity_root = self.mount_root.unwrap_or_else(|| self.root());
        if identity_root == InodeNo::ROOT { 0 } else { self.since_ms }
    }

    /// The root that a query runs below. A root that the user has chosen must not make more versions visible.
    pub fn root_of(&self, query: &Query) -> InodeNo {
        match (&query.op, self.mount_root) {
            (Some(query::Op::Tree(tree)), Some(top)) if tree.topic() == Topic::Snapshots => top,
            _ => self.root(),
        }
    }

    pub fn is_restricted(&self) -> bool {
        self.restricts_reads || self.read_only
    }

    pub fn user(&self) -> Option<&Cred> {
        self.scope.as_ref()?.user.as_ref()
    }

    /// Whether [`Self::cred`] changes some credentials.
    pub fn maps_users(&self) -> bool {
        self.squashes_root || self.user().is_some()
    }

    /// Whether every write clears set-id bits, whatever the client asks. It may then prepare no commit
    /// either, which could take effect after another client has set those bits.
    pub fn distrusts_writes(&self) -> bool {
        self.restricts_reads && self.maps_users()
    }

    /// The credentials of a request. If the client sent none, they are those of user `nobody`, never root's.
    pub fn cred(&self, sent: Option<Cred>) -> Cred {
        let cred = self.user().cloned().or(sent).unwrap_or_else(Cred::nobody);
        if self.squashes_root { cred.squashed() } else { cred }
    }

    pub fn root(&self) -> InodeNo {
        self.scope.as_ref().map_or(InodeNo::ROOT, |scope| InodeNo(scope.root))
    }

    /// Translates an inode number that the client sent, and returns it.
    pub(super) fn translate(&self, ino: &mut u64) -> InodeNo {
        if *ino == InodeNo::ROOT.get() {
            *ino = self.root().get();
        }
        InodeNo(*ino)
    }

    /// Shows the session's root as inode 1, and as its own parent.
    pub fn translate_response(&self, frame: &mut MasterFrame) {
        let root = self.root().get();
        let shown = InodeNo::ROOT.get();
        if root == shown {
            return;
        }

        let translate = |ino: &mut u64| *ino = if *ino == root { shown } else { *ino };
        frame.recalls.iter_mut().map(|recall| &mut recall.ino).for_each(translate);
        frame.asks.iter_mut().map(|ask| &mut ask.ino).for_each(translate);
        frame.revoked_leases.iter_mut().for_each(translate);

        for reply in &mut frame.replies {
            reply.read_leases.iter_mut().chain(&mut reply.write_leases).for_each(translate);
            reply.acls.iter_mut().map(|acls| &mut acls.ino).for_each(translate);
            let Some(body) = reply.answer.as_mut().and_then(|answer| answer.body.as_mut()) else { continue };
            for attr in body.attrs_mut() {
                if attr.ino == root {
                    attr.ino = shown;
                    attr.parent = shown;
                }
                translate(&mut attr.parent);
            }
        }
    }
}
