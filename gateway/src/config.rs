//! The settings in `gateway.toml`, documented in `deploy/gateway.toml`.

use crate::certificate::{Certificate, Unusable};
use crate::http::proxy::TrustedProxies;
use dfs_client::users::accounts::{self, AccountError, NameOrNumber};
use dfs_client::v1::Role;
use dfs_client::{ClientConfig, Cred};
use dfs_env::Env;
use dfs_env::settings::{self, Overrides};
use dfs_proto::address;
use dfs_proto::units::ByteSize;
use dfs_transport::tls::Credential;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio_rustls::rustls;
use tokio_rustls::rustls::pki_types::pem;

/// In place of an address: the protocol is not served.
pub const OFF: &str = "off";
const UPLOAD_EXPIRY_S_MAX: u64 = 365 * DAY_S;
const DAY_S: u64 = 86_400;
const WRITE_MEMORY_MIN: u64 = 1 << 20;

/// Why the settings are unusable.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    #[error(transparent)]
    Unreadable(std::io::Error),
    #[error(transparent)]
    Setting(settings::Error),
    #[error("{0}")]
    Telemetry(String),
    #[error(transparent)]
    Credential(std::io::Error),
    #[error("the credential needs the admin role: see `dfs access create --admin`")]
    NotAdmin,
    #[error("{setting}: {text:?} is not host:port")]
    Address { setting: &'static str, text: String },
    #[error("upload_expiry_s must be between a second and a year")]
    UploadExpiry,
    #[error("write_memory must be at least 1MiB, and the limits on connections at least 1")]
    LimitTooLow,
    #[error("tls_certificate and tls_key go together")]
    IncompleteTls,
    #[error(
        "{0} is a network address: add `tls_certificate` and `tls_key`, or `plain_http = true` to let secret \
         keys and data cross the network unencrypted"
    )]
    PlainHttp(String),
    #[error("{}: {source}", path.display())]
    Pem { path: PathBuf, source: pem::Error },
    #[error("{}: {source}", path.display())]
    Certificate { path: PathBuf, source: rustls::Error },
    #[error("lifecycle_day_s must be between 1 and {DAY_S}")]
    LifecycleDay,
    #[error("s3_domains: {0:?} is not a domain name")]
    Domain(String),
    #[error("trusted_proxies: {0:?} is neither an IP address nor a network such as 10.0.0.0/8")]
    Proxy(String),
    #[error("{setting}: {text:?} is not an address such as https://files.example.net")]
    Url { setting: &'static str, text: String },
}

impl From<Unusable> for ConfigError {
    fn from(cause: Unusable) -> Self {
        match cause {
            Unusable::Pem { path, source } => Self::Pem { path, source },
            Unusable::Certificate { path, source } => Self::Certificate { path, source },
        }
    }
}

/// The settings, and what was read from the files that they name.
#[derive(serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    credential: PathBuf,
    #[serde(deserialize_with = "settings::masters")]
    masters: Vec<String>,
    pub(crate) console: String,
    pub(crate) s3: String,
    pub(crate) webdav: String,
    pub(crate) s3_url: Option<String>,
    pub(crate) webdav_url: Option<String>,
    tls_certificate: Option<PathBuf>,
    tls_key: Option<PathBuf>,
    plain_http: bool,
    #[serde(deserialize_with = "user")]
    uid: u32,
    #[serde(deserialize_with = "group")]
    gid: u32,
    pub(crate) upload_expiry_s: u64,
    pub(crate) lifecycle_day_s: u64,
    #[serde(deserialize_with = "words")]
    pub(crate) s3_domains: Vec<String>,
    pub(crate) anonymous: Option<String>,
    #[serde(deserialize_with = "words")]
    trusted_proxies: Vec<String>,
    pub(crate) connections: usize,
    pub(crate) connections_per_address: usize,
    write_memory: ByteSize,
    read_cache: ByteSize,
    pub telemetry: dfs_telemetry::Settings,
    #[serde(skip)]
    pub(crate) cluster: String,
    /// The name in the gateway's credential.
    #[serde(skip)]
    pub(crate) identity: String,
    #[serde(skip)]
    pub(crate) tls: Option<Arc<Certificate>>,
    #[serde(skip)]
    pub(crate) proxies: TrustedProxies,
}

impl Default for Config {
    fn default() -> Self {
        let loopback = || "127.0.0.1".to_owned();
        Self {
            credential: "/etc/dfs/gateway/gateway.credential".into(),
            masters: Vec::new(),
            console: loopback(),
            s3: loopback(),
            webdav: loopback(),
            s3_url: None,
            webdav_url: None,
            tls_certificate: None,
            tls_key: None,
            plain_http: false,
            uid: 0,
            gid: 0,
            upload_expiry_s: 7 * DAY_S,
            lifecycle_day_s: DAY_S,
            s3_domains: Vec::new(),
            anonymous: None,
            trusted_proxies: Vec::new(),
            connections: 900,
            connections_per_address: 256,
            write_memory: ByteSize(64 << 20),
            read_cache: ByteSize(96 << 20),
            telemetry: dfs_telemetry::Settings::default(),
            cluster: String::new(),
            identity: String::new(),
            tls: None,
            proxies: TrustedProxies::default(),
        }
    }
}

impl Config {
    pub const DEFAULT_PATH: &str = "/etc/dfs/gateway.toml";

    /// Reads a settings file, applies the `DFS_GATEWAY_*` variables, and checks the result.
    ///
    /// # Errors
    /// The first setting or file that is unusable.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let env = Env::real();
        let overrides = Overrides::from_environment("DFS_GATEWAY");
        let text = overrides.read(&env, path, Self::DEFAULT_PATH).map_err(ConfigError::Unreadable)?;
        let mut config: Self = overrides.parse(&text).map_err(ConfigError::Setting)?;
        config.telemetry = config.telemetry.with_environment().map_err(ConfigError::Telemetry)?;

        let credential = Credential::load(&env, &config.credential).map_err(ConfigError::Credential)?;
        if credential.subject.role != Role::Admin {
            return Err(ConfigError::NotAdmin);
        }
        config.cluster = credential.issued.cluster_id;
        config.identity = credential.subject.name;
        if config.masters.is_empty() {
            config.masters = credential.issued.masters;
        }

        config.complete_addresses()?;
        config.check_limits()?;
        config.check_urls()?;
        config.read_names()?;
        config.tls = config.load_tls()?;
        Ok(config)
    }

    /// Gives each address without a port its default one.
    fn complete_addresses(&mut self) -> Result<(), ConfigError> {
        let listeners = [
            ("console", &mut self.console, 7300),
            ("s3", &mut self.s3, 7301),
            ("webdav", &mut self.webdav, 7302),
        ];
        let enabled = listeners.into_iter().filter(|(_, text, _)| *text != OFF);
        let masters = self.masters.iter_mut().map(|text| ("masters", text, address::MASTER_PORT));

        for (setting, text, port) in enabled.chain(masters) {
            *text = address::with_default_port(text, port);
            if address::port(text).is_none() {
                return Err(ConfigError::Address { setting, text: text.clone() });
            }
        }
        Ok(())
    }

    fn check_urls(&mut self) -> Result<(), ConfigError> {
        for (setting, url) in [("s3_url", &mut self.s3_url), ("webdav_url", &mut self.webdav_url)] {
            let Some(text) = url.take().filter(|text| !text.is_empty()) else { continue };
            let parsed: hyper::Uri = text.trim().parse().unwrap_or_default();
            let is_origin = parsed.path() == "/" && parsed.query().is_none();

            match (parsed.scheme_str(), parsed.authority()) {
                (Some(scheme @ ("http" | "https")), Some(host)) if is_origin => {
                    *url = Some(format!("{scheme}://{host}"));
                }
                _ => return Err(ConfigError::Url { setting, text }),
            }
        }
        Ok(())
    }

    fn read_names(&mut self) -> Result<(), ConfigError> {
        self.proxies =
            TrustedProxies::parse(&self.trusted_proxies).map_err(|text| ConfigError::Proxy(text.into()))?;
        self.anonymous.take_if(|name| name.is_empty());

        for domain in &mut self.s3_domains {
            let name = domain.trim_start_matches("*.").trim_matches('.').to_ascii_lowercase();
            let is_label = |label: &str| {
                !label.is_empty()
                    && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
            };
            if !name.split('.').all(is_label) {
                return Err(ConfigError::Domain(domain.clone()));
            }
            *domain = name;
        }
        Ok(())
    }

    fn check_limits(&self) -> Result<(), ConfigError> {
        if !(1..=UPLOAD_EXPIRY_S_MAX).contains(&self.upload_expiry_s) {
            return Err(ConfigError::UploadExpiry);
        }
        if !(1..=DAY_S).contains(&self.lifecycle_day_s) {
            return Err(ConfigError::LifecycleDay);
        }

        let admits_nobody = self.connections == 0 || self.connections_per_address == 0;
        if self.write_memory.get() < WRITE_MEMORY_MIN || admits_nobody {
            return Err(ConfigError::LimitTooLow);
        }
        Ok(())
    }

    fn load_tls(&self) -> Result<Option<Arc<Certificate>>, ConfigError> {
        match (&self.tls_certificate, &self.tls_key) {
            (Some(certificate), Some(key)) => Ok(Some(Arc::new(Certificate::load(certificate, key)?))),
            (None, None) => self.check_plain_http().map(|()| None),
            _ => Err(ConfigError::IncompleteTls),
        }
    }

    fn check_plain_http(&self) -> Result<(), ConfigError> {
        for listener in [&self.console, &self.s3, &self.webdav] {
            let is_exposed = listener != OFF && !address::is_loopback(listener);
            if is_exposed && !self.plain_http {
                return Err(ConfigError::PlainHttp(listener.clone()));
            }
        }
        Ok(())
    }

    pub(crate) fn client(&self) -> ClientConfig {
        ClientConfig {
            name: "dfs-gateway".to_owned(),
            host: dfs_client::settings::host_name(),
            write_memory: self.write_memory.get(),
            read_cache: self.read_cache.get(),
            readahead: 4 << 20,
            noatime: true,
            // A request's changes are durable when it is answered.
            sync_names: true,
            ..ClientConfig::new(&self.masters).with_credential(&self.credential)
        }
    }

    /// The user of identities that have none of their own.
    pub(crate) fn user(&self) -> Cred {
        Cred { uid: self.uid, gid: self.gid, groups: Vec::new() }
    }
}

/// A list, or one string with commas or spaces between the items.
fn words<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let lists = settings::one_or_many::<D, String>(deserializer)?;
    let items = lists.iter().flat_map(|list| list.split([',', ' ']));
    Ok(items.filter(|item| !item.is_empty()).map(str::to_owned).collect())
}

fn account<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
    look_up: fn(&str) -> Result<u32, AccountError>,
) -> Result<u32, D::Error> {
    let account: NameOrNumber = serde::Deserialize::deserialize(deserializer)?;
    account.id(look_up).map_err(serde::de::Error::custom)
}

fn user<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    account(deserializer, accounts::uid)
}

fn group<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    account(deserializer, accounts::gid)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Config {
        Overrides::default().parse(text).unwrap()
    }

    #[test]
    fn addresses_get_their_default_ports() {
        let mut config = parse("s3 = 'off'\nwebdav = 'host:80'\nmasters = ['m']");
        config.complete_addresses().unwrap();
        assert_eq!([config.console, config.s3, config.webdav], ["127.0.0.1:7300", "off", "host:80"]);
        assert_eq!(config.masters, [format!("m:{}", address::MASTER_PORT)]);

        let invalid = parse("s3 = 'host:http'").complete_addresses();
        assert!(matches!(invalid, Err(ConfigError::Address { setting: "s3", .. })));
    }

    #[test]
    fn a_user_is_a_name_or_a_number() {
        assert_eq!(parse("uid = 7\ngid = 'root'").user(), Cred { uid: 7, gid: 0, groups: Vec::new() });
        assert!(Overrides::default().parse::<Config>("uid = 'no such user'").is_err());
    }

    #[test]
    fn limits_have_bounds() {
        for text in ["", "upload_expiry_s = 1", "write_memory = '1MiB'", "connections = 1"] {
            parse(text).check_limits().unwrap();
        }
        for text in ["upload_expiry_s = 0", "upload_expiry_s = 31536001"] {
            assert!(matches!(parse(text).check_limits(), Err(ConfigError::UploadExpiry)), "{text}");
        }
        for text in ["write_memory = '1023KiB'", "connections = 0", "connections_per_address = 0"] {
            assert!(matches!(parse(text).check_limits(), Err(ConfigError::LimitTooLow)), "{text}");
        }
    }

    #[test]
    fn unusable_tls_settings_never_mean_plain_http() {
        assert!(matches!(parse("").load_tls(), Ok(None)));
        assert!(matches!(parse("tls_key = 'k'").load_tls(), Err(ConfigError::IncompleteTls)));

        let empty = parse("tls_certificate = '/dev/null'\ntls_key = '/dev/null'");
        assert!(matches!(empty.load_tls(), Err(ConfigError::Pem { .. })));
    }

    #[test]
    fn plain_http_on_a_network_address_must_be_chosen() {
        for listener in ["console", "s3", "webdav"] {
            let exposed = format!("{listener} = '0.0.0.0:80'\ntrusted_proxies = '10.0.0.1'\n");
            assert!(matches!(parse(&exposed).load_tls(), Err(ConfigError::PlainHttp(_))), "{listener}");
            assert!(matches!(parse(&format!("{exposed}plain_http = true")).load_tls(), Ok(None)));
            assert!(matches!(parse(&format!("{listener} = 'off'")).load_tls(), Ok(None)));
        }
    }

    #[test]
    fn domains_and_proxies_are_read_as_people_type_them() {
        let mut config =
            parse("s3_domains = '*.S3.example.net., localhost'\ntrusted_proxies = ['10.0.0.0/8']");
        config.read_names().unwrap();
        assert_eq!(config.s3_domains, ["s3.example.net", "localhost"]);
        assert!(config.proxies.contains([10, 1, 2, 3].into()));

        assert!(matches!(parse("s3_domains = 'https://a.b'").read_names(), Err(ConfigError::Domain(_))));
        assert!(matches!(parse("trusted_proxies = 'nginx'").read_names(), Err(ConfigError::Proxy(_))));
        assert!(matches!(parse("lifecycle_day_s = 0").check_limits(), Err(ConfigError::LifecycleDay)));
    }

    #[test]
    fn a_public_address_is_a_scheme_and_a_host() {
        let mut config = parse("s3_url = 'https://s3.test/'\nwebdav_url = ''");
        config.check_urls().unwrap();
        assert_eq!([config.s3_url, config.webdav_url], [Some("https://s3.test".into()), None]);
        for text in ["s3.test", "ftp://s3.test", "http://s3.test/below", "http://a b"] {
            assert!(parse(&format!("s3_url = '{text}'")).check_urls().is_err(), "{text}");
        }
    }
}
