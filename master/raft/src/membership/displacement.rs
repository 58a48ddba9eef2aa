//! Displacement: a master that stands in the way of a serving group sends its callers to that group.
//!
//! The file `DISPLACED` keeps that up across restarts, since this master may be the first to start after a
//! power cut. `leader/membership/rival.rs` makes the decision.

use crate::leadership::PublishedLeadership;
use crate::node::Node;
use dfs_env::Disk;
use dfs_env::disk::if_exists;
use std::io;
use std::path::Path;
use std::sync::Arc;

const FILE: &str = "DISPLACED";

fn redirect(lead: &PublishedLeadership, leader: String) {
    tracing::error!(
        leader,
        "this master serves nobody, because it has the place of a member of a group that still serves: stop \
         it, move its data directory away, and start it with `bootstrap = false` to rejoin; if that group \
         is lost for good, run `dfs-master restore` or `recover`"
    );
    lead.redirect_to(leader);
}

/// Resumes a displacement at the start.
pub fn resume(disk: &dyn Disk, dir: &Path, lead: &PublishedLeadership) -> io::Result<()> {
    if let Some(leader) = if_exists(disk.read(&dir.join(FILE)))? {
        redirect(lead, String::from_utf8(leader).map_err(io::Error::other)?);
    }
    Ok(())
}

impl Node {
    /// The address of another group's master that has taken this one for a member since the last call.
    pub fn take_rival(&self) -> Option<String> {
        self.auth.group.take_rival()
    }

    /// When the restore or recovery ran that began this group, in milliseconds since 1970.
    pub fn restored_at_ms(&self) -> Option<u64> {
        Some(self.auth.group.number()).filter(|ms| *ms != 0)
    }

    /// Has the status warn that both groups serve.
    pub fn report_rival(&self, address: &str) {
        let warning = format!(
            "another group, with a master at {address}, serves too and counts this master as its member: \
             stop one of the two"
        );
        self.auth.addresses.report_conflict(self.id, warning);
    }

    /// Stops leading for good, in favour of the master at `leader`.
    pub async fn displace(&self, leader: String) {
        // The file comes first, because the end of the leadership cancels the caller.
        let disk = Arc::clone(&self.shared.env.disk);
        let path = self.dir.join(FILE);
        let text = leader.clone();
        if let Err(error) = self.shared.env.blocking(move || disk.replace(&path, text.as_bytes())).await {
            tracing::error!(%error, "cannot write {FILE} into the data directory");
        }
        redirect(&self.lead, leader);
    }
}
