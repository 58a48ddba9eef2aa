//! The encryption settings of a master, and loading the wrapping keys that they name.

use super::WrappingKey;
use dfs_env::Env;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use std::{fmt, io};
use tokio::io::{AsyncRead, AsyncReadExt};

/// How long the file or command may take, and how much a command may print.
const LOAD_TIMEOUT: Duration = Duration::from_secs(5);
const OUTPUT_MAX: u64 = 64 << 10;

/// The settings for encryption at rest.
#[derive(Clone, Debug, Default)]
pub struct EncryptionConfig {
    /// Enables encryption in a cluster that has not stored any data yet.
    pub encrypt: bool,
    pub source: KeySource,
}

/// Where the wrapping keys come from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum KeySource {
    #[default]
    None,
    File(PathBuf),
    /// A shell command that prints what the file would contain.
    Command(String),
}

/// Why a key is not available, as one line.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct KeyError(pub String);

impl EncryptionConfig {
    /// Checks and combines the settings of `master.toml`.
    pub(crate) fn new(
        encrypt: bool,
        file: Option<PathBuf>,
        command: Option<String>,
    ) -> Result<Self, &'static str> {
        let source = match (file, command) {
            (Some(_), Some(_)) => {
                return Err("wrapping_key_file and wrapping_key_command exclude each other");
            }
            (None, None) if encrypt => {
                return Err("encrypt = true needs wrapping_key_file or wrapping_key_command");
            }
            (None, None) => KeySource::None,
            (Some(path), None) => KeySource::File(path),
            (None, Some(command)) => KeySource::Command(command),
        };
        Ok(Self { encrypt, source })
    }

    /// The present contents of the wrapping key file, for a master that joins. None: no file is configured. A
    /// key that comes from a command is meant to stay off the disks, so the new master needs that command.
    ///
    /// # Errors
    /// When the file cannot be read or is invalid.
    pub fn wrapping_key_file_contents(&self, env: &Env) -> Result<Option<Vec<u8>>, KeyError> {
        let KeySource::File(path) = &self.source else { return Ok(None) };
        let text = env.disk.read(path).map_err(|error| self.source.error(error))?;
        self.source.parse(&text)?;
        Ok(Some(text))
    }
}

impl KeySource {
    /// The wrapping keys, with the one for new use first. Empty without a source.
    pub(crate) async fn load(&self, env: &Env) -> Result<Vec<WrappingKey>, KeyError> {
        let text = match self {
            Self::None => return Ok(Vec::new()),
            Self::File(path) => {
                let disk = env.disk.clone();
                let path = path.clone();
                tokio::time::timeout(LOAD_TIMEOUT, env.blocking(move || disk.read(&path))).await
            }
            Self::Command(command) => tokio::time::timeout(LOAD_TIMEOUT, output_of(command)).await,
        };
        let text = text.map_err(|_| self.error(format!("no result within {LOAD_TIMEOUT:?}")))?;
        self.parse(&text.map_err(|error| self.error(error))?)
    }

    /// Whether a failure to load may pass by itself, as when a key service or a disk is late at boot.
    pub(crate) fn may_be_late(&self, env: &Env) -> bool {
        match self {
            Self::None => false,
            Self::Command(_) => true,
            Self::File(path) => {
                let is_delivered_at_boot =
                    ["/run", "/var/run", "/dev/shm"].iter().any(|dir| path.starts_with(dir));
                let dir = path.parent().filter(|dir| dir.is_absolute());
                let may_be_unmounted = dir.is_some_and(|dir| match env.disk.list(dir) {
                    Ok(entries) => entries.is_empty(),
                    Err(error) => error.kind() != io::ErrorKind::PermissionDenied,
                });
                is_delivered_at_boot || may_be_unmounted
            }
        }
    }

    pub(crate) fn parse(&self, text: &[u8]) -> Result<Vec<WrappingKey>, KeyError> {
        WrappingKey::parse_all(text)
            .ok_or_else(|| self.error("expected one key of 64 hex digits on each line"))
    }

    fn error(&self, cause: impl fmt::Display) -> KeyError {
        KeyError(format!("cannot load the wrapping key from {self}: {cause}"))
    }
}

impl fmt::Display for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("wrapping_key_file or wrapping_key_command (neither is set)"),
            Self::File(path) => path.display().fmt(f),
            // The command line may contain a secret.
            Self::Command(_) => f.write_str("the output of wrapping_key_command"),
        }
    }
}

async fn output_of(command: &str) -> io::Result<Vec<u8>> {
    let mut shell = tokio::process::Command::new("/bin/sh");
    shell.args(["-c", command]).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = shell.kill_on_drop(true).spawn()?;
    let (output, errors) =
        futures::future::try_join(read_pipe(child.stdout.take()), read_pipe(child.stderr.take())).await?;
    let status = child.wait().await?;
    if status.success() {
        return Ok(output);
    }
    let errors = String::from_utf8_lossy(&errors);
    Err(io::Error::other(format!("{} ({status})", errors.trim().lines().last().unwrap_or("it failed"))))
}

async fn read_pipe(pipe: Option<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        pipe.take(OUTPUT_MAX).read_to_end(&mut bytes).await?;
    }
    Ok(bytes)
}
