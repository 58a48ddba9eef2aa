//! The command line, and the start and end of each role.
//!
//! Without the chart, `dfs-csi --endpoint` serves all calls in one process, as root with an admin credential.
//! Its mounts then outlast the process, but not its container. A gRPC client must send a host name as its
//! authority, as those of Kubernetes do.

use crate::chart::{roll, set_up};
use crate::controller::{CREDENTIALS, Controller};
use crate::error::{Error, Result, refuse};
use crate::node::{self, Node};
use crate::service;
use clap::{Parser, Subcommand, ValueEnum};
use dfs_client::internal::CLOSE_TIMEOUT;
use dfs_client::{ClientConfig, settings};
use dfs_env::Env;
use dfs_proto::v1;
use dfs_transport::tls::Credential;
use dfs_transport::tls::renewal::Renewer;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tonic::Code;
use tracing_subscriber::EnvFilter;

const FAILED: u8 = 1;
const BAD_INPUT: u8 = 2;

/// The CSI driver of dfs. It finds its cluster as `dfs` does.
#[derive(Parser)]
#[command(name = "dfs-csi", version, max_term_width = 110, subcommand_negates_reqs = true)]
struct Options {
    /// The socket to listen on
    #[arg(long, env = "CSI_ENDPOINT", value_name = "unix://PATH", value_parser = parse_endpoint, required = true)]
    endpoint: Option<PathBuf>,
    /// The name of this node; by default the host name
    #[arg(long, value_name = "ID")]
    node_id: Option<String>,
    /// The services to run
    #[arg(long, value_enum, default_value_t = Role::All)]
    role: Role,
    /// The name by which Kubernetes knows the driver
    #[arg(long, value_name = "NAME", default_value = "csi.dfs")]
    driver_name: String,
    /// The cluster's directory for volumes; one for each controller
    #[arg(long, value_name = "PATH", default_value = "/kubernetes", value_parser = parse_directory)]
    directory: String,
    /// Where this node keeps its staged volumes' credentials; it should be empty after a reboot
    #[arg(long, value_name = "DIR", default_value = "/run/dfs-csi", global = true)]
    state_dir: PathBuf,
    /// Leave the mounts to `dfs-csi mounter`. Without this, they would end with the driver's container
    #[arg(long)]
    use_mounter: bool,
    /// The masters' addresses
    #[arg(long, env = "DFS_MASTERS", value_name = "H:P,…")]
    masters: Option<String>,
    /// The credential; overrides DFS_CREDENTIAL and the settings file
    #[arg(long, value_name = "FILE")]
    credential: Option<PathBuf>,
    /// The client's settings file; by default ~/.config/dfs/config.toml, or else /etc/dfs/client.toml
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Role {
    /// Both, with an admin credential
    All,
    /// It needs an admin credential
    Controller,
    /// It needs a credential that is confined to the directory's `credentials`
    Node,
}

#[derive(Subcommand)]
enum Command {
    /// Run the mounts of this node's volumes, and take over those of an earlier mounter
    Mounter {
        /// Create this file once no other mounter serves a volume
        #[arg(long, value_name = "FILE")]
        ready_file: Option<PathBuf>,
    },
    /// For the Helm chart: create the Secrets with keys and credentials that are missing
    SetUp(set_up::Options),
    /// For the Helm chart: replace outdated servers, each when `dfs node ok-to-stop` allows it
    Roll(roll::Options),
}

fn parse_endpoint(text: &str) -> std::result::Result<PathBuf, &'static str> {
    let path =
        text.strip_prefix("unix://").or(text.strip_prefix("unix:")).or(text.starts_with('/').then_some(text));
    path.filter(|path| !path.is_empty()).map(PathBuf::from).ok_or("expected unix://PATH")
}

fn parse_directory(text: &str) -> std::result::Result<String, &'static str> {
    let path = text.trim_end_matches('/');
    if path.starts_with('/') { Ok(path.to_owned()) } else { Err("expected an absolute path below the root") }
}

/// Runs the program.
pub fn main() -> ExitCode {
    let options = match Options::try_parse() {
        Ok(options) => options,
        Err(error) if !error.use_stderr() => error.exit(),
        Err(error) => {
            let text = error.to_string();
            let cause: Vec<_> = text.lines().map(str::trim).take_while(|line| !line.is_empty()).collect();
            eprintln!("dfs-csi: {} (see --help)", cause.join(" ").trim_start_matches("error: "));
            return ExitCode::from(BAD_INPUT);
        }
    };

    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
    tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false).with_writer(std::io::stderr).init();

    let outcome = dfs_env::runtime::build("dfs-csi").map_err(Error::from).and_then(|runtime| {
        let outcome = runtime.block_on(run(options));
        // A thread may be waiting for a mount.
        runtime.shutdown_background();
        outcome
    });
    let Err(error) = outcome else { return ExitCode::SUCCESS };
    eprintln!("dfs-csi: {}", error.to_string().replace(char::is_control, " "));
    ExitCode::from(if error.code() == Code::InvalidArgument { BAD_INPUT } else { FAILED })
}

async fn run(options: Options) -> Result<()> {
    let state = std::path::absolute(&options.state_dir)?;
    match &options.command {
        Some(Command::Mounter { ready_file }) => {
            node::mounter::run(&state, ready_file.as_deref(), stop_signal()?).await
        }
        Some(Command::SetUp(job)) => run_job(set_up::run(job, &options.directory)).await,
        Some(Command::Roll(job)) => run_job(roll::run(job)).await,
        None => run_driver(options, &state).await,
    }
}

/// Process 1 of a container gets only the signals that it handles.
async fn run_job(job: impl Future<Output = std::result::Result<(), impl Into<Error>>>) -> Result<()> {
    tokio::select! {
        outcome = job => outcome.map_err(Into::into),
        () = stop_signal()? => refuse!(Cancelled, "stopped before the job was done"),
    }
}

fn stop_signal() -> Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

fn users_settings() -> Option<PathBuf> {
    let named = std::env::var_os("XDG_CONFIG_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    let base = named.or_else(|| Some(std::env::home_dir()?.join(".config")))?;
    Some(base.join("dfs/config.toml")).filter(|file| file.exists())
}

fn find_cluster(options: &Options) -> Result<ClientConfig> {
    let env = Env::real();
    let config = settings::load_with_credential(
        &env,
        options.config.clone().or_else(users_settings).as_deref(),
        options.masters.as_deref(),
        options.credential.as_deref(),
    )
    .map_err(|error| Error::Refused(Code::InvalidArgument, error.to_string()))?;

    let Some(credential) = config.authority_file.as_ref().and_then(|file| Credential::load(&env, file).ok())
    else {
        refuse!(InvalidArgument, "the driver needs a credential, and a cluster with authentication")
    };
    match (options.role, credential.subject.role == v1::Role::Admin) {
        (Role::Node, true) => refuse!(InvalidArgument, "a node must not have an admin credential"),
        (Role::All | Role::Controller, false) => {
            refuse!(InvalidArgument, "the controller needs an admin credential; a node has --role node")
        }
        _ => {}
    }

    // The settings of a machine with hard mounts have no timeout.
    let timeout = config.operation_timeout.unwrap_or(Duration::from_millis(dfs_proto::limits::OPERATION_MS));
    Ok(ClientConfig { name: "dfs-csi".to_owned(), operation_timeout: Some(timeout), noatime: true, ..config })
}

async fn run_driver(options: Options, state: &Path) -> Result<()> {
    let stop = stop_signal()?;
    let cluster = find_cluster(&options)?;
    let listener = service::listen(&options.endpoint.unwrap_or_default())?;

    let controller = (options.role != Role::Node)
        .then(|| Arc::new(Controller::new(cluster.clone(), options.directory.clone())));
    if let Some(controller) = controller.clone() {
        tokio::spawn(async move { controller.run_upkeep().await });
    } else if let Some(renewer) = Renewer::new(&cluster.secured(Env::real())?, &cluster.masters) {
        // A node has no lasting session that would renew its credential.
        tokio::spawn(renewer.run(|| true));
    }

    let settings = node::Settings {
        id: options.node_id.unwrap_or_else(settings::host_name),
        cluster,
        credentials: if controller.is_some() {
            format!("{}/{CREDENTIALS}", options.directory)
        } else {
            String::new()
        },
        state: state.to_owned(),
        has_mounter: options.use_mounter,
    };
    let node = (options.role != Role::Controller).then(|| Node::new(settings).map(Arc::new)).transpose()?;
    if let Some(node) = node.clone().filter(|_| options.use_mounter) {
        tokio::spawn(async move { node.hold_mounts().await });
    }

    tracing::info!(name = options.driver_name, "serving");
    tokio::select! {
        ended = service::serve(listener, options.driver_name, controller.clone(), node) => ended?,
        () = stop => {}
    }
    if let Some(controller) = controller {
        let _in_time = tokio::time::timeout(CLOSE_TIMEOUT, controller.close()).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_a_unix_socket() {
        for text in ["unix:///csi/a.sock", "unix:/csi/a.sock", "/csi/a.sock"] {
            assert_eq!(parse_endpoint(text), Ok("/csi/a.sock".into()));
        }
        assert!(["", "unix://", "tcp://127.0.0.1:1"].iter().all(|text| parse_endpoint(text).is_err()));
    }
}
