//! The leader's side of a checkpoint transfer.
//!
//! Each attempt asks the follower what it has, and continues from there. If an earlier leader began the
//! transfer, this one relays the rest of that master's file. Only a connection without progress times out.
//!
//! A cut connection resumes at the last byte received, and a restarted follower after its last intact block.
//! If the former leader stays down or no longer has its file, this one sends its own. If the file fails
//! verification, the leader verifies its copy, and replaces it if it is damaged.
//!
//! The leader sends a file, because a view of the store would end with the leader's process, and the store's
//! own files do not suit a follower with another engine.

use super::auth::reply_body;
use super::network::{ConnectionKind, Peer, SILENCE, is_refusal, transfer_time};
use super::replication::higher_vote;
use crate::codec::{self, AskInboxRow, Body, InboxRow, PartRow, SnapshotRow};
use crate::replica::ReplicaState;
use crate::retention::Stage;
use crate::storage::checkpoint::{self, Kept};
use crate::storage::files::invalid;
use crate::storage::partial_checkpoint::TransferId;
use crate::storage::raft_meta::{AppliedRow, Vote};
use bytes::Bytes;
use dfs_proto::v1::raft_client::RaftClient;
use dfs_proto::{limits, v1};
use dfs_transport::rpc::{self, Tuning};
use prost::Message;
use std::convert::Infallible;
use std::io;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;

/// A part of a checkpoint, in bytes, and how long one may take beyond the transfer of the parts before it.
const PART_BYTES: usize = 512 << 10;
const PART_TIME: Duration = Duration::from_secs(10);
/// How often the follower is asked for its progress.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The longest wait for the master whose file the follower has in part. The quorum may need the follower.
const SOURCE_WAIT: Duration = Duration::from_secs(30);

/// Where the missing bytes are.
enum Source {
    Local(Box<Kept>),
    Remote(Peer),
    /// None are missing.
    Nowhere,
}

/// Brings a follower's state up to at least entry `needed`. Returns its vote. May be cancelled.
///
/// # Errors
/// When this attempt fails. The next one resumes.
pub async fn bring_up_to(peer: &Peer, vote: Vote, needed: u64) -> io::Result<Vote> {
    let outcome = attempt(peer, vote, needed).await;

    let mut retention = peer.replica().retention.lock();
    match &outcome {
        Ok(_) => {
            let receiver = retention.receiver(peer.id());
            receiver.stage = Stage::Replaying;
            receiver.error = None;
        }
        Err(error) => retention.note_error(peer.id(), error.to_string()),
    }
    outcome
}

async fn attempt(peer: &Peer, vote: Vote, needed: u64) -> io::Result<Vote> {
    let begun = Instant::now();
    let mut has_verified = false;
    loop {
        peer.check_may_send()?;
        let inbox = ask(peer).await?;
        let is_busy = inbox.verifying.is_some() || inbox.installing.is_some();

        if !is_busy {
            if let Some(higher) = higher_vote(peer, vote).await {
                return Ok(higher);
            }
            if inbox.applied >= Some(needed) {
                return Ok(vote);
            }

            if inbox.was_damaged && !has_verified {
                has_verified = true;
                peer.replica().blocking(put_aside_if_damaged).await?;
            }
            if let Some((source, start)) = choose(peer, inbox.received, begun.elapsed()).await? {
                return send(peer, vote, &source, start).await;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Asks the follower for its progress, and records it. From its first answer on, the log is kept for it.
async fn ask(peer: &Peer) -> io::Result<InboxRow> {
    let answer = peer.call_on(ConnectionKind::Checkpoint, Body::AskInbox(AskInboxRow {}), SILENCE).await?;
    let Body::Inbox(inbox) = answer else {
        return Err(invalid("an unexpected answer to a query about a checkpoint"));
    };

    let mut retention = peer.replica().retention.lock();
    let receiver = retention.receiver(peer.id());
    // A part that cannot be continued must not call off the build of its replacement.
    let receiving = inbox.received.filter(|_| receiver.stage != Stage::Building).map(Stage::Receiving);
    let stage =
        inbox.installing.map(Stage::Installing).or(inbox.verifying.map(Stage::Verifying)).or(receiving);
    if let Some(stage) = stage.filter(|stage| *stage != receiver.stage) {
        receiver.stage = stage;
        receiver.error = None;
    }
    Ok(inbox)
}

/// Chooses the file and the offset to send from. None: there is none yet.
async fn choose(
    peer: &Peer,
    received: Option<PartRow>,
    waited: Duration,
) -> io::Result<Option<(Source, PartRow)>> {
    let shared = peer.replica();
    if let Some(at) = received.filter(|at| shared.retention.lock().reaches_log(at.file.index)) {
        match locate(peer, at).await {
            Ok(Some(source)) => return Ok(Some((source, at))),
            // That master may be restarting.
            Err(_) if waited < transfer_time(at.offset).min(SOURCE_WAIT) => return Ok(None),
            Ok(None) | Err(_) => {}
        }
    }

    let Some(kept) = shared.blocking(ReplicaState::usable_checkpoint).await? else {
        shared.retention.lock().receiver(peer.id()).stage = Stage::Building;
        shared.checkpoint_wanted.notify_one();
        return Ok(None);
    };
    let file =
        TransferId { index: checkpoint::index_of(&kept), length: kept.1.length()?, source: peer.auth().id };
    Ok(Some((Source::Local(Box::new(kept)), PartRow { file, offset: 0 })))
}

/// Finds the rest of a file. None: it no longer exists.
async fn locate(peer: &Peer, at: PartRow) -> io::Result<Option<Source>> {
    if at.offset == at.file.length {
        return Ok(Some(Source::Nowhere));
    }
    if at.file.source == peer.auth().id {
        let kept = peer.replica().blocking(move |shared| find(shared, at.file)).await?;
        return Ok(kept.map(|kept| Source::Local(Box::new(kept))));
    }

    let Some(owner) = peer.member(at.file.source) else { return Ok(None) };
    match fetch(&owner, at).await {
        Ok(_) => Ok(Some(Source::Remote(owner))),
        Err(error) if is_refusal(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Looks for a file among this master's checkpoints. Blocks.
fn find(shared: &ReplicaState, file: TransferId) -> io::Result<Option<Kept>> {
    let matches = |kept: &Kept| {
        checkpoint::index_of(kept) == file.index && kept.1.length().is_ok_and(|length| length == file.length)
    };
    let pinned = shared.retention.lock().pinned();
    match pinned.into_iter().find(matches) {
        Some(kept) => Ok(Some(kept)),
        None => Ok(shared.snapshots.list()?.into_iter().find(matches)),
    }
}

/// Reads a part for a leader that relays this master's file. Blocks.
///
/// # Errors
/// When the file is gone or cannot be read.
pub fn read_part(shared: &ReplicaState, at: PartRow) -> io::Result<Bytes> {
    let kept = find(shared, at.file)?.ok_or_else(|| io::Error::other("that checkpoint no longer exists"))?;
    kept.1.read_at(at.offset, PART_BYTES)
}

async fn fetch(owner: &Peer, at: PartRow) -> io::Result<Bytes> {
    match owner.call_on(ConnectionKind::Checkpoint, Body::ReadPart(at), PART_TIME).await? {
        Body::Part(bytes) => Ok(bytes),
        _ => Err(invalid("an unexpected answer to a request for a part of a checkpoint")),
    }
}

/// Verifies the checkpoint that would be sent next, so that a damaged one is not sent for ever. Blocks.
fn put_aside_if_damaged(shared: &ReplicaState) -> io::Result<()> {
    let Some((meta, data)) = shared.usable_checkpoint()? else { return Ok(()) };
    let Err(error) = data.verify() else { return Ok(()) };
    tracing::warn!(snapshot = %meta.snapshot_id, %error, "cannot use a checkpoint; moving it aside");
    shared.snapshots.put_aside(&data)
}

/// The part at a position; empty at the end of the file.
async fn read(peer: &Peer, source: &Source, at: PartRow) -> io::Result<Bytes> {
    let shared = peer.replica();
    if !shared.retention.lock().reaches_log(at.file.index) {
        return Err(io::Error::other("the log after the checkpoint has grown too long, and was purged"));
    }

    match source {
        Source::Nowhere => Ok(Bytes::new()),
        Source::Remote(owner) => fetch(owner, at).await,
        Source::Local(kept) => {
            let data = kept.1.clone();
            let part = shared.env.blocking(move || data.read_at(at.offset, PART_BYTES)).await;
            if part.is_err() {
                shared.retention.lock().receiver(peer.id()).checkpoint = None;
                shared.blocking(put_aside_if_damaged).await?;
            }
            part
        }
    }
}

/// Sends a file from `start` on, and waits until the follower has installed it.
async fn send(peer: &Peer, vote: Vote, source: &Source, start: PartRow) -> io::Result<Vote> {
    let shared = peer.replica();
    let auth = peer.auth();
    let missing = start.file.length.saturating_sub(start.offset);
    tracing::info!(
        master = peer.id(),
        offset = start.offset,
        bytes = start.file.length,
        "sending a checkpoint"
    );

    shared.retention.lock().receiver(peer.id()).stage = Stage::Receiving(start);
    if let Source::Local(kept) = source {
        shared.retention.lock().receiver(peer.id()).checkpoint = Some(Kept::clone(kept));
    }

    // Buffers on the way hold up to a flow control window, which delays pings and further parts.
    let queued = transfer_time(missing.min(limits::STREAM_WINDOW.into()));
    let channel = rpc::connect_queued(&shared.env, &peer.address(), Tuning::default(), queued).await?;
    let mut client = RaftClient::new(channel);
    let row =
        SnapshotRow { vote: Some((&vote).into()), meta: Some(AppliedRow::default()), start: Some(start) };
    let head = auth.seal(peer.id(), shared.env.random(), Body::Snapshot(row));

    // The connection's pings notice a follower that dies while it installs.
    let (parts, stream) = mpsc::channel(2);
    let answer = tokio::select! {
        biased;
        answer = client.snapshot(ReceiverStream::new(stream)) => answer,
        Err(error) = feed(peer, source, start, head, parts, PART_TIME + queued) => return Err(error),
        never = poll_progress(peer) => match never {},
    };

    let answer = answer.map_err(|status| io::Error::other(status.message().to_owned()))?;
    match reply_body(auth.open(answer.into_inner()).map_err(io::Error::other)?)? {
        Body::Installed(row) => codec::vote(row.vote.as_ref()),
        _ => Err(invalid("an unexpected answer to a checkpoint")),
    }
}

async fn feed(
    peer: &Peer,
    source: &Source,
    mut at: PartRow,
    head: v1::RaftMessage,
    parts: mpsc::Sender<v1::SnapshotPart>,
    part_time: Duration,
) -> io::Result<()> {
    let call = head.id;
    let mut head = Bytes::from(head.encode_to_vec());
    loop {
        let data = read(peer, source, at).await?;
        let length = data.len() as u64;
        let is_last = data.is_empty();
        let part = peer.auth().seal_part(call, at.offset, data, std::mem::take(&mut head), is_last);

        let stalled =
            |_| io::Error::new(io::ErrorKind::TimedOut, "the checkpoint transfer makes no progress");
        // If the follower has ended the transfer, its answer says why.
        let has_ended = timeout(part_time, parts.send(part)).await.map_err(stalled)?.is_err();
        if has_ended || is_last {
            return Ok(());
        }
        at.offset += length;
    }
}

async fn poll_progress(peer: &Peer) -> Infallible {
    loop {
        sleep(POLL_INTERVAL).await;
        // The transfer's own connection reports failures.
        drop(ask(peer).await);
    }
}
