//! Which servers a name on the command line stands for.

use crate::Result;
use crate::error::CliError;
use dfs_client::v1::{MasterStatus, NodeStatus, StatusReply};

fn is_same_host(one: &str, other: &str) -> bool {
    !one.is_empty() && one.trim_matches(['[', ']']).eq_ignore_ascii_case(other.trim_matches(['[', ']']))
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// The daemons with this number or address, or else all of this machine.
pub fn daemons<'a>(nodes: &'a [NodeStatus], name: &str) -> Vec<&'a NodeStatus> {
    let number = u64::from_str_radix(name, 16).ok();
    let exact: Vec<_> =
        nodes.iter().filter(|node| Some(node.node) == number || node.address == name).collect();
    if !exact.is_empty() {
        return exact;
    }
    nodes
        .iter()
        .filter(|node| is_same_host(&node.host, name) || is_same_host(host_of(&node.address), name))
        .collect()
}

pub fn no_daemon(name: &str) -> CliError {
    CliError::Failed(format!("there is no chunk daemon {name}"))
}

/// The number of the one daemon that is meant.
pub fn one_daemon(nodes: &[NodeStatus], name: &str) -> Result<u64> {
    match daemons(nodes, name)[..] {
        [node] => Ok(node.node),
        [] => Err(no_daemon(name)),
        _ => Err(CliError::Failed(format!(
            "{name} matches several chunk daemons: give a number from `dfs node ls`"
        ))),
    }
}

/// The masters with this id or address, or on this machine. `hosts`: the name that each reports. A master's
/// machine also has the `host` of the daemons at its address, if they agree.
pub fn masters(status: &StatusReply, hosts: &[String], name: &str) -> Vec<u64> {
    let id: Option<u64> = name.strip_prefix("master-").unwrap_or(name).parse().ok();
    let is_there = |master: &&MasterStatus| {
        let host = host_of(&master.address);
        let mut neighbours =
            status.nodes.iter().filter(|node| is_same_host(host_of(&node.address), host)).peekable();
        let has_name = neighbours.peek().is_some() && neighbours.all(|node| is_same_host(&node.host, name));
        master.address == name || is_same_host(host, name) || has_name
    };

    let mut found: Vec<_> = status.masters.iter().filter(is_there).map(|master| master.id).collect();
    let named = status.masters.iter().zip(hosts).filter(|(_, host)| is_same_host(host, name));
    found.extend(named.map(|(master, _)| master.id));
    if found.is_empty() {
        found.extend(id.filter(|id| status.masters.iter().any(|master| master.id == *id)));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_stands_for_all_its_servers_and_a_port_for_one() {
        let node = |(node, address, host): (u64, &str, &str)| NodeStatus {
            node,
            address: address.to_owned(),
            host: host.to_owned(),
            ..NodeStatus::default()
        };
        let master = |(id, address): (u64, &str)| MasterStatus {
            id,
            address: address.to_owned(),
            ..MasterStatus::default()
        };
        let nodes =
            [(0xa1, "[::1]:1", "big"), (0xa2, "[::1]:2", "big"), (0xb1, "lo:1", "x"), (0xb2, "lo:2", "y")];
        let status = StatusReply {
            nodes: nodes.map(node).into(),
            masters: [(1, "[::1]:9"), (2, "lo:9")].map(master).into(),
            ..StatusReply::default()
        };

        let count = |name| (daemons(&status.nodes, name).len(), masters(&status, &[], name).len());
        assert_eq!(["BIG", "::1", "lo"].map(count), [(2, 1); 3]);
        assert_eq!(["a1", "[::1]:2", "x"].map(count), [(1, 0); 3]);
        assert_eq!(["1", "master-2", "lo:9"].map(count), [(0, 1); 3]);
        assert_eq!(["", "3", "lo:3"].map(count), [(0, 0); 3]);
    }
}
