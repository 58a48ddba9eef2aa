//! Searching and exporting the audit log.

mod csv;
mod filter;
mod scan;

use crate::console::messages::{Form, Json, Reply, text};
use crate::console::request::{Value, request};
use crate::console::user::User;
use crate::console::user_database::look_up;
use crate::http::{self, Failure, Field, Response};
use dfs_client::audit_events::Event;
use dfs_client::users::accounts;
use filter::{Filter, Scope};
use hyper::header;
use s3s::StdError;
use scan::Scan;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::ops::Range;

const PAGE_MAX: usize = 200;

/// All pages of a search read the same records, so new ones neither move its rows nor fold them differently.
#[derive(Debug, PartialEq)]
struct Cursor {
    range: Range<u64>,
    /// The page has the newest events with a lower number.
    before: u64,
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.range.start, self.before, self.range.end)
    }
}

impl Value for Cursor {
    fn parse(text: &str) -> Result<Self, StdError> {
        match text.split('-').map(str::parse).collect::<Vec<_>>()[..] {
            [Ok(start), Ok(before), Ok(end)] if start <= before && before <= end => {
                Ok(Self { range: start..end, before })
            }
            _ => Err("expected `older` or `newer` of an earlier page".into()),
        }
    }
}

request! {
    pub struct Paging {
        /// `older` or `newer` of an earlier page with the same filters.
        cursor: Field<Cursor>,
        /// The events of a page: at most 200, which is the default.
        limit: Field<usize>,
    }
}

/// One page of a search.
#[derive(Serialize, JsonSchema)]
pub struct Audit {
    /// Of all matching events.
    total: usize,
    /// How many of them are newer than this page.
    offset: usize,
    /// The newest first.
    records: Vec<AuditRecord>,
    /// The cursor of the next page.
    older: Option<String>,
    /// The cursor of the previous page.
    newer: Option<String>,
    /// False: the leader writes no new records.
    recording: bool,
}

#[derive(Serialize, JsonSchema)]
struct AuditRecord {
    /// As in `dfs audit`.
    number: u64,
    time: u64,
    identity: String,
    uid: Option<u32>,
    /// The name of `uid` on the gateway's machine.
    user: Option<String>,
    address: String,
    op: String,
    path: String,
    new_path: String,
    detail: String,
    /// Empty: the request was not refused.
    error: String,
    /// Further equal events that it stands for.
    repeats: u64,
    /// The records that it is made of: several for an upload.
    steps: u64,
}

impl From<Event> for AuditRecord {
    fn from(event: Event) -> Self {
        let record = event.record;
        let actor = record.actor.unwrap_or_default();
        Self {
            number: event.number,
            time: event.time_ms,
            identity: actor.identity,
            uid: actor.uid,
            user: None,
            address: actor.address,
            op: record.op,
            path: text(&record.path),
            new_path: text(&record.new_path),
            detail: record.detail,
            error: record.error,
            repeats: record.repeats,
            steps: event.records,
        }
    }
}

/// Blocks, once for each user.
fn with_user_names(events: VecDeque<Event>) -> Vec<AuditRecord> {
    let mut names = BTreeMap::new();
    let mut records: Vec<_> = events.into_iter().map(AuditRecord::from).collect();
    for record in &mut records {
        if let Some(uid) = record.uid {
            record.user.clone_from(names.entry(uid).or_insert_with(|| accounts::user_name(uid)));
        }
    }
    records
}

pub async fn search(
    user: User,
    Form(scope): Form<Scope>,
    Form(filter): Form<Filter>,
    Form(paging): Form<Paging>,
) -> Reply<Audit> {
    let limit @ 1..=PAGE_MAX = paging.limit?.unwrap_or(PAGE_MAX) else {
        return Err(Failure::bad_request(format!("limit: expected a number from 1 to {PAGE_MAX}")));
    };
    let cursor = paging.cursor?;
    let before = cursor.as_ref().map_or(u64::MAX, |cursor| cursor.before);
    let mut scan = Scan::begin(&user, scope, filter, cursor.map(|cursor| cursor.range)).await?;

    let mut page = VecDeque::new();
    let mut total = 0;
    let mut offset = 0;
    let mut newer_page_end = None;
    while let Some(events) = scan.next_events().await? {
        total += events.len();
        for event in events {
            if event.number < before {
                page.push_front(event);
                page.truncate(limit);
            } else {
                offset += 1;
                if offset <= limit {
                    newer_page_end = Some(event.number + 1);
                }
            }
        }
    }

    let cursor = |before| Cursor { range: scan.range.clone(), before }.to_string();
    let has_older = offset + page.len() < total;
    let older = if has_older { page.back().map(|oldest| cursor(oldest.number)) } else { None };
    let newer = newer_page_end.map(cursor);
    let recording = scan.is_recording;

    let records = look_up(move || with_user_names(page)).await;
    Ok(Json(Audit { total, offset, records, older, newer, recording }))
}

pub async fn export(
    user: User,
    Form(scope): Form<Scope>,
    Form(filter): Form<Filter>,
) -> Result<Response, Failure> {
    let scan = Scan::begin(&user, scope, filter, None).await?;
    let batches = futures::stream::try_unfold(scan, |mut scan| async move {
        Ok(scan.next_events().await?.map(|events| (events, scan)))
    });

    let mut response = http::response("text/csv; charset=utf-8", http::stream(csv::encode(batches)));
    http::set(response.headers_mut(), header::CONTENT_DISPOSITION, "attachment; filename=\"audit.csv\"");
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cursor_that_could_have_been_sent_is_read() {
        let cursor = Cursor { range: 3..u64::MAX, before: 7 };
        assert_eq!(Cursor::parse(&cursor.to_string()).unwrap(), cursor);
        for text in ["7", "1-2", "1-2-3-4", "3-2-1", "1-x-3"] {
            assert!(Cursor::parse(text).is_err(), "{text}");
        }
    }
}
