//! The bucket that a request names: in its path, or with virtual-host addressing in its host.

use crate::files::found;
use crate::http::{self, Parameters, Request};
use crate::s3::errors::{Result, refuse};
use crate::s3::{Store, key};
use percent_encoding::percent_decode_str;
use s3s::S3Result;
use s3s::host::{S3Host, VirtualHost};
use std::net::IpAddr;

/// The parameters of `ListBuckets`, besides those that begin with `x-`.
const LIST_BUCKETS_PARAMETERS: [&str; 4] = ["bucket-region", "continuation-token", "max-buckets", "prefix"];

#[derive(Clone, Debug, PartialEq)]
enum Style {
    Path,
    VirtualHost,
    /// The path has the bucket, unless the client has put it into this unlisted host name.
    Unknown(String),
}

#[derive(Clone, Debug)]
pub struct Target {
    /// Empty if there is none.
    pub bucket: String,
    pub has_key: bool,
    style: Style,
}

impl Target {
    pub fn of(request: &Request, domains: &[String]) -> Self {
        let host = http::host_name(request.headers());
        let host = host.trim_end_matches('.');
        let path = percent_decode_str(request.uri().path()).decode_utf8_lossy();
        let path = path.strip_prefix('/').unwrap_or(&path);

        let is_plain = domains.iter().any(|domain| domain == host) || host.parse::<IpAddr>().is_ok();
        let prefixes = domains.iter().filter_map(|domain| host.strip_suffix(domain)?.strip_suffix('.'));
        if let Some(bucket) = prefixes.min_by_key(|prefix| prefix.len()).filter(|_| !is_plain) {
            return Self { bucket: bucket.to_owned(), has_key: !path.is_empty(), style: Style::VirtualHost };
        }

        let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
        let style = if is_plain { Style::Path } else { Style::Unknown(host.to_owned()) };
        Self { bucket: bucket.to_owned(), has_key: !key.is_empty(), style }
    }

    pub fn is_virtual_host(&self) -> bool {
        self.style == Style::VirtualHost
    }

    /// The buckets that the client may have put into the host name.
    fn rivals(&self, query: &Parameters) -> Vec<&str> {
        let Style::Unknown(host) = &self.style else { return Vec::new() };
        let is_for_buckets = |name: &str| {
            LIST_BUCKETS_PARAMETERS.contains(&name) || name.to_ascii_lowercase().starts_with("x-")
        };
        if self.bucket.is_empty() && query.0.iter().all(|(name, _)| is_for_buckets(name)) {
            return Vec::new();
        }

        let prefixes = host.match_indices('.').map(|(at, _)| &host[..at]);
        prefixes.filter(|prefix| key::check_name(prefix).is_ok()).collect()
    }
}

impl S3Host for Target {
    fn parse_host_header<'a>(&'a self, host: &'a str) -> S3Result<VirtualHost<'a>> {
        let parsed = VirtualHost::new(host);
        Ok(if self.is_virtual_host() { parsed.with_bucket(&self.bucket) } else { parsed })
    }
}

impl Store<'_> {
    /// A virtual-host request that is taken for one in path style would change another bucket.
    pub async fn check_unambiguous(&self, target: &Target, query: &Parameters) -> Result<()> {
        let may_have_bucket = matches!(&target.style, Style::Unknown(host) if host.contains('.'));
        if may_have_bucket && !self.gateway.config.s3_domains.is_empty() {
            refuse!(InvalidRequest, "The host name is not in the gateway's setting s3_domains.");
        }

        for rival in target.rivals(query) {
            if found(self.fs.stat(format!("/{rival}/")).await)?.is_some() {
                refuse!(
                    InvalidRequest,
                    "The host name begins with a bucket's name. Add the gateway's own name to its setting \
                     s3_domains, or use its IP address."
                );
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::request;

    fn target(host: &str, path: &str) -> Target {
        let domains = ["test".to_owned(), "s3.test".to_owned()];
        Target::of(&request(format!("GET {path}\nhost: {host}")).unwrap(), &domains)
    }

    #[test]
    fn only_a_listed_domain_has_buckets_below_it() {
        for (host, path, bucket, has_key) in [
            ("A.b.S3.test:81", "/k", "a.b", true),
            ("a.test", "/", "a", false),
            ("s3.test", "/%62/", "b", false),
            ("as3.other", "/b/k", "b", true),
            ("127.0.0.1", "/", "", false),
        ] {
            let target = target(host, path);
            assert_eq!((&*target.bucket, target.has_key), (bucket, has_key), "{host}");
        }
    }

    #[test]
    fn an_unlisted_host_may_mean_another_bucket() {
        let rivals = |host, path, query| target(host, path).rivals(&Parameters::parse(query)).join(" ");
        assert_eq!(rivals("app.x.other", "/logs/k", ""), "app app.x");
        assert_eq!(rivals("app.other", "/", "list-type=2"), "app");

        assert_eq!(rivals("app.other", "/app/k", ""), "app");

        for (host, path) in [("app.other", "/"), ("s3.test", "/b"), ("10.0.0.1", "/b")] {
            assert_eq!(rivals(host, path, "x-id=1"), "", "{host}{path}");
        }
    }
}
