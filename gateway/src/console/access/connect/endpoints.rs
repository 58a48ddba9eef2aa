//! The addresses at which the console's user reaches S3 and WebDAV.

use crate::config::{Config, OFF};
use dfs_proto::address::is_loopback;
use schemars::JsonSchema;
use serde::Serialize;
use std::net::IpAddr;

/// Where a protocol is served.
#[derive(Serialize, JsonSchema)]
pub struct Endpoint {
    /// Without a slash at its end.
    pub url: String,
    /// It listens only on the gateway's own machine, and the caller seems to be elsewhere.
    pub unreachable: bool,
}

fn ip_of(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}

/// `used`: the host by which the caller has reached the console.
fn guess(config: &Config, listener: &str, used: &str, domains: &[String]) -> Option<Endpoint> {
    let (bound, port) = listener.rsplit_once(':').filter(|_| listener != OFF)?;
    let unreachable = is_loopback(bound) && !is_loopback(used);
    let is_everywhere = ip_of(bound).is_some_and(|ip| ip.is_unspecified());
    let is_beside_console = config.console.rsplit_once(':').is_some_and(|(host, _)| host == bound);

    let takes_same_host = (is_everywhere || is_beside_console) && !unreachable && !used.is_empty();
    let mut host = if takes_same_host { used } else { bound };

    // With `s3_domains`, other names with a dot are refused.
    let is_unlisted_name =
        host.contains('.') && ip_of(host).is_none() && domains.iter().all(|name| name != host);
    if let Some(domain) = domains.first().filter(|_| is_unlisted_name) {
        host = domain;
    }

    let scheme = if config.tls.is_some() { "https" } else { "http" };
    Some(Endpoint { url: format!("{scheme}://{host}:{port}"), unreachable })
}

fn configured(url: Option<&String>) -> Option<Endpoint> {
    url.map(|url| Endpoint { url: url.clone(), unreachable: false })
}

pub fn s3(config: &Config, used: &str) -> Option<Endpoint> {
    configured(config.s3_url.as_ref()).or_else(|| guess(config, &config.s3, used, &config.s3_domains))
}

pub fn webdav(config: &Config, used: &str) -> Option<Endpoint> {
    configured(config.webdav_url.as_ref()).or_else(|| guess(config, &config.webdav, used, &[]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_env::settings::Overrides;

    fn find(settings: &str, used: &str) -> Option<(String, bool)> {
        let config = Overrides::default().parse(&format!("console = '192.0.2.1:1'\n{settings}")).unwrap();
        s3(&config, used).map(|found| (found.url, found.unreachable))
    }

    #[test]
    fn the_address_is_one_that_the_caller_can_use() {
        for (settings, used, expected) in [
            ("s3 = '0.0.0.0:2'", "a.test", "http://a.test:2"),
            ("s3 = '[::]:2'", "[2001:db8::1]", "http://[2001:db8::1]:2"),
            ("s3 = '192.0.2.1:2'", "a.test", "http://a.test:2"),
            ("s3 = '192.0.2.9:2'", "a.test", "http://192.0.2.9:2"),
            ("s3 = '127.0.0.1:2'", "localhost", "http://127.0.0.1:2"),
            ("s3 = '0.0.0.0:2'\ns3_domains = 's3.test'", "a.test", "http://s3.test:2"),
            ("s3 = 'off'\ns3_url = 'https://s3.test'", "a.test", "https://s3.test"),
        ] {
            assert_eq!(find(settings, used), Some((expected.into(), false)), "{settings}");
        }
    }

    #[test]
    fn a_listener_that_is_off_or_local_is_not_offered_as_reachable() {
        assert_eq!(find("s3 = 'off'", "a.test"), None);
        assert_eq!(find("s3 = '127.0.0.1:2'", "a.test"), Some(("http://127.0.0.1:2".into(), true)));
    }
}
