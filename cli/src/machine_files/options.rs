//! The options of `dfs cluster init` and `join`, and the addresses and directories that they give each role.

use crate::Result;
use crate::error::CliError;
use dfs_client::v1::Role;
use dfs_proto::address::{self, CHUNKD_PORT, MASTER_PORT};
use std::fs;
use std::net::{IpAddr, Ipv6Addr, ToSocketAddrs};
use std::path::{Path, PathBuf};

pub const SETTINGS_DIR: &str = "/etc/dfs";

#[derive(clap::Args, Debug, Default)]
pub struct Options {
    /// The address at which other machines reach this server (default: the host name; port 7100 for a master,
    /// 7200 for a chunk daemon). With both roles, the chunk daemon's port is 100 above the master's
    #[arg(long, value_name = "HOST[:PORT]")]
    pub(super) advertise: Option<String>,
    /// The address to listen on (default: all addresses, unless the advertised one is loopback)
    #[arg(long, value_name = "HOST[:PORT]")]
    pub(super) listen: Option<String>,
    /// Where to write settings, keys and credentials
    #[arg(long, value_name = "DIR", default_value = SETTINGS_DIR)]
    dir: PathBuf,
    /// The server's data directory; for a chunk daemon, one for each disk (default: /var/lib/dfs/master or
    /// /var/lib/dfs/chunkd). With both roles: DIR/chunkd in each, and DIR/master in the first
    #[arg(long, value_name = "DIR")]
    pub(super) data: Vec<PathBuf>,
    /// With both server roles: the master's data directory
    #[arg(long, value_name = "DIR")]
    master_data: Option<PathBuf>,
    /// For a master: a shell command that prints the wrapping key, in place of a key file
    #[arg(long, value_name = "COMMAND")]
    pub wrapping_key_command: Option<String>,
    /// Enable and start the systemd units; a client mounts /mnt/dfs
    #[arg(long)]
    pub start: bool,
}

pub fn default_data(role: Role) -> PathBuf {
    Path::new("/var/lib/dfs").join(role.name())
}

fn has_both_servers(roles: &[Role]) -> bool {
    roles.contains(&Role::Master) && roles.contains(&Role::Chunkd)
}

impl Options {
    /// Refuses options that none of the roles would use.
    pub(super) fn check(&self, roles: &[Role]) -> Result {
        let has_master = roles.contains(&Role::Master);
        let problem = if !roles.contains(&Role::Chunkd) && self.data.len() > usize::from(has_master) {
            "--data: a master has one data directory, and a client none"
        } else if self.master_data.is_some() && !has_both_servers(roles) {
            "--master-data is for a machine with both a master and a chunk daemon: use --data"
        } else if self.wrapping_key_command.is_some() && !has_master {
            "--wrapping-key-command is for a master"
        } else if self.data.iter().enumerate().any(|(at, dir)| self.data[..at].contains(dir)) {
            "--data names a directory twice"
        } else if self
            .master_data
            .as_ref()
            .is_some_and(|master| self.data.iter().any(|dir| dir.join("chunkd").starts_with(master)))
        {
            "--master-data must not contain the chunk daemon's data"
        } else {
            return Ok(());
        };
        Err(CliError::Usage(problem.to_owned()))
    }

    pub(super) fn dir(&self) -> Result<PathBuf> {
        absolute(&self.dir)
    }

    /// The data directories of one of the machine's `roles`.
    pub(super) fn data(&self, role: Role, roles: &[Role]) -> Result<Vec<PathBuf>> {
        let dirs = match (role, &self.master_data) {
            _ if !role.is_node() => Vec::new(),
            (Role::Master, Some(dir)) => vec![dir.clone()],
            _ if self.data.is_empty() => vec![default_data(role)],
            _ if !has_both_servers(roles) => self.data.clone(),
            (Role::Master, None) => vec![self.data[0].join(role.name())],
            _ => self.data.iter().map(|dir| dir.join(role.name())).collect(),
        };
        dirs.iter().map(|dir| absolute(dir)).collect()
    }

    /// The advertised address and the listen address of one of the machine's `roles`.
    pub(super) fn addresses(&self, role: Role, roles: &[Role]) -> Result<(String, String)> {
        let given = self.advertise.clone().unwrap_or_else(dfs_client::settings::host_name);
        let default_port = if roles.contains(&Role::Master) { MASTER_PORT } else { CHUNKD_PORT };
        let (host, port) = host_and_port(&given, default_port, "--advertise")?;
        if matches!(host.as_str(), "0.0.0.0" | "[::]") {
            return Err(CliError::Usage(
                "--advertise: other machines cannot connect to a wildcard address".to_owned(),
            ));
        }

        let listen = match &self.listen {
            Some(listen) => listen.as_str(),
            None if role.is_node() => default_listen_host(&host),
            None => host.as_str(),
        };
        let (listen_host, listen_port) = host_and_port(listen, port, "--listen")?;

        let offset = if role == Role::Chunkd { CHUNKD_PORT - default_port } else { 0 };
        let address = |host: &str, port: u16| match port.checked_add(offset) {
            Some(port) => Ok(format!("{host}:{port}")),
            None => Err(CliError::Usage(format!(
                "port {port} is too high: the chunk daemon's is {offset} above it"
            ))),
        };
        Ok((address(&host, port)?, address(&listen_host, listen_port)?))
    }
}

fn absolute(path: &Path) -> Result<PathBuf> {
    let absolute = std::path::absolute(path).ok().filter(|path| path.to_str().is_some());
    absolute.ok_or_else(|| CliError::Usage(format!("'{}' is not a path in UTF-8", path.display())))
}

fn host_and_port(text: &str, default_port: u16, flag: &str) -> Result<(String, u16)> {
    let split = |text: String| {
        let is_plain =
            text.chars().all(|character| character.is_ascii_alphanumeric() || ".-_:[]".contains(character));
        let port = address::port(&text).filter(|port| *port > 0 && is_plain)?;
        Some((text.rsplit_once(':')?.0.to_owned(), port))
    };

    [text.to_owned(), format!("{text}:{default_port}")].into_iter().find_map(split).ok_or_else(|| {
        let hint = if text.parse::<Ipv6Addr>().is_ok() { "; put an IPv6 address in brackets" } else { "" };
        CliError::Usage(format!("{flag}: '{text}' is not HOST or HOST:PORT{hint}"))
    })
}

fn default_listen_host(host: &str) -> &str {
    if host.starts_with("127.") || matches!(host, "localhost" | "[::1]") {
        return host;
    }

    let resolved: Vec<_> =
        format!("{host}:0").to_socket_addrs().into_iter().flatten().map(|found| found.ip()).collect();
    if needs_ipv6(&resolved, has_dual_stack()) { "[::]" } else { "0.0.0.0" }
}

/// Whether others may connect by IPv6 to a name that has these addresses here. A machine's own name often
/// resolves to loopback or not at all, which says nothing about that.
fn needs_ipv6(resolved: &[IpAddr], has_dual_stack: bool) -> bool {
    let has_only = |family: fn(&IpAddr) -> bool| !resolved.is_empty() && resolved.iter().all(family);
    has_only(IpAddr::is_ipv6) || (has_dual_stack && !has_only(|ip| ip.is_ipv4() && !ip.is_loopback()))
}

/// Whether this machine has a global IPv6 address, and a listener on `[::]` also accepts IPv4.
fn has_dual_stack() -> bool {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let has_global_scope = |line: &str| line.split_whitespace().nth(3) == Some("00");
    read("/proc/net/if_inet6").lines().any(has_global_scope)
        && read("/proc/sys/net/ipv6/bindv6only").trim() == "0"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_servers_share_neither_a_port_nor_a_directory() {
        let both = [Role::Master, Role::Chunkd];
        let options = Options {
            advertise: Some("[fd00::1]:8000".into()),
            data: vec!["/a".into(), "/b".into()],
            ..Options::default()
        };

        assert_eq!(options.addresses(Role::Master, &both).unwrap().0, "[fd00::1]:8000");
        assert_eq!(options.addresses(Role::Chunkd, &both).unwrap().1, "[::]:8100");
        assert_eq!(options.data(Role::Master, &both).unwrap(), [Path::new("/a/master")]);
        assert_eq!(options.data(Role::Chunkd, &both).unwrap(), ["/a/chunkd", "/b/chunkd"].map(Path::new));

        assert_eq!(options.addresses(Role::Chunkd, &[Role::Chunkd]).unwrap().1, "[::]:8000");
        assert_eq!(options.data(Role::Chunkd, &[Role::Chunkd]).unwrap(), options.data);
    }

    #[test]
    fn a_server_listens_on_every_family_of_its_name() {
        for (addresses, without_and_with_dual_stack) in [
            ("fd00::1", [true, true]),
            ("10.0.0.1", [false, false]),
            ("10.0.0.1 fd00::1", [false, true]),
            ("127.0.1.1", [false, true]),
            ("", [false, true]),
        ] {
            let resolved: Vec<IpAddr> = addresses.split_whitespace().map(|ip| ip.parse().unwrap()).collect();
            assert_eq!([false, true].map(|dual| needs_ipv6(&resolved, dual)), without_and_with_dual_stack);
        }
    }
}
