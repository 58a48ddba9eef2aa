//! `dfs master`: lists and changes the membership of the Raft group.

use crate::admin::KeyFile;
use crate::cluster_status::master_table;
use crate::context::Context;
use crate::error::CliError;
use crate::{Result, arguments, json};
use dfs_client::v1::change_master_request::Change;
use dfs_client::v1::{ChangeMasterRequest, StatusRequest};
use std::time::Duration;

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
        /// How long to wait for it to become a voter, in seconds; 0: do not wait
        #[arg(
            long,
            value_name = "SECONDS",
            default_value_t = 600,
            value_parser = arguments::seconds::<0, 604_800>
        )]
        wait: u64,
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
            let status = context.status().await?;
            if context.output.json {
                context.output.value(&json::list::<_, json::Master>(&status.masters))
            } else {
                context.output.text(&master_table(&status.masters))
            }
        }
        Command::Add { address, key, wait } => add(context, &address, &key, Duration::from_secs(wait)).await,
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
async fn add(context: &Context, address: &str, key: &KeyFile, wait: Duration) -> Result {
    let request =
        ChangeMasterRequest { change: Change::Add.into(), address: address.to_owned(), ..Default::default() };
    let reply = context.signing_admin(key)?.call(request).await?;

    let id = reply.id;
    let mut votes = reply.done;
    if !votes && !wait.is_zero() {
        votes = context
            .wait_for_status(StatusRequest::default(), wait, |status| {
                let master = status.masters.iter().find(|master| master.id == id);
                let removed = || CliError::Failed(format!("master {id} was removed meanwhile"));
                master.map(|master| master.voter).ok_or_else(removed)
            })
            .await?;
        if !votes {
            let text = format!("master {id} has not caught up within {wait:?}; it votes as soon as it has");
            return Err(CliError::Failed(text));
        }
    }

    let line = if votes { "votes" } else { "is catching up" };
    context.output.summary(&json::MasterAdded { master: id, voter: votes }, &format!("master {id} {line}"))
}
