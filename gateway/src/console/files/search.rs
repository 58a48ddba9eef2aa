//! Search by name. There is no index: it reads the folders with the user's permissions.

use super::entry::Entry;
use super::selection::find;
use super::walk::{Walk, at, is_shown};
use crate::console::messages::{Form, Json, Reply};
use crate::console::request::request;
use crate::console::user::User;
use crate::http::Failure;
use crate::sorted_dirs::natural::{self, fold};
use dfs_client::ErrorCode;
use dfs_client::v1::Kind;
use schemars::JsonSchema;
use serde::Serialize;
use std::time::{Duration, Instant};

const MATCHES_MAX: usize = 500;
const TEXT_MAX: usize = 255;
const TIME_MAX: Duration = Duration::from_secs(20);

request! {
    pub struct SearchRequest {
        /// The folder.
        path: Vec<u8>,
        /// Words that a name must all contain, apart from case and accents. Spaces and `*` separate them.
        text: String,
    }
}

#[derive(Serialize, JsonSchema)]
pub struct Matches {
    entries: Vec<Entry>,
    /// False: the search has stopped at 500 matches or after 20 seconds.
    complete: bool,
    /// The number of folders that could not be searched.
    unreadable: u64,
}

pub struct Words(Vec<String>);

impl Words {
    pub fn of_request(text: &str) -> Result<Self, Failure> {
        if !(1..=TEXT_MAX).contains(&text.len()) {
            return Err(Failure::bad_request(format!("text: expected 1 to {TEXT_MAX} bytes")));
        }
        Ok(Self::parse(text))
    }

    fn parse(text: &str) -> Self {
        Self(fold(text.as_bytes()).replace('*', " ").split_whitespace().map(str::to_owned).collect())
    }

    pub fn are_in(&self, name: &[u8]) -> bool {
        let name = fold(name);
        self.0.iter().all(|word| name.contains(word))
    }
}

pub async fn search(user: User, Form(request): Form<SearchRequest>) -> Reply<Matches> {
    let words = Words::of_request(&request.text)?;
    let top = find(&user.fs, &request.path).await?;
    top.inode.check_listable().await.map_err(at(&top.path))?;

    let began = Instant::now();
    let mut matches = Matches { entries: Vec::new(), complete: false, unreadable: 0 };
    let mut walk = Walk::of(top);
    while !matches.complete && matches.entries.len() <= MATCHES_MAX && began.elapsed() < TIME_MAX {
        match walk.next().await {
            Ok(Some(mut page)) => {
                page.entries.retain(is_shown);
                let mut nodes =
                    page.nodes(|entry| entry.kind() == Kind::Dir || words.are_in(&entry.name)).await?;
                nodes.sort_by_cached_key(|node| natural::key(node.name()));

                for node in nodes {
                    walk.enter(&node);
                    if words.are_in(node.name()) {
                        matches.entries.push(Entry::new(&page.dir.path, node.name(), node.inode.attr()));
                    }
                }
            }
            Ok(None) => matches.complete = true,
            Err(error) => match error.code {
                ErrorCode::ErrorAccess | ErrorCode::ErrorNameTooLong => matches.unreadable += 1,
                ErrorCode::ErrorNotFound | ErrorCode::ErrorStale => {}
                _ => return Err(error.into()),
            },
        }
    }

    matches.entries.truncate(MATCHES_MAX);
    Ok(Json(matches))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_words_must_occur_however_they_are_typed() {
        let finds = |text| Words::parse(text).are_in("Re\u{301}sume\u{301} 2026.PDF".as_bytes());
        assert!(["résumé", "RESUME", "2026  res", "*.pdf"].into_iter().all(finds));
        assert!(!["resume 2025", "r.s"].into_iter().any(finds));
    }
}
