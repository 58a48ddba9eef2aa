//! `dfs-chunkd`: starts the daemon, notifies systemd, and shuts down cleanly on SIGTERM.

use clap::Parser;
use dfs_chunkd::{Config, Daemon, SettingsFile, StartError};
use dfs_env::Env;
use dfs_env::duration::{self, Unit};
use dfs_proto::limits::MAINTENANCE_MAX_S;
use dfs_telemetry::Program;
use dfs_telemetry::logging::{self, Destination, Filter};
use sd_notify::NotifyState;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

/// How often a daemon that starts says so, and how much longer systemd then waits for it.
const STARTING_EVERY: Duration = Duration::from_secs(10);
const STARTING_MORE_USEC: u32 = 60_000_000;

/// The chunk daemon of dfs: keeps the bytes of files in replicated, checksummed chunk files.
#[derive(Parser)]
#[command(
    name = "dfs-chunkd",
    version,
    about,
    after_help = "Every setting is described in /etc/dfs/chunkd.toml.example. \
    RUST_LOG sets what is logged (default: info).\n\n\
    Exit status: 0 after a requested stop, 1 after a fatal error, 2 for a wrong command line or \
    configuration and for a data directory that belongs to another cluster or node."
)]
struct Options {
    /// The settings file
    #[arg(long, value_name = "FILE", default_value = Config::DEFAULT_PATH)]
    config: PathBuf,
    /// Check the settings and the key or credential that they name, then exit
    #[arg(long, conflicts_with = "erase")]
    check_config: bool,
    /// Delete all chunks and the identity of this stopped daemon, then exit; its next start joins a cluster
    /// as a new daemon
    #[arg(long, value_name = "NODE", value_parser = node_number)]
    erase: Option<u64>,
    /// At a clean stop, ask the leader to defer repair until the daemon is back, at most this long
    #[arg(long, value_name = "TIME", value_parser = maintenance_time)]
    maintenance_on_stop: Option<Duration>,
}

fn node_number(text: &str) -> Result<u64, &'static str> {
    u64::from_str_radix(text, 16).map_err(|_| "not a daemon's number as `dfs node ls` shows it")
}

fn maintenance_time(text: &str) -> Result<Duration, &'static str> {
    match duration::parse_whole(text, Unit::Seconds) {
        Ok(seconds @ ..=MAINTENANCE_MAX_S) => Ok(Duration::from_secs(seconds)),
        _ => Err("expected a duration of up to 24h, such as 10m"),
    }
}

fn main() -> ExitCode {
    dfs_env::runtime::ignore_hangup();

    let options = match Options::try_parse() {
        Ok(options) => options,
        Err(error) if error.use_stderr() => {
            let text = error.to_string();
            let line = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
            eprintln!("dfs-chunkd: {line} (see --help)");
            return ExitCode::from(2);
        }
        // --help, --version
        Err(error) => error.exit(),
    };
    match run(&options) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("dfs-chunkd: {error}");
            ExitCode::from(match error {
                StartError::Usage(_) => 2,
                StartError::Failed(_) => 1,
            })
        }
    }
}

fn run(options: &Options) -> Result<(), StartError> {
    let env = Env::real();
    let settings = SettingsFile::watch(&options.config);
    let mut config = Config::load(&env, &options.config)
        .map_err(|error| StartError::Usage(format!("{}: {error}", options.config.display())))?;
    config.telemetry = config.telemetry.with_environment().map_err(StartError::Usage)?;
    logging::start(Program::Chunkd, &config.telemetry, Filter::from_environment("info"), Destination::Stderr);
    if options.check_config {
        config.telemetry.check_certificates().map_err(|error| StartError::Usage(error.to_string()))?;
        println!("{}: valid, cluster {}", options.config.display(), dfs_chunkd::cluster_id(env, &config)?);
        return Ok(());
    }
    if let Some(node) = options.erase {
        let deleted = dfs_chunkd::erase(&*env.disk, &config.data, node)?;
        println!("chunk daemon {node:016x} was erased: {deleted} chunk files deleted");
        return Ok(());
    }

    let runtime = dfs_env::runtime::build("dfs-chunkd")
        .map_err(|error| StartError::Failed(format!("cannot start the runtime: {error}")))?;
    let result =
        runtime.block_on(serve(env, config, settings, options.maintenance_on_stop.unwrap_or_default()));

    // What must be on the disks is there. A thread that still reads, or waits for a disk that hangs, is not
    // waited for.
    runtime.shutdown_background();
    result
}

async fn serve(
    env: Env,
    config: Config,
    settings: SettingsFile,
    maintenance: Duration,
) -> Result<(), StartError> {
    let failed = |error: std::io::Error| StartError::Failed(format!("signals: {error}"));
    let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
    let telemetry = config.telemetry.clone();
    let data = config.data.clone();
    let mut starting = Daemon::start(env.clone(), config);
    let mut progress_timer = tokio::time::interval(STARTING_EVERY);

    let mut daemon = loop {
        tokio::select! {
            started = &mut starting => break started?,
            // With millions of chunks a start takes longer than systemd waits: it would end the daemon again
            // and again.
            _ = progress_timer.tick() => notify_systemd(&[
                NotifyState::ExtendTimeoutUsec(STARTING_MORE_USEC),
                NotifyState::Status("scanning the chunk files"),
            ]),
            _ = terminate.recv() => return Ok(()),
            _ = interrupt.recv() => return Ok(()),
        }
    };
    dfs_telemetry::start(Program::Chunkd, daemon.address(), &telemetry, daemon.metrics());
    notify_systemd(&[NotifyState::Ready, NotifyState::Status("serving")]);

    tokio::select! {
        () = settings.add_disks(&env, &mut daemon, data) => {}
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    notify_systemd(&[NotifyState::Stopping]);
    tracing::info!("stopping");
    daemon.shutdown_for(maintenance).await;
    Ok(())
}

/// Without systemd this does nothing.
fn notify_systemd(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::warn!(%error, "cannot notify systemd");
    }
}
