//! The Logs service of a server, and the buffer of recent lines that it reads.

use crate::logging;
use dfs_env::clock::{Clock, SystemClock};
use dfs_proto::limits::PROOF_MS;
use dfs_proto::token::ClusterKey;
use dfs_proto::v1::logs_server::{Logs, LogsServer};
use dfs_proto::v1::{LogLine, ReadLogReply, ReadLogRequest, Timestamp};
use dfs_transport::rpc::IdentifiedPeer;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::{Arc, LazyLock};
use tonic::{Request, Response, Status};
use tracing::Level;

/// The buffer fits into one message.
const LINES_MAX: usize = 2000;
const LINE_BYTES_MAX: usize = 2000;
const REQUEST_BYTES_MAX: usize = 2000;

/// The lines, and the number of the first one.
static BUFFER: Mutex<(VecDeque<LogLine>, u64)> = Mutex::new((VecDeque::new(), 0));
static PROCESS: LazyLock<u64> = LazyLock::new(rand::random);

pub(crate) fn buffer_line(level: Level, line: &str) {
    let text = line[..line.floor_char_boundary(LINE_BYTES_MAX)].trim_start().to_owned();
    let (lines, first) = &mut *BUFFER.lock();
    if lines.len() == LINES_MAX {
        lines.pop_front();
        *first += 1;
    }
    lines.push_back(LogLine {
        time: Some(Timestamp::from_system(SystemClock.system())),
        level: level.to_string(),
        text,
    });
}

/// The purpose of a request's signature.
#[must_use]
pub fn purpose(filter: &str) -> String {
    format!("logs {filter}")
}

/// A server's part in the service.
pub trait Guard: Send + Sync + 'static {
    /// Checks a peer's credential. Returns the key that must have signed the request, if the peer has no
    /// credential.
    ///
    /// # Errors
    /// The peer is not an admin.
    fn admit(&self, peer: &IdentifiedPeer) -> Result<Option<&ClusterKey>, Status>;

    /// Called after a peer has changed the filter.
    fn changed(&self, _peer: &IdentifiedPeer, _filter: &str) {}
}

/// Answers `Logs`.
pub struct LogService(Arc<dyn Guard>);

/// The service, to add to a server.
#[must_use]
pub fn service(guard: Arc<dyn Guard>) -> LogsServer<LogService> {
    LogsServer::new(LogService(guard)).max_decoding_message_size(REQUEST_BYTES_MAX)
}

#[tonic::async_trait]
impl Logs for LogService {
    async fn read(&self, request: Request<ReadLogRequest>) -> Result<Response<ReadLogReply>, Status> {
        let peer = IdentifiedPeer::of(request.extensions());
        let ReadLogRequest { process, from, filter, now_ms, proof } = request.into_inner();

        let is_signed_with = |key: &ClusterKey| {
            let is_recent = SystemClock.system_ms().abs_diff(now_ms) <= PROOF_MS;
            is_recent && key.verify_proof(&purpose(&filter), 0, now_ms, 0, &proof)
        };
        if let Some(key) = self.0.admit(&peer)?
            && !is_signed_with(key)
        {
            return Err(Status::unauthenticated(
                "the request signature is invalid: check the cluster key and the clocks",
            ));
        }

        if !filter.is_empty() {
            logging::set_filter(&filter, &peer.address)
                .map_err(|error| Status::invalid_argument(error.to_string()))?;
            self.0.changed(&peer, &filter);
        }

        let filter = logging::filter();
        let (lines, first) = &*BUFFER.lock();
        let from = if process == *PROCESS { from } else { *first };
        Ok(Response::new(ReadLogReply {
            process: *PROCESS,
            next: first + lines.len() as u64,
            lines: lines
                .iter()
                .skip(usize::try_from(from.saturating_sub(*first)).unwrap_or(usize::MAX))
                .cloned()
                .collect(),
            missed: first.saturating_sub(from),
            filter,
        }))
    }
}
