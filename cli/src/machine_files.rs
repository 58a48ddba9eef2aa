//! The settings, keys and credentials that `dfs cluster init` and `join` write. Existing files are never
//! overwritten.

use crate::Result;
use crate::error::{About, CliError};
use dfs_client::v1::{self, Role};
use dfs_env::tls::Credential;
use dfs_env::tls::authority::{SEEDS_FILE, SPARE_SEEDS_DIR, encode_seeds};
use dfs_env::tls::private_file::PrivateFile;
use dfs_proto::address;
use nix::unistd::{User, getegid, geteuid};
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown, fchown};
use std::path::{Path, PathBuf};

pub const SETTINGS_DIR: &str = "/etc/dfs";
const CLUSTER_KEY: &str = "cluster.key";
const WRAPPING_KEY: &str = "wrapping.key";
const FOUNDING_MARKER: &str = "NEW-CLUSTER";
/// A database does not survive a soft mount's timeout, so new machines mount hard.
const HARD_MOUNTS: &str = "\
# Hard mounts: programs wait during an outage. `-o soft` overrides this, and the dfs command still times out.
operation_timeout_s = 0
";

#[derive(clap::Args, Debug)]
pub struct Options {
    /// The address at which other machines reach this server (default: the host name; port 7100 for a master,
    /// 7200 for a chunk daemon)
    #[arg(long, value_name = "HOST[:PORT]")]
    advertise: Option<String>,
    /// The address to listen on (default: all addresses, unless the advertised one is loopback)
    #[arg(long, value_name = "HOST[:PORT]")]
    listen: Option<String>,
    /// Where to write settings, keys and credentials
    #[arg(long, value_name = "DIR", default_value = SETTINGS_DIR)]
    dir: PathBuf,
    /// The server's data directory; for a chunk daemon, one for each disk (default: /var/lib/dfs/master or
    /// /var/lib/dfs/chunkd)
    #[arg(long, value_name = "DIR")]
    data: Vec<PathBuf>,
}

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

/// The files of one role on this machine.
pub struct MachineFiles {
    pub role: Role,
    pub advertise: String,
    listen: String,
    pub dir: PathBuf,
    data: Vec<PathBuf>,
    /// The user that the systemd units run as, if root installs for it.
    daemon: Option<User>,
    pub written: Vec<PathBuf>,
    /// The keys that the operator must keep a copy of.
    pub keys: Vec<PathBuf>,
}

fn with_port(text: &str, port: u16, flag: &str) -> Result<String> {
    let is_valid = |text: &String| {
        address::port(text).is_some_and(|port| port > 0)
            && text.chars().all(|character| character.is_ascii_alphanumeric() || ".-_:[]".contains(character))
    };
    [text.to_owned(), format!("{text}:{port}")]
        .into_iter()
        .find(is_valid)
        .ok_or_else(|| CliError::Usage(format!("{flag}: '{text}' is not HOST or HOST:PORT")))
}

/// A string as a TOML value.
pub fn quoted(text: impl AsRef<Path>) -> String {
    toml::Value::from(text.as_ref().to_string_lossy().into_owned()).to_string()
}

pub fn list(items: &[impl AsRef<Path>]) -> String {
    format!("[{}]", items.iter().map(quoted).collect::<Vec<_>>().join(", "))
}

impl MachineFiles {
    /// Checks that the files can be written, before a token is used.
    pub fn prepare(options: &Options, role: Role) -> Result<Self> {
        let host = options.advertise.clone().unwrap_or_else(dfs_client::settings::host_name);
        let advertise = with_port(
            &host,
            if role == Role::Master { address::MASTER_PORT } else { address::CHUNKD_PORT },
            "--advertise",
        )?;

        let default_listen_host = match advertise.rsplit_once(':').unwrap_or_default().0 {
            "0.0.0.0" | "[::]" => {
                return Err(CliError::Usage(
                    "--advertise: other machines cannot connect to a wildcard address".to_owned(),
                ));
            }
            host if host.starts_with("127.") || matches!(host, "localhost" | "[::1]") => host,
            host if host.starts_with('[') => "[::]",
            _ => "0.0.0.0",
        };

        let listen = with_port(
            options.listen.as_deref().unwrap_or(default_listen_host),
            address::port(&advertise).unwrap_or(0),
            "--listen",
        )?;

        let absolute = |path: &PathBuf| {
            let absolute = std::path::absolute(path).ok().filter(|path| path.to_str().is_some());
            absolute.ok_or_else(|| CliError::Usage(format!("'{}' is not a path in UTF-8", path.display())))
        };
        let data = match (role, &options.data[..]) {
            (Role::Master | Role::Chunkd, []) => vec![Path::new("/var/lib/dfs").join(role.name())],
            (Role::Chunkd, data) | (Role::Master, data @ [_]) | (_, data @ []) => {
                data.iter().map(absolute).collect::<Result<_>>()?
            }
            _ => {
                return Err(CliError::Usage(
                    "--data: a master has one data directory, and a client none".to_owned(),
                ));
            }
        };

        let daemon = User::from_name("dfs").ok().flatten().filter(|_| geteuid().is_root());
        let dir = absolute(&options.dir)?;
        let files =
            Self { role, advertise, listen, dir, data, daemon, written: Vec::new(), keys: Vec::new() };
        files.check()?;
        Ok(files)
    }

    fn check(&self) -> Result {
        fs::create_dir_all(&self.dir).about(self.dir.display())?;
        let mut new = vec![self.settings()];
        if self.role == Role::Master {
            new.extend([CLUSTER_KEY, WRAPPING_KEY].map(|name| self.dir.join(name)));
            self.create_private_dir(&self.dir.join(SPARE_SEEDS_DIR))?;
        }
        if self.role == Role::Chunkd {
            self.create_private_dir(&self.dir.join("chunkd"))?;
        }

        for path in new.into_iter().chain([self.credential()]) {
            PrivateFile::create(&path).about(path.display())?;
        }
        for dir in &self.data {
            let mut entries = fs::read_dir(dir).into_iter().flatten().flatten();
            if entries.any(|entry| entry.file_name() != "lost+found") {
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
            Role::Master => "admin.credential",
            // The daemon replaces it at each renewal, so it needs a directory of its own.
            Role::Chunkd => "chunkd/chunkd.credential",
            _ => "client.credential",
        })
    }

    fn create_private_dir(&self, dir: &Path) -> Result {
        let make = || {
            fs::create_dir_all(dir)?;
            fs::set_permissions(dir, Permissions::from_mode(0o700))?;
            self.daemon
                .as_ref()
                .map_or(Ok(()), |user| chown(dir, Some(user.uid.as_raw()), Some(user.gid.as_raw())))
        };
        make().about(dir.display())
    }

    fn write(&mut self, path: PathBuf, reader: Reader, contents: impl AsRef<[u8]>) -> Result {
        let write = || {
            let new = PrivateFile::create(&path)?;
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

        for (setting, name, key) in [
            ("cluster_key_file", CLUSTER_KEY, secrets.cluster_key),
            ("wrapping_key_file", WRAPPING_KEY, secrets.wrapping_key),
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
        self.write(self.settings(), Reader::Everyone, settings)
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

        let settings = format!(
            "masters = {}\ncredential = {}\n",
            list(&credential.issued.masters),
            quoted(self.credential())
        );

        let client = self.dir.join("client.toml");
        if is_daemon {
            self.write(
                self.settings(),
                Reader::Everyone,
                format!("{}data = {}\n{settings}", self.addresses(), list(&self.data)),
            )
        } else if client.exists() {
            // This machine became a client before it became a master.
            Ok(())
        } else {
            self.write(client, Reader::Everyone, settings + HARD_MOUNTS)
        }
    }
}
