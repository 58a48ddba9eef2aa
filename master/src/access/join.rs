//! Joining: a token buys a new machine a credential for each role. The leader adds a joined master to the
//! group once it runs.

use super::token_rules::{self, DAY_MS, redeem};
use super::{AccessControl, internal};
use crate::encryption::random_key;
use crate::leader::job::{BackgroundJob, Progress, Total, record_error};
use crate::leader::{keyring, upgrade};
use crate::{config, state};
use dfs_proto::access::join_token::JoinToken;
use dfs_proto::access::{id_of_key, is_name_character};
use dfs_proto::v1::{self, AccessRow, IdentityRow, JoinReply, JoinRequest, JoinTokenRow, Role};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

/// The most characters of a host name in an identity's name.
const HOST_MAX: usize = 40;
const ADD_INTERVAL: Duration = Duration::from_secs(1);

const ADDED: Total = Total("added_masters");

impl AccessControl {
    /// A token does not outlive its `creator`.
    pub async fn create_join_token(
        &self,
        request: v1::CreateJoinTokenRequest,
        creator: &IdentityRow,
    ) -> Result<v1::CreateJoinTokenReply, Status> {
        let role = request.role();
        let now_ms = self.now_ms();
        let secret = *random_key(&self.master.env).first_chunk().expect("a secret is shorter than a key");
        let rows = token_rules::new_rows(&request, &secret, creator, now_ms)?;
        let expires_ms = rows[0].expires_ms;
        self.change(|row, _| {
            Ok(rows.into_iter().try_for_each(|new| token_rules::insert(row, new, now_ms))?)
        })
        .await?;

        let token = JoinToken {
            role,
            authority: self.authorities()?.fingerprint(),
            secret,
            masters: self.master.node.voters(),
        };
        let token = token.to_text(&request.further_roles().collect::<Vec<_>>());
        Ok(v1::CreateJoinTokenReply { token, expires_ms, uses: request.uses.max(1) })
    }

    pub async fn join(&self, request: JoinRequest) -> Result<JoinReply, Status> {
        // A caller without a valid token must not queue for the lock.
        redeem(&mut state::access::row(&*self.namespace.kv()).map_err(internal)?, &request, self.now_ms())?;
        let role = if request.role() == Role::Master { Role::Admin } else { request.role() };
        let host: String =
            request.host.chars().filter(|character| is_name_character(*character)).take(HOST_MAX).collect();
        let name = format!("{}-{:06x}@{host}", role.name(), id_of_key(&request.public_key) >> 40);
        let rule = IdentityRow { name: name.clone(), role: role.into(), ..IdentityRow::default() };

        let join = |row: &mut AccessRow, changed: &mut _| {
            let members = self.master.node.status().members;
            let next_master =
                members.iter().map(|member| member.id).fold(row.last_master, u64::max).saturating_add(1);
            let token = redeem(row, &request, self.now_ms())?;
            let certificates = Some(self.add(rule, &request.public_key, changed)?);
            if request.role() != Role::Master {
                return Ok(JoinReply { certificates, ..JoinReply::default() });
            }

            config::check_address("the address", &request.address)
                .map_err(|error| Status::invalid_argument(error.0))?;
            if let Some(member) = members.iter().find(|member| member.address == request.address) {
                return Err(Status::already_exists(format!(
                    "master {} has this address: remove it first",
                    member.id
                )));
            }

            if token.master == 0 {
                token.master = next_master;
                token.address = request.address.clone();
            }

            let master = token.master;
            row.last_master = row.last_master.max(master);
            let wrapping_key = self
                .master
                .keys
                .config
                .wrapping_key_file_contents(&self.master.env)
                .map_err(|error| Status::failed_precondition(error.to_string()))?;

            let cluster_key = self.master.key.expose().to_vec().into();
            Ok(JoinReply {
                certificates,
                master,
                cluster_key,
                wrapping_key: wrapping_key.unwrap_or_default().into(),
                authorities: row.authorities.clone(),
                ..JoinReply::default()
            })
        };

        let reply = self.change(join).await?;
        tracing::info!(name, role = request.role().name(), "a machine joined");
        Ok(reply)
    }

    async fn add_master(&self, joined: &JoinTokenRow) -> Result<(), Status> {
        {
            let _changing = self.namespace.leader.upgrades.changing.lock().await;
            upgrade::check_new_master(&self.master, &joined.address).await?;
            keyring::check_new_master(&self.master, &joined.address).await?;
            self.master
                .node
                .add_master(&joined.address)
                .await
                .map_err(|error| Status::unavailable(format!("{error:?}")))?;
        }

        self.change(|row, _| {
            for token in row.join_tokens.iter_mut().filter(|token| token.address == joined.address) {
                token.address.clear();
            }
            Ok(())
        })
        .await
    }
}

/// The job that adds joined masters to the Raft group.
pub struct MasterAdder(pub Arc<AccessControl>);

impl BackgroundJob for MasterAdder {
    fn name(&self) -> &'static str {
        "master-join"
    }

    fn progress(&self) -> Progress {
        Progress::default().total(ADDED)
    }

    async fn run(self) {
        let Self(access) = self;
        // The last logged cause for each joined master.
        let mut causes = BTreeMap::new();
        loop {
            tokio::time::sleep(ADD_INTERVAL).await;
            let row = state::access::row(&*access.namespace.kv());
            let Ok(row) = row.inspect_err(|error| record_error("reading the join tokens", error)) else {
                continue;
            };

            for token in row.join_tokens {
                let is_waiting = !token.address.is_empty() && access.now_ms() < token.expires_ms + DAY_MS;
                if !is_waiting {
                    continue;
                }
                let Err(status) = access.add_master(&token).await else {
                    ADDED.add(1);
                    continue;
                };

                let error = status.message();
                record_error(format_args!("adding the master at {}", token.address), error);
                let logged = causes.insert(token.master, error.to_owned());
                if logged.as_deref() != Some(error) {
                    tracing::warn!(address = token.address, error, "a joined master is not added yet");
                }
            }
        }
    }
}
