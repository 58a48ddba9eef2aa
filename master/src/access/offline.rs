//! What a master's keys allow without a running cluster: authenticated connections, and the first
//! credentials.

use crate::chunks::nodes::millis;
use crate::leader::authority::MasterAuthority;
use crate::{Config, StartError};
use dfs_env::Env;
use dfs_proto::access::Authentication;
use dfs_proto::v1::Role;
use dfs_transport::tls::private_file::PrivateFile;
use std::path::Path;

fn open(env: Env, config: &Config) -> Result<(MasterAuthority, Env), StartError> {
    MasterAuthority::open(env, config).map_err(|error| StartError::Usage(error.to_string()))
}

pub(crate) fn open_authority(
    env: Env,
    config: &Config,
) -> Result<(Option<MasterAuthority>, Env), StartError> {
    if config.authentication == Authentication::Off {
        return Ok((None, env));
    }
    open(env, config).map(|(authority, env)| (Some(authority), env))
}

/// The environment of a maintenance command, which authenticates as a master.
///
/// # Errors
/// The file of the authorities cannot be read.
pub fn network(env: Env, config: &Config) -> Result<Env, StartError> {
    open_authority(env, config).map(|(_, env)| env)
}

/// Writes the credential of a new identity. Returns a summary line.
///
/// # Errors
/// The file exists or cannot be written.
pub fn credential(
    env: &Env,
    config: &Config,
    name: &str,
    role: Role,
    out: &Path,
) -> Result<String, StartError> {
    let (authority, network) = open(env.clone(), config)?;
    let authorities = authority.current();
    let masters = super::known_masters::of(&network, config).load_blocking();

    let issued = authorities.issue_offline(
        name,
        role,
        env.clock.system_ms(),
        millis(config.certificate_lifetime),
        masters,
    );

    issued
        .and_then(|credential| PrivateFile::create(out)?.commit(credential.to_text().as_bytes()))
        .map_err(|error| StartError::Failed(format!("{}: {error}", out.display())))?;
    Ok(format!("{}: the credential of {name}, with the role {}", out.display(), role.name()))
}
