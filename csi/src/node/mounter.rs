//! The mounter: keeps one `dfs-mount --adopt` running for each staged volume. That command mounts the volume,
//! takes it over from another mounter's process, or recovers it after a crash.
//!
//! During an upgrade a node has two mounters. The one that started last is active, until it stops.
//!
//! A mounter that is stopped without a successor flushes its mounts and kills their processes, so that the
//! next one recovers them. Mounters have the host's pid namespace, in which the kernel names the callers.
//!
//! The mounter runs in a DaemonSet of its own, because a FUSE mount ends with its container. A pod for each
//! mount would need every node to create privileged pods. Nodes read each volume's credential from the
//! cluster: in a volume's attributes, all who may read PersistentVolumes would have it. So a node can reach
//! every dynamic volume.

use super::mounts;
use super::staged::{Order, Staged, if_exists, make_private_dir};
use crate::error::Result;
use dfs_client::ErrorCode;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, ChildStderr};

const INTERVAL: Duration = Duration::from_millis(250);
/// Between two starts for one volume. A failed takeover has paused the mount.
const RESTART_DELAY: Duration = Duration::from_secs(3);
/// How long a mounter that is stopped waits for another one. It then flushes until it is killed.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(20);
const CONTROL_SOCKETS: &str = "/run/dfs-mount";

/// The active mounter is the one that has locked the file of this name.
struct Seat {
    path: PathBuf,
    own: File,
}

impl Seat {
    fn take(state: &Path) -> io::Result<Self> {
        let file = tempfile::NamedTempFile::new_in(state)?;
        file.as_file().lock()?;
        let path = state.join("active-mounter");
        Ok(Self { own: file.persist(&path)?, path })
    }

    /// Takes it back if the other mounter has stopped.
    fn is_active(&mut self, state: &Path) -> io::Result<bool> {
        match if_exists(File::open(&self.path))? {
            Some(current) if current.metadata()?.ino() == self.own.metadata()?.ino() => {}
            Some(current) if current.try_lock().is_err() => return Ok(false),
            _ => *self = Self::take(state)?,
        }
        Ok(true)
    }
}

struct Process {
    child: Child,
    order: Order,
    started: Instant,
    is_stopping: bool,
    /// Until the volume is mounted.
    lock: Option<File>,
}

impl Process {
    fn start(staged: &Staged, order: Order, lock: File) -> io::Result<Self> {
        // Release 0.3.0 has staged its volumes without the mark.
        staged.mark_copy()?;

        let mut child =
            staged.command(&order).args(["--foreground", "--adopt"]).stderr(Stdio::piped()).spawn()?;
        tokio::spawn(forward_log(child.stderr.take().expect("piped"), staged.clone(), order.clone()));
        Ok(Self { child, order, started: Instant::now(), is_stopping: false, lock: Some(lock) })
    }

    /// Stops it once its volume is unstaged. Returns whether it still keeps another process from starting.
    fn check(&mut self, staged: &Staged) -> bool {
        let is_unstaged = staged.order().is_ok_and(|order| order.as_ref() != Some(&self.order));
        let _reaped = self.child.try_wait();
        self.lock
            .take_if(|_| self.child.id().is_none() || matches!(mounts::find(&self.order.place), Ok(Some(_))));

        let Some(pid) = self.child.id() else {
            return !is_unstaged && self.started.elapsed() < RESTART_DELAY;
        };

        if is_unstaged && !std::mem::replace(&mut self.is_stopping, true) {
            let _has_exited = kill(Pid::from_raw(pid.cast_signed()), Signal::SIGTERM);
        }
        true
    }
}

async fn forward_log(log: ChildStderr, staged: Staged, order: Order) {
    let volume = &order.volume;
    let mut lines = BufReader::new(log).split(b'\n');
    while let Ok(Some(line)) = lines.next_segment().await {
        let line = String::from_utf8_lossy(&line);
        eprintln!("{line} volume={volume:?}");
        if line.starts_with("dfs-mount: ") && !line.starts_with("dfs-mount: warning") {
            let _is_unstaged = staged.set_failure(&line);
            match staged.connect(&order).await {
                Ok(fs) => drop(fs.shutdown().await),
                Err(error) if error.code == ErrorCode::ErrorAccess => drop(staged.set_refused()),
                Err(_) => {}
            }
        }
    }
}

struct Mounter<'p> {
    state: &'p Path,
    /// Until it has been created.
    ready_file: Option<&'p Path>,
    processes: BTreeMap<Staged, Process>,
}

impl Mounter<'_> {
    fn start_missing(&mut self) -> io::Result<()> {
        for staged in Staged::all(self.state)? {
            if !self.processes.contains_key(&staged)
                && let Some(order) = staged.order()?
                && let Some(lock) = staged.try_lock()?
            {
                let process = Process::start(&staged, order, lock)?;
                self.processes.insert(staged, process);
            }
        }
        Ok(())
    }

    /// Kubernetes ends the former mounter once this one is ready, so that must have no mount left.
    fn report_if_ready(&mut self) -> io::Result<()> {
        let Some(file) = self.ready_file else { return Ok(()) };
        // Nothing can take over or keep alive a mount whose identity has ended.
        for staged in Staged::all(self.state)?.iter().filter(|staged| !staged.is_refused()) {
            if staged.order()?.is_none() {
                continue;
            }

            let Some(process) = self.processes.get(staged) else { return Ok(()) };
            let serves = process.child.id().is_some_and(|pid| staged.pid() == Some(pid));
            if !serves && mounts::find(&process.order.place)?.is_some() {
                return Ok(());
            }
        }

        File::create(file)?;
        self.ready_file = None;
        tracing::info!(volumes = self.processes.len(), "this mounter serves all volumes of the node");
        Ok(())
    }

    fn reap(&mut self) {
        self.processes.retain(|staged, process| process.check(staged));
    }

    /// It unmounts nothing. The plugin holds the connections, and the next mounter recovers them.
    async fn hand_over(mut self) {
        let deadline = Instant::now() + SUCCESSOR_TIMEOUT;
        while !self.processes.is_empty() && Instant::now() < deadline {
            tokio::time::sleep(INTERVAL).await;
            self.reap();
        }

        let running = self.processes.into_values().filter(|process| process.child.id().is_some());
        futures::future::join_all(running.map(|Process { mut child, order, .. }| async move {
            tracing::warn!(
                volume = order.volume,
                "no mounter has taken the volume over: its pods wait for one"
            );
            tokio::select! {
                _ = tokio::task::spawn_blocking(move || mounts::flush(&order.place)) => {}
                _ = child.wait() => {}
            }
            let _has_exited = child.start_kill();
        }))
        .await;
    }
}

pub async fn run(state: &Path, ready_file: Option<&Path>, stop: impl Future<Output = ()>) -> Result<()> {
    make_private_dir(state)?;
    make_private_dir(Path::new(CONTROL_SOCKETS))?;
    if let Some(file) = ready_file {
        if_exists(std::fs::remove_file(file))?;
    }

    let mut seat = Seat::take(state)?;
    let mut mounter = Mounter { state, ready_file, processes: BTreeMap::new() };
    let mut stop = std::pin::pin!(stop);
    while tokio::time::timeout(INTERVAL, &mut stop).await.is_err() {
        mounter.reap();
        // An exit would end every mount of the node.
        let pass = match seat.is_active(state) {
            Ok(true) => mounter.start_missing().and_then(|()| mounter.report_if_ready()),
            other => other.map(drop),
        };
        if let Err(error) = pass {
            tracing::warn!(%error, "cannot start the mounts");
        }
    }

    drop(seat);
    mounter.hand_over().await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_mounter_is_active_until_it_stops() {
        let state = tempfile::tempdir().unwrap();
        let mut old = Seat::take(state.path()).unwrap();
        let mut new = Seat::take(state.path()).unwrap();
        assert!(!old.is_active(state.path()).unwrap() && new.is_active(state.path()).unwrap());

        drop(new);
        assert!(old.is_active(state.path()).unwrap());
    }
}
