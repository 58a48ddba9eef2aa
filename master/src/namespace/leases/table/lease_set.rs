//! The leases on one inode. Most inodes have one, but every client may hold a top directory, so no event may
//! examine all readers.

use super::{Intent, Kind, Lease};
use dfs_proto::SessionId;
use std::collections::{BTreeMap, BTreeSet};

/// Further readers are indexed. The model tests have three clients, and must reach the index.
const LISTED_MAX: usize = if cfg!(test) { 1 } else { 8 };

#[derive(Clone, Debug, Default)]
pub(super) struct LeaseSet {
    /// The first few read leases, and every write lease.
    listed: Vec<Lease>,
    /// Never empty.
    indexed: Option<Box<Readers>>,
}

#[derive(Clone, Debug, Default)]
struct Readers {
    leases: BTreeMap<SessionId, Lease>,
    /// Those that are not flushing.
    caching: BTreeSet<SessionId>,
    /// Those that may not have been recalled.
    unrecalled: BTreeSet<SessionId>,
}

impl LeaseSet {
    pub fn len(&self) -> usize {
        self.listed.len() + self.indexed.as_ref().map_or(0, |readers| readers.leases.len())
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn first(&self) -> Option<&Lease> {
        self.listed.first()
    }

    pub fn has_writer(&self) -> bool {
        self.listed.iter().any(|lease| lease.kind == Kind::Write)
    }

    pub fn get(&self, session: SessionId) -> Option<&Lease> {
        let listed = self.listed.iter().find(|lease| lease.session == session);
        listed.or_else(|| self.indexed.as_ref()?.leases.get(&session))
    }

    /// Only [`Self::put`] may raise a lease's kind or change whether it is flushing.
    pub fn get_mut(&mut self, session: SessionId) -> Option<&mut Lease> {
        match self.listed.iter_mut().find(|lease| lease.session == session) {
            Some(listed) => Some(listed),
            None => self.indexed.as_mut()?.leases.get_mut(&session),
        }
    }

    /// Adds or replaces a session's lease. Returns whether it is new.
    pub fn put(&mut self, lease: Lease) -> bool {
        if let Some(held) = self.listed.iter_mut().find(|held| held.session == lease.session) {
            *held = lease;
            return false;
        }

        let is_new = !self.remove(lease.session);
        if lease.kind == Kind::Write || self.listed.len() < LISTED_MAX {
            // The table holds very many inodes.
            self.listed.reserve_exact(1);
            self.listed.push(lease);
        } else {
            let readers = self.indexed.get_or_insert_default();
            readers.leases.insert(lease.session, lease);
            readers.unrecalled.insert(lease.session);
            readers.caching.extend((!lease.flushing).then_some(lease.session));
        }
        is_new
    }

    /// Returns whether the session had a lease.
    pub fn remove(&mut self, session: SessionId) -> bool {
        let before = self.len();
        self.listed.retain(|lease| lease.session != session);
        if let Some(readers) = &mut self.indexed {
            readers.leases.remove(&session);
            readers.caching.remove(&session);
            readers.unrecalled.remove(&session);
        }
        self.indexed.take_if(|readers| readers.leases.is_empty());
        self.len() < before
    }

    /// True only if so many readers still cache that no claim which conflicts with them can pass.
    pub fn is_crowded(&self) -> bool {
        self.indexed.as_ref().is_some_and(|readers| readers.caching.len() >= 2)
    }

    fn readers_against(&self, intent: Intent) -> impl Iterator<Item = &Readers> {
        self.indexed.as_deref().filter(|_| intent.conflicts_with(Kind::Read)).into_iter()
    }

    /// A few leases, with repetitions. If any lease bars a claim, one of these does. It has two readers of
    /// each sort, since one may be the claimant.
    pub fn sample(&self, intent: Intent) -> impl Iterator<Item = &Lease> {
        let indexed = self.readers_against(intent).flat_map(|readers| {
            let caching = readers.caching.iter().take(2).map(move |session| &readers.leases[session]);
            readers.leases.values().take(2).chain(caching)
        });
        self.listed.iter().chain(indexed)
    }

    /// The sample, every other lease that a claim may have to recall, and that of the last session.
    pub fn to_recall(&self, intent: Intent) -> impl Iterator<Item = &Lease> {
        let unrecalled = self
            .readers_against(intent)
            .flat_map(|readers| readers.unrecalled.iter().map(move |session| &readers.leases[session]));
        let last = self.readers_against(intent).filter_map(|readers| readers.leases.values().next_back());
        self.sample(intent).chain(unrecalled).chain(last)
    }

    /// Leaves the leases that are recalled in full out of later calls of [`Self::to_recall`].
    pub fn note_recalled(&mut self, is_recalled: impl Fn(SessionId) -> bool) {
        if let Some(readers) = &mut self.indexed {
            readers.unrecalled.retain(|session| !is_recalled(*session));
        }
    }
}
