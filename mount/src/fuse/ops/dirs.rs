//! Directory reads (READDIR and READDIRPLUS): a directory handle fetches pages of entries on demand.
//!
//! An entry's cookie is the same for every reader and is stable while other entries come and go. A position
//! is therefore the cookie of the last entry read: `.` has 1, `..` has 2, and the master's cookies are
//! higher.
//!
//! After opening a directory, the kernel requests attributes with the first entries even if it has them
//! cached, and drops its cached ACLs for those that it receives. If it already has most of them, the first
//! reply holds only `.` and `..`. The kernel then continues without requesting attributes. It requests them
//! again after a lookup of a name that another client has added, and gets one [bare entry](bare_attr).
//!
//! The kernel may not open directories without a request: it would then cache listings without the client
//! knowing when it filled them.

use crate::fuse::convert::{file_attr, file_type};
use crate::fuse::file_cache::attrs::Use;
use crate::fuse::interrupt::ErrorReply;
use crate::fuse::invalidation::LISTING;
use crate::fuse::name_cache::LeasedName;
use crate::fuse::reply::Responder;
use crate::fuse::state::MountState;
use crate::kernel_cache::dir_cache::{DirCache, DirReader};
use crate::kernel_cache::names::NameReply;
use dfs_client::{Edition, HandleErrors};
use dfs_proto::v1::{Attr, Cred, DirEntry, ErrorCode, Kind};
use dfs_proto::{FsError, FsResult, InodeNo, limits};
use fuser::{Errno, FileAttr, FileType, Generation, ReplyDirectory, ReplyDirectoryPlus};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// More entries with attributes than fit in one answer.
const REPLY_MAX: usize = 256;
/// How many entries of a page are sampled to decide whether the kernel has cached them.
const SAMPLES: usize = 16;
const DOT: u64 = 1;
const DOT_DOT: u64 = 2;

/// An open directory.
pub struct Dir {
    pub ino: InodeNo,
    /// When it was last answered with entries that the kernel caches.
    listed: parking_lot::Mutex<Option<Instant>>,
    /// The opener's credentials. They decide access for every reader of the handle.
    pub cred: Cred,
    pub errors: HandleErrors,
    page: Mutex<Page>,
    reader: parking_lot::Mutex<DirReader>,
}

/// One page of entries as the master returned it.
#[derive(Default)]
struct Page {
    entries: Vec<DirEntry>,
    /// The cookie that the first entry follows.
    after: u64,
    /// Nothing follows the last entry.
    end: bool,
    /// Where the reader is: the index of the next entry, and the cookie before it.
    next: usize,
    position: u64,
    /// The entries have their attributes.
    plus: bool,
    /// As of what the entries are.
    edition: Option<Edition>,
    /// The kernel asks for attributes beyond the beginning: it does when names have been looked up since the
    /// last piece, as `ls -l` does after every few hundred entries. What it does not ask for in between is
    /// looked up next.
    wants_attrs: bool,
    /// Another client changes the directory, and the kernel has most of these entries.
    is_known: bool,
}

impl Page {
    /// Goes to what follows `cookie`; false: that is not in this page.
    fn seek(&mut self, cookie: u64) -> bool {
        if cookie != self.position {
            let index = if cookie == self.after {
                Some(0)
            } else {
                self.entries.iter().position(|entry| entry.cookie == cookie).map(|index| index + 1)
            };
            let Some(index) = index else { return false };
            self.next = index;
            self.position = cookie;
        }
        self.next < self.entries.len() || self.end
    }
}

impl Dir {
    pub fn new(ino: InodeNo, cred: Cred, reader: DirReader) -> Self {
        let nowhere = Page { position: u64::MAX, after: u64::MAX, ..Page::default() };
        Self {
            errors: HandleErrors::default(),
            ino,
            listed: parking_lot::Mutex::default(),
            cred,
            page: Mutex::new(nowhere),
            reader: parking_lot::Mutex::new(reader),
        }
    }

    fn reader(&self) -> parking_lot::MutexGuard<'_, DirReader> {
        self.reader.lock()
    }

    /// The kernel has closed it.
    pub fn record_close(&self, listings: &DirCache) {
        listings.record_close(self.ino, &mut self.reader());
    }

    /// When it was last answered with what the kernel keeps, if it is this directory.
    pub fn listed(&self, dir: InodeNo) -> Option<Instant> {
        let listed = *self.listed.lock();
        listed.filter(|_| self.ino == dir)
    }
}

/// A reply that entries are added to until it is full (`add` answers true).
pub trait Listing: ErrorReply {
    const PLUS: bool;
    fn add(&mut self, entry: &ListedEntry<'_>) -> bool;
    fn ok(self);
}

/// One entry as it is listed.
pub struct ListedEntry<'a> {
    node: fuser::INodeNo,
    cookie: u64,
    name: &'a OsStr,
    kind: FileType,
    /// Attributes, generation and cache lifetime; only for READDIRPLUS.
    attr: Option<(FileAttr, u64, Duration)>,
}

impl Listing for ReplyDirectory {
    const PLUS: bool = false;
    fn add(&mut self, line: &ListedEntry<'_>) -> bool {
        self.add(line.node, line.cookie, line.kind, line.name)
    }
    fn ok(self) {
        self.ok();
    }
}

impl Listing for ReplyDirectoryPlus {
    const PLUS: bool = true;
    fn add(&mut self, line: &ListedEntry<'_>) -> bool {
        let Some((attr, generation, ttl)) = &line.attr else { return true };
        self.add(line.cookie, line.name, ttl, attr, Generation(*generation))
    }
    fn ok(self) {
        self.ok();
    }
}

impl MountState {
    /// Answers with the entries that follow `position`.
    pub async fn list<L: Listing>(self: &Arc<Self>, dir: &Dir, position: u64, answer: &Responder<L>) {
        let _locked = self.inodes.names.request_in(dir.ino);
        let mut page = dir.page.lock().await;
        let caches = dir.reader().caches();
        self.listings.record_request(dir.ino, &mut dir.reader());

        match self.load_page::<L>(dir, &mut page, position).await {
            Ok(()) => self.client.hold_dir(dir.ino),
            // Another client has removed the directory. The kernel returns ENOENT after a local removal too.
            Err(error) if error.code == ErrorCode::ErrorStale => return answer.refuse(Errno::ENOENT),
            Err(error) => return answer.fail(&error),
        }

        let dots = if position < DOT_DOT { self.dots(dir, position).await } else { Ok(Vec::new()) };
        let dots = match dots {
            Ok(dots) => dots,
            Err(error) => return answer.fail(&error),
        };

        if L::PLUS
            && page.plus
            && let Err(error) = self.fetch_missing_attrs(&mut page).await
        {
            return answer.fail(&error);
        }

        // A page without attributes is for plain READDIR. But an empty reply would end the listing.
        let rest = if L::PLUS && !page.plus && !dots.is_empty() { &[] } else { &page.entries[page.next..] };
        let mut count = 0;

        // Called before the reply is built, and again when it is in flight.
        let record_listing_time = || {
            if caches {
                *dir.listed.lock() = Some(Instant::now());
            }
        };
        record_listing_time();
        self.listings.record_reply(dir.ino, &mut dir.reader(), page.edition);

        let sent = answer.send(|mut reply| {
            let delivery = NameReply::to(answer.thread);
            count = self.fill(&mut reply, dir, rest, &dots, &delivery);
            record_listing_time();
            if L::PLUS && position == 0 {
                let shown = if rest.is_empty() { &page.entries[..] } else { &rest[..count] };
                let until = self.seen_until(dir, shown).filter(|_| rest.is_empty() || count > 0);
                self.listings.set_names_expiry(dir.ino, until.unwrap_or(0));
            }
            reply.ok();
        });

        if !sent {
            self.listings.record_close(dir.ino, &mut dir.reader());
        } else if caches && page.edition.is_none() && self.client.lease_term(dir.ino).is_none() {
            self.drop_soon(dir.ino);
        }

        if sent && count > 0 {
            page.next += count;
            page.position = page.entries[page.next - 1].cookie;
        }
    }

    /// Entries came without a lease, so that no recall will drop them: they are dropped as soon as they have
    /// been taken in.
    fn drop_soon(self: &Arc<Self>, dir: InodeNo) {
        let Ok(node) = self.inodes.node(dir) else { return };
        let fs = Arc::clone(self);
        self.runtime.spawn(async move {
            tokio::time::sleep(LISTING).await;
            fs.cache.drop_pages(node, 0, 0).await;
        });
    }

    /// Makes `page` hold what follows `position`.
    async fn load_page<L: Listing>(&self, dir: &Dir, page: &mut Page, position: u64) -> FsResult<()> {
        // The dots stand before the first entry.
        let cookie = if position <= DOT_DOT { 0 } else { position };
        let needs_attrs = L::PLUS && (position == 0 || !page.is_known);
        page.wants_attrs |= needs_attrs && position != 0;

        let caches = dir.reader().caches();
        // Entries that the kernel caches for other readers must not predate another client's change.
        let is_current =
            !caches || page.edition.is_some_and(|old| self.client.lease_term(dir.ino) == Some(old.term));
        let has_needed_attrs = page.plus || !needs_attrs;
        // Rewinding shows what is there now, not what was.
        if position != 0 && is_current && has_needed_attrs && page.seek(cookie) {
            return Ok(());
        }

        let known = if L::PLUS && position == 0 {
            self.client.names_listed(dir.ino, limits::DIR_PAGE_MAX)
        } else {
            None
        };

        // An empty directory has nothing to save, and the client must see that it was listed.
        let known = known
            .filter(|(known, _)| !known.entries.is_empty() && self.seen_until(dir, &known.entries).is_some());
        // Attributes of files that another client is writing cost callbacks, and the reader may want none.
        let starts_with_names = position == 0 && self.client.has_updated_listing(dir.ino);
        let plus = known.is_none() && !starts_with_names && (needs_attrs || page.wants_attrs);
        let (mut fetched, edition) = match known {
            Some(known) => known,
            None => {
                let list = || self.client.list_dir(&dir.cred, dir.ino, cookie, limits::DIR_PAGE_MAX, plus);
                let mut listed = list().await?;
                if caches && listed.1.is_none() && self.client.lease_term(dir.ino).is_none() {
                    // The directory is contended, so queue for its lease.
                    self.client.read_lease(dir.ino).await;
                    listed = list().await?;
                }
                listed
            }
        };
        self.show_snapshot_times(&dir.cred, dir.ino, &mut fetched.entries).await?;

        let is_known = !plus
            && self.client.has_updated_listing(dir.ino)
            && self.seen_until(dir, &fetched.entries).is_some();
        *page = Page {
            // A page without entries that is not the end would be asked for again and again.
            end: fetched.end || fetched.entries.is_empty(),
            entries: fetched.entries,
            after: cookie,
            next: 0,
            position: cookie,
            plus,
            edition,
            wants_attrs: page.wants_attrs,
            is_known,
        };

        Ok(())
    }

    /// Fetches the attributes missing from the next entries, as when the reader may list the directory but
    /// not search it. The kernel requires attributes with each entry, and enforces access itself.
    async fn fetch_missing_attrs(&self, page: &mut Page) -> FsResult<()> {
        // The entries would seem to be gone. They are listed as bare entries instead.
        if self.client.needs_search_permission() {
            return Ok(());
        }

        let next = page.next;
        if page.entries.iter().skip(next).take(REPLY_MAX).all(|entry| entry.attr.is_some()) {
            return Ok(());
        }

        for entry in page.entries.iter_mut().skip(next).take(REPLY_MAX) {
            if entry.attr.is_none() {
                entry.attr = match self.client.getattr(InodeNo(entry.ino)).await {
                    Ok(attr) => Some(attr).filter(|attr| attr.nlink > 0),
                    Err(error) if error.code == ErrorCode::ErrorStale => None,
                    // A list without them would look complete.
                    Err(error) => return Err(error),
                };
            }
        }

        let mut at = 0;
        page.entries.retain(|entry| {
            at += 1;
            // What is gone is not shown.
            at <= next || at > next + REPLY_MAX || entry.attr.is_some()
        });
        Ok(())
    }

    /// `.` and `..`, as far as they follow `position`.
    async fn dots(&self, dir: &Dir, position: u64) -> FsResult<Vec<(u64, &'static str, Attr)>> {
        let own = self.client.getattr(dir.ino).await?;
        let parent = if dir.ino == self.inodes.root() || own.parent == 0 { own.ino } else { own.parent };
        let mut dots = Vec::new();
        if position < DOT {
            dots.push((DOT, ".", own));
        }
        // The kernel takes nothing but the number of `..`.
        dots.push((DOT_DOT, "..", Attr { ino: parent, ..own }));
        Ok(dots)
    }

    /// Until when the kernel has cached most of the page's cacheable entries; None: it has not.
    fn seen_until(&self, dir: &Dir, entries: &[DirEntry]) -> Option<u32> {
        let mut seen = 0;
        let mut samples = 0;
        let mut all_until = u32::MAX;
        for entry in entries.iter().step_by((entries.len() / SAMPLES).max(1)) {
            let unexpired = self.inodes.unexpired(InodeNo(entry.ino));
            let has_news = !unexpired.attr && self.client.cached_lookup(dir.ino, &entry.name).is_some();
            samples += 1;
            if let Some(until) = unexpired.name.filter(|_| !has_news) {
                seen += 1;
                all_until = all_until.min(until);
            }
        }
        (seen * 4 >= samples * 3).then_some(all_until)
    }

    /// Returns how many of the entries were sent to this thread.
    fn fill<L: Listing>(
        &self,
        reply: &mut L,
        dir: &Dir,
        entries: &[DirEntry],
        dots: &[(u64, &'static str, Attr)],
        delivery: &NameReply,
    ) -> usize {
        let mut count = 0;
        let thread = delivery.thread();
        for (cookie, name, attr) in dots {
            let Ok(node) = self.inodes.node(InodeNo(attr.ino)) else { continue };
            let Ok(shown) = file_attr(attr, node) else { continue };
            let line = ListedEntry {
                node,
                cookie: *cookie,
                name: OsStr::new(name),
                kind: FileType::Directory,
                // The kernel counts no lookup for these two.
                attr: Some((shown, attr.generation, Duration::ZERO)),
            };
            if reply.add(&line) {
                return count;
            }
        }

        for entry in entries {
            let ino = InodeNo(entry.ino);
            // Count the lookup before computing the cache lifetime, and before the kernel can forget the
            // inode.
            if L::PLUS {
                self.inodes.looked_up(ino, entry.kind() == Kind::Dir, thread);
            }

            let attr = L::PLUS.then(|| self.entry_attr(dir, entry, delivery));
            let added = self.listed_entry(entry, attr.as_ref()).map(|line| {
                let full = reply.add(&line);
                if full && L::PLUS {
                    self.inodes.forget(ino, 1);
                }
                full
            });

            match added {
                Ok(false) if L::PLUS && entry.attr.is_none() => return count + 1,
                Ok(false) => {}
                Ok(true) => return count,
                Err(error) => {
                    if L::PLUS {
                        self.inodes.forget(ino, 1);
                    }
                    tracing::warn!(%ino, %error, "a directory entry was left out");
                }
            }

            count += 1;
        }

        count
    }

    fn listed_entry<'a>(
        &self,
        entry: &'a DirEntry,
        attr: Option<&(Attr, Duration)>,
    ) -> Result<ListedEntry<'a>, FsError> {
        let node = self.inodes.node(InodeNo(entry.ino))?;
        let attr = match attr {
            Some((attr, ttl)) => Some((self.kernel_attr(attr)?, self.inodes.ids.generation(attr), *ttl)),
            None => None,
        };
        let name = OsStr::from_bytes(&entry.name);
        Ok(ListedEntry { node, cookie: entry.cookie, name, kind: file_type(entry.kind)?, attr })
    }

    /// The attributes for an entry, and the cache lifetimes of its name and attributes, which equal the
    /// client's. An entry that the client no longer caches is listed, and looked up again on use.
    fn entry_attr(&self, dir: &Dir, entry: &DirEntry, delivery: &NameReply) -> (Attr, Duration) {
        let Some(listed) = entry.attr else { return (bare_attr(entry), Duration::ZERO) };
        let thread = delivery.thread();
        let cached = self.client.cached_lookup(dir.ino, &entry.name);

        // The size of an open file must be current and settled. A lookup sees to that.
        let is_settled = |(attr, _): &(Attr, Duration)| {
            attr.ino == entry.ino && !self.cache.is_unsettled(thread, attr, Use::Attributes)
        };
        let is_open = self.cache.open.get(InodeNo(entry.ino)).is_some();
        if is_open && !matches!(&cached, Some(Ok(found)) if is_settled(found)) {
            return (bare_attr(entry), Duration::ZERO);
        }

        match cached {
            Some(Ok((attr, left))) if attr.ino == entry.ino => {
                let left = if self.is_cacheable(&attr) { left } else { Duration::ZERO };
                let left = self.names.name_ttl(
                    delivery,
                    LeasedName { dir: dir.ino, name: &entry.name, left },
                    &attr,
                );
                self.record_entry_reply(thread, &attr, left, left);
                (attr, left)
            }
            _ => {
                let attr = self.client.listed(listed);
                self.names.name_ttl(delivery, LeasedName::uncached(dir.ino, &entry.name), &attr);
                self.cache.record_reply(thread, &attr, Duration::ZERO);
                self.inodes.attr_shown(&attr);
                (attr, Duration::ZERO)
            }
        }
    }
}

/// Attributes that the kernel rejects for their size. It lists the entry, leaves its caches alone and sends a
/// FORGET (`parse_dirplusfile` in fs/fuse/readdir.c). The protocol has node id 0 for this, but fuser would
/// also make that the inode number, and libc skips such entries.
fn bare_attr(entry: &DirEntry) -> Attr {
    Attr { ino: entry.ino, kind: entry.kind, size: u64::MAX, ..Attr::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_is_left_when_the_position_is_elsewhere_or_past_it() {
        let entry = |cookie| DirEntry { cookie, ..DirEntry::default() };
        let mut page =
            Page { entries: vec![entry(10), entry(20), entry(30)], after: 5, position: 5, ..Page::default() };
        assert!(page.seek(5) && page.next == 0);
        assert!(page.seek(20) && page.next == 2 && page.position == 20);
        assert!(page.seek(20) && page.next == 2);
        assert!(!page.seek(30), "what follows is in the next page");
        assert!(!page.seek(15), "no such entry here");
        page.end = true;
        assert!(page.seek(30) && page.next == 3);
    }
}
