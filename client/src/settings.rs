//! Settings file: loads `client.toml`. The environment variables `DFS_MASTERS`, `DFS_AUTHORITY` and
//! `DFS_CREDENTIAL` override its `masters`, `authority_file` and `credential`, and `DFS_CLIENT__KEY` any key.

use crate::ClientConfig;
use dfs_env::Env;
use dfs_env::settings::Overrides;
use dfs_proto::units::ByteSize;
use dfs_transport::tls::Credential;
use serde::Deserialize;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The default path of the settings file.
pub const DEFAULT_PATH: &str = "/etc/dfs/client.toml";
/// The environment variable with the masters' addresses, separated by commas.
pub const MASTERS_VARIABLE: &str = "DFS_MASTERS";

/// The environment variable with the path of the CA certificate. Empty: no encryption.
pub const AUTHORITY_VARIABLE: &str = "DFS_AUTHORITY";
/// The environment variable with the path of the credential. It is ignored if it is empty.
pub const CREDENTIAL_VARIABLE: &str = "DFS_CREDENTIAL";

/// Why the settings cannot be used. One line, fit for the user; exit status 2.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    /// A file cannot be read.
    #[error("{path}: {cause}", path = path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The system's error.
        cause: std::io::Error,
    },
    /// The file has an unknown key or an invalid value.
    #[error("{path}: {cause}", path = path.display())]
    Parse {
        /// The file.
        path: PathBuf,
        /// What is wrong, and where.
        cause: String,
    },
    /// A master's address is malformed.
    #[error("{place}: '{address}' is not an address like host:port")]
    Address {
        /// The file or variable that has it.
        place: String,
        /// The address as it was written.
        address: String,
    },
    /// The text names the file.
    #[error("{0}")]
    Authority(std::io::Error),
    /// Neither the file, the environment nor a credential names a master.
    #[error("no masters: name them in {DEFAULT_PATH} (masters = [\"host:port\"]) or in {MASTERS_VARIABLE}")]
    NoMasters,
}

/// The keys of `client.toml`; `deploy/client.toml` documents each.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default, deserialize_with = "dfs_env::settings::masters")]
    masters: Vec<String>,
    name: Option<String>,
    host: Option<String>,
    cluster: Option<String>,
    authority_file: Option<PathBuf>,
    credential: Option<PathBuf>,
    write_memory: Option<ByteSize>,
    read_cache: Option<ByteSize>,
    cache_dir: Option<PathBuf>,
    cache_size: Option<ByteSize>,
    readahead: Option<ByteSize>,
    local_reads: Option<bool>,
    operation_timeout_s: Option<u64>,
    connect_timeout_s: Option<u64>,
    noatime: Option<bool>,
    flush_on_close: Option<bool>,
    telemetry: Option<dfs_telemetry::Settings>,
}

/// Loads the settings from `path`, or from [`DEFAULT_PATH`] if that exists. The environment overrides them.
///
/// # Errors
/// When a named file cannot be read, has an unknown key or a value that makes no sense, or no master is named
/// anywhere.
pub fn load(env: &Env, path: Option<&Path>) -> Result<ClientConfig, SettingsError> {
    load_with(env, path, std::env::var(MASTERS_VARIABLE).ok().as_deref())
}

/// As [`load`], with `masters` from the command line or the environment. If it is empty or `None`, the file's
/// apply.
///
/// # Errors
/// As [`load`].
pub fn load_with(
    env: &Env,
    path: Option<&Path>,
    masters: Option<&str>,
) -> Result<ClientConfig, SettingsError> {
    load_with_credential(env, path, masters, None)
}

/// As [`load_with`], with a credential file from the command line. The masters in a credential apply if
/// nothing else names any.
///
/// # Errors
/// As [`load`].
pub fn load_with_credential(
    env: &Env,
    path: Option<&Path>,
    masters: Option<&str>,
    credential: Option<&Path>,
) -> Result<ClientConfig, SettingsError> {
    let (place, text) = read(env, path)?;
    let mut config = checked(place, keys(place, &text, &overrides())?)?;
    if let Some(list) = masters.map(str::trim).filter(|list| !list.is_empty()) {
        config.masters = parse_masters(list, MASTERS_VARIABLE)?;
    }

    let credential_of = |config: &ClientConfig| Credential::load(env, config.authority_file.as_ref()?).ok();
    // The cluster's own CA certificate does not displace a credential, which includes it.
    let is_included = |path: &Path| {
        credential_of(&config)
            .is_some_and(|credential| env.disk.read(path).is_ok_and(|pem| credential.trusts_only(&pem)))
    };
    if let Some(path) = std::env::var_os(AUTHORITY_VARIABLE).filter(|path| !is_included(path.as_ref())) {
        config.authority_file = Some(path.into()).filter(|path: &PathBuf| !path.as_os_str().is_empty());
    }

    let variable = std::env::var_os(CREDENTIAL_VARIABLE).filter(|path| !path.is_empty());
    if let Some(file) = credential.or(variable.as_deref().map(Path::new)) {
        Credential::load(env, file).map_err(SettingsError::Authority)?;
        config = config.with_credential(file);
    }
    if config.masters.is_empty()
        && let Some(named) = credential_of(&config)
    {
        config.masters = named.issued.masters;
    }

    if let Some(file) = &mut config.authority_file {
        // A mount changes its working directory before it connects.
        *file =
            std::path::absolute(&*file).map_err(|cause| SettingsError::Read { path: file.clone(), cause })?;
        config.secured(env.clone()).map_err(SettingsError::Authority)?;
    }

    if config.masters.is_empty() {
        return Err(SettingsError::NoMasters);
    }

    if config.host.is_empty() {
        config.host = host_name();
    }
    Ok(config)
}

/// The `telemetry` table of the file that [`load`] reads.
///
/// # Errors
/// The file cannot be read or parsed.
pub fn load_telemetry(env: &Env, path: Option<&Path>) -> Result<dfs_telemetry::Settings, SettingsError> {
    let (place, text) = read(env, path)?;
    Ok(keys(place, &text, &overrides())?.telemetry.unwrap_or_default())
}

/// The keys for [`crate::DiskCacheConfig::new`]. Only mounts apply them by themselves, because a directory
/// serves one process at a time.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DiskCacheSettings {
    /// `cache_dir`, unless it is empty.
    pub dir: Option<PathBuf>,
    /// `cache_size`, in bytes.
    pub size: Option<u64>,
}

/// The disk cache's keys in the file that [`load`] reads.
///
/// # Errors
/// The file cannot be read or parsed.
pub fn load_disk_cache(env: &Env, path: Option<&Path>) -> Result<DiskCacheSettings, SettingsError> {
    let (place, text) = read(env, path)?;
    let file = keys(place, &text, &overrides())?;
    Ok(DiskCacheSettings {
        dir: file.cache_dir.filter(|dir| !dir.as_os_str().is_empty()),
        size: file.cache_size.map(|size| size.0),
    })
}

/// Which of the keys are set whose default is another in a mount.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct GivenKeys {
    /// `operation_timeout_s`.
    pub operation_timeout: bool,
    /// `read_cache`.
    pub read_cache: bool,
    /// `write_memory`.
    pub write_memory: bool,
}

/// Which of them the file that [`load`] reads sets, or the environment.
///
/// # Errors
/// The file cannot be read or parsed.
pub fn load_given_keys(env: &Env, path: Option<&Path>) -> Result<GivenKeys, SettingsError> {
    let (place, text) = read(env, path)?;
    let file = keys(place, &text, &overrides())?;
    Ok(GivenKeys {
        operation_timeout: file.operation_timeout_s.is_some(),
        read_cache: file.read_cache.is_some(),
        write_memory: file.write_memory.is_some(),
    })
}

/// The path and text of the settings file.
fn read<'p>(env: &Env, path: Option<&'p Path>) -> Result<(&'p Path, String), SettingsError> {
    let place = path.unwrap_or(Path::new(DEFAULT_PATH));
    match dfs_env::settings::read(env, place) {
        Ok(text) => Ok((place, text)),
        Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
            Err(SettingsError::Parse { path: place.to_owned(), cause: error.to_string() })
        }
        // Only the default file may be missing. A file that the user named must exist.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && path.is_none() => {
            Ok((place, String::new()))
        }
        Err(cause) => Err(SettingsError::Read { path: place.to_owned(), cause }),
    }
}

fn overrides() -> Overrides {
    Overrides::from_environment("DFS_CLIENT")
}

fn keys(path: &Path, text: &str, overrides: &Overrides) -> Result<File, SettingsError> {
    overrides
        .parse(text)
        .map_err(|error| SettingsError::Parse { path: path.to_owned(), cause: error.to_string() })
}

/// Parses comma-separated addresses. `place` names their source in the error message.
///
/// # Errors
/// When one of them is not `host` or `host:port`.
pub fn parse_masters(list: &str, place: &str) -> Result<Vec<String>, SettingsError> {
    dfs_proto::address::masters(list).map(|address| check_address(&address, place)).collect()
}

/// The settings in a file's text.
///
/// # Errors
/// When a key is unknown or a value makes no sense; the text names the line.
pub fn parse(path: &Path, text: &str) -> Result<ClientConfig, SettingsError> {
    checked(path, keys(path, text, &Overrides::default())?)
}

fn checked(path: &Path, file: File) -> Result<ClientConfig, SettingsError> {
    let default = ClientConfig::default();
    let place = path.display().to_string();
    let masters =
        file.masters.iter().map(|address| check_address(address, &place)).collect::<Result<Vec<_>, _>>()?;
    let config = ClientConfig {
        masters,
        name: file.name.unwrap_or_default(),
        host: file.host.unwrap_or_default(),
        cluster_id: file.cluster.unwrap_or_default(),
        authority_file: file.credential.or(file.authority_file),
        write_memory: file.write_memory.map_or(default.write_memory, |size| size.0),
        read_cache: file.read_cache.map_or(default.read_cache, |size| size.0),
        readahead: file.readahead.map_or(default.readahead, |size| size.0),
        local_reads: file.local_reads.unwrap_or(default.local_reads),
        operation_timeout: match file.operation_timeout_s {
            None => default.operation_timeout,
            Some(0) => None,
            Some(seconds) => Some(Duration::from_secs(seconds)),
        },
        connect_timeout: file.connect_timeout_s.map_or(default.connect_timeout, Duration::from_secs),
        noatime: file.noatime.unwrap_or(default.noatime),
        flush_on_close: file.flush_on_close.unwrap_or(default.flush_on_close),
        ..default
    };

    let bad = |cause: &str| Err(SettingsError::Parse { path: path.to_owned(), cause: cause.to_owned() });
    if config.write_memory < 1 << 20 {
        return bad("write_memory must be at least 1MiB");
    }
    if config.connect_timeout.is_zero() {
        return bad("connect_timeout_s must be at least 1");
    }
    Ok(config)
}

fn check_address(address: &str, place: &str) -> Result<String, SettingsError> {
    if dfs_proto::address::port(address).is_some_and(|port| port != 0) {
        Ok(address.to_owned())
    } else {
        Err(SettingsError::Address { place: place.to_owned(), address: address.to_owned() })
    }
}

/// This machine's name; empty when it has none.
#[must_use]
pub fn host_name() -> String {
    let mut buffer = [0_u8; 256];
    // SAFETY: the pointer and the length describe `buffer`, which outlives the call.
    let result = unsafe { libc::gethostname(buffer.as_mut_ptr().cast(), buffer.len()) };
    if result != 0 {
        return String::new();
    }
    let end = buffer.iter().position(|byte| *byte == 0).unwrap_or(buffer.len());
    String::from_utf8_lossy(&buffer[..end]).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<ClientConfig, String> {
        parse(Path::new("client.toml"), text).map_err(|error| error.to_string())
    }

    #[test]
    fn every_key_is_read() {
        let config = parsed(
            "masters = ['a:1', '[::1]:2']\nname = 'n'\nhost = 'h'\ncluster = 'c'\nwrite_memory = '64MiB'\n\
             read_cache = '1GiB'\nreadahead = '1MiB'\nlocal_reads = false\noperation_timeout_s = 0\nconnect_timeout_s = 3\nnoatime = true\nflush_on_close = true",
        )
        .expect("good settings");
        assert_eq!(config.masters, ["a:1", "[::1]:2"]);
        assert_eq!((config.write_memory, config.read_cache, config.readahead), (64 << 20, 1 << 30, 1 << 20));
        assert_eq!((config.operation_timeout, config.connect_timeout), (None, Duration::from_secs(3)));

        assert!(
            config.noatime
                && !config.local_reads
                && config.flush_on_close
                && config.name == "n"
                && config.host == "h"
                && config.cluster_id == "c"
        );
    }

    #[test]
    fn bad_settings_get_one_line_that_names_the_file_and_the_cause() {
        for (text, cause) in [
            ("masters = ['a:1']\ncolour = 'red'", "line 2: unknown field `colour`"),
            ("masters = ['a:']", "'a:' is not an address like host:port"),
            ("masters = ['a:0']", "'a:0' is not an address like host:port"),
            ("masters = ['::1:2']", "'::1:2' is not an address like host:port"),
            ("write_memory = '64 apples'", "line 1"),
            ("write_memory = 5", "write_memory must be at least 1MiB"),
            ("masters = 'a:1", "line 1"),
        ] {
            let error = parsed(text).expect_err(text);
            assert!(error.starts_with("client.toml: ") && error.contains(cause), "{text}: {error}");
            assert!(!error.contains('\n'), "{error}");
        }
    }

    #[test]
    fn the_environment_wins_and_only_the_default_file_may_be_missing() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("client.toml");
        let env = Env::real();
        assert!(matches!(load_with(&env, Some(&path), Some("a:1")), Err(SettingsError::Read { .. })));
        std::fs::write(&path, "masters = ['a:1']").expect("written");
        assert_eq!(load_with(&env, Some(&path), None).expect("settings").masters, ["a:1"]);
        let config = load_with(&env, Some(&path), Some("b:2, c:3")).expect("settings");
        assert_eq!(config.masters, ["b:2", "c:3"]);
        assert!(!config.host.is_empty());
        std::fs::write(&path, "").expect("written");
        assert!(matches!(load_with(&env, Some(&path), Some(" ")), Err(SettingsError::NoMasters)));
    }
}
