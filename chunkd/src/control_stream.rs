//! Control stream to the leader: registration, chunk report, heartbeats, and the commands that the leader
//! sends.
//!
//! ```text
//!   Searching ── hello, welcome ──► Attached ── stream ends, timeout, refusal ──► Searching
//!      │  ▲                           report, then heartbeats; commands run concurrently
//!      └──┘ the next master, or the leader that one names; 50 ms to 1 s between attempts
//! ```
//!
//! While the leader is silent, the daemon stays attached and asks the other masters. It leaves early only for
//! a leader of a later term, so a leader that is merely slow keeps its daemons.

use crate::access::Access;
use crate::data_dir::cluster_history::History;
use crate::data_dir::term_fence::TermFence;
use crate::disks::Disks;
use crate::replication::copy::Copier;
use crate::store::Store;
use crate::store::commands::CommandOutcome;
use crate::store::dirs::Limit;
use crate::store::load::LoadMeter;
use crate::store::queue::ChunkCommand;
use dfs_env::Env;
use dfs_env::defect::{self, Defect};
use dfs_proto::error::ErrorCode;
use dfs_proto::limits::{
    CONNECT_MS, HEARTBEAT_MS, MASTER_ADDRESSES_MAX, MESSAGE_MAX, NODE_DEAD_MS, ORDERS_AT_ONCE, REPORT_CHUNKS,
};
use dfs_proto::{ChunkId, Epoch, FeatureLevel, FsError, FsResult, Versions, v1};
use dfs_transport::rpc::{self, Tuning};
use dfs_transport::tls::known_masters::KnownMasters;
use dfs_transport::tls::renewal::renew_if_expired;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

/// The bounds of the pause between two attempts.
const PAUSE_MS: (u64, u64) = (50, 1_000);
/// How many masters in a row may name another one before a pause.
const REDIRECTS: u32 = 4;
/// How long the leader may be silent before the other masters are asked, and the pause between two questions.
const PROBE_AFTER: Duration = Duration::from_millis(HEARTBEAT_MS * 3 / 2);
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// What is not sealed is reported again so often. A replica of a chunk that was given to another daemon at
/// this address, which lost its disk, comes to be after the first report, and is needed by nobody once the
/// chunk is sealed without it.
const UNSEALED_REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// An order that takes longer does not count among those that are carried out at once: its disk may hang for
/// good.
const SLOT_KEPT: Duration = Duration::from_secs(60);

/// The identity and location that this daemon registers with.
#[derive(Clone, Debug)]
pub struct NodeInfo {
    pub node: u64,
    pub instance: u64,
    pub address: String,
    pub host: String,
    pub rack: String,
}

/// The daemon's end of the control stream.
#[derive(Clone)]
pub struct ControlStream {
    pub env: Env,
    pub store: Store,
    pub copier: Arc<Copier>,
    pub access: Arc<Access>,
    pub masters: KnownMasters,
    /// Addresses that masters have reported since the start. They are tried before `masters`.
    pub learned_masters: Arc<Mutex<Vec<String>>>,
    pub info: NodeInfo,
    pub terms: Arc<TermFence>,
    pub history: Arc<History>,
    pub disks: Arc<Disks>,
    /// Shared with the chunk service, which takes only appends that name this daemon while it is set.
    pub awaiting_admission: Arc<AtomicBool>,
    /// Whether the stream to a leader is up.
    pub attached: Arc<AtomicBool>,
}

/// How an attempt ended.
enum End {
    /// Another master leads.
    Redirect(String),
    /// It was the leader, and the stream ended.
    Detached(FsError),
    /// The disks have changed, so the leader needs a new report.
    Outdated,
    /// It was the leader, and this master has been elected since.
    Superseded(String),
    Failed(FsError),
}

type Frames = mpsc::Sender<v1::NodeFrame>;

/// The masters of the settings, with the list beside the credential and in the working data directories.
pub fn known_masters(env: &Env, configured: &[String], store: &Store) -> KnownMasters {
    let working = store.0.dirs.all().filter(|dir| dir.failure().is_none());
    KnownMasters::new(env, configured).in_data_dirs(working.map(|dir| dir.path.clone()))
}

impl ControlStream {
    /// Stays attached to the leader until the daemon stops.
    pub async fn run(self, mut stopping: watch::Receiver<bool>) {
        tokio::select! {
            () = self.attach_for_ever() => {}
            _ = stopping.wait_for(|stopping| *stopping) => {}
        }
    }

    async fn attach_for_ever(&self) {
        self.masters.load().await;

        let mut next = 0;
        let mut redirects = 0;
        let mut hint = None;
        let mut pause_ms = PAUSE_MS.0;
        let mut last_error = String::new();

        loop {
            renew_if_expired(&self.env, &self.masters).await;
            let address = hint.take().unwrap_or_else(|| {
                let known = self.master_addresses();
                next += 1;
                known[(next - 1) % known.len()].clone()
            });

            match self.attach(&address).await {
                End::Redirect(leader) if !leader.is_empty() && redirects < REDIRECTS => {
                    redirects += 1;
                    hint = Some(leader);
                    continue;
                }
                End::Redirect(_) => {}
                End::Superseded(leader) => {
                    tracing::warn!(master = address, leader, "detached from the master: another one leads");
                    hint = Some(leader);
                    pause_ms = PAUSE_MS.0;
                    last_error.clear();
                }
                End::Outdated => {
                    tracing::info!("the disks have changed: attaching again with a new report");
                    pause_ms = PAUSE_MS.0;
                    last_error.clear();
                }
                End::Detached(error) => {
                    tracing::warn!(master = address, %error, "detached from the master");
                    pause_ms = PAUSE_MS.0;
                    last_error.clear();
                }
                End::Failed(error) => {
                    // Log each cause once, not every second.
                    let text = error.during(&address).to_string();
                    if text != last_error {
                        tracing::warn!("no master yet: {text}");
                        last_error = text;
                    }
                }
            }

            redirects = 0;
            // Daemons that lost the same master do not come back all at once.
            let pause = pause_ms / 2 + self.env.random() % (pause_ms / 2 + 1);
            tokio::time::sleep(Duration::from_millis(pause)).await;
            pause_ms = (pause_ms * 2).min(PAUSE_MS.1);
        }
    }

    /// The addresses to try: the learned ones, then those of the settings and of the stored list.
    pub fn master_addresses(&self) -> Vec<String> {
        let mut known = self.learned_masters.lock().clone();
        for address in self.masters.addresses() {
            if !known.contains(&address) {
                known.push(address);
            }
        }
        known
    }

    /// Records the masters' addresses. Only the leader's list removes addresses, because another master may
    /// itself have been removed.
    fn record_masters(&self, masters: Vec<String>, leader: bool) {
        if masters.is_empty() {
            return;
        }
        let mut learned = self.learned_masters.lock();
        if leader {
            *learned = masters;
        } else {
            let new: Vec<String> = masters.into_iter().filter(|address| !learned.contains(address)).collect();
            learned.extend(new);
        }
        learned.truncate(MASTER_ADDRESSES_MAX);
    }

    async fn attach(&self, address: &str) -> End {
        let bound = Duration::from_millis(CONNECT_MS);
        let (frames, outgoing) = mpsc::channel(ORDERS_AT_ONCE);
        let opened = tokio::time::timeout(2 * bound, self.open(address, &frames, outgoing)).await;
        let (mut orders, first) = match opened {
            Ok(Ok(opened)) => opened,
            Ok(Err(error)) => return End::Failed(error),
            Err(_) => return End::Failed(FsError::new(ErrorCode::ErrorTimedOut, "no answer")),
        };

        if let Err(error) = self.masters.check_address(address).await {
            return End::Failed(FsError::new(ErrorCode::ErrorWrongCluster, error.to_string()));
        }

        if let Some(refusal) = first.refusal {
            let error = FsError::from(refusal);
            if error.code != ErrorCode::ErrorWrongCluster {
                self.masters.note_referral(address, [&first.leader].into_iter().chain(&first.masters));
                self.record_masters(first.masters, false);
            }
            return match error.code {
                ErrorCode::ErrorNotLeader => End::Redirect(first.leader),
                _ => End::Failed(error),
            };
        }

        // A daemon with new disks has only the stored list to recognise its cluster by.
        if self.history.identity().is_empty()
            && let Err(error) = self.masters.check_leader(address, &first.history)
        {
            return End::Failed(FsError::new(ErrorCode::ErrorWrongCluster, error.to_string()));
        }

        let Some(welcome) = first.welcome else {
            return End::Failed(FsError::new(
                ErrorCode::ErrorIo,
                "the master's first frame is not a welcome",
            ));
        };

        if let Err(error) = self.check_succession(address, &first.history, welcome.term).await {
            return End::Failed(error);
        }

        // Before the term: that of another history would make this daemon refuse its own leader.
        if let Err(error) =
            check_version(first.version).and_then(|()| self.history.accept(&first.history, first.level))
        {
            return End::Failed(error);
        }

        self.history.store().await;
        self.awaiting_admission.store(false, Ordering::Relaxed);
        self.record_masters(first.masters, true);

        // A leader that has been replaced and does not know it yet is not followed.
        if let Err(error) = self.terms.observe(welcome.term) {
            return End::Failed(error);
        }

        self.access.update(first.tokens);
        if let Err(error) = self.terms.keep(welcome.term).await {
            tracing::error!(
                %error,
                "cannot persist the leader's term; refusing its commands until a disk is writable, \
                 but serving reads"
            );
        }
        tracing::info!(master = address, term = welcome.term, "attached to the master");

        let every_ms = if welcome.heartbeat_ms == 0 { HEARTBEAT_MS } else { welcome.heartbeat_ms };
        self.attached.store(true, Ordering::Relaxed);
        let leader = if first.leader.is_empty() { address } else { &first.leader };
        let heard = Notify::new();
        let end = tokio::select! {
            result = self.send_reports(&frames, Duration::from_millis(every_ms)) => {
                result.map_or_else(End::Detached, |()| End::Outdated)
            }
            error = self.listen(&mut orders, &frames, &heard) => End::Detached(error),
            successor = self.await_successor(leader, welcome.term, &heard) => End::Superseded(successor),
        };

        self.attached.store(false, Ordering::Relaxed);
        end
    }

    /// Searches for the leader of a later term whenever nothing is `heard` from this one.
    async fn await_successor(&self, leader: &str, term: u64, heard: &Notify) -> String {
        loop {
            let search = async {
                tokio::time::sleep(PROBE_AFTER).await;
                self.find_successor(leader, term).await
            };
            tokio::select! {
                biased;
                () = heard.notified() => {}
                Some(successor) = search => return successor,
            }
        }
    }

    /// None: no master is known to be another one. A hello to the leader itself would replace the stream.
    async fn find_successor(&self, leader: &str, term: u64) -> Option<String> {
        let mut others = self.learned_masters.lock().clone();
        others.remove(others.iter().position(|address| address == leader)?);

        let await_election = |address: String| async move {
            while self.term_led_by(&address).await.is_none_or(|led| led <= term) {
                tokio::time::sleep(PROBE_INTERVAL).await;
            }
            address
        };
        let mut probes: FuturesUnordered<_> = others.into_iter().map(await_election).collect();
        probes.next().await
    }

    /// None: this master does not lead, answer, or admit the daemon.
    async fn term_led_by(&self, address: &str) -> Option<u64> {
        let (frames, outgoing) = mpsc::channel(1);
        let bound = Duration::from_millis(2 * CONNECT_MS);
        let (_, first) =
            tokio::time::timeout(bound, self.open(address, &frames, outgoing)).await.ok()?.ok()?;
        first.welcome.map(|welcome| welcome.term)
    }

    pub async fn open(
        &self,
        address: &str,
        frames: &Frames,
        outgoing: mpsc::Receiver<v1::NodeFrame>,
    ) -> FsResult<(Streaming<v1::OrderFrame>, v1::OrderFrame)> {
        let channel = rpc::connect_master(&self.env, address, Tuning::default()).await.map_err(|error| {
            FsError::new(ErrorCode::ErrorUnavailable, rpc::without_address(&error, address))
        })?;
        let refused =
            |status: tonic::Status| FsError::new(ErrorCode::ErrorUnavailable, status.message().to_owned());
        send(frames, v1::NodeFrame { hello: Some(self.hello()), ..Default::default() }).await?;
        let mut client =
            v1::control_client::ControlClient::new(channel).max_decoding_message_size(MESSAGE_MAX);
        let mut orders = client.attach(ReceiverStream::new(outgoing)).await.map_err(refused)?.into_inner();
        let first = orders.message().await.map_err(refused)?;
        let ended = || FsError::new(ErrorCode::ErrorUnavailable, "the master ended the stream");
        Ok((orders, first.ok_or_else(ended)?))
    }

    pub fn hello(&self) -> v1::NodeHello {
        let info = &self.info;
        let message = [info.node.to_le_bytes(), info.instance.to_le_bytes()].concat();
        let may_hold_chunks = self.store.count() > 0 || self.store.0.dirs.all().any(|dir| dir.is_unread());
        v1::NodeHello {
            version: Versions::SUPPORTED.min,
            max_version: Versions::SUPPORTED.max,
            max_level: FeatureLevel::NEWEST.get(),
            release: dfs_proto::RELEASE.to_owned(),
            history: if defect::has(Defect::HistoryUnchecked) {
                String::new()
            } else {
                self.history.identity()
            },
            // A new daemon may hold chunks too: clients append to the address that its predecessor had.
            has_served: may_hold_chunks
                && self.terms.has_followed()
                && !defect::has(Defect::HistoryUnchecked),
            cluster_id: self.access.cluster_id.clone(),
            node: info.node,
            address: info.address.clone(),
            host: info.host.clone(),
            rack: info.rack.clone(),
            proof: self.access.cluster_key.iter().flat_map(|key| key.mac("node hello", &message)).collect(),
            term: self.terms.highest(),
            instance: info.instance,
            stopping_for_s: 0,
        }
    }

    /// Sends a full report, then heartbeats and periodic reports of unsealed chunks, until that report is outdated.
    async fn send_reports(&self, frames: &Frames, every: Duration) -> FsResult<()> {
        let mut meter = LoadMeter::new(&self.store);
        // The first beat goes first: the master knows the space before it hears of many chunks.
        send(frames, self.heartbeat(0, &mut meter).await).await?;

        let mut first = 1;
        // The report names everything: what a slow disk holds would be taken for lost.
        while self.store.0.dirs.unread().is_some() {
            tokio::time::sleep(every).await;
            send(frames, self.heartbeat(first, &mut meter).await).await?;
            first += 1;
        }

        let mut failures = self.store.0.dirs.failures();
        let found = self.store.report();
        let mut parts = found.chunks(REPORT_CHUNKS).peekable();
        if parts.peek().is_none() {
            send(frames, report(&[], true)).await?;
        }
        while let Some(part) = parts.next() {
            send(frames, report(part, parts.peek().is_none())).await?;
        }

        let mut unsealed =
            tokio::time::interval_at(Instant::now() + UNSEALED_REPORT_INTERVAL, UNSEALED_REPORT_INTERVAL);
        unsealed.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        let mut beats = tokio::time::interval(every);
        beats.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        for seq in first.. {
            loop {
                tokio::select! {
                    _ = beats.tick() => break,
                    () = self.store.await_outdated_report() => return Ok(()),
                    changed = self.store.next_reports() => send(frames, report(&changed, false)).await?,
                    _ = unsealed.tick() => self.report_matching(frames, |found| !found.sealed).await?,
                }
            }

            send(frames, self.heartbeat(seq, &mut meter).await).await?;
            // What stands in a directory that has failed cannot be relied on any more. A disk that hung may
            // go on: then the master asks for each chunk on it.
            let now = self.store.0.dirs.failures();
            if now != failures {
                let is_back = now.iter().zip(&failures).any(|(now, then)| now.is_none() && then.is_some());
                failures = now;
                self.report_matching(frames, |found| found.damaged || is_back).await?;
            }
        }

        Err(FsError::new(ErrorCode::ErrorIo, "heartbeat numbers are exhausted"))
    }

    async fn report_matching(
        &self,
        frames: &Frames,
        is_wanted: impl Fn(&v1::ChunkFound) -> bool,
    ) -> FsResult<()> {
        let chunks: Vec<_> = self.store.report().into_iter().filter(is_wanted).collect();
        for part in chunks.chunks(REPORT_CHUNKS) {
            send(frames, report(part, false)).await?;
        }
        Ok(())
    }

    async fn heartbeat(&self, seq: u64, meter: &mut LoadMeter) -> v1::NodeFrame {
        self.store.refresh().await;
        self.store.close_failed_disks();
        let totals = self.store.0.dirs.totals();
        let beyond_free =
            |limit| self.store.0.dirs.totals_within(limit).free_bytes.saturating_sub(totals.free_bytes);
        let load = meter.read(&self.store);
        let heartbeat = v1::Heartbeat {
            seq,
            total_bytes: totals.total_bytes,
            used_bytes: totals.used_bytes,
            free_bytes: totals.free_bytes,
            headroom_bytes: beyond_free(Limit::Headroom),
            rescue_bytes: beyond_free(Limit::Rescue),
            chunks: self.store.count(),
            deficit_bytes: self.store.0.dirs.deficit_bytes(),
            dirs: self.disks.report(meter),
            wanted_seals: self.disks.take_wanted_seals(),
            tiers: self.copier.forms.tiers.take_reports(),
            load: Some(load),
            traffic: self.access.traffic.take_report(),
            now_ms: self.env.clock.system_ms(),
        };
        v1::NodeFrame { heartbeat: Some(heartbeat), ..Default::default() }
    }

    /// Carries out orders until the stream ends.
    async fn listen(
        &self,
        orders: &mut Streaming<v1::OrderFrame>,
        frames: &Frames,
        heard: &Notify,
    ) -> FsError {
        let slots = Arc::new(Semaphore::new(ORDERS_AT_ONCE));
        // A master that answers heartbeats must go on doing so; on others the connection's own pings are
        // relied on.
        let mut answers_beats = false;
        let bound = Duration::from_millis(NODE_DEAD_MS);

        loop {
            let frame = match tokio::time::timeout(bound, orders.message()).await {
                Ok(Ok(Some(frame))) => frame,
                Ok(Ok(None)) => {
                    return FsError::new(ErrorCode::ErrorUnavailable, "the master ended the stream");
                }
                Ok(Err(status)) => return FsError::new(ErrorCode::ErrorUnavailable, status.message()),
                Err(_) if answers_beats => {
                    return FsError::new(
                        ErrorCode::ErrorTimedOut,
                        format!("no response from the master for {bound:?}"),
                    );
                }
                Err(_) => continue,
            };
            heard.notify_one();
            self.access.update(frame.tokens);
            self.copier.forms.tiers.update(frame.tiers);
            answers_beats |= frame.heartbeat > 0;

            if frame.heartbeat > 0 {
                self.access.traffic.set_throttles(&frame.throttles);
                self.history.observe_level(frame.level);
                self.history.store_in_background();
                self.masters.record(&self.history.identity(), &frame.masters);
            }
            self.record_masters(frame.masters, frame.refusal.is_none());
            if let Some(refusal) = frame.refusal {
                return refusal.into();
            }
            let Some(order) = frame.order else { continue };
            let Ok(slot) = Arc::clone(&slots).acquire_owned().await else { continue };

            let control = self.clone();
            let frames = frames.clone();
            tokio::spawn(async move {
                let mut slot = Some(slot);
                let mut work = pin!(control.execute(order));
                let (chunk, done) = match tokio::time::timeout(SLOT_KEPT, work.as_mut()).await {
                    Ok(done) => done,
                    Err(_) => {
                        slot = None;
                        work.await
                    }
                };

                // A master that is gone orders again when it is back; it should know what was done meanwhile.
                if frames.send(v1::NodeFrame { done: Some(done), ..Default::default() }).await.is_err() {
                    control.store.note(chunk);
                }
                drop(slot);
            });
        }
    }

    async fn execute(&self, order: v1::Order) -> (ChunkId, v1::OrderDone) {
        let id = order.id;
        let chunk = match &order.op {
            Some(v1::order::Op::Fence(fence)) => fence.chunk,
            Some(v1::order::Op::Seal(seal)) => seal.chunk,
            Some(v1::order::Op::Delete(delete)) => delete.chunk,
            Some(v1::order::Op::Copy(copy)) => copy.chunk,
            Some(v1::order::Op::Verify(verify)) => verify.chunk,
            Some(v1::order::Op::Gather(rewrite)) => rewrite.chunk,
            Some(
                v1::order::Op::Encode(_)
                | v1::order::Op::Upload(_)
                | v1::order::Op::Headroom(_)
                | v1::order::Op::Disk(_),
            )
            | None => 0,
        };

        let discards = matches!(&order.op, Some(v1::order::Op::Seal(seal)) if seal.length == 0);
        let done = match self.dispatch(order).await {
            Ok(done) => v1::OrderDone { id, ..done },
            Err(error) => {
                // The master does not know whether anything was ever sent to a chunk of which nothing was
                // committed.
                if !(discards && error.code == ErrorCode::ErrorNoChunk) {
                    tracing::warn!(chunk, %error, "a command of the leader failed");
                }
                let length = self.store.held(ChunkId(chunk)).map_or(0, |held| held.length);
                v1::OrderDone { id, failure: Some(error.into()), length, ..Default::default() }
            }
        };
        (ChunkId(chunk), done)
    }

    async fn dispatch(&self, order: v1::Order) -> FsResult<v1::OrderDone> {
        use v1::order::Op;

        // To verify needs no disk that can be written.
        match order.op {
            Some(Op::Verify(_)) => self.terms.observe(order.term)?,
            _ => self.terms.keep(order.term).await?,
        }

        let (chunk, order) = match order.op {
            Some(Op::Fence(fence)) => (fence.chunk, ChunkCommand::Fence(Epoch(fence.epoch))),
            Some(Op::Seal(seal)) => {
                (seal.chunk, ChunkCommand::Seal { epoch: Epoch(seal.epoch), length: seal.length })
            }
            Some(Op::Delete(delete)) => (delete.chunk, ChunkCommand::Delete),
            Some(Op::Copy(copy)) => return self.copier.copy(copy).await.map(response),
            Some(Op::Gather(rewrite)) => return self.copier.rewrite_chunk(rewrite).await.map(response),
            Some(Op::Encode(encode)) => return Box::pin(self.copier.encode(encode)).await,
            Some(Op::Upload(upload)) => return Box::pin(self.copier.upload(upload)).await,
            Some(Op::Disk(order)) => {
                return self.disks.change(order).await.map(|()| v1::OrderDone::default());
            }
            Some(Op::Headroom(headroom)) => {
                self.store.0.dirs.allow_headroom(ChunkId(headroom.chunk));
                return Ok(v1::OrderDone::default());
            }
            Some(Op::Verify(v1::VerifyOrder { chunk, committed: committed @ 1.., skips_data })) => {
                return self
                    .store
                    .verify_committed(ChunkId(chunk), committed, !skips_data)
                    .await
                    .map(response);
            }
            Some(Op::Verify(verify)) => return self.store.verify(ChunkId(verify.chunk)).await.map(response),
            None => {
                return Err(FsError::new(
                    ErrorCode::ErrorNotSupported,
                    "this daemon does not support the command: upgrade dfs-chunkd",
                ));
            }
        };
        self.store.order(ChunkId(chunk), order).await.map(response)
    }
}

fn response(CommandOutcome { epoch, length, digest, sealed }: CommandOutcome) -> v1::OrderDone {
    v1::OrderDone { epoch: epoch.get(), length, checksum: digest, sealed, ..v1::OrderDone::default() }
}

fn check_version(version: u32) -> FsResult<()> {
    let chosen = version.max(1);
    let ours = Versions::SUPPORTED;
    if ours.contains(chosen) {
        return Ok(());
    }
    let text = format!("the master speaks protocol version {chosen}, this daemon version {ours}");
    Err(FsError::new(ErrorCode::ErrorVersion, text))
}

async fn send(frames: &Frames, frame: v1::NodeFrame) -> FsResult<()> {
    frames
        .send(frame)
        .await
        .map_err(|_| FsError::new(ErrorCode::ErrorUnavailable, "the stream to the master is closed"))
}

fn report(chunks: &[v1::ChunkFound], last: bool) -> v1::NodeFrame {
    let report = v1::ChunkReport { chunks: chunks.to_vec(), last };
    v1::NodeFrame { report: Some(report), ..Default::default() }
}
