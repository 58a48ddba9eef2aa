//! The volumes that are staged on this node: a directory for each, which the plugin and the mounters share
//! (`docs/FORMATS.md`).
//!
//! A volume's directory is named by the hash of the staging path. It has the `Order` as `mount-1.json`, the
//! mount's `credential`, `pid` and last `failure`, and the empty marks `credential.is-copy` and `refused`. A
//! mounter has an flock on it until the volume is mounted, and the active one on `active-mounter` beside it.
//! Programs of different releases share these files.

use dfs_client::{ClientConfig, Cred, FileSystem, FsResult};
use dfs_transport::tls::renewal::copy_marker;
use serde::{Deserialize, Serialize};
use std::fs::{self, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use tokio::process::Command;

const ORDER: &str = "mount-1.json";

/// What is to be mounted.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Order {
    pub volume: String,
    pub place: PathBuf,
    pub options: Vec<String>,
    pub masters: Vec<String>,
    pub is_static: bool,
    /// Tells it from an earlier order for the same place.
    pub nonce: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Staged(PathBuf);

/// kubelet creates a hostPath with mode 0755.
pub fn make_private_dir(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path)
        .and_then(|()| fs::set_permissions(path, Permissions::from_mode(0o700)))
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
}

pub fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// The one beside this program, or else the one on PATH.
pub fn dfs_mount() -> Command {
    let beside =
        std::env::current_exe().ok().map(|own| own.with_file_name("dfs-mount")).filter(|path| path.exists());
    let mut command = Command::new(beside.unwrap_or_else(|| "dfs-mount".into()));
    command
        .env_remove("NOTIFY_SOCKET")
        .env_remove("DFS_METRICS")
        .env_remove(dfs_client::settings::CREDENTIAL_VARIABLE);
    command.current_dir("/").stdin(Stdio::null());
    command
}

impl Staged {
    pub fn at(state: &Path, place: &Path) -> Self {
        Self(state.join(crate::id::hash(place.as_os_str().as_encoded_bytes())))
    }

    pub fn all(state: &Path) -> io::Result<Vec<Self>> {
        let paths = fs::read_dir(state)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
        Ok(paths.into_iter().filter(|path| path.is_dir()).map(Self).collect())
    }

    pub fn credential(&self) -> PathBuf {
        self.0.join("credential")
    }

    pub fn order(&self) -> io::Result<Option<Order>> {
        if_exists(fs::read(self.0.join(ORDER)))?.map(|json| Ok(serde_json::from_slice(&json)?)).transpose()
    }

    fn write(&self, name: &str, content: &[u8]) -> io::Result<()> {
        let mut file = tempfile::NamedTempFile::new_in(&self.0)?;
        file.write_all(content)?;
        Ok(file.persist(self.0.join(name)).map(drop)?)
    }

    pub fn create(&self, order: &Order, credential: &[u8]) -> io::Result<()> {
        make_private_dir(&self.0)?;
        self.write("credential", credential)?;
        self.mark_copy()?;
        self.write(ORDER, &serde_json::to_vec(order)?)
    }

    /// Keeps the volume's original credential renewable after a mount has renewed this copy.
    pub fn mark_copy(&self) -> io::Result<()> {
        fs::write(copy_marker(&self.credential()), b"")
    }

    pub fn withdraw(&self) -> io::Result<()> {
        if_exists(fs::remove_file(self.0.join(ORDER))).map(drop)
    }

    pub fn remove(&self) -> io::Result<()> {
        self.withdraw()?;
        if_exists(fs::remove_dir_all(&self.0)).map(drop)
    }

    /// Why the last attempt to mount it failed.
    pub fn failure(&self) -> Option<String> {
        fs::read_to_string(self.0.join("failure")).ok()
    }

    pub fn set_failure(&self, line: &str) -> io::Result<()> {
        self.write("failure", line.as_bytes())
    }

    /// Whether the cluster has refused its identity for good.
    pub fn is_refused(&self) -> bool {
        self.0.join("refused").exists()
    }

    pub fn set_refused(&self) -> io::Result<()> {
        self.write("refused", b"")
    }

    /// The right to start its process, so that two mounters do not both mount it. None: another has that.
    pub fn try_lock(&self) -> io::Result<Option<fs::File>> {
        Ok(Some(fs::File::open(&self.0)?).filter(|dir| dir.try_lock().is_ok()))
    }

    /// A session with its identity.
    pub async fn connect(&self, order: &Order) -> FsResult<FileSystem> {
        let config = ClientConfig { name: "dfs-csi".to_owned(), ..ClientConfig::new(&order.masters) };
        Ok(FileSystem::connect(config.with_credential(self.credential())).await?.as_user(Cred::default()))
    }

    /// The process that last began to serve it.
    pub fn pid(&self) -> Option<u32> {
        fs::read_to_string(self.0.join("pid")).ok()?.trim().parse().ok()
    }

    pub fn command(&self, order: &Order) -> Command {
        let mut command = dfs_mount();
        command.args(["-o", "hard,recover,nosuid,nodev"]);
        for list in &order.options {
            command.args(["-o", list]);
        }

        command.arg("--masters").arg(order.masters.join(",")).arg("--credential").arg(self.credential());
        command.arg("--pid-file").arg(self.0.join("pid")).arg(&order.place);
        command
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_order_of_format_1_round_trips() {
        let json =
            r#"{"volume":"v","place":"/a b","options":["ro"],"masters":["h:1"],"is_static":false,"nonce":7}"#;
        let order: Order = serde_json::from_str(json).unwrap();
        let state = tempfile::tempdir().unwrap();
        let staged = Staged::at(state.path(), &order.place);

        staged.create(&order, b"secret").unwrap();
        assert_eq!(Staged::all(state.path()).unwrap()[0].order().unwrap(), Some(order));
        assert_eq!(staged.credential().metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }
}
