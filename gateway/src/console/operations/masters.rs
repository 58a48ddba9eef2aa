//! Which masters answer, also while none leads.
//!
//! Only a leader can confirm a session, and strangers must not learn the masters' addresses. So this call
//! remembers the admins' sessions that it has answered, and goes on answering them while no leader objects.
//! That grants nothing else.

use crate::console::api::{Argument, Inputs};
use crate::console::messages::Json;
use crate::console::session;
use crate::console::user::User;
use crate::http::Failure;
use crate::now_ms;
use crate::tenants::Caller;
use axum::extract::FromRequestParts;
use dfs_client::MasterProbe;
use dfs_proto::access::access_key::Ticket;
use dfs_proto::access::digest;
use hyper::StatusCode;
use hyper::http::request::Parts;
use lru::LruCache;
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::Serialize;
use std::num::NonZeroUsize;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::time::timeout;

const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const SESSIONS_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");

/// The digests of the sessions' tickets.
static ANSWERED: LazyLock<Mutex<LruCache<Vec<u8>, ()>>> =
    LazyLock::new(|| Mutex::new(LruCache::new(SESSIONS_MAX)));

/// A caller who is an admin, or was one when the leader last answered.
pub struct LastKnownAdmin(Arc<Caller>);

impl Argument for LastKnownAdmin {
    fn describe(inputs: &mut Inputs) {
        inputs.needs_session = true;
    }
}

impl FromRequestParts<()> for LastKnownAdmin {
    type Rejection = Failure;

    async fn from_request_parts(head: &mut Parts, (): &()) -> Result<Self, Failure> {
        let caller: Arc<Caller> = Arc::clone(head.extensions.get().expect("set before routing"));
        let cookie = session::find_cookie(&head.headers, &caller.gateway.config.cluster).unwrap_or_default();
        let key = digest(cookie.as_bytes()).to_vec();
        let is_current = Ticket::parse(cookie).is_some_and(|ticket| ticket.expires_ms > now_ms());
        let is_known = is_current && ANSWERED.lock().get(&key).is_some();

        let confirm = async { User::from_request_parts(head, &()).await?.admin().map(drop) };
        if !is_known {
            confirm.await?;
            ANSWERED.lock().put(key, ());
        } else if let Ok(Err(refusal)) = timeout(CONFIRMATION_TIMEOUT, confirm).await
            && refusal.status() != StatusCode::SERVICE_UNAVAILABLE
        {
            ANSWERED.lock().pop(&key);
            return Err(refusal);
        }
        Ok(Self(caller))
    }
}

/// The masters that this gateway knows of, by address.
#[derive(Serialize, JsonSchema)]
pub struct MasterAnswers {
    masters: Vec<MasterAnswer>,
}

#[derive(Serialize, JsonSchema)]
struct MasterAnswer {
    address: String,
    leads: bool,
    /// Why it did not answer.
    error: Option<String>,
}

impl From<MasterProbe> for MasterAnswer {
    fn from(MasterProbe { address, answer, .. }: MasterProbe) -> Self {
        let leads = matches!(answer, Ok(true));
        Self { address, leads, error: answer.err().map(|error| error.to_string()) }
    }
}

pub async fn probe(LastKnownAdmin(caller): LastKnownAdmin) -> Json<MasterAnswers> {
    let mut probes = caller.gateway.tenants.admin.probe_masters(PROBE_TIMEOUT).await;
    probes.sort_by(|one, other| one.address.cmp(&other.address));
    Json(MasterAnswers { masters: probes.into_iter().map(MasterAnswer::from).collect() })
}
