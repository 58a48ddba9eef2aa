//! Tenants: the identities that the gateway acts as. Each has its own session, so that no cache is shared
//! between two of them.

use crate::Gateway;
use crate::config::Config;
use crate::s3::key_walk::listed_etags::ListedEtags;
use crate::sorted_dirs::SortedDirs;
use crate::throttle::Throttle;
use crate::webdav::LockTable;
use dfs_client::v1::AccessKey;
use dfs_client::{Admin, Cred, Delegation, ErrorCode, FileSystem, FsError, FsResult};
use dfs_env::LogRateLimit;
use futures::future::join_all;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;

/// How long an identity counts as valid after the leader has confirmed it.
const CONFIRMED: Duration = Duration::from_secs(2);
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(10);
const IDLE: Duration = Duration::from_secs(300);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const TENANTS_MAX: usize = 256;

pub struct Tenant {
    pub delegation: Delegation,
    pub dirs: SortedDirs,
    pub etags: Arc<ListedEtags>,
    pub locks: LockTable,
    user: Cred,
    /// Connected only for a caller who has proved the secret key.
    session: OnceCell<FileSystem>,
    /// When a request last had the identity confirmed.
    confirmed: Mutex<Instant>,
}

impl Tenant {
    pub async fn fs(&self) -> FsResult<&FileSystem> {
        self.session.get_or_try_init(|| self.delegation.connect(&self.user)).await
    }

    async fn close(self: Arc<Self>) {
        if let Some(fs) = self.session.get() {
            // Every answered request is durable already.
            let _closed = tokio::time::timeout(CLOSE_TIMEOUT, fs.shutdown()).await;
        }
    }
}

pub struct Tenants {
    /// The gateway's own identity.
    pub admin: Admin,
    user: Cred,
    by_identity: Mutex<HashMap<u64, Arc<Tenant>>>,
    throttle: Throttle,
    reaches_leader: AtomicBool,
}

impl Tenants {
    pub fn new(config: &Config) -> FsResult<Self> {
        Ok(Self {
            admin: Admin::new(config.client())?,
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

    /// `ErrorNotFound`: the identity is not valid, or is new and may not be looked up.
    async fn get(&self, identity: u64, may_look_up: bool) -> FsResult<Arc<Tenant>> {
        let known = self.by_identity.lock().get(&identity).cloned();
        let began = Instant::now();
        if let Some(tenant) = known {
            if tenant.confirmed.lock().elapsed() > CONFIRMED {
                self.refresh(&tenant).await?;
                *tenant.confirmed.lock() = began;
            }
            return Ok(tenant);
        }

        if !may_look_up {
            return Err(ErrorCode::ErrorNotFound.into());
        }

        let delegation = self.admin.delegate(identity).await?;
        if self.count() >= TENANTS_MAX {
            self.evict(CONFIRMED);
        }

        let mut all = self.by_identity.lock();
        if all.len() >= TENANTS_MAX {
            return Err(FsError::new(
                ErrorCode::ErrorBusy,
                format!("{TENANTS_MAX} identities are using this gateway"),
            ));
        }

        let new = Tenant {
            delegation,
            dirs: SortedDirs::new(),
            etags: ListedEtags::new(),
            locks: LockTable::default(),
            user: self.user.clone(),
            session: OnceCell::new(),
            confirmed: Mutex::new(began),
        };
        Ok(Arc::clone(all.entry(identity).or_insert(Arc::new(new))))
    }

    async fn refresh(&self, tenant: &Arc<Tenant>) -> FsResult<()> {
        let result = tenant.delegation.refresh().await;
        if result
            .as_ref()
            .is_err_and(|error| matches!(error.code, ErrorCode::ErrorNotFound | ErrorCode::ErrorAccess))
        {
            self.by_identity.lock().remove(&tenant.delegation.identity.id);
            tokio::spawn(Arc::clone(tenant).close());
        }
        result
    }

    /// Requests and WebDAV locks hold references, and so keep their tenant.
    fn evict(&self, idle: Duration) {
        for (_, tenant) in self.by_identity.lock().extract_if(|_, tenant| {
            Arc::strong_count(tenant) == 1 && tenant.confirmed.lock().elapsed() > idle
        }) {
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
            self.evict(IDLE);
            let tenants: Vec<_> = self.by_identity.lock().values().cloned().collect();
            join_all(tenants.into_iter().map(|tenant| async move { self.refresh(&tenant).await })).await;
            tokio::time::sleep(MAINTENANCE_INTERVAL).await;
        }
    }

    pub async fn close(&self) {
        let tenants = std::mem::take(&mut *self.by_identity.lock());
        join_all(tenants.into_values().map(Tenant::close)).await;
    }
}

/// Why a caller is not served.
pub enum Refusal {
    Denied,
    Throttled,
    Unavailable,
}

/// The sender of one request. It lives until the response is sent.
pub struct Caller {
    pub gateway: Arc<Gateway>,
    address: IpAddr,
    tenant: OnceLock<Arc<Tenant>>,
}

impl Caller {
    pub fn new(gateway: Arc<Gateway>, address: IpAddr) -> Self {
        Self { gateway, address, tenant: OnceLock::new() }
    }

    /// The tenant of an access key, if `proves` accepts what the caller has sent.
    pub async fn authenticate(
        &self,
        access_key: &str,
        proves: impl FnOnce(&AccessKey) -> bool,
    ) -> Result<Arc<Tenant>, Refusal> {
        let tenants = &self.gateway.tenants;
        let identity = AccessKey::identity(access_key).ok_or_else(|| self.fail())?;
        match tenants.get(identity, !tenants.throttle.is_exhausted(self.address)).await {
            Ok(tenant) if proves(&tenant.delegation.access_key()) => {
                self.tenant.get_or_init(|| Arc::clone(&tenant));
                Ok(tenant)
            }
            Err(error) if error.code != ErrorCode::ErrorNotFound => {
                static FAILED: LogRateLimit = LogRateLimit::new();
                FAILED
                    .now()
                    .inspect(|suppressed| tracing::warn!(%error, suppressed, "cannot check an access key"));
                Err(Refusal::Unavailable)
            }
            _ => Err(self.fail()),
        }
    }

    /// Records a failed authentication.
    pub fn fail(&self) -> Refusal {
        static FAILED: LogRateLimit = LogRateLimit::new();
        FAILED.now().inspect(
            |suppressed| tracing::warn!(address = %self.address, suppressed, "an authentication failed"),
        );
        self.gateway.metrics.failed_authentications.add(1);
        let throttle = &self.gateway.tenants.throttle;
        if throttle.is_exhausted(self.address) {
            return Refusal::Throttled;
        }
        throttle.record_failure(self.address);
        Refusal::Denied
    }
}
