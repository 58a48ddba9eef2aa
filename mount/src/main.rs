//! dfs-mount: mounts a dfs cluster through FUSE.
//!
//! ```text
//! kernel ── /dev/fuse ── fuse/ (decode, reply) ── dfs_client (all file system logic)
//!                          ├── kernel_cache/   what the kernel may have cached; invalidation notices
//!                          └── procfs          the state of the calling threads
//! process/   command line and options ── lifecycle (connect, mount, serve, flush, unmount) ── fuse/
//! ```

mod fuse;
mod kernel_cache;
mod process;
mod procfs;

use dfs_env::Env;
use process::cli::{Action, MountRequest};
use process::daemonize::{Role, StartupNotifier};
use process::failure::Failure;
use process::{cli, daemonize, lifecycle, mountpoint, remount, syscall_helper, unmount};
use std::io::IsTerminal;
use std::process::ExitCode;
use std::sync::Mutex;
use tracing_subscriber::EnvFilter;

fn main() -> ExitCode {
    let result = daemonize::open_standard_streams()
        .map_err(Failure::operation)
        .and_then(|()| cli::parse(std::env::args_os()))
        .and_then(|action| match action {
            Action::Show(text) => {
                print!("{text}");
                Ok(0)
            }
            Action::Unmount { place, how } => unmount::run(&place, how).map(|()| 0),
            Action::Assist { task, place } => Ok(syscall_helper::run(task, &place)),
            Action::Mount(request) => mount(&request),
        });
    match result {
        Ok(status) => ExitCode::from(status),
        Err(failure) => {
            eprintln!("dfs-mount: {failure}");
            ExitCode::from(failure.status)
        }
    }
}

/// Everything that can be checked without a thread is checked before the process goes to the background.
fn mount(request: &MountRequest) -> Result<u8, Failure> {
    if request.options.remount {
        return if request.fake { Ok(0) } else { remount::run(&request.place, &request.options).map(|()| 0) };
    }
    let filter = log_filter(request)?;
    let place = mountpoint::check(&request.place)?;
    // The process would keep a file of its own mount open: killed, it would wait for itself to close it, and for ever.
    if let Some(log) = request.log_file.as_ref().filter(|log| mountpoint::covers(&place, log)) {
        return Err(Failure::usage(format!("log file {} is in the mount itself", log.display())));
    }
    let config = lifecycle::settings(&Env::real(), &request.options, &place)?;
    if request.fake {
        return Ok(0);
    }
    let starter = if request.foreground {
        StartupNotifier::Foreground
    } else {
        let role = daemonize::detach().map_err(|error| Failure::operation(format!("fork: {error}")))?;
        match role {
            Role::Parent(status) => return Ok(status),
            Role::Child(starter) => starter,
        }
    };
    if let Err(failure) = start_logging(request, filter) {
        starter.failed(&failure);
        return Ok(failure.status);
    }
    Ok(lifecycle::serve(request, place, config, starter))
}

fn log_filter(request: &MountRequest) -> Result<EnvFilter, Failure> {
    let text = match &request.log {
        Some(text) => text.clone(),
        None => std::env::var("RUST_LOG").unwrap_or_else(|_| "info".to_owned()),
    };
    // The FUSE library complains about what is in order: that the kernel does not find the request whose interruption it
    // declines (it asks on another descriptor).
    let text =
        if matches!(text.as_str(), "error" | "warn" | "info") { format!("{text},fuser=off") } else { text };
    EnvFilter::try_new(&text).map_err(|error| Failure::usage(format!("--log '{text}': {error}")))
}

/// To the log file; else, in the foreground, to standard error; else nowhere: what goes wrong reaches the programs.
fn start_logging(request: &MountRequest, filter: EnvFilter) -> Result<(), Failure> {
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_target(false);
    match &request.log_file {
        Some(path) => {
            let file = std::fs::File::options()
                .create(true)
                .append(true)
                .open(path)
                .map_err(|error| Failure::operation(format!("log file {}: {error}", path.display())))?;
            log.with_ansi(false).with_writer(Mutex::new(file)).init();
        }
        None if request.foreground => {
            log.with_ansi(std::io::stderr().is_terminal()).with_writer(std::io::stderr).init();
        }
        None => log.with_writer(std::io::sink).init(),
    }
    // A panic ends one request, not the mount; it must be seen.
    std::panic::set_hook(Box::new(|panic| tracing::error!("dfs-mount panicked: {panic}")));
    Ok(())
}
