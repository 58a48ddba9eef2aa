//! What the console's pages for operators ask of a cluster. It is not part of the stable interface.

use super::{Admin, FileSystem};
use dfs_admin::{Answer, Error, Request};
use dfs_proto::v1::{self, Cred, ErrorCode};
use dfs_proto::{FsError, FsResult, InodeNo};
use dfs_transport::tls::renewal;
use futures::future::join_all;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Streaming;

/// What one master says of itself.
#[non_exhaustive]
pub struct MasterProbe {
    /// Its host and port.
    pub address: String,
    /// Whether it leads.
    pub answer: std::io::Result<bool>,
}

/// The audit log, as the leader sends it.
pub struct AuditPages {
    answer: Answer<Streaming<v1::AuditPage>>,
    limit: Duration,
}

impl AuditPages {
    /// The caller knows from the pages when to stop, so the end of the stream is an error.
    pub async fn next_page(&mut self) -> FsResult<v1::AuditPage> {
        timeout(self.limit, next_message(&mut self.answer)).await.map_err(|_| Error::TimedOut)?
    }
}

async fn next_message<T>(answer: &mut Answer<Streaming<T>>) -> FsResult<T> {
    let message = answer.reply.message().await;
    message
        .map_err(|source| Error::Rpc { leader: answer.leader.clone(), source })?
        .ok_or_else(|| FsError::new(ErrorCode::ErrorUnavailable, "the leader's answer ended early"))
}

#[doc(hidden)]
impl Admin {
    /// Sends a request that is safe to repeat.
    pub async fn ask<R: Request>(&self, request: R) -> FsResult<R::Reply> {
        Ok(self.client.call(request).await?)
    }

    /// Asks all known masters at once. It needs no leader.
    pub async fn probe_masters(&self, limit: Duration) -> Vec<MasterProbe> {
        let silence = || std::io::Error::other(format!("no answer within {limit:?}"));
        let probe = |address: String| async move {
            let reply = timeout(limit, renewal::ask(&self.env, &address, false)).await;
            let answer = reply.unwrap_or_else(|_| Err(silence())).map(|reply| reply.leads);
            MasterProbe { address, answer }
        };
        join_all(self.client.masters().into_iter().map(probe)).await
    }

    pub async fn audit_pages(&self, request: v1::ReadAuditRequest) -> FsResult<AuditPages> {
        let answer = self.client.exchange(request).await?;
        Ok(AuditPages { answer, limit: self.client.policy().response_timeout() })
    }

    /// Waits until an automatic backup is stored. The leader finishes it even if this future is dropped.
    pub async fn take_backup(&self) -> FsResult<v1::AutomaticBackupStatus> {
        next_message(&mut self.client.exchange(v1::TakeBackupRequest::default()).await?).await
    }
}

#[doc(hidden)]
impl FileSystem {
    /// All mirrors, as root sees them.
    pub async fn mirrors(&self) -> FsResult<v1::MirrorReport> {
        self.client.mirrors(&Cred::default(), InodeNo::ROOT).await
    }
}
