//! The old process's side of a takeover: starts the new process, pauses the mount, and hands over its
//! snapshot.
//!
//! The new process is a child, which inherits the user, the namespaces, the cgroup, the environment and the
//! standard streams, unless it asks for the mount itself (`--adopt`). It touches neither the kernel nor the
//! session before the commit point. Any failure before that only ends the pause.
//!
//! The commit point is the new process's write of `serving`. At its deadline this process shuts down the
//! reading side of the socket, and then reads what has arrived. Either it finds the frame, or the write
//! fails. So exactly one process continues, even if the new one was only slow.

use super::channel::{Channel, after, decode_path, encode_path, unexpected};
use super::control_socket::ControlSocket;
use crate::fuse::MountState;
use crate::fuse::takeover::reader_gate::READERS;
use crate::process::cli::{MountRequest, SUCCESSOR_FLAG, original_arguments};
use crate::process::daemonize::PidFile;
use crate::process::mountpoint;
use crate::process::namespace::{MountNamespace, pid_namespace};
use crate::process::syscall_helper::{HelperTask, assist};
use dfs_proto::takeover::frame::Body;
use dfs_proto::takeover::{Empty, MountSnapshot, Setup};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long the command may take to send its request or to read the outcome.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the session may take to reconnect. It has no stream just after another takeover, and during an
/// election.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// How long the new process may take to start and to try the cluster. The mount is served meanwhile.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(8);
/// How long the flush before the pause may take. The mount is served meanwhile.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the invalidation of names may delay a pause.
const STALE_NAMES_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the readers may take to park. One of them serves the mount meanwhile.
const PARK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a pause waits for work in progress. That work may depend on a request that is not read during the
/// pause, as an invalidation does that waits for a locked page. So the mount is then served briefly, and
/// paused again.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(400);
/// Short, so that a fast writer cannot refill the write buffer.
const BETWEEN_PAUSES: Duration = Duration::from_millis(10);
/// How long pauses are repeated.
const PAUSES_TIMEOUT: Duration = Duration::from_secs(8);
/// How long the new process may take to restore the snapshot: a base, and a share for each inode and handle.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(1);
const RESTORE_TIMEOUT_PER_ITEM: Duration = Duration::from_micros(20);
/// The session has no stream meanwhile, and the leader ends it if a recall stays unanswered for 10 s.
const RESTORE_TIMEOUT_MAX: Duration = Duration::from_secs(5);
/// How long a failed new process may take to exit.
const REAP_TIMEOUT: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(1);

/// What a takeover needs of a running mount.
pub struct Predecessor<'m> {
    pub request: &'m MountRequest,
    pub place: &'m Path,
    pub namespace: &'m Arc<MountNamespace>,
    /// The absolute path of the credential or the CA certificate.
    pub authority_file: Option<&'m Path>,
    pub identity: u64,
    pub fs: &'m Arc<MountState>,
    pub device: &'m File,
    pub control: &'m ControlSocket,
    /// With the option `recover`: the spare descriptor and the crash table.
    pub held: Option<[BorrowedFd<'m>; 2]>,
}

/// The process that has got the mount.
pub struct NewProcess {
    pub pid: u32,
    pub is_child: bool,
}

impl Predecessor<'_> {
    /// Serves one connection to the control socket. Returns the new process if the mount is now its own.
    /// This process must then exit without dropping anything: a dropped reply would fail a blocked lock
    /// request.
    pub fn serve(&self, command: Channel) -> Option<NewProcess> {
        let outcome = match read_request(&command) {
            Ok(Body::Request(request)) => {
                self.hand_over(&decode_path(&request.program)).map(|pid| NewProcess { pid, is_child: true })
            }
            Ok(Body::Adopt(_)) => self.hand_to_peer(&command).map(|pid| NewProcess { pid, is_child: false }),
            Ok(Body::Hold(_)) => {
                self.share_with_holder(&command);
                return None;
            }
            Ok(_) => Err(unexpected()),
            // The peer has only checked that this process lives.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return None,
            Err(error) => Err(error),
        };

        match outcome {
            Ok(new) => {
                if new.is_child {
                    self.announce(new.pid);
                }
                // The outcome stands even if the command was killed.
                let _sent = command.send(Body::Done(new.pid), after(COMMAND_TIMEOUT));
                // The command learns of this process's exit when the connection closes.
                std::mem::forget(command);
                Some(new)
            }
            Err(error) => {
                tracing::warn!(%error, "takeover failed; this process keeps serving the mount");
                let line = format!("{error}; process {} keeps serving it", std::process::id());
                let _sent = command.send(Body::Failed(line), after(COMMAND_TIMEOUT));
                None
            }
        }
    }

    fn share_with_holder(&self, holder: &Channel) {
        let deadline = after(COMMAND_TIMEOUT);
        let _sent = match &self.held {
            Some([spare, table]) => File::open("/proc/self/status").and_then(|status| {
                holder.send_with(
                    Body::Held(Empty {}),
                    &[*spare, *table, self.device.as_fd(), status.as_fd()],
                    deadline,
                )
            }),
            None => holder.send(Body::Failed("it was mounted without -o recover".to_owned()), deadline),
        };
    }

    fn hand_to_peer(&self, peer: &Channel) -> io::Result<u32> {
        let pid = peer.peer_pid()?;
        if !self.await_connection() {
            return Err(io::Error::other("the cluster is unreachable"));
        }
        self.transfer(peer).map(|()| pid)
    }

    fn hand_over(&self, program: &Path) -> io::Result<u32> {
        if std::process::id() == 1 {
            return Err(io::Error::other("the exit of process 1 would kill the new process"));
        }
        if !self.await_connection() {
            return Err(io::Error::other("the cluster is unreachable"));
        }

        let (channel, mut child) = self
            .spawn(program)
            .map_err(|error| io::Error::other(format!("cannot start {}: {error}", program.display())))?;
        let Err(error) = self.transfer(&channel) else { return Ok(child.id()) };
        if error.kind() == io::ErrorKind::UnexpectedEof
            && let Some(status) = reap(&mut child)
        {
            return Err(io::Error::other(format!("the new process ended ({status})")));
        }

        if child.kill().is_err() || reap(&mut child).is_none() {
            tracing::warn!(pid = child.id(), "the new process has not exited");
        }
        Err(error)
    }

    /// Whether the session is connected, or reconnects in time. The mount is served meanwhile.
    fn await_connection(&self) -> bool {
        let deadline = after(RECONNECT_TIMEOUT);
        while !self.fs.client.is_connected() {
            if Instant::now() >= deadline {
                return false;
            }
            std::thread::sleep(POLL);
        }
        true
    }

    fn spawn(&self, program: &Path) -> io::Result<(Channel, Child)> {
        let (ours, theirs) = UnixStream::pair()?;

        let mut command = Command::new(program);
        command.arg(SUCCESSOR_FLAG).args(original_arguments()).current_dir("/").stdin(OwnedFd::from(theirs));
        command.env_remove(dfs_client::settings::CREDENTIAL_VARIABLE);
        command.envs(self.authority_file.map(|path| (dfs_client::settings::AUTHORITY_VARIABLE, path)));
        Ok((Channel::new(ours), command.spawn()?))
    }

    fn transfer(&self, successor: &Channel) -> io::Result<()> {
        self.prepare(successor).map_err(of_new_process)?;
        let flush = async { tokio::time::timeout(FLUSH_TIMEOUT, self.fs.client.write_back_all()).await };
        if self.fs.runtime.block_on(flush).is_err() {
            return Err(io::Error::other(format!(
                "written data could not be flushed within {FLUSH_TIMEOUT:?}"
            )));
        }

        let (snapshot, paused_at) = self.pause()?;
        let items = snapshot.inodes.len() + snapshot.files.len() + snapshot.dirs.len();
        let leases =
            snapshot.client.iter().flat_map(|client| &client.session).flat_map(|saved| &saved.leases);
        let items = items + leases.map(|leases| leases.inos.len()).sum::<usize>();
        let timeout = RESTORE_TIMEOUT + RESTORE_TIMEOUT_PER_ITEM * u32::try_from(items).unwrap_or(u32::MAX);
        let deadline = after(timeout.min(RESTORE_TIMEOUT_MAX));
        let sent = successor.send(Body::Snapshot(snapshot), deadline);

        let error = match (successor.receive_last(deadline), sent) {
            (Ok(Body::Serving(_)), _) => {
                tracing::info!(pause_ms = paused_at.elapsed().as_millis(), items, "handed the mount over");
                return Ok(());
            }
            (Ok(_), _) => unexpected(),
            // Unless the new process has reported a cause, the failed send is the cause.
            (Err(error), Err(unsent)) if error.kind() != io::ErrorKind::Other => unsent,
            (Err(error), _) => error,
        };

        self.fs.client.resume();
        self.fs.unpause();
        Err(of_new_process(error))
    }

    fn prepare(&self, successor: &Channel) -> io::Result<()> {
        let setup = Setup {
            mount_point: encode_path(self.place),
            log_file: self.request.log_file.as_deref().map(encode_path),
            pid_file: self.request.pid_file.as_deref().map(encode_path),
            config_file: self.request.options.config.as_deref().map(encode_path),
            control_socket: encode_path(&self.control.path),
            cluster_id: self.fs.client.cluster_id(),
            leader: self.fs.client.leader(),
            major: self.control.device.0,
            minor: self.control.device.1,
            has_namespace: self.namespace.is_foreign(),
            recovers: self.held.is_some(),
            pid_namespace: pid_namespace(),
            identity: Some(self.identity),
            view: self.request.options.view(),
            root_born: self.fs.runtime.block_on(super::root_born(&self.fs.client)),
        };

        let mut descriptors = vec![self.device.as_fd(), self.control.as_fd()];
        descriptors.extend(self.namespace.descriptor());
        descriptors.extend(self.held.into_iter().flatten());
        let deadline = after(PREPARE_TIMEOUT);
        successor.send_with(Body::Setup(setup), &descriptors, deadline)?;

        let Body::Prepared(_) = successor.receive(deadline)? else { return Err(unexpected()) };
        Ok(())
    }

    /// Pauses the mount until it is idle, and suspends it. Also returns when the last pause began.
    fn pause(&self) -> io::Result<(MountSnapshot, Instant)> {
        let deadline = after(PAUSES_TIMEOUT);
        loop {
            // On an older kernel, stale names may stay until they time out. That needs no pause.
            let stale_deadline = after(STALE_NAMES_TIMEOUT);
            while self.fs.is_invalidating() && Instant::now() < stale_deadline {
                std::thread::sleep(POLL);
            }
            self.park_readers().inspect_err(|_| self.fs.unpause())?;

            let paused_at = Instant::now();
            let busy = match self.fs.runtime.block_on(self.drain()) {
                Ok(snapshot) => return Ok((snapshot, paused_at)),
                Err(busy) => busy,
            };
            self.fs.unpause();

            if Instant::now() >= deadline || !self.await_connection() {
                return Err(io::Error::other(format!("the mount did not become idle: {busy}")));
            }

            tracing::debug!(busy, "the mount is not idle yet");
            // On a busy machine the readers may not have run yet, and two pauses would become one.
            self.fs.readers.wait_for_parked(0, PARK_TIMEOUT);
            std::thread::sleep(BETWEEN_PAUSES);
        }
    }

    fn park_readers(&self) -> io::Result<()> {
        // The mount may have moved, or only a bind mount of it may be left.
        let place = self.namespace.enter(|| mountpoint::reachable_place(self.control.device))?;
        let place = place.ok_or_else(|| io::Error::other("the mount is detached or covered by another"))?;
        self.fs.readers.close();

        // A call may stay in the kernel's queue until the pause ends, so nothing waits for the helpers.
        for place in std::iter::repeat_n(place, *READERS) {
            let namespace = Arc::clone(self.namespace);
            self.fs
                .runtime
                .spawn(async move { assist(HelperTask::Statfs, &namespace, &place, PAUSES_TIMEOUT).await });
        }

        if self.fs.readers.wait_for_parked(*READERS, PARK_TIMEOUT) {
            Ok(())
        } else {
            Err(io::Error::other(format!("the mount could not be paused within {PARK_TIMEOUT:?}")))
        }
    }

    /// Waits for the work in progress, flushes its data, and suspends the mount.
    async fn drain(&self) -> Result<MountSnapshot, &'static str> {
        let deadline = after(DRAIN_TIMEOUT).into();
        loop {
            let _in_time = tokio::time::timeout_at(deadline, self.fs.client.write_back_all()).await;
            match self.fs.suspend() {
                Err(_) if tokio::time::Instant::now() < deadline => tokio::time::sleep(POLL).await,
                outcome => return outcome,
            }
        }
    }

    /// Names the new process in the pid file and to systemd, which accepts that only from the current main
    /// process.
    fn announce(&self, pid: u32) {
        if let Some(path) = &self.request.pid_file
            && let Err(error) = PidFile::write(path, pid)
        {
            tracing::warn!(path = %path.display(), %error, "cannot update the pid file");
        }
        if self.request.foreground
            && let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::MainPid(pid)])
        {
            tracing::warn!(%error, "cannot notify systemd of the new process");
        }
    }
}

fn read_request(command: &Channel) -> io::Result<Body> {
    command.check_peer()?;
    let deadline = after(COMMAND_TIMEOUT);
    command.send(Body::Greeting(Empty {}), deadline)?;
    command.receive(deadline)
}

#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
fn of_new_process(error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("the new process failed: {error}"))
}

fn reap(child: &mut Child) -> Option<std::process::ExitStatus> {
    let deadline = after(REAP_TIMEOUT);
    loop {
        match child.try_wait() {
            Ok(None) if Instant::now() < deadline => std::thread::sleep(POLL),
            status => return status.ok().flatten(),
        }
    }
}
