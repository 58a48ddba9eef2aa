//! Typed requests and responses, and how the router reads and sends them.
//!
//! A response derives `Serialize` and `JsonSchema`. The page's types are generated from its schema.

use super::request::request;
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

request! {
    pub struct PathRequest {
        /// A file or a folder.
        pub path: Vec<u8>,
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
