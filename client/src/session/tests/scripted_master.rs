//! Masters that answer each frame as a test's script says, on a network in memory.

use super::*;
use dfs_proto::v1::session_server::{Session as Service, SessionServer};
use dfs_transport::rpc::{self, Tuning};
use parking_lot::MutexGuard;
use std::pin::Pin;

/// A network in memory: no sockets, so that the clock may be paused.
#[derive(Default)]
struct MemNet {
    listening: Mutex<HashMap<String, mpsc::Sender<Box<dyn Stream>>>>,
}

struct MemListener {
    address: String,
    incoming: tokio::sync::Mutex<mpsc::Receiver<Box<dyn Stream>>>,
}

#[async_trait]
impl Net for MemNet {
    async fn dial(&self, address: &str) -> io::Result<Box<dyn Stream>> {
        let listener = self.listening.lock().get(address).cloned();
        let refused = || io::Error::new(io::ErrorKind::ConnectionRefused, "Connection refused");
        let (ours, theirs) = tokio::io::duplex(1 << 20);
        listener.ok_or_else(refused)?.send(Box::new(theirs)).await.map_err(|_| refused())?;
        Ok(Box::new(ours))
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let (sender, receiver) = mpsc::channel(16);
        self.listening.lock().insert(address.to_owned(), sender);
        Ok(Box::new(MemListener { address: address.to_owned(), incoming: tokio::sync::Mutex::new(receiver) }))
    }
}

#[async_trait]
impl Listener for MemListener {
    async fn accept(&self) -> io::Result<(Box<dyn Stream>, String)> {
        let stream = self.incoming.lock().await.recv().await;
        stream.map(|stream| (stream, "peer".to_owned())).ok_or_else(|| io::ErrorKind::BrokenPipe.into())
    }

    fn address(&self) -> io::Result<String> {
        Ok(self.address.clone())
    }
}

/// What a master's script may do with a frame.
#[allow(clippy::large_enum_variant, reason = "nearly all of them are frames")]
pub enum Act {
    Send(MasterFrame),
    /// Ends the stream.
    Drop,
    Silent,
}

/// The state that all scripted masters of a test share.
#[derive(Default)]
pub struct World {
    /// Mutations by sequence: the answer given, as a master's record keeps it.
    pub recorded: BTreeMap<u64, Answer>,
    /// Names in the order in which their mutations were applied.
    pub carried_out: Vec<String>,
    /// How often a mutation arrived that was recorded already.
    pub repeated: usize,
    pub frames: usize,
    pub hellos: Vec<Hello>,
    pub requests: Vec<Request>,
    pub lowest: u64,
    pub goodbyes: usize,
    /// How many of them go to the script, instead of ending the stream.
    pub scripted_goodbyes: usize,
}

impl World {
    /// Applies a request, at most once.
    pub fn carry_out(&mut self, request: &Request) -> Reply {
        self.requests.push(request.clone());
        let answer = match &request.op {
            Some(request::Op::Mutation(Mutation { op: Some(mutation::Op::Unlink(unlink)) })) => {
                assert!(request.seq >= self.lowest, "the answer may have been forgotten");
                if let Some(answer) = self.recorded.get(&request.seq) {
                    self.repeated += 1;
                    answer.clone()
                } else {
                    self.carried_out.push(String::from_utf8_lossy(&unlink.name).into_owned());
                    let answer = Answer { body: Some(answer::Body::Data(unlink.name.clone())) };
                    self.recorded.insert(request.seq, answer.clone());
                    answer
                }
            }
            _ => Answer { body: Some(answer::Body::Empty(v1::Empty {})) },
        };
        Reply { seq: request.seq, answer: Some(answer), ..Reply::default() }
    }

    pub fn answer(&mut self, frame: &ClientFrame) -> MasterFrame {
        let replies = frame.requests.iter().map(|request| self.carry_out(request)).collect();
        self.lowest = self.lowest.max(frame.lowest_unanswered);
        MasterFrame { replies, keep_alive: frame.keep_alive, ..MasterFrame::default() }
    }
}

type Script = Arc<dyn Fn(&mut World, &ClientFrame) -> Act + Send + Sync>;

#[derive(Clone)]
struct Scripted {
    world: Arc<Mutex<World>>,
    script: Script,
}

#[tonic::async_trait]
impl Service for Scripted {
    type AttachStream = Pin<Box<dyn futures::Stream<Item = Result<MasterFrame, tonic::Status>> + Send>>;

    async fn attach(
        &self,
        request: tonic::Request<tonic::Streaming<ClientFrame>>,
    ) -> Result<tonic::Response<Self::AttachStream>, tonic::Status> {
        let this = self.clone();
        let frames = futures::stream::unfold(request.into_inner(), move |mut inbound| {
            let this = this.clone();
            async move {
                loop {
                    let frame = inbound.message().await.ok()??;
                    let act = {
                        let mut world = this.world.lock();
                        world.frames += 1;
                        world.hellos.extend(frame.hello.clone());
                        world.goodbyes += usize::from(frame.goodbye.is_some());
                        let closes = frame.goodbye.is_some() && world.goodbyes > world.scripted_goodbyes;
                        if closes { Act::Drop } else { (this.script)(&mut world, &frame) }
                    };

                    match act {
                        Act::Send(reply) => return Some((Ok(reply), inbound)),
                        Act::Drop => return None,
                        Act::Silent => {}
                    }
                }
            }
        });
        Ok(tonic::Response::new(Box::pin(frames)))
    }
}

pub struct Test {
    pub env: Env,
    world: Arc<Mutex<World>>,
}

pub fn test() -> Test {
    let random = std::sync::atomic::AtomicU64::new(1);
    let random = move || random.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    let env = Env { net: Arc::new(MemNet::default()), random: Arc::new(random), ..Env::real() };
    Test { env, world: Arc::default() }
}

impl Test {
    pub async fn master(
        &self,
        address: &str,
        script: impl Fn(&mut World, &ClientFrame) -> Act + Send + Sync + 'static,
    ) {
        let listener = self.env.net.listen(address).await.expect("listening");
        let service = Scripted { world: Arc::clone(&self.world), script: Arc::new(script) };
        let server = rpc::server(Tuning::default()).add_service(SessionServer::new(service));
        tokio::spawn(server.serve_with_incoming(rpc::incoming(listener)));
    }

    pub async fn connect(&self, masters: &[&str]) -> FsResult<Arc<Session>> {
        let config = ClientConfig::new(masters.iter().copied());
        Session::connect(self.env.clone(), &config).await.map(|(session, _)| session)
    }

    pub fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock()
    }
}

pub fn welcome(session: u64) -> Act {
    let now = Some(Timestamp { seconds: 1000, nanos: 0 });
    let cluster_id = "c".to_owned();
    let version = dfs_proto::PROTOCOL_VERSION;
    let welcome = Welcome {
        level: dfs_proto::FeatureLevel::NEWEST.get(),
        ttl_ms: 20_000,
        session,
        cluster_id,
        version,
        now,
        replicas: 3,
        chunk_size: 8,
        ..Welcome::default()
    };
    Act::Send(MasterFrame { welcome: Some(welcome), ..MasterFrame::default() })
}

pub fn refuse(code: ErrorCode, leader: &str) -> Act {
    let refusal = Some(FsError::new(code, "because").into());
    Act::Send(MasterFrame { refusal, leader: leader.to_owned(), ..MasterFrame::default() })
}

pub fn obedient(world: &mut World, frame: &ClientFrame) -> Act {
    match &frame.hello {
        Some(_) => welcome(7),
        None => Act::Send(world.answer(frame)),
    }
}

/// A master that never answers blocking lock requests.
pub fn silent_to_waits(world: &mut World, frame: &ClientFrame) -> Act {
    let mut act = obedient(world, frame);
    if let Act::Send(answer) = &mut act {
        let waits = |seq| frame.requests.iter().any(|asked| asked.seq == seq && classify::is_wait(asked));
        answer.replies.retain(|reply| !waits(reply.seq));
    }
    act
}

/// A welcome of a leader of this term.
pub fn welcome_of(term: u64, session: u64) -> Act {
    let Act::Send(mut frame) = welcome(session) else { panic!("a welcome is sent") };
    if let Some(welcome) = &mut frame.welcome {
        welcome.term = term;
    }
    Act::Send(frame)
}
