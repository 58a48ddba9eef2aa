//! Directory listing: readdir and readdirplus.

use crate::cache::Edition;
use crate::vfs::{Client, ClientState, unexpected};
use dfs_proto::posix::dir_cookie;
use dfs_proto::v1::{self, Cred, ErrorCode, answer, query};
use dfs_proto::{FsResult, InodeNo, limits};
use futures::future::try_join_all;
use std::sync::Arc;
use tokio::runtime::Handle;

impl Client {
    pub(crate) fn feature_level(&self) -> dfs_proto::FeatureLevel {
        self.inner.session.level()
    }

    /// The changes of a directory's names since one of its versions, if the leader knows them.
    pub(crate) async fn name_changes(
        &self,
        cred: &Cred,
        dir: InodeNo,
        version: u64,
    ) -> FsResult<Option<Vec<v1::NameChange>>> {
        let query = v1::ReadDir {
            ino: dir.get(),
            cookie: u64::MAX,
            max_entries: 1,
            changed_since: Some(version),
            ..v1::ReadDir::default()
        };
        match self.inner.master.query(cred, query::Op::ReadDir(query)).await? {
            answer::Body::NameChanges(found) => Ok(Some(found.changes)),
            _ => Ok(None),
        }
    }

    /// The entries that follow `cookie` (0: from the start), at most `max` of them; with `plus` each with its
    /// attributes.
    ///
    /// # Errors
    /// ErrorNotDir, ErrorAccess, and the session's.
    pub async fn read_dir(
        &self,
        cred: &Cred,
        ino: InodeNo,
        cookie: u64,
        max: u32,
        plus: bool,
    ) -> FsResult<v1::DirPage> {
        if self.inner.config.caches_only_open_files {
            return Box::pin(self.read_dir_uncached(cred, ino, cookie, max, plus)).await;
        }

        let (mut page, _) = self.list_dir(cred, ino, cookie, max, plus).await?;
        for attr in page.entries.iter_mut().filter_map(|entry| entry.attr.as_mut()) {
            *attr = self.listed(*attr);
        }
        Ok(page)
    }

    /// The leader omits the attributes of the files that other clients are writing, so this asks for each.
    async fn read_dir_uncached(
        &self,
        cred: &Cred,
        dir: InodeNo,
        cookie: u64,
        max: u32,
        plus: bool,
    ) -> FsResult<v1::DirPage> {
        let max = max.clamp(1, limits::DIR_PAGE_MAX);
        let (mut page, _) = self.inner.fetch_page(cred, dir, cookie, max, plus).await?;
        let missing = page.entries.iter_mut().filter(|entry| plus && entry.attr.is_none());
        let lookups = missing.map(|entry| async move {
            match self.lookup(cred, dir, &entry.name).await {
                Ok(attr) => entry.attr = Some(attr),
                // It was removed meanwhile, or the caller may not search the directory.
                Err(error) if matches!(error.code, ErrorCode::ErrorNotFound | ErrorCode::ErrorAccess) => {}
                Err(error) => return Err(error),
            }
            Ok(())
        });

        try_join_all(lookups.collect::<Vec<_>>()).await?;
        Ok(page)
    }

    /// As [`Client::read_dir`], with the edition of the entries, if known. While that is the directory's
    /// edition, they match what the master would answer. Pass their attributes through [`Client::listed`].
    ///
    /// # Errors
    /// As [`Client::read_dir`].
    pub async fn list_dir(
        &self,
        cred: &Cred,
        ino: InodeNo,
        cookie: u64,
        max: u32,
        plus: bool,
    ) -> FsResult<(v1::DirPage, Option<Edition>)> {
        let inner = &self.inner;
        let max = max.clamp(1, limits::DIR_PAGE_MAX);
        if cookie == 0 {
            inner.statahead.await_prefetch(ino).await;
        }

        // A listing that this client fetches on its own behalf must not reach a caller who may not list.
        let may_list = || inner.cache.last_attr(ino).is_some_and(|dir| inner.lets_list(cred, dir));
        let is_prepared = may_list();
        if is_prepared {
            Box::pin(inner.prepare_page(ino, cookie, max, plus)).await?;
        }

        // Read the edition before the page is validated, so that the page is of this edition or a later one.
        let edition = inner.cache.edition(ino);
        let is_checked = !is_prepared && self.kernel_decides_listing(ino);
        let (page, edition) =
            match self.known_page(ino, cookie, max, plus).filter(|_| is_checked || may_list()) {
                Some(page) => (page, edition),
                None if dir_cookie::is_local(cookie) && !inner.cache.has_hash_key() => {
                    (Box::pin(inner.continue_local_listing(cred, ino, cookie, max, plus)).await?, None)
                }
                None => inner.fetch_page(cred, ino, cookie, max, plus).await?,
            };

        if cookie == 0 {
            inner.directory_accessed(ino);
            if plus && let Some((attr, _)) = inner.cache.attr(ino) {
                inner.prefetch_subdirectories(cred, &attr, &page, max);
            }
        }
        Ok((page, edition))
    }

    /// Whether the master reports inodes as missing that are in a directory without search permission, as it
    /// does to a user identity.
    #[must_use]
    pub fn needs_search_permission(&self) -> bool {
        self.inner.session.user().is_some()
    }

    /// The edition of a directory, if its cached listing is valid and the kernel's permission check suffices.
    #[must_use]
    pub fn edition(&self, dir: InodeNo) -> Option<Edition> {
        self.inner.cache.edition(dir).filter(|_| self.kernel_decides_listing(dir))
    }

    /// The first entries of a cached listing, without attributes, if still valid: what [`Client::read_dir`]
    /// would return, without waiting. The caller must have opened the directory, and so may list it.
    #[must_use]
    pub fn names_listed(&self, dir: InodeNo, max: u32) -> Option<(v1::DirPage, Option<Edition>)> {
        if !self.kernel_decides_listing(dir) {
            return None;
        }

        let edition = self.inner.cache.edition(dir);
        let page = self.known_page(dir, 0, max, false)?;
        self.inner.directory_accessed(dir);
        Some((page, edition))
    }

    /// Whether all whom the kernel lets open a directory may list it. The kernel lets root in, which the
    /// masters may squash, or take for the identity's user.
    fn kernel_decides_listing(&self, dir: InodeNo) -> bool {
        let inner = &self.inner;
        let may_list = |user: &Cred| inner.cache.last_attr(dir).is_some_and(|dir| inner.lets_list(user, dir));
        !inner.session.squashes_root() && inner.session.user().as_deref().is_none_or(may_list)
    }

    /// A cached page, if everything in it is still valid.
    fn known_page(&self, dir: InodeNo, cookie: u64, max: u32, plus: bool) -> Option<v1::DirPage> {
        let mut page = self.inner.cache.page(dir, cookie, max as usize)?;
        if plus {
            let leases = self.inner.session.leases();
            for entry in &mut page.entries {
                let ino = InodeNo(entry.ino);
                // The attributes depend on what becomes of the data buffered under the lost lease.
                if leases.lost_at(ino).is_some() && self.inner.data.dirty(ino).is_some() {
                    return None;
                }
                entry.attr = Some(self.inner.cache.attr_listed(ino)?);
            }
        }

        Some(page)
    }
}

impl ClientState {
    /// Whether the master would certainly let a caller list a directory.
    fn lets_list(&self, cred: &Cred, dir: v1::Attr) -> bool {
        self.cache.with_acls(dir).lets_list(&self.effective(cred)) && self.check_path(&dir, || None).is_ok()
    }

    /// Continues a listing that began in the cache of a client without the cluster's key, when the cache no
    /// longer has it. The directory was one page long then.
    async fn continue_local_listing(
        &self,
        cred: &Cred,
        dir: InodeNo,
        after: u64,
        max: u32,
        plus: bool,
    ) -> FsResult<v1::DirPage> {
        let mut rest = v1::DirPage { entries: Vec::new(), end: true };
        let mut next = Some(0);
        while let Some(cookie) = next {
            let (page, _) = self.fetch_page(cred, dir, cookie, limits::DIR_PAGE_MAX, plus).await?;
            next = page.entries.last().filter(|_| !page.end).map(|entry| entry.cookie);

            let with_local_cookie =
                |entry: v1::DirEntry| v1::DirEntry { cookie: dir_cookie::local(&entry.name), ..entry };
            rest.entries
                .extend(page.entries.into_iter().map(with_local_cookie).filter(|entry| entry.cookie > after));
            rest.entries.sort_by_key(|entry| entry.cookie);

            // Entries with the same cookie are never split.
            if let Some(last) = rest.entries.get(max as usize - 1).map(|entry| entry.cookie) {
                rest.entries.retain(|entry| entry.cookie <= last);
                rest.end = false;
            }
        }
        Ok(rest)
    }

    /// Records that a directory was listed. Attributes without a valid lease suffice: the master never moves
    /// an access time back.
    fn directory_accessed(&self, dir: InodeNo) {
        self.cache.watch(dir);
        if let Some(attr) = self.cache.last_attr(dir) {
            self.accessed(&attr);
        }
    }

    /// Fetches a page of entries from the master and caches it.
    pub(in crate::vfs) async fn fetch_page(
        &self,
        cred: &Cred,
        dir: InodeNo,
        cookie: u64,
        max: u32,
        plus: bool,
    ) -> FsResult<(v1::DirPage, Option<Edition>)> {
        let cache = &self.cache;
        let ticket = cache.ticket();
        let origin = cache.listing_origin(dir);
        let query = v1::ReadDir { ino: dir.get(), cookie, max_entries: max, plus, ..Default::default() };
        self.session.leases().prolong_reader_slice(dir);
        let response = self.session.ask(cred, query::Op::ReadDir(query)).await;
        let ticket = self.accept(ticket, &response);
        let mut page = match response.result {
            Ok(answer::Body::DirPage(page)) => page,
            Ok(other) => return Err(unexpected(&other)),
            Err(error) => return Err(Box::pin(self.explain_refusal(dir, error)).await),
        };
        if !cache.put_late_page(&ticket, dir, origin, cookie, &page) {
            cache.put_page(&ticket, dir, cookie, &page);
        }

        for entry in &mut page.entries {
            if let Some(attr) = &mut entry.attr {
                cache.put_attr(&ticket, attr);
                cache.put_name(&ticket, dir, &entry.name, Some(InodeNo(entry.ino)));
                // Prefer newer cached attributes: this page may predate this client's own last change.
                let newest = cache.attr(InodeNo(entry.ino)).map_or(*attr, |(known, _)| known);
                *attr = self.overlaid(newest);
            }
        }
        if plus {
            self.record_listed(dir, page.entries.iter().map(|entry| InodeNo(entry.ino)));
        }
        Ok((page, cache.edition_of(&ticket, dir)))
    }

    /// Statahead: a program has listed a directory, so prefetch those that it will probably list next.
    fn prefetch_subdirectories(self: &Arc<Self>, cred: &Cred, dir: &v1::Attr, page: &v1::DirPage, max: u32) {
        let is_dir = |entry: &&v1::DirEntry| entry.kind == v1::Kind::Dir as i32;
        let subdirs = page.entries.iter().filter(is_dir).map(|entry| InodeNo(entry.ino)).collect();
        for (next, prefetch_done) in self.statahead.listed(InodeNo(dir.ino), InodeNo(dir.parent), subdirs) {
            // What is known already is answered from the cache.
            if self.cache.page(next, 0, 1).is_some() {
                continue;
            }

            let inner = Arc::clone(self);
            let cred = cred.clone();
            let prefetch = async move {
                let _prefetch_done = prefetch_done;
                if let Err(error) = inner.fetch_page(&cred, next, 0, max, true).await {
                    tracing::debug!(dir = %next, %error, "statahead of a directory failed");
                }
            };
            dfs_env::begin(&Handle::current(), prefetch, || ());
        }
    }
}
