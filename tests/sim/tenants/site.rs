//! The tenants' cluster: small daemons, and the directories, quotas and identities that its admin creates.

use crate::disk::SimDisk;
use crate::env::{Clocks, env};
use crate::mishaps::Outcome;
use crate::strikes::Cluster;
use crate::{encryption, world};
use dfs_client::{Client, ClientConfig, FileSystem};
use dfs_env::Env;
use dfs_proto::InodeNo;
use dfs_proto::quota::Account;
use dfs_proto::units::ByteSize;
use dfs_proto::v1::identities_client::IdentitiesClient;
use dfs_proto::v1::tree_change::Op;
use dfs_proto::v1::{self, CreateSnapshot, Cred, ErasurePolicy, IdentityRow, Quota, Role, Schedule, SetAttr};
use dfs_transport::rpc::{Tuning, connect};
use dfs_transport::tls::credential::PrivateKey;
use dfs_transport::tls::{Credential, MutualTls};
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

pub const DAEMONS: u64 = 5;
/// Enough for the quotas and their history. The tenants' garbage makes space short.
pub const CAPACITY: u64 = 7 << 19;
pub const MASS_CHANGE_FILES: usize = 10;
pub const VERSIONS: u32 = 2;
pub const ADMIN_SNAPSHOT: &str = "admin";
const ATTEMPT: Duration = Duration::from_secs(2);

/// An identity and its directory.
#[derive(Clone, Copy)]
pub struct Member {
    /// Also the name of its machine.
    pub name: &'static str,
    pub dir: &'static str,
    /// The directory that it is confined to. Empty: none.
    root: &'static str,
    /// 0: a machine identity with a directory quota. Otherwise a user identity with a quota on `/home`.
    uid: u32,
    pub quota: u64,
}

pub const TENANTS: [Member; 2] = [
    Member { name: "lab", dir: "/lab", root: "/lab", uid: 0, quota: 512 << 10 },
    Member { name: "ann", dir: "/home/ann", root: "/home", uid: 1001, quota: 128 << 10 },
];
pub const NEIGHBOUR: Member = Member { name: "bob", dir: "/home/bob", root: "", uid: 1002, quota: 2 << 20 };

impl Member {
    pub fn cred(self) -> Cred {
        Cred { uid: self.uid, gid: self.uid, groups: Vec::new() }
    }

    /// Its own seed in a world.
    pub fn seed(self, world: u64) -> u64 {
        world ^ (u64::from(self.uid + 2) << 24)
    }

    /// The path at which it sees a name in its directory.
    pub fn path(self, name: &str) -> String {
        format!("{}/{name}", &self.dir[self.root.len()..])
    }

    pub async fn connect(
        self,
        credential: Credential,
        clocks: &Arc<Clocks>,
        seed: u64,
    ) -> Outcome<(Env, Client)> {
        let plain = env(&SimDisk::default(), clocks, self.seed(seed));
        let secure = MutualTls::new(&plain, credential, None)?.into_env(plain);
        let client = client(&secure, seed).await?;
        Ok((secure, client))
    }

    /// Creates its directory, its quota and its identity.
    pub async fn create(self, env: &Env, admin: &Client) -> Outcome<Credential> {
        let fs = FileSystem::from_client(admin.clone(), Cred::default());
        fs.mkdir(self.dir, 0o700).await?;
        let dir = fs.inode(self.dir).await?;
        dir.set(SetAttr { uid: Some(self.uid), ..SetAttr::default() }).await?;
        dir.change_tree(Op::SetVersions(VERSIONS)).await?;
        dir.change_tree(snapshot(ADMIN_SNAPSHOT)).await?;

        let is_user = self.uid != 0;
        let (limited, account) =
            if is_user { ("/home", Account::User(self.uid)) } else { (self.dir, Account::All) };
        let quota = Quota { bytes: Some(self.quota), files: Some(100) };
        admin.set_quota(fs.cred(), InodeNo(fs.stat(limited).await?.ino), account, quota, None).await?;

        let role = if is_user { Role::User } else { Role::Machine };
        let rule = IdentityRow {
            name: self.name.to_owned(),
            role: role.into(),
            root: fs.stat(format!("{}/", self.root)).await?.ino,
            path: self.root.into(),
            user: is_user.then(|| self.cred()),
            ..IdentityRow::default()
        };
        create_identity(env, admin, rule).await
    }
}

pub fn snapshot(name: &'static str) -> Op {
    Op::CreateSnapshot(CreateSnapshot { name: name.into(), ..CreateSnapshot::default() })
}

/// The seed of a world that requires credentials.
pub const fn authenticated(seed: u64) -> u64 {
    encryption::FIRST_SEED + seed
}

/// Their addresses. Most seeds have one master, which is cheaper to simulate, and whose restarts also begin
/// new terms.
pub fn masters(seed: u64) -> Vec<String> {
    world::addresses().into_iter().take(if seed % 5 == 1 { 3 } else { 1 }).collect()
}

pub fn start(sim: &mut turmoil::Sim<'_>, seed: u64) -> Cluster {
    let master = move |config: &mut dfs_master::Config| {
        config.encryption.encrypt = seed.is_multiple_of(3);
        config.chunk_size = 256 << 10;
        config.backups_kept = 2;
        config.trash = 24 * crate::idle::HOUR;
        config.backup_every = Duration::from_secs(10);
        config.audit.mass_change_files = MASS_CHANGE_FILES;
        config.audit.new_file_s = 0;
    };
    let daemon = |config: &mut dfs_chunkd::Config| {
        config.capacity = Some(ByteSize(CAPACITY));
        config.scrub_bandwidth = Some(ByteSize(256 << 10));
    };

    let group = masters(seed);
    let seed = authenticated(seed);
    let start_master = |id| world::start_master_with(sim, id, seed, world::SESSION_TTL, &group, master);
    let masters = (1..=group.len() as u64).map(start_master).collect();
    let machines = (1..=DAEMONS).map(|id| world::start_chunkd_with(sim, id, seed, &group, daemon)).collect();
    Cluster { masters, machines, clients: Vec::new(), greeted: Arc::default() }
}

/// Without a cache, so that every read reaches the daemons.
pub async fn client(env: &Env, seed: u64) -> Outcome<Client> {
    let config = ClientConfig {
        connect_timeout: Duration::from_secs(60),
        read_cache: 0,
        ..ClientConfig::new(masters(seed))
    };
    Ok(Client::connect(env.clone(), config).await?)
}

/// Sets what applies to all members.
pub async fn prepare(fs: &FileSystem, seed: u64) -> Outcome<()> {
    let root = fs.inode("/").await?;
    root.change_tree(Op::SetSchedule(Schedule { daily: 1, ..Schedule::default() })).await?;
    if seed.is_multiple_of(4) {
        let erasure = Some(ErasurePolicy { data: 2, parity: 2, after_s: 2 });
        root.set(SetAttr { erasure, ..SetAttr::default() }).await?;
    }

    fs.mkdir("/home", 0o755).await?;
    Ok(())
}

pub async fn create_identity(env: &Env, admin: &Client, rule: IdentityRow) -> Outcome<Credential> {
    let key = PrivateKey::generate()?;
    let public_key = key.public().to_vec().into();
    let request = v1::CreateIdentityRequest { identity: Some(rule), public_key, lifetime_ms: 0 };
    let create = async |leader| IdentitiesClient::new(leader).create(request.clone()).await;
    Ok(Credential::new(call_leader(env, admin, create).await, key)?)
}

/// Repeats a call until it succeeds. The end of the simulation bounds the attempts.
pub async fn call_leader<T: Debug>(
    env: &Env,
    client: &Client,
    call: impl AsyncFn(Channel) -> tonic::Result<tonic::Response<T>>,
) -> T {
    let attempt = async || -> Outcome<T> {
        let leader = connect(env, &client.leader(), Tuning::default()).await?;
        Ok(call(leader).await?.into_inner())
    };

    loop {
        match timeout(ATTEMPT, attempt()).await {
            Ok(Ok(response)) => return response,
            failure => tracing::info!(?failure, "a call failed"),
        }
        sleep(ATTEMPT / 10).await;
    }
}
