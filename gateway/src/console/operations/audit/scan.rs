//! One pass over a part of the audit log.

use super::filter::{Filter, Scope};
use crate::console::request::Seconds;
use crate::console::user::User;
use crate::http::Failure;
use dfs_client::audit_events::{Event, Events, Trail};
use dfs_client::{AuditPages, ErrorCode, FsError, FsResult, v1};
use dfs_proto::monitor::chain;
use std::ops::Range;

pub struct Scan {
    /// The records that it covers. The end is fixed, because a busy log may grow faster than it is read.
    pub range: Range<u64>,
    pub is_recording: bool,
    pages: AuditPages,
    first_page: Option<v1::AuditPage>,
    next_record: u64,
    events: Events,
    filter: Filter,
    trail: Trail,
}

fn decode(stored: &[u8]) -> FsResult<v1::AuditBlock> {
    chain::decode(stored).map_err(|cause| FsError::new(ErrorCode::ErrorCorrupt, cause))
}

/// Reads these records until it knows the other names of what is at `path`.
async fn trail_of(user: &User, path: &[u8], range: Range<u64>) -> Result<Trail, Failure> {
    let mut trail = Trail::new(path);
    while trail.needs_pass() {
        let request = v1::ReadAuditRequest {
            from: Some(range.start),
            path: path.to_vec().into(),
            ..Default::default()
        };
        let mut pages = user.admin()?.audit_pages(request).await?;
        loop {
            let page = pages.next_page().await?;
            trail.learn(&page)?;
            if page.next >= range.end {
                break;
            }
        }
        trail.end_pass();
    }
    Ok(trail)
}

impl Scan {
    /// The `range` of an earlier scan takes the place of the scope's time.
    pub async fn begin(
        user: &User,
        scope: Scope,
        filter: Filter,
        range: Option<Range<u64>>,
    ) -> Result<Self, Failure> {
        let Seconds(age_max_s) = scope.since?.unwrap_or(Seconds(u64::MAX));
        let since_ms = user.fs.now().millis().saturating_sub(age_max_s.saturating_mul(1000));
        let from = range.as_ref().map(|range| range.start);
        let request = v1::ReadAuditRequest { from, since_ms, ..Default::default() };

        let mut pages = user.admin()?.audit_pages(request).await?;
        let page = pages.next_page().await?;
        let log_end = page.state.as_ref().map_or(0, |state| state.next);
        let end = range.map_or(log_end, |range| range.end.min(log_end));
        let start =
            page.blocks.first().map(|stored| decode(stored)).transpose()?.map_or(end, |block| block.first);

        let trail = trail_of(user, &filter.below, start..end).await?;

        Ok(Self {
            range: start..end,
            is_recording: page.recording,
            pages,
            first_page: Some(page),
            next_record: start,
            events: Events::new(!scope.raw),
            filter,
            trail,
        })
    }

    /// Further matching events, which may be none. None: the scan is complete.
    pub async fn next_events(&mut self) -> FsResult<Option<Vec<Event>>> {
        if self.next_record >= self.range.end {
            return Ok(None);
        }

        let page = match self.first_page.take() {
            Some(page) => page,
            None => self.pages.next_page().await?,
        };
        for stored in &page.blocks {
            self.add(decode(stored)?)?;
        }
        if self.next_record >= self.range.end {
            self.events.end();
        }

        let events = std::iter::from_fn(|| self.events.pop());
        Ok(Some(events.filter(|event| self.filter.matches(&self.trail, event)).collect()))
    }

    fn add(&mut self, block: v1::AuditBlock) -> FsResult<()> {
        if block.first > self.next_record {
            let cause =
                format!("records {} to {} expired while the log was read", self.next_record, block.first - 1);
            return Err(FsError::new(ErrorCode::ErrorUnavailable, cause));
        }

        self.next_record = block.first + block.records.len() as u64;
        for (number, record) in (block.first..self.range.end).zip(block.records) {
            self.events.push(number, block.time_ms, record);
        }
        Ok(())
    }
}
