//! How the `dfs` command and the Python package find their cluster and their credential.
//!
//! The masters come from the first of the user's choice, `DFS_MASTERS`, `~/.config/dfs/config.toml` and
//! `/etc/dfs/client.toml`. A mount stands in for a user who lacks the settings or a credential.

pub mod mount_table;
mod mounts;

pub use mounts::{StandIn, StandInError};

use crate::ClientConfig;
use crate::settings::{
    AUTHORITY_VARIABLE, CREDENTIAL_VARIABLE, DEFAULT_PATH, MASTERS_VARIABLE, SettingsError,
    load_with_credential, parse, parse_masters,
};
use dfs_env::Env;
use dfs_proto::limits::OPERATION_MS;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// What the user has chosen by options or arguments.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Choices {
    /// Separated by commas.
    pub masters: Option<String>,
    pub credential: Option<PathBuf>,
    pub config_file: Option<PathBuf>,
    pub timeout_s: Option<u64>,
}

/// Why there are no settings.
#[derive(Debug, thiserror::Error)]
#[error("{line}")]
pub struct Unusable {
    pub line: String,
    /// This user may not read them, or their credential.
    pub is_closed: bool,
    /// They name no master.
    pub is_empty: bool,
    /// The masters in the files that can be read.
    pub masters: Vec<String>,
}

impl Choices {
    /// The settings. Both files have the keys of `deploy/client.toml`.
    pub fn load_settings(&self, env: &Env) -> Result<ClientConfig, Unusable> {
        let config =
            load(env, self.config_file.as_deref(), self.masters().as_deref(), self.credential.as_deref())?;
        Ok(with_timeouts(config, self.timeout_s))
    }

    #[must_use]
    pub fn has_credential(&self) -> bool {
        self.credential.is_some()
            || self.config_file.is_some()
            || std::env::var_os(CREDENTIAL_VARIABLE).is_some_and(|path| !path.is_empty())
    }

    fn masters(&self) -> Option<String> {
        self.masters.clone().or_else(|| std::env::var(MASTERS_VARIABLE).ok())
    }
}

fn load(
    env: &Env,
    named_file: Option<&Path>,
    masters: Option<&str>,
    credential: Option<&Path>,
) -> Result<ClientConfig, Unusable> {
    let user_file =
        named_file.map(Path::to_owned).or_else(|| own_file(|name| std::env::var_os(name).map(PathBuf::from)));
    let unusable = |error| explain(&error, user_file.as_deref());
    let load_with =
        |file: Option<&Path>, masters: Option<&str>| load_with_credential(env, file, masters, credential);
    if let Some(list) = masters {
        parse_masters(list, "--masters or DFS_MASTERS").map_err(unusable)?;
    }

    let file = user_file.as_deref().filter(|path| named_file.is_some() || path.exists());
    let inherits = named_file.is_none() && file.is_some() && Path::new(DEFAULT_PATH).exists();
    let mut config = match load_with(file, masters) {
        // The user's file may leave the masters to the machine's. What else it says holds.
        Err(SettingsError::NoMasters) if inherits => {
            load_with(None, masters).and_then(|machine| load_with(file, Some(&machine.masters.join(","))))
        }
        result => result,
    }
    .map_err(unusable)?;

    // The machine's credential or TLS authority also applies to a user who has a personal settings file.
    let names_no_authority =
        config.authority_file.is_none() && std::env::var_os(AUTHORITY_VARIABLE).is_none();
    if names_no_authority && inherits {
        // The machine's file may name no masters: these are known.
        let machine = load_with(None, Some(&config.masters.join(","))).map_err(unusable)?;
        config.authority_file = machine.authority_file;
    }

    Ok(config)
}

fn explain(error: &SettingsError, user_file: Option<&Path>) -> Unusable {
    let is_empty = matches!(error, SettingsError::NoMasters);
    let is_closed = matches!(error, SettingsError::Read { cause, .. } | SettingsError::Authority(cause) if cause.kind() == ErrorKind::PermissionDenied);
    let masters_in = |file: &Path| Some(parse(file, &std::fs::read_to_string(file).ok()?).ok()?.masters);
    let mut lists = user_file.into_iter().chain([Path::new(DEFAULT_PATH)]).filter_map(masters_in);
    let masters = lists.find(|masters| !masters.is_empty()).unwrap_or_default();

    let line = if is_empty {
        format!(
            "no masters: give --masters HOST:PORT,… or set DFS_MASTERS \
             (for a local cluster: . .dfs/cluster.env), or write masters = [\"host:port\"] to {}",
            user_file.unwrap_or(Path::new(DEFAULT_PATH)).display()
        )
    } else if is_closed {
        format!("{error}; ask an admin to run this, or for a credential of your own")
    } else {
        error.to_string()
    };
    Unusable { line, is_closed, is_empty, masters }
}

/// Settings with the time-outs that the user asks for. Mounts may wait for ever for a cluster
/// (`operation_timeout_s = 0`), commands do not.
fn with_timeouts(mut config: ClientConfig, timeout_s: Option<u64>) -> ClientConfig {
    if let Some(seconds) = timeout_s {
        config.connect_timeout = Duration::from_secs(seconds.max(1));
        config.operation_timeout = Some(Duration::from_secs(seconds.max(1)));
    }
    config.operation_timeout = config.operation_timeout.or(Some(Duration::from_millis(OPERATION_MS)));
    config
}

/// The directory of the user's settings, credentials and current directories.
#[must_use]
pub fn user_dir() -> Option<PathBuf> {
    let variable = |name: &str| {
        if name == "HOME" { std::env::home_dir() } else { std::env::var_os(name).map(PathBuf::from) }
    };
    Some(own_file(variable)?.parent()?.to_owned())
}

/// The user's own settings file (XDG Base Directory Specification).
fn own_file(variable: impl Fn(&str) -> Option<PathBuf>) -> Option<PathBuf> {
    let base = variable("XDG_CONFIG_HOME")
        .filter(|path| path.is_absolute())
        .or_else(|| variable("HOME").map(|home| home.join(".config")))?;
    Some(base.join("dfs/config.toml"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_command_waits_for_ever() {
        let bound = |set: Option<u64>, timeout_s| {
            let operation_timeout = set.map(Duration::from_secs);
            let config = ClientConfig { operation_timeout, ..ClientConfig::default() };
            with_timeouts(config, timeout_s).operation_timeout.map(|bound| bound.as_secs())
        };
        assert_eq!((bound(None, None), bound(None, Some(3))), (Some(60), Some(3)));
        assert_eq!((bound(Some(5), None), bound(Some(5), Some(3))), (Some(5), Some(3)));
    }

    #[test]
    fn the_users_file_is_where_xdg_says() {
        let file = |xdg: Option<&'static str>, home: Option<&'static str>| {
            own_file(move |name| if name == "HOME" { home } else { xdg }.map(PathBuf::from))
        };
        assert_eq!(file(None, Some("/home/a")), Some("/home/a/.config/dfs/config.toml".into()));
        assert_eq!(file(Some("/x"), Some("/home/a")), Some("/x/dfs/config.toml".into()));
        assert_eq!(file(Some("relative"), Some("/home/a")), Some("/home/a/.config/dfs/config.toml".into()));
        assert_eq!(file(None, None), None);
    }
}
