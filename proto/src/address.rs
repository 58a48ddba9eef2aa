//! Network addresses (`host:port`) as written in settings and on command lines.

use std::net::{IpAddr, SocketAddrV6};

/// The default ports of a master and of a chunk daemon.
pub const MASTER_PORT: u16 = 7100;
pub const CHUNKD_PORT: u16 = 7200;

/// Adds the port to a host that has none. Any other text stays as it is, also a bare number, which is more
/// likely a port.
#[must_use]
pub fn with_default_port(text: &str, default: u16) -> String {
    let completed = format!("{text}:{default}");
    if port(&completed).is_some() && text.parse::<u64>().is_err() { completed } else { text.to_owned() }
}

/// Splits a list of masters at commas and blanks, and adds the default port.
pub fn masters(list: &str) -> impl Iterator<Item = String> {
    let words = list.split(|c: char| c == ',' || c.is_whitespace()).filter(|word| !word.is_empty());
    words.map(|word| with_default_port(word, MASTER_PORT))
}

/// The port of `host:port`; `None`: the text is no such address. IPv6 addresses stand in brackets
/// (`[fd00::1]:7100`): one without could be listened on, but nobody could connect to it. A link-local one
/// names its interface by number (`[fe80::1%2]:7100`).
#[must_use]
pub fn port(address: &str) -> Option<u16> {
    if address.starts_with('[') {
        return address.parse::<SocketAddrV6>().ok().map(|address| address.port());
    }
    let (host, port) = address.rsplit_once(':')?;
    let good = !host.is_empty() && !host.contains(|c: char| c.is_whitespace() || ":/,[]".contains(c));
    if good { port.parse().ok() } else { None }
}

/// The IP address in `host` or `host:port`. None: the host is a name other than `localhost`.
#[must_use]
pub fn ip(address: &str) -> Option<IpAddr> {
    let host = port(address).and(address.rsplit_once(':')).map_or(address, |(host, _)| host);
    if host.eq_ignore_ascii_case("localhost") {
        return Some([127, 0, 0, 1].into());
    }

    let ip: IpAddr = host.trim_matches(['[', ']']).parse().ok()?;
    Some(ip.to_canonical())
}

/// Whether only this machine can reach `host` or `host:port`. What a name resolves to can change, so no name
/// but `localhost` counts.
#[must_use]
pub fn is_loopback(address: &str) -> bool {
    ip(address).is_some_and(|ip| ip.is_loopback())
}

/// The daemon to name in a read from an address, among the listed addresses and daemons. 0, for any, unless
/// exactly one has it: after a disk was replaced, the former daemon and its successor may both be listed.
#[must_use]
pub fn node_at<'a>(address: &str, listed: impl Iterator<Item = (&'a String, &'a u64)>) -> u64 {
    let mut nodes = listed.filter(|(at, _)| at.as_str() == address).map(|(_, node)| *node);
    let first = nodes.next().unwrap_or(0);
    if nodes.all(|node| node == first) { first } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_daemon_is_named_only_if_it_alone_has_the_address() {
        let addresses = ["a", "b", "b"].map(str::to_owned);
        let named = ["a", "b", "c"].map(|address| node_at(address, addresses.iter().zip(&[1, 2, 3])));
        assert_eq!(named, [1, 0, 0]);
    }

    #[test]
    fn wildcards_and_names_are_not_loopback() {
        for address in ["127.0.1.1:1", "localhost:1", "localhost", "[::1]:1", "[::1]", "[::ffff:127.0.0.1]:1"]
        {
            assert!(is_loopback(address), "{address}");
        }
        for address in ["0.0.0.0:1", "[::]:1", "*:1", "10.0.0.1:1", "m:1", "127.0.0.1.example.net:1", ""] {
            assert!(!is_loopback(address), "{address}");
        }
    }

    #[test]
    fn a_host_and_a_port_are_wanted() {
        for (address, wanted) in [
            ("m-1.example.net:7100", 7100),
            ("10.0.0.1:0", 0),
            ("[fd00::1]:7100", 7100),
            ("[fe80::1%2]:7100", 7100),
        ] {
            assert_eq!(port(address), Some(wanted), "{address}");
        }
        for address in
            ["m", ":1", "m:", "m:65536", "m n:1", "m/n:1", "fd00::1:7100", "::1", "[fd00::1]", "[m]:1"]
        {
            assert_eq!(port(address), None, "{address}");
        }
    }
}
