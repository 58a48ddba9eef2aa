//! What every command receives: the global options, and the settings and sessions that follow from them.

use crate::Result;
use crate::error::CliError;
use crate::file_access::Remote;
use crate::machine_files::{ADMIN_CREDENTIAL, CLIENT_CREDENTIAL};
use crate::output::Output;
use dfs_client::ClientConfig;
use dfs_client::discovery::{Choices, StandInError, Unusable, mount_table};
use dfs_env::Env;
use dfs_transport::tls::Credential;
use nix::unistd::geteuid;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

const NEEDS_ADMIN: &str = "a mount does not give the rights for this command: ask an admin to run it; if you \
    are one, give --masters HOST:PORT,… and your credential (for a local cluster: . .dfs/cluster.env)";

/// The global options and output settings that every command receives.
pub struct Context {
    pub env: Env,
    pub output: Output,
    pub choices: Choices,
    /// The mount that stands in for the settings and the credential, and what it has said.
    pub through_mount: Option<(PathBuf, ClientConfig)>,
}

impl Context {
    /// The settings: where the masters are, memory, time-outs.
    pub fn config(&self) -> Result<ClientConfig> {
        let mut config = match &self.through_mount {
            Some((_, config)) => config.clone(),
            None => self.choices.load_settings(&self.env).map_err(|unusable| self.explain(unusable))?,
        };

        if config.name.is_empty() {
            "dfs".clone_into(&mut config.name);
        }
        Ok(config)
    }

    /// A user's own commands work through a mount without settings, so "no masters" would mislead that user.
    fn explain(&self, unusable: Unusable) -> CliError {
        let relies_on_mount = unusable.is_empty
            && !self.choices.has_credential()
            && !geteuid().is_root()
            && !mount_table::dfs_mounts().unwrap_or_default().is_empty();
        CliError::Usage(if relies_on_mount { NEEDS_ADMIN.to_owned() } else { unusable.line })
    }

    /// Has a mount stand in, if this user lacks what the cluster needs. `operands`: those that may be paths of
    /// the cluster.
    pub async fn fall_back_to_mount(&mut self, operands: &[OsString]) -> Result {
        let found = self.choices.stand_in(&self.env, operands).await.map_err(|error| match error {
            StandInError::SeveralMounts(..) => CliError::Usage(error.to_string()),
            StandInError::Refused { .. } => CliError::Failed(error.to_string()),
        })?;

        if let Some(mount) = found {
            self.env = mount.env;
            self.through_mount = Some((mount.point, mount.config));
        }
        Ok(())
    }

    /// This machine, and the network for administration.
    pub fn network(&self) -> Result<Env> {
        Ok(self.networks()?.swap_remove(0))
    }

    /// The network for administration, then that of the settings if it has another credential.
    pub fn networks(&self) -> Result<Vec<Env>> {
        let config = self.config()?;
        let admin = self.admin_credential(&config).map(|file| config.clone().with_credential(file));
        let secured = |config: ClientConfig| {
            config.secured(self.env.clone()).map_err(|error| CliError::Usage(error.to_string()))
        };
        admin.into_iter().chain([config]).map(secured).collect()
    }

    /// The settings with the credential for administration.
    pub fn admin_config(&self) -> Result<ClientConfig> {
        let config = self.config()?;
        Ok(ClientConfig {
            authority_file: self.admin_credential(&config).or(config.authority_file),
            ..config
        })
    }

    /// On a master that is also a client: the admin credential, if this user can read it and has chosen
    /// neither a credential nor a settings file.
    fn admin_credential(&self, config: &ClientConfig) -> Option<PathBuf> {
        let has_chosen = self.choices.has_credential();
        let client =
            config.authority_file.as_ref().filter(|file| !has_chosen && file.ends_with(CLIENT_CREDENTIAL))?;

        let admin = client.with_file_name(ADMIN_CREDENTIAL);
        let cluster_of = |file: &Path| Some(Credential::load(&self.env, file).ok()?.issued.cluster_id);
        (cluster_of(&admin)? == cluster_of(client)?).then_some(admin)
    }

    /// Connects, runs `work`, and ends the session, which flushes.
    pub async fn with_remote<T>(&self, work: impl AsyncFnOnce(&Remote) -> Result<T>) -> Result<T> {
        let remote = Remote::connect(self.env.clone(), self.config()?).await?;
        let result = work(&remote).await;
        let closed = remote.close().await;
        let value = result?;
        closed?;
        Ok(value)
    }
}
