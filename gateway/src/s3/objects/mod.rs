//! The calls on single objects.

mod attributes;
mod copy;
mod delete;
pub mod read;
mod tags;
mod write;

pub use write::{NewObject, Stored, WriteOptions};

use super::object::Object;
use crate::http;
use hyper::HeaderMap;
use s3s::dto::ServerSideEncryption;

pub fn encryption_header(is_encrypted: bool) -> HeaderMap {
    let mut headers = HeaderMap::new();
    if is_encrypted {
        http::set(&mut headers, "x-amz-server-side-encryption", ServerSideEncryption::AES256);
    }
    headers
}

/// The headers that both a write and a read answer with.
pub fn describe_stored(object: &Object, version_id: Option<&str>) -> HeaderMap {
    let mut headers = encryption_header(object.is_encrypted());
    if let Some(id) = version_id {
        http::set(&mut headers, "x-amz-version-id", id);
    }
    headers
}
