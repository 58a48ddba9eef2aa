//! Configuration of the chunk daemon: `chunkd.toml`, documented in `deploy/chunkd.toml`.

use crate::store::dirs::PATIENCE_MS;
use dfs_env::Env;
use dfs_env::settings::{self, Overrides};
use dfs_proto::access::Authentication;
use dfs_proto::address::{self, CHUNKD_PORT, with_default_port};
use dfs_proto::limits::FORWARD_PROGRESS_MS;
use dfs_proto::units::ByteSize;
pub use dfs_telemetry::Settings as Telemetry;
use serde::Deserialize;
use std::path::{Path, PathBuf};

/// The contents of `chunkd.toml`. Sizes are in bytes.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// `host:port` to listen on; port 0 takes a free one.
    pub listen: String,
    /// What others reach this daemon by; absent: `listen`.
    pub advertise: Option<String>,
    /// The masters, in any order.
    #[serde(deserialize_with = "settings::masters")]
    pub masters: Vec<String>,
    /// Data directories, one a disk.
    #[serde(deserialize_with = "settings::one_or_many")]
    pub data: Vec<PathBuf>,
    /// The secret that masters and chunk daemons share. Empty: the daemon has only its credential.
    #[serde(default)]
    pub cluster_key_file: PathBuf,
    /// This daemon's credential file.
    pub credential: Option<PathBuf>,
    /// Whether peers need a credential; absent: if this daemon has one.
    pub authentication: Option<Authentication>,
    /// Everything that is said is encrypted.
    #[serde(default)]
    pub tls: bool,
    /// The failure domain: replicas of a chunk go to different hosts. Absent: the machine's name.
    pub host: Option<String>,
    /// A wider failure domain; may be empty.
    #[serde(default)]
    pub rack: String,
    /// The most that all chunk files may take together; absent: what the disks hold.
    pub capacity: Option<ByteSize>,
    /// What is left free on each disk.
    #[serde(default = "default_reserve")]
    pub reserve: ByteSize,
    /// Bytes a second that are verified in search of damage; 0: none; absent: a default rate for each disk.
    pub scrub_bandwidth: Option<ByteSize>,
    /// How long a disk may make no progress before the requests that wait for it fail, in milliseconds.
    #[serde(default = "default_patience_ms")]
    pub patience_ms: u64,
    /// Metrics, traces and the log format.
    #[serde(default)]
    pub telemetry: Telemetry,
}

fn default_patience_ms() -> u64 {
    PATIENCE_MS
}

fn default_reserve() -> ByteSize {
    ByteSize(1 << 30)
}

/// Why the settings cannot be used, in one line.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    #[error(transparent)]
    Unreadable(#[from] std::io::Error),
    #[error(transparent)]
    Syntax(#[from] dfs_env::settings::Error),
    #[error("authentication = {:?} needs a `credential`", .0.name())]
    NoCredential(Authentication),
    #[error("missing field `cluster_key_file`, which a daemon needs unless it requires authentication")]
    NoClusterKey,
    #[error("{0:?} is not host:port")]
    InvalidAddress(String),
    #[error("`masters` is empty: list at least one host:port")]
    NoMasters,
    #[error("`data` names no directory")]
    NoData,
    #[error("`data` names {} twice", .0.display())]
    RepeatedData(PathBuf),
    #[error("`patience_ms` is {0}, not between 1 and {max}", max = FORWARD_PROGRESS_MS - 1)]
    Patience(u64),
    #[error("`listen` is {0:?}, so `advertise` must give the address at which others reach this daemon")]
    NoAdvertise(String),
    #[error(
        "{0} is a network address: add a `credential`, or `authentication = \"off\"` to let anyone who \
         reaches it read and write chunks, as in a cluster that has no credentials yet"
    )]
    Open(String),
}

impl Config {
    pub const DEFAULT_PATH: &str = "/etc/dfs/chunkd.toml";

    /// Reads a settings file and the variables that override it.
    ///
    /// # Errors
    /// The file cannot be read, or as [`Config::parse`].
    pub fn load(env: &Env, path: &Path) -> Result<Self, ConfigError> {
        let overrides = Overrides::from_environment("DFS_CHUNKD");
        Self::parse_with(&overrides.read(env, path, Self::DEFAULT_PATH)?, &overrides)
    }

    /// Reads settings.
    ///
    /// # Errors
    /// One line that says what is wrong, with the line's number where there is one.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        Self::parse_with(text, &Overrides::default())
    }

    fn parse_with(text: &str, overrides: &Overrides) -> Result<Self, ConfigError> {
        let mut config: Self = overrides.parse(text)?;
        config.listen = with_default_port(&config.listen, CHUNKD_PORT);
        let port = address::port(&config.listen).unwrap_or(CHUNKD_PORT);
        config.advertise = config.advertise.map(|host| with_default_port(&host, port));
        config.check()?;
        Ok(config)
    }

    /// The setting `authentication`, or its default.
    #[must_use]
    pub fn authentication(&self) -> Authentication {
        self.authentication.unwrap_or(if self.credential.is_some() {
            Authentication::Required
        } else {
            Authentication::Off
        })
    }

    fn check(&self) -> Result<(), ConfigError> {
        let authentication = self.authentication();
        if authentication != Authentication::Off && self.credential.is_none() {
            return Err(ConfigError::NoCredential(authentication));
        }

        if authentication != Authentication::Required && self.cluster_key_file.as_os_str().is_empty() {
            return Err(ConfigError::NoClusterKey);
        }

        for address in self.masters.iter().chain([&self.listen]).chain(&self.advertise) {
            if address::port(address).is_none() {
                return Err(ConfigError::InvalidAddress(address.clone()));
            }
        }

        if self.masters.is_empty() {
            return Err(ConfigError::NoMasters);
        }
        if self.data.is_empty() || self.data.iter().any(|path| path.as_os_str().is_empty()) {
            return Err(ConfigError::NoData);
        }

        for (at, path) in self.data.iter().enumerate() {
            if self.data[..at].contains(path) {
                return Err(ConfigError::RepeatedData(path.clone()));
            }
        }

        // Clients and daemons that forward would give up first, without knowing whose disk it was.
        if !(1..FORWARD_PROGRESS_MS).contains(&self.patience_ms) {
            return Err(ConfigError::Patience(self.patience_ms));
        }

        if self.advertise.is_none() && self.listens_everywhere() {
            return Err(ConfigError::NoAdvertise(self.listen.clone()));
        }

        if self.authentication.is_none() && self.credential.is_none() && !address::is_loopback(&self.listen) {
            return Err(ConfigError::Open(self.listen.clone()));
        }
        Ok(())
    }

    fn listens_everywhere(&self) -> bool {
        let host = self.listen.rsplit_once(':').map_or("", |(host, _)| host);
        matches!(host, "0.0.0.0" | "[::]" | "*")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEAST: &str = r#"
        listen = "127.0.0.1:7200"
        masters = ["m:7100"]
        data = ["/d"]
        cluster_key_file = "/k"
    "#;

    #[test]
    fn minimal_settings_are_accepted() {
        let config = Config::parse(LEAST).expect("complete");
        assert_eq!(config.reserve, ByteSize(1 << 30));
        assert_eq!((config.capacity, config.host, config.rack.as_str()), (None, None, ""));
    }

    #[test]
    fn the_settings_file_that_is_installed_is_understood() {
        let text = include_str!("../../deploy/chunkd.toml");
        Config::parse(text).expect("as installed");
    }

    #[test]
    fn mistakes_get_one_line() {
        let with = |more: &str| format!("{LEAST}{more}\n");
        for (text, words) in [
            (with("reserv = 1"), ["line 6", "reserv"]),
            (with("reserve = \"much\""), ["line 6", "much"]),
            (with("listen = \"a:1\""), ["line 6", "duplicate"]),
            (LEAST.replace("127.0.0.1", "0.0.0.0"), ["advertise", "0.0.0.0:7200"]),
            (LEAST.replace(":7200", ":"), ["127.0.0.1", "host:port"]),
            (LEAST.replace("127.0.0.1", "fd00::1"), ["fd00::1:7200", "host:port"]),
            (LEAST.replace("\"m:7100\"", ""), ["masters", "is empty"]),
            (LEAST.replace("\"/d\"", "\"/d\", \"/d\""), ["/d", "twice"]),
            (LEAST.replace("cluster_key_file", "# "), ["missing", "cluster_key_file"]),
            (LEAST.replace("127.0.0.1", "10.0.0.1"), ["10.0.0.1:7200", "authentication = \"off\""]),
            (with("patience_ms = 0"), ["patience_ms", "1799"]),
            (with("patience_ms = 1800"), ["patience_ms", "1799"]),
        ] {
            let error = Config::parse(&text).expect_err("refused").to_string();
            assert!(words.iter().all(|word| error.contains(word)) && !error.contains('\n'), "{error}");
        }
    }
}
