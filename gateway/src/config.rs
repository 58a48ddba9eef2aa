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
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// In place of an address: the protocol is not served.
pub const OFF: &str = "off";
const YEAR_S: u64 = 365 * 86_400;

#[derive(serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    credential: PathBuf,
    #[serde(deserialize_with = "settings::masters")]
    masters: Vec<String>,
    pub console: String,
    pub s3: String,
    pub webdav: String,
    tls_certificate: Option<PathBuf>,
    tls_key: Option<PathBuf>,
    uid: u32,
    gid: u32,
    pub upload_expiry_s: u64,
    pub connections: usize,
    pub connections_per_address: usize,
    write_memory: ByteSize,
    read_cache: ByteSize,
    pub telemetry: dfs_telemetry::Settings,
    #[serde(skip)]
    pub cluster: String,
    #[serde(skip)]
    pub tls: Option<TlsAcceptor>,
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

    pub fn load(path: &Path) -> Result<Self, String> {
        let env = Env::real();
        let overrides = Overrides::from_environment("DFS_GATEWAY");
        let text = overrides.read(&env, path, Self::DEFAULT_PATH).map_err(|error| error.to_string())?;
        let mut config: Self = overrides.parse(&text).map_err(|error| error.to_string())?;
        config.telemetry = config.telemetry.with_environment()?;

        let credential = Credential::load(&env, &config.credential).map_err(|error| error.to_string())?;
        if credential.subject.role != Role::Admin {
            return Err("the credential needs the admin role: see `dfs access create --admin`".to_owned());
        }

        config.cluster = credential.issued.cluster_id;
        if config.masters.is_empty() {
            config.masters = credential.issued.masters;
        }

        let listeners = [
            ("console", &mut config.console, 7300),
            ("s3", &mut config.s3, 7301),
            ("webdav", &mut config.webdav, 7302),
        ];

        for (name, text, port) in listeners
            .into_iter()
            .filter(|(_, text, _)| *text != OFF)
            .chain(config.masters.iter_mut().map(|text| ("masters", text, address::MASTER_PORT)))
        {
            *text = address::with_default_port(text, port);
            address::port(text).ok_or_else(|| format!("{name}: {text:?} is not host:port"))?;
        }

        if !(1..=YEAR_S).contains(&config.upload_expiry_s) {
            return Err("upload_expiry_s must be between a second and a year".to_owned());
        }

        if config.write_memory.get() < 1 << 20 || config.connections.min(config.connections_per_address) == 0
        {
            return Err(
                "write_memory must be at least 1MiB, and the limits on connections at least 1".to_owned()
            );
        }

        config.tls = match (&config.tls_certificate, &config.tls_key) {
            (Some(certificate), Some(key)) => Some(acceptor(certificate, key)?),
            (None, None) => None,
            _ => return Err("tls_certificate and tls_key go together".to_owned()),
        };
        Ok(config)
    }

    pub fn client(&self) -> ClientConfig {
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
    pub fn user(&self) -> Cred {
        Cred { uid: self.uid, gid: self.gid, groups: Vec::new() }
    }
}

fn acceptor(certificate: &Path, key: &Path) -> Result<TlsAcceptor, String> {
    let chain = CertificateDer::pem_file_iter(certificate)
        .and_then(Iterator::collect)
        .map_err(|error| format!("{}: {error}", certificate.display()))?;
    let key = PrivateKeyDer::from_pem_file(key).map_err(|error| format!("{}: {error}", key.display()))?;
    let builder = ServerConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions();
    let config = builder.and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key));
    Ok(Arc::new(config.map_err(|error| format!("{}: {error}", certificate.display()))?).into())
}
