//! Mount lifecycle: connect and mount, or take a mount over; serve; then flush and unmount, or hand the mount
//! over.

mod config;
mod journal;
mod recover;
mod succeed;

pub use config::{disk_cache, settings, telemetry};
pub use recover::recover;
pub use succeed::{adopt, succeed};

use super::cli::MountRequest;
use super::daemonize::{PidFile, StartupNotifier};
use super::direct_mount;
use super::failure::Failure;
use super::fixed_options;
use super::memory;
use super::mountpoint::{self, Mount};
use super::namespace::MountNamespace;
use super::options::Options;
use super::recovery::Held;
use super::syscall_helper::{HelperTask, Resolver, assist};
use super::takeover::control_socket::ControlSocket;
use super::takeover::predecessor::Predecessor;
use super::watchdog::Watchdog;
use crate::fuse::interrupt::PendingRequests;
use crate::fuse::metrics::Metrics;
use crate::fuse::{AtimePolicy, ConnectionOptions, Dfs, MountState};
use crate::kernel_cache::notify::{CacheOptions, KernelNotifier};
use config::{kernel_config, source};
use dfs_client::{Client, ClientConfig, DiskCacheConfig};
use dfs_env::Env;
use dfs_proto::v1::{ErrorCode, Kind};
use dfs_proto::{FsError, FsResult, InodeNo, limits};
use dfs_telemetry::{Program, Settings as Telemetry};
use fuser::{Config, MountOption, Session};
use futures::FutureExt;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::oneshot;

/// How long programs that still use the mount are served once it is being taken away.
const LINGER: Duration = Duration::from_secs(5);
/// How long a hard mount that was removed during an outage waits for the cluster, unless it gets a signal.
const HARD_FLUSH: Duration = Duration::from_hours(24);
/// The delay between attempts to unmount.
const UNMOUNT_RETRY: Duration = Duration::from_millis(100);
/// How long the kernel may take to hand over pages that were written to shared mappings.
const KERNEL_FLUSH: Duration = Duration::from_secs(30);

/// What a process has prepared before it mounts, adopts or recovers.
pub struct Launch<'r> {
    pub request: &'r MountRequest,
    pub namespace: MountNamespace,
    pub place: PathBuf,
    pub config: ClientConfig,
    pub disk_cache: Option<DiskCacheConfig>,
    pub telemetry: &'r Telemetry,
}

/// Serves a mount until it is unmounted or a signal asks for its end. Returns the exit status.
pub fn serve(launch: Launch<'_>, startup: StartupNotifier) -> u8 {
    let Launch { request, namespace, place, config, disk_cache, telemetry } = launch;
    let runtime = match dfs_env::runtime::build("dfs") {
        Ok(runtime) => runtime,
        Err(error) => return fail(startup, &Failure::operation(error)),
    };
    let client = match runtime.block_on(Client::connect(Env::real(), config.clone())) {
        Ok(client) => client,
        Err(error) => return fail(startup, &Failure::operation(error)),
    };
    let process = MountProcess::new(namespace, place, client, runtime, config, disk_cache);

    // Install the handlers before mounting, so that a signal cannot leave a dead mount.
    let mut shutdown_requests = match ShutdownRequests::listen(&process.runtime) {
        Ok(shutdown_requests) => shutdown_requests,
        Err(error) => {
            return fail(startup, &Failure::operation(format!("cannot install a signal handler: {error}")));
        }
    };

    process.start_telemetry(telemetry);
    let outcome = match process.start(request) {
        Ok(running) => {
            tracing::info!(
                place = %process.place.display(),
                cluster = %process.client.cluster_id(),
                "mounted"
            );
            report_ready(startup, request);
            process.run(running, request, &mut shutdown_requests)
        }
        Err(failure) => {
            // The FUSE library does not remove a mount that it did not make.
            let dfs_mount =
                process.topmost_mount().ok().flatten().filter(|mount| mount.fs_type == mountpoint::FS_TYPE);
            process.remove_dead_mount(dfs_mount.as_ref(), true);
            Outcome::Ended { status: fail(startup, &failure), flush_timeout: Duration::MAX }
        }
    };
    process.finish(outcome, &mut shutdown_requests)
}

/// How serving a mount ended.
#[derive(Clone, Copy)]
enum Outcome {
    Ended {
        status: u8,
        flush_timeout: Duration,
    },
    /// Another process serves the mount.
    HandedOver,
}

/// The sources of requests to end the mount. A second request forces a quick shutdown.
struct ShutdownRequests {
    terminate: Signal,
    interrupt: Signal,
    /// SIGUSR1: the previous process received a request during the takeover, which this one may have received
    /// too.
    forwarded: Signal,
    /// A shutdown has been requested before.
    requested: bool,
}

impl ShutdownRequests {
    fn listen(runtime: &Runtime) -> io::Result<Self> {
        let _runtime = runtime.enter();
        let terminate = signal(SignalKind::terminate())?;
        let interrupt = signal(SignalKind::interrupt())?;
        Ok(Self { terminate, interrupt, forwarded: signal(SignalKind::user_defined1())?, requested: false })
    }

    async fn next(&mut self) {
        tokio::select! {
            biased;
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
            _ = self.forwarded.recv(), if !self.requested => {}
        }
        self.requested = true;
    }

    /// Passes on a request that arrived during a takeover.
    fn forward_to(&mut self, child: u32) {
        if self.next().now_or_never().is_some() {
            // SAFETY: touches no memory. The id cannot have been reused, because the child has not been
            // reaped.
            unsafe { libc::kill(child.cast_signed(), libc::SIGUSR1) };
        }
    }
}

fn report_ready(startup: StartupNotifier, request: &MountRequest) {
    if let Err(error) = startup.ready(request.log_file.as_ref()) {
        tracing::warn!(%error, "cannot notify the parent process that the mount is usable");
    }
}

/// For a mount that is served already, and must not end for this.
fn try_pid_file(request: &MountRequest) -> Option<PidFile> {
    PidFile::create(request.pid_file.clone()?)
        .inspect_err(|error| tracing::warn!(%error, "cannot write the pid file"))
        .ok()
}

fn fail(startup: StartupNotifier, failure: &Failure) -> u8 {
    tracing::error!("{failure}");
    startup.failed(failure);
    failure.status
}

/// What a process needs to serve a mount, from before it exists until after it is gone.
struct MountProcess {
    namespace: Arc<MountNamespace>,
    place: PathBuf,
    client: Client,
    config: ClientConfig,
    /// The id that its credential had at the start.
    identity: u64,
    runtime: Runtime,
    /// How long flushing may take at the end.
    final_flush_timeout: Duration,
    /// How long any request may take; `None`: as long as it does.
    request_timeout: Option<Duration>,
}

/// An established mount.
struct ActiveMount {
    state: Arc<MountState>,
    device: File,
    /// The result of the FUSE session.
    end: oneshot::Receiver<io::Result<()>>,
    /// As the kernel lists it.
    mount: Option<Mount>,
    pid_file: Option<PidFile>,
    control: Option<ControlSocket>,
    watchdog: Option<Watchdog>,
    /// With the option `recover`.
    held: Option<Held>,
}

impl ActiveMount {
    /// Starts the threads of a FUSE session.
    fn launch(
        session: Session<Dfs>,
        state: Arc<MountState>,
        device: File,
        options: &Options,
    ) -> io::Result<Self> {
        let Options { overlay, noexpire, snapshot_times, .. } = *options;
        state.mounted(KernelNotifier::new(&device, CacheOptions { overlay, noexpire, snapshot_times })?);
        // It ends by itself when the registry is stopped.
        drop(state.registry.watch()?);
        let (ended, end) = oneshot::channel();
        std::thread::Builder::new().name("fuse".to_owned()).spawn(move || {
            // The receiver is gone when the process is about to exit.
            let _ = ended.send(session.run());
        })?;
        Ok(Self {
            state,
            device,
            end,
            mount: None,
            pid_file: None,
            control: None,
            watchdog: None,
            held: None,
        })
    }
}

impl MountProcess {
    fn new(
        namespace: MountNamespace,
        place: PathBuf,
        client: Client,
        runtime: Runtime,
        config: ClientConfig,
        disk_cache: Option<DiskCacheConfig>,
    ) -> Self {
        if config.read_cache == memory::UNLIMITED {
            memory::size_from_free_memory(client.read_cache());
        }
        if let Some(Err(error)) = disk_cache.map(|config| client.use_disk_cache(config)) {
            tracing::warn!(%error, "cannot use the disk cache");
        }

        let operation_timeout = config.operation_timeout;
        let request_timeout =
            operation_timeout.map(|timeout| timeout + Duration::from_millis(limits::OPERATION_SLACK_MS));
        let final_flush_timeout = operation_timeout.unwrap_or(Duration::from_millis(limits::OPERATION_MS));
        Self {
            namespace: Arc::new(namespace),
            place,
            client,
            identity: recover::identity_of(config.authority_file.as_deref()),
            config,
            runtime,
            final_flush_timeout,
            request_timeout,
        }
    }

    fn start_telemetry(&self, settings: &Telemetry) {
        let instance = format!("{}:{}", dfs_client::settings::host_name(), self.place.display());
        dfs_telemetry::start(Program::Mount, &instance, settings, Arc::new(Metrics(self.client.metrics())));
    }

    fn file_system(&self, root: InodeNo, options: &Options) -> Dfs {
        let registry = Arc::new(PendingRequests::new(self.request_timeout));
        // fusermount3 3.14 cannot set `nodiratime` in the kernel.
        let atime = AtimePolicy::new(
            options.noatime == Some(true) || options.read_only,
            options.nodiratime && !is_root(),
        );
        let fs = Dfs::new(
            self.client.clone(),
            root,
            registry,
            self.runtime.handle().clone(),
            atime,
            ConnectionOptions {
                idmap: options.idmap,
                sync_dio: options.sync_dio,
                cache: options.cache,
                readahead: self.config.readahead,
            },
        );

        let resolver = Resolver { namespace: Arc::clone(&self.namespace), place: self.place.clone() };
        fs.0.cache.helpers.resolver.get_or_init(|| Box::new(resolver));
        fs
    }

    fn start(&self, request: &MountRequest) -> Result<ActiveMount, Failure> {
        let dir = self.root(&request.options)?;
        let (root, blocks) = match &request.options.snapshot {
            Some(name) => self
                .runtime
                .block_on(self.client.snapshot_root(dir, name.as_bytes()))
                .map_err(|error| Failure::operation(format!("snapshot={name}: {error}")))?,
            None => (dir, Vec::new()),
        };

        let pid_file = match &request.pid_file {
            Some(path) => Some(
                PidFile::create(path.clone())
                    .map_err(|error| Failure::operation(format!("pid file {}: {error}", path.display())))?,
            ),
            None => None,
        };

        if request.options.idmap && !self.client.accepts_capabilities() {
            return Err(Failure::operation("option 'idmap' needs a client without root_squash"));
        }

        let fs = self.file_system(root, &request.options);
        let shared = fs.shared();
        shared.inodes.ids.show_as_live(blocks);
        shared.connection.outlasts_process.store(request.recovers(), Ordering::Relaxed);
        self.start_journal(&request.options, root);

        let config = kernel_config(&request.options, &self.client.cluster_id(), is_root());
        let session = self.mount(fs, &request.options, config).map_err(|error| {
            let hint = match error.kind() {
                io::ErrorKind::NotFound => "; is the kernel module loaded (modprobe fuse)?",
                io::ErrorKind::PermissionDenied if !is_root() => "; may this user open /dev/fuse?",
                _ => "",
            };
            Failure::operation(format!("cannot mount on {}: {error}{hint}", self.place.display()))
        })?;
        self.replay_before_serving();

        let mount = self.topmost_mount().map_err(|error| Failure::operation(format!("/proc: {error}")))?;
        let mut control = None;
        if let Some(mount) = &mount {
            mountpoint::set_read_ahead(mount, shared.connection.kernel_readahead() >> 10);
            shared.mounts.set_device(mount.major, mount.minor);
            match ControlSocket::bind(mount) {
                Ok(socket) => control = Some(socket),
                Err(error) => tracing::warn!(%error, "no control socket: this mount cannot be taken over"),
            }
        }

        let mut held = None;
        if let Some(mount) = &mount
            && control.is_some()
            && request.recovers()
        {
            match recover::prepare(request, self.identity, mount, &shared, session.as_fd()) {
                Ok(prepared) => held = Some(prepared),
                // A default must not fail the mount of a user who may not open /dev/fuse.
                Err(error) if request.options.recover.is_none() => {
                    tracing::warn!(%error, "this mount will not recover from a crash");
                }
                Err(error) => return Err(Failure::operation(format!("option 'recover': {error}"))),
            }
        }

        let device = session.as_fd().try_clone_to_owned();
        let running = device
            .and_then(|device| ActiveMount::launch(session, shared, device.into(), &request.options))
            .map_err(|error| Failure::operation(format!("cannot start the FUSE session: {error}")))?;
        let minor = mount.as_ref().map(|mount| mount.minor);
        let mut running = ActiveMount { mount, pid_file, control, held, ..running };
        if let Some(minor) = minor {
            running.start_watchdog(request, minor, 0);
        }
        Ok(running)
    }

    /// Root mounts directly. Other users, and a root without the capability, need the FUSE library's call of
    /// fusermount3.
    fn mount(&self, fs: Dfs, options: &Options, mut config: Config) -> io::Result<Session<Dfs>> {
        // A kernel without SELinux rejects these options, so mount(8) drops them too.
        let has_selinux = Path::new("/sys/fs/selinux/enforce").exists();
        let labels = if has_selinux { options.context_options() } else { Vec::new() };
        if is_root() {
            let source = source(options, &self.client.cluster_id(), true);
            match direct_mount::mount(&self.namespace, &source, &self.place, options, &labels) {
                Err(error)
                    if error.kind() == io::ErrorKind::PermissionDenied && !self.namespace.is_foreign() => {}
                mounted => return Session::from_fd(fs, mounted?, config.acl, config),
            }
        } else if self.namespace.is_foreign() {
            return Err(io::Error::other("only root may mount in another namespace"));
        }

        config.mount_options.extend(labels.into_iter().map(MountOption::CUSTOM));
        if options.nosymfollow {
            // fusermount3 applies it, or fails if it is too old to know it.
            config.mount_options.push(MountOption::CUSTOM("nosymfollow".to_owned()));
        }
        Session::new(fs, &self.place, &config)
    }

    fn topmost_mount(&self) -> io::Result<Option<Mount>> {
        self.namespace.enter(|| mountpoint::mounted_on(&self.place))
    }

    async fn assist(&self, task: HelperTask, timeout: Duration) -> io::Result<()> {
        assist(task, &self.namespace, &self.place, timeout).await
    }

    /// The directory that becomes the root.
    fn root(&self, options: &Options) -> Result<InodeNo, Failure> {
        let Some(path) = &options.subdir else { return Ok(InodeNo::ROOT) };
        let attr = self
            .runtime
            .block_on(self.client.resolve(path.as_bytes()))
            .map_err(|error| Failure::operation(format!("subdir={path}: {error}")))?;
        if attr.kind != Kind::Dir as i32 {
            return Err(Failure::operation(format!("subdir={path}: not a directory")));
        }
        Ok(InodeNo(attr.ino))
    }

    /// Lets a remount and `dfs doctor` ask for them.
    fn publish_options(&self, running: &ActiveMount, options: &Options) {
        let cache = running.state.connection.cache_mode();
        let values = fixed_options::in_effect(options, &self.config, cache, running.held.is_some());
        // A process serves one mount, once.
        let _first = running.state.options.set(values);
    }

    fn run(
        &self,
        mut running: ActiveMount,
        request: &MountRequest,
        shutdown_requests: &mut ShutdownRequests,
    ) -> Outcome {
        self.publish_options(&running, &request.options);

        let mut unmounted = false;
        let mut ended = (0, Duration::MAX);
        loop {
            let takeover = self.runtime.block_on(async {
                let accepted = async {
                    let control = running.control.as_ref()?;
                    Some((control, control.accept().await))
                };
                tokio::select! {
                    result = &mut running.end => unmounted = report_end(result),
                    () = shutdown_requests.next() => {
                        ended = self.stop(&mut running.end, shutdown_requests, &mut unmounted).await;
                    }
                    Some(accepted) = accepted => return Some(accepted),
                }
                None
            });
            let Some((control, command)) = takeover else { break };

            let predecessor = Predecessor {
                request,
                place: &self.place,
                namespace: &self.namespace,
                authority_file: self.config.authority_file.as_deref(),
                identity: self.identity,
                fs: &running.state,
                device: &running.device,
                control,
                held: running.held.as_ref().map(Held::descriptors),
            };

            if let Some(new) = predecessor.serve(command) {
                running.stop_watchdog();
                if new.is_child {
                    shutdown_requests.forward_to(new.pid);
                }
                // The pid file and the control socket are the new process's now.
                std::mem::forget(running);
                return Outcome::HandedOver;
            }
        }

        if let Some(held) = &running.held {
            recover::release(request, held);
        }
        running.control = None;
        running.state.registry.stop();
        self.remove_dead_mount(running.mount.as_ref(), unmounted);
        Outcome::Ended { status: ended.0, flush_timeout: ended.1 }
    }

    /// Ends the session unless another process continues it. Returns the exit status.
    fn finish(self, outcome: Outcome, shutdown_requests: &mut ShutdownRequests) -> u8 {
        let Outcome::Ended { status, flush_timeout } = outcome else {
            self.client.close_journal();
            self.runtime.block_on(self.client.close_disk_cache());
            // Dropping the runtime would answer the blocked lock requests with EIO.
            std::mem::forget(self);
            return 0;
        };

        let flushed = self.runtime.block_on(self.leave(flush_timeout, shutdown_requests));
        self.runtime.shutdown_timeout(Duration::from_secs(1));
        match flushed {
            Ok(()) => {
                tracing::info!("ended");
                status
            }
            Err(error) => {
                tracing::error!(%error, "not everything could be written");
                1
            }
        }
    }

    /// Flushes and unmounts, as far as programs that use the mount allow. Returns the exit status and the
    /// timeout for the final flush. `unmounted`: as [`report_end`].
    async fn stop(
        &self,
        end: &mut oneshot::Receiver<io::Result<()>>,
        shutdown_requests: &mut ShutdownRequests,
        unmounted: &mut bool,
    ) -> (u8, Duration) {
        tracing::info!("unmounting");
        if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Stopping]) {
            tracing::debug!(%error, "cannot notify systemd");
        }

        let mut outcome = (1, Duration::ZERO);
        let mut forced = false;
        tokio::select! {
            done = self.flush_all() => outcome = done,
            () = shutdown_requests.next() => forced = true,
        }
        if !forced {
            tokio::select! {
                done = tokio::time::timeout(LINGER, self.unmount()) => forced = done.is_err(),
                () = shutdown_requests.next() => forced = true,
            }
        }

        if forced {
            tracing::warn!("programs that still use the mount get errors from here on");
            if let Err(error) = self.assist(HelperTask::Abort, LINGER).await {
                tracing::error!(%error, "the mount could not be removed");
            }
        }

        match tokio::time::timeout(LINGER, end).await {
            Ok(result) => *unmounted = report_end(result),
            Err(_) => tracing::warn!("the kernel keeps the mount until the last program has left it"),
        }
        outcome
    }

    /// Flushes dirty pages of shared mappings, then the client's buffers. Returns as [`Self::stop`].
    async fn flush_all(&self) -> (u8, Duration) {
        let all = async {
            match self.assist(HelperTask::Write, KERNEL_FLUSH.min(self.final_flush_timeout)).await {
                Ok(()) => {}
                Err(error) => tracing::warn!(%error, "the kernel's pages could not all be written"),
            }
            self.client.sync_to_end().await
        };

        match tokio::time::timeout(self.final_flush_timeout, all).await {
            Ok(Ok(())) => (0, Duration::MAX),
            Ok(Err(error)) => {
                tracing::error!(%error, "write-back failed; written data was lost");
                // What programs write until they have left is another matter, but there may be no cluster to
                // take it.
                (1, LINGER)
            }
            Err(_) => {
                tracing::error!("not everything was written within {:?}", self.final_flush_timeout);
                (1, Duration::ZERO)
            }
        }
    }

    /// Unmounts as soon as nobody uses it.
    async fn unmount(&self) {
        let mut logged = false;
        loop {
            match self.assist(HelperTask::Unmount, LINGER).await {
                Ok(()) => return,
                // Another process unmounted it meanwhile.
                Err(error) if error.raw_os_error() == Some(libc::EINVAL) => return,
                Err(error) if !logged => {
                    tracing::warn!(%error, "the mount cannot be removed yet");
                    logged = true;
                }
                Err(_) => {}
            }

            tokio::time::sleep(UNMOUNT_RETRY).await;
        }
    }

    /// Ends the session. It first flushes for up to `flush_timeout`.
    async fn leave(&self, flush_timeout: Duration, shutdown_requests: &mut ShutdownRequests) -> FsResult<()> {
        if !flush_timeout.is_zero() {
            let is_first_request = !shutdown_requests.requested;
            let outwaits_outage = is_first_request && self.request_timeout.is_none();
            let flush = async {
                let synced = if outwaits_outage { self.client.sync_to_end().await } else { Ok(()) };
                (synced, self.client.final_flush().await)
            };

            let forced = async {
                shutdown_requests.next().await;
                // umount(8) does not wait for what is to be written, and a machine that goes down next must
                // not lose it.
                if is_first_request {
                    let _in_time = tokio::time::timeout(2 * LINGER, shutdown_requests.next()).await;
                }
            };
            tokio::select! {
                flushed = tokio::time::timeout(flush_timeout.min(HARD_FLUSH), flush) => {
                    if let Ok((synced, flushed)) = flushed {
                        return synced.and(self.client.end_after(flushed, shutdown_requests.next()).await);
                    }
                }
                () = forced => {}
            }
        }

        self.client.leave().await;
        Err(FsError::new(ErrorCode::ErrorTimedOut, "the flush was abandoned"))
    }

    /// Removes this process's mount if it still exists, however the session ended.
    fn remove_dead_mount(&self, ours: Option<&Mount>, unmounted: bool) {
        let Ok(Some(current)) = self.topmost_mount() else { return };
        // After an unmount, another dfs-mount may have mounted here with the same device number, so only a
        // dead mount is removed. Otherwise the number is still ours, and the mount is removed even if this
        // process still responds.
        let task = if unmounted { HelperTask::Clear } else { HelperTask::Abort };
        if ours == Some(&current)
            && let Err(error) = self.runtime.block_on(self.assist(task, 2 * LINGER))
        {
            tracing::error!(%error, "a dead mount stays behind");
        }
    }
}

/// Returns whether the kernel has ended the session: nothing was wrong here.
fn report_end(result: Result<io::Result<()>, oneshot::error::RecvError>) -> bool {
    let unmounted = matches!(result, Ok(Ok(())));
    match result {
        Ok(Ok(())) => tracing::info!("unmounted"),
        Ok(Err(error)) => tracing::error!(%error, "the session ended"),
        Err(_) => tracing::error!("the FUSE session thread ended without a result"),
    }
    unmounted
}

fn is_root() -> bool {
    // SAFETY: it cannot fail and touches no memory.
    unsafe { libc::geteuid() == 0 }
}
