//! The Session service: the client handshake, which opens or resumes a session. `session_stream.rs` serves
//! the requests that follow.

use super::session_stream::Connection;
use super::{HELLO_WAIT, gate, identify};
use crate::chunks::nodes::millis;
use crate::leader::context::MasterContext;
use crate::leader::supervisor::Supervisor;
use crate::leader::{LeaderError, LeaderResult, NotLeading, refusals, store_failed};
use crate::monitor::requests::RequestObserver;
use crate::namespace::confinement::{AccessRule, Confinement};
use crate::namespace::leases::table;
use crate::namespace::link::SessionLink;
use crate::namespace::locks::requests;
use crate::namespace::locks::table::Lock;
use crate::namespace::opens::Access;
use crate::namespace::state::Namespace;
use crate::state;
use crate::subsystems::Subsystems;
use bytes::Bytes;
use dfs_env::LogRateLimit;
use dfs_proto::v1::{self, ClientFrame, ErrorCode, Hello, MasterFrame, Timestamp, Welcome};
use dfs_proto::{FeatureLevel, FsError, InodeNo, SessionId, Versions, history};
use dfs_transport::rpc::IdentifiedPeer;
use futures::Stream;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use tonic::{Request, Response, Status, Streaming};

/// The most bytes of a client's name and host together. The name may include a mount point.
const NAMES_MAX: usize = 5000;

/// Answers `Session`.
pub struct SessionService {
    supervisor: Arc<Supervisor<Subsystems>>,
}

impl SessionService {
    pub fn new(supervisor: Arc<Supervisor<Subsystems>>) -> Self {
        Self { supervisor }
    }
}

type Frames = Pin<Box<dyn Stream<Item = Result<MasterFrame, Status>> + Send>>;

#[tonic::async_trait]
impl v1::session_server::Session for SessionService {
    type AttachStream = Frames;

    async fn attach(&self, request: Request<Streaming<ClientFrame>>) -> Result<Response<Frames>, Status> {
        // The response stream is the connection itself, so that a response goes out without another task in
        // between.
        let peer = IdentifiedPeer::of(request.extensions());
        let start = Stage::Hello(Arc::clone(&self.supervisor), peer, Box::new(request.into_inner()));
        let frames = futures::stream::unfold(start, |stage| async move {
            match stage {
                Stage::Hello(supervisor, peer, inbound) => hello(supervisor, &peer, *inbound).await,
                Stage::Serving(mut connection) => {
                    let frame = connection.next_frame().await?;
                    let over = frame.as_ref().map_or(true, |frame| frame.refusal.is_some());
                    Some((frame, if over { Stage::Over } else { Stage::Serving(connection) }))
                }
                Stage::Over => None,
            }
        });
        Ok(Response::new(Box::pin(frames)))
    }
}

enum Stage {
    Hello(Arc<Supervisor<Subsystems>>, IdentifiedPeer, Box<Streaming<ClientFrame>>),
    Serving(Box<Connection>),
    Over,
}

type Step = (Result<MasterFrame, Status>, Stage);

/// The last frame of a stream whose master does not lead.
pub fn gone(gone: NotLeading) -> MasterFrame {
    MasterFrame { refusal: Some(gone.failure()), leader: gone.leader, ..MasterFrame::default() }
}

async fn hello(
    supervisor: Arc<Supervisor<Subsystems>>,
    peer: &IdentifiedPeer,
    mut inbound: Streaming<ClientFrame>,
) -> Option<Step> {
    let mut first = match tokio::time::timeout(HELLO_WAIT, inbound.message()).await {
        Ok(Ok(Some(frame))) => frame,
        Ok(Ok(None) | Err(_)) => return None,
        Err(_) => return Some((Err(Status::deadline_exceeded("no hello")), Stage::Over)),
    };
    let Some(hello) = first.hello.take() else {
        return Some((Err(Status::invalid_argument("the first frame must be a hello")), Stage::Over));
    };

    // The rest of the first frame counts like any other's.
    let rest = ClientFrame { hello: None, ..first };
    let master = &supervisor.master;
    let predecessor = hello.predecessor.as_ref().map(|ended| v1::Predecessor { locks: Vec::new(), ..*ended });
    let window = hello.window.clone().unwrap_or_default();
    match attach(&supervisor, peer, hello).await {
        Ok((link, observer, welcome)) => {
            let history = link.namespace.leader.history.clone();
            let masters = master.node.voters();
            let mut connection = Connection::new(link, observer, inbound, rest, predecessor, window)?;
            let directives = Some(connection.directives());
            let frame = MasterFrame {
                welcome: Some(welcome),
                masters,
                history,
                directives,
                ..MasterFrame::default()
            };
            Some((Ok(frame), Stage::Serving(Box::new(connection))))
        }
        Err(error) => Some((Ok(refusal(&supervisor, peer, error)), Stage::Over)),
    }
}

/// The frame for a client that is not served.
fn refusal(supervisor: &Supervisor<Subsystems>, peer: &IdentifiedPeer, error: LeaderError) -> MasterFrame {
    static REFUSED: LogRateLimit = LogRateLimit::new();
    let error = match error.into_failure() {
        Ok(error) => error,
        Err(lost) => return MasterFrame { masters: supervisor.master.node.voters(), ..gone(lost) },
    };
    if let Some(unsaid) = REFUSED.now() {
        tracing::info!(%error, peer = peer.address, unsaid, "a client was refused");
    }

    let led = supervisor.current().map(|led| (led.leader.number, led.leader.history.clone()));
    let (term, history) = led.unwrap_or_default();
    MasterFrame { refusal: Some(error.into()), term, history, ..MasterFrame::default() }
}

/// Opens or resumes a session.
async fn attach(
    supervisor: &Supervisor<Subsystems>,
    peer: &IdentifiedPeer,
    mut hello: Hello,
) -> LeaderResult<(Arc<SessionLink>, RequestObserver, Welcome)> {
    let master = &supervisor.master;
    let version = check(master, &hello)?;
    let max_level = FeatureLevel::of(hello.max_level);
    // Followers refuse too: a client gives up only when every master has refused it.
    master.level()?.check_client(max_level)?;

    let term = supervisor.term().await?;
    let namespace = Arc::clone(&term.namespace);
    if !hello.history.is_empty() && hello.history != namespace.leader.history {
        let text = history::mismatch("client", &hello.history, &namespace.leader.history);
        return Err(FsError::new(ErrorCode::ErrorWrongCluster, text).into());
    }

    let identity = identify(master, peer)?.unwrap_or_default();
    let rule = gate::rule(master, peer, &identity)?;
    let session = if hello.session == 0 {
        open(&namespace, &hello).await?
    } else {
        let session = SessionId(hello.session);
        if session.get() < identity.first_session {
            let text =
                format!("session {session} has ended, because its identity's root or groups have changed");
            return Err(FsError::new(ErrorCode::ErrorSessionExpired, text).into());
        }
        resume(&namespace, session, hello.nonce).await?;
        session
    };

    let expired = || FsError::new(ErrorCode::ErrorSessionExpired, format!("session {session} has expired"));
    let predecessor = hello.predecessor.take_if(|_| hello.session == 0);
    if let Some(predecessor) = &predecessor {
        hello.locks.clone_from(&predecessor.locks);
    }

    let recalls = Confinement::new(&namespace, session, &rule).restrict_hello(&mut hello).await;
    let mut locks = held_locks(session, &hello.locks);
    let leases = hello.takes_leases.then(|| held_leases(&hello));
    let mut readers = openers(&rule, &hello, |open| &open.reader);
    let writers = openers(&rule, &hello, |open| &open.writer);
    let opens = held_opens(&namespace, &rule, hello.opens)?;
    let mut readable: BTreeSet<u64> =
        opens.iter().filter(|(_, _, access)| access.read).map(|(ino, ..)| ino.get()).collect();
    readers.retain(|(ino, _)| readable.remove(ino));

    let now = namespace.now();
    let (link, last) = {
        let mut tables = namespace.tables();
        let (generation, replaced) = tables.attach(session, now).ok_or_else(expired)?;
        if let Some(attached) = tables.sessions.get_mut(&session) {
            attached.max_level = Some(max_level);
            attached.release = dfs_proto::version::reported_release(&hello.release);
            attached.identity = (identity.id, identity.name.clone());
            attached.rule_ms = identity.changed_ms;
            attached.address = refusals::actor_of(peer).address;
            attached.recalls.extend(recalls);
        }

        if let Some(predecessor) = &predecessor {
            locks = tables.inherited_locks(predecessor, hello.nonce, locks);
        }

        let last = tables.assert_held(session, opens, &locks, leases, now);
        for (ino, uid) in writers {
            tables.opens.set_writer(session, InodeNo(ino), uid);
        }

        let actor = refusals::actor_of(peer);
        let link = SessionLink::new(
            Arc::clone(&namespace),
            session,
            rule,
            actor,
            generation,
            replaced,
            hello.leases_only_open_files,
        );
        (Arc::new(link), last)
    };
    namespace.reclaim(last);

    // A change of the identity finds only the sessions that are in the tables by then.
    let current = identify(master, peer)?.unwrap_or_default();
    if (current.changed_ms, current.first_session) != (identity.changed_ms, identity.first_session) {
        return Err(FsError::new(ErrorCode::ErrorUnavailable, "the identity has just been changed").into());
    }

    if let Some(predecessor) = &predecessor {
        namespace.contest_inherited(predecessor, &locks).await?;
    }

    let observer = RequestObserver::new(Arc::clone(&term.monitor), Arc::clone(&link));
    observer.record_reopens(readers).await?;
    // The level may have been raised since the first check.
    master.level()?.check_client(max_level)?;
    tracing::info!(
        %session,
        client = hello.client,
        host = hello.host,
        identity = identity.name,
        resumed = hello.session != 0,
        "attached"
    );

    let inherited = locks.iter().filter(|_| predecessor.is_some());
    let kept_locks: BTreeSet<u64> = inherited.map(|(ino, _)| ino.get()).collect();
    let welcome = Welcome {
        session: session.get(),
        cluster_id: master.cluster_id.clone(),
        ttl_ms: millis(master.settings.session_ttl),
        now: Some(Timestamp::from_system(master.env.clock.system())),
        replicas: namespace.leader.replicas,
        chunk_size: namespace.leader.chunk_size,
        version,
        level: master.level()?.get(),
        uses_trash: master.tree().uses_trash,
        encrypts: master.cluster()?.data_key != 0,
        term: namespace.leader.number,
        kept_locks: kept_locks.into_iter().collect(),
        root_squash: link.rule.maps_users(),
        user: link.rule.user().cloned(),
        root: link.rule.root().get(),
        prepares: !link.rule.distrusts_writes(),
        hash_key: if link.rule.maps_users() { Bytes::new() } else { namespace.leader.hash_key.clone() },
    };
    Ok((link, observer, welcome))
}

/// The negotiated protocol version, if the client is one of this cluster.
fn check(master: &MasterContext, hello: &Hello) -> Result<u32, FsError> {
    let offered = Versions::offered(hello.version, hello.max_version);
    let ours = Versions::SUPPORTED;
    let Some(version) = ours.negotiate(offered) else {
        let text = format!("the client speaks protocol version {offered}, this master version {ours}");
        return Err(FsError::new(ErrorCode::ErrorVersion, text));
    };

    if !hello.cluster_id.is_empty() && hello.cluster_id != master.cluster_id {
        return Err(FsError::new(
            ErrorCode::ErrorWrongCluster,
            format!("the client expects cluster {}, this is {}", hello.cluster_id, master.cluster_id),
        ));
    }

    if hello.client.len() + hello.host.len() > NAMES_MAX {
        let text = format!("the client's name and host have more than {NAMES_MAX} bytes");
        return Err(FsError::new(ErrorCode::ErrorInvalid, text));
    }
    Ok(version)
}

/// Opens a session, unless an earlier hello of a returning client has done so.
async fn open(namespace: &Namespace, hello: &Hello) -> LeaderResult<SessionId> {
    if let Some(predecessor) = &hello.predecessor {
        namespace.await_dormancy(predecessor).await?;

        let heir = namespace.tables().heir_of(predecessor, hello.nonce);
        if let Some(heir) = heir {
            return resume(namespace, heir, hello.nonce).await.map(|()| heir);
        }
    }
    namespace.open_session(hello.nonce, &hello.client, &hello.host).await
}

/// Checks that the session exists and that the client knows its nonce.
async fn resume(namespace: &Namespace, session: SessionId, nonce: u64) -> LeaderResult {
    namespace.leader.master.confirm_by_quorum().await?;
    let row = state::session(&*namespace.kv(), session)
        .map_err(|error| store_failed("reading a session", &error))?;
    match row {
        Some(row) if row.nonce == nonce => Ok(()),
        Some(_) | None => {
            Err(FsError::new(ErrorCode::ErrorSessionExpired, format!("session {session} has expired")).into())
        }
    }
}

/// The inodes that a client has open in one mode, each with its user.
fn openers(
    rule: &AccessRule,
    hello: &Hello,
    mode: fn(&v1::OpenFile) -> &Option<v1::Cred>,
) -> Vec<(u64, u32)> {
    hello.opens.iter().filter_map(|open| Some((open.ino, rule.cred(Some(mode(open).clone()?)).uid))).collect()
}

/// The opens that a client asserts, and what they allow.
fn held_opens(
    namespace: &Namespace,
    rule: &AccessRule,
    opens: Vec<v1::OpenFile>,
) -> Result<Vec<(InodeNo, u32, Access)>, FsError> {
    let kv = namespace.kv();
    let allowed = opens.into_iter().map(|open| {
        let [reader, writer] = [open.reader, open.writer].map(|cred| cred.map(|cred| rule.cred(Some(cred))));
        let ino = InodeNo(open.ino);
        let (read, write) =
            state::access_of_holder(&*kv, ino, reader.as_ref(), writer.as_ref(), !rule.is_personal())
                .map_err(|error| store_failed("looking at open files", &error))?;
        Ok((ino, open.count, Access { read, write }))
    });
    allowed.collect()
}

/// The leases that a client reclaims. An inode in both lists has a write lease.
fn held_leases(hello: &Hello) -> Vec<table::Asserted> {
    let all = |inos: &[u64], kind| inos.iter().map(move |ino| (InodeNo(*ino), kind)).collect::<Vec<_>>();
    let mut held: BTreeMap<InodeNo, table::Kind> =
        all(&hello.read_leases, table::Kind::Read).into_iter().collect();
    held.extend(all(&hello.write_leases, table::Kind::Write));

    let ranges_of =
        |lease: &v1::RangeLease| (InodeNo(lease.ino), table::ranges_from(&lease.ranges).unwrap_or_default());
    let mut ranges: BTreeMap<InodeNo, table::Ranges> = hello.range_leases.iter().map(ranges_of).collect();
    let asserted = |(ino, kind)| {
        let ranges = ranges.remove(&ino).filter(|_| kind == table::Kind::Write);
        table::Asserted { ino, kind, ranges }
    };
    held.into_iter().map(asserted).collect()
}

fn held_locks(session: SessionId, locks: &[v1::HeldLock]) -> Vec<(InodeNo, Lock)> {
    let lock = |held: &v1::HeldLock| Some((InodeNo(held.ino), requests::held(session, held)?));
    locks.iter().filter_map(lock).collect()
}
