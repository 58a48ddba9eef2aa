//! Confinement: enforces a session's access rule on everything that its client sends (I13). The client is not
//! trusted.
//!
//! Frames are checked as they arrive, and queries when they read the state. The state machine checks
//! mutations again.
//!
//! An inode outside the scope is refused like a missing one. A confined or root-squashed client gets no
//! layout prefetch, small-file readahead or short-circuit read, because those expose a chunk's other files.
//! For a user identity the leader has set-id bits cleared by a write whether or not the client asks.
//!
//! A confined identity reaches exactly the files that have a name below its root. A file that leaves stays
//! usable while it is open, until the next failover. If it was opened from the client's cache, reads may fail
//! with ESTALE earlier.

mod bounds;
pub mod mirrors;
mod rule;
mod safeguards;

pub use rule::AccessRule;

use super::leases::table::Recall;
use super::state::Namespace;
use crate::leader::store_failed;
use crate::state;
use crate::state::access::scope::{self, Location};
use crate::state::access::view_scope;
use dfs_proto::posix::attr::FLAG_IMMUTABLE;
use dfs_proto::v1::{self, ClientFrame, ErrorCode, Hello, Scope, hold, mutation, query, request};
use dfs_proto::{FsError, FsResult, InodeNo, SessionId};

/// The write bit of an access mask.
pub const WRITE: u32 = 2;
/// The most access times in one request, each of which costs a walk to the root.
const TOUCHES_MAX: usize = 1024;

/// The checks of one session.
pub struct Confinement<'c> {
    pub namespace: &'c Namespace,
    pub session: SessionId,
    pub rule: &'c AccessRule,
    /// Shared by the checks of one frame.
    reached: parking_lot::Mutex<scope::Reached>,
}

impl<'c> Confinement<'c> {
    pub fn new(namespace: &'c Namespace, session: SessionId, rule: &'c AccessRule) -> Self {
        Self { namespace, session, rule, reached: parking_lot::Mutex::default() }
    }

    fn locate(&self, scope: &Scope, ino: InodeNo) -> FsResult<Location> {
        let kv = self.namespace.kv();
        let failed = |error| store_failed("locating an inode", &error);
        let location = scope::locate_among(&*kv, scope, ino, &mut self.reached.lock()).map_err(failed)?;

        if location == Location::Inside && !ino.is_live() && self.withholds(scope, ino).map_err(failed)? {
            return Ok(Location::Outside);
        }
        Ok(location)
    }

    /// Whether a view in the scope is from a time when it was somebody else's.
    fn withholds(&self, scope: &Scope, view: InodeNo) -> std::io::Result<bool> {
        let kv = self.namespace.kv();
        if self.rule.root() != InodeNo::ROOT
            && let Some(snapshot) = view_scope::from_above(&*kv, scope, view)?
        {
            return Ok(!self.rule.sees_above(snapshot.created_ms, snapshot.owner));
        }

        // A mount's user chooses the root, and must not get past a directory that was once closed that way.
        let Some(top) = self.rule.mount_root else { return Ok(false) };
        Ok(!view_scope::was_reachable(&*kv, top, scope.user.as_ref(), view)?)
    }

    /// Refuses an inode that no path from the session's root leads to.
    pub fn check_reachable(&self, ino: InodeNo) -> FsResult<()> {
        match &self.rule.scope {
            Some(scope) if self.locate(scope, ino)? != Location::Inside => Err(scope::refusal(ino)),
            _ => Ok(()),
        }
    }

    /// As [`Self::check_reachable`], but also accepts an inode that the session has open or is creating.
    fn check_usable(&self, ino: InodeNo) -> FsResult<()> {
        let Some(scope) = &self.rule.scope else { return Ok(()) };
        let open = self.namespace.tables().opens.access(self.session, ino);
        // In this order: a number leaves the reserved ones when its inode appears.
        let is_usable = open.is_some_and(|access| access.read || access.write)
            || self.is_reserved(ino)
            || self.locate(scope, ino)? == Location::Inside;
        if is_usable { Ok(()) } else { Err(scope::refusal(ino)) }
    }

    fn is_reserved(&self, ino: InodeNo) -> bool {
        let row = state::session(&*self.namespace.kv(), self.session).ok().flatten().unwrap_or_default();
        row.inos.iter().any(|range| (range.from..range.to).contains(&ino.get()))
    }

    fn has_lease(&self, ino: InodeNo) -> bool {
        self.namespace.tables().leases.held(self.session, ino).is_some()
    }

    /// Checks the inode of a query.
    pub fn check_query(&self, query: &v1::Query) -> FsResult<()> {
        let Some(op) = query.op.as_ref().filter(|_| self.rule.scope.is_some()) else { return Ok(()) };
        match op.clone().inode_mut().map(|ino| InodeNo(*ino)) {
            // An open directory that has left the subtree must not lead further.
            Some(dir) if matches!(op, query::Op::Lookup(_) | query::Op::ReadDir(_) | query::Op::Tree(_)) => {
                self.check_reachable(dir)
            }
            Some(ino) => self.check_usable(ino),
            None => Ok(()),
        }
    }

    /// Removes from a hello what the session may not hold. Returns the recalls of the removed leases.
    pub async fn restrict_hello(&self, hello: &mut Hello) -> Vec<Recall> {
        let mut recalls = Vec::new();
        if !self.rule.is_restricted() {
            return recalls;
        }

        if self.rule.read_only {
            hello.read_leases.append(&mut hello.write_leases);
            hello.range_leases.clear();
        }

        let is_usable = |ino: &mut u64| self.check_usable(self.rule.translate(ino)).is_ok();
        retain(&mut hello.opens, |open| {
            let attr =
                || state::attr(&*self.namespace.kv(), InodeNo(open.ino)).ok().flatten().unwrap_or_default();
            open.writer.take_if(|_| self.rule.read_only || attr().flags & FLAG_IMMUTABLE != 0);
            is_usable(&mut open.ino)
        })
        .await;

        retain(&mut hello.locks, |lock| is_usable(&mut lock.ino)).await;
        for leases in [&mut hello.read_leases, &mut hello.write_leases] {
            retain(leases, |ino| {
                let keeps = self.has_lease(self.rule.translate(ino)) || is_usable(ino);
                recalls.extend((!keeps).then_some(Recall {
                    session: self.session,
                    ino: InodeNo(*ino),
                    grant: 0,
                    keep: None,
                }));
                keeps
            })
            .await;
        }

        recalls
    }

    /// Translates a frame's inode numbers, and removes the parts that are dropped without an error.
    pub fn restrict_frame(&self, frame: &mut ClientFrame) {
        if !self.rule.is_restricted() {
            return;
        }

        for returned in &mut frame.returned {
            self.rule.translate(&mut returned.ino);
        }
        frame.locks.retain_mut(|file| self.check_usable(self.rule.translate(&mut file.ino)).is_ok());

        // Other clients must not see attributes that the leader has not checked. It recalls the lease
        // instead.
        for callback in &mut frame.told {
            callback.attr = None;
        }
        for op in frame.requests.iter_mut().filter_map(|request| request.op.as_mut()) {
            self.restrict_request(op);
        }
    }

    fn restrict_request(&self, request: &mut request::Op) {
        let rule = self.rule;
        let inodes = match request {
            request::Op::Mutation(v1::Mutation { op: Some(op) }) => {
                if let mutation::Op::Touch(touch) = op {
                    touch.items.truncate(if rule.read_only && !touch.notes_reads { 0 } else { TOUCHES_MAX });
                    touch.items.retain_mut(|item| self.check_usable(rule.translate(&mut item.ino)).is_ok());
                }
                match op {
                    _ if !rule.distrusts_writes() => {}
                    mutation::Op::Commit(commit) if !commit.slices.is_empty() => {
                        // With this, the state machine also refuses to prepare the commit.
                        commit.kill_priv = true;
                        commit.writer = Some(rule.cred(commit.writer.take()));
                    }
                    mutation::Op::CopyRange(copy) => copy.kill_priv = true,
                    _ => {}
                }

                op.inodes_mut()
            }
            request::Op::Query(v1::Query { op: Some(op) }) => {
                if let query::Op::ReadDir(read) = op {
                    read.take &= !rule.read_only;
                }
                Vec::from_iter(op.inode_mut())
            }
            request::Op::Hold(v1::Hold { op: Some(op) }) => {
                if let hold::Op::Open(open) = op {
                    open.beside &= !rule.restricts_reads;
                    // On the mount, the user cannot read a file that they may only execute.
                    if rule.is_personal() {
                        open.read |= std::mem::take(&mut open.exec);
                    }
                }
                Vec::from_iter(op.inode_mut())
            }
            _ => Vec::new(),
        };

        for ino in inodes {
            rule.translate(ino);
        }
    }

    /// Refuses a request before it can recall a lease or take a lock.
    pub fn admit(&self, request: &request::Op, resolved: Option<&v1::Behind>) -> FsResult<()> {
        let writes = match request {
            _ if !self.rule.is_restricted() => false,
            request::Op::Mutation(v1::Mutation { op: Some(op) }) => {
                self.check_personal(op)?;
                self.check_subtree(op, resolved)?;
                let is_mirror_snapshot = matches!(op.mirror_op(), Some(v1::mirror_change::Op::Hold(_)));
                !is_mirror_snapshot && !matches!(op, mutation::Op::Touch(_))
            }
            request::Op::Query(v1::Query { op: Some(query::Op::Access(access)) }) => access.mask & WRITE != 0,
            request::Op::Hold(v1::Hold { op: Some(op) }) => match op {
                hold::Op::Open(open) => open.write,
                hold::Op::Lock(lock) if lock.r#type() == v1::lock::Type::Unlock => false,
                hold::Op::Lock(v1::Lock { ino, .. })
                | hold::Op::GetLock(v1::GetLock { ino, .. })
                | hold::Op::TakeCredit(v1::TakeCredit { ino, .. })
                | hold::Op::ReportOpen(v1::ReportOpen { ino })
                | hold::Op::TakeLease(v1::TakeLease { ino, .. }) => {
                    return self.check_usable(InodeNo(*ino));
                }
                // These only give up what the session holds, or name no inode.
                hold::Op::Close(_)
                | hold::Op::ReleaseLocks(_)
                | hold::Op::CancelLock(_)
                | hold::Op::TakeRate(_)
                | hold::Op::SealChunk(_) => false,
            },
            _ => false,
        };
        if writes && self.rule.read_only {
            return Err(FsError::new(ErrorCode::ErrorReadOnly, "the credential is read-only"));
        }
        Ok(())
    }

    fn check_personal(&self, op: &mutation::Op) -> FsResult<()> {
        let changes_lock = matches!(op, mutation::Op::SetXattr(v1::SetXattr { lock: Some(_), .. }));
        if self.rule.is_personal() && (changes_lock || op.mirror_op().is_some()) {
            let text = "mirrors and Object Lock need a credential of your own";
            return Err(FsError::new(ErrorCode::ErrorNotPermitted, text));
        }
        Ok(())
    }

    /// Missing inodes and search permissions are left to the state machine: mutations in flight may still
    /// change them.
    fn check_subtree(&self, op: &mutation::Op, resolved: Option<&v1::Behind>) -> FsResult<()> {
        if self.rule.root() == InodeNo::ROOT {
            return Ok(());
        }
        let subtree = Scope { root: self.rule.root().get(), user: None };
        let named = resolved.map(|resolved| op.describe().changed_inodes(resolved)).unwrap_or_default();
        for ino in op.inodes().into_iter().copied().map(InodeNo).chain(named) {
            if !self.has_lease(ino) && self.locate(&subtree, ino)? == Location::Outside {
                self.check_usable(ino)?;
            }
        }
        Ok(())
    }
}

/// `Vec::retain_mut` that lets other tasks run.
async fn retain<T>(items: &mut Vec<T>, mut keeps: impl FnMut(&mut T) -> bool) {
    for mut item in std::mem::take(items) {
        if keeps(&mut item) {
            items.push(item);
        }
        tokio::task::coop::consume_budget().await;
    }
}
