//! The stream of one `dfs watch`.
//!
//! A watcher reads the audit log at its own pace, so no writer waits for it and nothing queues for it. One
//! that stalls holds a single page.
//!
//! A watcher sees the names that `find` would show it both at the time of the change and now. An identity
//! with a root sees no change from before it got that directory, and gets one `missed` in their place.

use super::FOLLOW_POLL;
use crate::access::identity_rules::IdentityError;
use crate::leader::{redirect_to_leader, store_failed};
use crate::monitor::slots::Slot;
use crate::namespace::confinement::AccessRule;
use crate::rpc::gate;
use crate::state::audit::feed::Feed;
use crate::state::audit::read;
use crate::state::audit::viewer::Viewer;
use crate::subsystems::Subsystems;
use dfs_proto::limits::{GROUPS_MAX, PATH_MAX};
use dfs_proto::v1::{Cred, ErrorCode, WatchPage, WatchRequest};
use dfs_proto::{FeatureLevel, FsError, InodeNo};
use dfs_transport::rpc::IdentifiedPeer;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tonic::Status;

/// The longest time between two pages.
const HEARTBEAT: Duration = Duration::from_secs(1);

pub type Pages = BoxStream<'static, Result<WatchPage, Status>>;
type PageSender = mpsc::Sender<Result<WatchPage, Status>>;

/// Why a stream ends.
enum End {
    /// For good. It is sent in a page, because the gate would take a refused call for an intrusion.
    Refused(FsError),
    /// The caller may continue with a new call.
    Interrupted(Status),
}

impl From<FsError> for End {
    fn from(error: FsError) -> Self {
        Self::Refused(error)
    }
}

impl From<io::Error> for End {
    fn from(error: io::Error) -> Self {
        Self::Refused(store_failed("reading the audit log", &error))
    }
}

impl End {
    fn into_message(self) -> Result<WatchPage, Status> {
        match self {
            Self::Refused(error) => Ok(WatchPage { end: Some(error.into()), ..WatchPage::default() }),
            Self::Interrupted(status) => Err(status),
        }
    }
}

/// Who watches.
struct Caller {
    term: Arc<Subsystems>,
    peer: IdentifiedPeer,
    /// The user that it names. Its identity's rule may replace it.
    claimed: Option<Cred>,
}

impl Caller {
    /// The present rule of its identity, and the user that it acts as.
    fn rule(&self) -> Result<(AccessRule, Cred), End> {
        let master = &self.term.leader.master;
        let identity = gate::identity(master, &self.peer).map_err(|status| {
            match IdentityError::behind(&status) {
                Some(error) => End::Refused(FsError::new(ErrorCode::ErrorAccess, error.to_string())),
                // The caller may have renewed the certificate of this connection.
                None => End::Interrupted(status),
            }
        })?;

        let rule = gate::rule(master, &self.peer, &identity.unwrap_or_default())?;
        let cred = rule.cred(self.claimed.clone());
        Ok((rule, cred))
    }

    /// A leader that is cut off would show no change, and seem alive.
    async fn confirm_leader(&self) -> Result<(), End> {
        self.term.leader.master.confirm().await.map_err(|_| End::Interrupted(redirect_to_leader()))
    }
}

/// Answers a request with its stream.
pub async fn start(term: Arc<Subsystems>, peer: IdentifiedPeer, mut request: WatchRequest) -> Pages {
    let caller = Caller { term, peer, claimed: request.cred.take() };
    let (watcher, first, slot) = match Watcher::begin(caller, request).await {
        Ok(begun) => begun,
        Err(end) => return stream::iter([end.into_message()]).boxed(),
    };

    // A stream is not polled while its client does not read. A task cannot stall with the turn in its hands.
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(watcher.serve(sender));

    // The slot lasts as long as the stream's buffers.
    let rest = stream::unfold((receiver, slot), async |(mut receiver, slot)| {
        Some((receiver.recv().await?, (receiver, slot)))
    });
    stream::iter([Ok(first)]).chain(rest).boxed()
}

struct Watcher {
    caller: Caller,
    feed: Feed,
    last_page: Instant,
}

impl Watcher {
    async fn begin(caller: Caller, request: WatchRequest) -> Result<(Self, WatchPage, Slot), End> {
        caller.confirm_leader().await?;
        check(&caller, &request)?;

        let (rule, cred) = caller.rule()?;
        let slot = caller.term.monitor.watches.take((rule.identity, cred.uid));
        let slot = slot.map_err(|full| FsError::new(ErrorCode::ErrorBusy, full.to_string()))?;

        let kv = caller.term.leader.kv();
        let dir = if request.dir == InodeNo::ROOT.get() { rule.root() } else { InodeNo(request.dir) };
        let mut viewer = Viewer::new(&*kv, rule.root(), &cred)?;
        let (feed, first) = Feed::begin(&*kv, &mut viewer, dir, request.path, request.from)??;

        Ok((Self { caller, feed, last_page: Instant::now() }, first, slot))
    }

    async fn serve(mut self, pages: PageSender) {
        let mut term_ended = self.caller.term.leader.ended();
        let send_all = async {
            while let Ok(room) = pages.reserve().await {
                match self.next_page().await {
                    Ok(page) if page.end.is_none() => room.send(Ok(page)),
                    Ok(last) => return room.send(Ok(last)),
                    Err(end) => return room.send(end.into_message()),
                }
            }
        };

        tokio::select! {
            biased;
            () = pages.closed() => {}
            _ = term_ended.wait_for(|ended| *ended) => {}
            () = send_all => {}
        }
    }

    /// Waits for events, or until a page is due without any.
    async fn next_page(&mut self) -> Result<WatchPage, End> {
        let term = Arc::clone(&self.caller.term);
        loop {
            let has_records = self.has_records()?;
            if !has_records {
                sleep(FOLLOW_POLL).await;
            }

            let is_due = self.last_page.elapsed() >= HEARTBEAT;
            if is_due {
                self.caller.confirm_leader().await?;
            } else if !self.has_records()? {
                continue;
            }

            let turn = term.monitor.watch_turn.lock().await;
            let page = self.read()?;
            drop(turn);

            if is_due || page.end.is_some() || !page.events.is_empty() {
                self.last_page = Instant::now();
                return Ok(page);
            }
        }
    }

    fn has_records(&self) -> io::Result<bool> {
        Ok(self.feed.next_record() < read::state(&*self.caller.term.leader.kv())?.next)
    }

    fn read(&mut self) -> Result<WatchPage, End> {
        let (rule, cred) = self.caller.rule()?;
        let kv = self.caller.term.leader.kv();
        let mut viewer = Viewer::new(&*kv, rule.root(), &cred)?;
        viewer.top = rule.mount_root;
        viewer.since_ms = rule.sees_changes_since_ms();

        // In this order, so that the changes before a directory's removal are sent before the stream ends.
        let access = self.feed.check_access(&mut viewer)?;
        let log_end = read::state(&*kv)?.next;
        let mut page = self.feed.advance(&*kv, &mut viewer)?;

        if self.feed.next_record() >= log_end {
            page.end = access.err().map(Into::into);
        }
        Ok(page)
    }
}

fn check(caller: &Caller, request: &WatchRequest) -> Result<(), FsError> {
    let refused = |code, text: &str| Err(FsError::new(code, text));
    let groups = caller.claimed.as_ref().map_or(0, |cred| cred.groups.len());

    // Capabilities follow the groups.
    if groups > 2 * GROUPS_MAX || request.path.len() > 2 * PATH_MAX {
        return refused(ErrorCode::ErrorInvalid, "the request is too large");
    }
    if !InodeNo(request.dir).is_live() {
        return refused(ErrorCode::ErrorInvalid, "snapshots and the trash cannot be watched");
    }
    if caller.term.leader.master.level()? < FeatureLevel::V8 {
        let text = "watching needs feature level 8: run `dfs cluster upgrade`";
        return refused(ErrorCode::ErrorNotSupported, text);
    }
    if !caller.term.monitor.is_recording() {
        let text = "watching needs the audit log: see `audit.enabled` in master.toml";
        return refused(ErrorCode::ErrorNotSupported, text);
    }
    Ok(())
}
