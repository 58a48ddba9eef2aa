//! Watching a directory: the changes below it, from all machines.

use super::path::at;
use super::{FileSystem, tree};
use crate::Master;
use crate::session::Session;
use bytes::Bytes;
use dfs_proto::v1::{self, ErrorCode, Kind, Timestamp, watch_event};
use dfs_proto::{FsError, FsResult};
use dfs_transport::rpc::root_cause;
use std::collections::VecDeque;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status, Streaming};

/// A leader sends a page at least every second.
const PAGE_TIMEOUT: Duration = Duration::from_secs(4);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// A point in the cluster's sequence of changes. Its text form can be stored, and parsed again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchPosition(v1::WatchPosition);

impl fmt::Display for WatchPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.check {
            Some(check) => write!(f, "{}-{check:08x}", self.0.record),
            None => write!(f, "{}", self.0.record),
        }
    }
}

impl FromStr for WatchPosition {
    type Err = FsError;

    fn from_str(text: &str) -> FsResult<Self> {
        let invalid = |_| FsError::new(ErrorCode::ErrorInvalid, "expected a position that a watch has given");
        let (record, check) = match text.split_once('-') {
            Some((record, check)) => (record, Some(u32::from_str_radix(check, 16).map_err(invalid)?)),
            None => (text, None),
        };
        Ok(Self(v1::WatchPosition { record: record.parse().map_err(invalid)?, check }))
    }
}

/// What has happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ChangeKind {
    /// A name was created, or moved here from a place that the watch does not show.
    Create,
    /// A file's contents or size have changed.
    Write,
    /// Its mode, owner, times, ACL or xattrs have changed.
    Attributes,
    /// It was renamed to [`Change::new_path`], and has replaced whatever was there.
    Rename,
    /// It has changed places with [`Change::new_path`].
    Exchange,
    /// A name was removed, or moved to a place that the watch does not show.
    Remove,
    /// Changes may have been missed, so list the directory again.
    Missed,
}

impl ChangeKind {
    /// The name in `dfs watch`, such as `create`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Write => "write",
            Self::Attributes => "attributes",
            Self::Rename => "rename",
            Self::Exchange => "exchange",
            Self::Remove => "remove",
            Self::Missed => "missed",
        }
    }

    fn of(event: &v1::WatchEvent) -> Self {
        // A kind of a later release reads as `Missed`.
        match event.kind() {
            watch_event::Kind::Create => Self::Create,
            watch_event::Kind::Write => Self::Write,
            watch_event::Kind::Attributes => Self::Attributes,
            watch_event::Kind::Rename => Self::Rename,
            watch_event::Kind::Exchange => Self::Exchange,
            watch_event::Kind::Remove => Self::Remove,
            watch_event::Kind::Missed => Self::Missed,
        }
    }
}

/// One change at or below a watched directory.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Change {
    /// What has happened.
    pub kind: ChangeKind,
    /// The path at the time of the change. It begins with that of the watched directory.
    pub path: Bytes,
    /// The other path of a rename or an exchange.
    pub new_path: Option<Bytes>,
    /// Whether it concerns a directory.
    pub is_dir: bool,
    /// When the cluster stored the change, or found that changes were missed.
    pub time: Timestamp,
    /// A watch that resumes here begins with the next change.
    pub position: WatchPosition,
}

/// The changes below a directory, in their order and each once, also across a failover. Dropping it ends the
/// watch.
pub struct Watch {
    session: Arc<Session>,
    operation_timeout: Option<Duration>,
    /// What continues after the last page.
    request: v1::WatchRequest,
    /// The start of the paths that it returns.
    shown_dir: Vec<u8>,
    stream: Option<Streaming<v1::WatchPage>>,
    received: VecDeque<v1::WatchEvent>,
    position: v1::WatchPosition,
    /// The error that follows the received events.
    end: Option<FsError>,
    failing_since: Option<Instant>,
}

impl FileSystem {
    /// Watches a directory and everything below it. The watch has all changes after the position `from`, or
    /// else after this call.
    ///
    /// It shows only names that the user could find by listing the directory and those below it.
    ///
    /// # Errors
    /// `ErrorNotDir`; `ErrorAccess` without read and search permission; `ErrorBusy` if too many watches are
    /// running; `ErrorNotSupported` if the audit log is off, or below feature level 8.
    pub async fn watch(&self, path: impl AsRef<[u8]>, from: Option<WatchPosition>) -> FsResult<Watch> {
        let path = path.as_ref();
        let watch = async { self.watch_found(&self.resolve(path).await?, path, from).await };
        watch.await.map_err(at(path))
    }

    /// As [`FileSystem::watch`], for a directory that the caller has found under `shown_dir`.
    #[doc(hidden)]
    pub async fn watch_found(
        &self,
        dir: &v1::Attr,
        shown_dir: &[u8],
        from: Option<WatchPosition>,
    ) -> FsResult<Watch> {
        if dir.kind() != Kind::Dir {
            return Err(ErrorCode::ErrorNotDir.into());
        }

        // The leader may not have the directory yet.
        let session = self.client.leader_session();
        session.caught_up().await?;

        let request = v1::WatchRequest {
            dir: dir.ino,
            path: Bytes::new(),
            cred: Some(self.cred().clone()),
            from: from.map(|from| from.0),
        };
        let mut watch = Watch {
            session,
            operation_timeout: self.client.operation_timeout(),
            request,
            shown_dir: shown_dir.to_vec(),
            stream: None,
            received: VecDeque::new(),
            position: from.map(|from| from.0).unwrap_or_default(),
            end: None,
            failing_since: None,
        };

        watch.receive().await?;
        match watch.end {
            Some(refusal) => Err(refusal),
            None => Ok(watch),
        }
    }
}

impl Watch {
    /// Waits for the next change. Dropping the future loses none.
    ///
    /// # Errors
    /// After `ErrorTimedOut`, when no leader has answered within the operation time-out, the watch can go on.
    /// The others end it: `ErrorNotFound` if the directory was moved or removed, and `ErrorAccess` if the user
    /// has lost access or the identity was revoked.
    pub async fn next(&mut self) -> FsResult<Change> {
        loop {
            if let Some(change) = self.next_received() {
                return Ok(change);
            }
            if let Some(error) = &self.end {
                return Err(error.clone());
            }
            self.receive().await?;
        }
    }

    /// The next change, if it has arrived together with the last one.
    pub fn next_received(&mut self) -> Option<Change> {
        let event = self.received.pop_front()?;
        let kind = ChangeKind::of(&event);
        let has_new_path = matches!(kind, ChangeKind::Rename | ChangeKind::Exchange);
        let time =
            if event.time_ms == 0 { self.session.now() } else { Timestamp::from_millis(event.time_ms) };

        self.position = event.position.unwrap_or(self.position);
        Some(Change {
            kind,
            path: self.shown(&event.path),
            new_path: has_new_path.then(|| self.shown(&event.new_path)),
            is_dir: event.is_dir,
            time,
            position: WatchPosition(self.position),
        })
    }

    /// Where to resume after the changes returned so far. It also advances past changes elsewhere, so it stays
    /// valid while the directory is quiet.
    #[must_use]
    pub fn position(&self) -> WatchPosition {
        match self.request.from {
            Some(examined) if self.received.is_empty() => WatchPosition(examined),
            _ => WatchPosition(self.position),
        }
    }

    fn shown(&self, relative: &[u8]) -> Bytes {
        if relative.is_empty() { self.shown_dir.clone() } else { tree::join(&self.shown_dir, relative) }
            .into()
    }

    /// Takes one page from whichever master leads.
    async fn receive(&mut self) -> FsResult<()> {
        loop {
            let silence = |_| Err(Status::unavailable("the leader does not answer"));
            let status = match timeout(PAGE_TIMEOUT, self.next_page()).await.unwrap_or_else(silence) {
                Ok(page) => {
                    self.accept(page);
                    return Ok(());
                }
                Err(status) => status,
            };

            let was_streaming = self.stream.take().is_some();
            self.end = self.session.fatal_error().or_else(|| refusal(&status, was_streaming));
            if self.end.is_some() {
                return Ok(());
            }

            let failing_for = self.failing_since.get_or_insert_with(Instant::now).elapsed();
            if self.operation_timeout.is_some_and(|limit| failing_for >= limit) {
                self.failing_since = None;
                return Err(FsError::new(ErrorCode::ErrorTimedOut, root_cause(&status)));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn next_page(&mut self) -> Result<v1::WatchPage, Status> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            none => none.insert(self.session.watch(self.request.clone()).await?),
        };
        stream.message().await?.ok_or_else(|| Status::unavailable("the leader has changed"))
    }

    fn accept(&mut self, page: v1::WatchPage) {
        self.failing_since = None;
        self.position = self.position().0;
        self.received = page.events.into();
        self.end = page.end.map(FsError::from).or_else(|| self.session.fatal_error());

        if page.position.is_some() {
            self.request.from = page.position;
            self.request.path = page.path;
        }
        if self.end.is_some() {
            self.stream = None;
        }
    }
}

/// None: another attempt may succeed.
fn refusal(status: &Status, was_streaming: bool) -> Option<FsError> {
    let code = match status.code() {
        // The old connection may have a certificate that was renewed since.
        _ if was_streaming => return None,
        Code::Unauthenticated | Code::PermissionDenied => ErrorCode::ErrorAccess,
        Code::Unimplemented => ErrorCode::ErrorNotSupported,
        _ => return None,
    };
    Some(FsError::new(code, dfs_admin::describe(status)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_is_read_as_it_is_printed() {
        for text in ["0", "17", "17-0000beef"] {
            assert_eq!(text.parse::<WatchPosition>().unwrap().to_string(), text);
        }
        for text in ["", "-1", "17-", "x", "1-2-3", "1-123456789"] {
            assert!(text.parse::<WatchPosition>().is_err(), "{text}");
        }
    }
}
