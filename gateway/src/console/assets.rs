//! The page's files, which are compiled into the program.

use crate::http::{self, Response};
use axum::Router;
use axum::routing::get;
use bytes::Bytes;
use hyper::header;

/// Only these files run as scripts, no other page may frame them, and they cannot turn a string into HTML.
const POLICY: &str = "default-src 'self'; object-src 'none'; base-uri 'none'; form-action 'self'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'";

#[derive(Clone, Copy)]
struct Asset {
    path: &'static str,
    text: &'static str,
}

macro_rules! asset {
    ($name:literal) => {
        Asset {
            path: concat!("/", $name),
            text: include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/assets/", $name)),
        }
    };
}

const INDEX: Asset = asset!("index.html");
const ASSETS: &[Asset] = &include!(concat!(env!("OUT_DIR"), "/assets.rs"));

pub fn routes() -> Router {
    let handler = |asset| get(move || send(asset));
    let mut router = Router::new().route("/", handler(INDEX));
    for &asset in ASSETS {
        router = router.route(asset.path, handler(asset));
    }
    router
}

async fn send(asset: Asset) -> Response {
    let media_type = mime_guess::from_path(asset.path).first_or_text_plain();
    let mut response = http::response(&format!("{media_type}; charset=utf-8"), Bytes::from(asset.text));
    http::set(response.headers_mut(), header::CONTENT_SECURITY_POLICY, POLICY);
    response
}
