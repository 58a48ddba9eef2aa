//! The settings, keys and credential of one role. Keys and working credentials are never overwritten.

use super::options::Options;
use crate::Result;
use crate::error::{About, CliError};
use dfs_client::v1::{self, Role};
use dfs_transport::tls::Credential;
use dfs_transport::tls::authority::{SEEDS_FILE, SPARE_SEEDS_DIR, encode_seeds};
use dfs_transport::tls::private_file::PrivateFile;
use nix::unistd::{User, getegid, geteuid};
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown, fchown};
use std::path::{Path, PathBuf};

pub const ADMIN_CREDENTIAL: &str = "admin.credential";
pub const CLIENT_CREDENTIAL: &str = "client.credential";
const CLUSTER_KEY: &str = "cluster.key";
const WRAPPING_KEY: &str = "wrapping.key";
const FOUNDING_MARKER: &str = "NEW-CLUSTER";
/// A database does not survive a soft mount's timeout, so new machines mount hard.
const HARD_MOUNTS: &str = "\
# Hard mounts: programs wait during an outage. `-o soft` overrides this, and the dfs command still times out.
operation_timeout_s = 0
";

/// What only masters hold.
pub struct MasterSecrets<'s> {
    pub cluster_key: &'s [u8],
    /// Empty: the cluster has none in a file.
    pub wrapping_key: &'s [u8],
    pub authorities: Option<&'s v1::Authorities>,
}

/// Who may read a file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reader {
    Everyone,
    Daemon,
    Caller,
}

/// What a machine has of a role before the command.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Existing {
    Nothing,
    /// A master's `client.toml`, which names the admin credential.
    AdminSettings,
    /// The settings from an earlier join. Only the credential is replaced.
    Settings,
}

/// The files of one role on this machine.
pub struct MachineFiles {
    pub role: Role,
    pub existing: Existing,
    wrapping_key_command: Option<String>,
    pub advertise: String,
    listen: String,
    pub dir: PathBuf,
    pub(super) data: Vec<PathBuf>,
    daemon: Option<User>,
    pub written: Vec<PathBuf>,
    /// The keys that the operator must keep a copy of.
    pub keys: Vec<PathBuf>,
}

/// A string as a TOML value.
pub fn quoted(text: impl AsRef<Path>) -> String {
    toml::Value::from(text.as_ref().to_string_lossy().into_owned()).to_string()
}

pub fn list(items: &[impl AsRef<Path>]) -> String {
    format!("[{}]", items.iter().map(quoted).collect::<Vec<_>>().join(", "))
}

/// The user that the systemd units run as, if root installs for it.
pub fn daemon_user() -> Option<User> {
    if geteuid().is_root() { User::from_name("dfs").ok().flatten() } else { None }
}

pub fn make_private_dir(dir: &Path, owner: Option<&User>) -> std::io::Result<()> {
    fs::create_dir_all(dir)?;
    fs::set_permissions(dir, Permissions::from_mode(0o700))?;
    owner.map_or(Ok(()), |user| chown(dir, Some(user.uid.as_raw()), Some(user.gid.as_raw())))
}

fn credential_line(file: &Path) -> String {
    format!("\ncredential = {}\n", quoted(file))
}

/// The cluster whose chunks are in a data directory.
fn cluster_of_chunks(dir: &Path) -> Option<String> {
    let identity: toml::Table = fs::read_to_string(dir.join("IDENTITY")).ok()?.parse().ok()?;
    let text = |key: &str| identity.get(key)?.as_str();
    text("cluster").filter(|_| text("role") == Some(Role::Chunkd.name())).map(str::to_owned)
}

impl MachineFiles {
    pub(super) fn new(options: &Options, role: Role, roles: &[Role]) -> Result<Self> {
        let (advertise, listen) = options.addresses(role, roles)?;
        Ok(Self {
            role,
            existing: Existing::Nothing,
            wrapping_key_command: options.wrapping_key_command.clone(),
            advertise,
            listen,
            dir: options.dir()?,
            data: options.data(role, roles)?,
            daemon: daemon_user(),
            written: Vec::new(),
            keys: Vec::new(),
        })
    }

    pub(super) fn find_existing(&self) -> Existing {
        let settings = fs::read_to_string(self.settings()).unwrap_or_default();
        let names = |credential: &Path| settings.contains(&credential_line(credential));

        if names(&self.credential()) {
            Existing::Settings
        } else if names(&self.dir.join(ADMIN_CREDENTIAL)) {
            Existing::AdminSettings
        } else {
            Existing::Nothing
        }
    }

    /// Refuses options that would have no effect, because a daemon keeps its settings.
    pub(super) fn check_kept_settings(&self, options: &Options) -> Result {
        if self.existing != Existing::Settings || self.role != Role::Chunkd {
            return Ok(());
        }

        let path = self.settings();
        let settings = fs::read_to_string(&path).about(path.display())?;
        for (key, is_given, value) in [
            ("advertise", options.advertise.is_some(), quoted(&self.advertise)),
            ("listen", options.listen.is_some(), quoted(&self.listen)),
            ("data", !options.data.is_empty(), list(&self.data)),
        ] {
            if is_given && !settings.contains(&format!("{key} = {value}")) {
                let cause =
                    format!("the file exists, and differs from --{key}: edit it, and leave the option out");
                return Err(CliError::failed(path.display(), cause));
            }
        }
        Ok(())
    }

    /// The credential that the existing settings name, if it can be read.
    pub fn existing_credential(&self) -> Option<Credential> {
        let file = match self.existing {
            Existing::Nothing => return None,
            Existing::AdminSettings => self.dir.join(ADMIN_CREDENTIAL),
            Existing::Settings => self.credential(),
        };
        Credential::parse(&fs::read(file).ok()?).ok()
    }

    /// Refuses to move existing settings or chunks to another cluster.
    pub fn check_cluster(&self, cluster: &str) -> Result {
        let settings =
            self.existing_credential().map(|credential| (self.settings(), credential.issued.cluster_id));
        let chunks = self.data.iter().filter_map(|dir| Some((dir.clone(), cluster_of_chunks(dir)?)));

        match settings.into_iter().chain(chunks).find(|(_, owner)| owner != cluster) {
            Some((path, owner)) => Err(CliError::failed(
                path.display(),
                format!("it belongs to cluster {owner}, and the token to cluster {cluster}"),
            )),
            None => Ok(()),
        }
    }

    pub(super) fn check(&self, joins: bool) -> Result {
        fs::create_dir_all(&self.dir).about(self.dir.display())?;
        let mut new = Vec::from_iter((self.existing == Existing::Nothing).then(|| self.settings()));
        if self.role == Role::Master {
            new.extend([CLUSTER_KEY, WRAPPING_KEY].map(|name| self.dir.join(name)));
            self.create_private_dir(&self.dir.join(SPARE_SEEDS_DIR))?;
        }
        if self.role == Role::Chunkd {
            self.create_private_dir(&self.dir.join("chunkd"))?;
        }

        if self.existing == Existing::Settings {
            return PrivateFile::replace(&self.credential()).map(drop).about(self.credential().display());
        }

        for path in new.into_iter().chain([self.credential()]) {
            PrivateFile::create(&path).about(path.display())?;
        }
        for dir in &self.data {
            let mut entries = fs::read_dir(dir).into_iter().flatten().flatten();
            let keeps_chunks = joins && self.role == Role::Chunkd && cluster_of_chunks(dir).is_some();
            if !keeps_chunks && entries.any(|entry| entry.file_name() != "lost+found") {
                return Err(CliError::failed(dir.display(), "the data directory is not empty"));
            }
            self.create_private_dir(dir)?;
        }
        Ok(())
    }

    /// The settings file of the role's program.
    pub fn settings(&self) -> PathBuf {
        self.dir.join(if self.role.is_node() { self.role.name() } else { "client" }).with_extension("toml")
    }

    pub fn credential(&self) -> PathBuf {
        self.dir.join(match self.role {
            Role::Master => ADMIN_CREDENTIAL,
            // The daemon replaces it at each renewal, so it needs a directory of its own.
            Role::Chunkd => "chunkd/chunkd.credential",
            _ => CLIENT_CREDENTIAL,
        })
    }

    fn create_private_dir(&self, dir: &Path) -> Result {
        make_private_dir(dir, self.daemon.as_ref()).about(dir.display())
    }

    fn write(&mut self, path: PathBuf, reader: Reader, contents: impl AsRef<[u8]>) -> Result {
        let write = || {
            let new = match self.existing {
                Existing::Nothing => PrivateFile::create(&path)?,
                Existing::AdminSettings | Existing::Settings => PrivateFile::replace(&path)?,
            };
            match (reader, &self.daemon) {
                (Reader::Everyone, _) => new.file().set_permissions(Permissions::from_mode(0o644))?,
                (Reader::Daemon, Some(user)) => {
                    fchown(new.file(), Some(user.uid.as_raw()), Some(user.gid.as_raw()))?;
                }
                _ => {}
            }
            new.commit(contents.as_ref())
        };
        write().about(path.display())?;
        self.written.push(path);
        Ok(())
    }

    fn addresses(&self) -> String {
        format!("listen = {}\nadvertise = {}\n", quoted(&self.listen), quoted(&self.advertise))
    }

    /// Writes a master's keys and settings. `more`: further lines for the settings.
    pub fn write_master(&mut self, id: u64, secrets: &MasterSecrets<'_>, more: &str) -> Result {
        let mut settings = format!(
            "id = {id}\n{}data = {}\nauthentication = \"required\"\n{more}",
            self.addresses(),
            quoted(&self.data[0])
        );

        let mut wrapping_key = secrets.wrapping_key;
        let mut reader = Reader::Everyone;
        if let Some(command) = &self.wrapping_key_command {
            settings += &format!("wrapping_key_command = {}\n", quoted(command));
            wrapping_key = &[];
            // The command line may contain a secret.
            reader = Reader::Daemon;
        }

        for (setting, name, key) in [
            ("cluster_key_file", CLUSTER_KEY, secrets.cluster_key),
            ("wrapping_key_file", WRAPPING_KEY, wrapping_key),
        ] {
            if !key.is_empty() {
                let path = self.dir.join(name);
                settings += &format!("{setting} = {}\n", quoted(&path));
                self.keys.push(path.clone());
                self.write(path, Reader::Daemon, key)?;
            }
        }

        if !geteuid().is_root() {
            settings += &format!("root_uid = {}\nroot_gid = {}\n", geteuid(), getegid());
        }
        if let Some(authorities) = secrets.authorities.filter(|authorities| authorities.version > 0) {
            self.write(self.data[0].join(SEEDS_FILE), Reader::Daemon, encode_seeds(authorities))?;
        }
        self.write(self.settings(), reader, settings)
    }

    /// Lets a master with `bootstrap = false` create the file system, once.
    pub fn write_founding_marker(&mut self) -> Result {
        self.write(self.data[0].join(FOUNDING_MARKER), Reader::Daemon, "")
    }

    /// Writes the credential, and the settings that name it.
    pub fn write_credential(&mut self, credential: &Credential) -> Result {
        let is_daemon = self.role == Role::Chunkd;
        self.write(
            self.credential(),
            if is_daemon { Reader::Daemon } else { Reader::Caller },
            credential.to_text(),
        )?;

        let line = credential_line(&self.credential());
        let common = format!("masters = {}{line}", list(&credential.issued.masters));
        let path = if is_daemon { self.settings() } else { self.dir.join("client.toml") };

        let settings = match self.existing {
            Existing::Nothing if is_daemon => {
                format!("{}data = {}\n{common}", self.addresses(), list(&self.data))
            }
            Existing::Nothing if !path.exists() => common + HARD_MOUNTS,
            Existing::AdminSettings => {
                let admin_line = credential_line(&self.dir.join(ADMIN_CREDENTIAL));
                fs::read_to_string(&path).about(path.display())?.replace(&admin_line, &line)
            }
            // A master that is also a client keeps the client's settings.
            Existing::Nothing | Existing::Settings => return Ok(()),
        };
        self.write(path, Reader::Everyone, settings)
    }
}
