//! When a cached listing is worth an update, and what becomes of the response.

use super::dir_entries::Origin;
use super::{Cache, Ticket};
use crate::leases::Kind;
use dfs_proto::InodeNo;
use dfs_proto::limits::DIR_PAGE_MAX;
use dfs_proto::v1::{Attr, DirPage, ListingUpdate, NameChanges};

/// A request for the changes of a directory's names.
#[derive(Clone, Copy)]
pub(crate) struct UpdateRequest {
    origin: Option<Origin>,
    is_watched: bool,
}

impl UpdateRequest {
    pub fn to_proto(self) -> ListingUpdate {
        ListingUpdate { since: self.origin.map(|origin| origin.version), is_watched: self.is_watched }
    }
}

impl Cache {
    /// The update to request with a directory's attributes. A listing that nothing consults gets only one.
    pub(crate) fn update_for_getattr(&self, dir: InodeNo) -> Option<UpdateRequest> {
        self.update_if_outdated(dir).filter(|request| self.entries().take_use(dir) || request.is_watched)
    }

    /// The update to request before a lookup in a directory.
    pub(crate) fn update_for_lookup(&self, dir: InodeNo) -> Option<UpdateRequest> {
        self.update_if_outdated(dir).filter(|request| request.is_watched)
    }

    /// The update to request before a page of a directory. One whose lease keeps ending gets it even without a
    /// listing, because its pages could not be cached otherwise.
    pub(crate) fn update_for_listing(&self, dir: InodeNo, is_start: bool) -> Option<UpdateRequest> {
        if !is_start {
            return self.update_for_lookup(dir);
        }
        if self.entries().was_declined(dir, self.leases.now()) {
            return None;
        }

        let lacks_lease =
            || dir.is_live() && self.leases.term(dir).is_none() && self.last_attr(dir).is_some();
        let origin = match self.update_if_outdated(dir) {
            Some(request) => request.origin,
            None if lacks_lease() && !self.is_changing(dir) => None,
            None => return None,
        };
        Some(UpdateRequest { origin, is_watched: true })
    }

    fn update_if_outdated(&self, dir: InodeNo) -> Option<UpdateRequest> {
        let entries = self.entries();
        let is_due = dir.is_live()
            && entries.is_outdated(dir, self.leases.term(dir))
            && !self.is_changing(dir)
            && self.leases.kind(dir) != Some(Kind::Write);
        is_due.then(|| UpdateRequest {
            origin: entries.origin(dir),
            is_watched: entries.is_watched(dir, self.leases.now()),
        })
    }

    /// Caches the response, after its attributes. `update`: None if the leader has declined.
    pub(crate) fn put_update(
        &self,
        ticket: &Ticket,
        request: UpdateRequest,
        attr: &Attr,
        update: Option<&NameChanges>,
    ) {
        let dir = InodeNo(attr.ino);
        // Lock first: a concurrent mutation of the directory then updates or invalidates what is cached here.
        let mut entries = self.entries();
        let Some(update) = update else { return entries.declined(dir, self.leases.now()) };

        let is_current = self.attr(dir).is_some_and(|(known, _)| known.version == attr.version)
            && !self.overtaken(ticket.taken, dir);
        if is_current && let (Some(term), Some(seen)) = (self.term_of(ticket, dir), ticket.seen) {
            entries.update(attr, request.origin, update, seen.stream, term);
        }
    }

    /// A program lists a directory from its start.
    pub(crate) fn watch(&self, dir: InodeNo) {
        let mut entries = self.entries();
        if dir.is_live() && self.leases.term(dir).is_none() {
            entries.expect_update(dir);
        }
        entries.watch(dir, self.leases.now());
    }

    pub(crate) fn is_watched(&self, dir: InodeNo) -> bool {
        self.entries().is_watched(dir, self.leases.now())
    }

    pub(crate) fn set_dir_open(&self, dir: InodeNo, is_open: bool) {
        self.entries().set_open(dir, is_open, self.leases.now());
    }

    /// Call it before a request for a page.
    pub(crate) fn listing_origin(&self, dir: InodeNo) -> Option<Origin> {
        self.entries().origin(dir)
    }

    /// Adds a page to a listing if either is outdated, so that the next update makes both valid. False: it did
    /// nothing. A page may take longer than a busy directory's lease lasts.
    pub(crate) fn put_late_page(
        &self,
        ticket: &Ticket,
        dir: InodeNo,
        origin: Option<Origin>,
        after: u64,
        page: &DirPage,
    ) -> bool {
        let mut entries = self.entries();
        let follows_origin = origin == entries.origin(dir)
            && origin.zip(ticket.seen).is_some_and(|(origin, seen)| origin.stream == seen.stream);
        let term = self.term_of(ticket, dir);
        let replaces_listing = after == 0 && term.is_some();

        let is_late = follows_origin && entries.is_outdated(dir, term) && !replaces_listing;
        if is_late {
            entries.add_late_page(dir, after, page);
        }
        is_late
    }

    /// Where a watched listing must go on, if it does not reach a name that a program looks up.
    pub(crate) fn missing_page(&self, dir: InodeNo, name: &[u8]) -> Option<u64> {
        let entries = self.entries();
        let term = self.leases.term(dir)?;
        let is_followed = entries.is_updated(dir)
            && entries.is_watched(dir, self.leases.now())
            && !entries.is_outdated(dir, Some(term));
        let is_small =
            || self.attr(dir).is_some_and(|(attr, _)| attr.size <= super::ENTRIES_LEARNED_MAX as u64);
        entries
            .unknown_after(dir, term)
            .filter(|upto| is_followed && entries.cookie(name) > *upto && is_small())
    }

    /// Whether a directory's listing follows the changes of other clients.
    pub(crate) fn has_updated_listing(&self, dir: InodeNo) -> bool {
        self.entries().is_updated(dir)
    }

    /// The entries from a name on whose attributes a program that has just listed them will probably miss.
    pub(crate) fn take_missing_attrs(&self, dir: InodeNo, name: &[u8]) -> Vec<InodeNo> {
        let mut entries = self.entries();
        if !entries.is_watched(dir, self.leases.now()) {
            return Vec::new();
        }
        let mut inos = entries.take_prefetch(dir, name, DIR_PAGE_MAX as usize);
        drop(entries);

        inos.retain(|ino| self.attr_listed(*ino).is_none());
        inos
    }
}
