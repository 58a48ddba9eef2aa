//! Every master checks that its key files would let it start again. While it runs, it has the keys in memory,
//! so a lost wrapping key can still be replaced.

use crate::encryption::{Fingerprint, KeySource};
use crate::leader::context::MasterContext;
use crate::state::keyring;
use dfs_proto::token::ClusterKey;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// Keeps the master's `key_warnings` current until it stops, and logs each new one.
pub async fn watch(master: Arc<MasterContext>, cluster_key_file: Option<PathBuf>) {
    let check_for_ever = async {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let problems = [
                wrapping_key_problem(&master).await,
                cluster_key_problem(&master, cluster_key_file.as_deref()).await,
                authorities_problem(&master).await,
            ];
            let warning = |problem| format!("do not restart the master at {}: {problem}", master.address);
            let warnings: Vec<_> = problems.into_iter().flatten().map(warning).collect();

            let previous = master.key_warnings.send_replace(warnings.clone());
            if warnings.is_empty() && !previous.is_empty() {
                tracing::info!("the key files are in order again: this master may be restarted");
            }
            for warning in warnings.iter().filter(|warning| !previous.contains(warning)) {
                tracing::warn!("{warning}");
            }
        }
    };

    tokio::select! {
        biased;
        () = master.stopped() => {}
        () = check_for_ever => {}
    }
}

/// It has no timeout, after which each further read of a hung file would block another thread.
async fn read(master: &MasterContext, path: &Path) -> io::Result<Vec<u8>> {
    let disk = master.env.disk.clone();
    let path = path.to_owned();
    master.env.blocking(move || disk.read(&path)).await
}

/// A key command is not run: each run may be billed, audited, or need an operator's approval.
async fn wrapping_key_problem(master: &MasterContext) -> Option<String> {
    let source = &master.keys.config.source;
    let KeySource::File(path) = source else { return None };
    let needed = keyring::read(&*master.node.kv()).ok()?.map(|row| Fingerprint(row.wrapping_key));
    // A master that catches up passes through keyrings whose keys are retired.
    let is_state_outdated = master.node.is_joining();

    let cause = match read(master, path).await.map(|text| source.parse(&text)) {
        Err(error) => format!("cannot read {source}: {error}"),
        Ok(Err(invalid)) => invalid.to_string(),
        Ok(Ok(_)) if is_state_outdated => return None,
        Ok(Ok(keys)) => {
            let missing = needed.filter(|needed| keys.iter().all(|key| key.fingerprint() != *needed))?;
            format!("wrapping key {missing} is no longer in {source}")
        }
    };

    let alternative = match needed {
        Some(_) => "give every master the same new key and run `dfs keys rotate --wrapping-key`",
        None => "remove wrapping_key_file from the settings",
    };
    Some(format!("{cause}; restore the file, or {alternative}"))
}

async fn cluster_key_problem(master: &MasterContext, path: Option<&Path>) -> Option<String> {
    let path = path?;
    let is_unchanged =
        |secret: &[u8]| ClusterKey::new(secret).is_ok_and(|key| key.cluster_id() == master.cluster_id);
    let cause = match read(master, path).await {
        Ok(secret) if is_unchanged(&secret) => return None,
        Ok(_) => format!("the cluster key is no longer in {}", path.display()),
        Err(error) => format!("cannot read {}: {error}", path.display()),
    };
    Some(format!("{cause}; restore the file from another server or from your copy"))
}

async fn authorities_problem(master: &MasterContext) -> Option<String> {
    let error = master.authority.as_ref()?.repair_file(&master.env).await.err()?;
    Some(format!("cannot store the certificate authorities: {error}; check its data directory"))
}
