//! The new process's side of a takeover: its conversation with the old process.

use super::channel::{Channel, after, decode_path, unexpected};
use super::control_socket::ControlSocket;

use dfs_client::{Client, ClientConfig};
use dfs_env::Env;
use dfs_proto::takeover::frame::Body;
use dfs_proto::takeover::{Empty, MountSnapshot, Setup};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;
use tokio::runtime::Runtime;

/// How long the old process may take for its next step. Its own limits add up to less.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the trial session may take to open.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(4);

/// A takeover before its commit point.
pub struct Successor<'c> {
    predecessor: &'c Channel,
    pub setup: Setup,
    pub device: File,
    pub namespace: Option<OwnedFd>,
    /// With the option `recover`: the spare descriptor and the crash table.
    pub held: Vec<OwnedFd>,
    listener: OwnedFd,
}

impl<'c> Successor<'c> {
    pub fn receive(predecessor: &'c Channel) -> io::Result<Self> {
        let mut descriptors = Vec::new();
        let frame = predecessor.receive_with(&mut descriptors, after(STEP_TIMEOUT))?;
        let mut descriptors = descriptors.into_iter();
        let (Body::Setup(setup), Some(device), Some(listener)) =
            (frame, descriptors.next(), descriptors.next())
        else {
            return Err(unexpected());
        };

        let namespace = if setup.has_namespace { descriptors.next() } else { None };
        Ok(Self {
            predecessor,
            setup,
            device: device.into(),
            namespace,
            held: descriptors.collect(),
            listener,
        })
    }

    /// The mount's device number.
    pub fn device_number(&self) -> (u32, u32) {
        (self.setup.major, self.setup.minor)
    }

    /// Proves with a trial session that the cluster accepts this program and its settings. Then has the old
    /// process pause the mount, and returns its snapshot.
    pub fn prepare(
        &self,
        runtime: &Runtime,
        config: &ClientConfig,
        identity: u64,
    ) -> io::Result<MountSnapshot> {
        let mut config = ClientConfig { connect_timeout: TRIAL_TIMEOUT, ..config.clone() };
        // The configured masters may all have been replaced since the mount began.
        config.masters.retain(|master| *master != self.setup.leader);
        config.masters.insert(0, self.setup.leader.clone());

        let trial = runtime.block_on(Client::connect(Env::real(), config)).map_err(io::Error::other)?;
        let is_other_identity = self.setup.identity.is_some_and(|old| old != identity);
        let roots =
            is_other_identity.then(|| self.setup.root_born.zip(runtime.block_on(super::root_born(&trial))));
        runtime.block_on(trial.leave());
        drop(trial);

        match roots {
            Some(None) => {
                return Err(io::Error::other("the new credential's directory cannot be checked: try again"));
            }
            Some(Some((old, new))) if old != new => {
                return Err(io::Error::other(
                    "the credential is for another directory, which needs a new mount",
                ));
            }
            _ => {}
        }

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
