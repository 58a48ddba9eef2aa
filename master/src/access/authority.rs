//! Replacement of the certificate authority, without downtime.
//!
//! ```text
//!   old ──rotate──▶ old and new ──retire──▶ new
//!                   each renewed credential has a certificate from both, and trusts both
//! ```

use super::{AccessControl, identity_rules, token_rules};
use crate::encryption::random_key;
use crate::leader::context::MasterContext;
use dfs_env::LogRateLimit;
use dfs_proto::v1::change_authority_request::Change;
use dfs_proto::v1::{ChangeAuthorityReply, ChangeAuthorityRequest};
use dfs_transport::tls::renewal;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

/// How often a master looks for new authorities in its state.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(500);
/// The most identities that a refusal names.
const NAMED_MAX: usize = 10;

pub(super) async fn adopt(master: &MasterContext) {
    static FAILED: LogRateLimit = LogRateLimit::new();
    if let Err(error) = master.adopt_authorities().await
        && let Some(unsaid) = FAILED.now()
    {
        tracing::error!(%error, unsaid, "cannot store the certificate authorities");
    }
}

/// Adopts the authorities of the applied state, now and until the master stops.
pub async fn follow(master: &Arc<MasterContext>) {
    if master.authority.is_none() {
        return;
    }
    adopt(master).await;
    let master = Arc::clone(master);
    tokio::spawn(async move {
        while tokio::time::timeout(FOLLOW_INTERVAL, master.stopped()).await.is_err() {
            adopt(&master).await;
        }
    });
}

impl AccessControl {
    /// Both steps are idempotent.
    pub async fn change_authority(
        &self,
        request: ChangeAuthorityRequest,
    ) -> Result<ChangeAuthorityReply, Status> {
        let current = self.authorities()?.row.clone();
        let seeds = match (request.change(), &current.seeds[..]) {
            (Change::Rotate, _) if !self.master.requires_authentication() => {
                return Err(Status::failed_precondition(
                    "set authentication = \"required\" on every master and chunk daemon first",
                ));
            }
            (Change::Rotate, [old]) => Some(vec![old.clone(), random_key(&self.master.env).to_vec().into()]),
            (Change::Retire, [_, new]) => {
                self.check_masters(current.version).await?;
                let waiting = self.awaiting_renewal()?;
                if !waiting.is_empty() && !request.force {
                    return Err(Status::failed_precondition(format!(
                        "{} identities have not renewed their credentials ({}): \
                         run `dfs access renew` with each, revoke them, or use --force",
                        waiting.len(),
                        waiting[..waiting.len().min(NAMED_MAX)].join(", ")
                    )));
                }
                Some(vec![new.clone()])
            }
            _ => None,
        };

        if let Some(seeds) = seeds {
            self.change(|row, _| {
                let authorities = row.authorities.as_mut().filter(|now| **now == current);
                let authorities = authorities
                    .ok_or_else(|| Status::unavailable("the authorities were changed concurrently"))?;
                authorities.version = current.version + 1;
                authorities.seeds = seeds;
                token_rules::cancel_all(row);
                Ok(())
            })
            .await?;
        }

        let authorities = u32::try_from(self.authorities()?.row.seeds.len()).unwrap_or(u32::MAX);
        Ok(ChangeAuthorityReply {
            authorities,
            waiting: if authorities > 1 { self.awaiting_renewal()? } else { Vec::new() },
        })
    }

    /// The active identities whose credential files lack the newest authority.
    fn awaiting_renewal(&self) -> Result<Vec<String>, Status> {
        let version = self.authorities()?.row.version;
        Ok(identity_rules::awaiting_renewal(self.identities()?, version, self.now_ms()))
    }

    /// A master without the new authority could never connect to the others again.
    async fn check_masters(&self, version: u64) -> Result<(), Status> {
        let members = self.master.node.status().members;
        let replies =
            join_all(members.iter().map(|member| renewal::ask(&self.master.env, &member.address, false)))
                .await;
        let lacking = members
            .iter()
            .zip(replies)
            .find(|(_, reply)| !reply.as_ref().is_ok_and(|reply| reply.authorities >= version));

        match lacking {
            Some((member, _)) => Err(Status::unavailable(format!(
                "master {} is down, or lacks the new authority: start or remove it",
                member.id
            ))),
            None => Ok(()),
        }
    }
}
