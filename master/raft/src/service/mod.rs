//! The Raft RPC service: the server side of `raft.proto`.

mod apply_batching;
pub(crate) mod backpressure;
pub(crate) mod checkpoint_receiver;
mod dispatch;

use super::codec::{self, Body, Envelope, InstalledRow, SnapshotRow};
use super::membership::reconfigure::was_removed;
use super::membership::relocation::check_sender;
use super::replica::ReplicaState;
use super::transport::auth::Auth;
use super::types::{Raft, TypeConfig};
use super::voter::candidacy::Elections;
use crate::storage::raft_meta::{self, Vote};
use checkpoint_receiver::next_part;
use dfs_env::LogRateLimit;
use dfs_env::defect::{self, Defect};
use dfs_proto::v1;
use dispatch::dispatch;
use futures::{Stream, StreamExt};
use openraft::Snapshot;
use openraft::error::Fatal;
use openraft::raft::SnapshotResponse;
use prost::Message;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// Replies of one stream that may wait to be sent.
const REPLIES_MAX: usize = 256;
/// How soon a live leader reaches this master again after a checkpoint is installed.
const LEADER_CONTACT_TIME: Duration = Duration::from_secs(2);

/// The service; serve it beside the master's others.
pub struct RaftService {
    pub(crate) raft: Raft,
    pub(crate) auth: Auth,
    pub(crate) shared: Arc<ReplicaState>,
}

fn note_refusal(status: &Status) {
    static REFUSED: LogRateLimit = LogRateLimit::new();
    if let Some(unsaid) = REFUSED.now() {
        tracing::warn!(error = status.message(), unsaid, "a message to this master was refused");
    }
}

async fn answer(
    raft: &Raft,
    shared: &Arc<ReplicaState>,
    auth: &Auth,
    envelope: Envelope,
) -> Result<v1::RaftMessage, Status> {
    let body = match dispatch(raft, shared, auth, envelope.from, envelope.body).await {
        Ok(body) => body,
        // End the stream: a new one may reach the restarted master.
        Err(error) if error.kind() == std::io::ErrorKind::NotConnected => {
            return Err(Status::unavailable(error.to_string()));
        }
        Err(error) => Body::Failed(error.to_string()),
    };
    Ok(auth.seal(envelope.from, envelope.call, body))
}

/// Whether a master of a release that sends no history wants to lead this one, which is a group of one.
fn is_unchecked_stranger(shared: &ReplicaState, auth: &Auth, request: &Envelope) -> bool {
    // A joining master passes through the memberships of the past.
    if request.sender.is_some()
        || shared.joining.active()
        || !auth.addresses.listed().into_keys().eq([auth.id])
    {
        return false;
    }
    match &request.body {
        Some(Body::Vote(row)) => {
            !was_removed(&shared.applied().1, request.from, raft_meta::log_id(row.last.as_ref()).as_ref())
        }
        _ => request.is_from_leader(),
    }
}

/// The reply to a request whose sender is not the member whose id it has.
async fn refusal_of_sender(
    shared: &ReplicaState,
    auth: &Auth,
    request: &Envelope,
) -> Option<v1::RaftMessage> {
    let refusal = if is_unchecked_stranger(shared, auth, request) {
        format!("master {} is a group of one, and master {} is not in it", auth.id, request.from)
    } else {
        check_sender(&shared.env, auth, request).await.err()?.to_string()
    };
    Some(auth.seal(request.from, request.call, Body::Failed(refusal)))
}

/// Handles the messages of one stream in order, because each append builds on the previous one.
async fn serve(
    raft: Raft,
    shared: Arc<ReplicaState>,
    auth: Auth,
    mut messages: impl Stream<Item = Result<v1::RaftMessage, Status>> + Unpin,
    sender: mpsc::Sender<Result<v1::RaftMessage, Status>>,
) {
    while let Some(Ok(message)) = messages.next().await {
        let reply = match auth.open(message).inspect_err(note_refusal) {
            Ok(envelope) => {
                // Before the turn is taken: a call back must not hold up the leader's appends.
                if let Some(refusal) = refusal_of_sender(&shared, &auth, &envelope).await {
                    if sender.send(Ok(refusal)).await.is_err() {
                        return;
                    }
                    continue;
                }

                // While the disk hangs, the leader gets no response and keeps opening new streams. Raft
                // queues appends without a limit, so all of them would stay in memory.
                let _turn = if matches!(envelope.body, Some(Body::Append(_))) {
                    tokio::select! {
                        biased;
                        turn = shared.appending.lock() => Some(turn),
                        () = sender.closed() => return,
                    }
                } else {
                    None
                };
                answer(&raft, &shared, &auth, envelope).await
            }
            Err(status) => Err(status),
        };

        let refused = reply.is_err();
        if sender.send(reply).await.is_err() || refused {
            return;
        }
    }
}

#[tonic::async_trait]
impl v1::raft_server::Raft for RaftService {
    type AppendStream = Pin<Box<dyn Stream<Item = Result<v1::RaftMessage, Status>> + Send>>;

    async fn append(
        &self,
        request: Request<Streaming<v1::RaftMessage>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let raft = self.raft.clone();
        let shared = Arc::clone(&self.shared);
        let auth = self.auth.clone();
        let (sender, receiver) = mpsc::channel(REPLIES_MAX);
        tokio::spawn(serve(raft, shared, auth, request.into_inner(), sender));
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn vote(&self, request: Request<v1::RaftMessage>) -> Result<Response<v1::RaftMessage>, Status> {
        let envelope = self.auth.open(request.into_inner()).inspect_err(note_refusal)?;
        if let Some(refusal) = refusal_of_sender(&self.shared, &self.auth, &envelope).await {
            return Ok(Response::new(refusal));
        }
        answer(&self.raft, &self.shared, &self.auth, envelope).await.map(Response::new)
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<v1::SnapshotPart>>,
    ) -> Result<Response<v1::RaftMessage>, Status> {
        let mut parts = request.into_inner();
        let first = next_part(&mut parts).await?;
        let head = v1::RaftMessage::decode(first.meta.clone())
            .map_err(|error| Status::invalid_argument(format!("a checkpoint without its header: {error}")))?;
        let head = self.auth.open(head).inspect_err(note_refusal)?;
        if let Some(refusal) = refusal_of_sender(&self.shared, &self.auth, &head).await {
            return Ok(Response::new(refusal));
        }
        let Some(Body::Snapshot(SnapshotRow { vote, start: Some(start), .. })) = head.body else {
            return Err(Status::invalid_argument("a checkpoint without its header"));
        };

        let vote = codec::vote(vote.as_ref()).map_err(refuse)?;
        // The transfer can delay the leader's heartbeats.
        let _receiving = (!defect::has(Defect::SilentTransfer)).then(|| self.shared.elections.installing());
        let stream = checkpoint_receiver::receive(self, head.call, start, first, parts).await?;

        // A task of its own, which a cut connection does not end.
        let finishing =
            checkpoint_receiver::finish(self.raft.clone(), Arc::clone(&self.shared), stream, vote);
        let body = match tokio::spawn(finishing).await {
            Ok(Ok(vote)) => Body::Installed(InstalledRow { vote: Some((&vote).into()) }),
            Ok(Err(error)) => Body::Failed(error.to_string()),
            Err(_) => return Err(Status::unavailable("this master is stopping")),
        };
        Ok(Response::new(self.auth.seal(head.from, head.call, body)))
    }
}

/// Installs a checkpoint, even if the caller stops waiting, and bars elections meanwhile. openraft handles no
/// message during the install, so this master would miss the heartbeats and start one election after another.
/// The last of those terms would unseat a healthy leader.
fn install(
    raft: &Raft,
    elections: &Arc<Elections>,
    vote: Vote,
    snapshot: Snapshot<TypeConfig>,
) -> oneshot::Receiver<Result<SnapshotResponse<u64>, Fatal<u64>>> {
    let raft = raft.clone();
    let installing = elections.installing();
    let (answer, answered) = oneshot::channel();
    tokio::spawn(async move {
        drop(answer.send(raft.install_full_snapshot(vote, snapshot).await));
        sleep(LEADER_CONTACT_TIME).await;
        drop(installing);
    });
    answered
}

#[expect(clippy::needless_pass_by_value, reason = "used as a function for map_err")]
fn refuse(error: std::io::Error) -> Status {
    Status::internal(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::AppendRow;
    use crate::storage::SimStore;
    use crate::storage::Storage;
    use crate::storage::checkpoint::CheckpointData;
    use crate::storage::raft_meta::SnapshotMeta;
    use crate::tests::{auth, single_master, until};
    use crate::{Node, RaftConfig};
    use dfs_env::Env;
    use tokio::time::timeout;

    #[tokio::test(flavor = "multi_thread")]
    async fn while_the_disk_hangs_raft_has_one_append_and_ended_streams_leave_nothing() {
        let home = tempfile::tempdir().unwrap();
        let storage = SimStore::new();
        let place = Storage::Sim(Arc::clone(&storage));
        let settings = RaftConfig { storage: place, join: true, ..single_master(home.path()) };
        let node = Node::start(Env::real(), settings).await.unwrap();
        storage.set_sync_time(Duration::from_secs(3600));

        let open = |term| {
            let vote = Vote::new_committed(term, 2);
            let row = AppendRow { vote: Some((&vote).into()), ..AppendRow::default() };
            let messages = futures::stream::iter([Ok(auth(2).seal(1, term, Body::Append(row)))]);
            let (sender, receiver) = mpsc::channel(1);
            let raft = node.raft.clone();
            let shared = Arc::clone(&node.shared);
            (tokio::spawn(serve(raft, shared, auth(1), messages, sender)), receiver)
        };

        let (hangs, _answer) = open(1);
        until("Raft has the first append", || node.shared.appending.try_lock().is_err()).await;
        for term in 2..10 {
            let (served, answer) = open(term);
            drop(answer);
            timeout(Duration::from_secs(30), served).await.unwrap().unwrap();
        }
        assert!(!hangs.is_finished());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_group_of_one_follows_no_leader_that_names_no_history() {
        let home = tempfile::tempdir().unwrap();
        let settings = RaftConfig { storage: Storage::Sim(SimStore::new()), ..single_master(home.path()) };
        let node = Node::start(Env::real(), settings).await.unwrap();
        until("it has formed its group", || node.auth.addresses.listed().len() == 1).await;

        let body = Some(Body::Append(AppendRow::default()));
        let append = Envelope { from: 2, to: 1, body, ..Envelope::default() };
        assert!(refusal_of_sender(&node.shared, &node.auth, &append).await.is_some());
        node.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_master_starts_no_election_after_a_checkpoint_until_its_leader_makes_contact() {
        let home = tempfile::tempdir().unwrap();
        let place = Storage::Sim(SimStore::new());
        let settings = RaftConfig { storage: place, ..single_master(home.path()) };
        let node = Node::start(Env::real(), settings).await.unwrap();
        let elections = &node.shared.elections;
        assert!(elections.allowed());

        // An empty checkpoint, which Raft need not install.
        let snapshot =
            Snapshot { meta: SnapshotMeta::default(), snapshot: Box::new(CheckpointData::empty()) };
        let installed = install(&node.raft, elections, Vote::default(), snapshot);
        assert!(!elections.allowed());

        installed.await.unwrap().unwrap();
        assert!(!elections.allowed());
        assert!(elections.may_take_over(), "a leader may hand over to it at once");
        until("it may want to lead again", || elections.allowed()).await;
        node.shutdown().await;
    }
}
