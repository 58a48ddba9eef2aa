//! Tenants: the identities that the gateway acts as. Each has its own session, so that no cache is shared
//! between two of them.
//!
//! ```text
//! unknown ── a request names its access key ──▶ delegated ── a request proves the secret ──▶ connected
//!    ▲                                              │                                           │
//!    └───────────── idle, revoked or expired ───────┴───────────────────────────────────────────┘
//! ```
//!
//! A delegation is the leader's answer to an access key: the identity's secret key, and a short-lived
//! certificate with which the gateway acts as that identity. A request asks the leader again if the answer is
//! older than [`CONFIRMATION_TTL`], so a revocation or a new secret key takes effect by then.

use crate::Gateway;
use crate::attributes::Attributes;
use crate::config::Config;
use crate::console::Actions;
use crate::http::Refusal;
use crate::identities::{Identities, Identity};
use crate::sorted_dirs::SortedDirs;
use crate::throttle::Throttle;
use crate::webdav::LockTable;
use dfs_client::internal::CLOSE_TIMEOUT;
use dfs_client::named_locks::NamedLocks;
use dfs_client::v1::AccessKey;
use dfs_client::{Admin, ClientConfig, Cred, Delegation, ErrorCode, FileSystem, FsError, FsResult};
use dfs_env::LogRateLimit;
use futures::future::join_all;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;

/// How long an identity counts as valid after the leader has confirmed it.
const CONFIRMATION_TTL: Duration = Duration::from_secs(2);
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(10);
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
const TENANTS_MAX: usize = 256;

pub struct Tenant {
    pub delegation: Delegation,
    pub dirs: SortedDirs,
    pub attributes: Arc<Attributes>,
    pub turns: NamedLocks,
    /// How many S3 puts in a row have found their key unused.
    pub new_keys: AtomicU32,
    pub locks: LockTable,
    pub actions: Actions,
    user: Cred,
    /// Connected only for a caller who has proved the secret key.
    session: OnceCell<FileSystem>,
    /// When a request last had the identity confirmed.
    confirmed_at: Mutex<Instant>,
}

impl Tenant {
    fn new(delegation: Delegation, user: Cred, confirmed_at: Instant) -> Self {
        Self {
            delegation,
            dirs: SortedDirs::new(),
            attributes: Attributes::new(),
            turns: NamedLocks::default(),
            new_keys: AtomicU32::new(0),
            locks: LockTable::default(),
            actions: Actions::default(),
            user,
            session: OnceCell::new(),
            confirmed_at: Mutex::new(confirmed_at),
        }
    }

    pub async fn fs(&self) -> FsResult<&FileSystem> {
        self.session.get_or_try_init(|| self.delegation.connect(&self.user)).await
    }

    pub fn is_connected(&self) -> bool {
        self.session.initialized()
    }

    /// Lets the requests in progress finish.
    async fn close_when_unused(self: Arc<Self>) {
        while Arc::strong_count(&self) > 1 {
            tokio::time::sleep(CONFIRMATION_TTL).await;
        }
        self.close().await;
    }

    async fn close(self: Arc<Self>) {
        close_session(&self.session).await;
    }
}

async fn close_session(session: &OnceCell<FileSystem>) {
    if let Some(fs) = session.get() {
        // Every answered request is durable already.
        let _closed = tokio::time::timeout(CLOSE_TIMEOUT, fs.shutdown()).await;
    }
}

pub struct Tenants {
    /// The gateway's own identity.
    pub admin: Admin,
    /// For what the gateway does on its own account: see [`Tenants::own_fs`].
    pub own_attributes: Arc<Attributes>,
    own_config: ClientConfig,
    own_session: OnceCell<FileSystem>,
    identities: Identities,
    user: Cred,
    /// Locked before a tenant's `confirmed_at`.
    by_identity: Mutex<HashMap<u64, Arc<Tenant>>>,
    throttle: Throttle,
    reaches_leader: AtomicBool,
}

impl Tenants {
    pub fn new(config: &Config) -> FsResult<Self> {
        Ok(Self {
            admin: Admin::new(config.client())?,
            own_attributes: Attributes::new(),
            own_config: config.client(),
            own_session: OnceCell::new(),
            identities: Identities::default(),
            user: config.user(),
            by_identity: Mutex::default(),
            throttle: Throttle::new(),
            reaches_leader: AtomicBool::new(false),
        })
    }

    pub fn count(&self) -> usize {
        self.by_identity.lock().len()
    }

    pub fn reaches_leader(&self) -> bool {
        self.reaches_leader.load(Ordering::Relaxed)
    }

    pub async fn identities(&self) -> FsResult<Arc<[Identity]>> {
        self.identities.get(&self.admin, &self.user).await
    }

    /// The whole namespace, as root. The masters check nothing here, so no caller's request may write a
    /// file's data through it. S3 reads granted objects and sealed versions in this session, but not as root.
    pub async fn own_fs(&self) -> FsResult<&FileSystem> {
        let connect =
            async { Ok(FileSystem::connect(self.own_config.clone()).await?.as_user(Cred::default())) };
        self.own_session.get_or_try_init(|| connect).await
    }

    /// A tenant's inode in [`Tenants::own_fs`].
    pub async fn own_inode(&self, inode: &dfs_client::Inode) -> FsResult<dfs_client::Inode> {
        self.own_fs().await?.inode_by_number(dfs_client::InodeNo(inode.attr().ino)).await
    }

    /// `ErrorNotFound`: the identity is not valid.
    pub async fn get(&self, identity: u64) -> FsResult<Arc<Tenant>> {
        self.get_for(identity, false).await
    }

    /// A sender that keeps failing cannot make the gateway ask the leader about each key that it tries.
    async fn get_for(&self, identity: u64, is_throttled: bool) -> FsResult<Arc<Tenant>> {
        let known = self.by_identity.lock().get(&identity).cloned();
        // A confirmation counts from the question, because its answer may be delayed.
        let asked_at = Instant::now();
        if let Some(tenant) = known {
            if tenant.confirmed_at.lock().elapsed() <= CONFIRMATION_TTL {
                return Ok(tenant);
            }

            match self.refresh(&tenant).await {
                Ok(()) => {
                    *tenant.confirmed_at.lock() = asked_at;
                    return Ok(tenant);
                }
                // The identity has another root now.
                Err(error) if error.code == ErrorCode::ErrorStale => {}
                Err(error) => return Err(error),
            }
        }

        if is_throttled && !self.identities().await?.iter().any(|valid| valid.id == identity) {
            return Err(ErrorCode::ErrorNotFound.into());
        }
        let delegation = self.admin.delegate(identity).await?;

        if self.count() >= TENANTS_MAX {
            self.evict(CONFIRMATION_TTL);
        }
        let mut all = self.by_identity.lock();
        if all.len() >= TENANTS_MAX {
            let cause = format!("{TENANTS_MAX} identities are using this gateway");
            return Err(FsError::new(ErrorCode::ErrorBusy, cause));
        }

        // A concurrent request may have added the tenant meanwhile.
        let tenant = Arc::new(Tenant::new(delegation, self.user.clone(), asked_at));
        Ok(Arc::clone(all.entry(identity).or_insert(tenant)))
    }

    /// Makes the next request ask the leader, because this identity may have changed.
    pub fn expire_confirmations(&self, name: &str) {
        let outdated = Instant::now().checked_sub(CONFIRMATION_TTL).unwrap_or_else(Instant::now);
        for tenant in
            self.by_identity.lock().values().filter(|tenant| tenant.delegation.identity.name == name)
        {
            *tenant.confirmed_at.lock() = outdated;
        }
    }

    /// Drops the tenant if the leader refuses it, but not if the leader is unreachable.
    async fn refresh(&self, tenant: &Arc<Tenant>) -> FsResult<()> {
        tenant.delegation.refresh().await.inspect_err(|error| {
            let has_ended = matches!(error.code, ErrorCode::ErrorNotFound | ErrorCode::ErrorAccess);
            let has_moved = error.code == ErrorCode::ErrorStale;
            if !has_ended && !has_moved {
                return;
            }

            // Another request may have put its successor there.
            let was_listed =
                self.by_identity.lock().extract_if(|_, listed| Arc::ptr_eq(listed, tenant)).count() > 0;
            if has_ended {
                tokio::spawn(Arc::clone(tenant).close());
            } else if was_listed {
                tokio::spawn(Arc::clone(tenant).close_when_unused());
            }
        })
    }

    /// Requests and WebDAV locks hold references, and so keep their tenant.
    fn evict(&self, idle: Duration) {
        let is_unused = |tenant: &Arc<Tenant>| {
            Arc::strong_count(tenant) == 1 && tenant.confirmed_at.lock().elapsed() > idle
        };
        for (_, tenant) in self.by_identity.lock().extract_if(|_, tenant| is_unused(tenant)) {
            tokio::spawn(tenant.close());
        }
    }

    /// Closes idle sessions, and renews the certificates of long transfers. It never returns.
    pub async fn maintain(&self) {
        loop {
            // No identity has the id 0, so a leader that accepts the gateway says that.
            let probe =
                self.admin.delegate(0).await.err().filter(|error| error.code != ErrorCode::ErrorNotFound);
            self.reaches_leader.store(probe.is_none(), Ordering::Relaxed);
            probe.inspect(|error| tracing::warn!(%error, "cannot reach the cluster"));

            self.evict(IDLE_TIMEOUT);
            let tenants: Vec<_> = self.by_identity.lock().values().cloned().collect();
            join_all(tenants.into_iter().map(|tenant| async move { self.refresh(&tenant).await })).await;
            tokio::time::sleep(MAINTENANCE_INTERVAL).await;
        }
    }

    pub async fn close(&self) {
        let tenants = std::mem::take(&mut *self.by_identity.lock());
        tokio::join!(join_all(tenants.into_values().map(Tenant::close)), close_session(&self.own_session));
    }
}

/// The sender of one request. It lives until the response is sent.
pub struct Caller {
    pub gateway: Arc<Gateway>,
    pub uses_tls: bool,
    address: IpAddr,
    /// Keeps the session open during a long download.
    tenant: OnceLock<Arc<Tenant>>,
    proved_key: OnceLock<AccessKey>,
}

impl Caller {
    pub fn new(gateway: Arc<Gateway>, address: IpAddr, uses_tls: bool) -> Self {
        Self { gateway, uses_tls, address, tenant: OnceLock::new(), proved_key: OnceLock::new() }
    }

    /// The tenant whose key the request has named.
    pub fn tenant(&self) -> Option<&Arc<Tenant>> {
        self.tenant.get()
    }

    /// The key that authenticated the request. The tenant's may be newer already, and the holder of a
    /// replaced key must get neither that one nor anything that it signs.
    pub fn proved_key(&self) -> Result<&AccessKey, Refusal> {
        self.proved_key.get().ok_or(Refusal::Denied)
    }

    /// The tenant that serves unsigned S3 requests.
    pub async fn anonymous(&self) -> FsResult<Option<Arc<Tenant>>> {
        let Some(name) = &self.gateway.config.anonymous else { return Ok(None) };
        let tenants = &self.gateway.tenants;
        let identities = tenants.identities().await?;
        // With any other user, unsigned requests would see that user's private directories.
        let is_suitable = |identity: &&Identity| identity.name == *name && identity.uid == Cred::NOBODY;
        let Some(identity) = identities.iter().find(is_suitable) else {
            static MISSING: LogRateLimit = LogRateLimit::new();
            if let Some(suppressed) = MISSING.now() {
                tracing::warn!(name, suppressed, "the setting `anonymous` names no identity of user 65534");
            }
            return Ok(None);
        };

        let tenant = crate::files::found(tenants.get(identity.id).await)?;
        Ok(tenant.map(|tenant| Arc::clone(self.tenant.get_or_init(|| tenant))))
    }

    /// The tenant of an access key, if `proves` accepts what the caller has sent.
    pub async fn authenticate(
        &self,
        access_key: &str,
        proves: impl Fn(&AccessKey) -> bool,
    ) -> Result<Arc<Tenant>, Refusal> {
        let tenants = &self.gateway.tenants;
        let identity = AccessKey::identity(access_key).ok_or_else(|| self.record_failure())?;

        let is_throttled = tenants.throttle.is_exhausted(self.address, Instant::now());
        let check = async {
            let tenant = tenants.get_for(identity, is_throttled).await?;
            let mut key = Some(tenant.delegation.access_key()).filter(&proves);
            if key.is_none() && !is_throttled {
                // The secret key may just have been replaced at another gateway.
                tenants.refresh(&tenant).await?;
                key = Some(tenant.delegation.access_key()).filter(&proves);
            }
            FsResult::Ok((tenant, key))
        };

        match check.await {
            Ok((tenant, Some(key))) => {
                self.proved_key.get_or_init(|| key);
                self.tenant.get_or_init(|| Arc::clone(&tenant));
                Ok(tenant)
            }
            Err(error) if error.code != ErrorCode::ErrorNotFound => {
                static FAILED: LogRateLimit = LogRateLimit::new();
                if let Some(suppressed) = FAILED.now() {
                    tracing::warn!(%error, suppressed, "cannot check an access key");
                }
                Err(Refusal::Unavailable(error))
            }
            _ => Err(self.record_failure()),
        }
    }

    /// Logs and counts a failed authentication, and returns the answer to it.
    pub fn record_failure(&self) -> Refusal {
        static FAILED: LogRateLimit = LogRateLimit::new();
        if let Some(suppressed) = FAILED.now() {
            tracing::warn!(address = %self.address, suppressed, "an authentication failed");
        }
        self.gateway.metrics.failed_authentications.add(1);

        let throttle = &self.gateway.tenants.throttle;
        let now = Instant::now();
        if throttle.is_exhausted(self.address, now) {
            return Refusal::Throttled;
        }
        throttle.record_failure(self.address, now);
        Refusal::Denied
    }
}
