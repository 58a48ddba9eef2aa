//! The steps of the option `recover`: at a mount's start, after a crash, and at its end.

use super::{
    ActiveMount, Launch, MountProcess, ShutdownRequests, config, fail, is_root, report_ready, try_pid_file,
};
use crate::crash_table::Word;
use crate::fuse::MountState;
use crate::fuse::takeover::replay::Replay;
use crate::process::cli::{CRASHED_FLAG, MountRequest, original_arguments};
use crate::process::daemonize::StartupNotifier;
use crate::process::failure::Failure;
use crate::process::mountpoint::Mount;
use crate::process::namespace::{check_pid_namespace, pid_namespace};
use crate::process::recovery::{Held, systemd};
use crate::process::takeover::channel::encode_path;
use crate::process::takeover::control_socket::{self, ControlSocket};
use crate::process::watchdog::Watchdog;
use dfs_client::{Client, JournalId};
use dfs_env::Env;
use dfs_proto::InodeNo;
use dfs_proto::takeover::{CrashHeader, Watch};
use dfs_proto::v1::ErrorCode;
use dfs_transport::tls::Credential;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

const NEW_WATCHDOG_TIMEOUT: Duration = Duration::from_secs(4);
const POLL: Duration = Duration::from_millis(2);

/// 0: none.
pub(super) fn identity_of(credential: Option<&Path>) -> u64 {
    credential
        .and_then(|file| Credential::load(&Env::real(), file).ok())
        .map_or(0, |loaded| loaded.subject.id)
}

/// The kernel's inodes and open files must not pass to another view of the cluster.
fn check_same(request: &MountRequest, credential: Option<&Path>, held: &Held) -> io::Result<()> {
    check_pid_namespace(&held.header.pid_namespace)?;
    request.options.check_view(&held.header.view)?;
    if identity_of(credential) != held.table.get(Word::Identity)? {
        return Err(io::Error::other("the credential is of another identity, which needs a new mount"));
    }
    Ok(())
}

/// Tells a recovering process which journal has the changes of this one.
pub(super) fn record_journal(held: &Held, client: &Client) -> io::Result<()> {
    held.table.set(Word::Journal, client.journal_id().map_or(0, |JournalId(id)| id))
}

/// For a new mount, before it reads a request.
pub(super) fn prepare(
    request: &MountRequest,
    identity: u64,
    mount: &Mount,
    state: &Arc<MountState>,
    device: BorrowedFd<'_>,
) -> io::Result<Held> {
    // A restart must not wait for the mount itself.
    let directory =
        if request.directory.starts_with(&mount.place) { Path::new("/") } else { &request.directory };
    let header = CrashHeader {
        connection: state.connection.negotiated.get().copied(),
        root: state.inodes.root().get(),
        node_ids: Some(state.inodes.ids.save()),
        cluster_id: state.client.cluster_id(),
        major: mount.major,
        minor: mount.minor,
        directory: encode_path(directory),
        pid_namespace: pid_namespace(),
        view: request.options.view(),
    };

    let held = Held::create(device, header)?;
    held.table.set(Word::Identity, identity)?;
    record_journal(&held, &state.client)?;
    state.track_for_crash(&held.table)?;
    if systemd::supervises(request.foreground) {
        systemd::store(&held)?;
    }
    Ok(held)
}

/// Lets the connection end with this process. Programs that still use it then get errors, and do not wait.
pub(super) fn release(request: &MountRequest, held: &Held) {
    held.table.end();
    if systemd::supervises(request.foreground)
        && let Err(error) = systemd::release()
    {
        tracing::warn!(%error, "cannot notify systemd");
    }
}

impl ActiveMount {
    /// `ahead`: by how much this process is about to raise the crash table's generation.
    pub(super) fn start_watchdog(&mut self, request: &MountRequest, minor: u32, ahead: u64) {
        let recovery = self.held.as_ref().map(|held| {
            let program = std::env::current_exe().unwrap_or_else(|_| "/proc/self/exe".into());
            let command = [program.into(), CRASHED_FLAG.into()].into_iter().chain(original_arguments());
            let watch = Watch {
                generation: held.table.generation() + ahead,
                holds: !systemd::supervises(request.foreground),
                restart: command
                    .filter(|_| !request.foreground)
                    .map(|word| word.into_encoded_bytes().into())
                    .collect(),
            };

            let [spare, table] = held.descriptors();
            (watch, [spare, table, self.device.as_fd()])
        });
        self.watchdog = Watchdog::start(minor, recovery);
        if let Some(held) = &self.held {
            let _page_exists = held.table.set(Word::Process, std::process::id().into());
        }
    }

    /// After a takeover. It may be the mount's only holder until the new process has started its own.
    pub(super) fn stop_watchdog(&mut self) {
        let deadline = Instant::now() + NEW_WATCHDOG_TIMEOUT;
        let is_last = |held: &Held| held.table.get(Word::Process).ok() == Some(std::process::id().into());
        while self.held.as_ref().is_some_and(is_last) && Instant::now() < deadline {
            std::thread::sleep(POLL);
        }

        if let Some(watchdog) = self.watchdog.take() {
            watchdog.stop();
        }
    }
}

/// Continues a mount whose process has crashed, and serves it. Returns the exit status.
pub fn recover(launch: Launch<'_>, mount: &Mount, held: Held, startup: StartupNotifier) -> u8 {
    let request = launch.request;
    let (process, running, mut shutdown_requests) = match resume(launch, mount, held) {
        Ok(resumed) => resumed,
        Err(error) => {
            return fail(
                startup,
                &Failure::operation(format!("cannot recover {}: {error}", mount.place.display())),
            );
        }
    };

    tracing::info!(place = %process.place.display(), "recovered the mount");
    report_ready(startup, request);
    let outcome = process.run(running, request, &mut shutdown_requests);
    process.finish(outcome, &mut shutdown_requests)
}

fn resume(
    launch: Launch<'_>,
    mount: &Mount,
    held: Held,
) -> io::Result<(MountProcess, ActiveMount, ShutdownRequests)> {
    let Launch { request, namespace, place, mut config, disk_cache, telemetry } = launch;
    held.table.claim()?;
    if control_socket::connect(nix::unistd::geteuid().as_raw(), mount).is_some() {
        return Err(io::Error::other("another process has recovered it"));
    }
    check_same(request, config.authority_file.as_deref(), &held).inspect_err(|_| release(request, &held))?;

    config.cluster_id.clone_from(&held.header.cluster_id);
    let runtime = dfs_env::runtime::build("dfs")?;
    let client = runtime.block_on(Client::connect(Env::real(), config.clone())).map_err(|error| {
        // Programs would wait for ever for an identity that was revoked, or for an upgrade.
        if matches!(error.code, ErrorCode::ErrorAccess | ErrorCode::ErrorVersion) {
            release(request, &held);
        }
        io::Error::other(error)
    })?;
    let process = MountProcess::new(namespace, place, client, runtime, config, disk_cache);

    let root = InodeNo(held.header.root);
    process.start_journal(&request.options, root);
    let crashed_journal = JournalId(held.table.get(Word::Journal)?);
    let is_replayed = process.runtime.block_on(process.client.replay_journals(Some(crashed_journal)));

    let fs = process.file_system(root, &request.options);
    let state = fs.shared();
    state.inodes.ids.restore(held.header.node_ids.clone(), std::iter::empty());
    state.mounts.set_device(mount.major, mount.minor);

    let config = config::kernel_config(&request.options, &held.header.cluster_id, is_root());
    let (replay, session) =
        Replay::begin(fs, config, held.header.connection.unwrap_or_default(), Vec::new())?;
    state.track_for_crash(&held.table)?;
    if is_replayed {
        state.crash.journal_replayed();
    }
    process.runtime.block_on(state.reopen_after_crash()).map_err(io::Error::other)?;
    record_journal(&held, &process.client)?;

    let shutdown_requests = ShutdownRequests::listen(&process.runtime)?;
    let running = ActiveMount::launch(session, state, held.new_device()?, &request.options)?;
    replay.feed(&running.state)?;
    if !held.is_alive() {
        return Err(io::Error::other("it has been unmounted"));
    }

    let table = Arc::clone(&held.table);
    let control = Some(ControlSocket::bind(mount)?);
    let pid_file = try_pid_file(request);
    let mut running =
        ActiveMount { mount: Some(mount.clone()), pid_file, control, held: Some(held), ..running };
    // The former watchdog exits at the new generation, so its successor comes first.
    running.start_watchdog(request, mount.minor, 1);
    table.set(Word::Generation, table.generation() + 1)?;

    process.runtime.block_on(running.state.invalidate_after_crash());
    replay.finish(&running.state, &running.device)?;
    process.start_telemetry(telemetry);
    Ok((process, running, shutdown_requests))
}
