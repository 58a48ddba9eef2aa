//! Listings that outlive their lease. The leader's changes since a known version make them valid again.
//!
//! Each change sets or removes one name. So it does no harm that the listing already has some of them, from
//! this client's own mutations or from pages that were fetched later.

use super::{DirEntries, Directory, END, ENTRIES_OF_ONE_MAX, EntryTarget};
use crate::leases::LeaseTerm;
use bytes::Bytes;
use dfs_proto::InodeNo;
use dfs_proto::v1::name_changes::Base;
use dfs_proto::v1::{Attr, DirPage, Kind, NameChanges};
use std::time::Duration;

/// No lease has this term.
const NO_TERM: LeaseTerm = LeaseTerm::new(0);
/// How long after a listing a directory counts as watched.
const WATCHED: Duration = Duration::from_secs(10);
/// Once closed, it does so for this many updates, and one more for each `ENTRIES_PER_UPDATE` entries. Each may
/// hold the writer up for a time slice, which a program that only polls must not keep doing.
const WATCHED_UPDATES: usize = 3;
const ENTRIES_PER_UPDATE: usize = 256;
/// How long listings ask for no update after the leader has declined one.
const BACKOFF: Duration = Duration::from_millis(500);

/// A version of a directory, all of whose changes are in the listing. It means something only on its stream:
/// a restored cluster uses version numbers again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    pub stream: u64,
    pub version: u64,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Upkeep {
    origin: Option<Origin>,
    /// It was consulted since the last request for an update.
    pub is_used: bool,
    /// It has had an update, so other clients change the directory.
    pub is_updated: bool,
    watched_until: Duration,
    /// Since the last listing.
    updates: usize,
    /// The program still has the directory open, as `ls -l` does until its last `stat`.
    is_open: bool,
    declined_until: Duration,
    /// Since the last listing, attributes were prefetched up to this cookie.
    prefetched_to: u64,
}

impl DirEntries {
    /// Call it after the first entries were cached.
    pub fn set_origin(&mut self, dir: InodeNo, stream: u64) {
        if let Some(known) = self.dirs.peek_mut(&dir) {
            known.upkeep.origin.get_or_insert(Origin { stream, version: known.version });
        }
    }

    pub fn origin(&self, dir: InodeNo) -> Option<Origin> {
        self.dirs.peek(&dir)?.upkeep.origin
    }

    /// Keeps a directory's entries only for an update.
    pub fn invalidate(&mut self, dir: InodeNo) {
        if let Some(known) = self.dirs.peek_mut(&dir) {
            known.term = NO_TERM;
        }
    }

    /// Makes sure that there is a listing to update.
    pub fn expect_update(&mut self, dir: InodeNo) {
        if !self.dirs.contains(&dir) {
            self.listed(dir, (0, NO_TERM), 0, &DirPage::default());
        }
    }

    /// Adds a page that is newer than the origin. The listing then needs an update.
    pub fn add_late_page(&mut self, dir: InodeNo, after: u64, page: &DirPage) {
        self.invalidate(dir);
        if let Some(version) = self.dirs.peek(&dir).map(|known| known.version) {
            self.listed(dir, (version, NO_TERM), after, page);
        }
    }

    /// Whether entries are cached, but not for this term.
    pub fn is_outdated(&self, dir: InodeNo, term: Option<LeaseTerm>) -> bool {
        self.dirs.peek(&dir).is_some_and(|known| Some(known.term) != term)
    }

    /// Whether the listing was consulted since the last call.
    pub fn take_use(&mut self, dir: InodeNo) -> bool {
        self.dirs.peek_mut(&dir).is_some_and(|known| std::mem::take(&mut known.upkeep.is_used))
    }

    /// A program lists the directory from its start.
    pub fn watch(&mut self, dir: InodeNo, now: Duration) {
        if let Some(known) = self.dirs.peek_mut(&dir) {
            known.upkeep = Upkeep {
                is_used: true,
                watched_until: now + WATCHED,
                updates: 0,
                prefetched_to: 0,
                ..known.upkeep
            };
        }
    }

    /// A program has read more entries, or closed the directory.
    pub fn set_open(&mut self, dir: InodeNo, is_open: bool, now: Duration) {
        if let Some(known) = self
            .dirs
            .peek_mut(&dir)
            .filter(|known| if is_open { now >= known.upkeep.declined_until } else { known.upkeep.is_open })
        {
            known.upkeep =
                Upkeep { is_open, is_used: true, updates: 0, watched_until: now + WATCHED, ..known.upkeep };
        }
    }

    pub fn declined(&mut self, dir: InodeNo, now: Duration) {
        if let Some(known) = self.dirs.peek_mut(&dir) {
            known.upkeep.watched_until = Duration::ZERO;
            known.upkeep.declined_until = now + BACKOFF;
        }
    }

    pub fn was_declined(&self, dir: InodeNo, now: Duration) -> bool {
        self.dirs.peek(&dir).is_some_and(|known| now < known.upkeep.declined_until)
    }

    pub fn is_watched(&self, dir: InodeNo, now: Duration) -> bool {
        self.dirs.peek(&dir).is_some_and(|known| {
            let updates_max = WATCHED_UPDATES + known.entries.len() / ENTRIES_PER_UPDATE;
            now < known.upkeep.watched_until && (known.upkeep.is_open || known.upkeep.updates < updates_max)
        })
    }

    pub fn is_updated(&self, dir: InodeNo) -> bool {
        self.dirs.peek(&dir).is_some_and(|known| known.upkeep.is_updated)
    }

    /// The inodes of up to `max` entries of an updated listing from a name on, each once for a listing.
    pub fn take_prefetch(&mut self, dir: InodeNo, name: &[u8], max: usize) -> Vec<InodeNo> {
        let cookie = self.cookie(name);
        let is_due = |known: &&mut Directory| known.upkeep.is_updated && cookie > known.upkeep.prefetched_to;
        let Some(known) = self.dirs.peek_mut(&dir).filter(is_due) else { return Vec::new() };

        let (cookies, inos): (Vec<u64>, _) =
            known.from(cookie).take(max).map(|((cookie, _), named)| (*cookie, named.ino)).unzip();
        known.upkeep.prefetched_to = cookies.last().copied().unwrap_or(END);
        inos
    }

    /// Applies the response to a request for the changes since `asked`. It is valid in `term`.
    pub fn update(
        &mut self,
        attr: &Attr,
        asked: Option<Origin>,
        update: &NameChanges,
        stream: u64,
        term: LeaseTerm,
    ) {
        let dir = InodeNo(attr.ino);
        let before = self.dirs.pop(&dir);
        self.weight -= before.as_ref().map_or(0, Directory::weight);
        let upkeep = before.as_ref().map(|known| known.upkeep).unwrap_or_default();

        // Another request may have replaced the listing meanwhile.
        let fits = |known: &Directory| {
            asked.zip(known.upkeep.origin).is_some_and(|(asked, origin)| {
                asked.stream == stream
                    && origin.stream == stream
                    && (asked.version..=attr.version).contains(&origin.version)
            })
        };
        let unknown = || Directory::new(attr.version, term);
        let base = match update.base() {
            Base::Version => before.filter(fits),
            Base::Empty => Some(Directory { upto: END, ..unknown() }),
            Base::Unknown => None,
        };

        let is_plausible = |known: &Directory| {
            let count = known.entries.len();
            count <= ENTRIES_OF_ONE_MAX && (known.upto != END || count as u64 == attr.size)
        };
        let known =
            base.map(|base| self.with_changes(base, update)).filter(is_plausible).unwrap_or_else(unknown);

        let origin = Some(Origin { stream, version: attr.version });
        let upkeep = Upkeep { origin, is_updated: true, updates: upkeep.updates.saturating_add(1), ..upkeep };
        self.weight += known.weight();
        self.dirs.put(dir, Directory { version: attr.version, term, upkeep, ..known });
        self.evict();
    }

    fn with_changes(&self, mut known: Directory, update: &NameChanges) -> Directory {
        for change in &update.changes {
            let key = (self.cookie(&change.name), Bytes::copy_from_slice(&change.name));
            match change.kind() {
                Kind::Unspecified => known.entries.remove(&key),
                kind => known.entries.insert(key, EntryTarget { ino: InodeNo(change.ino), kind }),
            };
        }
        known
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::v1::NameChange;

    const DIR: InodeNo = InodeNo(7);
    const LATER: LeaseTerm = LeaseTerm::new(2);

    /// A listing with the name `old`, after an update that replaces it by `new`.
    fn updated(base: Base, stream: u64, size: u64) -> DirEntries {
        let mut known = DirEntries::new(Some([0; 16]));
        known.created(DIR, 1, LeaseTerm::new(1));
        known.set_origin(DIR, 1);
        known.changed(DIR, None, Some((&"old".into(), EntryTarget { ino: InodeNo(8), kind: Kind::File })), 2);

        let change = |(name, kind, ino): (&'static str, Kind, u64)| NameChange {
            name: name.into(),
            kind: kind.into(),
            ino,
        };
        let changes = [("old", Kind::File, 8), ("new", Kind::File, 9), ("old", Kind::Unspecified, 0)];
        let update = NameChanges { changes: changes.map(change).into(), dir: None, base: base.into() };
        let attr = Attr { ino: DIR.get(), version: 4, size, ..Attr::default() };
        known.update(&attr, known.origin(DIR), &update, stream, LATER);
        known
    }

    #[test]
    fn the_changes_make_a_listing_valid_in_the_new_term() {
        for mut known in [updated(Base::Version, 1, 1), updated(Base::Empty, 2, 1)] {
            assert_eq!(known.find(DIR, b"old"), Some((None, LATER)));
            assert_eq!(known.find(DIR, b"new"), Some((Some(InodeNo(9)), LATER)));
            assert_eq!(known.weight, 2);
        }
    }

    #[test]
    fn unknown_changes_another_stream_and_a_wrong_count_empty_the_listing() {
        for mut known in
            [updated(Base::Unknown, 1, 1), updated(Base::Version, 2, 1), updated(Base::Version, 1, 2)]
        {
            assert_eq!(known.find(DIR, b"old"), None);
            assert_eq!(known.unknown_after(DIR, LATER), Some(0));
            assert_eq!(known.weight, 1);
        }
    }

    #[test]
    fn a_late_page_is_valid_only_after_the_next_update() {
        let mut known = updated(Base::Unknown, 1, 1);
        let entry = dfs_proto::v1::DirEntry { name: "late".into(), ino: 5, ..Default::default() };
        known.add_late_page(DIR, 0, &DirPage { entries: vec![entry], end: true });
        assert!(known.is_outdated(DIR, Some(LATER)));

        let attr = Attr { ino: DIR.get(), version: 5, size: 1, ..Attr::default() };
        known.update(&attr, known.origin(DIR), &NameChanges::default(), 1, LATER);
        assert_eq!(known.find(DIR, b"late"), Some((Some(InodeNo(5)), LATER)));
    }

    #[test]
    fn one_listing_pays_for_only_a_few_time_slices() {
        let mut known = updated(Base::Version, 1, 1);
        let attr = Attr { ino: DIR.get(), version: 5, size: 1, ..Attr::default() };
        known.watch(DIR, Duration::ZERO);
        for _ in 0..WATCHED_UPDATES {
            assert!(known.is_watched(DIR, Duration::ZERO));
            known.update(&attr, known.origin(DIR), &NameChanges::default(), 1, LATER);
        }
        assert!(!known.is_watched(DIR, Duration::ZERO));

        known.set_open(DIR, true, Duration::ZERO);
        assert!(known.is_watched(DIR, Duration::ZERO) && !known.is_watched(DIR, WATCHED));
    }
}
