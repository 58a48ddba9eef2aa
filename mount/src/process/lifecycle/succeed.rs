//! The start of a process that takes a mount over: as the old process's child, or by asking for it.

use super::{
    ActiveMount, Launch, MountProcess, ShutdownRequests, config, fail, is_root, report_ready, try_pid_file,
};
use crate::crash_table::Word;
use crate::fuse::takeover::replay::Replay;
use crate::process::cli::MountRequest;
use crate::process::daemonize::{PidFile, StartupNotifier};
use crate::process::failure::Failure;
use crate::process::logging;
use crate::process::mountpoint::{self, Mount};
use crate::process::namespace::{MountNamespace, check_pid_namespace};
use crate::process::recovery::{Held, systemd};
use crate::process::takeover::channel::{Channel, after, decode_path};
use crate::process::takeover::successor::{STEP_TIMEOUT, Successor};
use crate::process::takeover::{command, control_socket};
use dfs_client::Client;
use dfs_env::Env;
use dfs_proto::InodeNo;
use dfs_proto::takeover::Empty;
use dfs_proto::takeover::frame::Body;
use std::io;
use std::os::fd::AsFd;

/// Takes the mount over from the process at the other end of the standard input, and serves it. Returns the
/// exit status.
///
/// # Errors
/// A failure that the old process could not be told of.
pub fn succeed(request: MountRequest) -> Result<u8, Failure> {
    let stdin = io::stdin().as_fd().try_clone_to_owned().map_err(Failure::operation)?;
    let predecessor = Channel::new(stdin.into());
    if predecessor.peer_uid().is_err() {
        return Err(Failure::usage("--successor is internal; use --takeover"));
    }

    serve_as_child(request, &predecessor).or_else(|failure| {
        match predecessor.send(Body::Failed(failure.line.clone()), after(STEP_TIMEOUT)) {
            Ok(()) => Ok(failure.status),
            Err(_) => Err(failure),
        }
    })
}

fn serve_as_child(mut request: MountRequest, predecessor: &Channel) -> Result<u8, Failure> {
    let successor = Successor::receive(predecessor).map_err(Failure::operation)?;
    let namespace = MountNamespace::adopt(successor.namespace.as_ref())?;
    let setup = &successor.setup;
    request.place = decode_path(&setup.mount_point);
    request.log_file = setup.log_file.as_ref().map(decode_path);
    request.pid_file = setup.pid_file.as_ref().map(decode_path);
    request.options.config = setup.config_file.as_ref().map(decode_path);

    // The environment has its absolute path.
    request.options.credential = None;
    let config = config::settings(&Env::real(), &request.options, &request.place)?;
    let disk_cache = config::disk_cache(&Env::real(), &request.options, &request.place)?;
    let telemetry = config::telemetry(&Env::real(), &request.options)?;
    let _drain_log = logging::start(&request, &request.place, &telemetry, logging::filter(&request)?)?;

    let launch = Launch {
        request: &request,
        namespace,
        place: request.place.clone(),
        config,
        disk_cache,
        telemetry: &telemetry,
    };
    let (process, mut running, mut shutdown_requests) =
        take_over(launch, successor).map_err(Failure::operation)?;
    running.pid_file = request.pid_file.clone().map(PidFile::adopt);
    let outcome = process.run(running, &request, &mut shutdown_requests);
    Ok(process.finish(outcome, &mut shutdown_requests))
}

/// `--adopt`: asks the mount's process for the mount, and serves it. Returns the exit status.
pub fn adopt(launch: Launch<'_>, mount: &Mount, startup: StartupNotifier) -> u8 {
    let request = launch.request;
    let adoption = || {
        let predecessor = control_socket::connect(nix::unistd::geteuid().as_raw(), mount)
            .ok_or_else(|| io::Error::other("its process has ended"))?;
        command::ask(&predecessor, Body::Adopt(Empty {}))?;
        let successor = Successor::receive(&predecessor)?;
        check_pid_namespace(&successor.setup.pid_namespace)?;
        request.options.check_view(&successor.setup.view)?;
        take_over(launch, successor)
    };
    let (process, mut running, mut shutdown_requests) = match adoption() {
        Ok(adopted) => adopted,
        Err(error) => {
            return fail(
                startup,
                &Failure::operation(format!("cannot take over {}: {error}", mount.place.display())),
            );
        }
    };

    if let Some(held) = running.held.as_ref().filter(|_| systemd::supervises(request.foreground))
        && let Err(error) = systemd::store(held)
    {
        tracing::warn!(%error, "systemd does not hold the mount: it will not recover from a crash");
    }
    running.pid_file = try_pid_file(request);
    report_ready(startup, request);

    let outcome = process.run(running, request, &mut shutdown_requests);
    process.finish(outcome, &mut shutdown_requests)
}

/// After a failure, the mount and its session are untouched.
fn take_over(
    launch: Launch<'_>,
    mut successor: Successor<'_>,
) -> io::Result<(MountProcess, ActiveMount, ShutdownRequests)> {
    let Launch { request, namespace, place, mut config, disk_cache, telemetry } = launch;
    config.cluster_id.clone_from(&successor.setup.cluster_id);
    let runtime = dfs_env::runtime::build("dfs")?;
    let (major, minor) = successor.device_number();
    let mount = namespace.enter(|| mountpoint::mounted_on(&place))?;
    let mount = mount.filter(|mount| (mount.major, mount.minor) == (major, minor));
    let held =
        successor.setup.recovers.then(|| Held::open(std::mem::take(&mut successor.held))).transpose()?;

    let identity = super::recover::identity_of(config.authority_file.as_deref());
    let mut snapshot = successor.prepare(&runtime, &config, identity)?;
    let shutdown_requests = ShutdownRequests::listen(&runtime)?;
    let client = Client::restore(Env::real(), config.clone(), snapshot.client.take().unwrap_or_default());
    let client = runtime.block_on(client).map_err(io::Error::other)?;
    let process = MountProcess::new(namespace, place, client, runtime, config, disk_cache);

    let root = InodeNo(snapshot.root);
    process.start_journal(&request.options, root);

    let fs = process.file_system(root, &request.options);
    let state = fs.shared();
    let config = config::kernel_config(&request.options, &process.client.cluster_id(), is_root());
    let connection = snapshot.connection;
    let lock_waits = std::mem::take(&mut snapshot.lock_waits);
    state.restore(snapshot);
    state.mounts.set_device(major, minor);

    let (replay, session) = Replay::begin(fs, config, connection.unwrap_or_default(), lock_waits)?;
    if let Some(held) = &held {
        state.track_for_crash(&held.table)?;
    }
    let running = ActiveMount::launch(session, state, successor.device.try_clone()?, &request.options)?;
    replay.feed(&running.state)?;

    let mut running = ActiveMount { control: Some(successor.commit()?), mount, held, ..running };
    replay.finish(&running.state, &running.device)?;
    if let Some(held) = &running.held {
        // A takeover may bring another identity for the same directory.
        held.table.set(Word::Identity, process.identity)?;
        super::recover::record_journal(held, &process.client)?;
    }
    running.start_watchdog(request, minor, 0);
    process.start_telemetry(telemetry);
    tracing::info!(place = %process.place.display(), version = env!("CARGO_PKG_VERSION"), "took the mount over");
    Ok((process, running, shutdown_requests))
}
