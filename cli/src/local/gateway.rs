//! The gateway of a home: its addresses, its start, and the sign-in link.

use super::home::{Home, setting};
use super::process::{Launcher, command};
use crate::machine::wait_until;
use crate::{Result, json, machine};
use dfs_client::v1::AccessKey;
use dfs_proto::access::access_key::{Grant, SIGN_IN_LIFETIME_MS};

pub const GATEWAY: &str = "gateway";
/// Each listener's setting, and its variable in `cluster.env`.
pub const LISTENERS: [(&str, &str); 3] =
    [("console", "DFS_CONSOLE_URL"), ("s3", "DFS_S3_URL"), ("webdav", "DFS_WEBDAV_URL")];
const START_TIMEOUT_S: u64 = 30;

pub fn address(home: &Home, listener: &str) -> Option<String> {
    Some(setting(&home.dir, GATEWAY, listener)?.as_str()?.to_owned())
        .filter(|address| dfs_proto::address::port(address).is_some())
}

pub fn url(home: &Home, listener: &str) -> Option<String> {
    Some(format!(
        "{}://{}",
        if setting(&home.dir, GATEWAY, "tls_certificate").is_some() { "https" } else { "http" },
        address(home, listener)?
    ))
}

pub fn start(launcher: &mut Launcher<'_>) -> Result {
    let home = launcher.home;
    launcher.start(GATEWAY, &["--config".as_ref(), home.config(GATEWAY).as_ref()])?;
    let listens = || {
        LISTENERS
            .iter()
            .filter_map(|(name, _)| address(home, name))
            .all(|address| std::net::TcpStream::connect(address).is_ok())
    };
    let is_ready = wait_until(START_TIMEOUT_S, || launcher.first_ended().is_some() || listens());
    launcher.check(is_ready, GATEWAY, &format!("the gateway did not listen within {START_TIMEOUT_S} s"))
}

/// A link that signs the admin in once. None: the cluster has no access keys yet.
pub fn sign_in_link(launcher: &Launcher<'_>) -> Option<String> {
    let variables = &launcher.environment.variables;
    let url = variables.get("DFS_CONSOLE_URL")?;
    let address = address(launcher.home, "console")?;
    let mut dfs = command("dfs").ok()?;
    let output = machine::output(dfs.args(["--json", "access", "key", "admin"]).envs(variables)).ok()?;
    let json::AccessKey { access_key, secret_key } = serde_json::from_str(&output).ok()?;
    let key = AccessKey { access_key, secret_key };
    let ticket =
        key.ticket(Grant::SignIn(&address), dfs_env::Env::real().clock.system_ms() + SIGN_IN_LIFETIME_MS);
    Some(format!("{url}/sign-in?ticket={ticket}"))
}
