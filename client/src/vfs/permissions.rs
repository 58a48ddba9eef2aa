//! What the client knows of a caller's permissions: the credentials that the leader uses, the ACLs, and for a
//! user identity the path from its root.
//!
//! A user identity needs search permission on that whole path. The client checks it under its leases on those
//! directories, and returns one only after its pending operations, or after a short wait.

use super::{Client, ClientState, own_cred};
use crate::cache::Ticket;
use crate::session::Response;
use bytes::Bytes;
use dfs_proto::limits::DEPTH_MAX;
use dfs_proto::posix::acl;
use dfs_proto::posix::permissions::Permissions;
use dfs_proto::v1::{self, Attr, Cred, ErrorCode, Kind, WaitCause, answer, query};
use dfs_proto::{FsError, InodeNo};
use std::borrow::Cow;
use std::time::Duration;

/// Operations that wait for stalled chunk daemons must not hold up everybody who changes a directory above them.
const PATH_WAIT: Duration = Duration::from_millis(500);

/// Why a path from the root is not certain.
enum Unreached {
    Unknown(InodeNo),
    Forbidden,
}

impl Client {
    /// The credential that the masters use for a caller. It differs from `cred` under root squashing and for
    /// a user identity.
    #[must_use]
    pub fn taken_for(&self, cred: &Cred) -> Cred {
        self.inner.taken_for(cred)
    }

    /// Whether credentials may carry capabilities ([`Cred::with_capabilities`]): the cluster does not
    /// squash this client's root.
    #[must_use]
    pub fn accepts_capabilities(&self) -> bool {
        !self.inner.session.squashes_root()
    }

    /// Whether the cached ACLs and the mode certainly give a caller these permissions.
    pub(crate) fn surely_allows(&self, cred: &Cred, attr: Attr, mask: u32) -> bool {
        self.inner.cache.with_acls(attr).allows(&self.inner.effective(cred), mask)
    }

    /// A program is about to use the inode of this name, which a cache above the client may have resolved.
    pub fn hint_name(&self, dir: InodeNo, name: &[u8]) {
        if let Some((Some(ino), _)) = self.inner.cache.name(dir, name) {
            self.inner.found_in(dir, ino);
        }
    }
}

impl ClientState {
    pub fn taken_for(&self, cred: &Cred) -> Cred {
        self.effective(cred).into_owned()
    }

    /// As [`Client::taken_for`].
    pub(super) fn effective<'c>(&'c self, cred: &'c Cred) -> Cow<'c, Cred> {
        match self.session.user() {
            Some(user) => Cow::Owned(Cred::clone(&user)),
            None if self.session.squashes_root() => Cow::Owned(cred.clone().squashed()),
            None => Cow::Borrowed(cred),
        }
    }

    /// The credentials with which the client fills its cache for a caller. A squashed client has no rights of
    /// its own.
    pub(super) fn lister(&self, cred: &Cred) -> Cred {
        if self.session.squashes_root() { cred.clone() } else { own_cred() }
    }

    /// Caches the ACLs in a response, and returns the ticket for the rest of it.
    pub(super) fn accept(&self, ticket: Ticket, response: &Response) -> Ticket {
        let ticket = ticket.at(response.seen);
        for acls in &response.acls {
            self.cache.put_acls(&ticket, acls);
        }
        ticket
    }

    /// An inode's permissions as this client's programs see them, if its attributes are cached.
    pub(super) fn cached_permissions(&self, ino: InodeNo) -> Option<Permissions> {
        self.cache.attr(ino).map(|(attr, _)| self.cache.with_acls(self.overlaid(attr)))
    }

    /// Whether a check holds both before and after the commit of a file's buffered mode and owner. A request
    /// may reach the leader on either side of it.
    pub(super) fn always(&self, committed: Attr, check: impl Fn(&Permissions) -> bool) -> bool {
        let before = self.cache.with_acls(committed);
        check(&before) && check(&Permissions { attr: self.overlaid(committed), ..before })
    }

    /// Checks the path to an inode, as the leader does for a user identity. `home`: a directory that has an
    /// entry for a file. Returns the directories that it has checked.
    pub(super) fn check_path(
        &self,
        attr: &Attr,
        home: impl FnOnce() -> Option<InodeNo>,
    ) -> Result<Vec<InodeNo>, WaitCause> {
        let Some(user) = self.session.user() else { return Ok(Vec::new()) };
        let dir = match attr.kind() {
            _ if InodeNo(attr.ino) == InodeNo::ROOT => return Ok(Vec::new()),
            Kind::Dir => InodeNo(attr.parent),
            _ => home().ok_or(WaitCause::NotCached)?,
        };

        self.walk_up(&user, dir).map_err(|cause| match cause {
            Unreached::Unknown(_) => WaitCause::NotCached,
            Unreached::Forbidden => WaitCause::Permission,
        })
    }

    fn walk_up(&self, user: &Cred, mut dir: InodeNo) -> Result<Vec<InodeNo>, Unreached> {
        let mut path = Vec::new();
        for _ in 0..=DEPTH_MAX {
            path.push(dir);
            let cached = self.cache.attr(dir).map(|(attr, _)| attr).or_else(|| self.cache.permissions(dir));
            let known = self.cache.with_acls(cached.ok_or(Unreached::Unknown(dir))?);
            if !known.lets_search(user) {
                return Err(if known.lacks_acls() { Unreached::Unknown(dir) } else { Unreached::Forbidden });
            }
            if dir == InodeNo::ROOT {
                return Ok(path);
            }
            dir = InodeNo(known.attr.parent);
        }
        Err(Unreached::Forbidden)
    }

    /// The master refuses a directory below one that a user identity may not search as if it were gone, which
    /// a listing shows as empty. Names the real cause in that case.
    pub(super) async fn explain_refusal(&self, mut dir: InodeNo, error: FsError) -> FsError {
        let (Some(user), ErrorCode::ErrorStale) = (self.session.user(), error.code) else { return error };

        for _ in 0..DEPTH_MAX {
            let Some(known) = self.cache.last_attr(dir).filter(|_| dir != InodeNo::ROOT) else { break };
            dir = InodeNo(known.parent);
            if self.cache_permissions(dir).await
                && self.cached_permissions(dir).is_some_and(|above| !above.lets_search(&user))
            {
                return FsError::new(
                    ErrorCode::ErrorAccess,
                    "this identity may not search a directory above it",
                );
            }
        }
        error
    }

    /// Call it before a user identity's lease on a directory is returned: another client may then take away
    /// the permission to search it, which pending operations and delegated opens rely on.
    pub(super) async fn settle_paths_through(&self, dir: InodeNo) {
        if self.session.user().is_some() {
            // An operation whose path has been checked is submitted by now.
            drop(self.async_meta.order());
            let _in_time = tokio::time::timeout(PATH_WAIT, self.session.settle_paths_through(dir)).await;
        }
    }

    /// Caches what asynchronous operations in a write-leased directory need: its attributes and ACLs, and for
    /// a user identity those of its ancestors.
    pub(super) async fn cache_dir_attr(&self, dir: InodeNo) {
        if self.config.sync_names || !self.session.leases().may_write(dir) {
            return;
        }

        let mut next = dir;
        while self.cache_permissions(next).await
            && let Some(user) = self.session.user()
            && let Err(Unreached::Unknown(above)) = self.walk_up(&user, dir)
            && above != next
        {
            next = above;
        }
    }

    /// Returns whether the inode's attributes and ACLs are cached afterwards.
    async fn cache_permissions(&self, ino: InodeNo) -> bool {
        if self.cache.attr(ino).is_none()
            && let Err(error) = self.fetch_attr(ino).await
        {
            tracing::debug!(%ino, %error, "a directory's attributes are not cached");
        }

        let Some(known) = self.cached_permissions(ino) else { return false };
        if known.lacks_acls() {
            Box::pin(self.fetch_acls(&known.attr)).await;
        }
        self.cached_permissions(ino).is_some_and(|known| !known.lacks_acls())
    }

    /// Asks for the ACLs that the leader has not sent with the lease.
    pub(super) async fn fetch_acls(&self, attr: &Attr) -> Option<()> {
        let ticket = self.cache.ticket();
        let fetch = async |exists: bool, name: &'static [u8]| {
            if !exists {
                return Some((Bytes::new(), None));
            }

            let query = v1::GetXattr { ino: attr.ino, name: Bytes::from_static(name) };
            let response = self.session.ask(&own_cred(), query::Op::GetXattr(query)).await;
            let Ok(answer::Body::Data(value)) = response.result else { return None };
            Some((value, Some(response.seen?)))
        };
        let (access, first_seen) = fetch(attr.has_acl, acl::ACCESS).await?;
        let (default, second_seen) = fetch(attr.has_default_acl, acl::DEFAULT).await?;

        let acls = v1::InodeAcls { ino: attr.ino, version: attr.version, access, default };
        self.cache.put_acls(&ticket.at(first_seen.or(second_seen)), &acls);
        Some(())
    }
}
