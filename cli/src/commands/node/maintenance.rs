//! `dfs node maintenance` and `dfs node ok-to-stop`.

use super::names;
use crate::admin::{KeyFile, scan_timeout};
use crate::context::Context;
use crate::error::CliError;
use crate::{Result, arguments, format, json};
use dfs_client::v1::{CheckStopReply, CheckStopRequest, OverviewRequest, SetMaintenanceRequest};
use dfs_proto::limits::MAINTENANCE_MAX_S;
use std::collections::BTreeSet;

#[derive(clap::Args, Debug)]
#[command(group(clap::ArgGroup::new("change").required(true).args(["seconds", "end"])))]
pub struct Args {
    /// A chunk daemon's number or address, or a host for all its daemons
    #[arg(value_name = "NODE")]
    name: String,
    /// For this long from now, such as 30m; at most 24h
    #[arg(long = "for", value_name = "TIME", value_parser = arguments::seconds::<1, MAINTENANCE_MAX_S>)]
    seconds: Option<u64>,
    /// End the maintenance now
    #[arg(long)]
    end: bool,
    #[command(flatten)]
    key: KeyFile,
}

#[derive(clap::Args, Debug)]
pub struct StopArgs {
    /// The id or address of a chunk daemon or a master, or a host for all its servers
    #[arg(value_name = "NODE", required = true)]
    names: Vec<String>,
    // Accepted as by the other commands that name a node.
    #[command(flatten)]
    _key: KeyFile,
}

pub async fn set(context: &Context, args: Args) -> Result {
    let status = context.status().await?;
    let mut daemons = names::daemons(&status.nodes, &args.name);
    if daemons.is_empty() {
        return Err(names::no_daemon(&args.name));
    }
    // The leader refuses a draining daemon, which must not fail the rest of its host.
    if daemons.iter().any(|daemon| !daemon.draining) {
        daemons.retain(|daemon| !daemon.draining);
    }

    let seconds = args.seconds.unwrap_or(0);
    let admin = context.signing_admin(&args.key)?;
    let mut survives_elections = true;
    for daemon in &daemons {
        let request = SetMaintenanceRequest { node: daemon.node, seconds, ..Default::default() };
        survives_elections &= admin.call(request).await?.survives_elections;
    }

    let state = if args.end {
        "not under maintenance".to_owned()
    } else {
        format!("under maintenance for {}", format::duration(seconds))
    };
    let nodes: Vec<_> = daemons.iter().map(|daemon| format::node_id(daemon.node)).collect();
    let lines: Vec<_> = nodes.iter().map(|node| format!("chunk daemon {node} is {state}")).collect();
    context.output.summary(&json::Maintenance { nodes, seconds, survives_elections }, &lines.join("\n"))
}

pub async fn check_stop(context: &Context, args: StopArgs) -> Result {
    let request = find_servers(context, &args.names).await?;
    let admin = context.admin()?.with_response_timeout(scan_timeout(context.choices.timeout_s));

    let CheckStopReply { obstacles, notes } = admin.call(request.clone()).await?;
    let verdict = json::StopVerdict {
        ok: obstacles.is_empty(),
        nodes: request.nodes.into_iter().map(format::node_id).collect(),
        masters: request.masters,
        obstacles,
        notes,
    };

    let masters = verdict.masters.iter().map(|id| format!("master {id}"));
    let daemons = verdict.nodes.iter().map(|id| format!("chunk daemon {id}"));
    let servers = masters.chain(daemons).collect::<Vec<_>>().join(", ");
    if context.output.json {
        context.output.value(&verdict)?;
    } else if verdict.ok {
        let lines = [vec![format!("ok to stop {servers}")], verdict.notes.clone()].concat();
        context.output.text(&(lines.join("\nnote: ") + "\n"))?;
    }

    if verdict.ok {
        return Ok(());
    }
    Err(CliError::Failed(format!("do not stop {servers}: {}", verdict.obstacles.join("; "))))
}

async fn find_servers(context: &Context, given: &[String]) -> Result<CheckStopRequest> {
    let mut overview = context.overview(OverviewRequest::default()).await?;
    let status = overview.status.take().unwrap_or_default();
    let mut nodes = BTreeSet::new();
    let mut masters = BTreeSet::new();

    for name in given {
        let its_daemons = names::daemons(&status.nodes, name);
        let its_masters = names::masters(&status, &overview.master_hosts, name);
        if its_daemons.is_empty() && its_masters.is_empty() {
            return Err(CliError::Failed(format!("there is no chunk daemon or master {name}")));
        }
        nodes.extend(its_daemons.iter().map(|daemon| daemon.node));
        masters.extend(its_masters);
    }
    Ok(CheckStopRequest { nodes: Vec::from_iter(nodes), masters: Vec::from_iter(masters) })
}
