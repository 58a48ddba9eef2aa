//! Typed requests and responses, and how the router reads and sends them.
//!
//! A request is a struct that is built from [`Parameters`]. An invalid value stays in its [`http::Field`]
//! until the handler uses it, so the handler decides whether a missing file or role is reported first.
//!
//! A response is a `Serialize` struct. `gateway/assets/responses.js` has the same types for the page.

use crate::http::{self, Failure, Parameters, Response};
use axum::extract::FromRequestParts;
use axum::response::IntoResponse;
use dfs_client::v1::Timestamp;
use hyper::http::request::Parts;
use serde::Serialize;
use std::convert::Infallible;

/// The result of a call. One that has nothing to report sends `null`.
pub type Reply<T = ()> = Result<Json<T>, Failure>;

/// Extracts a request from the query, or from the form of a POST.
pub struct Form<T>(pub T);

impl<T: for<'p> From<&'p Parameters>> FromRequestParts<()> for Form<T> {
    type Rejection = Infallible;

    async fn from_request_parts(head: &mut Parts, (): &()) -> Result<Self, Infallible> {
        let parameters: &Parameters = head.extensions.get().expect("set before routing");
        Ok(Self(parameters.into()))
    }
}

/// A request that only names a file or a folder.
pub struct PathRequest {
    pub path: Vec<u8>,
}

impl From<&Parameters> for PathRequest {
    fn from(form: &Parameters) -> Self {
        Self { path: form.bytes("path").into() }
    }
}

pub struct Json<T>(pub T);

impl<T: Serialize> From<Json<T>> for Response {
    fn from(Json(value): Json<T>) -> Self {
        http::response("application/json", serde_json::to_vec(&value).expect("all keys are strings"))
    }
}

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> axum::response::Response {
        Response::from(self).into_response()
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> axum::response::Response {
        Response::from(self).into_response()
    }
}

/// A name for display. It cannot be sent back, because bytes that are not UTF-8 are lost.
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// A time as JavaScript counts it, rounded down to a second.
pub fn millis(time: Option<Timestamp>) -> Option<i64> {
    time.map(|time| time.seconds.saturating_mul(1000))
}

/// Asserts that a response has exactly the keys of the page's type with the same name.
#[cfg(test)]
pub fn assert_matches_typedef<T: Serialize + Default>() {
    let name = std::any::type_name::<T>().rsplit("::").next().unwrap();
    let typedefs = include_str!("../../assets/responses.js");
    let (_, typedef) = typedefs.split_once(&format!("@typedef {{object}} {name}\n")).expect(name);
    let properties = typedef.lines().map_while(|line| line.strip_prefix(" * @property ")?.rsplit(' ').next());
    let required: std::collections::BTreeSet<_> = properties.filter(|key| !key.starts_with('[')).collect();

    let sent = serde_json::to_value(T::default()).unwrap();
    assert_eq!(required, sent.as_object().unwrap().keys().map(String::as_str).collect(), "{name}");
}
