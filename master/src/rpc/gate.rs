//! The gate: authenticates every call and checks its role, before any service reads its body. Calls that it
//! does not list need the admin role.

use crate::access::identities::recognise;
use crate::access::identity_rules::IdentityError;
use crate::access::revocation::former_clients;
use crate::access::{authentication_is_off, personal};
use crate::leader::context::{MasterContext, RAFT_WAIT};
use crate::leader::refusals::{REVOKED, REVOKED_CLIENT, UNAUTHENTICATED, WRONG_ROLE, actor_of};
use crate::leader::supervisor::Supervisor;
use crate::leader::{redirect_to_leader, store_failed};
use crate::namespace::confinement::AccessRule;
use crate::state;
use crate::subsystems::Subsystems;
use dfs_env::LogRateLimit;
use dfs_proto::FsResult;
use dfs_proto::v1::{Actor, AuditRecord, IdentityRow, Role};
use dfs_transport::rpc::IdentifiedPeer;
use dfs_transport::tls::Subject;
use futures::future::BoxFuture;
use std::cell::RefCell;
use std::sync::Arc;
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::{Code, Status};
use tower::{Layer, Service};

tokio::task_local! {
    /// The peer whose call is being handled. It is not set while a response is streamed.
    static PEER: IdentifiedPeer;
    /// The audit record of that call's command, which waits for its outcome.
    static OUTCOME: RefCell<Option<AuditRecord>>;
}

/// The roles that may make a call, the usual one first.
fn roles(service: &str, method: &str) -> &'static [Role] {
    match (service, method) {
        ("Raft", _) | ("Admin", "CheckWrappingKey") | ("Monitor", "ReportRefusals") => &[Role::Master],
        ("Control", _) => &[Role::Chunkd],
        ("Session", _) | ("Identities", "IssuePersonal") => &[Role::Machine, Role::User, Role::Admin],
        ("Monitor", "Watch") => &[Role::User, Role::Machine, Role::Admin],
        ("Monitor", "Top") => &[Role::Admin, Role::Machine, Role::User, Role::Master],
        ("Sharing", _) if !matches!(method, "GetLink" | "ListKeys") => {
            &[Role::User, Role::Machine, Role::Admin]
        }
        ("Identities", "GetDirectoryKey") => &[Role::Machine, Role::Admin],
        ("Identities", "Renew" | "RenewExpired" | "Join") => &Role::ALL,
        _ => &[Role::Admin, Role::Master],
    }
}

async fn admit(supervisor: &Supervisor<Subsystems>, path: &str, peer: &IdentifiedPeer) -> Result<(), Status> {
    let master = &supervisor.master;
    let (service, method) =
        path.strip_prefix("/dfs.v1.").and_then(|call| call.split_once('/')).unwrap_or_default();
    let required = match service {
        "Identities" | "Sharing" if master.authority.is_none() => return Err(authentication_is_off()),
        "Identities" => !matches!(method, "Join" | "RenewExpired"),
        "Sharing" => true,
        "Monitor" if method == "ReportRefusals" => true,
        _ => master.requires_authentication(),
    };
    let Some(subject) = peer.subject(required)? else { return Ok(()) };

    // A master's certificate has no row, and Raft must not wait for the state.
    if subject.role != Role::Master {
        let term = supervisor.current();
        recognise(master, subject, term.is_some())?;
        if let Some(term) = term
            && let Err(status) = term.access.register(subject).await
        {
            tracing::debug!(error = status.message(), "an identity is not registered yet");
        }
    }

    if subject.personal.is_some() && !personal::rules::may_call(service, method) {
        return Err(IdentityError::Personal(subject.name.clone()).into());
    }

    match roles(service, method) {
        roles if roles.contains(&subject.role) => Ok(()),
        roles => Err(IdentityError::WrongRole {
            name: subject.name.clone(),
            needed: roles[0],
            actual: subject.role,
        }
        .into()),
    }
}

/// The identity of a peer that has passed the gate; None: it has no credential. Call it as the leader: the
/// gate may have read a follower's state, which can lack a revocation.
pub fn identity(master: &MasterContext, peer: &IdentifiedPeer) -> Result<Option<IdentityRow>, Status> {
    peer.subject(master.requires_authentication())?
        .map(|subject| recognise(master, subject, true))
        .transpose()
}

/// The access rule of a peer with this [`identity`].
pub fn rule(master: &MasterContext, peer: &IdentifiedPeer, identity: &IdentityRow) -> FsResult<AccessRule> {
    let mut rule = AccessRule::new(identity, master.squashes_root_of(&peer.address));
    if let Ok(Some(Subject { personal: Some(_), .. })) = peer.subject(false) {
        let mount = state::access::identity(&*master.node.kv(), identity.id)
            .map_err(|error| store_failed("reading an identity", &error))?;
        rule.mount_root = Some(AccessRule::new(&mount.unwrap_or_default(), false).root());
    }
    Ok(rule)
}

/// [`identity`] for the call that is being handled.
pub fn caller(master: &MasterContext) -> Result<Option<IdentityRow>, Status> {
    identity(master, &PEER.try_with(Clone::clone).unwrap_or_default())
}

/// The actor of the call that is being handled.
pub fn actor() -> Actor {
    PEER.try_with(actor_of).unwrap_or_default()
}

/// Has this record written when the call ends, with the call's error.
pub fn owe_outcome(record: AuditRecord) {
    OUTCOME.with(|outcome| outcome.replace(Some(record)));
}

/// For a command that has found nothing to act on, and says so in a regular reply.
pub fn note_not_found() {
    OUTCOME.with(|outcome| {
        if let Some(record) = outcome.borrow_mut().as_mut() {
            record.error = error_name(Code::NotFound).to_owned();
        }
    });
}

const fn error_name(code: Code) -> &'static str {
    match code {
        Code::NotFound => "not_found",
        Code::AlreadyExists => "exists",
        Code::InvalidArgument => "invalid",
        Code::FailedPrecondition | Code::PermissionDenied | Code::ResourceExhausted => "refused",
        // It may have taken effect.
        _ => "interrupted",
    }
}

/// If this master no longer leads, the log has only the request.
async fn record_outcome(supervisor: &Supervisor<Subsystems>, status: Option<&Status>) {
    let Some(mut record) = OUTCOME.with(RefCell::take) else { return };
    if let Some(status) = status.filter(|status| status.code() != Code::Ok) {
        record.error = error_name(status.code()).to_owned();
    }

    if let Some(term) = supervisor.current() {
        let _may_be_lost = tokio::time::timeout(RAFT_WAIT, term.monitor.record(vec![record])).await;
    }
}

/// Queues the audit record of a call that failed for its credential, role, signature or join token.
fn note_refusal(master: &MasterContext, peer: &IdentifiedPeer, status: &Status) {
    // The handshake has reported an invalid certificate.
    if peer.has_invalid_certificate() {
        return;
    }

    let error = match IdentityError::behind(status) {
        Some(IdentityError::Revoked(_)) if former_clients::include(master, peer) => REVOKED_CLIENT,
        Some(IdentityError::Revoked(_)) => REVOKED,
        // A valid certificate of a mount's user, whose command an admin's change has overtaken.
        Some(IdentityError::Changed(_)) => return,
        Some(IdentityError::WrongRole { .. } | IdentityError::Personal(_)) => WRONG_ROLE,
        _ if matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated) => UNAUTHENTICATED,
        _ => return,
    };
    master.refusals.add(actor_of(peer), error, status.message());
}

/// The current term, if this master leads and the caller's identity is valid.
pub async fn term(supervisor: &Supervisor<Subsystems>) -> Result<Arc<Subsystems>, Status> {
    let term = supervisor.term().await.map_err(|_| redirect_to_leader())?;
    caller(&supervisor.master).map(|_| term)
}

/// Puts a [`Gate`] in front of a server's services.
#[derive(Clone)]
pub struct GateLayer(pub Arc<Supervisor<Subsystems>>);

impl<S> Layer<S> for GateLayer {
    type Service = Gate<S>;

    fn layer(&self, services: S) -> Gate<S> {
        Gate { supervisor: Arc::clone(&self.0), services }
    }
}

#[derive(Clone)]
pub struct Gate<S> {
    supervisor: Arc<Supervisor<Subsystems>>,
    services: S,
}

impl<S> Service<Request<Body>> for Gate<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Future: Send> + Clone + Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<S::Response, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.services.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        // The instance that was polled is the one that is ready.
        let Self { supervisor, mut services } = std::mem::replace(self, self.clone());
        let peer = IdentifiedPeer::of(request.extensions());
        let uri = request.uri().clone();
        Box::pin(async move {
            let Err(status) = admit(&supervisor, uri.path(), &peer).await else {
                let call = async {
                    let response = services.call(request).await?;
                    let status = response.extensions().get::<Status>().cloned();
                    if let Some(status) = &status {
                        note_refusal(&supervisor.master, &peer, status);
                    }
                    record_outcome(&supervisor, status.as_ref()).await;
                    Ok(response)
                };
                return PEER.scope(peer.clone(), OUTCOME.scope(RefCell::default(), call)).await;
            };
            note_refusal(&supervisor.master, &peer, &status);

            static REFUSED: LogRateLimit = LogRateLimit::new();

            if let Some(unsaid) = REFUSED.now() {
                tracing::warn!(peer = peer.address, error = status.message(), unsaid, "a call was refused");
            }
            Ok(status.into_http())
        })
    }
}
