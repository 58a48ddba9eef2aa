//! Client configuration: how to reach a cluster, and the client's memory limits and time-outs.

use crate::credential_search;
use dfs_env::Env;
use dfs_proto::limits;
use dfs_transport::tls::WithTls;
use dfs_transport::tls::{Credential, MutualTls};
use std::io;
use std::path::PathBuf;
use std::time::Duration;

/// The settings of one client. [`crate::settings`] reads them from `client.toml`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientConfig {
    /// The masters' addresses, `host:port`. One reachable master is enough, because it names the leader.
    pub masters: Vec<String>,
    /// What `dfs status` shows for this client.
    pub name: String,
    /// The machine it runs on; decides which replica is local.
    pub host: String,
    /// The required cluster id. Empty: accept any cluster.
    pub cluster_id: String,
    /// The cluster's CA certificate (PEM), or a credential file, which includes it. If it is set, all traffic
    /// is encrypted.
    pub authority_file: Option<PathBuf>,
    /// Memory for uncommitted data, in bytes.
    pub write_memory: u64,
    /// Size of the read cache, in bytes.
    pub read_cache: u64,
    /// The readahead limit for a sequential reader, in bytes, or [`ClientConfig::READAHEAD_AUTO`].
    pub readahead: u64,
    /// Whether chunks on this machine are read directly from their files (short-circuit reads).
    pub local_reads: bool,
    /// How long an operation may wait for the cluster; `None`: for ever.
    pub operation_timeout: Option<Duration>,
    /// How long the first connect may take.
    pub connect_timeout: Duration,
    /// How long an append may stall before its chunk is abandoned.
    pub append_progress: Duration,
    /// Reading does not update the access time.
    pub noatime: bool,
    /// Listing does not update the access time of directories.
    pub nodiratime: bool,
    /// A close through a mount always waits until the written data is durable, even if the cluster is
    /// healthy.
    pub flush_on_close: bool,
    /// Changes of names and attributes are durable when they return, as with mount(8)'s `dirsync`.
    pub sync_names: bool,
    /// The client caches only the files that it has open, and no names. Each path then costs a query, but a
    /// process that is killed delays only the users of its open files.
    pub caches_only_open_files: bool,
}

impl ClientConfig {
    /// 16 MiB, and more while the reader waits for a cluster of many disks.
    pub const READAHEAD_AUTO: u64 = u64::MAX;
}

impl Default for ClientConfig {
    fn default() -> Self {
        Self {
            masters: Vec::new(),
            name: String::new(),
            host: String::new(),
            cluster_id: String::new(),
            authority_file: None,
            write_memory: limits::WRITE_MEMORY,
            read_cache: limits::READ_CACHE,
            readahead: Self::READAHEAD_AUTO,
            local_reads: true,
            operation_timeout: Some(Duration::from_millis(limits::OPERATION_MS)),
            connect_timeout: Duration::from_secs(10),
            append_progress: Duration::from_millis(limits::APPEND_PROGRESS_MS),
            noatime: false,
            nodiratime: false,
            flush_on_close: false,
            sync_names: false,
            caches_only_open_files: false,
        }
    }
}

impl ClientConfig {
    /// These settings with a credential file.
    #[must_use]
    pub fn with_credential(self, file: impl Into<PathBuf>) -> Self {
        Self { authority_file: Some(file.into()), ..self }
    }

    /// Returns the environment with TLS if these settings ask for it, and otherwise unchanged. If they name
    /// no credential, it uses the user's own for these masters, from `~/.config/dfs/credentials/`.
    ///
    /// # Errors
    /// When the credential or the CA certificate cannot be read or is invalid.
    pub fn secured(&self, env: Env) -> io::Result<Env> {
        let load = |path: PathBuf| Credential::load(&env, &path).map(|credential| (credential, path));
        let own = || credential_search::find(&self.masters).map(load).transpose();
        let credential = match &self.authority_file {
            None if MutualTls::of(&env).is_some() => None,
            None => own()?,
            Some(path) => {
                let named =
                    |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
                let text = env.disk.read(path).map_err(named)?;
                if Credential::is_credential(&text) {
                    Some(load(path.clone())?)
                } else if let Some(own) = own()?.filter(|(own, _)| own.trusts_only(&text)) {
                    Some(own)
                } else {
                    return env.with_client_tls(&text).map_err(named);
                }
            }
        };
        let Some((credential, path)) = credential else { return Ok(env) };
        Ok(MutualTls::new(&env, credential, Some(path))?.into_env(env))
    }

    /// The defaults for a cluster with these masters.
    #[must_use]
    pub fn new(masters: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { masters: masters.into_iter().map(Into::into).collect(), ..Self::default() }
    }
}
