//! The new process's side of a takeover: its conversation with the old process, which started it.

use super::channel::{Channel, after, decode_path, unexpected};
use super::control_socket::ControlSocket;
use crate::process::cli::MountRequest;
use crate::process::failure::Failure;
use crate::process::namespace::MountNamespace;
use crate::process::{lifecycle, logging};
use dfs_client::{Client, ClientConfig};
use dfs_env::Env;
use dfs_proto::takeover::frame::Body;
use dfs_proto::takeover::{Empty, MountSnapshot, Setup};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;
use tokio::runtime::Runtime;

/// How long the old process may take for its next step. Its own limits add up to less.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the trial session may take to open.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(4);

/// A takeover before its commit point.
pub struct Successor<'c> {
    predecessor: &'c Channel,
    setup: Setup,
    listener: OwnedFd,
}

/// Takes the mount over from the process at the other end of the standard input, and serves it. Returns the
/// exit status.
///
/// # Errors
/// A failure that the old process could not be told of.
pub fn run(request: MountRequest) -> Result<u8, Failure> {
    let stdin = io::stdin().as_fd().try_clone_to_owned().map_err(Failure::operation)?;
    let predecessor = Channel::new(stdin.into());
    if predecessor.peer_uid().is_err() {
        return Err(Failure::usage("--successor is internal; use --takeover"));
    }
    take_over(request, &predecessor).or_else(|failure| {
        match predecessor.send(Body::Failed(failure.line.clone()), after(STEP_TIMEOUT)) {
            Ok(()) => Ok(failure.status),
            Err(_) => Err(failure),
        }
    })
}

fn take_over(mut request: MountRequest, predecessor: &Channel) -> Result<u8, Failure> {
    let mut descriptors = Vec::new();
    let frame =
        predecessor.receive_with(&mut descriptors, after(STEP_TIMEOUT)).map_err(Failure::operation)?;
    let mut descriptors = descriptors.into_iter();
    let (Body::Setup(setup), Some(device), Some(listener)) = (frame, descriptors.next(), descriptors.next())
    else {
        return Err(Failure::operation(unexpected()));
    };

    let namespace = MountNamespace::adopt(descriptors.next().as_ref().filter(|_| setup.has_namespace))?;
    request.place = decode_path(&setup.mount_point);
    request.log_file = setup.log_file.as_ref().map(decode_path);
    request.pid_file = setup.pid_file.as_ref().map(decode_path);
    request.options.config = setup.config_file.as_ref().map(decode_path);

    // The environment has its absolute path.
    request.options.credential = None;
    let mut config = lifecycle::settings(&Env::real(), &request.options, &request.place)?;
    config.cluster_id.clone_from(&setup.cluster_id);

    let telemetry = lifecycle::telemetry(&Env::real(), &request.options)?;
    let _drain_log = logging::start(&request, &request.place, &telemetry, logging::filter(&request)?)?;
    let successor = Successor { predecessor, setup, listener };
    lifecycle::take_over(&request, namespace, config, &telemetry, File::from(device), successor)
        .map_err(Failure::operation)
}

impl Successor<'_> {
    /// The mount's device number.
    pub fn device_number(&self) -> (u32, u32) {
        (self.setup.major, self.setup.minor)
    }

    /// Proves with a trial session that the cluster accepts this program and its settings. Then has the old
    /// process pause the mount, and returns its snapshot.
    pub fn prepare(&self, runtime: &Runtime, config: &ClientConfig) -> io::Result<MountSnapshot> {
        let mut config = ClientConfig { connect_timeout: TRIAL_TIMEOUT, ..config.clone() };
        // The configured masters may all have been replaced since the mount began.
        config.masters.retain(|master| *master != self.setup.leader);
        config.masters.insert(0, self.setup.leader.clone());

        let trial = runtime.block_on(Client::connect(Env::real(), config)).map_err(io::Error::other)?;
        runtime.block_on(trial.leave());
        drop(trial);
        let deadline = after(STEP_TIMEOUT);
        self.predecessor.send(Body::Prepared(Empty {}), deadline)?;
        let Body::Snapshot(snapshot) = self.predecessor.receive(deadline)? else { return Err(unexpected()) };
        Ok(snapshot)
    }

    /// The commit point. If this succeeds, the old process never serves again. If it fails, this process must
    /// not serve.
    pub fn commit(self) -> io::Result<ControlSocket> {
        self.predecessor.send(Body::Serving(Empty {}), after(STEP_TIMEOUT))?;
        let device = self.device_number();
        Ok(ControlSocket::adopt(self.listener, decode_path(&self.setup.control_socket), device))
    }
}
