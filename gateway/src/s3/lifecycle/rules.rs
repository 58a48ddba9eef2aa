//! Lifecycle rules: which objects they select, and when those expire.

use crate::s3::errors::{Result, refuse};
use crate::s3::millis;
use s3s::dto;
use std::collections::{BTreeMap, HashSet};

const RULES_MAX: usize = 1000;
const ID_CHARACTERS_MAX: usize = 255;
const NEWER_VERSIONS_MAX: i32 = 100;
const DAY_MS: i64 = 86_400_000;

/// Whether a rule says which keys it is for. One that release 0.3.0 has stored without that selects none.
pub fn has_scope(rule: &dto::LifecycleRule) -> bool {
    match &rule.filter {
        Some(filter) => filter.and != Some(dto::LifecycleRuleAndOperator::default()),
        None => rule.prefix.is_some(),
    }
}

/// What a rule's filter sees.
#[derive(Clone, Copy)]
pub struct Subject<'s> {
    pub key: &'s str,
    /// The size and the tags. A marker and an upload have neither.
    pub content: Option<(u64, &'s BTreeMap<String, String>)>,
}

#[derive(Debug, Default)]
struct Filter {
    prefix: String,
    tags: Vec<dto::Tag>,
    larger_than: Option<i64>,
    smaller_than: Option<i64>,
}

impl Filter {
    fn of(rule: &dto::LifecycleRule) -> Result<Self> {
        let Some(filter) = rule.filter.clone() else {
            return Ok(Self { prefix: rule.prefix.clone().unwrap_or_default(), ..Self::default() });
        };

        let sizes =
            [filter.object_size_greater_than, filter.object_size_less_than].map(|size| size.is_some());
        let parts =
            [rule.prefix.is_some(), filter.and.is_some(), filter.prefix.is_some(), filter.tag.is_some()];
        if parts.into_iter().chain(sizes).filter(|is_given| *is_given).count() > 1 {
            refuse!(
                MalformedXML,
                "A rule has one prefix or one filter. Combine several conditions with And."
            );
        }

        let all = filter.and.unwrap_or_default();
        Ok(Self {
            prefix: filter.prefix.or(all.prefix).or_else(|| rule.prefix.clone()).unwrap_or_default(),
            tags: all.tags.into_iter().flatten().chain(filter.tag).collect(),
            larger_than: filter.object_size_greater_than.or(all.object_size_greater_than),
            smaller_than: filter.object_size_less_than.or(all.object_size_less_than),
        })
    }

    fn needs_content(&self) -> bool {
        !self.tags.is_empty() || self.larger_than.is_some() || self.smaller_than.is_some()
    }

    fn selects(&self, subject: Subject<'_>) -> bool {
        let has_content = subject.content.map_or(!self.needs_content(), |(size, tags)| {
            let size = i64::try_from(size).unwrap_or(i64::MAX);
            let has_tag = |tag: &dto::Tag| {
                tags.get(tag.key.as_deref().unwrap_or_default()).map(String::as_str)
                    == Some(tag.value.as_deref().unwrap_or_default())
            };
            self.larger_than.is_none_or(|limit| size > limit)
                && self.smaller_than.is_none_or(|limit| size < limit)
                && self.tags.iter().all(has_tag)
        });
        has_content && subject.key.starts_with(&self.prefix)
    }
}

#[derive(Debug, Default)]
struct Rule {
    id: String,
    filter: Filter,
    days: Option<u64>,
    date_ms: Option<u64>,
    removes_lone_markers: bool,
    noncurrent_days: Option<u64>,
    newer_versions: usize,
    upload_days: Option<u64>,
}

fn positive(days: Option<i32>) -> Result<Option<u64>> {
    match days.map(u64::try_from) {
        None => Ok(None),
        Some(Ok(days @ 1..)) => Ok(Some(days)),
        Some(_) => refuse!(InvalidArgument, "A number of days must be positive."),
    }
}

impl Rule {
    fn parse(rule: &dto::LifecycleRule) -> Result<Self> {
        let has_transitions = rule.transitions.iter().flatten().next().is_some()
            || rule.noncurrent_version_transitions.iter().flatten().next().is_some();
        if has_transitions {
            refuse!(NotImplemented, "There are no storage classes to move to: use `dfs set --tier`.");
        }

        let expiration = rule.expiration.clone().unwrap_or_default();
        let noncurrent = rule.noncurrent_version_expiration.clone().unwrap_or_default();
        let upload = rule.abort_incomplete_multipart_upload.clone().unwrap_or_default();
        let date_ms = expiration.date.as_ref().map(millis);
        if date_ms.is_some_and(|date_ms| date_ms < 0 || date_ms % DAY_MS != 0) {
            refuse!(InvalidArgument, "A date must be at midnight UTC.");
        }

        let newer_versions = match noncurrent.newer_noncurrent_versions {
            None => 0,
            Some(count @ 1..=NEWER_VERSIONS_MAX) if noncurrent.noncurrent_days.is_some() => count as usize,
            Some(_) => {
                refuse!(InvalidArgument, "NewerNoncurrentVersions is 1 to 100, and needs NoncurrentDays.")
            }
        };

        let parsed = Self {
            id: rule.id.clone().unwrap_or_default(),
            filter: Filter::of(rule)?,
            days: positive(expiration.days)?,
            date_ms: date_ms.map(i64::unsigned_abs),
            removes_lone_markers: expiration.expired_object_delete_marker == Some(true),
            noncurrent_days: positive(noncurrent.noncurrent_days)?,
            newer_versions,
            upload_days: positive(upload.days_after_initiation)?,
        };
        parsed.check(rule.expiration.is_some()).map(|()| parsed)
    }

    fn check(&self, has_expiration: bool) -> Result<()> {
        let expirations = [self.days.is_some(), self.date_ms.is_some(), self.removes_lone_markers];
        if expirations.into_iter().filter(|is_given| *is_given).count() > 1 {
            refuse!(MalformedXML, "An expiration has days, a date, or ExpiredObjectDeleteMarker.");
        }
        if !has_expiration && self.noncurrent_days.is_none() && self.upload_days.is_none() {
            refuse!(InvalidRequest, "A rule needs an action.");
        }
        if self.filter.needs_content() && (self.removes_lone_markers || self.upload_days.is_some()) {
            refuse!(InvalidRequest, "Delete markers and uploads have no tags and no size to filter by.");
        }
        Ok(())
    }
}

/// The enabled rules of a bucket. Times are milliseconds since 1970.
pub struct Rules {
    rules: Vec<Rule>,
    day_ms: u64,
}

impl Rules {
    pub fn parse(configuration: &dto::BucketLifecycleConfiguration, day_s: u64) -> Result<Self> {
        if !(1..=RULES_MAX).contains(&configuration.rules.len()) {
            refuse!(MalformedXML, "There are 1 to {RULES_MAX} rules.");
        }

        let mut ids = HashSet::new();
        let mut rules = Vec::new();
        for rule in &configuration.rules {
            if rule.id.as_ref().is_some_and(|id| id.chars().count() > ID_CHARACTERS_MAX || !ids.insert(id)) {
                refuse!(
                    InvalidArgument,
                    "The rules' ids must differ, and have at most {ID_CHARACTERS_MAX} characters."
                );
            }
            match (rule.status.as_str(), Rule::parse(rule)?) {
                (dto::ExpirationStatus::ENABLED, parsed) if has_scope(rule) => rules.push(parsed),
                (dto::ExpirationStatus::ENABLED | dto::ExpirationStatus::DISABLED, _) => {}
                _ => refuse!(MalformedXML, "A rule's status is Enabled or Disabled."),
            }
        }
        Ok(Self { rules, day_ms: day_s * 1000 })
    }

    /// As with Amazon, a period ends at the midnight after its last day.
    fn end(&self, since_ms: u64, days: u64) -> u64 {
        since_ms.saturating_add(days * self.day_ms).div_ceil(self.day_ms).saturating_mul(self.day_ms)
    }

    fn selecting(&self, subject: Subject<'_>) -> impl Iterator<Item = &Rule> {
        self.rules.iter().filter(move |rule| rule.filter.selects(subject))
    }

    /// The prefixes below which any key can expire. None begins with another.
    pub fn prefixes(&self) -> Vec<&str> {
        let is_for_keys = |rule: &&Rule| {
            rule.days.or(rule.date_ms).or(rule.noncurrent_days).is_some() || rule.removes_lone_markers
        };
        let mut prefixes: Vec<_> =
            self.rules.iter().filter(is_for_keys).map(|rule| &*rule.filter.prefix).collect();
        prefixes.sort_unstable();
        prefixes.dedup_by(|longer, shorter| longer.starts_with(*shorter));
        prefixes
    }

    /// When a current object expires, and by which rule.
    pub fn expiry(&self, subject: Subject<'_>, created_ms: u64) -> Option<(u64, &str)> {
        let end = |rule: &Rule| rule.date_ms.or(rule.days.map(|days| self.end(created_ms, days)));
        self.selecting(subject).filter_map(|rule| Some((end(rule)?, &*rule.id))).min()
    }

    /// `since_ms`: when it got a successor. `newer`: how many noncurrent versions are newer.
    pub fn noncurrent_expiry(&self, subject: Subject<'_>, since_ms: u64, newer: usize) -> Option<u64> {
        let rules = self.selecting(subject).filter(|rule| newer >= rule.newer_versions);
        rules.filter_map(|rule| Some(self.end(since_ms, rule.noncurrent_days?))).min()
    }

    /// No version expires before this, whatever its content is.
    pub fn earliest_noncurrent_expiry(&self, key: &str, since_ms: u64) -> Option<u64> {
        let rules = self.rules.iter().filter(|rule| key.starts_with(&rule.filter.prefix));
        rules.filter_map(|rule| rule.noncurrent_days).min().map(|days| self.end(since_ms, days))
    }

    /// Of a delete marker that is its key's only version.
    pub fn lone_marker_expiry(&self, key: &str, created_ms: u64) -> Option<u64> {
        let subject = Subject { key, content: None };
        let at_once = self.selecting(subject).any(|rule| rule.removes_lone_markers).then_some(0);
        at_once.or(self.expiry(subject, created_ms).map(|(end_ms, _)| end_ms))
    }

    pub fn upload_expiry(&self, key: &str, begun_ms: u64) -> Option<u64> {
        let rules = self.selecting(Subject { key, content: None });
        rules.filter_map(|rule| Some(self.end(begun_ms, rule.upload_days?))).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::s3::bucket::parse_xml;
    use crate::s3::errors::outcome;

    const TWO_DAYS: &str = "<Expiration><Days>2</Days></Expiration>";

    /// A day has a second.
    fn parse(rules: &[&str]) -> Result<Rules> {
        let rules = rules.iter().map(|rule| ["<Rule><Status>Enabled</Status>", rule, "</Rule>"].concat());
        let xml = format!("<LifecycleConfiguration>{}</LifecycleConfiguration>", String::from_iter(rules));
        Rules::parse(&parse_xml(&xml).unwrap(), 1)
    }

    #[test]
    fn the_earliest_rule_counts_and_ends_at_midnight() {
        let soon = "<ID>soon</ID><Prefix>a</Prefix><Expiration><Days>1</Days></Expiration>";
        let rules = parse(&[&format!("<Filter/>{TWO_DAYS}"), soon]).unwrap();
        let expiry = |key| rules.expiry(Subject { key, content: None }, 500).unwrap();
        assert_eq!([expiry("ab"), expiry("b")], [(2000, "soon"), (3000, "")]);
        assert_eq!(rules.prefixes(), [""]);
    }

    #[test]
    fn a_stored_rule_without_a_filter_selects_nothing() {
        let scoped = format!("<Prefix>a</Prefix>{TWO_DAYS}");
        let rules = parse(&[TWO_DAYS, &format!("<Filter><And/></Filter>{TWO_DAYS}"), &scoped]).unwrap();
        assert_eq!(rules.prefixes(), ["a"]);
    }

    #[test]
    fn every_condition_of_a_filter_must_hold() {
        let conditions = "<Prefix>a</Prefix><Tag><Key>k</Key><Value>v</Value></Tag><ObjectSizeLessThan>9</ObjectSizeLessThan>";
        let rules = parse(&[&format!("<Filter><And>{conditions}</And></Filter>{TWO_DAYS}")]).unwrap();
        let expires = |key, size, value: &str| {
            let tags = [("k".to_owned(), value.to_owned())].into();
            rules.expiry(Subject { key, content: Some((size, &tags)) }, 0).is_some()
        };

        assert!(expires("a", 8, "v"));
        assert!(!expires("b", 8, "v") && !expires("a", 9, "v") && !expires("a", 8, "w"));
        assert_eq!(rules.lone_marker_expiry("a", 0), None);
    }

    #[test]
    fn the_newest_noncurrent_versions_can_be_kept() {
        let periods =
            "<NoncurrentDays>1</NoncurrentDays><NewerNoncurrentVersions>2</NewerNoncurrentVersions>";
        let rules = parse(&[&format!(
            "<Filter/><NoncurrentVersionExpiration>{periods}</NoncurrentVersionExpiration>"
        )])
        .unwrap();
        let subject = Subject { key: "a", content: None };
        assert_eq!([1, 2].map(|newer| rules.noncurrent_expiry(subject, 0, newer)), [None, Some(1000)]);
        assert_eq!(rules.expiry(subject, 0), None);
    }

    #[test]
    fn a_rule_that_cannot_be_followed_is_refused() {
        for (rule, code) in [
            ("<Transition><Days>1</Days></Transition>", "NotImplemented"),
            ("<Expiration><Days>0</Days></Expiration>", "InvalidArgument"),
            ("<Expiration><Date>2030-01-01T01:00:00Z</Date></Expiration>", "InvalidArgument"),
            ("<Prefix>a</Prefix>", "InvalidRequest"),
            (
                &format!("<Filter><Prefix>a</Prefix><Tag><Key>k</Key></Tag></Filter>{TWO_DAYS}"),
                "MalformedXML",
            ),
        ] {
            assert_eq!(outcome(parse(&[rule])), code, "{rule}");
        }
    }
}
