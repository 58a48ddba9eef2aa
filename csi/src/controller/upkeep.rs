//! The controller's background work. The failure of one volume delays no other.

use super::Controller;
use super::store::{CREDENTIALS, DELETING, VOLUMES};
use crate::error::Result;
use crate::id::Id;
use dfs_env::Env;
use dfs_transport::tls::Credential;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(10);
const RENEWAL_INTERVAL: Duration = Duration::from_hours(24);

/// The last pass over all credentials that had no failure.
struct Renewal {
    at: Instant,
    authorities: u64,
    has_encrypted: bool,
}

/// Returns whether it has succeeded.
fn log_failure(work: &str, volume: Option<&Id>, result: Result<()>) -> bool {
    result
        .inspect_err(|error| tracing::warn!(%error, volume = volume.map(Id::as_str), "cannot {work}"))
        .is_ok()
}

impl Controller {
    /// It never returns.
    pub async fn run_upkeep(&self) {
        let deletions = async {
            loop {
                log_failure("list the deleted volumes", None, self.finish_deletions().await);
                let _is_early = tokio::time::timeout(INTERVAL, self.has_deletions.notified()).await;
            }
        };
        let identities = async {
            let mut last = None;
            loop {
                log_failure("list the volumes", None, self.admit_restored().await);
                log_failure("list the credentials", None, self.renew_credentials(&mut last).await);
                tokio::time::sleep(INTERVAL).await;
            }
        };
        tokio::join!(deletions, identities);
    }

    async fn finish_deletions(&self) -> Result<()> {
        let store = self.store().await?;
        for id in store.ids(DELETING).await? {
            if let Some(_turn) = self.volumes.try_take(id.as_str()) {
                log_failure("delete a volume", Some(&id), store.finish_deletion(&id).await);
            }
        }
        Ok(())
    }

    /// A volume that has come back from the trash has neither a quota nor an identity.
    async fn admit_restored(&self) -> Result<()> {
        let store = self.store().await?;
        for id in &store.ids(VOLUMES).await? - &store.ids(CREDENTIALS).await? {
            let Some(_turn) = self.volumes.try_take(id.as_str()) else { continue };
            let admission = async {
                let Some(record) = store.volume(&id).await? else { return Ok(()) };
                store.raise_quota(&id, record.bytes).await?;
                store.ensure_identity(&id).await
            };
            log_failure("give a volume its identity", Some(&id), admission.await);
        }
        Ok(())
    }

    async fn renew_credentials(&self, last: &mut Option<Renewal>) -> Result<()> {
        let Some(file) = &self.config.authority_file else { return Ok(()) };
        let own = Credential::load(&Env::real(), file)?;
        let authorities = own.subject.authorities;
        let store = self.store().await?;
        let has_encrypted = store.encrypts_credentials();
        if let Some(last) = last
            && last.authorities == authorities
            && last.has_encrypted == has_encrypted
            && last.at.elapsed() < RENEWAL_INTERVAL
        {
            return Ok(());
        }

        let mut is_complete = true;
        for id in store.ids(CREDENTIALS).await? {
            let renewal = async {
                let _turn = self.volumes.wait(id.as_str()).await?;
                store.renew_credential(&id, &own, &self.config.masters).await
            };
            is_complete &= log_failure("renew a credential", Some(&id), renewal.await);
        }
        *last = is_complete.then(|| Renewal { at: Instant::now(), authorities, has_encrypted });
        Ok(())
    }
}
