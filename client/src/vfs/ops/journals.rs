//! SQLite's journals: files that a lock on another file protects, and that are fenced together with it.
//!
//! A program that has lost a database's lock must not create a journal, which the next reader would roll
//! back, nor change or remove that of the new holder. Nothing but its name ties a journal to its database.

use crate::session::Fence;
use crate::vfs::removals::Removal;
use crate::vfs::{Client, OpenFile};
use dfs_proto::v1::{Cred, ErrorCode};
use dfs_proto::{FsResult, InodeNo};
use lru::LruCache;
use parking_lot::{Mutex, MutexGuard};
use std::num::NonZeroUsize;
use std::sync::Arc;

const SUFFIXES: [&str; 3] = ["-journal", "-wal", "-shm"];
const DATABASES_MAX: NonZeroUsize = NonZeroUsize::new(256).expect("not zero");

type ByName = LruCache<(InodeNo, Vec<u8>), InodeNo>;

/// The databases of recent transactions, by directory and name. It saves a lookup in a shared directory.
pub(in crate::vfs) struct Databases(Mutex<ByName>);

impl Default for Databases {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(DATABASES_MAX)))
    }
}

impl Databases {
    fn by_name(&self) -> MutexGuard<'_, ByName> {
        self.0.lock()
    }
}

/// The name of a journal whose database is locked in this client, or was until the lock was lost.
#[derive(Debug)]
#[non_exhaustive]
pub struct Journal {
    /// The database's fence. Calls that create, open or remove the journal must run under it.
    pub fence: Fence,
    suffix: &'static str,
}

impl Journal {
    /// Whether a name can be that of a journal.
    #[must_use]
    pub fn is_name(name: &[u8]) -> bool {
        split(name).is_some()
    }

    /// Whether SQLite commits a transaction by removing it.
    #[must_use]
    pub fn is_rollback_journal(&self) -> bool {
        self.suffix == "-journal"
    }
}

/// The database's name and the suffix.
fn split(name: &[u8]) -> Option<(&[u8], &'static str)> {
    let parts = |suffix: &'static str| Some((name.strip_suffix(suffix.as_bytes())?, suffix));
    SUFFIXES.into_iter().find_map(parts).filter(|(database, _)| !database.is_empty())
}

impl Client {
    /// The journal that a name stands for, if any.
    ///
    /// # Errors
    /// Those of looking up the database.
    pub async fn journal(&self, cred: &Cred, dir: InodeNo, name: &[u8]) -> FsResult<Option<Journal>> {
        let inner = &self.inner;
        let Some((stem, suffix)) = split(name).filter(|_| inner.session.relies_on_locks(None)) else {
            return Ok(None);
        };
        let from_now = inner.fences.watch(dir);
        let is_locked = |database: &InodeNo| inner.session.relies_on_locks(Some(*database));

        let key = (dir, stem.to_vec());
        let known = inner.databases.by_name().get(&key).copied();
        // Connections in WAL mode keep their locks, also on a database that has been replaced.
        let database = match known.filter(|known| suffix == "-journal" && is_locked(known)) {
            Some(database) => database,
            None => match self.lookup(cred, dir, stem).await {
                Ok(attr) => InodeNo(attr.ino),
                Err(error) if is_out_of_reach(error.code) => return Ok(None),
                Err(error) => return Err(error),
            },
        };
        inner.databases.by_name().put(key, database);

        Ok(is_locked(&database).then(|| Journal { fence: from_now.for_file(database), suffix }))
    }

    /// Opens a journal by `open`, and fences it together with its database from then on.
    ///
    /// # Errors
    /// `ErrorIo` if the database's locks are lost before it is open, and those of `open`.
    pub async fn open_journal<T>(
        &self,
        journal: &Journal,
        open: impl Future<Output = FsResult<(T, Arc<OpenFile>)>>,
    ) -> FsResult<(T, Arc<OpenFile>)> {
        let (found, file) = journal.fence.guard(open).await?;
        self.inner.session.attach_journal(journal.fence.ino(), journal.suffix, file.ino);

        match journal.fence.check() {
            Ok(()) => Ok((found, file)),
            Err(error) => self.release(file).await.and(Err(error)),
        }
    }

    /// Removes a journal, and waits until that is durable. The removal commits the transaction, and SQLite
    /// syncs nothing after it: if it were lost, the lock's next holder would roll the transaction back.
    ///
    /// # Errors
    /// `ErrorIo` if the database's locks are lost first, and those of [`Client::unlink`].
    pub async fn remove_journal(
        &self,
        journal: &Journal,
        cred: &Cred,
        dir: InodeNo,
        name: &[u8],
        removal: Removal,
    ) -> FsResult<()> {
        let database = journal.fence.ino();
        if self.inner.buffers(database) {
            // With `synchronous=OFF`, the journal is all that could repair a half-stored transaction.
            journal.fence.guard(self.fsync(database)).await?;
        }

        self.inner.session.before_change(&[dir], true).await?;
        journal.fence.guard(self.inner.remove_sync(cred, dir, name, false, removal.0)).await
    }
}

/// Whether a lookup has shown that the caller has no database under this name.
fn is_out_of_reach(code: ErrorCode) -> bool {
    matches!(code, ErrorCode::ErrorNotFound | ErrorCode::ErrorAccess | ErrorCode::ErrorStale)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_journal_is_named_after_its_database() {
        assert_eq!(split(b"shop.db-journal"), Some((&b"shop.db"[..], "-journal")));
        assert_eq!(split(b"a-journal-wal"), Some((&b"a-journal"[..], "-wal")));
        assert!(
            ["-journal", "journal", "a-journal.txt"].iter().all(|name| !Journal::is_name(name.as_bytes()))
        );
    }
}
