//! Access control (I13), tested by a client that skips the checks of the kernel and of the client library.

mod audit;
mod confinement;
mod history;
mod lifetime;
mod personal;
mod sharing;
mod table;

use crate::{BOUND, KEY, hello};
use bytes::Bytes;
use dfs_client::{Client, ClientConfig, Cred, FileSystem};
use dfs_env::Env;
use dfs_proto::access::Authentication;
use dfs_proto::token::ClusterKey;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::chunk_client::ChunkClient;
use dfs_proto::v1::identities_client::IdentitiesClient;
use dfs_proto::v1::session_client::SessionClient;
use dfs_proto::v1::{self, ErrorCode, IdentityRow, Role, hold, mutation, query, request};
use dfs_transport::chunk_stream::{self, FrameSender, Incoming};
use dfs_transport::rpc::{Tuning, connect};
use dfs_transport::tls::authority::Authorities;
use dfs_transport::tls::credential::PrivateKey;
use dfs_transport::tls::{Credential, MutualTls};
use futures::channel::mpsc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

/// A message with these fields, and defaults for the others.
macro_rules! message {
    ($name:ident { $($field:ident: $value:expr),* }) => {{
        #[allow(clippy::needless_update, reason = "a caller may name every field")]
        let message = v1::$name { $($field: $value,)* ..Default::default() };
        message
    }};
}
/// A request's operation.
macro_rules! op {
    ($kind:ident $module:ident $name:ident $fields:tt) => {
        request::Op::$kind(v1::$kind { op: Some($module::Op::$name(message!($name $fields))) })
    };
    (mutation $($rest:tt)*) => { op!(Mutation mutation $($rest)*) };
    (query $($rest:tt)*) => { op!(Query query $($rest)*) };
    (hold $($rest:tt)*) => { op!(Hold hold $($rest)*) };
}
use {message, op};

fn change(ino: u64, op: v1::tree_change::Op) -> request::Op {
    request::Op::Mutation(v1::Mutation { op: Some(op.on(dfs_proto::InodeNo(ino))) })
}

fn report(ino: u64, topic: v1::tree_query::Topic, name: &'static str) -> request::Op {
    request::Op::Query(v1::Query {
        op: Some(query::Op::Tree(message!(TreeQuery { ino: ino, topic: topic.into(), name: name.into() }))),
    })
}

fn authorities() -> Authorities {
    Authorities::new(&ClusterKey::new(KEY.as_bytes()).expect("long enough"), v1::Authorities::default())
        .expect("derived")
}

fn offline(role: Role, age_ms: u64) -> Credential {
    let issued_ms = Env::real().clock.system_ms() - age_ms;
    authorities().issue_offline(role.name(), role, issued_ms, 3_600_000, Vec::new()).expect("issued")
}

fn with(credential: Credential) -> Env {
    MutualTls::new(&Env::real(), credential, None).expect("usable").into_env(Env::real())
}

fn user(uid: u32) -> Cred {
    Cred { uid, gid: uid, groups: Vec::new() }
}

async fn channel(env: &Env, address: &str) -> Channel {
    connect(env, address, Tuning::default()).await.expect("connected")
}

/// A master and a chunk daemon that require credentials.
struct Secure {
    cluster: crate::Cluster,
    admin: Env,
    /// The admin's, as root.
    files: FileSystem,
}

impl Secure {
    async fn start() -> Self {
        Self::start_aged(0).await
    }

    /// With a chunk daemon whose certificate was issued so long ago.
    async fn start_aged(daemon_age_ms: u64) -> Self {
        Self::start_with(daemon_age_ms, |_| ()).await
    }

    async fn start_with(daemon_age_ms: u64, adjust: fn(&mut dfs_master::Config)) -> Self {
        let dir = tempfile::tempdir().expect("temporary directory");
        let key = ClusterKey::new(KEY.as_bytes()).expect("long enough");
        let mut config = dfs_master::Config::new(1, "127.0.0.1:0", &dir.path().join("master"), key);
        (config.replicas, config.authentication, config.reserve_bytes) = (1, Authentication::Required, 0);
        adjust(&mut config);

        let master = dfs_master::start(Env::real(), config).await.expect("the master starts");
        let mut config = crate::chunkd_config(dir.path(), master.address());
        std::fs::remove_file(&config.cluster_key_file).expect("removed");
        std::fs::write(
            config.credential.insert(dir.path().join("credential")),
            offline(Role::Chunkd, daemon_age_ms).to_text(),
        )
        .expect("written");

        let chunkd = dfs_chunkd::Daemon::start(Env::real(), config).await.expect("the chunk daemon starts");
        let admin = with(offline(Role::Admin, 0));
        let client =
            Client::connect(admin.clone(), ClientConfig::new([master.address()])).await.expect("connected");
        let files = FileSystem::from_client(client, user(0));
        files.write("/ready", "the daemon is attached").await.expect("written");
        files.sync().await.expect("synced");
        Self { cluster: crate::Cluster { master, chunkd, dir }, admin, files }
    }

    async fn identities(&self) -> IdentitiesClient<Channel> {
        IdentitiesClient::new(channel(&self.admin, self.cluster.master.address()).await)
    }

    /// Creates a machine, or with `rule.user` a user.
    async fn identity(&self, name: &str, rule: IdentityRow, lifetime_ms: u64) -> Env {
        let key = PrivateKey::generate().expect("a key");
        let role = if rule.user.is_some() { Role::User } else { Role::Machine };
        let identity = Some(IdentityRow { name: name.to_owned(), role: role.into(), ..rule });
        let request =
            v1::CreateIdentityRequest { identity, public_key: key.public().to_vec().into(), lifetime_ms };
        let issued = self.identities().await.create(request).await.expect("created").into_inner();
        with(Credential::new(issued, key).expect("valid"))
    }

    async fn revoke(&self, name: &str) {
        self.identities()
            .await
            .revoke(v1::RevokeIdentityRequest { name: name.to_owned() })
            .await
            .expect("revoked");
    }

    async fn attach(&self, env: &Env, hello: v1::Hello) -> RawSession {
        let (frames, outgoing) = mpsc::unbounded();
        frames.unbounded_send(message!(ClientFrame { hello: Some(hello) })).expect("open");
        let mut client = SessionClient::new(channel(env, self.cluster.master.address()).await);
        let mut replies = client.attach(outgoing).await.expect("a stream").into_inner();
        let first = timeout(BOUND, replies.message()).await.expect("in time").expect("no error");
        let id = first.and_then(|frame| frame.welcome).expect("admitted").session;
        RawSession { id, frames, replies, seq: 0 }
    }

    /// Sets the mode and owner of a path, and returns its inode.
    async fn set(&self, path: &str, mode: u32, uid: u32) -> u64 {
        self.files.sync().await.expect("synced");
        let ino = self.files.stat(path).await.expect("exists").ino;
        let mut admin = self.attach(&self.admin, hello()).await;
        admin.send(op!(mutation SetAttr { ino: ino, mode: Some(mode), uid: Some(uid) })).await.expect("set");
        ino
    }

    async fn dir(&self, path: &str, mode: u32) -> u64 {
        self.files.mkdir(path, mode).await.expect("created");
        self.set(path, mode, 0).await
    }

    async fn stop(self) {
        self.files.shutdown().await.expect("flushed");
        self.cluster.stop().await;
    }
}

/// A session whose requests all claim to be root's.
struct RawSession {
    id: u64,
    frames: mpsc::UnboundedSender<v1::ClientFrame>,
    replies: tonic::Streaming<v1::MasterFrame>,
    seq: u64,
}

impl RawSession {
    async fn send(&mut self, op: request::Op) -> Result<Body, ErrorCode> {
        self.send_behind(op, None).await
    }

    async fn send_behind(&mut self, op: request::Op, behind: Option<v1::Behind>) -> Result<Body, ErrorCode> {
        self.seq += 1;
        let request = message!(Request { seq: self.seq, cred: Some(user(0)), op: Some(op), behind: behind });
        let ended = ErrorCode::ErrorSessionExpired;
        self.frames.unbounded_send(message!(ClientFrame { requests: vec![request] })).map_err(|_| ended)?;

        loop {
            let mut frame =
                timeout(BOUND, self.replies.message()).await.expect("in time").ok().flatten().ok_or(ended)?;
            let Some(reply) = frame.replies.pop() else { continue };
            // It caches nothing, so it keeps no other session waiting.
            let leases = reply.read_leases.iter().chain(&reply.write_leases);
            let returned =
                leases.map(|ino| message!(LeaseReturn { ino: *ino, grant: reply.grant })).collect();
            self.frames.unbounded_send(message!(ClientFrame { returned: returned })).map_err(|_| ended)?;
            return match reply.answer.and_then(|answer| answer.body).expect("a body") {
                Body::Failure(failure) => Err(failure.code()),
                body => Ok(body),
            };
        }
    }

    async fn attr(&mut self, op: request::Op) -> v1::Attr {
        *self.send(op).await.expect("allowed").attrs_mut()[0]
    }
}

/// A read stream to the chunk daemon, in the framing that clients use.
struct Reads(FrameSender, Incoming<v1::ReadReply>);

impl Reads {
    async fn open(secure: &Secure, env: &Env) -> Self {
        let (requests, replies) = chunk_stream::open::<v1::ReadRequest>(env, secure.cluster.chunkd.address())
            .await
            .expect("a stream");
        Self(requests, replies)
    }

    async fn read(&mut self, chunk: u64, offset: u64, length: u32, token: &Bytes) -> v1::ReadReply {
        let request = message!(ReadRequest {
            version: 1,
            chunk: chunk,
            offset: offset,
            length: length,
            token: token.clone(),
            files: true
        });
        self.0.send(request).await.expect("open");
        timeout(BOUND, futures::TryStreamExt::try_next(&mut self.1))
            .await
            .expect("in time")
            .expect("no error")
            .expect("a reply")
    }
}

async fn open(session: &mut RawSession, ino: u64) -> v1::Opened {
    match session.send(op!(hold Open { ino: ino, read: true, beside: true })).await {
        Ok(Body::Opened(opened)) => opened,
        other => panic!("{other:?}"),
    }
}
