//! Rename race detection: handles an inode that this mount and another one rename to the same name.
//!
//! ```text
//!   program     rename("new/7", "taken/7")          another mount has just done the same
//!   kernel      new/7: inode 5, resolved before     taken/7: inode 5, from a fresh lookup
//!               two names of one file: there is nothing to do, and POSIX requires success
//! ```
//!
//! Both programs would conclude that they own the file. So a lookup returns ESTALE if its caller
//! [may hold](crate::kernel_cache::walks) a name that the inode has lost. The kernel then resolves all names
//! again, and a rename finds its source gone. Any other call succeeds in that retry.

use super::NameCache;
use crate::kernel_cache::aliases::Alias;
use crate::kernel_cache::walks::Lookup;
use dfs_proto::v1::{Attr, Cred, ErrorCode, Kind};
use fuser::Errno;
use std::time::{Duration, Instant};

/// How long a lookup waits for the invalidation of a former name, which its own caller may be blocking.
const INVALIDATION_WAIT: Duration = Duration::from_millis(50);
const PAUSE: Duration = Duration::from_millis(1);

impl NameCache {
    /// Whether a lookup needs [`NameCache::check_rename_race`] or [`NameCache::prepare_relocation`].
    pub fn is_moved(&self, lookup: &Lookup, found: &Attr) -> bool {
        !self.held_names(lookup, found).is_empty() || self.has_changed_parent(lookup, found)
    }

    /// Decides whether a lookup may return the inode that it has found.
    ///
    /// # Errors
    /// The reply that keeps a rename from succeeding without effect.
    pub async fn check_rename_race(
        &self,
        lookup: &Lookup,
        found: &Attr,
        cred: impl Fn() -> Cred,
    ) -> Result<(), Errno> {
        let has_links = found.kind() != Kind::Dir && found.nlink > 1;
        let mut links = Vec::new();
        for alias in self.held_names(lookup, found).iter().filter(|alias| has_links || lookup.holds(alias)) {
            match self.client.lookup(&cred(), alias.dir, &alias.name).await {
                Ok(attr) if attr.ino == found.ino && has_links => {
                    self.inodes.aliases.verified(found, alias.key);
                    links.push(alias.key);
                }
                // The caller cannot have resolved it either.
                Err(error) if error.code == ErrorCode::ErrorAccess && has_links => links.push(alias.key),
                // The kernel retries only once. Without a target it sends the rename, and the master decides.
                Err(error) if error.code == ErrorCode::ErrorNotFound && lookup.holds(alias) => {
                    return Err(Errno::ENOENT);
                }
                _ => {}
            }
        }

        let began = Instant::now();
        loop {
            let mut held = self.held_names(lookup, found);
            held.retain(|alias| !links.contains(&alias.key));
            if held.is_empty() {
                return Ok(());
            }

            held.retain(|alias| alias.cached_until > Some(Instant::now()));
            if held.is_empty() || began.elapsed() > INVALIDATION_WAIT {
                break;
            }
            for alias in held {
                self.inodes.names.mark_changed(alias.dir, &alias.name);
            }
            tokio::time::sleep(PAUSE).await;
        }

        self.walks.refuse(lookup);
        self.expose_walks(lookup.dir);
        Err(Errno::ESTALE)
    }

    /// The other names of an inode that a lookup's caller may be renaming.
    fn held_names(&self, lookup: &Lookup, found: &Attr) -> Vec<Alias> {
        // overlayfs does not look again, and keeps the error.
        if self.kernel.get().is_none_or(|kernel| kernel.options.overlay) {
            return Vec::new();
        }

        // The kernel itself returns ESTALE if a rename finds a directory under a second parent.
        let is_guarded = |alias: &Alias| found.kind() == Kind::Dir && alias.dir != lookup.dir;
        self.inodes.aliases.former(found, lookup.key, |alias| !is_guarded(alias) && lookup.may_hold(alias))
    }
}
