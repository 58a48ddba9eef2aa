//! Where a mount keeps its journal, and how long it waits for the replay of earlier ones
//! (`docs/design/data.md`).

use super::{MountProcess, ShutdownRequests, is_root};
use crate::process::options::Options;
use dfs_client::JournalConfig;
use dfs_proto::InodeNo;
use std::path::{Path, PathBuf};

/// The default places, the best first. Root's does not depend on `HOME`, which differs between a unit, fstab
/// and sudo.
fn default_parents(state_home: Option<&Path>, home: Option<&Path>, is_root: bool) -> Vec<PathBuf> {
    let candidates = [
        state_home.map(|state| state.join("dfs")),
        is_root.then(|| PathBuf::from("/var/lib/dfs")),
        home.map(|home| home.join(".local/state/dfs")),
        Some(PathBuf::from("/var/tmp")),
        Some(PathBuf::from("/tmp")),
    ];
    candidates.into_iter().flatten().filter(|path| path.is_absolute()).collect()
}

impl MountProcess {
    /// Call it before the first request is read.
    pub(super) fn start_journal(&self, options: &Options, root: InodeNo) {
        let state_home = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from);
        let defaults = default_parents(state_home.as_deref(), std::env::home_dir().as_deref(), is_root());
        let (parents, former_parents) = match &options.journal_dir {
            Some(dir) => (vec![dir.clone()], defaults),
            None => (defaults, Vec::new()),
        };

        let _runtime = self.runtime.enter();
        self.client.set_root(root);
        self.client.start_journal(JournalConfig {
            parents,
            former_parents,
            mount_point: Some(self.place.clone()),
        });
    }

    /// For a new mount. Programs wait meanwhile, so they find the files that they have closed. Only a soft
    /// mount limits that wait.
    pub(super) fn replay_before_serving(&self) {
        let replay = self.runtime.spawn(self.client.replay_journals(None));
        // The mount's own listener gets the same signals.
        let shutdown_requests = ShutdownRequests::listen(&self.runtime);
        let is_stopped = async {
            match shutdown_requests {
                Ok(mut requests) => requests.next().await,
                Err(_) => std::future::pending().await,
            }
        };

        let timeout = async {
            match self.config.operation_timeout {
                Some(timeout) => tokio::time::sleep(timeout).await,
                None => std::future::pending().await,
            }
        };

        self.runtime.block_on(async {
            tokio::select! {
                _ = replay => {}
                () = is_stopped => {}
                () = timeout => {
                    tracing::error!("a journal is still being replayed: its files are missing or empty until then");
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_user_has_a_place_and_that_of_root_ignores_the_home() {
        let best = |state: Option<&str>, home: Option<&str>, is_root| {
            default_parents(state.map(Path::new), home.map(Path::new), is_root).remove(0)
        };
        assert_eq!(best(None, Some("/home/a"), true), Path::new("/var/lib/dfs"));
        assert_eq!(best(None, Some("/home/a"), false), Path::new("/home/a/.local/state/dfs"));
        assert_eq!(best(Some("/state"), None, true), Path::new("/state/dfs"));
        assert_eq!(best(Some("relative"), None, false), Path::new("/var/tmp"));
    }
}
