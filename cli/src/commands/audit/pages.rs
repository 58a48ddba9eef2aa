//! Reads the pages of the audit log from the leader, and resumes at the same record after a failover.

use crate::Result;
use crate::context::Context;
use crate::error::CliError;
use dfs_client::v1::{AuditPage, ReadAuditRequest};
use dfs_proto::token::ClusterKey;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::Streaming;

/// A leader sends a page at least every second.
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);
const ATTEMPTS: u32 = 4;
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

pub struct Pages<'c> {
    context: &'c Context,
    key: Option<ClusterKey>,
    request: ReadAuditRequest,
    stream: Option<Streaming<AuditPage>>,
    is_done: bool,
}

impl<'c> Pages<'c> {
    pub const fn new(context: &'c Context, key: Option<ClusterKey>, request: ReadAuditRequest) -> Self {
        Self { context, key, request, stream: None, is_done: false }
    }

    /// The next page, and the record that it should begin with, if that is known.
    pub async fn next(&mut self) -> Result<Option<(AuditPage, Option<u64>)>> {
        if self.is_done {
            return Ok(None);
        }

        let mut cause = "the leader does not send it".to_owned();
        for _ in 0..ATTEMPTS {
            let mut stream = match self.stream.take() {
                Some(stream) => stream,
                None => self.open().await?,
            };
            match timeout(PAGE_TIMEOUT, stream.message()).await {
                Ok(Ok(Some(page))) => {
                    self.stream = Some(stream);
                    self.is_done = !self.request.follow
                        && page.state.as_ref().is_none_or(|state| state.next == page.next);
                    let from = self.request.from.replace(page.next);
                    return Ok(Some((page, from)));
                }
                Ok(Err(status)) => status.message().clone_into(&mut cause),
                Ok(Ok(None)) | Err(_) => {}
            }

            sleep(RETRY_INTERVAL).await;
        }

        Err(CliError::failed("the audit log", cause))
    }

    async fn open(&self) -> Result<Streaming<AuditPage>> {
        let admin = self.context.admin()?.with_key(self.key.clone());
        Ok(admin.call(self.request.clone()).await?)
    }
}
