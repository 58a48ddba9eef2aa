//! Cross-origin resource sharing: a bucket's rules say which web pages may use it from a browser.
//!
//! Before most requests, a browser asks with an OPTIONS request, the *preflight*. That is not signed, and many
//! identities can have a bucket of one name. Unless its URL names a key, the gateway therefore tries all those
//! buckets. A preflight reveals no data, and the request itself meets the rules of its own bucket.

use super::configuration::not_configured;
use crate::Gateway;
use crate::files::found;
use crate::http::{self, Parameters, Response, text_header};
use crate::s3::bucket::Bucket;
use crate::s3::errors::{Error, Result, custom, refuse};
use crate::s3::request::signature::key_in_query;
use crate::s3::request::target::Target;
use crate::s3::{Store, key};
use crate::tenants::Caller;
use dfs_client::v1::AccessKey;
use dfs_client::{FsResult, Inode};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, StatusCode, header};
use s3s::{S3Result, dto, s3_error};
use std::collections::BTreeSet;

const RULES_MAX: usize = 100;
const METHODS: [&str; 5] = ["GET", "PUT", "HEAD", "POST", "DELETE"];

/// What a page wants to do.
pub struct Question {
    origin: String,
    method: String,
    headers: Vec<String>,
}

/// A pattern has at most one `*`.
fn matches(pattern: &str, text: &str) -> bool {
    let pattern = pattern.to_ascii_lowercase();
    let text = text.to_ascii_lowercase();
    match pattern.split_once('*') {
        Some((start, end)) => text.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => pattern == text,
    }
}

impl Question {
    pub fn of(method: &Method, headers: &HeaderMap) -> Option<Self> {
        let names = text_header(headers, header::ACCESS_CONTROL_REQUEST_HEADERS).unwrap_or_default();
        Some(Self {
            origin: text_header(headers, header::ORIGIN)?.to_owned(),
            method: text_header(headers, header::ACCESS_CONTROL_REQUEST_METHOD)
                .unwrap_or(method.as_str())
                .to_owned(),
            headers: names
                .split(',')
                .map(str::trim)
                .filter(|name| !name.is_empty())
                .map(str::to_owned)
                .collect(),
        })
    }

    /// The headers of the first rule that allows it.
    fn answer(&self, rules: &[dto::CORSRule]) -> Option<HeaderMap> {
        let (rule, pattern) = rules.iter().find_map(|rule| {
            let allows =
                |name: &String| rule.allowed_headers.iter().flatten().any(|pattern| matches(pattern, name));
            let pattern = rule.allowed_origins.iter().find(|pattern| matches(pattern, &self.origin))?;
            (rule.allowed_methods.contains(&self.method) && self.headers.iter().all(allows))
                .then_some((rule, pattern))
        })?;

        let is_for_all = pattern == "*";
        let exposed = rule.expose_headers.as_deref().unwrap_or_default().join(", ");
        let mut headers = HeaderMap::new();
        for (name, value) in [
            (header::ACCESS_CONTROL_ALLOW_ORIGIN, if is_for_all { "*" } else { &self.origin }),
            (header::ACCESS_CONTROL_ALLOW_CREDENTIALS, if is_for_all { "" } else { "true" }),
            (header::ACCESS_CONTROL_ALLOW_METHODS, &rule.allowed_methods.join(", ")),
            (header::ACCESS_CONTROL_ALLOW_HEADERS, &self.headers.join(", ")),
            (header::ACCESS_CONTROL_EXPOSE_HEADERS, &exposed),
            (
                header::ACCESS_CONTROL_MAX_AGE,
                &rule.max_age_seconds.map(|age| age.to_string()).unwrap_or_default(),
            ),
        ] {
            if !value.is_empty() {
                http::set(&mut headers, name, value);
            }
        }
        Some(headers)
    }

    fn answer_for(&self, bucket: &Bucket) -> Option<HeaderMap> {
        self.answer(&bucket.settings.get::<dto::CORSConfiguration>()?.cors_rules)
    }

    /// Asks the buckets of this name: of one identity, or of all.
    async fn ask_buckets(
        &self,
        gateway: &Gateway,
        name: &str,
        identity: Option<u64>,
    ) -> FsResult<Option<HeaderMap>> {
        let tenants = &gateway.tenants;
        let identities = tenants.identities().await?;
        let candidates = identities.iter().filter(|one| identity.is_none_or(|id| id == one.id));
        let roots: BTreeSet<_> = candidates.map(|one| one.root).collect();

        for root in roots.into_iter().filter(|_| key::check_name(name).is_ok()) {
            let lookup =
                async { tenants.own_fs().await?.inode_by_number(root).await?.child(name.as_bytes()).await };
            if let Some(dir) = found(lookup.await)?.filter(Inode::is_dir)
                && let Some(headers) =
                    self.answer_for(&Bucket::load(name, dir, &tenants.own_attributes).await?)
            {
                return Ok(Some(headers));
            }
        }
        Ok(None)
    }
}

pub async fn answer_preflight(gateway: &Gateway, target: &Target, request: &Parts) -> S3Result<Response> {
    let names_method = request.headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD);
    let Some(question) = Question::of(&request.method, &request.headers).filter(|_| names_method) else {
        return Err(s3_error!(InvalidRequest, "A preflight needs Origin and Access-Control-Request-Method."));
    };

    let identity = AccessKey::identity(key_in_query(&Parameters::of_query(&request.uri)));
    let Some(headers) = question.ask_buckets(gateway, &target.bucket, identity).await.map_err(Error::from)?
    else {
        return Err(custom(
            StatusCode::FORBIDDEN,
            "AccessForbidden",
            "No CORS rule of the bucket allows this.",
        ));
    };

    let mut response = Response::default();
    *response.headers_mut() = headers;
    let varies = "Origin, Access-Control-Request-Headers, Access-Control-Request-Method";
    http::set(response.headers_mut(), header::VARY, varies);
    Ok(response)
}

/// Also for an error, so that the page can read it. If the rules cannot be read, the browser refuses.
pub async fn add_headers(
    caller: &Caller,
    target: &Target,
    question: Option<&Question>,
    headers: &mut HeaderMap,
) {
    // A cache must not give a page the response to a request without an origin.
    http::set(headers, header::VARY, "Origin");
    let Some(question) = question else { return };

    // A tenant has a session only if a request has proved its key. An object's grantee cannot load its bucket.
    let mut bucket = None;
    if let Some(tenant) = caller.tenant().filter(|tenant| tenant.is_connected()) {
        bucket = async { Store::new(&caller.gateway, tenant).await?.bucket(&target.bucket).await }.await.ok();
    }

    let answer = if let Some(bucket) = bucket {
        question.answer_for(&bucket)
    } else {
        let identity = caller.tenant().map(|tenant| tenant.delegation.identity.id);
        question.ask_buckets(&caller.gateway, &target.bucket, identity).await.ok().flatten()
    };
    headers.extend(answer.unwrap_or_default());
}

fn check_rules(rules: &[dto::CORSRule]) -> Result<()> {
    let is_complete =
        |rule: &dto::CORSRule| !rule.allowed_methods.is_empty() && !rule.allowed_origins.is_empty();
    if !(1..=RULES_MAX).contains(&rules.len()) || !rules.iter().all(is_complete) {
        refuse!(MalformedXML, "There are 1 to {RULES_MAX} rules, each with a method and an origin.");
    }

    for rule in rules {
        if !rule.allowed_methods.iter().all(|method| METHODS.contains(&method.as_str())) {
            refuse!(InvalidRequest, "The methods are {}.", METHODS.join(", "));
        }
        let mut patterns = rule.allowed_origins.iter().chain(rule.allowed_headers.iter().flatten());
        if patterns.any(|pattern| pattern.matches('*').count() > 1) {
            refuse!(InvalidRequest, "An origin or a header has at most one wildcard.");
        }
    }
    Ok(())
}

impl Store<'_> {
    pub async fn get_bucket_cors(&self, input: dto::GetBucketCorsInput) -> Result<dto::GetBucketCorsOutput> {
        let stored = self.setting::<dto::CORSConfiguration>(&input.bucket).await?;
        let stored = stored.ok_or_else(|| not_configured("NoSuchCORSConfiguration"))?;
        Ok(dto::GetBucketCorsOutput { cors_rules: Some(stored.cors_rules) })
    }

    pub async fn put_bucket_cors(&self, input: dto::PutBucketCorsInput) -> Result<dto::PutBucketCorsOutput> {
        check_rules(&input.cors_configuration.cors_rules)?;
        self.configure(&input.bucket, Some(&input.cors_configuration)).await?;
        Ok(dto::PutBucketCorsOutput {})
    }

    pub async fn delete_bucket_cors(
        &self,
        input: dto::DeleteBucketCorsInput,
    ) -> Result<dto::DeleteBucketCorsOutput> {
        self.configure::<dto::CORSConfiguration>(&input.bucket, None).await?;
        Ok(dto::DeleteBucketCorsOutput {})
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::testing::headers;
    use crate::s3::errors::outcome;

    fn rule(origin: &str, method: &str) -> dto::CORSRule {
        dto::CORSRule {
            allowed_origins: vec![origin.into()],
            allowed_methods: vec![method.into()],
            allowed_headers: Some(vec!["X-Amz-*".into()]),
            ..Default::default()
        }
    }

    #[test]
    fn the_origin_the_method_and_every_header_must_match_one_rule() {
        let rules = [rule("https://*.test", "PUT"), rule("*", "GET")];
        let allowed_origin = |method, text: &str| {
            let answer = Question::of(&method, &headers(text)).unwrap().answer(&rules)?;
            Some(answer["access-control-allow-origin"].to_str().unwrap().to_owned())
        };

        let asks = "origin: https://a.test\naccess-control-request-headers: x-amz-date";
        assert_eq!(allowed_origin(Method::PUT, asks).unwrap(), "https://a.test");
        assert_eq!(allowed_origin(Method::GET, asks).unwrap(), "*");
        assert_eq!(allowed_origin(Method::DELETE, asks), None);
        assert_eq!(allowed_origin(Method::PUT, &format!("{asks}, range")), None);
        assert_eq!(allowed_origin(Method::PUT, "origin: https://a.test.other"), None);
        assert!(!matches("ab*bc", "abc"));
    }

    #[test]
    fn rules_are_checked() {
        assert_eq!(outcome(check_rules(&[rule("*", "GET")])), "OK");
        assert_eq!(outcome(check_rules(&[rule("*", "PATCH")])), "InvalidRequest");
        assert_eq!(outcome(check_rules(&[rule("*.*", "GET")])), "InvalidRequest");
        assert_eq!(outcome(check_rules(&[])), "MalformedXML");
    }
}
