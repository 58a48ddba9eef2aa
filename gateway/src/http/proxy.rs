//! What a trusted proxy says about its client, in `X-Forwarded-For`, `-Proto` and `-Host`.
//!
//! Each proxy appends to these lists, and a client can send their beginning. So they are read from the end.

use hyper::{HeaderMap, header};
use ipnet::IpNet;
use std::net::{IpAddr, SocketAddr};

/// The sender of a request.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Sender {
    pub address: IpAddr,
    pub uses_tls: bool,
}

#[derive(Default)]
pub struct TrustedProxies(Vec<IpNet>);

impl TrustedProxies {
    /// Of addresses and networks. The error is the first text that is neither.
    pub fn parse(texts: &[String]) -> Result<Self, &str> {
        let parse = |text: &str| text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from)).ok();
        texts.iter().map(|text| parse(text.trim()).ok_or(text.as_str())).collect::<Result<_, _>>().map(Self)
    }

    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|network| network.contains(&address.to_canonical()))
    }

    /// The sender behind a connection's peer. Restores the Host header, which S3 clients sign.
    pub fn resolve(&self, peer: Sender, headers: &mut HeaderMap) -> Sender {
        if !self.contains(peer.address) {
            return peer;
        }

        let mut address = peer.address;
        for hop in last_first(headers, "x-forwarded-for").map_while(parse_address) {
            address = hop;
            if !self.contains(hop) {
                break;
            }
        }
        let says_https =
            last_first(headers, "x-forwarded-proto").any(|name| name.eq_ignore_ascii_case("https"));

        // Some proxies leave the port out, and the Host header that they have passed on is then better.
        let passed_on = super::host_name(headers);
        let forwarded = last_first(headers, "x-forwarded-host").next().map(str::to_owned);
        if let Some(host) = forwarded.filter(|host| !host.eq_ignore_ascii_case(&passed_on)) {
            super::set(headers, header::HOST, &host);
        }
        Sender { address, uses_tls: peer.uses_tls || says_https }
    }
}

fn last_first<'h>(headers: &'h HeaderMap, name: &str) -> impl Iterator<Item = &'h str> + use<'h> {
    let values = headers.get_all(name).into_iter().rev().map(|value| value.to_str().unwrap_or_default());
    values.flat_map(|list| list.rsplit(',')).map(str::trim)
}

fn parse_address(text: &str) -> Option<IpAddr> {
    text.parse().or_else(|_| text.parse().map(|socket: SocketAddr| socket.ip())).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::headers;

    fn resolve(peer: &str, sent: &str) -> (String, bool, HeaderMap) {
        let proxies = TrustedProxies::parse(&["127.0.0.1".into(), " 10.0.0.0/8".into()]).unwrap();
        let mut sent = headers(sent);
        let sender = proxies.resolve(Sender { address: peer.parse().unwrap(), uses_tls: false }, &mut sent);
        (sender.address.to_string(), sender.uses_tls, sent)
    }

    #[test]
    fn the_client_is_the_last_address_that_is_no_proxy() {
        for (list, expected) in [
            ("192.0.2.9, 192.0.2.1, 10.1.1.1", "192.0.2.1"),
            ("192.0.2.9\nx-forwarded-for: 192.0.2.1:80", "192.0.2.1"),
            ("192.0.2.9, unknown", "::ffff:127.0.0.1"),
        ] {
            assert_eq!(
                resolve("::ffff:127.0.0.1", &format!("x-forwarded-for: {list}")).0,
                expected,
                "{list}"
            );
        }
    }

    #[test]
    fn only_a_trusted_peer_is_believed() {
        let sent =
            "host: inner\nx-forwarded-for: 192.0.2.1\nx-forwarded-proto: https\nx-forwarded-host: outer";
        assert_eq!(resolve("192.0.2.7", sent), ("192.0.2.7".into(), false, headers(sent)));

        let (_, uses_tls, restored) = resolve("127.0.0.1", sent);
        assert!(uses_tls);
        assert_eq!(restored["host"], "outer");
        assert_eq!(resolve("127.0.0.1", "host: outer:81\nx-forwarded-host: outer").2["host"], "outer:81");
    }

    #[test]
    fn a_host_name_is_no_address() {
        assert_eq!(TrustedProxies::parse(&["::1".into(), "proxy".into()]).err(), Some("proxy"));
    }
}
