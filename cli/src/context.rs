//! What every command receives: the global options, and the settings and sessions that follow from them.

use crate::error::CliError;
use crate::file_access::Remote;
use crate::output::Output;
use crate::{Result, settings};
use dfs_client::ClientConfig;
use dfs_env::Env;
use std::path::PathBuf;

/// The global options and output settings that every command receives.
pub struct Context {
    pub env: Env,
    pub output: Output,
    pub masters: Option<String>,
    pub credential: Option<PathBuf>,
    pub config_file: Option<PathBuf>,
    pub timeout_s: Option<u64>,
}

impl Context {
    /// The settings: where the masters are, memory, time-outs.
    pub fn config(&self) -> Result<ClientConfig> {
        settings::load(
            &self.env,
            self.config_file.as_deref(),
            self.masters.as_deref(),
            self.credential.as_deref(),
            self.timeout_s,
        )
    }

    /// This machine, and the network as the settings say.
    pub fn network(&self) -> Result<Env> {
        self.config()?.secured(self.env.clone()).map_err(|error| CliError::Usage(error.to_string()))
    }

    /// As [`Context::with_remote`], and refuses a relative path that could also start in the shell's
    /// directory.
    pub async fn with_unambiguous_paths<T>(&self, work: impl AsyncFnOnce(&Remote) -> Result<T>) -> Result<T> {
        self.with_remote(async |remote| work(&Remote { refuses_ambiguity: true, ..remote.clone() }).await)
            .await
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
