//! `dfs top`: has the leader measure the cluster's activity, once or continuously.

mod report;
mod screen;

use crate::admin::KeyFile;
use crate::context::Context;
use crate::{Result, json};
use dfs_admin::{Client, Policy};
use dfs_client::v1::{Role, TopReply, TopRequest};
use dfs_env::duration::{self, Unit};
use dfs_proto::monitor::TOP_INTERVAL_MAX_MS;
use dfs_transport::tls::MutualTls;
use std::io::IsTerminal;
use std::time::Duration;

#[derive(clap::Args, Debug)]
pub struct Args {
    /// Print one report and exit, as with --json or without a terminal
    #[arg(short = '1', long)]
    once: bool,
    /// The time that a report covers, from 1s to 10s
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = parse_interval)]
    interval: u64,
    /// Count each directory for its ancestor at this depth: 2 sums /home/ann/src into /home/ann
    #[arg(long, value_name = "N")]
    depth: Option<u32>,
    #[command(flatten)]
    key: KeyFile,
}

fn parse_interval(text: &str) -> Result<u64, &'static str> {
    let time = duration::parse_or(text, Unit::Seconds).ok();
    let ms = time.and_then(|time| u64::try_from(time.as_millis()).ok());
    ms.filter(|ms| (1000..=TOP_INTERVAL_MAX_MS).contains(ms)).ok_or("expected a duration from 1s to 10s")
}

async fn measure(context: &Context, args: &Args) -> Result<TopReply> {
    let request = TopRequest { interval_ms: args.interval, depth: args.depth, ..Default::default() };
    Ok(leader(context, args)?.call(request).await?)
}

/// Only an admin may ask for the status, by which commands find the leader.
fn leader(context: &Context, args: &Args) -> Result<Client> {
    let network = context.network()?;
    let role = MutualTls::of(&network).map(|tls| tls.credential().subject.role);
    if !matches!(role, Some(Role::Machine | Role::User)) {
        return context.signing_admin(&args.key);
    }

    let config = context.config()?;
    let policy = Policy::Service { leader_timeout: config.connect_timeout };
    let response_timeout = policy.response_timeout() + Duration::from_millis(args.interval);
    Ok(Client::new(network, config.masters, policy).with_response_timeout(response_timeout))
}

pub async fn run(context: &Context, args: Args) -> Result {
    if !args.once && !context.output.json && std::io::stdout().is_terminal() {
        return screen::run(Duration::from_millis(args.interval), async || measure(context, &args).await)
            .await;
    }
    let reply = measure(context, &args).await?;
    if context.output.json {
        return context.output.value(&json::Top::from(&reply));
    }
    context.output.text(&format!("{}\n\n{}", report::total(&reply), report::tables(&reply).join("\n")))
}
