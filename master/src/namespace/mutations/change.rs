//! An in-flight mutation: takes its name locks, claims its inodes, is proposed, and releases both once it is
//! applied.

use super::admission::Admission;
use super::name_locks::Turn;
use crate::chunks::nodes::PendingReplicas;
use crate::leader::{LeaderResult, NotLeading, store_failed};
use crate::namespace::leases::table::{ClaimId, Clock, Intent, Kind};
use crate::namespace::link::SessionLink;
use crate::namespace::recall_guard::see;
use crate::namespace::tables::SessionTables;
use crate::namespace::{quotas, write_grants};
use crate::state::{self, Applied};
use dfs_proto::InodeNo;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{self, Answer, Command, mutation};
use dfs_telemetry::trace;
use futures::future::BoxFuture;
use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

/// What a change holds, from before it is proposed until it was applied.
pub struct Change {
    link: Arc<SessionLink>,
    turn: Option<Turn>,
    claim: Option<ClaimId>,
    /// The lease clock at the moment when nothing blocked it any more.
    seen: Clock,
    parents: Vec<InodeNo>,
    /// Another session was using one of them when the change arrived.
    is_contended: bool,
    /// The lease that the session gets on the directories whose entries it changed, if nothing conflicts.
    on_parents: Option<Kind>,
    admission: Admission,
    /// The replicas that it allocates. It may be applied even after its client has gone.
    pub(super) pending_replicas: Option<PendingReplicas>,
}

/// The lease that a session wants on the directories whose entries it changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Names {
    /// A read lease, to cache the entries.
    Known,
    /// A write lease, to change the entries asynchronously too.
    Wanted,
}

impl Change {
    /// Begins an asynchronous metadata operation. With write leases on all the inodes that it touches, it
    /// need not wait. None: the session has lost one of them, and the caller must use [`Change::begin`].
    pub fn begin_under_leases(
        link: &Arc<SessionLink>,
        op: &mutation::Op,
        behind: &v1::Behind,
    ) -> Option<Self> {
        let inos = op.describe().changed_inodes(behind);
        let mut tables = link.namespace.tables();
        let now = link.namespace.now();
        if inos.iter().any(|ino| tables.leases.writer(*ino) != Some(link.session)) {
            return None;
        }

        for ino in &inos {
            tables.shared.changed_asynchronously(*ino, link.session);
        }

        let seen = tables.leases.clock();
        let (claim, waiting) = tables.claim(link.session, Intent::Change, inos, now);
        if waiting.is_some() {
            tables.end_claim(claim, now);
            return None;
        }
        drop(tables);

        let claim = Some(claim);
        Some(Self {
            link: Arc::clone(link),
            turn: None,
            claim,
            pending_replicas: None,
            seen,
            parents: Vec::new(),
            is_contended: false,
            on_parents: None,
            admission: Admission::default(),
        })
    }

    /// Waits until no other session caches or buffers what the change touches. Bounded: a session that does
    /// not return its leases expires.
    pub async fn begin(
        link: &Arc<SessionLink>,
        op: &mutation::Op,
        behind: Option<&v1::Behind>,
        names_wanted: Names,
        admitted: LeaderResult<Admission>,
    ) -> LeaderResult<Self> {
        let admission = admitted?;
        let names = state::names_of(op);
        let mut parents: Vec<InodeNo> = names.iter().map(|(parent, _)| *parent).collect();
        parents.dedup();
        let seen = link.namespace.tables().leases.clock();

        let is_used =
            |parent: &InodeNo| link.namespace.tables().leases.is_used_by_others(link.session, *parent);
        let is_contended = parents.iter().any(is_used);
        let on_parents = Some(if names_wanted == Names::Wanted { Kind::Write } else { Kind::Read });
        let mut change = Self {
            link: Arc::clone(link),
            turn: None,
            claim: None,
            pending_replicas: None,
            seen,
            parents,
            is_contended,
            on_parents,
            admission,
        };

        if is_contended && names_wanted == Names::Wanted {
            change.request_write_hints();
        }

        if !names.is_empty() {
            let async_session = behind.map(|_| link.session);
            let (turn, waiting) = link.namespace.tables().names.take_names(names, async_session);
            change.turn = Some(turn);
            if let Some(waiting) = waiting {
                let _phase = trace::phase("name_lock");
                waiting.await.map_err(|_| NotLeading::default())?;
            }
        }

        if let Some(source) = op.describe().reads {
            drop(see(link, source).await?);
        }

        let cold_reads = &link.namespace.cold_reads;
        if behind.is_none() && !change.parents.is_empty() && cold_reads.are_likely() {
            let op = op.clone();
            Box::pin(link.prefetch(move |link| state::touched(&*link.namespace.kv(), &op).map(drop))).await;
        }

        let mut claimed = BTreeSet::new();
        loop {
            // A session with a write lease on a parent may change these names until it returns the lease.
            let hidden = |parent: &&InodeNo| link.namespace.tables().leases.is_hidden(link.session, **parent);
            let hidden: Vec<InodeNo> = change.parents.iter().filter(hidden).copied().collect();
            let touched = match behind {
                // The operations that bind these names may not be applied yet. If a name then has another
                // inode, the change is refused.
                Some(behind) => Ok(op.describe().changed_inodes(behind)),
                None => cold_reads.watch(|| state::touched(&*link.namespace.kv(), op)),
            };

            let inos =
                touched.map_err(|error| store_failed("computing the footprint of a mutation", &error))?;
            let known = claimed.len();
            claimed.extend(hidden.into_iter().chain(inos));

            if claimed.len() == known && change.claim.is_some() != claimed.is_empty() {
                change.seen = link.namespace.tables().leases.clock();
                return Ok(change);
            }

            change.claim(claimed.iter().copied().collect(), op).await?;
            if change.parents.is_empty() {
                change.seen = link.namespace.tables().leases.clock();
                return Ok(change);
            }
        }
    }

    /// The hints are logged during the recalls, so that the response can grant the parents' write leases.
    fn request_write_hints(&self) {
        let link = &*self.link;
        let mut tables = link.namespace.tables();
        for &parent in &self.parents {
            if !tables.shared.is_shared(parent, link.namespace.now()) {
                tables.leases.is_hinted(link.session, parent, Kind::Write);
            }
        }
        tables.dispatch();
    }

    /// Claims these inodes, in place of what was claimed before.
    async fn claim(&mut self, inos: Vec<InodeNo>, op: &mutation::Op) -> Result<(), NotLeading> {
        let namespace = &self.link.namespace;
        let session = self.link.session;
        if let Some(before) = self.claim.take() {
            namespace.tables().end_claim(before, namespace.now());
        }
        if !inos.is_empty() {
            let (id, waiting) = {
                let mut tables = namespace.tables();
                let has_ranges = |ino| tables.leases.ranges_of(session, InodeNo(ino)).is_some();
                let intent = match op {
                    mutation::Op::Commit(commit) if commit.set.is_none() && has_ranges(commit.ino) => {
                        Intent::Commit
                    }
                    _ if self.parents.is_empty() => Intent::Change,
                    _ => Intent::Names,
                };
                tables.claim(session, intent, inos, namespace.now())
            };
            self.claim = Some(id);
            if let Some(waiting) = waiting {
                let _phase = trace::phase("lease_recall");
                waiting.await.map_err(|_| NotLeading::default())?;
            }
        }
        Ok(())
    }

    /// Proposes the change. If the caller stops waiting, the change goes on and releases what it holds once
    /// it is applied. `turn` is dropped as soon as later changes can only be applied after this one.
    pub async fn propose<T: Send + 'static>(
        self,
        command: Box<Command>,
        turn: T,
    ) -> Result<(Applied, Self), NotLeading> {
        if self.admission.barrier.is_none() {
            self.link.namespace.barriers.thawed().await;
        }
        let master = Arc::clone(&self.link.namespace.leader.master);
        let identity = Some(self.link.rule.identity);
        let proposal = async move { master.propose_in_turn(identity, command, turn).await };
        Proposed { proposal: Some(Box::pin(proposal)), change: Some(self) }.await
    }

    /// The inodes on which the quotas and the depth limit allow a write lease with this response.
    fn writable(&self, answer: &Answer, opened: bool) -> Vec<InodeNo> {
        let link = &*self.link;
        let wanted = self.parents.iter().copied().filter(|_| self.on_parents == Some(Kind::Write));
        let file = match &answer.body {
            Some(Body::Entry(entry)) if opened && self.on_parents.is_some() => {
                entry.attr.map(|attr| InodeNo(attr.ino))
            }
            _ => None,
        };

        let dirs = wanted.filter(|dir| write_grants::may_lease_directory(link, *dir));
        dirs.chain(file.filter(|file| quotas::may_buffer(link, *file))).collect()
    }

    /// Ends an applied change. Returns the clock since which no other session has changed its inodes, and the
    /// inodes on which the response grants leases.
    pub fn end(mut self, answer: &Answer, opened: bool) -> (Clock, Vec<InodeNo>) {
        let writable = self.writable(answer, opened);
        let mut tables = self.link.namespace.tables();
        let now = self.link.namespace.now();
        if let Some(claim) = self.claim.take() {
            tables.end_claim(claim, now);
        }

        let mut granted = Vec::new();
        let mut grant = |tables: &mut SessionTables, ino: InodeNo, kind: Kind| {
            // A replaced stream cannot deliver a lease.
            let given = tables.serves(self.link.session, self.link.generation)
                && self.link.accepts_lease(tables, ino)
                && !tables.shared.is_shared(ino, now)
                && (kind == Kind::Read || writable.contains(&ino))
                && tables.leases.grant(self.link.session, ino, kind, self.seen);
            if given {
                granted.push(ino);
            }
            given
        };

        let (attrs, failed) = match &answer.body {
            Some(Body::Entry(entry)) => ([entry.attr, None], false),
            Some(Body::Unlinked(unlinked)) => ([unlinked.attr, None], false),
            Some(Body::Renamed(renamed)) => ([renamed.moved, renamed.replaced], false),
            Some(Body::Copied(copied)) => ([copied.attr, None], false),
            _ => ([None, None], true),
        };

        let reported = attrs.into_iter().flatten().filter(|_| self.on_parents.is_some());
        for attr in reported.filter(|attr| attr.nlink > 0 || opened) {
            let ino = InodeNo(attr.ino);
            let writes = opened && attr.kind() == v1::Kind::File;
            let _ = (writes && grant(&mut tables, ino, Kind::Write)) || grant(&mut tables, ino, Kind::Read);
        }

        for ino in attrs.into_iter().flatten().filter(|attr| attr.nlink == 0).map(|attr| InodeNo(attr.ino)) {
            // The client infers the end of the lease from the response.
            if !tables.opens.is_open(ino) {
                tables.leases.forget(self.link.session, ino, now);
            }
        }

        for parent in self.parents.iter().filter(|_| !failed) {
            let is_contended =
                self.is_contended || tables.leases.is_used_by_others(self.link.session, *parent);
            let ends_turn = tables.shared.changed(*parent, self.link.session, is_contended, now);
            if ends_turn {
                tables.leases.recall_early(*parent, now);
                continue;
            }

            let writes = self.on_parents == Some(Kind::Write);
            let _ = (writes && grant(&mut tables, *parent, Kind::Write))
                || grant(&mut tables, *parent, Kind::Read);
        }

        tables.dispatch();
        drop(tables);
        (self.seen, granted)
    }
}

impl Drop for Change {
    fn drop(&mut self) {
        let mut tables = self.link.namespace.tables();
        if let Some(claim) = self.claim.take() {
            tables.end_claim(claim, self.link.namespace.now());
        }
        if let Some(turn) = self.turn.take() {
            tables.names.give_back_names(turn);
        }
    }
}

/// A change that was proposed.
struct Proposed {
    proposal: Option<BoxFuture<'static, Result<Applied, NotLeading>>>,
    change: Option<Change>,
}

impl Future for Proposed {
    type Output = Result<(Applied, Change), NotLeading>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(proposal) = &mut self.proposal else { return Poll::Pending };
        let Poll::Ready(applied) = proposal.as_mut().poll(context) else { return Poll::Pending };
        self.proposal = None;
        match (applied, self.change.take()) {
            (Ok(applied), Some(change)) => Poll::Ready(Ok((applied, change))),
            (Err(gone), _) => Poll::Ready(Err(gone)),
            (Ok(_), None) => Poll::Pending,
        }
    }
}

impl Drop for Proposed {
    fn drop(&mut self) {
        // Its client has gone, but it may be applied all the same.
        if let Some(proposal) = self.proposal.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let change = self.change.take();
            runtime.spawn(async move {
                if proposal.await.is_err() {
                    tracing::debug!("this master did not apply a mutation of a disconnected client");
                }
                drop(change);
            });
        }
    }
}
