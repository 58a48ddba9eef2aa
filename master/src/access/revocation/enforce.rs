//! Revocation: ends the sessions of revoked and expired identities, and publishes their ids to the chunk
//! daemons. A change of an identity's root or groups takes the same way.

use crate::access::AccessControl;
use crate::leader::job::{BackgroundJob, Progress};
use crate::leader::store_failed;
use crate::state;
use dfs_proto::v1::TokenPolicy;
use std::io;
use std::sync::Arc;
use std::time::Duration;

const TICK: Duration = Duration::from_millis(250);

impl AccessControl {
    /// Reads the policy from the state, and disconnects the sessions whose rule has changed. Returns the time
    /// at which the next identity expires.
    pub(in crate::access) fn publish_policy(&self) -> io::Result<u64> {
        let mut cutoffs = self.cutoffs.lock();
        let now_ms = self.now_ms();
        let (active, barred): (Vec<_>, Vec<_>) = state::access::identities(&*self.namespace.kv())?
            .into_iter()
            .partition(|row| row.is_active(now_ms));

        self.namespace.tables().disconnect_outdated(&active);
        let cutoffs = cutoffs.update(&active, now_ms, self.master.clock.token_time_ms());

        let authorities = self.authorities().map_err(io::Error::other)?;
        let keys = authorities.token_keys.iter().map(|key| key.expose().to_vec().into()).collect();
        let policy = TokenPolicy { keys, barred: barred.iter().map(|row| row.id).collect(), cutoffs };
        if *self.policy.borrow() != policy {
            self.policy.send_replace(policy);
        }
        Ok(active.iter().map(|row| row.expires_ms).filter(|at| *at != 0).min().unwrap_or(u64::MAX))
    }

    /// The versions of the access row and of this master's authorities.
    fn versions(&self) -> io::Result<(u64, u64)> {
        Ok((
            state::access::row(&*self.namespace.kv())?.version,
            self.authorities().map_err(io::Error::other)?.row.version,
        ))
    }

    /// This runs at every tick, because a session may have been attaching during the last one.
    fn fence_barred_sessions(&self) {
        let mut tables = self.namespace.tables();
        let policy = self.policy.borrow();
        let open = tables.sessions.iter().map(|(id, session)| (*id, session.identity.0));
        let dormant = tables.dormant.records().iter().map(|(id, row)| (*id, row.identity));
        let barred =
            open.chain(dormant).filter(|(_, identity)| policy.barred.binary_search(identity).is_ok());
        for (id, _) in barred.collect::<Vec<_>>() {
            tables.evict(id);
        }
    }
}

/// The job that enforces revocations and expiry.
pub struct Revoker(pub Arc<AccessControl>);

impl BackgroundJob for Revoker {
    fn name(&self) -> &'static str {
        "revocation"
    }

    fn progress(&self) -> Progress {
        Progress::default()
            .reading("barred_identities", &self.0, |access| access.policy.borrow().barred.len() as u64)
    }

    async fn run(self) {
        let Self(access) = self;
        let mut published = None;
        // The times for which the published policy is right. The cluster time can also step back.
        let mut valid_ms = 0..0;
        loop {
            let refreshed = access.versions().and_then(|versions| {
                let now_ms = access.now_ms();
                let is_outdated = published != Some(versions) || !valid_ms.contains(&now_ms);
                if is_outdated {
                    valid_ms = now_ms..access.publish_policy()?;
                    published = Some(versions);
                }
                Ok(())
            });

            if let Err(error) = refreshed {
                store_failed("reading the identities", &error);
            }
            access.fence_barred_sessions();
            tokio::time::sleep(TICK).await;
        }
    }
}
