//! Peer connections: long-lived streams to each other master, opened on demand and reopened after a failure.

use super::address_book::IS_COPY;
use super::auth::{Auth, reply_body};
use super::checkpoint_sender;
use super::replication::{Replication, send_heartbeat};
use crate::codec::{self, AppendRow, Body, VoteRequestRow};
use crate::replica;
use crate::storage::files;
use crate::storage::raft_meta::{self, Vote};
use crate::types::TypeConfig;
use crate::voter::candidacy::{Bar, Elections};
use crate::voter::high_water_marks::Marks;
use crate::voter::joining::{Joining, LOG_MISSING, NOT_ADMITTED};
use crate::voter::rollback_check::RollbackCheck;
use dfs_env::Env;
use dfs_proto::v1::raft_client::RaftClient;
use dfs_proto::{limits, v1};
use dfs_transport::rpc::{self, Tuning};
use openraft::error::{
    Fatal, NetworkError, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable,
};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{BasicNode, OptionalSend, Snapshot};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

/// The limit on pending calls to one master.
const CALLS_MAX: usize = 256;
/// A stream is reopened after this long without a response.
pub const SILENCE: Duration = Duration::from_secs(3);
/// The slowest link that time-outs allow for, in bytes a second: 2 Mbit/s.
const SLOWEST_LINK: u64 = 250_000;
/// Between two attempts to connect.
const RECONNECT: Duration = Duration::from_millis(50);

/// How long `bytes` take on the slowest link.
pub fn transfer_time(bytes: u64) -> Duration {
    Duration::from_millis(bytes.saturating_mul(1000) / SLOWEST_LINK)
}

/// Which connection to a master a call uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConnectionKind {
    Control,
    /// Large appends.
    Bulk,
    /// Calls about checkpoints. They must not wait behind an append, which Raft holds during an install.
    Checkpoint,
    /// Requests for a call back, which delay the next call for as long as that takes.
    CallBack,
}

struct Call {
    body: Body,
    reply: oneshot::Sender<io::Result<Body>>,
}

/// The links to all masters; clones share them.
#[derive(Clone)]
pub struct Network {
    shared: Arc<Connections>,
}

struct Connections {
    env: Env,
    auth: Auth,
    replica: Arc<replica::ReplicaState>,
    links: Mutex<BTreeMap<(u64, String, ConnectionKind), mpsc::Sender<Call>>>,
    /// When each master last responded, or was first called.
    last_contact: Mutex<BTreeMap<u64, Instant>>,
    elections: Arc<Elections>,
    joining: Arc<Joining>,
    rollback: Arc<RollbackCheck>,
    marks: Arc<Marks>,
    heartbeat: Duration,
    /// This master's latest candidacy, and the time since boot of its first vote request.
    candidacy: Mutex<(Vote, Duration)>,
}

/// openraft's client for one master: the peer, and the appends in flight to it.
pub struct Client {
    peer: Peer,
    replication: Replication,
}

/// A handle for calls to one master.
#[derive(Clone)]
pub struct Peer {
    network: Network,
    id: u64,
    address: String,
    /// `address` is the one in the membership, which the address book may override at any time.
    is_listed: bool,
}

impl Network {
    pub fn new(auth: Auth, node: &Arc<replica::ReplicaState>, heartbeat: Duration) -> Self {
        let shared = Connections {
            env: node.env.clone(),
            auth,
            replica: Arc::clone(node),
            links: Mutex::default(),
            last_contact: Mutex::default(),
            elections: Arc::clone(&node.elections),
            joining: Arc::clone(&node.joining),
            rollback: Arc::clone(&node.rollback),
            marks: Arc::clone(&node.marks),
            heartbeat,
            candidacy: Mutex::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// How long ago this master first asked for `vote`.
    fn age_of_candidacy(&self, vote: Vote) -> Duration {
        let now = self.shared.env.clock.boot();
        let mut candidacy = self.shared.candidacy.lock();
        if vote > candidacy.0 {
            *candidacy = (vote, now);
        }
        now.saturating_sub(candidacy.1)
    }

    /// The addresses in this master's own configuration.
    pub fn settings(&self) -> &BTreeMap<u64, String> {
        self.shared.auth.addresses.configured()
    }

    /// A master's address: the one in the address book, or else `known`, the one in the membership.
    pub fn address(&self, id: u64, known: &str) -> String {
        self.shared.auth.addresses.address(id, known)
    }

    /// The handle for a master.
    pub fn peer(&self, id: u64, known: &str) -> Peer {
        Peer { network: self.clone(), id, address: known.to_owned(), is_listed: true }
    }

    /// Whether a master has not responded to calls for a while. A leader calls all masters continuously.
    pub fn is_silent(&self, id: u64) -> bool {
        let last_contact = self.shared.last_contact.lock();
        last_contact.get(&id).is_some_and(|last_contact| last_contact.elapsed() > SILENCE)
    }

    fn record_contact(&self, id: u64, answered: bool) {
        let mut last_contact = self.shared.last_contact.lock();
        let last = last_contact.entry(id).or_insert_with(Instant::now);
        if answered {
            *last = Instant::now();
        }
    }

    /// Withdraws this process for good if master `by` has refused it as a copy. Otherwise it would take the
    /// original's place at that one's next reboot.
    pub fn note_refusal(&self, by: u64, error: &io::Error) {
        if is_refusal(error) && error.to_string() == IS_COPY && self.shared.auth.addresses.set_copy() {
            self.shared.elections.bar(Bar::Copy);
            tracing::error!(
                by,
                "{IS_COPY}, so this one takes no part: stop it, or stop the other for good and \
                 restart this one"
            );
        }
    }

    /// This master has a history from here on.
    pub fn begins(&self) {
        self.shared.auth.group.begins();
    }

    /// The handle for the master at exactly this address. `id` 0 accepts any master there.
    pub fn peer_at(&self, id: u64, address: &str) -> Peer {
        Peer { network: self.clone(), id, address: address.to_owned(), is_listed: false }
    }

    /// Ends all streams.
    pub fn close(&self) {
        self.shared.links.lock().clear();
    }

    fn link(&self, id: u64, address: String, connection_kind: ConnectionKind) -> mpsc::Sender<Call> {
        let mut links = self.shared.links.lock();
        let link = links.entry((id, address, connection_kind)).or_insert_with_key(|(_, address, _)| {
            let (sender, receiver) = mpsc::channel(CALLS_MAX);
            let env = self.shared.env.clone();
            let auth = self.shared.auth.clone();
            tokio::spawn(run_link(env, auth, id, address.clone(), connection_kind, receiver));
            sender
        });
        link.clone()
    }
}

/// An error of the connection, not of the request.
pub fn unreachable(error: io::Error) -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, error)
}

/// Whether the error of [`Peer::call`] is the other master's answer.
pub fn is_refusal(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::Other
}

impl Peer {
    pub fn id(&self) -> u64 {
        self.id
    }

    pub fn address(&self) -> String {
        if self.is_listed { self.network.address(self.id, &self.address) } else { self.address.clone() }
    }

    pub fn heartbeat(&self) -> Duration {
        self.network.shared.heartbeat
    }

    pub fn auth(&self) -> &Auth {
        &self.network.shared.auth
    }

    /// This master's own replica.
    pub fn replica(&self) -> &Arc<replica::ReplicaState> {
        &self.network.shared.replica
    }

    /// The handle for another member of the group.
    pub fn member(&self, id: u64) -> Option<Self> {
        let (_, members) = self.replica().applied();
        members.membership().get_node(&id).map(|node| self.network.peer(id, &node.addr))
    }

    pub fn marks(&self) -> &Marks {
        &self.network.shared.marks
    }

    /// Refuses to act as a leader or a candidate while this master's data directory may have been rolled back
    /// (`membership/rollback.rs`), or if this process is a copy.
    ///
    /// # Errors
    /// When it is.
    pub fn check_may_send(&self) -> io::Result<()> {
        if self.network.shared.auth.addresses.is_copy() {
            return Err(unreachable(io::Error::other(IS_COPY)));
        }

        // In this order: a detected rollback makes the master joining before it lifts the other restriction.
        if !self.network.shared.rollback.may_send(self.id) || self.network.shared.joining.active() {
            let text = format!("master {} has not confirmed this master's data directory", self.id);
            return Err(unreachable(io::Error::other(text)));
        }
        Ok(())
    }

    /// Sends a request to the master, and waits at most `bound` for the response.
    ///
    /// # Errors
    /// When it cannot be reached, does not answer in time or refuses.
    pub async fn call(&self, body: Body, bound: Duration) -> io::Result<Body> {
        self.call_on(ConnectionKind::Control, body, bound).await
    }

    /// [`Self::call`] on a given connection.
    ///
    /// # Errors
    /// As for [`Self::call`].
    pub async fn call_on(
        &self,
        connection_kind: ConnectionKind,
        body: Body,
        bound: Duration,
    ) -> io::Result<Body> {
        let (reply, answer) = oneshot::channel();
        let link = self.network.link(self.id, self.address(), connection_kind);
        let full = |_| unreachable(io::Error::other(format!("too many calls wait for master {}", self.id)));
        link.try_send(Call { body, reply }).map_err(full)?;
        let result = match timeout(bound, answer).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(unreachable(io::Error::other("the connection was closed"))),
            Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, format!("no answer within {bound:?}"))),
        };
        let joining = |error: &io::Error| [NOT_ADMITTED, LOG_MISSING].contains(&error.to_string().as_str());
        self.network.record_contact(self.id, result.as_ref().err().is_none_or(joining));
        result.inspect_err(|error| self.network.note_refusal(self.id, error))
    }

    /// openraft sends no heartbeats to a follower that is being sent a checkpoint.
    async fn send_heartbeats(&self, vote: Vote) -> std::convert::Infallible {
        let mut heartbeats = JoinSet::new();
        loop {
            sleep(self.network.shared.heartbeat).await;
            send_heartbeat(&mut heartbeats, self, vote);
        }
    }
}

async fn open_stream(
    env: &Env,
    address: &str,
    connection_kind: ConnectionKind,
) -> io::Result<(mpsc::Sender<v1::RaftMessage>, Streaming<v1::RaftMessage>, Channel)> {
    let queued = match connection_kind {
        ConnectionKind::Control | ConnectionKind::CallBack => Duration::ZERO,
        ConnectionKind::Bulk | ConnectionKind::Checkpoint => transfer_time(limits::MESSAGE_MAX as u64),
    };
    let channel = rpc::connect_queued(env, address, Tuning::default(), queued).await?;
    let mut client = RaftClient::new(channel.clone())
        .max_decoding_message_size(limits::MESSAGE_MAX)
        .max_encoding_message_size(limits::MESSAGE_MAX);
    let (sender, receiver) = mpsc::channel(CALLS_MAX);
    let bound = Duration::from_millis(limits::CONNECT_MS);

    match timeout(bound, client.append(ReceiverStream::new(receiver))).await {
        Ok(Ok(answer)) => Ok((sender, answer.into_inner(), channel)),
        Ok(Err(status)) => Err(io::Error::other(format!("{address}: {}", status.message()))),
        Err(_) => {
            Err(io::Error::new(io::ErrorKind::TimedOut, format!("{address}: no answer within {bound:?}")))
        }
    }
}

/// Owns the stream to one master until all senders are dropped.
async fn run_link(
    env: Env,
    auth: Auth,
    to: u64,
    address: String,
    connection_kind: ConnectionKind,
    mut calls: mpsc::Receiver<Call>,
) {
    // Each cause is logged once, until a call gets a response.
    let mut last_logged = String::new();
    while let Some(first) = calls.recv().await {
        match open_stream(&env, &address, connection_kind).await {
            Ok((sender, replies, _channel)) => {
                let mut answered = false;
                let served =
                    serve_stream(&auth, to, &sender, replies, first, &mut calls, &mut answered).await;
                if answered {
                    last_logged.clear();
                }
                if let Err(error) = served {
                    let text = error.to_string();
                    if text != last_logged {
                        tracing::info!(
                            master = to,
                            %address,
                            error = text,
                            "lost the connection to a master"
                        );
                        last_logged = text;
                    }
                }
            }
            Err(error) => {
                let text = error.to_string();
                if text != last_logged {
                    tracing::info!(master = to, error = text, "cannot reach a master");
                    last_logged = text;
                }

                let mut waiting = Some(first);
                while let Some(call) = waiting {
                    let copy = io::Error::new(io::ErrorKind::NotConnected, error.to_string());
                    drop(call.reply.send(Err(copy)));
                    waiting = calls.try_recv().ok();
                }
            }
        }

        sleep(RECONNECT).await;
    }
}

async fn serve_stream(
    auth: &Auth,
    to: u64,
    sender: &mpsc::Sender<v1::RaftMessage>,
    mut replies: Streaming<v1::RaftMessage>,
    first: Call,
    calls: &mut mpsc::Receiver<Call>,
    answered: &mut bool,
) -> io::Result<()> {
    // Dropping this on return fails all pending calls.
    let mut waiting: BTreeMap<u64, oneshot::Sender<io::Result<Body>>> = BTreeMap::new();
    let mut number = 0;
    let mut next = Some(first);
    let mut last_contact = Instant::now();

    // The transfer time allowed for the messages sent since the stream was last idle.
    let mut in_transit = Duration::ZERO;
    loop {
        if let Some(call) = next.take() {
            number += 1;
            if waiting.is_empty() {
                last_contact = Instant::now();
                in_transit = Duration::ZERO;
            }
            if waiting.len() >= CALLS_MAX {
                // Read barriers go on at the speed of the nearest majority. They must not end the stream to a
                // distant follower.
                waiting.retain(|_, reply| !reply.is_closed());
            }

            if waiting.len() >= CALLS_MAX {
                drop(call.reply.send(Err(unreachable(io::Error::other("too many calls without an answer")))));
                continue;
            }

            waiting.insert(number, call.reply);
            let message = auth.seal(to, number, call.body);
            in_transit = in_transit.max(transfer_time(message.body.len() as u64));
            sender.try_send(message).map_err(|_| io::Error::other("the connection accepts no more data"))?;
        }

        tokio::select! {
            reply = replies.message() => match reply {
                Ok(Some(message)) => {
                    last_contact = Instant::now();
                    *answered = true;
                    let mut envelope =
                        auth.open(message).map_err(|status| io::Error::other(status.message().to_owned()))?;
                    if let Some(process) = envelope.sender.take() {
                        auth.addresses.recognise(to, process);
                    }
                    if let Some(reply) = waiting.remove(&envelope.call) {
                        drop(reply.send(reply_body(envelope)));
                    }
                }
                Ok(None) => return Err(io::Error::other("closed by the other side")),
                Err(status) => {
                    if status.code() == tonic::Code::FailedPrecondition {
                        let warning = format!("master {to} refuses the leader: {}", status.message());
                        auth.addresses.report_conflict(to, warning);
                    }
                    return Err(io::Error::other(status.message().to_owned()));
                }
            },
            call = calls.recv() => match call {
                // Skip a call whose caller gave up: it has sent the request again.
                Some(call) => next = Some(call).filter(|call| !call.reply.is_closed()),
                None => return Ok(()),
            },
            () = sleep_until(last_contact + SILENCE + in_transit), if !waiting.is_empty() => {
                return Err(io::Error::other("no answer"));
            }
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> Client {
        Client { peer: self.peer(target, &node.addr), replication: Replication::default() }
    }
}

type RpcError = RPCError<u64, BasicNode, RaftError<u64>>;

fn rpc_error(error: &io::Error) -> RpcError {
    if error.kind() == io::ErrorKind::TimedOut {
        RPCError::Network(NetworkError::new(error))
    } else {
        // openraft waits for the backoff below before it tries again; after any other error it would do so at
        // once.
        RPCError::Unreachable(Unreachable::new(error))
    }
}

impl RaftNetwork<TypeConfig> for Client {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, RpcError> {
        let row = AppendRow {
            vote: Some((&request.vote).into()),
            previous: raft_meta::log_id_row(request.prev_log_id.as_ref()),
            commit: raft_meta::log_id_row(request.leader_commit.as_ref()),
            entries: request.entries.iter().map(codec::entry_row).collect(),
            mark: None,
            needs: None,
        };
        self.replication.append(&self.peer, row).await.map_err(|error| rpc_error(&error))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<u64>,
        option: RPCOption,
    ) -> Result<VoteResponse<u64>, RpcError> {
        let row = VoteRequestRow {
            vote: Some((&request.vote).into()),
            last: raft_meta::log_id_row(request.last_log_id.as_ref()),
            mark: self.peer.marks().row(self.peer.id),
        };

        let Peer { network, id, .. } = &self.peer;
        self.peer.check_may_send().map_err(|error| rpc_error(&error))?;
        let bound = option.hard_ttl().saturating_sub(network.age_of_candidacy(request.vote));
        match self.peer.call(Body::Vote(row), bound).await {
            // Also if this process was paused. Admission relies on it: the voter may have lost its disk
            // since.
            Ok(_) if network.age_of_candidacy(request.vote) > option.hard_ttl() => {
                Err(rpc_error(&io::Error::new(io::ErrorKind::TimedOut, "the vote came too late")))
            }
            Ok(Body::Voted(row)) if row.removed => {
                if network.shared.elections.bar(Bar::Removed) {
                    tracing::warn!(
                        by = id,
                        "this master was removed from the group: stop it, \
                         or add it again with an empty data directory and `join = true`"
                    );
                }
                Err(rpc_error(&io::Error::other("this master is no longer a member of the group")))
            }
            Ok(Body::Voted(row)) => {
                let vote = codec::vote(row.vote.as_ref()).map_err(|error| rpc_error(&error))?;
                Ok(VoteResponse {
                    vote,
                    vote_granted: row.granted,
                    last_log_id: raft_meta::log_id(row.last.as_ref()),
                })
            }
            Ok(_) => Err(rpc_error(&files::invalid("an unexpected answer to a vote"))),
            Err(error) => Err(rpc_error(&error)),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<TypeConfig>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<u64>, StreamingError<TypeConfig, Fatal<u64>>> {
        let needed = snapshot.meta.last_log_id.map_or(0, |id| id.index);
        tokio::select! {
            closed = cancel => Err(closed.into()),
            never = self.peer.send_heartbeats(vote) => match never {},
            sent = checkpoint_sender::bring_up_to(&self.peer, vote, needed) => match sent {
                Ok(vote) => Ok(SnapshotResponse::new(vote)),
                Err(error) => {
                    // openraft retries a failed transfer; delay the retry.
                    sleep(Duration::from_millis(500)).await;
                    Err(StreamingError::Network(NetworkError::new(&error)))
                }
            },
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(Duration::from_millis(100)))
    }
}

/// Asks a master for its status and for its configured address of master `about`.
///
/// # Errors
/// When it cannot be asked within `bound`.
pub async fn probe(peer: &Peer, about: u64, bound: Duration) -> io::Result<codec::ProbedRow> {
    match peer.call(Body::Probe(codec::ProbeRow { about, ..codec::ProbeRow::default() }), bound).await? {
        Body::Probed(row) => Ok(row),
        _ => Err(files::invalid("an unexpected answer to a probe")),
    }
}
