//! dfs-mount: mounts a dfs cluster through FUSE.
//!
//! ```text
//! kernel ── /dev/fuse ── fuse/ (decode, reply) ── dfs_client (all file system logic)
//!                          ├── kernel_cache/   what the kernel may have cached; invalidation notices
//!                          └── procfs          the state of the calling threads
//! process/   command line and options ── lifecycle (connect, mount, serve, flush, unmount) ── fuse/
//! ```

mod crash_table;
mod detached_mount;
mod fuse;
mod id_map;
mod kernel_cache;
mod process;
mod procfs;

use dfs_env::Env;
use process::cli::{Action, MountRequest};
use process::daemonize::{Role, StartupNotifier};
use process::failure::Failure;
use process::mountpoint::Mount;
use process::namespace::MountNamespace;
use process::recovery::{Held, holder, systemd};
use process::{
    cli, daemonize, lifecycle, logging, mountpoint, remount, syscall_helper, takeover, unmount, watchdog,
};
use std::process::ExitCode;

fn main() -> ExitCode {
    dfs_env::runtime::ignore_hangup();

    let result = daemonize::open_standard_streams()
        .map_err(Failure::operation)
        .and_then(|()| cli::parse(std::env::args_os()))
        .and_then(|action| match action {
            Action::Show(text) => {
                print!("{text}");
                Ok(0)
            }
            Action::Unmount { place, how, namespace } => {
                MountNamespace::open(namespace.as_deref())?.run(|| unmount::run(&place, how)).map(|()| 0)
            }
            Action::Assist { task, place, namespace } => {
                MountNamespace::open(namespace.as_deref())?.run(|| Ok(syscall_helper::run(task, &place)))
            }
            Action::Takeover { place, namespace } => {
                takeover::command::run(&place, &MountNamespace::open(namespace.as_deref())?).map(|()| 0)
            }
            Action::Watchdog => watchdog::run().map(|()| 0).map_err(Failure::operation),
            Action::Succeed(request) => lifecycle::succeed(*request),
            Action::Hold(place) => holder::run(&place).map(|()| 0),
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

/// How a process gets its mount.
enum Start {
    Mount,
    Adopt(Mount),
    Recover(Mount, Box<Held>),
}

fn choose_start(request: &MountRequest, namespace: &MountNamespace) -> Result<Start, Failure> {
    if !request.adopts && !request.recovers() && !request.only_recovers {
        return Ok(Start::Mount);
    }

    let stored = systemd::take();
    let Some(mount) = namespace.run(|| Ok(mountpoint::find_dfs(&request.place)))? else {
        return Ok(Start::Mount);
    };
    if takeover::control_socket::connect(nix::unistd::geteuid().as_raw(), &mount).is_some() {
        return Ok(if request.adopts { Start::Adopt(mount) } else { Start::Mount });
    }

    let held = stored.filter(|held| held.belongs_to(&mount)).or_else(|| holder::fetch(&mount));
    Ok(held.map_or(Start::Mount, |held| Start::Recover(mount, Box::new(held))))
}

/// Nobody reads the standard error of a process that the watchdog has started.
fn log_if_unattended(request: &MountRequest, place: &std::path::Path, failure: &Failure) {
    if request.only_recovers
        && let Ok(filter) = logging::filter(request)
        && let Ok(_drain_log) = logging::start(request, place, &dfs_telemetry::Settings::default(), filter)
    {
        tracing::error!("cannot recover {}: {failure}", place.display());
    }
}

/// Everything that can be checked without a thread is checked before the process goes to the background.
fn mount(request: &MountRequest) -> Result<u8, Failure> {
    let namespace = MountNamespace::open(request.namespace.as_deref())?;
    if request.options.remount {
        if !request.fake {
            namespace.run(|| remount::run(&request.place, &request.options))?;
        }
        return Ok(0);
    }

    if request.options.timeout_overrides_hard() {
        eprintln!("dfs-mount: warning: the timeout after 'hard' makes this mount soft: remove one of them");
    }

    let filter = logging::filter(request)?;
    let start = choose_start(request, &namespace)?;
    let place = match &start {
        Start::Adopt(mount) | Start::Recover(mount, _) => mount.place.clone(),
        Start::Mount if request.only_recovers => return Err(Failure::usage("no crashed mount is there")),
        Start::Mount => namespace.run(|| mountpoint::check(&request.place))?,
    };

    // A process with a file of its own mount open deadlocks when it is killed: the close waits for the
    // process itself.
    if let Some(log) = request.log_file.as_ref().filter(|log| mountpoint::covers(&place, log)) {
        return Err(Failure::usage(format!("log file {} is in the mount itself", log.display())));
    }

    let config = lifecycle::settings(&Env::real(), &request.options, &place)
        .inspect_err(|failure| log_if_unattended(request, &place, failure))?;
    let disk_cache = lifecycle::disk_cache(&Env::real(), &request.options, &place)
        .inspect_err(|failure| log_if_unattended(request, &place, failure))?;
    let telemetry = lifecycle::telemetry(&Env::real(), &request.options)?;
    if request.fake {
        return Ok(0);
    }

    let startup = if request.foreground {
        StartupNotifier::Foreground
    } else {
        let role = daemonize::detach().map_err(|error| Failure::operation(format!("fork: {error}")))?;
        match role {
            Role::Parent(status) => return Ok(status),
            Role::Child(startup) => startup,
        }
    };

    let _drain_log = match logging::start(request, &place, &telemetry, filter) {
        Ok(guard) => guard,
        Err(failure) => {
            startup.failed(&failure);
            return Ok(failure.status);
        }
    };

    for option in &request.options.unsupported {
        tracing::warn!(option, "ignoring an unsupported mount option");
    }
    if request.is_mount_helper && !request.options.netdev {
        tracing::warn!(
            "mounted without _netdev: at shutdown, systemd may stop the network before this mount is flushed"
        );
    }

    let launch = lifecycle::Launch { request, namespace, place, config, disk_cache, telemetry: &telemetry };
    Ok(match start {
        Start::Mount => lifecycle::serve(launch, startup),
        Start::Adopt(mount) => lifecycle::adopt(launch, &mount, startup),
        Start::Recover(mount, held) => lifecycle::recover(launch, &mount, *held, startup),
    })
}
