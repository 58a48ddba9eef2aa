//! `dfs logs`: merges the recent log lines of all servers. It asks each one directly, so it also works
//! without a leader.

use crate::admin::KeyFile;
use crate::context::Context;
use crate::error::{CliError, print_error};
use crate::output::json_line;
use crate::{Result, format, json};
use dfs_admin::Signer;
use dfs_client::v1::logs_client::LogsClient;
use dfs_client::v1::{LogLine, ReadLogReply, ReadLogRequest, StatusReply, StatusRequest};
use dfs_env::Env;
use dfs_telemetry::log_service::purpose;
use dfs_telemetry::logging::Filter;
use dfs_transport::rpc::{self, Tuning};
use futures::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

const LEVEL_HELP: &str = "expected error, warn, info, debug, trace, default, \
    or a filter of up to 1000 bytes such as info,dfs_master=debug";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// The list of servers is refreshed after this many polls.
const POLLS_PER_LIST: u64 = 20;

#[derive(clap::Args, Debug)]
pub struct Args {
    /// Also print new lines as they are logged
    #[arg(short, long)]
    follow: bool,
    /// Only this server, by its address or number; may be repeated
    #[arg(long, value_name = "SERVER")]
    node: Vec<String>,
    /// Begin with at most this many lines of each server, which keeps 2000
    #[arg(short = 'n', long, value_name = "N", default_value_t = 200)]
    lines: usize,
    /// Change the log level until the next restart: error, warn, info, debug, trace, default, or a filter as
    /// in RUST_LOG
    #[arg(long, value_name = "LEVEL", value_parser = parse_level)]
    set_level: Option<String>,
    #[command(flatten)]
    key: KeyFile,
}

fn parse_level(text: &str) -> Result<String, String> {
    match text.trim().to_ascii_lowercase().as_str() {
        // At these levels the libraries would drown out the program.
        level @ ("debug" | "trace") => Ok(format!("info,dfs={level}")),
        "warning" => Ok("warn".to_owned()),
        level @ ("error" | "warn" | "info" | "default") => Ok(level.to_owned()),
        // Any other word is a valid filter too, which would silence the log.
        filter if filter.contains('=') && filter.len() <= 1000 => {
            Filter::parse(filter).map(|_| filter.to_owned())
        }
        _ => Err(LEVEL_HELP.to_owned()),
    }
}

#[derive(Default)]
struct Server {
    role: &'static str,
    client: Option<LogsClient<Channel>>,
    process: u64,
    next: u64,
    has_failed: bool,
}

#[derive(Debug, thiserror::Error)]
enum ReadError {
    /// The source names the address.
    #[error(transparent)]
    Connect(#[from] std::io::Error),
    #[error("{address}: {}", dfs_admin::describe(.source))]
    Rpc { address: String, source: tonic::Status },
    #[error("{address}: no answer within {RESPONSE_TIMEOUT:?}")]
    NoAnswer { address: String },
}

impl Server {
    /// The lines since the last call. A failure is reported once, until the server answers again.
    async fn poll(&mut self, network: &Env, address: &str, request: &ReadLogRequest) -> Option<ReadLogReply> {
        let result = timeout(RESPONSE_TIMEOUT, self.read(network, address, request))
            .await
            .unwrap_or_else(|_| Err(ReadError::NoAnswer { address: address.to_owned() }));

        match &result {
            Err(error) if !self.has_failed => print_error(&format!("{} {error}", self.role)),
            Ok(reply) if reply.missed > 0 => {
                print_error(&format!("{} {address}: {} lines were missed", self.role, reply.missed));
            }
            _ => {}
        }
        self.has_failed = result.is_err();
        result.ok()
    }

    /// Keeps the connection only after a success.
    async fn read(
        &mut self,
        network: &Env,
        address: &str,
        request: &ReadLogRequest,
    ) -> Result<ReadLogReply, ReadError> {
        let mut client = match self.client.take() {
            Some(client) => client,
            None => LogsClient::new(rpc::connect(network, address, Tuning::default()).await?),
        };

        let request = ReadLogRequest { process: self.process, from: self.next, ..request.clone() };
        let reply = client
            .read(request)
            .await
            .map_err(|source| ReadError::Rpc { address: address.to_owned(), source })?
            .into_inner();

        self.client = Some(client);
        self.process = reply.process;
        self.next = reply.next;
        Ok(reply)
    }
}

/// A master or chunk daemon, with the two names that `--node` accepts.
struct Member {
    role: &'static str,
    address: String,
    id: String,
}

fn members(status: StatusReply) -> Vec<Member> {
    let masters = status.masters.into_iter().map(|master| Member {
        role: "master",
        address: master.address,
        id: master.id.to_string(),
    });
    let nodes = status.nodes.into_iter().map(|node| Member {
        role: "chunkd",
        address: node.address,
        id: format::node_id(node.node),
    });
    masters.chain(nodes).collect()
}

pub async fn run(context: &Context, args: Args) -> Result {
    let config = context.config()?;
    let network = context.network()?;
    let key = args.key.key(context)?;
    let admin = context.admin()?;

    let mut listed = match admin.status(StatusRequest::default()).await {
        Ok(status) => members(status),
        Err(failure) if failure.is_refused() => return Err(failure.into()),
        Err(_) => {
            print_error("warning: no leader answers, so only the configured masters are known");
            config
                .masters
                .iter()
                .map(|address| Member { role: "master", address: address.clone(), id: String::new() })
                .collect()
        }
    };

    let is_named = |member: &Member, name: &String| *name == member.address || *name == member.id;
    if let Some(name) = args.node.iter().find(|name| !listed.iter().any(|member| is_named(member, name))) {
        return Err(CliError::failed(name, "no such master or chunk daemon (see `dfs status`)"));
    }

    let mut servers = BTreeMap::new();
    for round in 1_u64.. {
        listed.retain(|member| args.node.is_empty() || args.node.iter().any(|name| is_named(member, name)));
        for Member { role, address, .. } in listed.drain(..) {
            servers.entry(address).or_insert_with(|| Server { role, ..Server::default() });
        }

        let signer = Signer { key: key.as_ref(), now_ms: context.env.clock.system_ms(), challenge: 0 };
        let filter = args.set_level.clone().filter(|_| round == 1).unwrap_or_default();
        let request = ReadLogRequest {
            now_ms: signer.now_ms,
            proof: signer.sign(&purpose(&filter), 0),
            filter,
            ..ReadLogRequest::default()
        };

        let replies =
            join_all(servers.iter_mut().map(|(address, server)| server.poll(&network, address, &request)))
                .await;
        let answered: Vec<_> = servers
            .iter()
            .zip(replies)
            .filter_map(|((address, server), reply)| Some((server.role, address.as_str(), reply?)))
            .collect();

        if args.set_level.is_some() && !args.follow {
            let filters = answered.iter().map(|(role, address, reply)| json::LogFilter {
                role,
                address: (*address).to_owned(),
                filter: reply.filter.clone(),
            });
            context.output.summary(
                &filters.collect::<Vec<_>>(),
                &format!("the log level of {} servers was changed", answered.len()),
            )?;
        } else {
            print(context, &answered, if round == 1 { args.lines } else { usize::MAX })?;
        }

        let has_nothing_to_follow = round == 1 && answered.is_empty();
        if !args.follow || has_nothing_to_follow {
            return if answered.len() < servers.len() { Err(CliError::Reported) } else { Ok(()) };
        }

        sleep(POLL_INTERVAL).await;
        if round.is_multiple_of(POLLS_PER_LIST)
            && let Ok(Ok(status)) = timeout(RESPONSE_TIMEOUT, admin.status(StatusRequest::default())).await
        {
            listed = members(status);
        }
    }

    Ok(())
}

fn print(context: &Context, replies: &[(&'static str, &str, ReadLogReply)], lines_max: usize) -> Result {
    let mut lines = Vec::new();
    for (role, address, reply) in replies {
        for LogLine { time, level, text } in &reply.lines[reply.lines.len().saturating_sub(lines_max)..] {
            let at = time.unwrap_or_default();
            let line = if context.output.json {
                json_line(&json::LogLine {
                    time: json::Time::new(*time),
                    role,
                    address: (*address).to_owned(),
                    level: level.clone(),
                    message: text.clone(),
                })?
            } else {
                format::name(
                    format!("{} {role} {address} {level:>5} {text}", format::log_time(at)).as_bytes(),
                ) + "\n"
            };
            lines.push(((at.seconds, at.nanos), line));
        }
    }

    lines.sort_by_key(|(time, _)| *time);
    context.output.text(&lines.into_iter().map(|(_, line)| line).collect::<String>())
}
