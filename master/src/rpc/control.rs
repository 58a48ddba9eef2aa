//! The Control service: chunk daemons register, send heartbeats and chunk reports, and receive orders.
//!
//! As for sessions, one future per stream reads, works and writes. It *is* the response stream, and the
//! connection polls it. The report queue bounds the input, and the order queue bounds the output.

use super::{HELLO_WAIT, identify};
use crate::chunks::maintenance;
use crate::chunks::manager::ChunkManager;
use crate::chunks::nodes::{self, Attached};
use crate::chunks::nodes::{admission, disks};
use crate::chunks::reports::ReportQueue;
use crate::chunks::seal::moved_daemons;
use crate::leader::context::MasterContext;
use crate::leader::supervisor::Supervisor;
use crate::leader::{LeaderError, LeaderResult, refusals, store_failed};
use crate::state;
use crate::subsystems::Subsystems;
use crate::time::vote::Server;
use dfs_env::LogRateLimit;
use dfs_proto::limits::HEARTBEAT_MS;
use dfs_proto::v1::{self, ErrorCode, NodeFrame, NodeHello, NodeRow, NodeWelcome, Order, OrderFrame, system};
use dfs_proto::{FeatureLevel, FsError, NodeId, Versions};
use dfs_transport::rpc::IdentifiedPeer;
use futures::Stream;
use std::pin::Pin;
use std::sync::Arc;
use tokio::sync::{mpsc, watch};
use tonic::{Request, Response, Status, Streaming};

/// Answers `Control`.
pub struct ControlService {
    supervisor: Arc<Supervisor<Subsystems>>,
}

impl ControlService {
    pub fn new(supervisor: Arc<Supervisor<Subsystems>>) -> Self {
        Self { supervisor }
    }
}

type Frames = Pin<Box<dyn Stream<Item = Result<OrderFrame, Status>> + Send>>;

#[tonic::async_trait]
impl v1::control_server::Control for ControlService {
    type AttachStream = Frames;

    async fn attach(&self, request: Request<Streaming<NodeFrame>>) -> Result<Response<Frames>, Status> {
        let peer = IdentifiedPeer::of(request.extensions());
        let start = Stage::Hello(Arc::clone(&self.supervisor), peer, Box::new(request.into_inner()));
        let frames = futures::stream::unfold(start, |stage| async move {
            match stage {
                Stage::Hello(supervisor, peer, inbound) => hello(supervisor, &peer, *inbound).await,
                Stage::Attached(mut link) => {
                    let frame = link.next_frame().await?.map(|frame| link.with_tiers(frame));
                    let over = frame.as_ref().map_or(true, |frame| frame.refusal.is_some());
                    Some((frame, if over { Stage::Over } else { Stage::Attached(link) }))
                }
                Stage::Over => None,
            }
        });
        Ok(Response::new(Box::pin(frames)))
    }
}

enum Stage {
    Hello(Arc<Supervisor<Subsystems>>, IdentifiedPeer, Box<Streaming<NodeFrame>>),
    Attached(Box<NodeLink>),
    Over,
}

type Step = (Result<OrderFrame, Status>, Stage);

fn refusal(master: &MasterContext, refusal: LeaderError) -> OrderFrame {
    let (failure, leader) = match refusal.into_failure() {
        Err(gone) => (gone.failure(), gone.leader),
        Ok(error) => (error.into(), String::new()),
    };
    OrderFrame { refusal: Some(failure), leader, masters: master.node.voters(), ..OrderFrame::default() }
}

async fn hello(
    supervisor: Arc<Supervisor<Subsystems>>,
    peer: &IdentifiedPeer,
    mut inbound: Streaming<NodeFrame>,
) -> Option<Step> {
    let hello = match tokio::time::timeout(HELLO_WAIT, inbound.message()).await {
        Ok(Ok(Some(NodeFrame { hello: Some(hello), .. }))) => hello,
        Ok(Ok(Some(_))) => {
            return Some((Err(Status::invalid_argument("the first frame must be a hello")), Stage::Over));
        }
        Ok(Ok(None) | Err(_)) => return None,
        Err(_) => return Some((Err(Status::deadline_exceeded("no hello")), Stage::Over)),
    };

    let node = hello.node;
    Some(
        admit(&supervisor, peer, hello, inbound)
            .await
            .unwrap_or_else(|why| refuse(&supervisor.master, node, why)),
    )
}

fn refuse(master: &MasterContext, node: u64, why: LeaderError) -> Step {
    if let LeaderError::Failed(error) = &why {
        static REFUSED: LogRateLimit = LogRateLimit::new();
        if let Some(unsaid) = REFUSED.now() {
            tracing::warn!(node = format_args!("{node:016x}"), %error, unsaid, "a chunk daemon was refused");
        }
    }
    (Ok(refusal(master, why)), Stage::Over)
}

/// Authenticates a daemon, and registers it if it is new or has moved.
async fn admit(
    supervisor: &Supervisor<Subsystems>,
    peer: &IdentifiedPeer,
    hello: NodeHello,
    inbound: Streaming<NodeFrame>,
) -> LeaderResult<Step> {
    let master = &supervisor.master;
    let version = check(master, &hello, peer)?;
    let term = supervisor.begun_term().await?;
    let manager = Arc::clone(&term.chunks);
    let mut authenticated =
        identify(master, peer)?.map(|identity| (identity.id, term.access.policy.subscribe()));
    let id = NodeId(hello.node);
    manager.nodes.admit(id, hello.instance)?;

    let known = state::node(&*manager.kv(), id)
        .map_err(|error| store_failed("reading a chunk daemon's row", &error))?;
    admission::check(&manager, &hello, known.is_some())
        .inspect_err(|error| manager.refusals.add(&hello, error, manager.now()))?;

    let mut frame = OrderFrame {
        welcome: Some(NodeWelcome { term: manager.leader.number, heartbeat_ms: HEARTBEAT_MS }),
        level: master.level()?.get(),
        version,
        history: manager.leader.history.clone(),
        tokens: authenticated.as_mut().map(|(_, policy)| policy.borrow_and_update().clone()),
        ..OrderFrame::default()
    };

    if hello.stopping_for_s > 0 {
        maintenance::begin_for_stop(&manager, &hello).await?;
        frame.stop_is_noted = true;
        return Ok((Ok(frame), Stage::Over));
    }

    moved_daemons::fence_chunks(&manager, &hello, known.as_ref()).await?;
    let row = register(&manager, &hello, known).await?;
    // Another process may have come in between.
    manager.nodes.admit(id, hello.instance)?;
    tracing::info!(node = nodes::hex(id), address = row.address, "a chunk daemon attached");
    manager.refusals.clear(&row.address, manager.now());

    let max_level = FeatureLevel::of(hello.max_level);
    let Attached { generation, orders } = manager.nodes.attach(row, hello.instance, max_level);
    manager.nodes.set_release(id, &hello.release);
    let ended = manager.leader.ended();
    manager.repairs.returned(id);
    frame.masters = master.node.voters();
    // The daemon may know this master by another name than the one in that list.
    frame.leader = master.node.leadership().borrow().leader.clone().unwrap_or_default();

    let link = NodeLink {
        reports: ReportQueue::new(Arc::clone(&manager), id, generation),
        manager,
        node: id,
        server: Server::daemon(&hello.address, &hello.host),
        authenticated,
        max_level,
        generation,
        inbound,
        orders,
        ended,
        tiers_version: 0,
        throttles: Vec::new(),
    };
    Ok((Ok(frame), Stage::Attached(Box::new(link))))
}

/// Writes the daemon's row, unless `known` is up to date.
async fn register(
    manager: &ChunkManager,
    hello: &NodeHello,
    known: Option<NodeRow>,
) -> LeaderResult<NodeRow> {
    let NodeHello { node, address, host, rack, .. } = hello.clone();
    let before = known.clone().unwrap_or_default();
    let row = NodeRow { node, address: address.clone(), host: host.clone(), rack: rack.clone(), ..before };
    if known.as_ref() != Some(&row) {
        manager
            .leader
            .master
            .system(system::Op::RegisterNode(v1::RegisterNode { node, address, host, rack }))
            .await?;
    }
    Ok(row)
}

/// Authenticates a daemon; the negotiated protocol version.
fn check(master: &MasterContext, hello: &NodeHello, peer: &IdentifiedPeer) -> Result<u32, FsError> {
    let offered = Versions::offered(hello.version, hello.max_version);
    let ours = Versions::SUPPORTED;
    let Some(version) = ours.negotiate(offered) else {
        let text = format!("the daemon speaks protocol version {offered}, this master version {ours}");
        return Err(FsError::new(ErrorCode::ErrorVersion, text));
    };

    if hello.cluster_id != master.cluster_id {
        return Err(FsError::new(
            ErrorCode::ErrorWrongCluster,
            format!("the daemon belongs to cluster {}, this is {}", hello.cluster_id, master.cluster_id),
        ));
    }

    let mut message = hello.node.to_le_bytes().to_vec();
    message.extend(hello.instance.to_le_bytes());
    if peer.subject(true).is_err() && !master.key.verify("node hello", &message, &hello.proof) {
        let text = "the daemon does not have this cluster's key";
        master.refusals.add(refusals::actor_of(peer), refusals::UNAUTHENTICATED, text);
        return Err(FsError::new(ErrorCode::ErrorBadToken, text));
    }
    if hello.node == 0 || hello.address.is_empty() {
        return Err(FsError::new(ErrorCode::ErrorInvalid, "the daemon has no node id or no address"));
    }
    Ok(version)
}

/// One daemon's stream.
struct NodeLink {
    manager: Arc<ChunkManager>,
    node: NodeId,
    server: Server,
    /// The identity of a daemon with a credential, and the policy that it is sent.
    authenticated: Option<(u64, watch::Receiver<v1::TokenPolicy>)>,
    max_level: FeatureLevel,
    generation: u64,
    inbound: Streaming<NodeFrame>,
    orders: mpsc::Receiver<Order>,
    ended: watch::Receiver<bool>,
    reports: ReportQueue,
    /// The version of the tiers' row that it has been sent.
    tiers_version: u64,
    /// For the answer to the last heartbeat.
    throttles: Vec<v1::IdentityThrottle>,
}

impl Drop for NodeLink {
    fn drop(&mut self) {
        self.manager.nodes.detach(self.node, self.generation);
    }
}

impl NodeLink {
    fn is_barred(&self) -> bool {
        self.authenticated
            .as_ref()
            .is_some_and(|(id, policy)| policy.borrow().barred.binary_search(id).is_ok())
    }

    /// Adds the tiers and their keys to a frame, if they have changed. A revoked daemon that stays silent
    /// must not get new keys.
    fn with_tiers(&mut self, frame: OrderFrame) -> OrderFrame {
        let tiers = if self.is_barred() {
            None
        } else {
            crate::chunks::tiers::announce(&self.manager, &mut self.tiers_version)
        };
        OrderFrame { tiers, ..frame }
    }

    /// The next frame to send; None ends the stream.
    async fn next_frame(&mut self) -> Option<Result<OrderFrame, Status>> {
        loop {
            let frame = tokio::select! {
                biased;
                _ = self.ended.wait_for(|ended| *ended) => {
                    let master = &self.manager.leader.master;
                    return Some(Ok(refusal(master, LeaderError::NotLeading(master.leader()))));
                }
                order = self.orders.recv() => {
                    // Without a sender left a newer stream of this daemon has taken over.
                    return order.map(|order| Ok(OrderFrame { order: Some(order), ..OrderFrame::default() }));
                }
                () = self.reports.failed() => return None,
                frame = self.inbound.message() => frame,
            };

            match frame {
                Ok(Some(frame)) => match self.accept(frame).await {
                    Ok(Some(heartbeat)) => {
                        // A daemon that attached while the level was being raised is refused when it
                        // reconnects.
                        let level = self
                            .manager
                            .leader
                            .master
                            .level()
                            .ok()
                            .filter(|level| *level <= self.max_level)?
                            .get();

                        let masters = self.manager.leader.master.node.voters();
                        let tokens = self.authenticated.as_mut().and_then(|(_, policy)| {
                            let policy = policy.borrow_and_update();
                            policy.has_changed().then(|| policy.clone())
                        });

                        return Some(Ok(OrderFrame {
                            heartbeat,
                            masters,
                            level,
                            tokens,
                            throttles: std::mem::take(&mut self.throttles),
                            ..OrderFrame::default()
                        }));
                    }
                    Ok(None) => {}
                    Err(Over) => return None,
                },
                Ok(None) => {
                    tracing::info!(node = nodes::hex(self.node), "a chunk daemon detached");
                    return None;
                }
                Err(status) => {
                    tracing::info!(
                        node = nodes::hex(self.node),
                        error = status.message(),
                        "a chunk daemon is gone"
                    );
                    return None;
                }
            }
        }
    }

    /// Handles one frame. Returns the number of the heartbeat to answer.
    async fn accept(&mut self, frame: NodeFrame) -> Result<Option<u64>, Over> {
        if self.is_barred() {
            return Err(Over);
        }

        if let Some(heartbeat) = &frame.heartbeat {
            let clock = &self.manager.leader.master.clock;
            clock.record(&self.server, heartbeat.now_ms);
            self.manager.nodes.set_rejects_tokens(self.node, clock.is_past_new_tokens(heartbeat.now_ms));
            self.manager.tiers.readability().record_reports(self.node, &heartbeat.tiers, self.manager.now());
            disks::seal_wanted(&self.manager, self.node, &heartbeat.wanted_seals);
            self.throttles =
                self.manager.leader.rates.count_traffic(self.node, &heartbeat.traffic, self.manager.now());
        }

        let seq = frame.heartbeat.as_ref().map(|heartbeat| heartbeat.seq);
        if !self.manager.nodes.seen(self.node, self.generation, frame.heartbeat) {
            return Err(Over);
        }

        if let Some(done) = frame.done {
            self.manager.nodes.done(self.node, self.generation, done);
        }
        if let Some(report) = frame.report {
            self.reports.accept(report).await.ok_or(Over)?;
        }

        // A daemon sends a full chunk report only when it reconnects.
        if self.reports.is_complete() && self.manager.tasks.wants_report(self.node) {
            return Err(Over);
        }
        Ok(seq)
    }
}

/// Ends the stream: a newer one of the same daemon has taken over, or the daemon must resend its chunk
/// report.
struct Over;
