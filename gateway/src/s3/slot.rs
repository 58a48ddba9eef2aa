//! A key's place in its bucket: the file or directory that mounts see, and the directories above it.
//!
//! S3 has no directories: a prefix exists as long as a key has it. The directories that a put creates are
//! therefore marked as implicit, and a delete removes those that it leaves empty. A put that loses its
//! directory to such a delete creates it again.
//!
//! A change that depends on the present object names that object to the masters, and fails if the key has
//! another by then. The request then starts again ([`Attempts`]).

use super::bucket::{Bucket, Versioning};
use super::errors::{Error, Result, custom, refuse};
use super::object::Object;
use super::record::{Content, Record};
use super::{Store, key};
use crate::files::{self, Draft, found};
use crate::placement::Placement;
use dfs_client::v1::Kind;
use dfs_client::v1::tree_query::Topic;
use dfs_client::{Attr, ErrorCode, FsResult, Inode, Replacing};
use hyper::StatusCode;
use s3s::crypto::{Checksum, Md5};
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;

const ATTEMPTS_MAX: u64 = 32;
const PAUSE_STEP_MS: u64 = 2;

/// Counts the attempts of a request that races with others.
pub struct Attempts(u64);

impl Attempts {
    pub fn new() -> Self {
        Self(0)
    }

    /// None: another request came first, and this one should try again.
    pub async fn outcome<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(Error::FileSystem(error)) if files::is_lost_race(&error) => self.pause().await.map(|()| None),
            result => result.map(Some),
        }
    }

    pub async fn pause(&mut self) -> Result<()> {
        self.0 += 1;
        if self.0 == ATTEMPTS_MAX {
            refuse!(SlowDown, "The object is being changed too often.");
        }

        let pause_ms = rand::random_range(0..self.0 * PAUSE_STEP_MS);
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        Ok(())
    }
}

pub struct Slot<'s> {
    pub(super) store: &'s Store<'s>,
    pub bucket: &'s Bucket,
    pub key: &'s str,
    /// It ends with a slash if the key does.
    pub path: String,
}

impl Store<'_> {
    pub fn slot<'s>(&'s self, bucket: &'s Bucket, key: &'s str) -> Result<Slot<'s>> {
        Ok(Slot { store: self, bucket, key, path: key::path(&bucket.name, key)? })
    }
}

impl Slot<'_> {
    /// Whether the key names a directory.
    pub fn is_dir(&self) -> bool {
        self.key.ends_with('/')
    }

    fn name(&self) -> &[u8] {
        files::split(self.path.as_bytes()).1
    }

    /// The file's directory, or the directory that the key names.
    pub fn deepest_dir(&self) -> &[u8] {
        &self.path.as_bytes()[..self.path.rfind('/').unwrap_or(0)]
    }

    /// The names of the directories between the bucket and [`Slot::deepest_dir`], with that one.
    pub fn dir_names(&self) -> Vec<&str> {
        self.key.split_inclusive('/').filter_map(|part| part.strip_suffix('/')).collect()
    }

    /// Lets one of a tenant's requests at a time change a key, so that only gateways and mounts race.
    pub async fn wait_for_turn(&self) -> OwnedMutexGuard<()> {
        self.store.tenant.turns.queue(&self.path).lock_owned().await
    }

    /// One of the key's directories. While other puts change it, an ordinary lookup would cost a query.
    async fn resolve_dir(&self, prefix: &str) -> FsResult<Inode> {
        let mut dir = self.bucket.dir.clone();
        for name in prefix.split_terminator('/') {
            dir = dir.child_to_change(name.as_bytes()).await?;
        }
        Ok(dir)
    }

    pub async fn resolve(&self) -> FsResult<Inode> {
        let key = self.key.trim_end_matches('/');
        let (prefix, name) = key.rsplit_once('/').unwrap_or(("", key));
        self.resolve_dir(prefix).await?.child(name.as_bytes()).await
    }

    /// The object that has the key now. The key `a` never finds the directory `a/`.
    ///
    /// If the file is replaced before its record is read, the key is looked up again: it was never missing.
    pub async fn current(&self) -> Result<Option<Object>> {
        let mut attempts = Attempts::new();
        loop {
            let inode = found(self.resolve().await)?;
            let is_of_kind = |inode: &Inode| if self.is_dir() { inode.is_dir() } else { inode.is_file() };
            let Some(inode) = inode.filter(is_of_kind) else { return Ok(None) };
            match Object::load(inode, &self.store.tenant.attributes).await? {
                None if !self.is_dir() => attempts.pause().await?,
                Some(object) => return self.verify_label(object).await.map(Some),
                None => return Ok(None),
            }
        }
    }

    /// For an object's record.
    pub fn place(&self) -> String {
        place_of(&self.path)
    }

    /// Drops the label of a file that was renamed to this key. Adds that of a file whose record the user may
    /// not read: a bucket's writers replace and delete each other's private objects.
    async fn verify_label(&self, mut object: Object) -> Result<Object> {
        let may_be_unreadable = object.record == Record::default() && !object.inode.attr().bare;
        if may_be_unreadable && self.bucket.versioning != Versioning::Off {
            let tenants = &self.store.gateway.tenants;
            let record = async {
                Record::load(&tenants.own_inode(&object.inode).await?, &tenants.own_attributes).await
            };
            let content = found(record.await)?.and_then(|record| record.content);
            let etag = object.etag().value().to_owned();
            object.record.content = content.map(|Content { version, place, .. }| Content {
                etag,
                version,
                place,
                ..Content::default()
            });
        }

        // A renamed bucket has taken its archive along.
        let has_moved = object.record.content.as_ref().is_some_and(|content| content.place != self.place());
        if has_moved
            && !self.has_twin_of(&object).await?
            && let Some(content) = &mut object.record.content
        {
            content.version.clear();
            content.place.clear();
        }
        Ok(object)
    }

    /// A draft in the deepest directory of the key that exists. The others are created only when the upload
    /// is complete.
    pub async fn create_draft(&self) -> Result<Draft> {
        self.in_existing_dir(|dir| async move { Draft::new(&dir).await }).await
    }

    /// Fails unless the user may write the directory that [`Slot::create_draft`] would use.
    pub async fn check_writable(&self) -> Result<()> {
        self.in_existing_dir(|dir| async move { dir.check_writable().await }).await
    }

    /// Runs an action on the deepest directory of the key that exists.
    async fn in_existing_dir<T, F>(&self, action: impl Fn(Inode) -> F) -> Result<T>
    where
        F: Future<Output = FsResult<T>>,
    {
        let ends = self.key.trim_end_matches('/').rmatch_indices('/').map(|(at, _)| at);
        for end in ends.chain([0]) {
            match async { action(self.resolve_dir(&self.key[..end]).await?).await }.await {
                Err(error) if matches!(error.code, ErrorCode::ErrorNotFound | ErrorCode::ErrorStale) => {}
                result => return Ok(result?),
            }
        }
        refuse!(NoSuchBucket)
    }

    /// Returns [`Slot::deepest_dir`], and creates what is missing below the bucket.
    pub async fn make_dirs(&self) -> Result<Inode> {
        let mut dir = self.bucket.dir.clone();
        for name in self.dir_names() {
            dir = match found(dir.child_to_change(name.as_bytes()).await)? {
                Some(existing) if existing.is_dir() => existing,
                Some(_) => return Err(Error::FileSystem(ErrorCode::ErrorNotDir.into())),
                None => {
                    let created = dir.make_dir(name.as_bytes(), !files::DIR_MODE & 0o777).await?;
                    mark_implicit(&created).await?;
                    self.store.follow_bucket_acl(self.bucket, created).await?
                }
            };
        }
        Ok(dir)
    }

    /// Makes a draft the object, or for a directory stores its record. `dir`: from [`Slot::make_dirs`].
    pub async fn publish(
        &self,
        dir: &Inode,
        placement: &mut Placement<'_>,
        record: &Record,
        replacing: Replacing<'_>,
    ) -> Result<()> {
        if self.is_dir() {
            return Ok(record.store(dir).await?);
        }

        let placed = placement.place(dir, self.name(), replacing).await;
        if placed.as_ref().is_err_and(|error| error.code == ErrorCode::ErrorExists)
            && !dir.child(self.name()).await?.is_file()
        {
            return Err(Error::FileSystem(ErrorCode::ErrorIsDir.into()));
        }
        placed.map_err(explain_lock)
    }

    /// Removes the current object. With `is_exact`, that fails if it has changed.
    pub async fn remove(&self, object: &Object, is_exact: bool) -> Result<()> {
        if self.is_dir() {
            // It stops being an object, and stays for the keys below it.
            mark_implicit(&object.inode).await?;
        } else if is_exact {
            let dir = self.store.fs.inode(self.deepest_dir()).await?;
            dir.unlink_unchanged(self.name(), &object.inode).await.map_err(explain_lock)?;
        } else {
            self.store.fs.remove(&self.path).await?;
        }
        Ok(())
    }

    /// Removes the empty directories that S3 has created for their keys, but never the bucket. It stops
    /// silently at an error, because the key itself is gone already.
    pub async fn prune(&self) {
        let mut path = self.deepest_dir();
        while files::parent(path) != b"/" {
            if !self.is_implicit(path).await || !self.remove_if_plain(path).await {
                break;
            }
            path = files::parent(path);
        }
    }

    async fn is_implicit(&self, path: &[u8]) -> bool {
        let Ok(dir) = self.store.fs.inode(path).await else { return false };
        Record::load(&dir, &self.store.tenant.attributes).await.is_ok_and(|record| record.implicit)
    }

    /// Removes an empty directory, unless it has settings that the next put would not restore. Returns
    /// whether it did.
    pub async fn remove_if_plain(&self, path: &[u8]) -> bool {
        let is_removable = self.is_plain_and_empty(path).await.unwrap_or(false);
        // With the slash, it removes no file that has taken the name.
        is_removable && self.store.fs.remove(files::join(path, b"")).await.is_ok()
    }

    async fn is_plain_and_empty(&self, path: &[u8]) -> FsResult<bool> {
        let fs = self.store.fs;
        let dir = fs.inode(path).await?;
        let parent = fs.inode(files::parent(path)).await?;
        if !has_policy_of(dir.attr(), parent.attr()) || !fs.list(path, None, 1).await?.entries.is_empty() {
            return Ok(false);
        }

        // Without a default ACL, only its owner may write it.
        let is_for_others = dir.attr().uid != self.store.uid() && !parent.attr().has_default_acl;
        if is_for_others || !self.store.has_default_access(self.bucket, &dir, &parent).await? {
            return Ok(false);
        }

        let Some(tree) = dir.query_tree(Topic::Usage).await?.usages.pop() else { return Ok(false) };
        Ok(tree.quota.is_none())
    }
}

/// Stands for the path of an object in its record.
pub fn place_of(path: &str) -> String {
    hex::encode(&Md5::checksum(path.as_bytes())[..8])
}

async fn mark_implicit(dir: &Inode) -> FsResult<()> {
    Record { implicit: true, ..Record::default() }.store(dir).await
}

fn has_policy_of(dir: &Attr, parent: &Attr) -> bool {
    let policy = |attr: &Attr| {
        (
            attr.replicas,
            attr.min_replicas,
            attr.erasure,
            attr.tier,
            attr.classes,
            attr.versions,
            attr.has_default_acl,
        )
    };
    dir.kind() == Kind::Dir && policy(dir) == policy(parent)
}

pub fn explain_lock(error: dfs_client::FsError) -> Error {
    if error.code != ErrorCode::ErrorWouldBlock {
        return error.into();
    }
    let message = "The object is locked, or another conditional request is changing it.";
    custom(StatusCode::CONFLICT, "ConditionalRequestConflict", message).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::s3::errors::outcome;

    #[test]
    fn a_directory_with_a_policy_of_its_own_is_kept() {
        let plain = Attr { kind: Kind::Dir.into(), replicas: 2, ..Attr::default() };
        assert!(has_policy_of(&plain, &plain));

        for dir in [
            Attr { kind: Kind::File.into(), ..plain },
            Attr { replicas: 3, ..plain },
            Attr { min_replicas: 2, ..plain },
            Attr { erasure: Some("4+2".parse().unwrap()), ..plain },
            Attr { tier: Some(Default::default()), ..plain },
            Attr { versions: 1, ..plain },
            Attr { has_default_acl: true, ..plain },
        ] {
            assert!(!has_policy_of(&dir, &plain), "{dir:?}");
        }
    }

    #[tokio::test]
    async fn only_a_lost_race_is_tried_again_and_not_forever() {
        let failure = |code: ErrorCode| Err::<(), _>(Error::FileSystem(code.into()));
        let mut attempts = Attempts::new();
        assert_eq!(outcome(attempts.outcome(failure(ErrorCode::ErrorAccess)).await), "AccessDenied");

        for _ in 1..ATTEMPTS_MAX {
            assert_eq!(attempts.outcome(failure(ErrorCode::ErrorConflict)).await.unwrap(), None);
        }
        assert_eq!(outcome(attempts.outcome(failure(ErrorCode::ErrorConflict)).await), "SlowDown");
    }
}
