//! `dfs local`: a whole cluster on this machine, as background processes that keep everything in one
//! directory, the *home*.

mod gateway;
mod home;
mod mount;
mod options;
mod process;
mod setup;

use crate::error::{About, CliError, print_error};
use crate::machine::{self, quoted, wait_until};
use crate::output::Output;
use crate::{Result, json};
use home::Home;
use options::Up;
use process::{Launcher, program};
use setup::Shape;
use std::path::PathBuf;
use std::process::Command as Process;

const READY_TIMEOUT_S: u64 = 60;
const STOP_TIMEOUT_S: u64 = 30;

const VARIABLES: &str = "\
Environment:
  DFS_BIN_DIR          Where the programs are (default: beside this one)
  DFS_ENCRYPT          1: a new home is made with --encrypt
  DFS_LOG              What the processes log (default: info)
  DFS_METRICS          off: no metrics; else see DFS_METRICS_URLS in cluster.env
  DFS_MASTER_SETTINGS  Further lines for the masters' settings in a new home";

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// Start a cluster and mount it. In an existing home, start what is not running
    #[command(after_help = VARIABLES, args_override_self = true)]
    Up(Up),
    /// Unmount and stop the cluster; its data stays
    #[command(args_override_self = true)]
    Down {
        /// The directory of the cluster
        #[arg(long, value_name = "DIR", default_value = ".dfs")]
        home: PathBuf,
        /// Unmount even if the mount is in use
        #[arg(long)]
        force: bool,
    },
}

pub fn run(output: Output, command: Command) -> Result {
    // A closing terminal must not leave half of a cluster running.
    dfs_env::runtime::ignore_hangup();

    match command {
        Command::Up(args) => up(output, &args),
        Command::Down { home, force } => down(output, &Home::open(&home)?, force),
    }
}

fn up(output: Output, args: &Up) -> Result {
    // Bad input leaves no directory behind.
    Shape::of(args, &args.home)?;
    ["dfs", "dfs-master", "dfs-chunkd", "dfs-mount"]
        .into_iter()
        .try_for_each(|name| program(name).map(drop))?;
    if let Some((problem, fix)) = machine::fuse_problem().filter(|_| !args.no_mount) {
        return Err(CliError::Failed(format!("{problem}; {fix}")));
    }

    let home = Home::create(&args.home)?;
    let shape = Shape::of(args, &home.dir)?;
    let point = (!args.no_mount).then(|| mount::prepare(&home, args.mountpoint.as_deref())).transpose()?;
    let environment = setup::complete(&home, &shape, args)?;
    home.write(
        "run/program",
        0o644,
        std::env::current_exe().about("finding this program")?.as_os_str().as_encoded_bytes(),
    )?;

    let mut launcher = Launcher { home: &home, environment: &environment, started: Vec::new() };
    let progress = output.activity("starting");
    for name in home.servers() {
        launcher.start(&name, &["--config".as_ref(), home.config(&name).as_ref()])?;
    }

    let mut ready = Process::new(program("dfs")?);
    let mut cause = String::new();
    ready
        .args(["--timeout", "2", "status", "--ready", &shape.chunkds.to_string()])
        .envs(environment.variables.clone());

    let is_ready = wait_until(READY_TIMEOUT_S, || {
        launcher.first_ended().is_some()
            || machine::output(&mut ready).map_err(|error| cause = error.to_string()).is_ok()
    });
    launcher.check(
        is_ready,
        "master-1",
        &format!("the cluster was not usable within {READY_TIMEOUT_S} s: {cause}"),
    )?;

    if let Some(point) = &point {
        mount::start(&mut launcher, point, args.options.as_deref())?;
    }
    if environment.has_gateway {
        gateway::start(&mut launcher)?;
    }
    progress.finish_and_clear();
    report(output, &launcher, &shape, point)
}

fn report(output: Output, launcher: &Launcher<'_>, shape: &Shape, point: Option<PathBuf>) -> Result {
    let dir = &launcher.home.dir;
    let Shape { masters, chunkds, replicas, .. } = shape;
    let variables = &launcher.environment.variables;
    let sign_in = gateway::sign_in_link(launcher);
    if output.json {
        let started: Vec<_> = launcher.started.iter().map(|(name, _)| name.clone()).collect();
        let point = point.map(|point| json::Name::new(point.as_os_str().as_encoded_bytes()));
        return output.value(&json::LocalUp {
            home: dir.clone(),
            mountpoint: point,
            masters: *masters,
            chunkds: *chunkds,
            replicas: *replicas,
            started,
            environment: variables.clone(),
            sign_in,
        });
    }

    let own = quoted(std::env::current_exe().about("finding this program")?);
    let key = dir.join("wrapping.key");
    let lines = [
        launcher.started.is_empty().then(|| format!("{} is up already; nothing to do", dir.display())),
        Some(format!("dfs is up: {masters} master(s), {chunkds} chunk daemon(s), {replicas} replica(s)")),
        point.map(|point| format!("  files      {}", point.display())),
        variables.get("DFS_CONSOLE_URL").map(|url| format!("  console    {url}")),
        sign_in.map(|link| format!("  sign in    {link} (once, within 15 minutes)")),
        variables.get("DFS_S3_URL").map(|url| format!("  S3         {url} (keys: dfs access key admin)")),
        variables.get("DFS_WEBDAV_URL").map(|url| format!("  WebDAV     {url}")),
        Some(format!(
            "  commands   . {}; {} status",
            quoted(dir.join("cluster.env")),
            quoted(program("dfs")?)
        )),
        (shape.encrypt && key.exists())
            .then(|| format!("  keep safe  {}: no file or backup can be read without it", key.display())),
        Some(format!("  logs       {}", dir.join("log").display())),
        Some(format!("  stop       {own} local down --home {}", quoted(dir))),
    ];
    output.text(&lines.into_iter().flatten().map(|line| line + "\n").collect::<String>())
}

fn down(output: Output, home: &Home, force: bool) -> Result {
    let unmounted = mount::stop(home, force)?.map(|point| point.display().to_string());
    let mut stopped = Vec::new();
    let mut result = Ok(());
    for name in home.servers().into_iter().chain([gateway::GATEWAY.to_owned()]).rev() {
        match process::stop(home, &name, STOP_TIMEOUT_S) {
            Ok(was_running) => stopped.extend(was_running.then_some(name)),
            Err(error) => {
                print_error(error.line().unwrap_or_default());
                result = Err(CliError::Reported);
            }
        }
    }

    result?;
    if output.json {
        return output.value(&json::LocalDown { home: home.dir.clone(), unmounted, stopped });
    }

    let lines = unmounted
        .iter()
        .map(|point| format!("unmounted {point}\n"))
        .chain(stopped.iter().map(|name| format!("stopped {name}\n")));
    output.text(&format!("{}stopped; the data stays in {}\n", lines.collect::<String>(), home.dir.display()))
}
