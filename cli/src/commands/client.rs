//! `dfs client`: evicts a client session.

use crate::admin::KeyFile;
use crate::context::Context;
use crate::error::CliError;
use crate::{Result, json};
use dfs_client::v1::{EvictRequest, StatusRequest};
use std::time::Duration;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// Evict a client: release its open files, locks and leases, at once if it is dormant, else when its
    /// session expires
    Evict {
        /// As `dfs status --clients` lists it
        #[arg(value_name = "SESSION")]
        session: u64,
        #[command(flatten)]
        key: KeyFile,
        /// How long to wait for the session's end, in seconds
        #[arg(
            long,
            value_name = "SECONDS",
            default_value_t = 60,
            value_parser = clap::value_parser!(u64).range(0..=604_800)
        )]
        wait: u64,
    },
}

pub async fn run(context: &Context, command: Command) -> Result {
    let Command::Evict { session, key, wait } = command;
    context.signing_admin(&key)?.call(EvictRequest { session, ..Default::default() }).await?;

    let ended =
        context.wait_for_status(StatusRequest { sessions: true }, Duration::from_secs(wait), |status| {
            Ok(status.sessions.iter().all(|other| other.session != session))
        });
    if !ended.await? {
        let text = format!("session {session} was evicted, but did not end within {wait} s");
        return Err(CliError::Failed(text));
    }

    context.output.summary(&json::Evicted { session, ended: true }, &format!("session {session} has ended"))
}
