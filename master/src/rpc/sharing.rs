//! The Sharing service. The gate admits every client identity, and each call concerns the caller's own links
//! and keys unless the caller is an admin.

use super::gate;
use super::monitor::{record_command, record_command_on};
use crate::access::identity_rules::IdentityError;
use crate::access::{AccessControl, authentication_is_off};
use crate::leader::redirect_to_leader;
use crate::leader::supervisor::Supervisor;
use crate::subsystems::Subsystems;
use dfs_proto::access::check_name;
use dfs_proto::v1::{self, IdentityRow, Role, SharingDone};
use dfs_transport::rpc::IdentifiedPeer;
use std::sync::Arc;
use tonic::{Request, Response, Status};

type Reply<T> = Result<Response<T>, Status>;

/// Answers `Sharing`.
pub struct SharingService(pub Arc<Supervisor<Subsystems>>);

/// A call at a leader whose state is current.
struct Call {
    term: Arc<Subsystems>,
    caller: IdentityRow,
}

impl Call {
    fn access(&self) -> &AccessControl {
        &self.term.access
    }

    /// A command gets its audit record before it runs.
    async fn audit(&self, command: String) -> Result<(), Status> {
        record_command(&self.term, &command).await
    }

    fn require_admin(&self) -> Result<(), IdentityError> {
        match self.caller.role() {
            Role::Admin => Ok(()),
            actual => {
                Err(IdentityError::WrongRole { name: self.caller.name.clone(), needed: Role::Admin, actual })
            }
        }
    }
}

impl SharingService {
    async fn begin(&self) -> Result<Call, Status> {
        self.0.master.confirm().await.map_err(|_| redirect_to_leader())?;
        let term = gate::term(&self.0).await?;
        let caller = gate::caller(&self.0.master)?.ok_or_else(authentication_is_off)?;
        term.access.require_own_keys(caller.id)?;
        Ok(Call { term, caller })
    }
}

fn describe_link(number: u64, path: &[u8]) -> String {
    format!("link {number:016x} to {:?}", String::from_utf8_lossy(path))
}

#[tonic::async_trait]
impl v1::sharing_server::Sharing for SharingService {
    async fn create_link(&self, request: Request<v1::CreateLinkRequest>) -> Reply<v1::ShareLinkRow> {
        let call = self.begin().await?;
        let request = request.into_inner();
        let command = format!("create {}", describe_link(request.number, &request.path));
        record_command_on(&call.term, &command, request.ino).await?;
        call.access().create_link(call.caller.id, request).await.map(Response::new)
    }

    async fn get_link(&self, request: Request<v1::GetLinkRequest>) -> Reply<v1::ShareLinkRow> {
        let call = self.begin().await?;
        let link = call.access().link(request.get_ref().id.unwrap_or_default())?;
        link.map(Response::new).ok_or_else(|| Status::not_found("the link was withdrawn or has expired"))
    }

    async fn list_links(&self, request: Request<v1::ListLinksRequest>) -> Reply<v1::LinkPage> {
        let call = self.begin().await?;
        let v1::ListLinksRequest { of_all, after } = request.into_inner();
        if of_all {
            call.require_admin()?;
        }
        call.access().links((!of_all).then_some(call.caller.id), after).map(Response::new)
    }

    async fn withdraw_link(&self, request: Request<v1::WithdrawLinkRequest>) -> Reply<SharingDone> {
        let call = self.begin().await?;
        let id = request.get_ref().id.ok_or_else(|| Status::invalid_argument("the link is missing"))?;
        if id.identity != call.caller.id {
            call.require_admin()?;
        }

        if let Some(link) = call.access().link(id)? {
            let command = format!("withdraw {}", describe_link(id.number, &link.path));
            record_command_on(&call.term, &command, link.ino).await?;
            call.access().withdraw_link(link).await?;
        }
        Ok(Response::new(SharingDone {}))
    }

    async fn get_keys(&self, request: Request<v1::OwnKeysRequest>) -> Reply<v1::OwnKeys> {
        let call = self.begin().await?;
        let peer = IdentifiedPeer::of(request.extensions());
        let holds_credential = peer.subject(true)?.is_some_and(|subject| !subject.delegated);
        if holds_credential {
            call.audit(format!("read the access key of {}", call.caller.name)).await?;
        }
        call.access().own_keys(&call.caller, holds_credential).map(Response::new)
    }

    async fn replace_secret(&self, request: Request<v1::ReplaceSecretRequest>) -> Reply<v1::AccessKey> {
        let call = self.begin().await?;
        let request = request.into_inner();
        let owner = if request.name.is_empty() {
            call.caller.clone()
        } else {
            call.require_admin()?;
            call.access().key_owner(&check_name(&request.name).map_err(Status::invalid_argument)?)?
        };

        call.audit(format!("replace the secret key of {}", owner.name)).await?;
        call.access().replace_secret(call.caller.id, owner.id, &request).await.map(Response::new)
    }

    async fn create_mount_credential(
        &self,
        request: Request<v1::CreateMountCredentialRequest>,
    ) -> Reply<v1::Certificates> {
        let call = self.begin().await?;
        call.audit(format!("create a mount credential for {:?}", request.get_ref().label)).await?;
        call.access().create_mount_credential(call.caller.id, request.get_ref()).await.map(Response::new)
    }

    async fn revoke_mount_credential(
        &self,
        request: Request<v1::RevokeMountCredentialRequest>,
    ) -> Reply<SharingDone> {
        let call = self.begin().await?;
        let name = check_name(&request.get_ref().name).map_err(Status::invalid_argument)?;
        call.audit(format!("revoke mount credential {name}")).await?;
        call.access().revoke_mount_credential(call.caller.id, &name).await?;
        Ok(Response::new(SharingDone {}))
    }

    async fn list_keys(&self, _: Request<v1::ListIdentityKeysRequest>) -> Reply<v1::IdentityKeysList> {
        Ok(Response::new(v1::IdentityKeysList { rows: self.begin().await?.access().keys_rows()? }))
    }
}
