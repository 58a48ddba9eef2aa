//! Connection task: connects to the leader, sends queued requests, delivers answers, and reconnects when the
//! stream breaks.

use super::leader_discovery::LeaderDiscovery;
use super::requests::named_leader;
use super::shared::Shared;
use dfs_proto::v1::session_client::SessionClient;
use dfs_proto::v1::{ClientFrame, ErrorCode, MasterFrame};
use dfs_proto::{FeatureLevel, FsError, Versions, limits};
use dfs_transport::rpc::{self, Tuning};
use dfs_transport::tls::renewal::renew_if_expired;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior, timeout};
use tonic::Streaming;
use tonic::transport::Channel;

/// How long a master may take to welcome a session. A new session goes through the Raft log.
const WELCOME: Duration = Duration::from_secs(5);
/// The client drops a master that sends nothing, not even keep-alives, for this long. It is counted in
/// ticks: while the client does not run, it asks nothing and reads nothing.
const SILENCE: Duration = Duration::from_millis(2 * limits::KEEP_ALIVE_MS + 1_000);
/// How often the connection task checks for silence and due keep-alives.
const TICK: Duration = Duration::from_millis(500);
/// How long the client waits for an address before it also dials the next one. An address that does not
/// answer, such as a machine that is off, must not cost a whole connection time-out.
const STAGGER: Duration = Duration::from_millis(250);
/// A stream that ended sooner is not replaced at once.
const SHORT: Duration = Duration::from_secs(1);

/// A dial counts as failed after `DIAL`, so that a new one soon finds a network that is back. But it goes on
/// until `SLOW_DIAL`: on a saturated link or processor, no handshake is quicker.
const DIAL: Duration = Duration::from_millis(limits::CONNECT_MS);
const SLOW_DIAL: Duration = Duration::from_secs(10);

/// Dials that have taken longer than [`DIAL`].
#[derive(Default)]
struct SlowDials(FuturesUnordered<BoxFuture<'static, (String, std::io::Result<Channel>)>>);

impl SlowDials {
    /// Takes over a dial, and returns the failure to report meanwhile.
    fn keep(&self, address: String, dial: BoxFuture<'static, std::io::Result<Channel>>) -> std::io::Error {
        let text = format!("{address}: no answer within {DIAL:?}");
        self.0.push(dial.map(|dialled| (address, dialled)).boxed());
        std::io::Error::new(std::io::ErrorKind::TimedOut, text)
    }

    /// Waits until one succeeds. Their failures have been reported already.
    async fn connected(&mut self) -> (String, Channel) {
        while let Some((address, dialled)) = self.0.next().await {
            if let Ok(channel) = dialled {
                return (address, channel);
            }
        }
        std::future::pending().await
    }
}

/// How an attempt or a stream ended.
enum End {
    /// The client closed the session.
    Closed,
    /// The dial failed. The error names the address.
    Unreachable(std::io::Error),
    /// The attempt failed, or the stream broke.
    Failed(String),
    /// The master refused the session. `leader`: the address that it redirects to.
    Refused { error: FsError, leader: Option<String> },
    /// The leader serves at a feature level that this client does not support.
    LevelTooLow(FsError),
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Closed => f.write_str("closed"),
            Self::Unreachable(cause) => cause.fmt(f),
            Self::Failed(cause) => f.write_str(cause),
            Self::Refused { error, .. } | Self::LevelTooLow(error) => error.fmt(f),
        }
    }
}

/// Keeps the session connected until it is closed or permanently refused.
pub(super) async fn run(shared: Arc<Shared>) {
    let mut discovery = LeaderDiscovery::new(shared.masters.clone());
    // A session that is taken over knows its leader, and its mount is paused: it must not wait for a disk.
    let leader = shared.state().connection.leader.clone();
    let further = if leader.is_empty() { shared.known_masters.load().await } else { vec![leader] };
    discovery.learn(&further);

    let mut closed = shared.closed.subscribe();
    let mut suspended = shared.suspended.subscribe();
    let mut slow_dials = SlowDials::default();
    loop {
        if *suspended.borrow() {
            slow_dials.0.clear();
            discovery.prefer(&shared.state().connection.leader);
        }
        tokio::select! {
            biased;
            _ = closed.wait_for(|closed| *closed) => return shared.finish(),
            _ = suspended.wait_for(|suspended| !suspended) => {}
        }

        let (address, pause) = discovery.next(shared.env.random());
        let attempt = async {
            let dialled = match timeout(pause, slow_dials.connected()).await {
                Ok(connected) => Ok(connected),
                Err(_) => {
                    renew_if_expired(&shared.env, &shared.known_masters).await;
                    dial(&shared, address, &mut discovery, &mut slow_dials).await
                }
            };
            match dialled {
                Ok((address, channel)) => {
                    slow_dials.0.clear();
                    let end = attempt(&shared, &address, channel, &mut discovery).await;
                    (address, end)
                }
                Err(ended) => ended,
            }
        };

        let (address, end) = tokio::select! {
            biased;
            _ = closed.wait_for(|closed| *closed) => return shared.finish(),
            _ = suspended.changed() => continue,
            end = attempt => end,
        };

        match end {
            End::Closed => return shared.finish(),
            End::LevelTooLow(error) => return shared.fail_permanently(&error),
            End::Unreachable(cause) => {
                tracing::debug!(%address, %cause, "no session with this master");
                discovery.dial_failed(&address, &cause);
            }
            End::Failed(cause) => {
                tracing::debug!(%address, %cause, "no session with this master");
                discovery.failed(&address, cause);
            }
            End::Refused { error, .. } if error.code == ErrorCode::ErrorSessionExpired => {
                // The masters forget a closed session's answers, so its requests must not be sent again.
                if shared.state().lifecycle.may_be_closed {
                    return shared.finish();
                }

                tracing::warn!(%address, "the session expired; opening a new one");
                shared.expired();
                discovery.refused(&address, error, None);
            }
            End::Refused { error, leader } => {
                tracing::debug!(%address, %error, ?leader, "the master refused the session");
                discovery.refused(&address, error, leader);
            }
        }

        shared.disconnected(discovery.causes());
        if let Some(error) = discovery.permanent_refusal() {
            // Before the first session, the caller of `connect` reports the error.
            if discovery.had_session() {
                tracing::error!(%error, "every master refuses this client; all further operations fail");
            }
            return shared.fail_permanently(&error);
        }
    }
}

/// Dials an address, and other masters if that one is slow or fails. Returns the first established
/// connection, or the last failure.
async fn dial(
    shared: &Arc<Shared>,
    first: String,
    discovery: &mut LeaderDiscovery,
    slow_dials: &mut SlowDials,
) -> Result<(String, Channel), (String, End)> {
    let connect = |address: String| async move {
        let env = shared.env.clone();
        let target = address.clone();
        let tuning = Tuning { connect: SLOW_DIAL, ..Tuning::default() };
        let mut dial = async move { rpc::connect_master(&env, &target, tuning).await }.boxed();
        (address, timeout(DIAL, &mut dial).await.map_err(|_| dial))
    };

    let mut others = discovery.others(&first).into_iter();
    let mut dials = FuturesUnordered::from_iter([connect(first)]);
    loop {
        let ended = tokio::select! {
            biased;
            ended = dials.next() => ended,
            connected = slow_dials.connected() => return Ok(connected),
            () = tokio::time::sleep(STAGGER), if others.len() > 0 => None,
        };
        let ended = ended.map(|(address, in_time)| {
            let dialled =
                in_time.unwrap_or_else(|unfinished| Err(slow_dials.keep(address.clone(), unfinished)));
            (address, dialled)
        });

        match ended {
            Some((address, Ok(channel))) => return Ok((address, channel)),
            Some((address, Err(cause))) if dials.is_empty() && others.len() == 0 => {
                let end = match untrusted(&address, &cause) {
                    Some(error) => End::Refused { error, leader: None },
                    None => End::Unreachable(cause),
                };
                return Err((address, end));
            }
            Some((address, Err(cause))) => match untrusted(&address, &cause) {
                Some(error) => discovery.refused(&address, error, None),
                None => discovery.dial_failed(&address, &cause),
            },
            None => {}
        }
        dials.extend(others.next().map(connect));
    }
}

/// The refusal, if a dial failed because the credential does not trust the server.
fn untrusted(address: &str, error: &std::io::Error) -> Option<FsError> {
    (error.kind() == std::io::ErrorKind::PermissionDenied)
        .then(|| FsError::new(ErrorCode::ErrorNotPermitted, rpc::without_address(error, address)))
}

/// One connection, from its first frame to its end.
async fn attempt(
    shared: &Arc<Shared>,
    address: &str,
    channel: Channel,
    discovery: &mut LeaderDiscovery,
) -> End {
    if let Err(cause) = shared.known_masters.check_address(address).await {
        return End::Failed(cause.to_string());
    }

    let mut client = SessionClient::new(channel)
        .max_decoding_message_size(limits::MESSAGE_MAX)
        .max_encoding_message_size(limits::SESSION_MESSAGE_MAX);
    let outbound = Outbound::new(shared);
    let opening = async {
        let mut stream = client.attach(outbound).await?.into_inner();
        let first = stream.message().await?;
        Ok::<_, tonic::Status>((stream, first))
    };

    let (stream, first) = match timeout(WELCOME, opening).await {
        Ok(Ok((stream, Some(first)))) => (stream, first),
        Ok(Ok((_, None))) => return End::Failed("closed the stream without a response".to_owned()),
        Ok(Err(status)) => {
            let code = match status.code() {
                tonic::Code::PermissionDenied => ErrorCode::ErrorAccess,
                tonic::Code::Unauthenticated => ErrorCode::ErrorNotPermitted,
                _ => return End::Failed(rpc::root_cause(&status)),
            };
            return End::Refused { error: FsError::new(code, status.message()), leader: None };
        }
        Err(_) => return End::Failed(format!("connected, but no welcome within {WELCOME:?}")),
    };

    if let Err(cause) = shared.check_history(&first) {
        // Everything that this master says is stale, including that the session is unknown. Log that once,
        // not every second.
        if discovery.should_log_outdated(address) {
            tracing::warn!(%address, %cause, "ignoring this master");
        }
        return End::Failed(cause.to_string());
    }

    if let Err(cause) = shared.check_first_leader(address, &first) {
        return End::Failed(cause.to_string());
    }

    let history = first.history.clone();
    if first.welcome.is_some() {
        discovery.learn(&first.masters);
        shared.known_masters.record(&history, &first.masters);
        // A short command may exit as soon as it has its first session.
        if shared.session.borrow().get() == 0 {
            shared.known_masters.flush().await;
        }
    } else {
        discovery.merge_masters(&first.masters);
        shared.known_masters.note_referral(address, [&first.leader].into_iter().chain(&first.masters));
    }

    if let Err(end) = accept(shared, address, first) {
        return end;
    }

    let began = Instant::now();
    tracing::info!(%address, "connected to the leading master");
    let end = serve(shared, stream, &history, discovery).await;
    if !matches!(end, End::Closed) && !*shared.suspended.borrow() {
        tracing::warn!(%address, %end, "the connection to the master broke; looking for the leader");
    }
    discovery.lost(began.elapsed() < SHORT);
    end
}

/// The first frame: a welcome or a refusal.
fn accept(shared: &Arc<Shared>, address: &str, first: MasterFrame) -> Result<(), End> {
    refusal(&first)?;
    let Some(welcome) = &first.welcome else {
        return Err(End::Failed("sent neither a welcome nor a refusal".to_owned()));
    };

    if !Versions::SUPPORTED.contains(welcome.version) {
        let text = format!(
            "the master speaks protocol version {}, this client {}",
            welcome.version,
            Versions::SUPPORTED
        );
        return Err(End::Refused { error: FsError::new(ErrorCode::ErrorVersion, text), leader: None });
    }

    FeatureLevel::of(welcome.level).check_cluster().map_err(End::LevelTooLow)?;

    shared
        .take_welcome(address, welcome, first.history.clone())
        .map_err(|error| End::Refused { error, leader: None })?;
    shared.received(first);
    Ok(())
}

fn refusal(frame: &MasterFrame) -> Result<(), End> {
    match &frame.refusal {
        Some(failure) => {
            Err(End::Refused { error: FsError::from(failure.clone()), leader: named_leader(frame) })
        }
        None => Ok(()),
    }
}

/// A welcomed stream, until it ends.
async fn serve(
    shared: &Arc<Shared>,
    mut stream: Streaming<MasterFrame>,
    history: &str,
    discovery: &mut LeaderDiscovery,
) -> End {
    let mut last_frame_at = Instant::now();
    let mut last_request_at = last_frame_at;
    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut silent_ticks = 0;
    loop {
        tokio::select! {
            frame = stream.message() => match frame {
                Ok(Some(frame)) => {
                    last_frame_at = Instant::now();
                    silent_ticks = 0;
                    discovery.learn(&frame.masters);
                    shared.level.fetch_max(frame.level, Ordering::Relaxed);
                    shared.uses_trash.fetch_or(frame.uses_trash, Ordering::Relaxed);
                    shared.encrypts.fetch_or(frame.encrypts, Ordering::Relaxed);
                    if let Err(refused) = refusal(&frame) {
                        return refused;
                    }
                    shared.known_masters.record(history, &frame.masters);
                    if shared.received(frame) {
                        return End::Failed("the master lost leadership".to_owned());
                    }
                }
                Ok(None) if shared.goodbye_sent() => return End::Closed,
                Ok(None) => return End::Failed("the master closed the stream".to_owned()),
                Err(status) => return End::Failed(rpc::root_cause(&status)),
            },
            _ = tick.tick() => {
                silent_ticks += 1;
                if TICK * silent_ticks > SILENCE {
                    return End::Failed(format!("the master was silent for {:?}", last_frame_at.elapsed()));
                }
                let is_due = last_request_at.elapsed() >= shared.keep_alive_interval();
                if is_due || shared.monitoring.has_report() {
                    last_request_at = Instant::now();
                    shared.keep_alive();
                }
            }
        }
    }
}

/// The outbound half of a stream. The connection polls for a frame when it can send one, and the frame takes
/// everything that is queued. Batches thus form without an extra task, and without a timer unless no caller
/// waits.
struct Outbound {
    shared: Arc<Shared>,
    stream: u64,
    hello: Option<ClientFrame>,
}

impl Outbound {
    fn new(shared: &Arc<Shared>) -> Self {
        let (stream, hello) = shared.hello();
        let hello = ClientFrame {
            hello: Some(hello),
            now_ms: shared.env.clock.system_ms(),
            ..ClientFrame::default()
        };
        Self { shared: Arc::clone(shared), stream, hello: Some(hello) }
    }
}

impl futures::Stream for Outbound {
    type Item = ClientFrame;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<ClientFrame>> {
        if let Some(hello) = self.hello.take() {
            return Poll::Ready(Some(hello));
        }

        let mut state = self.shared.state();
        if state.connection.stream != self.stream || state.lifecycle.goodbye_sent() {
            return Poll::Ready(None);
        }

        // The connection also polls whenever it has capacity. That must not end the current batch.
        let waits = state.connection.is_batching && !state.connection.is_urgent;
        let frame = if waits { None } else { state.frame(self.shared.env.clock.boot()) };
        match frame {
            Some(mut frame) => {
                state.connection.batch_began = None;
                if frame.keep_alive != 0 {
                    frame.now_ms = self.shared.env.clock.system_ms();
                    frame.activity = self.shared.monitoring.take_report();
                    frame.waits = self.shared.monitoring.unreported_waits.take();
                }
                Poll::Ready(Some(frame))
            }
            None => {
                state.connection.is_urgent = false;
                state.connection.waker = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}
