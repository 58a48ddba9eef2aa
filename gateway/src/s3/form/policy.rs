//! The policy of a form: a signed JSON document that says until when it is valid, and what each field may be.

use crate::s3::errors::{Result, refuse};
use crate::s3::payload::BYTES_MAX;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use chrono::DateTime;
use serde_json::Value;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// By their names in lowercase.
pub type Fields = BTreeMap<String, String>;

/// The fields that no condition needs to name.
const FREE_FIELDS: [&str; 4] = ["awsaccesskeyid", "policy", "signature", "x-amz-signature"];
/// A checksum can only make an upload fail.
const FREE_PREFIXES: [&str; 2] = ["x-ignore-", "x-amz-checksum-"];

#[derive(Debug)]
struct Condition {
    field: String,
    value: String,
    is_prefix: bool,
}

impl Condition {
    fn new(field: &str, value: &Value, is_prefix: bool) -> Option<Self> {
        let value = match value {
            Value::String(text) => text.clone(),
            Value::Number(number) => number.to_string(),
            _ => return None,
        };
        Some(Self { field: field.to_ascii_lowercase(), value, is_prefix })
    }

    /// A missing field is empty. A browser takes the last of several content types, so each must match.
    fn holds(&self, fields: &Fields) -> bool {
        let sent = fields.get(&self.field).map_or("", String::as_str);
        match (self.is_prefix, self.field.as_str()) {
            (false, _) => sent == self.value,
            (true, "content-type") => sent.split(',').all(|kind| kind.trim().starts_with(&self.value)),
            (true, _) => sent.starts_with(&self.value),
        }
    }
}

#[derive(Debug)]
pub struct Policy {
    expires_ms: i64,
    conditions: Vec<Condition>,
    pub sizes: RangeInclusive<u64>,
}

impl Policy {
    pub fn parse(encoded: &str) -> Result<Self> {
        let Some(policy) = Self::decode(encoded) else {
            refuse!(
                InvalidPolicyDocument,
                "The policy is JSON in Base64, with an expiration and valid conditions."
            )
        };
        Ok(policy)
    }

    fn decode(encoded: &str) -> Option<Self> {
        let json = BASE64_STANDARD.decode(encoded.replace(['\r', '\n'], "")).ok()?;
        let document: Value = serde_json::from_slice(&json).ok()?;
        let expiration = document.get("expiration")?.as_str().filter(|date| date.contains('T'))?;
        let expires_ms = DateTime::parse_from_rfc3339(expiration).ok()?.timestamp_millis();

        let mut policy = Self { expires_ms, conditions: Vec::new(), sizes: 0..=BYTES_MAX };
        for condition in document.get("conditions")?.as_array()? {
            policy.add(condition)?;
        }
        Some(policy)
    }

    fn add(&mut self, condition: &Value) -> Option<()> {
        if let Some(pairs) = condition.as_object().filter(|pairs| !pairs.is_empty()) {
            for (field, value) in pairs {
                self.conditions.push(Condition::new(field, value, false)?);
            }
            return Some(());
        }

        let [operator, first, second] = &condition.as_array()?[..] else { return None };
        let number = |value: &Value| value.as_u64().or_else(|| value.as_str()?.parse().ok());
        match operator.as_str()?.to_ascii_lowercase().as_str() {
            "content-length-range" => {
                self.sizes = number(first)?.max(*self.sizes.start())..=number(second)?.min(*self.sizes.end());
            }
            name @ ("eq" | "starts-with") => {
                self.conditions.push(Condition::new(
                    first.as_str()?.strip_prefix('$')?,
                    second,
                    name != "eq",
                )?);
            }
            _ => return None,
        }
        Some(())
    }

    /// The holder of a form can add fields, so each must have a condition.
    pub fn check(&self, fields: &Fields, now_ms: u64) -> Result<()> {
        if self.expires_ms <= now_ms.cast_signed() {
            refuse!(AccessDenied, "The policy has expired.");
        }
        if let Some(broken) = self.conditions.iter().find(|condition| !condition.holds(fields)) {
            refuse!(AccessDenied, "The field {:?} does not meet the policy's condition.", broken.field);
        }

        let is_covered = |name: &str| {
            FREE_FIELDS.contains(&name)
                || FREE_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
                || self.conditions.iter().any(|condition| condition.field == name)
        };
        if let Some(extra) = fields.keys().find(|name| !is_covered(name)) {
            refuse!(AccessDenied, "The policy has no condition for the field {extra:?}.");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::s3::errors::outcome;

    fn parse(conditions: &str) -> Result<Policy> {
        let json = format!(r#"{{"expiration": "1970-01-01T00:00:01Z", "conditions": [{conditions}]}}"#);
        Policy::parse(&BASE64_STANDARD.encode(json))
    }

    #[test]
    fn every_field_needs_a_condition_that_it_meets() {
        let policy = parse(r#"{"Bucket": "b"}, ["Starts-With", "$Content-Type", "image/"]"#).unwrap();
        let check = |name: &str, value: &str, now_ms| {
            let fields = [("bucket", "b"), ("content-type", "image/png"), (name, value)];
            outcome(policy.check(&fields.map(|(name, value)| (name.into(), value.into())).into(), now_ms))
        };

        assert_eq!(check("x-ignore-a", "1", 999), "OK");
        assert_eq!(check("x-ignore-a", "1", 1000), "AccessDenied");
        for (name, value) in
            [("bucket", "bb"), ("acl", "public-read"), ("content-type", "image/png,text/html")]
        {
            assert_eq!(check(name, value, 0), "AccessDenied", "{name}");
        }
    }

    #[test]
    fn a_condition_is_understood_or_refused() {
        assert_eq!(
            parse(r#"["content-length-range", 1, "9"], ["content-length-range", 0, 5]"#).unwrap().sizes,
            1..=5
        );
        for text in
            ["{}", r#"["content-length-range", -1, 0]"#, r#"["in", "$a", "b"]"#, r#"["eq", "a", "b"]"#, "1"]
        {
            assert_eq!(outcome(parse(text)), "InvalidPolicyDocument", "{text}");
        }
    }
}
