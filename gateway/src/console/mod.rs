//! The web console: the static page in `gateway/assets`, and the HTTP API that it calls.
//!
//! A request passes these steps, and the first that refuses it answers:
//!
//! 1. Unless it is a GET or a HEAD, it must come from the console's own page ([`check_origin`]).
//! 2. Its parameters are read: from the body of a POST, and otherwise from the query.
//! 3. [`api()`] selects a handler. One that takes a [`User`] runs only with a valid session, and none runs
//!    with a parameter that it does not declare.
//! 4. The handler acts as that user, so the masters decide what it may do.
//!
//! No user's text is ever put into HTML here. The page's scripts insert it only as text nodes.

mod access;
mod actions;
mod api;
mod assets;
mod content;
mod files;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod history;
mod messages;
mod operations;
mod outer_snapshots;
mod request;
mod session;
mod storage;
mod user;
mod user_database;

pub use access::LinkPasswords;
pub use actions::Actions;
pub use session::SignIns;

use crate::http::{self, Failure, Parameters, Request, Response, text_header};
use crate::tenants::Caller;
use api::Api;
use axum::Extension;
use axum::Router;
use axum::extract::FromRequestParts;
use hyper::http::request::Parts;
use hyper::{Method, StatusCode, header};
use messages::Json;
use std::sync::{Arc, LazyLock};
use tower::Service;
use user::User;

/// A page of another origin cannot send it without a CORS preflight, which is never granted.
const CSRF_HEADER: &str = "x-dfs-console";

static ROUTES: LazyLock<Router> = LazyLock::new(routes);

/// Each GET route also answers HEAD, and changes no file.
fn api() -> Api {
    let api = Api::new()
        .section("Session")
        .get("/api/openapi.json", "Describes this API in OpenAPI 3.1.", send_description)
        .get("/sign-in", "Begins a session with a one-time link, and redirects.", session::sign_in_by_link)
        .post("/api/sign-in", "Begins a session, and sets its cookie.", session::sign_in)
        .post("/api/sign-out", "Ends the session.", session::sign_out)
        .get("/api/session", "Describes the signed-in identity.", user::describe)
        .get(
            "/api/progress",
            "Lists up to 10 running restores, copies and deletes of the user.",
            actions::list,
        );

    let areas = [files::routes, history::routes, storage::routes, access::routes, operations::routes];
    areas.into_iter().fold(api, |api, add_routes| add_routes(api))
}

/// The OpenAPI description of the console's calls, for the cluster with this name.
pub fn describe_api(cluster: &str) -> serde_json::Value {
    api().into_description(&session::cookie_name(cluster))
}

async fn send_description(Extension(caller): Extension<Arc<Caller>>) -> Json<serde_json::Value> {
    Json(describe_api(&caller.gateway.config.cluster))
}

fn routes() -> Router {
    api()
        .into_router()
        .merge(assets::routes())
        .method_not_allowed_fallback(refuse_unknown)
        .fallback(refuse_unknown)
        // Builds each handler's service now, and not for each request.
        .with_state(())
}

pub async fn respond(caller: &Arc<Caller>, mut request: Request) -> Response {
    request.extensions_mut().insert(Arc::clone(caller));
    let mut response = serve(request).await.unwrap_or_else(Response::from);

    // Responses hold private data, and the addresses of links hold tickets.
    let headers = response.headers_mut();
    http::set(headers, header::CACHE_CONTROL, "no-store");
    http::set(headers, header::REFERRER_POLICY, "no-referrer");
    http::set(headers, "cross-origin-resource-policy", "same-origin");
    response
}

async fn serve(mut request: Request) -> Result<Response, Failure> {
    // The password form of a share link has no script, uses no session and changes nothing.
    if request.uri().path() != "/share" {
        check_origin(&request)?;
    }

    let parameters = if request.method() == Method::POST {
        let form = http::read_small_body(request.body_mut()).await?;
        Parameters::parse(&String::from_utf8_lossy(&form))
    } else {
        Parameters::of_query(request.uri())
    };
    request.extensions_mut().insert(parameters);

    // A router is always ready, so it needs no `poll_ready`.
    let Ok(mut response) = ROUTES.clone().call(request).await;
    // The router adds this after a wrong method, which the console treats like an unknown path.
    response.headers_mut().remove(header::ALLOW);
    Ok(response.map(s3s::Body::http_body_unsync))
}

/// Prevents cross-site request forgery. The cookie's `SameSite` does not suffice: other ports and other hosts
/// of the domain count as the same site.
fn check_origin(request: &Request) -> Result<(), Failure> {
    let only_reads = matches!(*request.method(), Method::GET | Method::HEAD);
    let headers = request.headers();
    let is_foreign = text_header(headers, "sec-fetch-site").is_some_and(|site| site != "same-origin");
    let is_from_console = headers.contains_key(CSRF_HEADER) && !is_foreign;

    if only_reads || is_from_console {
        Ok(())
    } else {
        Err(Failure::new(StatusCode::FORBIDDEN, "This request did not come from the console."))
    }
}

/// Answers what no route matches. Below `/api/`, a missing session is reported first.
async fn refuse_unknown(mut head: Parts) -> Failure {
    if !head.uri.path().starts_with("/api/") {
        return Failure::new(StatusCode::NOT_FOUND, "There is no such page.");
    }
    if let Err(failure) = User::from_request_parts(&mut head, &()).await {
        return failure;
    }

    match head.method {
        Method::GET | Method::HEAD | Method::POST => {
            Failure::new(StatusCode::NOT_FOUND, "There is no such call.")
        }
        _ => Failure::new(StatusCode::METHOD_NOT_ALLOWED, "Use GET or POST."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::request;

    #[test]
    fn only_the_console_may_change_anything() {
        for (text, is_accepted) in [
            ("GET /\nsec-fetch-site: cross-site", true),
            ("HEAD /", true),
            ("POST /\nx-dfs-console: 1", true),
            ("PUT /\nx-dfs-console: 1\nsec-fetch-site: same-origin", true),
            ("POST /\nx-dfs-console: 1\nsec-fetch-site: same-site", false),
            ("POST /\nsec-fetch-site: same-origin", false),
            ("PUT /", false),
            ("OPTIONS /", false),
        ] {
            assert_eq!(check_origin(&request(text).unwrap()).is_ok(), is_accepted, "{text}");
        }
    }

    #[tokio::test]
    async fn pages_are_routed_by_their_exact_path_and_method() {
        for (text, status) in [
            ("GET /", 200),
            ("HEAD /app.js?x", 200),
            ("GET /app.js/", 404),
            ("GET /api", 404),
            ("POST /sign-in\nx-dfs-console: 1", 404),
            ("POST /api/delete", 403),
        ] {
            let response = serve(request(text).unwrap()).await.unwrap_or_else(Response::from);
            assert_eq!(response.status(), status, "{text}");
            assert!(!response.headers().contains_key(header::ALLOW), "{text}");
        }
    }
}
