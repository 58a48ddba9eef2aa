//! Configuration: the settings in `master.toml`. They are validated before the master touches its data
//! directory.

use crate::encryption::EncryptionConfig;
use crate::leader::audit_settings::AuditSettings;
use crate::leader::confined_settings::ConfinedSettings;
use crate::raft::RaftConfig;
use crate::storage::Storage;
use crate::storage::state_store::StateEngine;
use dfs_env::Env;
use dfs_env::accounts::{self, AccountError, NameOrNumber};
use dfs_env::settings::Overrides;
use dfs_proto::access::{Authentication, CERTIFICATE_LIFETIME_S};
use dfs_proto::address::{self, MASTER_PORT, with_default_port};
use dfs_proto::token::ClusterKey;
use dfs_proto::units::{ByteSize, format_bytes};
use dfs_proto::{FeatureLevel, limits};
use ipnet::{IpNet, Ipv4Net};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The configuration of a master.
#[derive(Clone)]
pub struct Config {
    /// This master's number in the Raft group.
    pub id: u64,
    /// `host:port` to listen on; port 0 takes a free one.
    pub listen: String,
    /// `host:port` that others reach this master by. Empty: what it listens on.
    pub advertise: String,
    /// Where the Raft log, the state and the checkpoints are kept.
    pub data: PathBuf,
    /// The secret shared with the other masters and the chunk daemons.
    pub key: ClusterKey,
    /// The file that the next start reads `key` from. None: it did not come from a regular file.
    pub key_file: Option<PathBuf>,
    /// Whether all connections use TLS.
    pub tls: bool,
    /// Whether peers need a credential, and how long a certificate is valid.
    pub authentication: Authentication,
    pub certificate_lifetime: Duration,
    /// Whether an active identity may renew a certificate that has expired.
    pub renew_expired: bool,
    /// The masters of a new cluster, this one included. Empty: this one alone.
    pub peers: BTreeMap<u64, String>,
    /// This master is added to an existing cluster with `dfs master add`, and never forms one.
    pub join: bool,
    /// Whether an empty data directory is enough to form a cluster. Otherwise it needs the founding marker.
    /// None: only at this master's first start.
    pub bootstrap: Option<bool>,
    /// A restore or recovery accepts metadata whose time is ahead of this machine's clock.
    pub trust_clock: bool,
    /// The default replication factor, which a file may override. Decided at the first start of a cluster.
    pub replicas: u32,
    /// The default chunk size in bytes, which a file may override. Decided at the first start of a cluster.
    pub chunk_size: u64,
    /// The user and group that own the root directory. Decided at the first start of a cluster.
    pub root_owner: (u32, u32),
    /// The highest feature level that a new cluster starts at. Decided at the first start of a cluster.
    pub initial_level: FeatureLevel,
    /// Bytes that are kept free on the disk of `data`; 0: none.
    pub reserve_bytes: u64,
    /// Memory for the state store's cache.
    pub state_cache_bytes: u64,
    /// A data directory with the other engine is converted at the start.
    pub state_engine: StateEngine,
    /// Log entries between two checkpoints.
    pub snapshot_every_entries: u64,
    /// How long a session outlives its last sign of life.
    pub session_ttl_ms: u64,
    /// How long a silent client keeps its open files and uncontested locks after that.
    pub dormant: Duration,
    /// Client networks whose root user is mapped to `nobody`.
    pub root_squash: Vec<IpNet>,
    /// Each chunk daemon's limit for re-replication, in bytes a second; 0: no limit.
    pub repair_bandwidth: u64,
    /// How long a chunk daemon may be silent before it counts as dead and its chunks are re-replicated.
    pub dead_after: Duration,
    /// How long the chunk daemons keep deleted data at least, for a restore from a backup.
    pub keep_deleted: Duration,
    /// The trash retention that a new cluster starts with.
    pub trash: Duration,
    /// The time between two automatic backups (zero: none are taken), and how many are kept.
    pub backup_every: Duration,
    pub backups_kept: usize,
    /// Copies that must be durable before a write is acknowledged; 0: half the replication factor, rounded
    /// up.
    pub min_replicas: u32,
    /// The bandwidth limit for compacting sparse chunks, and how long a chunk must go without deletions
    /// before it is compacted.
    pub compaction_bandwidth: u64,
    pub compact_after_ms: u64,
    /// The bandwidth limit for each conversion between forms; 0: none.
    pub conversion_bandwidth: u64,
    /// The heartbeat interval, and the minimum election timeout (the maximum is twice that).
    pub raft_heartbeat_ms: u64,
    pub raft_election_ms: u64,
    /// Encryption at rest.
    pub encryption: EncryptionConfig,
    /// The audit log and intrusion alerts.
    pub audit: AuditSettings,
    /// The bounds of the policies that confined identities set.
    pub confined: ConfinedSettings,
    /// Whether a hard link needs a file that the user owns, or may read and write.
    pub protected_hardlinks: bool,
    /// Metrics, traces and logs.
    pub telemetry: dfs_telemetry::Settings,
    /// Real disks, or the simulator's.
    pub storage: Storage,
}

/// An invalid configuration, as a one-line message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(pub String);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    id: u64,
    listen: String,
    #[serde(default)]
    advertise: String,
    data: PathBuf,
    cluster_key_file: PathBuf,
    #[serde(default)]
    tls: bool,
    authentication: Option<Authentication>,
    certificate_lifetime_s: Option<u64>,
    renew_expired: Option<bool>,
    #[serde(default)]
    peers: Vec<Peer>,
    #[serde(default)]
    join: bool,
    bootstrap: Option<bool>,
    #[serde(default = "replicas")]
    replicas: u32,
    #[serde(default = "chunk_size")]
    chunk_size: ByteSize,
    root_uid: Option<NameOrNumber>,
    root_gid: Option<NameOrNumber>,
    initial_level: Option<u32>,
    #[serde(default = "reserve")]
    reserve: ByteSize,
    #[serde(default = "state_cache")]
    state_cache: ByteSize,
    #[serde(default)]
    state_engine: StateEngine,
    #[serde(default = "snapshot_every")]
    snapshot_every: u64,
    #[serde(default = "session_ttl_s")]
    session_ttl_s: u64,
    #[serde(default = "dormant_s")]
    dormant_s: u64,
    #[serde(default, deserialize_with = "dfs_env::settings::one_or_many")]
    root_squash: Vec<IpNet>,
    #[serde(default = "repair_bandwidth")]
    repair_bandwidth: ByteSize,
    #[serde(default = "dead_after_s")]
    dead_after_s: u64,
    #[serde(default)]
    keep_deleted_s: u64,
    #[serde(default = "trash_s")]
    trash_s: u64,
    #[serde(default = "backup_every_s")]
    backup_every_s: u64,
    #[serde(default = "backups_kept")]
    backups_kept: usize,
    min_replicas: Option<u32>,
    #[serde(default)]
    encrypt: bool,
    wrapping_key_file: Option<PathBuf>,
    wrapping_key_command: Option<String>,
    #[serde(default = "compaction_bandwidth")]
    compaction_bandwidth: ByteSize,
    #[serde(default = "compaction_bandwidth")]
    conversion_bandwidth: ByteSize,
    #[serde(default = "compact_after_s")]
    compact_after_s: u64,
    #[serde(default = "raft_heartbeat_ms")]
    raft_heartbeat_ms: u64,
    #[serde(default = "raft_election_ms")]
    raft_election_ms: u64,
    #[serde(default)]
    audit: AuditSettings,
    #[serde(default)]
    confined: ConfinedSettings,
    protected_hardlinks: Option<bool>,
    #[serde(default)]
    telemetry: dfs_telemetry::Settings,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Peer {
    id: u64,
    address: String,
}

const YEAR_MS: u64 = 365 * 24 * 3600 * 1000;

const fn replicas() -> u32 {
    3
}
const fn chunk_size() -> ByteSize {
    ByteSize(limits::CHUNK_SIZE_DEFAULT)
}
const fn reserve() -> ByteSize {
    ByteSize(limits::MASTER_RESERVE)
}
const fn state_cache() -> ByteSize {
    ByteSize(256 << 20)
}
const fn repair_bandwidth() -> ByteSize {
    ByteSize(limits::REPAIR_BANDWIDTH)
}
const fn backup_every_s() -> u64 {
    3600
}
const fn backups_kept() -> usize {
    3
}
const fn trash_s() -> u64 {
    86_400
}

const fn dead_after_s() -> u64 {
    limits::NODE_DEAD_MS / 1000
}
const fn compaction_bandwidth() -> ByteSize {
    ByteSize(limits::COMPACTION_BANDWIDTH)
}
const fn compact_after_s() -> u64 {
    limits::COMPACT_AFTER_MS / 1000
}
const fn snapshot_every() -> u64 {
    50_000
}
const fn dormant_s() -> u64 {
    86_400
}
const fn session_ttl_s() -> u64 {
    limits::SESSION_TTL_MS / 1000
}
fn raft_heartbeat_ms() -> u64 {
    millis(RaftConfig::HEARTBEAT)
}
fn raft_election_ms() -> u64 {
    millis(RaftConfig::ELECTION.0)
}
fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl Config {
    pub const DEFAULT_PATH: &str = "/etc/dfs/master.toml";

    /// Settings with every default, for a group of one.
    #[must_use]
    pub fn new(id: u64, listen: &str, data: &Path, key: ClusterKey) -> Self {
        Self {
            id,
            listen: listen.to_owned(),
            advertise: String::new(),
            data: data.to_owned(),
            key,
            key_file: None,
            tls: false,
            authentication: Authentication::Off,
            certificate_lifetime: Duration::from_secs(CERTIFICATE_LIFETIME_S),
            renew_expired: true,
            peers: BTreeMap::new(),
            join: false,
            bootstrap: Some(true),
            trust_clock: false,
            replicas: replicas(),
            chunk_size: chunk_size().get(),
            root_owner: (0, 0),
            initial_level: FeatureLevel::NEWEST,
            reserve_bytes: reserve().get(),
            state_cache_bytes: state_cache().get(),
            state_engine: StateEngine::default(),
            snapshot_every_entries: snapshot_every(),
            session_ttl_ms: session_ttl_s() * 1000,
            dormant: Duration::from_secs(dormant_s()),
            root_squash: Vec::new(),
            repair_bandwidth: repair_bandwidth().get(),
            dead_after: Duration::from_secs(dead_after_s()),
            keep_deleted: Duration::ZERO,
            trash: Duration::from_secs(trash_s()),
            backup_every: Duration::from_secs(backup_every_s()),
            backups_kept: backups_kept(),
            min_replicas: 0,
            compaction_bandwidth: compaction_bandwidth().get(),
            conversion_bandwidth: compaction_bandwidth().get(),
            compact_after_ms: compact_after_s() * 1000,
            raft_heartbeat_ms: raft_heartbeat_ms(),
            raft_election_ms: raft_election_ms(),
            encryption: EncryptionConfig::default(),
            audit: AuditSettings::default(),
            confined: ConfinedSettings::default(),
            protected_hardlinks: true,
            telemetry: dfs_telemetry::Settings::default(),
            storage: Storage::Disk,
        }
    }

    /// The configured address by which others reach this master.
    #[must_use]
    pub fn advertised(&self) -> &str {
        if self.advertise.is_empty() { &self.listen } else { &self.advertise }
    }

    /// Reads and checks a configuration file and the cluster key it names.
    ///
    /// # Errors
    /// One line that names the file, and the line and key where there is one.
    pub fn load(env: &Env, path: &Path) -> Result<Self, ConfigError> {
        let overrides = Overrides::from_environment("DFS_MASTER");
        let text = overrides
            .read(env, path, Self::DEFAULT_PATH)
            .map_err(|error| ConfigError(format!("cannot read {}: {error}", path.display())))?;
        let file = parse(path, &text, &overrides)?;
        let secret = env.disk.read(&file.cluster_key_file).map_err(|error| {
            ConfigError(format!("cannot read the cluster key {}: {error}", file.cluster_key_file.display()))
        })?;
        let key = ClusterKey::new(&secret)
            .map_err(|error| ConfigError(format!("{}: {error}", file.cluster_key_file.display())))?;
        file.check(key).map_err(|error| ConfigError(format!("{}: {error}", path.display())))
    }

    /// Checks values against the limits of the system.
    ///
    /// # Errors
    /// One line that names the setting.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let fail = |text: String| Err(ConfigError(text));
        if self.id == 0 {
            return fail("id must be 1 or more".to_owned());
        }
        if self.data.as_os_str().is_empty() {
            return fail("data names no directory".to_owned());
        }

        check_address("listen", &self.listen)?;
        if !self.advertise.is_empty() {
            check_address("advertise", &self.advertise)?;
        }
        if self.advertise.is_empty() && unspecified(&self.listen) {
            return fail(format!(
                "advertise is missing: others cannot reach this master by its listen address {}",
                self.listen
            ));
        }

        let Self { replicas, chunk_size, .. } = *self;
        if !(1..=limits::REPLICAS_MAX).contains(&replicas) {
            return fail(format!("replicas = {replicas} is not between 1 and {}", limits::REPLICAS_MAX));
        }

        if !(limits::CHUNK_SIZE_MIN..=limits::CHUNK_SIZE_MAX).contains(&chunk_size) {
            return fail(format!(
                "chunk_size = {chunk_size} is not between {} and {}",
                format_bytes(limits::CHUNK_SIZE_MIN),
                format_bytes(limits::CHUNK_SIZE_MAX)
            ));
        }

        if self.reserve_bytes > 0 {
            within("reserve", self.reserve_bytes, 4 << 20, 1 << 40)?;
        }
        within("state_cache", self.state_cache_bytes, 1 << 20, 1 << 40)?;
        within("snapshot_every", self.snapshot_every_entries, 100, 100_000_000)?;

        let lifetime_ms = self.certificate_lifetime.as_secs().saturating_mul(1000);
        within("certificate_lifetime_s", lifetime_ms, 10_000, 100 * CERTIFICATE_LIFETIME_S * 1000)?;
        within("session_ttl_s", self.session_ttl_ms, 1000, 3_600_000)?;

        let dead_after_ms = self.dead_after.as_secs().saturating_mul(1000);
        within("dead_after_s", dead_after_ms, limits::NODE_DEAD_MS, 86_400_000)?;
        within("dormant_s", self.dormant.as_secs().saturating_mul(1000), 0, YEAR_MS)?;
        within("keep_deleted_s", self.keep_deleted.as_secs().saturating_mul(1000), 0, YEAR_MS)?;
        within(
            "trash_s",
            self.trash.as_secs().saturating_mul(1000),
            0,
            dfs_proto::tree::TRASH_SECONDS_MAX * 1000,
        )?;

        within("backup_every_s", self.backup_every.as_secs().saturating_mul(1000), 0, YEAR_MS)?;
        within("backups_kept", self.backups_kept as u64, 1, 24)?;
        within("compact_after_s", self.compact_after_ms, 0, 86_400_000)?;
        within("raft_heartbeat_ms", self.raft_heartbeat_ms, 10, 10_000)?;
        within("raft_election_ms", self.raft_election_ms, self.raft_heartbeat_ms * 2, 60_000)?;
        within("audit.keep_s", self.audit.keep_s.saturating_mul(1000), 1000, 10 * YEAR_MS)?;
        within("audit.max_size", self.audit.max_size.get(), 64 << 10, 1 << 40)?;
        within("audit.mass_change_files", self.audit.mass_change_files as u64, 0, 20_000)?;
        within("audit.hold_s", self.audit.hold_s.saturating_mul(1000), 1000, YEAR_MS)?;
        self.check_peers()
    }

    fn check_peers(&self) -> Result<(), ConfigError> {
        let fail = |text: String| Err(ConfigError(text));
        if self.join && self.peers.len() == 1 {
            return fail(
                "join = true and a group of one in [[peers]] exclude each other: remove one of them"
                    .to_owned(),
            );
        }

        for (id, address) in &self.peers {
            if *id == 0 {
                return fail("a peer's id must be 1 or more".to_owned());
            }
            check_address("a peer's address", address)?;
        }

        let Some(own) = self.peers.get(&self.id) else {
            if self.peers.is_empty() {
                return Ok(());
            }
            return fail(format!("[[peers]] must list this master too (id = {})", self.id));
        };

        let advertise = self.advertised();
        if own != advertise {
            return fail(format!(
                "[[peers]] has the address {own} for this master, but it is known by {advertise}"
            ));
        }

        // Otherwise the list only gives addresses, and an existing group may have any size.
        let forms_cluster = self.bootstrap != Some(false) && !self.join;
        if forms_cluster && self.peers.len().is_multiple_of(2) {
            return fail(format!(
                "{} masters survive no more failures than {}: use 1, 3, 5 or 7",
                self.peers.len(),
                self.peers.len() - 1
            ));
        }

        if self.peers.len() > 7 {
            return fail(format!("{} masters are too many: use 1, 3, 5 or 7", self.peers.len()));
        }
        Ok(())
    }
}

impl File {
    /// The owner or the group of a new cluster's root directory.
    fn root_id(
        &self,
        key: &str,
        account: Option<&NameOrNumber>,
        look_up: fn(&str) -> Result<u32, AccountError>,
    ) -> Result<u32, ConfigError> {
        let Some(account) = account else { return Ok(0) };

        match account.id(look_up) {
            Ok(id) => Ok(id),
            // A removed user or an unreachable LDAP server must not keep an existing master from starting.
            Err(_) if self.data.join("IDENTITY").exists() => Ok(0),
            Err(error) => Err(ConfigError(format!("{key}: {error}"))),
        }
    }

    fn check(self, key: ClusterKey) -> Result<Config, ConfigError> {
        let root_uid = self.root_id("root_uid", self.root_uid.as_ref(), accounts::uid)?;
        let root_gid = self.root_id("root_gid", self.root_gid.as_ref(), accounts::gid)?;

        let mut peers = BTreeMap::new();
        for peer in self.peers {
            if peers.insert(peer.id, with_default_port(&peer.address, MASTER_PORT)).is_some() {
                return Err(ConfigError(format!("[[peers]] lists id {} twice", peer.id)));
            }
        }

        if let Some(copies) = self.min_replicas.filter(|copies| !(1..=limits::REPLICAS_MAX).contains(copies))
        {
            return Err(ConfigError(format!(
                "min_replicas = {copies} is not between 1 and {}",
                limits::REPLICAS_MAX
            )));
        }

        let newest = FeatureLevel::NEWEST;
        let level = self.initial_level.unwrap_or(newest.get());
        let initial_level = FeatureLevel::supported(level)
            .ok_or_else(|| ConfigError(format!("initial_level = {level} is not between 1 and {newest}")))?;
        let ttl = self.session_ttl_s.checked_mul(1000);
        let compact_after = self.compact_after_s.checked_mul(1000);
        let listen = with_default_port(&self.listen, MASTER_PORT);

        let config = Config {
            id: self.id,
            advertise: with_default_port(&self.advertise, address::port(&listen).unwrap_or(MASTER_PORT)),
            listen,
            data: self.data,
            key,
            key_file: Some(self.cluster_key_file).filter(|path| path.is_file()),
            tls: self.tls,
            authentication: self.authentication.unwrap_or_default(),
            renew_expired: self.renew_expired.unwrap_or(true),
            certificate_lifetime: Duration::from_secs(
                self.certificate_lifetime_s.unwrap_or(CERTIFICATE_LIFETIME_S),
            ),
            peers,
            join: self.join,
            bootstrap: self.bootstrap,
            trust_clock: false,
            replicas: self.replicas,
            chunk_size: self.chunk_size.get(),
            root_owner: (root_uid, root_gid),
            initial_level,
            reserve_bytes: self.reserve.get(),
            state_cache_bytes: self.state_cache.get(),
            state_engine: self.state_engine,
            snapshot_every_entries: self.snapshot_every,
            session_ttl_ms: ttl.ok_or_else(|| ConfigError("session_ttl_s is too large".to_owned()))?,
            root_squash: self.root_squash.into_iter().map(canonical).collect(),
            repair_bandwidth: self.repair_bandwidth.get(),
            dead_after: Duration::from_secs(self.dead_after_s),
            dormant: Duration::from_secs(self.dormant_s),
            keep_deleted: Duration::from_secs(self.keep_deleted_s),
            trash: Duration::from_secs(self.trash_s),
            backup_every: Duration::from_secs(self.backup_every_s),
            backups_kept: self.backups_kept,
            min_replicas: self.min_replicas.unwrap_or(0),
            compaction_bandwidth: self.compaction_bandwidth.get(),
            conversion_bandwidth: self.conversion_bandwidth.get(),
            compact_after_ms: compact_after
                .ok_or_else(|| ConfigError("compact_after_s is too large".to_owned()))?,
            raft_heartbeat_ms: self.raft_heartbeat_ms,
            raft_election_ms: self.raft_election_ms,
            audit: self.audit,
            confined: self.confined,
            protected_hardlinks: self.protected_hardlinks.unwrap_or(true),
            telemetry: self.telemetry,
            encryption: EncryptionConfig::new(
                self.encrypt,
                self.wrapping_key_file,
                self.wrapping_key_command,
            )
            .map_err(|text| ConfigError(text.to_owned()))?,
            storage: Storage::Disk,
        };
        config.validate()?;

        if self.authentication.is_none() && !address::is_loopback(&config.listen) {
            return Err(ConfigError(format!(
                "{} is a network address: add `authentication = \"required\"`, or `authentication = \"off\"` to \
                 let anyone who reaches it act as root, as in a cluster that has no credentials yet",
                config.listen
            )));
        }
        Ok(config)
    }
}

fn parse(path: &Path, text: &str, overrides: &Overrides) -> Result<File, ConfigError> {
    overrides.parse(text).map_err(|error| {
        let line = error.line.map(|line| format!("{line}:")).unwrap_or_default();
        ConfigError(format!("{}:{line} {}", path.display(), error.cause))
    })
}

fn within(name: &str, value: u64, least: u64, most: u64) -> Result<(), ConfigError> {
    if (least..=most).contains(&value) {
        return Ok(());
    }
    let (unit, scale) = if name.ends_with("_s") { (" s", 1000) } else { ("", 1) };
    Err(ConfigError(format!(
        "{name} = {}{unit} is not between {} and {}",
        value / scale,
        least / scale,
        most / scale
    )))
}

/// Converts an IPv4-mapped network (`::ffff:10.0.0.0/104`) to IPv4, the form in which peer addresses are
/// compared.
fn canonical(network: IpNet) -> IpNet {
    match (network.addr().to_canonical(), network.prefix_len().checked_sub(96)) {
        (IpAddr::V4(address), Some(prefix)) if matches!(network, IpNet::V6(_)) => {
            Ipv4Net::new(address, prefix).map_or(network, IpNet::V4)
        }
        _ => network,
    }
}

/// Whether an address is `host:port`.
///
/// # Errors
/// One line that names the setting.
pub fn check_address(name: &str, address: &str) -> Result<(), ConfigError> {
    match address::port(address) {
        Some(_) => Ok(()),
        None => Err(ConfigError(format!("{name} = {address:?} is not host:port"))),
    }
}

/// Whether an address is a wildcard for all interfaces, which peers cannot connect to.
fn unspecified(address: &str) -> bool {
    address.rsplit_once(':').is_some_and(|(host, _)| matches!(host, "0.0.0.0" | "[::]" | "*"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str) -> Result<Config, String> {
        let key = ClusterKey::new(b"0123456789abcdef").expect("long enough");
        parse(Path::new("m.toml"), text, &Overrides::default())
            .and_then(|file| file.check(key))
            .map_err(|error| error.to_string())
    }

    const LEAST: &str = "id = 1\nlisten = \"127.0.0.1:7100\"\ndata = \"/d\"\ncluster_key_file = \"/k\"\n";

    #[test]
    fn the_least_configuration_is_a_group_of_one_with_defaults() {
        let config = check(LEAST).expect("valid");
        assert_eq!((config.replicas, config.chunk_size), (3, 64 << 20));
        assert_eq!(config.session_ttl_ms, 20_000);
        assert!(config.peers.is_empty());
    }

    #[test]
    fn sizes_take_units_and_tiny_chunks_are_allowed() {
        let config = check(&format!("{LEAST}chunk_size = \"8\"\nstate_cache = \"64MiB\"\n")).expect("valid");
        assert_eq!((config.chunk_size, config.state_cache_bytes), (8, 64 << 20));
        assert_eq!(check(&format!("{LEAST}chunk_size = 8\n")).expect("valid").chunk_size, 8);
    }

    #[test]
    fn the_roots_owner_may_be_a_name_that_only_the_first_start_needs() {
        let config = check(&format!("{LEAST}root_uid = 7\nroot_gid = \"root\"\n")).expect("valid");
        assert_eq!(config.root_owner, (7, 0));

        let data = tempfile::tempdir().expect("a directory");
        let text = LEAST.replace("/d", &data.path().to_string_lossy()) + "root_uid = \"no such user\"\n";
        assert!(check(&text).is_err());

        std::fs::write(data.path().join("IDENTITY"), "").expect("written");
        assert!(check(&text).is_ok());
    }

    #[test]
    fn every_mistake_has_its_one_line() {
        for (extra, expected) in [
            ("chunk_sise = 8\n", "m.toml:5: unknown field `chunk_sise`"),
            ("replicas = 0\n", "replicas = 0 is not between 1 and 9"),
            ("chunk_size = \"7\"\n", "chunk_size = 7 is not between 8 B and 4 GiB"),
            ("reserve = \"1MiB\"\n", "reserve = 1048576 is not between 4194304 and"),
            ("chunk_size = \"many\"\n", "\"many\" is not a size"),
            ("min_replicas = 0\n", "min_replicas = 0 is not between 1 and 9"),
            ("session_ttl_s = 0\n", "session_ttl_s = 0 s is not between 1 and 3600"),
            ("dead_after_s = 9\n", "dead_after_s = 9 s is not between 10 and 86400"),
            ("advertise = \"no where\"\n", "advertise = \"no where\" is not host:port"),
            ("advertise = \"fd00::1:7100\"\n", "advertise = \"fd00::1:7100\" is not host:port"),
            ("[[peers]]\nid = 2\naddress = \"b:1\"\n", "must list this master too (id = 1)"),
            ("[[peers]]\nid = 1\naddress = \"b:1\"\n", "but it is known by 127.0.0.1:7100"),
            ("join = true\n[[peers]]\nid = 1\naddress = \"127.0.0.1:7100\"\n", "exclude each other"),
            ("root_uid = \"no such user\"\n", "root_uid: this machine has no user 'no such user'"),
            ("root_gid = -1\n", "expected a name or a number"),
            ("id = 2\n", "duplicate key"),
            ("replicas = \"three\"\n", "invalid type"),
            ("root_squash = [\"10.0.0.0/33\"]\n", "m.toml:5: invalid IP address syntax"),
        ] {
            let error = check(&format!("{LEAST}{extra}")).map(|_| ()).expect_err(extra);
            assert!(error.contains(expected), "{extra:?}: {error}");
            assert_eq!(error.lines().count(), 1, "{error}");
        }

        let error = check("id = 1\n").map(|_| ()).expect_err("incomplete");
        assert!(error.contains("missing field `listen`"), "{error}");
        let error = check(&LEAST.replace("127.0.0.1", "0.0.0.0")).map(|_| ()).expect_err("unreachable");
        assert!(error.contains("advertise is missing"), "{error}");
    }

    #[test]
    fn a_network_address_needs_a_choice_of_authentication() {
        let exposed = LEAST.replace("127.0.0.1", "10.0.0.1");
        for extra in ["", "tls = true"] {
            let error = check(&format!("{exposed}{extra}")).map(|_| ()).expect_err("open");
            assert!(error.contains("`authentication = \"off\"`"), "{error}");
        }
        for mode in ["off", "optional", "required"] {
            assert!(check(&format!("{exposed}authentication = '{mode}'")).is_ok(), "{mode}");
        }
    }

    #[test]
    fn networks_are_kept_as_peers_are_compared() {
        let text = "root_squash = [\"::ffff:10.0.0.0/104\", \"10.1.0.0/16\", \"fd00:1::/32\"]\n";
        let networks = check(&format!("{LEAST}{text}")).expect("valid").root_squash;
        let expected =
            ["10.0.0.0/8", "10.1.0.0/16", "fd00:1::/32"].map(|net| net.parse().expect("a network"));
        assert_eq!(networks, expected);
    }

    #[test]
    fn an_even_number_of_masters_is_refused() {
        let peer = |id: u64| format!("[[peers]]\nid = {id}\naddress = \"127.0.0.1:{}\"\n", 7099 + id);
        let group = |n: u64| (1..=n).map(peer).collect::<String>();
        assert!(check(&format!("{LEAST}{}", group(3))).is_ok());
        let error = check(&format!("{LEAST}{}", group(2))).map(|_| ()).expect_err("even");
        assert!(error.contains("2 masters survive no more failures than 1"), "{error}");
        for setting in ["join = true", "bootstrap = false"] {
            assert!(check(&format!("{LEAST}{setting}\n{}", group(2))).is_ok());
        }
    }
}
