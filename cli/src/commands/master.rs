//! `dfs master`: lists and changes the membership of the Raft group.

use crate::admin::KeyFile;
use crate::cluster_status::master_table;
use crate::context::Context;
use crate::error::CliError;
use crate::{Result, arguments, json};
use dfs_client::v1::change_master_request::Change;
use dfs_client::v1::{ChangeMasterRequest, OverviewRequest, StatusRequest};
use std::time::Duration;

/// Without `--wait`, a new master may go this long without progress.
const STALL_TIME: Duration = Duration::from_secs(600);

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// List the masters
    Ls,
    /// Add a master to the Raft group; start it first, with an empty data directory and `join = true`. It
    /// becomes a voter once it has caught up
    Add {
        /// The address at which the other masters reach it
        #[arg(value_name = "HOST[:PORT]", value_parser = parse_address)]
        address: String,
        #[command(flatten)]
        key: KeyFile,
        /// How long to wait for it to become a voter, in seconds; 0: do not wait [default: until it has made
        /// no progress for 600]
        #[arg(long, value_name = "SECONDS", value_parser = arguments::seconds::<0, 604_800>)]
        wait: Option<u64>,
    },
    /// Remove a master from the Raft group; it need not be running
    Remove {
        /// Its number, as `dfs master ls` lists it
        #[arg(value_name = "MASTER", value_parser = clap::value_parser!(u64).range(1..))]
        id: u64,
        #[command(flatten)]
        key: KeyFile,
    },
}

fn parse_address(text: &str) -> Result<String, &'static str> {
    let address = dfs_proto::address::with_default_port(text, dfs_proto::address::MASTER_PORT);
    let valid = dfs_proto::address::port(&address).is_some_and(|port| port > 0);
    if valid { Ok(address) } else { Err("not host:port") }
}

pub async fn run(context: &Context, command: Command) -> Result {
    match command {
        Command::Ls => {
            let mut overview = context.overview(OverviewRequest::default()).await?;
            let masters = overview.status.take().unwrap_or_default().masters;
            if context.output.json {
                context.output.value(&json::Master::list(&masters, &overview))
            } else {
                context.output.text(&master_table(&masters, &overview))
            }
        }
        Command::Add { address, key, wait } => {
            add(context, &address, &key, wait.map(Duration::from_secs)).await
        }
        Command::Remove { id, key } => {
            let request = ChangeMasterRequest { change: Change::Remove.into(), id, ..Default::default() };
            let reply = context.signing_admin(&key)?.call(request).await?;

            let line = if reply.known { "was removed" } else { "is not a member of the group" };
            context.output.summary(
                &json::MasterRemoved { master: id, removed: reply.known },
                &format!("master {id} {line}"),
            )
        }
    }
}

/// Has a master added, and waits until it votes.
async fn add(context: &Context, address: &str, key: &KeyFile, wait: Option<Duration>) -> Result {
    let request =
        ChangeMasterRequest { change: Change::Add.into(), address: address.to_owned(), ..Default::default() };
    let reply = context.signing_admin(key)?.call(request).await?;

    let id = reply.id;
    let waits = !reply.done && wait != Some(Duration::ZERO);
    if waits {
        wait_until_voter(context, id, wait).await?;
    }

    let votes = reply.done || waits;
    let line = if votes { "votes" } else { "is catching up" };
    context.output.summary(&json::MasterAdded { master: id, voter: votes }, &format!("master {id} {line}"))
}

/// Waits for at most `wait`, or else as long as the master makes progress.
async fn wait_until_voter(context: &Context, id: u64, wait: Option<Duration>) -> Result {
    let spinner = context.output.activity("catching up");
    let prefix = format!("master {id} is catching up");
    let limit = wait.unwrap_or(STALL_TIME);

    let mut votes = false;
    let mut progress = (0, None);
    while !votes {
        let has_news = context
            .wait_for_status(StatusRequest::default(), limit, |status| {
                let removed = || CliError::Failed(format!("master {id} was removed meanwhile"));
                let master = status.masters.iter().find(|master| master.id == id).ok_or_else(removed)?;
                votes = master.voter;

                let step = status.warnings.iter().find(|line| line.starts_with(&prefix));
                spinner.set_message(step.unwrap_or(&prefix).clone());
                let before = std::mem::replace(&mut progress, (master.matched, step.cloned()));
                Ok(votes || (wait.is_none() && !master.silent && progress != before))
            })
            .await?;

        if !has_news {
            let step = progress.1.map(|step| format!(" ({step})")).unwrap_or_default();
            let text =
                format!("master {id} has not caught up within {limit:?}; it votes as soon as it has{step}");
            return Err(CliError::Failed(text));
        }
    }
    Ok(())
}
