//! Mounts and unmounts a volume on this node.

use super::staged::{Order, Staged, dfs_mount};
use super::{Node, mounts};
use crate::capability::Capability;
use crate::credential_file::{self, Key};
use crate::error::{Result, found, refuse, required};
use crate::id::Id;
use crate::spec as csi;
use dfs_client::{Admin, Cred, FileSystem};
use dfs_proto::v1::Role;
use dfs_transport::tls::Credential;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::process::Child;

/// The key in a static volume's Secret.
const SECRET_KEY: &str = "credential";
/// Both are below kubelet's two minutes.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(60);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(90);
const MOUNT_POLL: Duration = Duration::from_millis(50);
const HOLD_INTERVAL: Duration = Duration::from_millis(500);

/// The mount options that a volume's attributes stand for. A misspelt one must not expose the whole identity.
fn attribute_options(request: &csi::NodeStageVolumeRequest) -> Result<Vec<String>> {
    // Those of Kubernetes have a domain.
    let own: BTreeMap<_, _> = request.volume_context.iter().filter(|(key, _)| !key.contains('/')).collect();
    let option = |(key, value): (&String, &String)| match key.as_str() {
        "subdir" | "snapshot" if !value.contains('"') => Ok(format!("{key}=\"{value}\"")),
        _ => refuse!(
            InvalidArgument,
            "invalid volume attribute {key:?}: there are subdir and snapshot, without quotes"
        ),
    };
    own.into_iter().map(option).collect()
}

fn check_static(secret: Option<&String>) -> Result<Credential> {
    let Some(text) = secret else {
        refuse!(InvalidArgument, "the volume's Secret lacks the key {SECRET_KEY:?}")
    };
    match Credential::parse(text.as_bytes()) {
        Ok(credential) if matches!(credential.subject.role, Role::Machine | Role::User) => Ok(credential),
        Ok(_) => refuse!(
            InvalidArgument,
            "a volume needs a client's credential, and no admin's: see `dfs access create --path`"
        ),
        Err(error) => refuse!(InvalidArgument, "the volume's Secret is {error}"),
    }
}

impl Node {
    pub async fn node_stage_volume(
        &self,
        request: csi::NodeStageVolumeRequest,
    ) -> Result<csi::NodeStageVolumeResponse> {
        let volume = required("the volume id", &request.volume_id)?;
        let place = mounts::resolve("the staging path", &request.staging_target_path)?;
        let options =
            [Capability::parse(request.volume_capability.as_ref())?.options, attribute_options(&request)?]
                .concat();

        let _turn = self.paths.wait(&place.to_string_lossy()).await?;
        let staged = Staged::at(&self.settings.state, &place);
        if mounts::find(&place)?.is_some() {
            match staged.order()? {
                Some(order) if order.volume != volume || order.options != options => {
                    refuse!(
                        AlreadyExists,
                        "volume {} is staged there with the options {:?}",
                        order.volume,
                        order.options
                    )
                }
                Some(_) if self.settings.has_mounter || !self.is_dead(&place).await? => {
                    return Ok(csi::NodeStageVolumeResponse {});
                }
                _ => mounts::detach(&place)?,
            }
        }

        // The mounter may be about to finish what an interrupted call has ordered.
        let is_same =
            |order: &Order| self.settings.has_mounter && order.volume == volume && order.options == options;
        let order = match staged.order()?.filter(is_same) {
            Some(order) => order,
            None => self.place_order(&request, &staged, place, options).await?,
        };

        let mounted = if self.settings.has_mounter {
            await_mounter(&staged, &order).await
        } else {
            mount(&staged, &order).await
        };
        if mounted.is_err() {
            staged.remove()?;
        }
        mounted.map(|()| csi::NodeStageVolumeResponse {})
    }

    async fn place_order(
        &self,
        request: &csi::NodeStageVolumeRequest,
        staged: &Staged,
        place: PathBuf,
        options: Vec<String>,
    ) -> Result<Order> {
        let volume = &request.volume_id;
        let is_static = !request.secrets.is_empty();
        let credential = if is_static {
            check_static(request.secrets.get(SECRET_KEY))?
        } else {
            self.fetch_credential(volume).await?
        };
        let mut masters = [&self.settings.cluster.masters[..], &credential.issued.masters].concat();
        masters.sort();
        masters.dedup();

        std::fs::create_dir_all(&place)?;
        let order =
            Order { volume: volume.to_owned(), place, options, masters, is_static, nonce: rand::random() };
        staged.remove()?;
        staged.create(&order, credential.to_text().as_bytes())?;
        Ok(order)
    }

    async fn fetch_credential(&self, volume: &str) -> Result<Credential> {
        if let Some(id) = Id::parse(volume) {
            let fs = FileSystem::connect(self.settings.cluster.clone()).await?.as_user(Cred::default());
            let credential = self.read_credential(&fs, &id).await;
            fs.shutdown().await?;
            if let Some(credential) = credential? {
                return Ok(credential);
            }
        }
        refuse!(
            NotFound,
            "this node's identity finds no volume {volume:?}; a static one needs nodeStageSecretRef"
        )
    }

    async fn read_credential(&self, fs: &FileSystem, volume: &Id) -> Result<Option<Credential>> {
        let directory = &self.settings.credentials;
        let Some(stored) = found(fs.read(format!("{directory}/{volume}")).await)? else { return Ok(None) };
        if !credential_file::is_encrypted(&stored) {
            return Ok(Some(Credential::parse(&stored)?));
        }

        let admin = Admin::new(self.settings.cluster.clone())?;
        Key::fetch(fs, &admin, directory).await?.decrypt(volume, &stored).map(Some)
    }

    pub async fn node_unstage_volume(
        &self,
        request: csi::NodeUnstageVolumeRequest,
    ) -> Result<csi::NodeUnstageVolumeResponse> {
        let volume = required("the volume id", &request.volume_id)?;
        let place = mounts::resolve("the staging path", &request.staging_target_path)?;
        let _turn = self.paths.wait(&place.to_string_lossy()).await?;
        let staged = Staged::at(&self.settings.state, &place);
        if staged.order()?.is_some_and(|order| order.volume != volume) {
            return Ok(csi::NodeUnstageVolumeResponse {});
        }

        if let Some(mount) = mounts::find(&place)? {
            let turn = self.calls.wait(&place.to_string_lossy()).await?;
            match mounts::call(turn, FLUSH_TIMEOUT, move || mounts::flush(&mount.place)).await? {
                Ok(()) => {}
                Err(error) if error.kind() == std::io::ErrorKind::TimedOut => {
                    refuse!(Unavailable, "the volume's data is not stored yet")
                }
                // Waiting would not bring that data back.
                Err(error) => tracing::error!(%error, volume, "not everything could be written"),
            }
        }

        staged.withdraw()?;
        mounts::detach(&place)?;
        staged.remove()?;
        Ok(csi::NodeUnstageVolumeResponse {})
    }

    /// Holds the connection of each mount, which then outlasts the mounter's container. It never returns.
    pub async fn hold_mounts(&self) {
        let mut holders = BTreeMap::new();
        loop {
            if let Err(error) = self.start_holders(&mut holders) {
                tracing::warn!(%error, "cannot hold the mounts: they would not survive their mounter");
            }
            tokio::time::sleep(HOLD_INTERVAL).await;
        }
    }

    fn start_holders(&self, holders: &mut BTreeMap<u64, Child>) -> Result<()> {
        holders.retain(|_, holder| matches!(holder.try_wait(), Ok(None)));
        let orders =
            Staged::all(&self.settings.state)?.into_iter().filter_map(|staged| staged.order().ok()?);
        let unheld: Vec<(u64, PathBuf)> = orders
            .filter(|order| !holders.contains_key(&order.nonce))
            .map(|order| (order.nonce, order.place))
            .collect();
        for (nonce, place) in unheld {
            if mounts::find(&place)?.is_some() {
                holders.insert(nonce, dfs_mount().arg("--hold").arg(place).kill_on_drop(true).spawn()?);
            }
        }
        Ok(())
    }
}

async fn mount(staged: &Staged, order: &Order) -> Result<()> {
    let output = staged.command(order).output().await?;
    if !output.status.success() {
        refuse!(FailedPrecondition, "{}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

async fn await_mounter(staged: &Staged, order: &Order) -> Result<()> {
    let deadline = Instant::now() + MOUNT_TIMEOUT;
    while mounts::find(&order.place)?.is_none() {
        if let Some(line) = staged.failure() {
            refuse!(FailedPrecondition, "{line}");
        }
        if Instant::now() > deadline {
            refuse!(Unavailable, "no mounter has mounted the volume: does its pod run on this node?");
        }
        tokio::time::sleep(MOUNT_POLL).await;
    }
    Ok(())
}
