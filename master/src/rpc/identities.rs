//! The Identities service. The gate has checked each caller's role.

use super::gate;
use super::monitor::{record_command, record_done};
use crate::access::AccessControl;
use crate::access::identities::recognise_expired;
use crate::leader::redirect_to_leader;
use crate::leader::supervisor::Supervisor;
use crate::subsystems::Subsystems;
use dfs_proto::{InodeNo, v1};
use dfs_transport::rpc::IdentifiedPeer;
use std::sync::Arc;
use tonic::{Request, Response, Status};

type Reply<T> = Result<Response<T>, Status>;

/// Answers `Identities`.
pub struct IdentitiesService(pub Arc<Supervisor<Subsystems>>);

impl IdentitiesService {
    async fn access(&self) -> Result<Arc<AccessControl>, Status> {
        self.0.master.confirm().await.map_err(|_| redirect_to_leader())?;
        Ok(Arc::clone(&gate::term(&self.0).await?.access))
    }

    /// The same for a command, which gets an audit record before it runs.
    async fn audited(&self, command: String) -> Result<Arc<AccessControl>, Status> {
        record_command(&*gate::term(&self.0).await?, &command).await?;
        self.access().await
    }

    /// The reply to a renewal, without certificates. `term`: this master leads.
    fn renewal_reply(&self, term: Option<&Subsystems>) -> v1::RenewReply {
        let master = &self.0.master;
        v1::RenewReply {
            leads: term.is_some(),
            history: term.map(|term| term.leader.history.clone()).unwrap_or_default(),
            masters: master.node.voters(),
            authorities: master.authority.as_ref().map_or(0, |authority| authority.current().row.version),
            certificates: None,
        }
    }
}

fn describe_change(request: &v1::ChangeIdentityRequest) -> String {
    let mut parts = Vec::new();
    if request.root != 0 {
        parts.push(format!("root {:?}", String::from_utf8_lossy(&request.path)));
    }

    let lists =
        [("groups", &request.groups), ("add", &request.added_groups), ("remove", &request.removed_groups)];
    for (label, groups) in lists {
        if !groups.is_empty() {
            parts.push(format!("{label} {groups:?}"));
        }
    }
    format!("change identity {}: {}", request.name, parts.join(", "))
}

#[tonic::async_trait]
impl v1::identities_server::Identities for IdentitiesService {
    async fn create(&self, request: Request<v1::CreateIdentityRequest>) -> Reply<v1::Certificates> {
        let identity = request.get_ref().identity.clone().unwrap_or_default();
        self.audited(format!("create {} identity {}", identity.role().name(), identity.name))
            .await?
            .create(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn list(&self, _: Request<v1::ListIdentitiesRequest>) -> Reply<v1::ListIdentitiesReply> {
        let identities = self.access().await?.identities_with_paths()?;
        Ok(Response::new(v1::ListIdentitiesReply { identities, now_ms: self.0.master.env.clock.system_ms() }))
    }

    async fn grant_locks(&self, request: Request<v1::LockGrantRequest>) -> Reply<v1::LockGrantReply> {
        let v1::LockGrantRequest { name, grant } = request.get_ref();
        let access = match grant {
            Some(v1::LockGrant { retention_max_s, bytes_max, may_bypass_governance, .. }) => {
                let limits =
                    format!("{retention_max_s} s, {bytes_max} bytes, bypass={may_bypass_governance}");
                self.audited(format!("set Object Lock for identity {name}: {limits}")).await?
            }
            None => self.access().await?,
        };
        access.grant_locks(name, *grant).await.map(Response::new)
    }

    async fn revoke(&self, request: Request<v1::RevokeIdentityRequest>) -> Reply<v1::RevokeIdentityReply> {
        let name = &request.get_ref().name;
        let revoked = self.audited(format!("revoke identity {name}")).await?.revoke(name).await?;
        Ok(Response::new(v1::RevokeIdentityReply { revoked }))
    }

    async fn change(&self, request: Request<v1::ChangeIdentityRequest>) -> Reply<v1::IdentityRow> {
        let request = request.get_ref();
        self.audited(describe_change(request)).await?.change_rule(request).await.map(Response::new)
    }

    async fn create_join_token(
        &self,
        request: Request<v1::CreateJoinTokenRequest>,
    ) -> Reply<v1::CreateJoinTokenReply> {
        let request = request.into_inner();
        let roles: Vec<_> =
            [request.role()].into_iter().chain(request.further_roles()).map(v1::Role::name).collect();
        let uses = if request.uses > 1 { format!(" for {} machines", request.uses) } else { String::new() };

        let access = self.audited(format!("create {} join token{uses}", roles.join("+"))).await?;
        let creator = gate::caller(&self.0.master)?.unwrap_or_default();
        access.create_join_token(request, &creator).await.map(Response::new)
    }

    async fn change_authority(
        &self,
        request: Request<v1::ChangeAuthorityRequest>,
    ) -> Reply<v1::ChangeAuthorityReply> {
        let change = request.get_ref().change().as_str_name().to_lowercase();
        self.audited(format!("{change} authority"))
            .await?
            .change_authority(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn join(&self, request: Request<v1::JoinRequest>) -> Reply<v1::JoinReply> {
        match self.0.term().await {
            Ok(term) => {
                let command = format!(
                    "join as {} from host {}",
                    request.get_ref().role().name(),
                    request.get_ref().host
                );
                let reply = term.access.join(request.into_inner()).await?;
                record_done(&term, &command).await.map(|()| Response::new(reply))
            }
            Err(gone) if gone.leader.is_empty() => Err(Status::unavailable("no master leads at the moment")),
            Err(gone) => Ok(Response::new(v1::JoinReply { leader: gone.leader, ..v1::JoinReply::default() })),
        }
    }

    async fn get_access_key(&self, request: Request<v1::AccessKeyRequest>) -> Reply<v1::AccessKey> {
        let name =
            dfs_proto::access::check_name(&request.get_ref().name).map_err(Status::invalid_argument)?;
        self.audited(format!("read the access key of {name}")).await?.access_key(&name).map(Response::new)
    }

    async fn delegate(&self, request: Request<v1::DelegateRequest>) -> Reply<v1::DelegateReply> {
        let access = self.access().await?;

        // A gateway of any release asks for identity 0 to learn whether it reaches the leader.
        let is_probe = request.get_ref().identity == 0;
        if is_probe
            && let Some(gateway) = gate::caller(&self.0.master)?
            && let Err(status) = access.note_gateway(gateway.id).await
        {
            tracing::debug!(error = status.message(), "a gateway is not recorded yet");
        }

        let reply = access.delegate(request.get_ref())?;
        if let (Some(identity), Some(_)) = (&reply.identity, &reply.key) {
            record_done(&*gate::term(&self.0).await?, &format!("act as identity {}", identity.name)).await?;
        }
        Ok(Response::new(reply))
    }

    async fn issue_personal(&self, request: Request<v1::PersonalRequest>) -> Reply<v1::PersonalReply> {
        let access = self.access().await?;
        let mount = gate::caller(&self.0.master)?.unwrap_or_default();
        let peer = IdentifiedPeer::of(request.extensions());
        access.issue_personal(&mount, &peer.address, request.into_inner()).await.map(Response::new)
    }

    async fn end_session(&self, request: Request<v1::EndSessionRequest>) -> Reply<v1::EndSessionReply> {
        self.access().await?.end_session(request.into_inner()).await?;
        Ok(Response::new(v1::EndSessionReply {}))
    }

    async fn get_directory_key(&self, request: Request<v1::DirectoryKeyRequest>) -> Reply<v1::DirectoryKey> {
        let access = self.access().await?;
        let caller = gate::caller(&self.0.master)?.unwrap_or_default();
        access.directory_key(&caller, InodeNo(request.get_ref().ino)).map(Response::new)
    }

    async fn renew(&self, request: Request<v1::RenewRequest>) -> Reply<v1::RenewReply> {
        let peer = IdentifiedPeer::of(request.extensions());
        let term = self.0.current();
        let mut reply = self.renewal_reply(term.as_deref());
        if let (Some(term), Some(subject)) = (term, peer.subject(true)?) {
            reply.certificates = term.access.renew(subject, peer.public_key(), *request.get_ref()).await?;
        }
        Ok(Response::new(reply))
    }

    async fn renew_expired(&self, request: Request<v1::RenewExpiredRequest>) -> Reply<v1::RenewReply> {
        let master = &self.0.master;
        let term = self.0.current();
        let (subject, public_key) = recognise_expired(master, request.get_ref(), term.is_some())?;
        let mut reply = self.renewal_reply(term.as_deref());

        let has_expired = subject.expires_ms <= master.env.clock.system_ms();
        if let Some(term) = term.filter(|_| has_expired) {
            // A deposed leader may lack a revocation.
            master.confirm().await.map_err(|_| redirect_to_leader())?;
            reply.certificates =
                term.access.renew(&subject, &public_key, v1::RenewRequest::default()).await?;
            record_done(&term, &format!("renew the expired certificate of {}", subject.name)).await?;
        }
        Ok(Response::new(reply))
    }
}
