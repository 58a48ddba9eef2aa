//! The settings in `gateway.toml`, documented in `deploy/gateway.toml`.

use dfs_client::v1::Role;
use dfs_client::{ClientConfig, Cred};
use dfs_env::Env;
use dfs_env::settings::{self, Overrides};
use dfs_env::tls::Credential;
use dfs_proto::address;
use dfs_proto::units::ByteSize;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{self, ServerConfig};

/// In place of an address: the protocol is not served.
pub const OFF: &str = "off";
const UPLOAD_EXPIRY_S_MAX: u64 = 365 * 86_400;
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
    #[error("{}: {source}", path.display())]
    Pem { path: PathBuf, source: pem::Error },
    #[error("{}: {source}", path.display())]
    Certificate { path: PathBuf, source: rustls::Error },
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
    tls_certificate: Option<PathBuf>,
    tls_key: Option<PathBuf>,
    uid: u32,
    gid: u32,
    pub(crate) upload_expiry_s: u64,
    pub(crate) connections: usize,
    pub(crate) connections_per_address: usize,
    write_memory: ByteSize,
    read_cache: ByteSize,
    pub telemetry: dfs_telemetry::Settings,
    #[serde(skip)]
    pub(crate) cluster: String,
    #[serde(skip)]
    pub(crate) tls: Option<TlsAcceptor>,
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
            tls_certificate: None,
            tls_key: None,
            uid: 0,
            gid: 0,
            upload_expiry_s: 7 * 86_400,
            connections: 900,
            connections_per_address: 256,
            write_memory: ByteSize(64 << 20),
            read_cache: ByteSize(96 << 20),
            telemetry: dfs_telemetry::Settings::default(),
            cluster: String::new(),
            tls: None,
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
        if config.masters.is_empty() {
            config.masters = credential.issued.masters;
        }

        config.complete_addresses()?;
        config.check_limits()?;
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

    fn check_limits(&self) -> Result<(), ConfigError> {
        if !(1..=UPLOAD_EXPIRY_S_MAX).contains(&self.upload_expiry_s) {
            return Err(ConfigError::UploadExpiry);
        }

        let admits_nobody = self.connections == 0 || self.connections_per_address == 0;
        if self.write_memory.get() < WRITE_MEMORY_MIN || admits_nobody {
            return Err(ConfigError::LimitTooLow);
        }
        Ok(())
    }

    fn load_tls(&self) -> Result<Option<TlsAcceptor>, ConfigError> {
        match (&self.tls_certificate, &self.tls_key) {
            (Some(certificate), Some(key)) => load_acceptor(certificate, key).map(Some),
            (None, None) => Ok(None),
            _ => Err(ConfigError::IncompleteTls),
        }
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

fn load_acceptor(certificate: &Path, key: &Path) -> Result<TlsAcceptor, ConfigError> {
    let chain = CertificateDer::pem_file_iter(certificate)
        .and_then(Iterator::collect)
        .map_err(|source| ConfigError::Pem { path: certificate.into(), source })?;
    let key =
        PrivateKeyDer::from_pem_file(key).map_err(|source| ConfigError::Pem { path: key.into(), source })?;

    let config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
        .map_err(|source| ConfigError::Certificate { path: certificate.into(), source })?;
    Ok(Arc::new(config).into())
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
}
