//! Session state: everything that the session's one mutex protects, divided by what each part owns.

use super::async_meta::replay::Replay;
use super::async_meta::submit::FailedOp;
use super::classify::change_in;
use super::delegation::locks::DelegatedLocks;
use super::delegation::opens::DelegatedOpens;
use super::fencing::Fencing;
use super::reclaim::ReclaimSet;
use super::requests::{LeaseRecall, Outcome, PendingRequest};
use crate::async_meta::ordered_queue::{OrderedQueue, QueuePosition};
use crate::async_meta::tracker::{self, OpTracker};
use crate::journal::Journal;
use crate::leases::{Kept, Kind, Leases};
use dfs_proto::v1::{self, LeaseReturn, mutation};
use dfs_proto::{FsError, InodeNo};
use lru::LruCache;
use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;
use tokio::time::Instant;

/// How long the client does not ask again for a write lease that was recalled. Without the pause, two clients
/// would pass the lease back and forth.
const CONTESTED: Duration = Duration::from_millis(100);
const CONTESTED_MAX: NonZeroUsize = NonZeroUsize::new(4096).expect("not zero");

/// The protocol state of a session. It does no I/O.
///
/// `Shared` owns it behind one mutex, because one frame reads or changes all parts in a single step: a lease
/// must not be returned between an operation's check of it and that operation's entry into the queue. Three
/// parties take the mutex, and none awaits under it: callers that submit requests, the connection task that
/// builds and receives frames, and the sweeper that enforces deadlines. What must happen after the mutex is
/// released (waking callers, recalling leases) is returned as an [`Outcome`].
///
/// A method that needs one part belongs to that part. Transitions that span several are methods of this
/// struct:
///
/// | file | transitions |
/// |---|---|
/// | `requests.rs` | submit a request, build a frame, receive a frame |
/// | `reconnect.rs` | hello, welcome, time-outs, expiry, permanent failure |
/// | `async_meta/` | submit and replay asynchronous metadata operations |
/// | `delegation/locks.rs` | decide locks locally |
/// | `fencing/` | inherit locks after an expiry, and fence the lost ones |
pub(super) struct SessionState {
    pub requests: RequestTable,
    pub async_meta: AsyncOps,
    pub handles: OpensAndLocks,
    pub fencing: Fencing,
    pub leasing: LeaseTraffic,
    pub connection: Connection,
    pub keep_alive: KeepAlive,
    pub identity: Identity,
    pub lifecycle: Lifecycle,
}

impl SessionState {
    pub fn new(nonce: u64, cluster_id: String, leases: Arc<Leases>) -> Self {
        Self {
            requests: RequestTable {
                next_seq: 1,
                pending: BTreeMap::new(),
                unsent: VecDeque::new(),
                deferred: Vec::new(),
                locks_pending: 0,
            },
            async_meta: AsyncOps {
                queue: OrderedQueue::default(),
                next_place: 1,
                refused_creators: LruCache::sparse(
                    NonZeroUsize::MIN.saturating_add(dfs_proto::limits::BEHIND_MAX),
                ),
                replay: Replay::default(),
                tracker: OpTracker::default(),
                journal: None,
            },
            handles: OpensAndLocks {
                reclaim: ReclaimSet::default(),
                delegated_opens: DelegatedOpens::default(),
                refused_opens: DelegatedOpens::default(),
                delegated_locks: DelegatedLocks::default(),
            },
            fencing: Fencing::default(),
            leasing: LeaseTraffic {
                leases,
                returned: Vec::new(),
                getattr_replies: Vec::new(),
                contested: LruCache::new(CONTESTED_MAX),
            },
            connection: Connection {
                stream: 0,
                welcomed: false,
                in_flight: 0,
                silent_since: Instant::now(),
                waker: None,
                is_batching: false,
                batch_began: None,
                is_urgent: false,
                leader: String::new(),
                cause: "no answer".to_owned(),
            },
            keep_alive: KeepAlive {
                last: 0,
                due: false,
                hello_at: Duration::ZERO,
                alive_at: VecDeque::new(),
                ttl: Duration::ZERO,
            },
            identity: Identity {
                session: 0,
                nonce,
                cluster_id,
                history: String::new(),
                replicas: 0,
                chunk_size: 0,
            },
            lifecycle: Lifecycle { goodbye: None, may_be_closed: false, broken: None },
        }
    }
}

/// Requests that have a sequence number and no answer yet.
pub(super) struct RequestTable {
    pub next_seq: u64,
    /// By sequence number. Boxed, because a request is large and the map moves its values often.
    pub pending: BTreeMap<u64, Box<PendingRequest>>,
    /// Sequence numbers, in the order in which they are sent.
    pub unsent: VecDeque<u64>,
    /// Requests that the master answered with "not now"; the next sweep sends them again.
    pub deferred: Vec<u64>,
    /// How many of the pending requests concern locks.
    pub locks_pending: usize,
}

impl RequestTable {
    /// Assigns the next sequence number to a request and queues it behind all others.
    pub fn number(&mut self, mut pending: PendingRequest) -> u64 {
        let seq = self.next_seq;
        self.next_seq += 1;
        tracing::trace!(seq, op = ?pending.request.op, behind = ?pending.request.behind, "a request");
        pending.request.seq = seq;
        self.pending.insert(seq, Box::new(pending));
        self.unsent.push_back(seq);
        seq
    }

    /// How many requests this client has submitted.
    pub fn count(&self) -> u64 {
        self.next_seq - 1
    }

    /// How many requests wait to be sent.
    pub fn unsent_count(&self) -> usize {
        self.unsent.len()
    }
}

/// Asynchronous metadata operations, from their acknowledgement to the master's answer.
pub(super) struct AsyncOps {
    /// Acknowledged operations that cannot be sent yet, in program order.
    pub queue: OrderedQueue<PendingRequest>,
    /// The position of the next operation.
    pub next_place: u64,
    /// Operations that were sent together with a commit, and may have to be sent again.
    pub replay: Replay,
    /// Which operations are unanswered, and what must wait for them.
    pub tracker: OpTracker,
    /// Who made the latest files that the master has refused, by inode.
    pub refused_creators: LruCache<u64, v1::Cred>,
    /// Only a mount has one.
    pub journal: Option<Arc<Journal>>,
}

impl AsyncOps {
    /// Assigns the next position to an operation that touches these inodes.
    pub fn place(&mut self, touched: impl IntoIterator<Item = u64>, born: Option<u64>) -> QueuePosition {
        let place = QueuePosition(self.next_place);
        self.next_place += 1;
        self.tracker.add(place, touched, born);
        place
    }

    /// Records that an acknowledged operation failed. Commits are left to the write path, which resends their
    /// data.
    pub fn undo(&mut self, pending: &PendingRequest, error: &FsError, outcome: &mut Outcome) {
        let request = &pending.request;
        if let (Some(made), Some(change)) = (request.behind, change_in(request))
            && !matches!(change, mutation::Op::Commit(_))
        {
            let (touched, born) = tracker::touched(change, &made);
            if let Some((ino, creator)) = born.zip(request.cred.clone()) {
                self.refused_creators.put(ino, creator);
            }

            let concerned = if pending.is_reported_by_fence() { &[] } else { &touched[..] };
            // The data is stored even if no version is, so the program gets no error.
            if !change.keeps_version() {
                self.tracker.refused(concerned, born, error, Instant::now());
            }

            if let Some(ino) =
                tracker::resized(change).filter(|_| tracker::empties(change) || !request.earlier.is_empty())
            {
                self.tracker.refused_resizes.add(ino);
            }
            let touched = touched.into_iter().chain(born).map(InodeNo).collect();
            outcome.failed_ops.push(FailedOp { change: change.clone(), made, touched, error: error.clone() });
        }
    }
}

/// The open files and locks of this session.
pub(super) struct OpensAndLocks {
    /// What the next hello reclaims.
    pub reclaim: ReclaimSet,
    /// Opens that the master does not know of.
    pub delegated_opens: DelegatedOpens,
    /// Asynchronous opens that the master refused. Their closes must not be sent: they would close other
    /// opens.
    pub refused_opens: DelegatedOpens,
    /// Files whose locks this client decides locally.
    pub delegated_locks: DelegatedLocks,
}

impl OpensAndLocks {
    /// Closes one delegated open. False: there is none, so the master must be informed.
    pub fn close_delegated(&mut self, ino: InodeNo) -> bool {
        self.delegated_opens.close(ino.get())
    }

    /// Whether any owner in this client has locks on the inode.
    pub fn has_locks_on(&self, ino: u64) -> bool {
        self.reclaim.has_locks_on(ino)
    }
}

/// The lease table, and the lease messages that wait for the next frame.
pub(super) struct LeaseTraffic {
    /// Shared with the caches. Its locks are taken after the session's mutex.
    pub leases: Arc<Leases>,
    /// Lease returns to send.
    pub returned: Vec<LeaseReturn>,
    /// Replies to getattr callbacks, to send.
    pub getattr_replies: Vec<v1::Told>,
    /// Inodes whose write leases were recalled recently, and when.
    pub contested: LruCache<u64, Instant>,
}

impl LeaseTraffic {
    /// Whether the inode's write lease was recalled recently.
    pub fn is_contested(&self, ino: u64, now: Instant) -> bool {
        self.contested.peek(&ino).is_some_and(|at| now < *at + CONTESTED)
    }

    /// Describes the recall of a lease in its current term.
    pub fn recall_of(&self, ino: InodeNo, held: Kind, keep: Option<Kind>) -> LeaseRecall {
        LeaseRecall { ino, held, keep, term: self.leases.any_tenure(ino), needed: None }
    }

    /// Informs the master that only these ranges remain of a write lease.
    pub fn keep_ranges(&mut self, ino: InodeNo, Kept { grant, ranges }: Kept) {
        let keep = v1::LeaseKind::LeaseWrite.into();
        self.returned.push(LeaseReturn { ino: ino.get(), grant, keep, ranges, flushing: false });
    }

    /// Informs the master that a lease will be returned after a commit.
    pub fn flush_first(&mut self, ino: InodeNo) {
        if let Some(grant) = self.leases.flushing(ino) {
            self.returned.push(LeaseReturn {
                ino: ino.get(),
                grant,
                flushing: true,
                ..LeaseReturn::default()
            });
        }
    }

    /// Queues the reply to a getattr callback.
    pub fn queue_getattr_reply(&mut self, reply: v1::Told) {
        self.getattr_replies.push(reply);
    }
}

/// The current stream to the leader.
pub(super) struct Connection {
    /// The number of the stream that may send; an older stream ends itself.
    pub stream: u64,
    /// The master has welcomed the stream: requests may follow the hello.
    pub welcomed: bool,
    /// Requests sent on this stream and not answered.
    pub in_flight: usize,
    /// Since when no welcomed stream exists.
    pub silent_since: Instant,
    /// Wakes the stream when there is something to send.
    pub waker: Option<Waker>,
    /// A batching timer runs; until it fires the stream sends nothing unless `is_urgent` is set.
    pub is_batching: bool,
    /// When the first request was scheduled for the timer since the last frame.
    pub batch_began: Option<Instant>,
    /// The stream was woken and has not sent everything since.
    pub is_urgent: bool,
    /// The address of the master that last welcomed this session.
    pub leader: String,
    /// Why there is no stream, for the errors of requests that time out.
    pub cause: String,
}

impl Connection {
    /// Since when no master is connected; `None` while one is.
    pub fn silent_since(&self) -> Option<Instant> {
        (!self.welcomed).then_some(self.silent_since)
    }

    /// The stream has ended.
    pub fn disconnected(&mut self, cause: String) {
        if self.welcomed {
            self.silent_since = Instant::now();
        }
        self.welcomed = false;
        self.stream += 1;
        self.cause = cause;
    }
}

/// Keep-alives. Each answered one extends the leases, counted from when it was sent.
pub(super) struct KeepAlive {
    /// The number of the last keep-alive sent.
    pub last: u64,
    /// The next frame must carry a keep-alive.
    pub due: bool,
    /// When the hello was sent, on the boot clock.
    pub hello_at: Duration,
    /// The unanswered keep-alives: number and time sent.
    pub alive_at: VecDeque<(u64, Duration)>,
    /// How long the session outlives its last sign of life.
    pub ttl: Duration,
}

impl KeepAlive {
    pub fn request(&mut self) {
        self.due = true;
    }

    /// How long the session outlives its last sign of life.
    pub fn ttl(&self) -> Duration {
        self.ttl
    }
}

/// Which session of which cluster this is, and that cluster's default chunk policy.
pub(super) struct Identity {
    /// 0 before the first welcome and after an expiry.
    pub session: u64,
    pub nonce: u64,
    pub cluster_id: String,
    /// The identity of the cluster history that first welcomed this client; empty until then.
    pub history: String,
    pub replicas: u32,
    pub chunk_size: u64,
}

/// Whether the session is closing or has failed permanently.
pub(super) struct Lifecycle {
    /// `Some(false)`: a goodbye is due. `Some(true)`: it was sent.
    pub goodbye: Option<bool>,
    /// A goodbye was sent on an earlier stream.
    pub may_be_closed: bool,
    /// Set once and never cleared: every call fails with it.
    pub broken: Option<FsError>,
}

impl Lifecycle {
    /// Whether the session has ended, or is about to.
    pub fn is_over(&self) -> bool {
        self.broken.is_some() || self.goodbye.is_some()
    }

    pub fn queue_goodbye(&mut self) {
        self.goodbye.get_or_insert(false);
    }

    /// A new stream begins, and must carry the goodbye again.
    pub fn resend_goodbye(&mut self) {
        if self.goodbye_sent() {
            self.goodbye = Some(false);
            self.may_be_closed = true;
        }
    }

    /// Whether the goodbye is on its way.
    pub fn goodbye_sent(&self) -> bool {
        self.goodbye == Some(true)
    }
}
