//! Creates the Secrets that are missing. It never replaces a key or a credential, so it is safe to repeat.
//!
//! Masters take their setting `bootstrap` from the Secret of the keys. It is true from the creation of the
//! keys until the cluster has had a leader. After that, masters with empty volumes only wait.

use super::api::{Api, Secret};
use super::error::{Error, Result};
use super::{certificate, program};
use crate::controller::CREDENTIALS;
use crate::error::unless;
use dfs_client::v1::{IdentityRow, Role};
use dfs_client::{Admin, ClientConfig, Cred, ErrorCode, FileSystem};
use dfs_transport::tls::Credential;
use std::path::Path;
use std::time::Duration;
use tokio::process::Command;

const CLUSTER_KEY: &str = "cluster.key";
const WRAPPING_KEY: &str = "wrapping.key";
const BOOTSTRAP: &str = "bootstrap";
const CREDENTIAL: &str = "credential";
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(clap::Args)]
pub struct Options {
    /// The beginning of the Secrets' names
    prefix: String,
    /// Also create the gateway's credential
    #[arg(long)]
    gateway: bool,
    /// Also create a TLS certificate for the gateway, with this host name; may be repeated
    #[arg(long, value_name = "NAME")]
    gateway_host: Vec<String>,
}

struct SetUp<'a> {
    api: Api,
    prefix: &'a str,
    /// Private, and in memory.
    scratch: &'a Path,
}

/// An interrupted attempt may have left an identity whose key is lost.
fn new_identity_name(holder: &str) -> String {
    let holder = if holder == "admin" { "controller" } else { holder };
    format!("csi-{holder}-{:08x}", rand::random::<u32>())
}

impl SetUp<'_> {
    fn name(&self, suffix: &str) -> String {
        format!("{}-{suffix}", self.prefix)
    }

    async fn ensure_keys(&self) -> Result<Secret> {
        let name = self.name("keys");
        if let Some(keys) = self.api.secret(&name).await? {
            return Ok(keys);
        }
        if self.api.secret(&self.name("admin")).await?.is_some() {
            return Err(Error::LostKeys(name));
        }

        let new_key = || hex::encode(rand::random::<[u8; 32]>());
        let data = [(CLUSTER_KEY, new_key()), (WRAPPING_KEY, new_key()), (BOOTSTRAP, "true".to_owned())];
        self.api.create_secret(&name, data.into()).await
    }

    async fn ensure_certificate(&self, hosts: &[String]) -> Result<()> {
        let name = self.name("gateway-tls");
        if self.api.secret(&name).await?.is_none() {
            self.api.create_secret(&name, certificate::issue(hosts)?).await?;
        }
        Ok(())
    }

    async fn ensure_credential(
        &self,
        holder: &str,
        issue: impl AsyncFnOnce(String) -> Result<String>,
    ) -> Result<Secret> {
        let name = self.name(holder);
        if let Some(secret) = self.api.secret(&name).await? {
            return Ok(secret);
        }

        let credential = issue(new_identity_name(holder)).await?;
        self.api.create_secret(&name, [(CREDENTIAL, credential)].into()).await
    }

    /// The pod has a master's other settings in its environment.
    async fn issue_from_keys(&self, keys: &Secret, name: String, role: &str) -> Result<String> {
        for key in [CLUSTER_KEY, WRAPPING_KEY] {
            std::fs::write(self.scratch.join(key), keys.get(key)?)?;
        }

        let file = self.scratch.join(&name);
        let mut command = Command::new("dfs-master");
        command.env("DFS_MASTER__CLUSTER_KEY_FILE", self.scratch.join(CLUSTER_KEY));
        command.env("DFS_MASTER__WRAPPING_KEY_FILE", self.scratch.join(WRAPPING_KEY));
        program::run(command.args(["credential", &name, "--role", role, "--out"]).arg(&file)).await?;
        Ok(std::fs::read_to_string(file)?)
    }

    fn client_config(&self, secret: &Secret) -> Result<ClientConfig> {
        let text = secret.get(CREDENTIAL)?;
        let file = self.scratch.join(CREDENTIAL);
        std::fs::write(&file, &text)?;
        Ok(ClientConfig::new(&Credential::parse(&text)?.issued.masters).with_credential(file))
    }
}

/// The nodes' identity reads the volumes' credentials, and nothing else.
async fn issue_for_nodes(config: &ClientConfig, directory: &str, name: String) -> Result<String> {
    let path = format!("{directory}/{CREDENTIALS}");
    let fs = FileSystem::connect(ClientConfig { sync_names: true, ..config.clone() }).await?;
    let fs = fs.as_user(Cred::default());
    for dir in [directory, &path] {
        unless(&[ErrorCode::ErrorExists], fs.mkdir(dir, 0o700).await)?;
    }
    let root = fs.stat(&path).await?.ino;
    fs.shutdown().await?;

    let role = Role::Machine.into();
    let rule = IdentityRow { name, role, root, path: path.into(), read_only: true, ..IdentityRow::default() };
    Ok(Admin::new(config.clone())?.create_identity(rule, 0).await?)
}

/// It waits for the masters until the pod is stopped.
pub async fn run(options: &Options, directory: &str) -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let job = SetUp { api: Api::of_this_pod()?, prefix: &options.prefix, scratch: scratch.path() };

    if !options.gateway_host.is_empty() {
        job.ensure_certificate(&options.gateway_host).await?;
    }

    let keys = job.ensure_keys().await?;
    let own = job.ensure_credential("admin", |name| job.issue_from_keys(&keys, name, "admin")).await?;
    job.ensure_credential("chunkd", |name| job.issue_from_keys(&keys, name, "chunkd")).await?;

    let config = job.client_config(&own)?;
    let admin = Admin::new(config.clone())?;
    while let Err(error) = admin.identities().await {
        tracing::info!(%error, "waiting for the masters");
        tokio::time::sleep(RETRY_DELAY).await;
    }
    if keys.get(BOOTSTRAP)? != b"false" {
        job.api.set_in_secret(&job.name("keys"), BOOTSTRAP, "false").await?;
    }

    job.ensure_credential("node", |name| issue_for_nodes(&config, directory, name)).await?;
    if options.gateway {
        let rule = |name| IdentityRow { name, role: Role::Admin.into(), ..IdentityRow::default() };
        job.ensure_credential("gateway", async |name| Ok(admin.create_identity(rule(name), 0).await?))
            .await?;
    }
    Ok(())
}
