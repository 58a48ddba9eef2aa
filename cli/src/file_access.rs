//! Cluster access for file commands: a connected client with the invoking user's credentials, and path
//! resolution.

use crate::current_dir::CurrentDir;
use crate::error::{About, CliError, reason};
use crate::{Result, format};
use dfs_client::internal::process_cred;
use dfs_client::transfer::Destination;
use dfs_client::v1::{Attr, Cred, DirEntry, Kind};
use dfs_client::{Client, ClientConfig, FileSystem, Inode, InodeNo};
use dfs_env::Env;
use dfs_proto::error::ErrorCode;
use dfs_proto::limits;
use dfs_transport::tls::MutualTls;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::sync::OnceCell;

pub use dfs_client::tree::join;
pub use dfs_proto::limits::SYMLINKS_MAX;

const BATCH_ENTRIES: usize = 1 << 14;

/// A connected client and the credentials that it uses.
#[derive(Clone)]
pub struct Remote {
    pub client: Client,
    pub cred: Cred,
    /// The process's file mode creation mask.
    pub umask: u32,
    pub current_dir: CurrentDir,
    /// A mount has given it its credential.
    pub is_personal: bool,
    /// Where the command's relative paths start.
    pub start: Arc<OnceCell<Start>>,
    /// Set once a path in a mount has stood for the mount's file.
    pub translates: Arc<OnceCell<()>>,
    /// The user has typed no path, so those of the command are the cluster's, however they look.
    pub has_no_typed_path: Arc<AtomicBool>,
}

pub struct Start {
    pub path: Vec<u8>,
    pub origin: Origin,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// The shell's directory in a mount.
    Shell,
    /// `dfs cd` or the environment.
    Chosen,
    /// The root, because the shell is in no mount.
    Default,
}

/// Whether a path's last component is followed when it is a symlink.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Last {
    Follow,
    /// Only with a trailing slash.
    Keep,
    /// Never, because the name is to be removed, moved or replaced. With a trailing slash, a symlink is an
    /// error.
    Remove,
}

/// The result of resolving a path.
#[derive(Clone, Debug)]
pub struct Place {
    /// The directory and the name in it. The root's are itself and an empty name.
    pub parent: InodeNo,
    pub name: Vec<u8>,
    /// What is there; `None`: nothing yet, but the directory exists.
    pub attr: Option<Attr>,
    /// As the user wrote it, for messages.
    pub path: Vec<u8>,
}

impl From<Place> for Destination {
    fn from(Place { parent, name, attr, path }: Place) -> Self {
        Self { parent, name, attr, path }
    }
}

impl Place {
    /// The path for messages.
    pub fn shown(&self) -> String {
        format::name(&self.path)
    }

    /// What is there.
    pub fn existing(&self) -> Result<&Attr> {
        self.attr.as_ref().ok_or_else(|| missing(&self.path))
    }

    /// Whether a directory is there.
    pub fn is_dir(&self) -> bool {
        self.attr.as_ref().is_some_and(|attr| attr.kind() == Kind::Dir)
    }
}

/// Nothing is at a path.
pub fn missing(path: &[u8]) -> CliError {
    CliError::failed(format::name(path), reason(&ErrorCode::ErrorNotFound.into()))
}

impl Remote {
    /// Connects, for at most the configured time.
    pub async fn connect(env: Env, config: ClientConfig) -> Result<Self> {
        let masters = config.masters.join(",");
        let subject =
            config.secured(env.clone()).ok().and_then(|env| Some(MutualTls::of(&env)?.credential().subject));
        let personal_root = subject.as_ref().and_then(|subject| Some(subject.personal.as_ref()?.root));
        let client = Client::connect(env, config).await.map_err(|error| {
            CliError::Failed(format!("cannot reach the cluster at {masters}: {}", reason(&error)))
        })?;

        let mut identity = subject.map(|subject| subject.name).unwrap_or_default();
        identity.extend(personal_root.map(|root| format!("-{root}")));
        let current_dir = CurrentDir::of(&client.cluster_id(), &identity);

        Ok(Self {
            client,
            cred: process_cred(),
            umask: process_umask(),
            current_dir,
            is_personal: personal_root.is_some(),
            start: Arc::default(),
            translates: Arc::default(),
            has_no_typed_path: Arc::default(),
        })
    }

    /// Flushes, says goodbye, and reports what could not be written.
    pub async fn close(&self) -> Result {
        self.client.shutdown().await.about("closing the session")
    }

    /// Walks a path from the cluster's root. `typed`: the path for messages.
    pub async fn resolve(&self, path: &[u8], typed: &[u8], last: Last) -> Result<Option<Place>> {
        let shown = || format::name(typed);
        if typed.len() > limits::PATH_MAX {
            return Err(CliError::failed(shown(), reason(&ErrorCode::ErrorNameTooLong.into())));
        }

        // As in the kernel: a variable that is not set must not stand for everything.
        if path.is_empty() {
            return Err(CliError::failed("''", reason(&ErrorCode::ErrorNotFound.into())));
        }

        let root = self.client.getattr(InodeNo::ROOT).await.about(shown())?;
        let root_place = |attr: Attr| Place {
            parent: InodeNo::ROOT,
            name: Vec::new(),
            attr: Some(attr),
            path: typed.to_vec(),
        };

        let mut place = root_place(root);
        let mut remaining: VecDeque<Vec<u8>> = components(path);
        // "name/" names a directory, as in the kernel.
        let directory = path.ends_with(b"/");

        let mut links = 0;
        while let Some(name) = remaining.pop_front() {
            let Some(attr) = place.attr.as_ref() else { return Ok(None) };
            let parent = InodeNo(attr.ino);
            let found = match self.client.lookup(&self.cred, parent, &name).await {
                Ok(found) => Some(found),
                Err(error) if error.code == ErrorCode::ErrorNotFound => None,
                Err(error) => return Err(CliError::failed(shown(), reason(&error))),
            };

            let follow = last == Last::Follow || (directory && last == Last::Keep) || !remaining.is_empty();
            if let Some(link) = found.as_ref().filter(|found| found.kind() == Kind::Symlink && follow) {
                links += 1;
                if links > SYMLINKS_MAX {
                    return Err(CliError::failed(shown(), reason(&ErrorCode::ErrorLoop.into())));
                }

                let target = self.client.readlink(InodeNo(link.ino)).await.about(shown())?;
                if target.starts_with(b"/") {
                    place = root_place(root);
                }
                for component in components(&target).into_iter().rev() {
                    remaining.push_front(component);
                }
                continue;
            }

            place = Place { parent, name, attr: found, path: typed.to_vec() };
        }

        if directory && place.attr.as_ref().is_some_and(|attr| attr.kind() != Kind::Dir) {
            return Err(CliError::failed(shown(), reason(&ErrorCode::ErrorNotDir.into())));
        }
        Ok(Some(place))
    }

    /// The facade, for the same session and user.
    pub fn fs(&self) -> FileSystem {
        FileSystem::from_client(self.client.clone(), self.cred.clone())
    }

    /// The handle of what a path has led to.
    pub async fn inode(&self, attr: &Attr, path: &[u8]) -> Result<Inode> {
        self.fs().inode_by_number(InodeNo(attr.ino)).await.about(format::name(path))
    }

    /// Everything in a directory with its attributes, sorted by name.
    pub async fn list(&self, ino: InodeNo, path: &[u8]) -> Result<Vec<DirEntry>> {
        let mut listing = Listing::new(ino, path);
        let mut entries = Vec::new();
        while listing.has_more() {
            // `dfs tree` recurses, so each level's future must be small.
            entries.extend(Box::pin(listing.next_batch(self)).await?);
        }

        entries.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(entries)
    }
}

/// Reads a directory in batches, so that no command holds millions of entries. Entries may be removed or
/// added between two batches.
pub struct Listing {
    ino: InodeNo,
    path: Vec<u8>,
    /// None: it has ended or failed.
    cookie: Option<u64>,
}

impl Listing {
    pub fn new(ino: InodeNo, path: &[u8]) -> Self {
        Self { ino, path: path.to_vec(), cookie: Some(0) }
    }

    pub fn has_more(&self) -> bool {
        self.cookie.is_some()
    }

    /// The next entries with their attributes, sorted by name among themselves.
    pub async fn next_batch(&mut self, remote: &Remote) -> Result<Vec<DirEntry>> {
        let shown = format::name(&self.path);
        let dir = remote.fs().inode_by_number(self.ino).await.about(&shown)?;

        let mut entries = Vec::new();
        while entries.len() < BATCH_ENTRIES
            && let Some(cookie) = self.cookie.take()
        {
            let page = dir.entries(cookie).await.about(&shown)?;

            // A page without entries that claims not to be the end must not become a loop without end.
            self.cookie = page.entries.last().filter(|_| !page.end).map(|last| last.cookie);
            entries.extend(page.entries);
        }

        entries.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(entries)
    }
}

/// The names in a path; "." and empty ones left out.
pub fn components(path: &[u8]) -> VecDeque<Vec<u8>> {
    path.split(|byte| *byte == b'/')
        .filter(|name| !name.is_empty() && *name != b".")
        .map(<[u8]>::to_vec)
        .collect()
}

/// The last name of a path; `None` for the root and what ends with "..".
pub fn base_name(path: &[u8]) -> Option<Vec<u8>> {
    components(path).pop_back().filter(|name| name.as_slice() != b"..")
}

/// The name that a source gets in a target directory. `None`: as for cp(1), it stands for its contents.
pub fn name_of_copy(source: &[u8]) -> Option<Vec<u8>> {
    if ends_with_dot(source) { None } else { base_name(source) }
}

/// Whether the last name of a path is ".".
pub fn ends_with_dot(path: &[u8]) -> bool {
    path.rsplit(|byte| *byte == b'/').find(|name| !name.is_empty()) == Some(b".")
}

fn process_umask() -> u32 {
    // SAFETY: umask cannot fail. It can only be read by setting it; no file is made by another thread in
    // between, because this runs before any transfer starts.
    unsafe {
        let mask = libc::umask(0o077);
        libc::umask(mask);
        mask
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_come_apart_and_together() {
        assert_eq!(components(b"//a/./b//"), [b"a".to_vec(), b"b".to_vec()]);
        assert_eq!(base_name(b"/a/b/"), Some(b"b".to_vec()));
        assert_eq!(base_name(b"/"), None);
        assert_eq!(base_name(b"a/.."), None);
        assert_eq!(join(b"/", b"a"), b"/a");
        assert_eq!(join(b"/a", b"b"), b"/a/b");
    }
}
