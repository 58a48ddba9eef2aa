//! `dfs node`: lists, drains and removes chunk daemons, and prepares the stop of a server.

mod maintenance;
pub mod names;

use super::drain_wait::{DrainWait, Unfinished};
use crate::admin::KeyFile;
use crate::cluster_status::node_table;
use crate::context::Context;
use crate::error::CliError;
use crate::{Result, format, json};
use dfs_client::v1::change_node_request::Change;
use dfs_client::v1::{ChangeNodeRequest, OverviewReply, OverviewRequest};
use dfs_proto::monitor::status::reported_chunks;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// List the chunk daemons
    Ls,
    /// Defer the repair of a chunk daemon's data while it is away, unless data is down to its last copy
    Maintenance(maintenance::Args),
    /// Exit with status 0 if the cluster keeps serving all data without these servers, and otherwise with 1
    OkToStop(maintenance::StopArgs),
    /// Place no new replicas on a chunk daemon, and move its replicas to others
    Drain {
        #[command(flatten)]
        node: Node,
        #[command(flatten)]
        wait: DrainWait,
        /// Also if that lowers the write quorum of the cluster or of a file
        #[arg(long)]
        force: bool,
    },
    /// Use a drained chunk daemon again
    Undrain {
        #[command(flatten)]
        node: Node,
    },
    /// Remove a dead chunk daemon from the cluster, once its chunks have been re-replicated
    Remove {
        #[command(flatten)]
        node: Node,
        /// Also if that lowers the write quorum of the cluster or of a file
        #[arg(long)]
        force: bool,
    },
}

#[derive(clap::Args, Debug)]
pub struct Node {
    /// Its number, address or host name, as `dfs node ls` lists them; the port may be left out
    #[arg(value_name = "NODE")]
    name: String,
    #[command(flatten)]
    key: KeyFile,
}

pub async fn run(context: &Context, command: Command) -> Result {
    match command {
        Command::Ls => {
            let overview = context.overview(OverviewRequest::default()).await?;
            if context.output.json {
                context.output.value(&json::Node::list(overview.nodes(), &overview))
            } else {
                context.output.text(&node_table(overview.nodes(), &overview))
            }
        }
        Command::Maintenance(args) => maintenance::set(context, args).await,
        Command::OkToStop(args) => maintenance::check_stop(context, args).await,
        Command::Drain { node, wait, force } => {
            let number = change_node(context, &node, Change::Drain, force).await?;
            let ask = async || context.overview(OverviewRequest::default()).await;
            let is_empty = wait.until_empty(context, ask, |overview| unfinished(overview, number)).await?;
            print_state(context, number, if is_empty { "empty" } else { "draining" })
        }
        Command::Undrain { node } => {
            let number = change_node(context, &node, Change::Undrain, false).await?;
            print_state(context, number, "in use")
        }
        Command::Remove { node, force } => {
            let number = change_node(context, &node, Change::Remove, force).await?;
            print_state(context, number, "removed")
        }
    }
}

fn print_state(context: &Context, number: u64, state: &'static str) -> Result {
    let node = format::node_id(number);
    let line = format!("chunk daemon {node} is {state}");
    context.output.summary(&json::NodeChange { node, state }, &line)
}

/// Returns the id of the changed daemon.
async fn change_node(context: &Context, node: &Node, change: Change, force: bool) -> Result<u64> {
    let number = names::one_daemon(&context.status().await?.nodes, &node.name)?;
    let request = ChangeNodeRequest { node: number, change: change.into(), force, ..Default::default() };
    context.scanning_admin(&node.key)?.call(request).await?;
    Ok(number)
}

/// The chunks that a daemon has left. None: that is not known yet.
fn chunks_left(overview: &OverviewReply, number: u64) -> Result<Option<u64>> {
    // One that was removed meanwhile has none either.
    let Some(node) = overview.nodes().iter().find(|node| node.node == number) else { return Ok(Some(0)) };
    if !node.draining {
        let id = format::node_id(number);
        return Err(CliError::Failed(format!("the drain of chunk daemon {id} was cancelled")));
    }

    let is_known = reported_chunks(node).is_some() || node.state == "dead";
    if !is_known {
        return Ok(None);
    }
    Ok(overview.drain_of(number).map(|drain| drain.chunks_left))
}

fn unfinished(overview: &OverviewReply, number: u64) -> Result<Option<Unfinished>> {
    let state = match chunks_left(overview, number)? {
        Some(0) => return Ok(None),
        Some(left) => format!("still has {left} chunks"),
        None => "has not reported its chunks".to_owned(),
    };

    let obstacle = overview.drain_of(number).map(|drain| drain.obstacle.clone()).unwrap_or_default();
    Ok(Some(Unfinished { state: format!("chunk daemon {} {state}", format::node_id(number)), obstacle }))
}
