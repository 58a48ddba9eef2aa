//! The session stream: reads one client's requests, runs them concurrently, and batches the responses.
//!
//! Reading, working and writing are one future, which the HTTP/2 connection polls as the response stream. A
//! create goes from its frame to Raft and back without a task or a channel in between. Mutations reach Raft
//! in order of arrival, because futures are first polled in the order in which they were added. After that
//! any request may overtake any other. Responses that are ready together share a frame.
//!
//! Bounds: a client with twice [`SESSION_WINDOW`] unanswered requests is refused, and a frame holds at most
//! [`FRAME_REQUESTS_MAX`]. The stream is always read, so lease returns and keep-alives arrive while requests
//! wait. The output holds only responses to those requests, and HTTP/2 stops polling while the client does
//! not read.

use super::session::gone;
use crate::chunks::write_quorum;
use crate::leader::context::RAFT_WAIT;
use crate::leader::{NotLeading, clock_skew};
use crate::monitor::requests::RequestObserver;
use crate::namespace::lease_requests;
use crate::namespace::leases::table::{self, Kind};
use crate::namespace::link::SessionLink;
use crate::namespace::locks::requests;
use crate::namespace::locks::table::Lock;
use crate::namespace::mutations::change::Names;
use crate::namespace::queries::{Confirmation, Read, ReadOp, compound};
use crate::namespace::reply::{self, Answered, Done, Running};
use crate::namespace::state::Answers;
use crate::namespace::{mutations, queries, quotas, rates};
use dfs_proto::InodeNo;
use dfs_proto::limits::{FRAME_BYTES_MAX, FRAME_REQUESTS_MAX, SESSION_WINDOW};
use dfs_proto::v1::{
    ClientFrame, Directives, LeaseKind, MasterFrame, Predecessor, Recall, Timestamp, WriteWindow, hold,
    request,
};
use dfs_telemetry::Counter;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use prost::Message;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use tokio::sync::{Notify, watch};
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, sleep_until};
use tonic::{Status, Streaming};

/// The lease recalls that this master has sent.
pub static RECALLS: Counter = Counter::new();
/// The range leases that it has granted or extended.
pub static RANGE_GRANTS: Counter = Counter::new();

/// One client's stream.
pub struct Connection {
    link: Arc<SessionLink>,
    observer: RequestObserver,
    directives: watch::Receiver<Directives>,
    inbound: Streaming<ClientFrame>,
    running: FuturesUnordered<Running>,
    /// Requests whose responses have not been sent yet.
    unanswered: usize,
    replies: VecDeque<Answered>,
    /// By sequence number: the responses that enforce a limit on operations, and when each is due.
    delays: BTreeMap<u64, Instant>,
    /// Signals pending recalls or callbacks.
    wake: Arc<Notify>,
    keep_alive: u64,
    lowest_unanswered: u64,
    ended: watch::Receiver<bool>,
    replaced: watch::Receiver<u64>,
    /// The client said goodbye.
    closing: bool,
    /// The client's last expired session, until it is released.
    predecessor: Option<Predecessor>,
    /// The write window that the client knows.
    window: WriteWindow,
}

impl Connection {
    /// Serves an attached session; `first` is the rest of the frame that held the hello. None: that frame was
    /// invalid.
    pub fn new(
        link: Arc<SessionLink>,
        observer: RequestObserver,
        inbound: Streaming<ClientFrame>,
        first: ClientFrame,
        predecessor: Option<Predecessor>,
        window: WriteWindow,
    ) -> Option<Self> {
        quotas::attached(&link, &window);
        let ended = link.namespace.leader.ended();
        let replaced = link.replaced.clone();
        let wake = link.namespace.tables().sessions.get(&link.session)?.wake.clone();
        let mut connection = Self {
            link,
            directives: observer.monitor.directives.subscribe(),
            observer,
            inbound,
            running: FuturesUnordered::new(),
            unanswered: 0,
            replies: VecDeque::new(),
            delays: BTreeMap::new(),
            wake,
            keep_alive: 0,
            lowest_unanswered: 0,
            ended,
            replaced,
            closing: false,
            predecessor,
            window,
        };
        connection.accept(first).is_ok().then_some(connection)
    }

    /// The directives for the welcome. Later frames have their changes.
    pub fn directives(&mut self) -> Directives {
        let mut directives = self.directives.borrow_and_update().clone();
        rates::keep_own(&self.link.rule, &mut directives.limits);
        directives
    }

    /// The next frame to send; None ends the stream.
    pub async fn next_frame(&mut self) -> Option<Result<MasterFrame, Status>> {
        let generation = self.link.generation;
        loop {
            // Collect all finished requests, so that they share a frame. This also starts the ones just
            // added.
            while let Some(Some(result)) = self.running.next().now_or_never() {
                if let Err(why) = self.finish(result) {
                    return Some(Ok(gone(why)));
                }
            }

            if let Some(frame) = self.take_frame() {
                return Some(Ok(frame));
            }
            if self.closing && self.running.is_empty() {
                return self.leave().await;
            }

            tokio::select! {
                biased;
                () = async { drop(self.ended.wait_for(|ended| *ended).await) } => {
                    return Some(Ok(gone(self.link.namespace.leader.master.leader())));
                }
                () = async { drop(self.replaced.wait_for(|now| *now != generation).await) } => return None,
                Some(result) = self.running.next(), if !self.running.is_empty() => {
                    if let Err(why) = self.finish(result) {
                        return Some(Ok(gone(why)));
                    }
                }
                Ok(()) = self.directives.changed() => self.directives.mark_changed(),
                // Recalls and callbacks go out with the next frame.
                () = self.wake.notified() => {}
                frame = self.inbound.message(), if !self.closing => {
                    match frame {
                        Ok(Some(frame)) => {
                            if let Err(status) = self.accept(frame) {
                                return Some(Err(status));
                            }
                        }
                        Ok(None) | Err(_) => {
                            tracing::debug!(session = %self.link.session, "detached");
                            return None;
                        }
                    }
                }
            }
        }
    }

    /// Starts a frame's requests.
    fn accept(&mut self, mut frame: ClientFrame) -> Result<(), Status> {
        let namespace = &self.link.namespace;
        namespace.tables().record_activity(self.link.session, frame.requests.len(), namespace.now());
        if frame.hello.is_some() || frame.requests.len() > FRAME_REQUESTS_MAX {
            return Err(Status::invalid_argument("a second hello, or too many requests in one frame"));
        }
        if self.unanswered + frame.requests.len() > 2 * SESSION_WINDOW {
            return Err(Status::resource_exhausted("too many requests that are not answered yet"));
        }

        let own_link = Arc::clone(&self.link);
        let confinement = own_link.confinement();
        confinement.restrict_frame(&mut frame);
        self.lowest_unanswered = self.lowest_unanswered.max(frame.lowest_unanswered);
        if frame.goodbye.is_some() {
            self.closing = true;
            namespace.tables().locks.cancel_waits(self.link.session);
        }
        if !frame.locks.is_empty() || !frame.returned.is_empty() {
            let mut tables = namespace.tables();
            let now = namespace.now();
            if !tables.serves(self.link.session, self.link.generation) {
                // The client reclaims what it holds on the stream that replaced this one.
                return Ok(());
            }

            // Record the delegated locks before the return of the leases that delegated them.
            for file in &frame.locks {
                let held = |lock| requests::held(self.link.session, lock);
                let locks: Vec<Lock> = file.locks.iter().filter_map(held).collect();
                tables.locks.assert_locks(InodeNo(file.ino), self.link.session, &locks);
            }

            for returned in &frame.returned {
                let keep = match returned.keep() {
                    LeaseKind::LeaseNone => None,
                    LeaseKind::LeaseRead => Some(Kind::Read),
                    LeaseKind::LeaseWrite => Some(Kind::Write),
                };

                let ino = InodeNo(returned.ino);
                if returned.flushing {
                    tables.leases.flushing(self.link.session, ino, returned.grant, now);
                } else if keep == Some(Kind::Write) {
                    if let Some(ranges) = table::ranges_from(&returned.ranges) {
                        tables.leases.shrunk(self.link.session, ino, returned.grant, ranges, now);
                    }
                } else {
                    tables.leases.returned(self.link.session, ino, returned.grant, keep, now);
                }
            }

            tables.dispatch();
        }

        for told in frame.told {
            namespace.tables().callbacks.deliver(self.link.session, told);
        }
        if let Some(offset) = clock_skew::offset_ms(frame.now_ms, &*namespace.leader.master.env.clock)
            && let Some(session) = namespace.tables().sessions.get_mut(&self.link.session)
        {
            session.clock_offset_ms = Some(offset);
        }

        if frame.keep_alive != 0 {
            if let Some(predecessor) = self.predecessor.take() {
                namespace.tables().release_predecessor(&predecessor);
            }
            quotas::release_idle(&self.link);
            self.running.push(alive(Arc::clone(&self.link), frame.keep_alive).boxed());
        }

        self.unanswered += frame.requests.len();
        let mut reads = Vec::new();
        let confirmation = Confirmation::of_frame(&self.link, frame.leases_are_valid);
        self.observer.count_reported(&frame.activity);
        self.observer.count_waits(&frame.waits);

        for mut request in frame.requests {
            let link = Arc::clone(&self.link);
            let seq = request.seq;
            let cred = link.rule.cred(request.cred.take());
            let span = self
                .observer
                .begin(&mut request, &cred)
                .ok_or_else(|| Status::invalid_argument("two requests have one sequence number"))?;
            if let Some(delay) = request.op.as_ref().and_then(|op| rates::count(&link, op)) {
                self.delays.insert(seq, Instant::now() + delay);
            }

            let admit = |op| {
                confinement
                    .admit(op, request.behind.as_ref())
                    .and_then(|()| self.observer.admit(op, seq, &request.earlier))
            };
            if let Some(Err(error)) = request.op.as_ref().map(admit) {
                self.respond(reply::reply(seq, reply::failed(error)));
                continue;
            }

            let compound = request.compound.unwrap_or_default();
            let read = |cred, span, op| Read {
                seq,
                cred,
                span,
                compound,
                confirmation: confirmation.narrowed_to(&op),
                op,
            };
            match request.op {
                Some(request::Op::Mutation(mutation)) => {
                    let names_wanted = if request.wants_names { Names::Wanted } else { Names::Known };
                    let asked = mutations::RequestFields {
                        seq,
                        lowest_unanswered: self.lowest_unanswered,
                        cred,
                        earlier: request.earlier,
                        behind: request.behind,
                        is_fenced: request.fenced,
                        previous_rights: request.previous_rights,
                        names_wanted,
                    };

                    // A frame's mutations enter the log together. Otherwise some would need a log entry and a
                    // sync of their own.
                    self.running.push(
                        unconstrained(span.instrument(mutations::mutate(link, asked, mutation))).boxed(),
                    );
                }
                Some(request::Op::Hold(hold)) => match hold.op {
                    Some(hold::Op::Lock(_)) if request.fenced => self.respond(reply::lock_was_lost(seq)),
                    Some(hold::Op::Lock(lock)) => {
                        self.running.push(requests::lock(link, seq, lock).boxed());
                    }
                    Some(hold::Op::GetLock(lock)) => {
                        self.running.push(requests::get_lock(link, seq, lock).boxed());
                    }
                    Some(hold::Op::TakeCredit(take)) => {
                        self.running.push(quotas::take_credit(link, seq, take).boxed());
                    }
                    Some(hold::Op::TakeRate(take)) => self.respond(rates::take(&link, seq, take)),
                    Some(hold::Op::TakeLease(take)) => {
                        let taken = lease_requests::take_lease(link, seq, cred, take, compound, confirmation);
                        self.running.push(span.instrument(taken).boxed());
                    }
                    // The frame's queries start last, when this would release a lock of a later request.
                    Some(op @ hold::Op::ReleaseLocks(_)) => {
                        let release = read(cred, span, ReadOp::Hold(op));
                        self.running.push(queries::read(link, vec![release]).boxed());
                    }
                    Some(op) => reads.push(read(cred, span, ReadOp::Hold(op))),
                    None => self.respond(reply::not_understood(seq)),
                },
                Some(request::Op::Query(query)) => reads.push(read(cred, span, ReadOp::Query(query))),
                None => self.respond(reply::not_understood(seq)),
            }
        }

        self.start_reads(reads);
        Ok(())
    }

    /// Starts a frame's queries and holds. Those that wait for other sessions or for a round run apart.
    fn start_reads(&mut self, reads: Vec<Read>) {
        let link = || Arc::clone(&self.link);
        let mut after_round = Vec::new();
        let mut at_once = Vec::new();
        for read in reads {
            match &read.op {
                ReadOp::Query(query) if queries::surveys_tree(query) => {
                    self.running.push(queries::survey(link(), read).boxed());
                }
                ReadOp::Query(query) if lease_requests::recalls_entries(query) => {
                    self.running.push(lease_requests::take_entries(link(), read).boxed());
                }
                _ if read.compound.listing.is_some() => {
                    self.running.push(compound::update_listing(link(), read).boxed());
                }
                _ if read.compound.write_lease => {
                    self.running.push(compound::open_exclusively(link(), read).boxed());
                }
                _ if read.confirmation == Confirmation::Required => after_round.push(read),
                _ => at_once.push(read),
            }
        }

        // In this order, an Open is counted before a Close of the same frame can be the file's last.
        for batch in [at_once, after_round].into_iter().filter(|batch| !batch.is_empty()) {
            self.running.push(queries::read(link(), batch).boxed());
        }
    }

    /// Queues a response, after its audit record if it needs one.
    fn respond(&mut self, mut answered: Answered) {
        if let Some(due) = self.delays.remove(&answered.reply.seq) {
            return self.running.push(sleep_until(due).map(|()| Ok(Done::Reply(answered))).boxed());
        }
        crate::namespace::acls::attach(&*self.link.namespace.kv(), &mut answered);

        let Some(record) = self.observer.end(&answered.reply) else {
            return self.replies.push_back(answered);
        };
        let monitor = Arc::clone(&self.observer.monitor);
        self.running.push(
            async move { monitor.record(vec![record]).await.map(|()| Done::Recorded(answered)) }.boxed(),
        );
    }

    fn finish(&mut self, result: Result<Done, NotLeading>) -> Result<(), NotLeading> {
        match result? {
            Done::Reply(reply) => self.respond(reply),
            Done::Recorded(reply) => self.replies.push_back(reply),
            Done::Replies(replies, waiting) => {
                for reply in replies {
                    self.respond(reply);
                }
                self.running.extend(waiting);
            }
            Done::Alive(number) => self.keep_alive = self.keep_alive.max(number),
        }
        Ok(())
    }

    /// Builds a frame from as many pending responses as fit, followed by the recalls and callbacks.
    fn take_frame(&mut self) -> Option<MasterFrame> {
        let session = self.link.session;
        let directives = self.directives.has_changed().unwrap_or(false).then(|| self.directives());
        let window = Some(quotas::window(&self.link)).filter(|window| *window != self.window);
        let masters =
            if self.keep_alive == 0 { Vec::new() } else { self.link.namespace.leader.master.node.voters() };
        let cluster =
            (self.keep_alive != 0).then(|| self.link.namespace.leader.master.cluster().ok()).flatten();

        let mut tables = self.link.namespace.tables();
        if !tables.serves(session, self.link.generation) {
            // Pending recalls and callbacks belong to the stream that replaced this one.
            return None;
        }

        let recalls = tables.take_recalls(session);
        let asks = tables.take_asks(session);
        let surplus = tables.take_surplus(session) as u64;
        let revoked_leases = tables.take_revoked(session);
        let news = !recalls.is_empty()
            || !revoked_leases.is_empty()
            || !asks.is_empty()
            || surplus > 0
            || window.is_some()
            || directives.is_some();
        if self.replies.is_empty() && self.keep_alive == 0 && !news {
            return None;
        }

        if let Some(window) = &window {
            self.window.clone_from(window);
        }
        let mut frame = MasterFrame {
            now: Some(Timestamp::from_system(self.link.namespace.leader.master.env.clock.system())),
            masters,
            level: cluster.as_ref().map_or(0, |cluster| cluster.format),
            encrypts: cluster.as_ref().is_some_and(|cluster| cluster.data_key != 0),
            uses_trash: cluster.and_then(|cluster| cluster.tree).is_some_and(|tree| tree.uses_trash),
            keep_alive: std::mem::take(&mut self.keep_alive),
            asks,
            return_leases: surplus,
            revoked_leases,
            window,
            directives,
            ..MasterFrame::default()
        };

        if frame.keep_alive != 0 {
            frame.wanted_locks.extend(tables.locks.table.take_wanted(session).into_iter().map(InodeNo::get));
        }

        let mut bytes = 0;
        while frame.replies.len() < FRAME_REQUESTS_MAX
            && bytes < FRAME_BYTES_MAX
            && let Some(Answered { mut reply, leases }) = self.replies.pop_front()
        {
            if !leases.is_empty() {
                let (number, grants) = tables.leases.sent(session, &leases);
                reply.grant = number;
                for (ino, kind) in grants {
                    match kind {
                        Kind::Read => reply.read_leases.push(ino.get()),
                        Kind::Write => reply.write_leases.push(ino.get()),
                    }
                    if let Some(ranges) = tables.leases.ranges_of(session, ino) {
                        let ranges = ranges.iter().cloned().map(Into::into).collect();
                        reply.range_leases.push(dfs_proto::v1::RangeLease { ino: ino.get(), ranges });
                        RANGE_GRANTS.add(1);
                    }
                }
            }

            bytes += reply.encoded_len();
            frame.replies.push(reply);
        }

        // Add the recalls of leases that were claimed before this frame granted them.
        tables.dispatch();
        let late = tables.take_recalls(session);
        frame.recalls =
            recalls.into_iter().chain(late).map(|recall| recall_of(&tables.leases, recall)).collect();
        drop(tables);
        if !frame.wanted_locks.is_empty() && write_quorum::daemons_are_away(&self.link.namespace.chunks) {
            frame.wanted_locks.clear();
        }

        RECALLS.add(frame.recalls.len() as u64);
        self.link.rule.translate_response(&mut frame);
        self.unanswered = self.unanswered.saturating_sub(frame.replies.len());
        Some(frame)
    }

    /// Closes the session, then the stream, after the client has said goodbye and has all its responses.
    async fn leave(&mut self) -> Option<Result<MasterFrame, Status>> {
        let close = self.link.namespace.close_session(self.link.session, Answers::Forget);
        match tokio::time::timeout(RAFT_WAIT, close).await {
            Ok(Ok(())) => {
                tracing::info!(session = %self.link.session, "closed");
                None
            }
            Ok(Err(why)) => Some(Ok(gone(why))),
            Err(_) => Some(Ok(gone(self.link.namespace.leader.master.leader()))),
        }
    }
}

fn recall_of(leases: &table::LeaseTable, recall: table::Recall) -> Recall {
    let keep = match recall.keep {
        None => LeaseKind::LeaseNone,
        Some(Kind::Read) => LeaseKind::LeaseRead,
        Some(Kind::Write) => LeaseKind::LeaseWrite,
    };
    let needed = leases.needed_of(recall.session, recall.ino);
    Recall { ino: recall.ino.get(), grant: recall.grant, keep: keep.into(), needed }
}

/// A keep-alive counts only if a quorum confirmed this leader after it arrived.
async fn alive(link: Arc<SessionLink>, number: u64) -> Result<Done, NotLeading> {
    link.namespace.leader.master.confirm_by_quorum().await?;
    let supported = link.namespace.tables().sessions.get(&link.session).and_then(|session| session.max_level);
    if let (Some(supported), Ok(level)) = (supported, link.namespace.leader.master.level()) {
        // It attached while the level was being raised. It reconnects, and is refused with the reason.
        level.check_client(supported).map_err(|_| NotLeading::default())?;
    }
    Ok(Done::Alive(number))
}
