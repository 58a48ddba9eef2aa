//! Signing in and out. A session is a signed cookie, so every gateway accepts it.

use super::{Result, json_response};
use crate::http::{self, Failure, Parameters, Response};
use crate::now_ms;
use crate::tenants::{Caller, Tenant};
use dfs_proto::access::access_key::{Grant, SIGN_IN_LIFETIME_MS, Ticket};
use hyper::{HeaderMap, StatusCode, header};
use parking_lot::Mutex;
use serde_json::Value;
use std::collections::HashMap;
use std::sync::Arc;

const SESSION_LIFETIME_MS: u64 = 12 * 3_600_000;
const SPENT_MAX: usize = 65_536;

/// The sign-in links that were used here, and the sessions that were ended here.
pub struct SignIns {
    /// An older link may have been used before a restart.
    started_ms: u64,
    /// The tickets' MACs and expiry times.
    spent: Mutex<HashMap<Vec<u8>, u64>>,
}

impl SignIns {
    pub fn new() -> Self {
        Self { started_ms: now_ms(), spent: Mutex::default() }
    }

    /// False: it was spent before, or cannot be recorded.
    fn spend(&self, ticket: &Ticket<'_>) -> bool {
        let mut spent = self.spent.lock();
        let now_ms = now_ms();
        spent.retain(|_, expires_ms| *expires_ms > now_ms);
        spent.len() < SPENT_MAX
            && ticket.expires_ms <= now_ms + 2 * SESSION_LIFETIME_MS
            && spent.insert(ticket.mac.clone(), ticket.expires_ms).is_none()
    }
}

pub async fn redeem<'t>(
    caller: &Caller,
    text: &'t str,
    grant: Grant<'_>,
) -> Result<(Arc<Tenant>, Ticket<'t>)> {
    let ticket = Ticket::parse(text)
        .filter(|ticket| !caller.gateway.sign_ins.spent.lock().contains_key(&ticket.mac))
        .ok_or_else(|| caller.record_failure())?;
    Ok((caller.authenticate(ticket.access_key, |key| ticket.grants(grant, key, now_ms())).await?, ticket))
}

/// Cookies do not distinguish ports, and one host may have several clusters.
fn cookie_name(caller: &Caller) -> String {
    format!("dfs-{}=", caller.gateway.config.cluster)
}

async fn session<'h>(caller: &Caller, headers: &'h HeaderMap) -> Result<(Arc<Tenant>, Ticket<'h>)> {
    let cookies = headers
        .get(header::COOKIE)
        .and_then(|value| str::from_utf8(value.as_bytes()).ok())
        .unwrap_or_default();
    let ticket = cookies.split(';').find_map(|cookie| cookie.trim().strip_prefix(&cookie_name(caller)));
    redeem(
        caller,
        ticket.ok_or_else(|| Failure::new(StatusCode::UNAUTHORIZED, "Sign in first."))?,
        Grant::Session,
    )
    .await
}

pub async fn tenant(caller: &Caller, headers: &HeaderMap) -> Result<Arc<Tenant>> {
    Ok(session(caller, headers).await?.0)
}

fn with_cookie(caller: &Caller, tenant: Option<&Tenant>) -> Response {
    let value = tenant.map_or_else(
        || "; Max-Age=0".to_owned(),
        |tenant| tenant.delegation.access_key().ticket(Grant::Session, now_ms() + SESSION_LIFETIME_MS),
    );
    let mut response = json_response(&Value::Null);
    let secure = if caller.gateway.config.tls.is_some() { "; Secure" } else { "" };
    http::set(
        response.headers_mut(),
        header::SET_COOKIE,
        &format!("{}{value}; Path=/; HttpOnly; SameSite=Strict{secure}", cookie_name(caller)),
    );
    response
}

pub async fn sign_in(caller: &Caller, form: &Parameters) -> Result<Response> {
    let tenant =
        caller.authenticate(form.text("access_key"), |key| key.has_secret(form.text("secret_key"))).await?;
    Ok(with_cookie(caller, Some(&tenant)))
}

pub async fn sign_in_by_link(caller: &Caller, query: &Parameters) -> Result<Response> {
    let sign_ins = &caller.gateway.sign_ins;
    let (mut response, page) =
        match redeem(caller, query.text("ticket"), Grant::SignIn(&caller.gateway.config.console)).await {
            Ok((tenant, ticket))
                if ticket.expires_ms >= sign_ins.started_ms + SIGN_IN_LIFETIME_MS
                    && sign_ins.spend(&ticket) =>
            {
                (with_cookie(caller, Some(&tenant)), "/")
            }
            Err(failure) if failure.status() != StatusCode::UNAUTHORIZED => return Err(failure),
            _ => (json_response(&Value::Null), "/#link-expired"),
        };
    *response.status_mut() = StatusCode::SEE_OTHER;
    http::set(response.headers_mut(), header::LOCATION, page);
    Ok(response)
}

pub async fn sign_out(caller: &Caller, headers: &HeaderMap) -> Response {
    if let Ok((_, ticket)) = session(caller, headers).await {
        caller.gateway.sign_ins.spend(&ticket);
    }
    with_cookie(caller, None)
}
