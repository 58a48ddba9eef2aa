//! `dfs-master`: reads its configuration, and serves until it receives a stop signal.

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches, Parser};
use dfs_env::Env;
use dfs_master::access::offline;
use dfs_master::backup::automatic::discovery;
use dfs_master::backup::commands;
use dfs_master::{Config, Master, StartError};
use dfs_proto::access::{Authentication, check_name};
use dfs_proto::limits::BACKUP_KEEP_MAX_S;
use dfs_proto::v1::Role;
use dfs_telemetry::Program;
use dfs_telemetry::logging::{self, Destination, Filter};
use dfs_transport::tls::WithTls;
use sd_notify::NotifyState;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The dfs master: serves the namespace, permissions and chunk locations, alone or in a group of up to
/// seven.
///
/// Exit status: 0 after a requested stop, 1 after a fatal error, 2 for an invalid command line or
/// configuration and for a data directory that belongs to another cluster or node.
#[derive(Parser)]
#[command(name = "dfs-master", version)]
struct Arguments {
    /// The configuration file; every key is explained in master.toml.example beside it
    #[arg(long, value_name = "FILE", default_value = Config::DEFAULT_PATH, global = true)]
    config: PathBuf,

    /// Check the configuration and the files it names, then exit; if the master has run before, record that
    /// beside the cluster key
    #[arg(long)]
    check_config: bool,

    /// What to log to stderr: error, warn, info, debug or trace, also by module (info,dfs_master=debug)
    #[arg(long, value_name = "LEVEL", env = "RUST_LOG", default_value = "info", global = true)]
    log: String,

    /// For restore and recover: this machine's clock is right, although the metadata has a later time
    #[arg(long, global = true)]
    trust_clock: bool,

    #[command(subcommand)]
    command: Option<Command>,
}

const BUCKET_OPTIONS: [&str; 5] = ["region", "keys_file", "instance_credentials", "addressing", "ca_file"];

/// Maintenance commands.
#[derive(clap::Subcommand)]
enum Command {
    /// Write a consistent copy of all metadata to a file, from the leader, while the cluster is running; it
    /// needs the cluster key, and the wrapping key if the cluster is encrypted
    Backup {
        /// The backup file to create; it must not exist yet
        #[arg(value_name = "FILE")]
        out: PathBuf,
        /// How long the cluster keeps the file data that the backup refers to, as 12h or 7d; 0: not at all
        /// (default: 48h)
        #[arg(long, value_name = "DURATION", value_parser = parse_retention)]
        keep: Option<Duration>,
    },
    /// Restore a backup into this master's empty data directory, as a group of one
    // A forgotten FILE must not select an automatic backup. `parse_arguments` checks `endpoint`.
    #[command(group(clap::ArgGroup::new("source").multiple(true).args(["file", "backup"])))]
    #[command(group(clap::ArgGroup::new("s3").multiple(true).args(BUCKET_OPTIONS).requires("file")))]
    Restore {
        /// A file written by `dfs-master backup`, a checkpoint of a lost master, or a tier's
        /// s3://BUCKET/PREFIX (default: the newest automatic backup on the chunk daemons)
        #[arg(value_name = "FILE")]
        file: Option<PathBuf>,
        /// Any chunk daemon to ask for automatic backups; needed only if none calls this master's address
        #[arg(long, value_name = "HOST[:PORT]", value_delimiter = ',', conflicts_with = "file")]
        from: Vec<String>,
        /// Delete what was written after the backup as soon as its chunk daemons attach; otherwise it is kept
        /// until `forget-newer`
        #[arg(long, requires = "source")]
        discard_newer: bool,
        /// The backup with this id, or in a bucket with this time in its name, instead of the newest
        #[arg(long, value_name = "ID")]
        backup: Option<u64>,
        /// From a bucket or the chunk daemons: the history, if several clusters with this key have backups
        #[arg(long, value_name = "ID")]
        history: Option<String>,
        #[command(flatten)]
        bucket: dfs_env::bucket::BucketOptions,
    },
    /// Recover from the loss of a majority: make this master a group of one with its own log and state
    Recover {
        /// Confirm that the other masters are lost, and will never run again with the data they had
        #[arg(long)]
        others_are_lost: bool,
    },
    /// Delete the chunks created after the backup that the cluster was restored from
    ForgetNewer,
    /// Print the certificate that clients use to verify this cluster when tls = true; it is not secret
    Authority,
    /// Create a credential from this master's keys, without a running cluster: the first admin's, or a chunk
    /// daemon's
    Credential {
        /// The identity's name
        #[arg(value_parser = check_name)]
        name: String,
        /// The identity's role
        #[arg(long, value_parser = ["admin", "chunkd"], default_value = "admin")]
        role: String,
        /// The file to create
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
    },
}

#[derive(Debug, thiserror::Error)]
enum RetentionError {
    #[error("expected a duration with a unit, such as 90m, 12h or 7d")]
    Syntax(#[from] dfs_env::duration::DurationError),
    #[error("at most {} days", BACKUP_KEEP_MAX_S / 86_400)]
    TooLong,
    #[error("expected a whole number of seconds")]
    Fraction,
}

fn parse_retention(text: &str) -> Result<Duration, RetentionError> {
    match dfs_env::duration::parse(text)? {
        keep if keep.as_secs() > BACKUP_KEEP_MAX_S => Err(RetentionError::TooLong),
        keep if keep.subsec_nanos() > 0 => Err(RetentionError::Fraction),
        keep => Ok(keep),
    }
}

/// Clap's `requires` cannot tell a typed `--endpoint` from one that the environment sets for other programs.
fn parse_arguments() -> Result<Arguments, clap::Error> {
    let matches = Arguments::command().try_get_matches()?;
    let lacks_bucket = matches.subcommand_matches("restore").is_some_and(|restore| {
        restore.value_source("endpoint") == Some(ValueSource::CommandLine) && !restore.contains_id("file")
    });
    if lacks_bucket {
        let text = "with --endpoint, s3://BUCKET/PREFIX is required as FILE";
        return Err(clap::Error::raw(ErrorKind::MissingRequiredArgument, text));
    }
    Arguments::from_arg_matches(&matches)
}

const FAILED: u8 = 1;
const USAGE: u8 = 2;

fn main() -> ExitCode {
    dfs_env::runtime::ignore_hangup();

    let arguments = match parse_arguments() {
        Ok(arguments) => arguments,
        Err(error) if matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion) => {
            print!("{error}");
            return ExitCode::SUCCESS;
        }
        Err(error) => {
            let text = error.to_string();
            // "the following required arguments were not provided:" goes on in the next lines.
            let lines: Vec<_> = text.lines().map(str::trim).take_while(|line| !line.is_empty()).collect();
            let line = lines.join(" ");
            return fail(USAGE, &format!("{} (see --help)", line.trim_start_matches("error: ")));
        }
    };
    let log = match (arguments.log.as_str(), &arguments.command) {
        // A subcommand prints its own one-line result.
        ("info", Some(_)) => "warn,openraft=error",
        (log, _) => log,
    };
    let filter = match Filter::parse(log) {
        Ok(filter) => filter,
        Err(error) => return fail(USAGE, &format!("--log {:?}: {error}", arguments.log)),
    };
    let env = Env::real();
    let mut config = match Config::load(&env, &arguments.config) {
        Ok(config) => config,
        Err(error) => return fail(USAGE, &error.to_string()),
    };
    config.trust_clock = arguments.trust_clock;
    config.telemetry = match config.telemetry.with_environment() {
        Ok(telemetry) => telemetry,
        Err(error) => return fail(USAGE, &error),
    };
    logging::start(Program::Master, &config.telemetry, filter, Destination::Stderr);
    if arguments.check_config {
        if let Err(error) = config.telemetry.check_certificates() {
            return fail(USAGE, &error.to_string());
        }
        if let Err(error) = config.encryption.wrapping_key_file_contents(&env) {
            return fail(USAGE, &error.0);
        }

        dfs_master::record_earlier_start(&config);
        println!("{}: valid, cluster {}", arguments.config.display(), config.key.cluster_id());
        return ExitCode::SUCCESS;
    }
    let env = if config.tls && config.authentication == Authentication::Off {
        match env.with_cluster_tls(&config.key) {
            Ok(env) => env,
            Err(error) => return fail(FAILED, &format!("cannot make a certificate: {error}")),
        }
    } else {
        env
    };
    let runtime = match dfs_env::runtime::build("dfs-master") {
        Ok(runtime) => runtime,
        Err(error) => return fail(FAILED, &format!("cannot start the runtime: {error}")),
    };
    let code = match arguments.command {
        None => runtime.block_on(serve(env, config)),
        Some(command) => match runtime.block_on(run_command(env, &config, command)) {
            Ok(line) => {
                println!("{line}");
                ExitCode::SUCCESS
            }
            Err(StartError::Usage(line)) => fail(USAGE, &line),
            Err(StartError::Failed(line)) => fail(FAILED, &line),
        },
    };
    // Blocking calls that hang on a dying disk must not keep the process.
    runtime.shutdown_timeout(Duration::from_secs(2));
    code
}

async fn run_command(env: Env, config: &Config, command: Command) -> Result<String, StartError> {
    let env = offline::network(env, config)?;
    match command {
        Command::Backup { out, keep } => commands::backup(&env, config, &out, keep).await,
        Command::Restore { file: None, from, discard_newer, backup: id, history, .. } => {
            discovery::restore(&env, config, &discovery::Search { from, id, history }, discard_newer).await
        }
        Command::Restore { file: Some(file), discard_newer, backup, history, bucket, .. } => {
            let is_from_bucket =
                backup.is_some() || history.is_some() || file.to_string_lossy().starts_with("s3://");
            if is_from_bucket {
                let (location, keys) =
                    bucket.resolve(&env, &file.to_string_lossy()).map_err(StartError::Usage)?;
                let connection = bucket.connection(&env, &location).map_err(StartError::Usage)?;
                return commands::restore_from_bucket(
                    &env,
                    config,
                    (&location, &keys, &connection),
                    (backup, history.as_deref()),
                    discard_newer,
                )
                .await;
            }

            commands::restore(&env, config, &file, discard_newer).await
        }
        Command::Recover { others_are_lost } => commands::recover(&env, config, others_are_lost).await,
        Command::ForgetNewer => commands::forget_newer(&env, config).await,
        Command::Credential { name, role, out } => {
            offline::credential(&env, config, &name, Role::named(&role).unwrap_or_default(), &out)
        }
        Command::Authority => dfs_transport::tls::authority_pem(&config.key)
            .map(|certificate| certificate.trim_end().to_owned())
            .map_err(|error| StartError::Failed(format!("cannot make a certificate: {error}"))),
    }
}

async fn serve(env: Env, config: Config) -> ExitCode {
    let mut signals = match Signals::new() {
        Ok(signals) => signals,
        Err(error) => return fail(FAILED, &format!("cannot install a signal handler: {error}")),
    };
    let telemetry = config.telemetry.clone();
    let start = dfs_master::start(env, config);

    let master: Master = tokio::select! {
        started = start => match started {
            Ok(master) => master,
            Err(error @ StartError::Usage(_)) => return fail(USAGE, &error.to_string()),
            Err(error @ StartError::Failed(_)) => return fail(FAILED, &error.to_string()),
        },
        () = signals.any() => return ExitCode::SUCCESS,
    };
    dfs_telemetry::start(Program::Master, master.address(), &telemetry, master.metrics());
    tracing::info!(address = master.address(), "serving");
    notify_systemd(&[NotifyState::Ready]);

    let failure = tokio::select! {
        () = signals.any() => None,
        reason = master.failed() => Some(reason),
    };
    notify_systemd(&[NotifyState::Stopping]);
    tracing::info!("stopping");

    tokio::select! {
        () = master.shutdown() => {}
        () = signals.any() => return fail(FAILED, "stopped at once by a second signal"),
    }
    match failure {
        None => ExitCode::SUCCESS,
        Some(reason) => fail(FAILED, &reason),
    }
}

/// SIGTERM and SIGINT.
struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    fn new() -> std::io::Result<Self> {
        Ok(Self { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    async fn any(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

/// Reports the service's state to systemd, if it listens.
fn notify_systemd(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::warn!(%error, "cannot notify systemd");
    }
}

/// Prints a one-line error and returns the exit code.
fn fail(code: u8, message: &str) -> ExitCode {
    eprintln!("dfs-master: {}", message.replace('\n', " "));
    ExitCode::from(code)
}
