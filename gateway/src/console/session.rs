//! Signing in and out.
//!
//! Sessions, sign-in links and share links are all tickets: an access key, an expiry time, and a MAC under
//! the secret key that also covers the ticket's purpose. Every gateway can verify one without any stored
//! state, and revoking an identity ends all its tickets.
//!
//! A MAC cannot say that a ticket has been used up. The masters store each sign-out, and a gateway learns of
//! it when it next confirms the identity. Its own it also remembers in [`SignIns`], as it does sign-in links.
//! Such a link works only once because it is bound to one console address, and a restart makes it void.

use super::api::Output;
use super::messages::{Form, Json};
use super::request::request;
use crate::http::{self, Failure, Refusal, Response};
use crate::now_ms;
use crate::tenants::{Caller, Tenant};
use axum::Extension;
use axum::response::IntoResponse;
use dfs_client::v1::AccessKey;
use dfs_proto::access::access_key::{Grant, SIGN_IN_LIFETIME_MS, Ticket};
use hyper::{HeaderMap, StatusCode, header};
use parking_lot::Mutex;
use schemars::{JsonSchema, SchemaGenerator};
use serde::Serialize;
use std::collections::HashMap;
use std::sync::Arc;

const SESSION_LIFETIME_MS: u64 = 12 * 3_600_000;
const SPENT_MAX: usize = 65_536;

/// The sign-in links that were used here, and the sessions that were ended here.
pub struct SignIns {
    started_ms: u64,
    /// The tickets' MACs and expiry times.
    spent: Mutex<HashMap<Vec<u8>, u64>>,
}

/// A user can sign tickets that never expire, and a record of those would stay for ever.
const fn expires_soon(ticket: &Ticket<'_>, now_ms: u64) -> bool {
    ticket.expires_ms <= now_ms + 2 * SESSION_LIFETIME_MS
}

impl SignIns {
    pub fn new(started_ms: u64) -> Self {
        Self { started_ms, spent: Mutex::default() }
    }

    fn is_spent(&self, ticket: &Ticket<'_>) -> bool {
        self.spent.lock().contains_key(&ticket.mac)
    }

    /// False: it was spent before, or cannot be recorded.
    fn spend(&self, ticket: &Ticket<'_>, now_ms: u64) -> bool {
        let mut spent = self.spent.lock();
        spent.retain(|_, expires_ms| *expires_ms > now_ms);

        let has_room = spent.len() < SPENT_MAX;
        has_room
            && expires_soon(ticket, now_ms)
            && spent.insert(ticket.mac.clone(), ticket.expires_ms).is_none()
    }

    /// Also refuses a link that is older than this process: it may have been used before a restart.
    fn spend_link(&self, ticket: &Ticket<'_>, now_ms: u64) -> bool {
        let is_issued_since_start = ticket.expires_ms >= self.started_ms + SIGN_IN_LIFETIME_MS;
        is_issued_since_start && self.spend(ticket, now_ms)
    }
}

/// The signer of a ticket that is valid for this purpose.
pub async fn verify_ticket<'t>(
    caller: &Caller,
    text: &'t str,
    grant: Grant<'_>,
) -> Result<(Arc<Tenant>, Ticket<'t>), Refusal> {
    let ticket = Ticket::parse(text)
        .filter(|ticket| !caller.gateway.sign_ins.is_spent(ticket))
        .ok_or_else(|| caller.record_failure())?;
    let tenant = caller.authenticate(ticket.access_key, |key| ticket.grants(grant, key, now_ms())).await?;
    Ok((tenant, ticket))
}

/// Verifies the session cookie. A request without one does not count as a failed authentication.
pub async fn authenticate<'h>(
    caller: &Caller,
    headers: &'h HeaderMap,
) -> Result<(Arc<Tenant>, Ticket<'h>), Failure> {
    let ticket = find_cookie(headers, &caller.gateway.config.cluster)
        .ok_or_else(|| Failure::new(StatusCode::UNAUTHORIZED, "Sign in first."))?;
    let (tenant, ticket) = verify_ticket(caller, ticket, Grant::Session).await?;
    if tenant.delegation.is_signed_out(ticket.expires_ms) {
        return Err(caller.record_failure().into());
    }
    Ok((tenant, ticket))
}

/// Cookies do not distinguish ports, and one host may have several clusters.
pub fn cookie_name(cluster: &str) -> String {
    format!("dfs-{cluster}")
}

pub fn find_cookie<'h>(headers: &'h HeaderMap, cluster: &str) -> Option<&'h str> {
    // The cookies of other programs on this host need not be ASCII.
    let cookies = str::from_utf8(headers.get(header::COOKIE)?.as_bytes()).ok()?;
    let name = cookie_name(cluster);
    cookies.split(';').find_map(|cookie| cookie.trim().strip_prefix(&name)?.strip_prefix('='))
}

/// The value of Set-Cookie. Without a ticket, it deletes the cookie.
fn format_cookie(cluster: &str, ticket: Option<&str>, uses_tls: bool) -> String {
    let value = ticket.unwrap_or("; Max-Age=0");
    let secure = if uses_tls { "; Secure" } else { "" };
    format!("{}={value}; Path=/; HttpOnly; SameSite=Strict{secure}", cookie_name(cluster))
}

/// A response that also sets or deletes the session cookie.
pub struct WithCookie<T = ()> {
    cookie: String,
    body: T,
    /// It is sent in place of the body.
    failure: Option<Failure>,
}

impl<T> WithCookie<T> {
    fn new(caller: &Caller, ticket: Option<&str>, body: T) -> Self {
        Self {
            cookie: format_cookie(&caller.gateway.config.cluster, ticket, caller.uses_tls),
            body,
            failure: None,
        }
    }
}

impl<T: Serialize> From<WithCookie<T>> for Response {
    fn from(WithCookie { cookie, body, failure }: WithCookie<T>) -> Self {
        let mut response = failure.map_or_else(|| Self::from(Json(body)), Self::from);
        http::set(response.headers_mut(), header::SET_COOKIE, &cookie);
        response
    }
}

impl<T: Serialize> IntoResponse for WithCookie<T> {
    fn into_response(self) -> axum::response::Response {
        Response::from(self).into_response()
    }
}

impl<T: JsonSchema> Output for WithCookie<T> {
    fn content(schemas: &mut SchemaGenerator) -> serde_json::Value {
        Json::<T>::content(schemas)
    }
}

pub fn begin_session<T>(caller: &Caller, key: &AccessKey, body: T) -> WithCookie<T> {
    let ticket = key.ticket(Grant::Session, now_ms() + SESSION_LIFETIME_MS);
    WithCookie::new(caller, Some(&ticket), body)
}

fn redirect(mut response: Response, page: &str) -> Response {
    *response.status_mut() = StatusCode::SEE_OTHER;
    http::set(response.headers_mut(), header::LOCATION, page);
    response
}

request! {
    pub struct SignInRequest {
        /// The identity's access key.
        access_key: String,
        /// Its secret key.
        secret_key: String,
    }
}

pub async fn sign_in(
    Extension(caller): Extension<Arc<Caller>>,
    Form(request): Form<SignInRequest>,
) -> Result<WithCookie, Failure> {
    caller.authenticate(&request.access_key, |key| key.has_secret(&request.secret_key)).await?;
    Ok(begin_session(&caller, caller.proved_key()?, ()))
}

request! {
    pub struct LinkRequest {
        /// From the link that `dfs local up` prints.
        ticket: String,
    }
}

/// Redirects to the page, which takes the ticket out of the browser's address bar.
pub async fn sign_in_by_link(
    Extension(caller): Extension<Arc<Caller>>,
    Form(request): Form<LinkRequest>,
) -> Result<Response, Failure> {
    let gateway = &caller.gateway;
    match verify_ticket(&caller, &request.ticket, Grant::SignIn(&gateway.config.console)).await {
        Ok((_, ticket)) if gateway.sign_ins.spend_link(&ticket, now_ms()) => {
            Ok(redirect(begin_session(&caller, caller.proved_key()?, ()).into(), "/"))
        }
        Ok(_) | Err(Refusal::Denied) => Ok(redirect(Json(()).into(), "/#link-expired")),
        Err(refusal) => Err(refusal.into()),
    }
}

async fn end_session(caller: &Caller, headers: &HeaderMap) -> Result<(), Failure> {
    let (tenant, ticket) = match authenticate(caller, headers).await {
        Ok(session) => session,
        Err(failure @ Failure::Authentication(Refusal::Unavailable(_))) => return Err(failure),
        // It has ended already.
        Err(_) => return Ok(()),
    };

    // The masters come first: after a failure, a repeat must not find the session ended.
    if expires_soon(&ticket, now_ms()) {
        tenant.delegation.sign_out(ticket.expires_ms).await?;
    }
    caller.gateway.sign_ins.spend(&ticket, now_ms());
    Ok(())
}

/// The browser loses its cookie even if the cluster cannot be told.
pub async fn sign_out(Extension(caller): Extension<Arc<Caller>>, headers: HeaderMap) -> WithCookie {
    let ended = end_session(&caller, &headers).await;
    let failure =
        ended.err().map(|failure| failure.after("The cookie was removed, but a copy of it may still work."));
    WithCookie { failure, ..WithCookie::new(&caller, None, ()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::headers;

    fn ticket(expires_ms: u64) -> Ticket<'static> {
        Ticket { access_key: "key", expires_ms, mac: expires_ms.to_string().into() }
    }

    #[test]
    fn a_link_works_once_and_not_after_a_restart() {
        let link = ticket(100 + SIGN_IN_LIFETIME_MS);
        let sign_ins = SignIns::new(100);
        assert!(sign_ins.spend_link(&link, 200));
        assert!(sign_ins.is_spent(&link));
        assert!(!sign_ins.spend_link(&link, link.expires_ms - 1));
        assert!(!SignIns::new(101).spend_link(&link, 200));
    }

    #[test]
    fn spent_tickets_are_bounded_and_leave_only_by_expiry() {
        let sign_ins = SignIns::new(0);
        assert!(!sign_ins.spend(&ticket(u64::MAX), 0));

        sign_ins.spent.lock().extend((0..SPENT_MAX).map(|number| (number.to_le_bytes().to_vec(), 10)));
        assert!(!sign_ins.spend(&ticket(20), 9));
        assert!(sign_ins.spend(&ticket(20), 10));
    }

    #[test]
    fn each_cluster_finds_its_own_cookie() {
        let sent = headers("cookie: name=é; xdfs-a=1; dfs-ab=2; dfs-a=3");
        assert_eq!(["a", "ab", "b"].map(|cluster| find_cookie(&sent, cluster)), [Some("3"), Some("2"), None]);
    }

    #[test]
    fn the_cookie_is_kept_from_scripts_and_other_sites() {
        assert_eq!(format_cookie("a", Some("t"), true), "dfs-a=t; Path=/; HttpOnly; SameSite=Strict; Secure");
        assert_eq!(format_cookie("a", None, false), "dfs-a=; Max-Age=0; Path=/; HttpOnly; SameSite=Strict");
    }
}
