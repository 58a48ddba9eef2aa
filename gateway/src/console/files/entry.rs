//! A row of a listing.

use crate::console::messages::{millis, text};
use crate::files::join;
use crate::http;
use dfs_client::Attr;
use dfs_client::v1::Kind;
use schemars::JsonSchema;
use serde::Serialize;

#[derive(Serialize, JsonSchema)]
pub struct Entry {
    /// For display.
    pub name: String,
    /// Percent-encoded, because a name need not be UTF-8.
    path: String,
    dir: bool,
    pub size: u64,
    modified: Option<i64>,
}

impl Entry {
    pub fn new(dir: &[u8], name: &[u8], attr: &Attr) -> Self {
        Self {
            name: text(name),
            path: http::encode(join(dir, name)),
            dir: attr.kind() == Kind::Dir,
            size: attr.size,
            modified: millis(attr.mtime),
        }
    }
}
