//! Searching the audit log, for admins. The leader selects only by time, so the other filters apply here.

use super::messages::{Form, Json, Reply, text};
use super::user::User;
use crate::files::is_within;
use crate::http::{Field, Parameters};
use crate::now_ms;
use dfs_client::v1;
use dfs_env::settings::seconds;
use serde::Serialize;
use std::collections::VecDeque;

const RECORDS_SHOWN: usize = 200;

pub struct SearchRequest {
    age_max_s: Field<u64>,
    filter: Filter,
}

impl From<&Parameters> for SearchRequest {
    fn from(form: &Parameters) -> Self {
        Self { age_max_s: form.parsed("since", seconds), filter: form.into() }
    }
}

/// An empty field matches every record.
struct Filter {
    identity: String,
    /// Any part of the operation's name.
    op: String,
    below: Vec<u8>,
}

impl From<&Parameters> for Filter {
    fn from(form: &Parameters) -> Self {
        Self {
            identity: form.text("identity").into(),
            op: form.text("op").into(),
            below: form.bytes("below").into(),
        }
    }
}

impl Filter {
    fn matches(&self, record: &v1::AuditRecord) -> bool {
        let is_by_identity = self.identity.is_empty()
            || record.actor.as_ref().is_some_and(|actor| actor.identity == self.identity);
        is_by_identity && record.op.contains(&self.op) && self.matches_a_path(record)
    }

    fn matches_a_path(&self, record: &v1::AuditRecord) -> bool {
        self.below.is_empty()
            || is_within(&record.path, &self.below)
            || is_within(&record.new_path, &self.below)
    }
}

#[derive(Default, Serialize)]
pub struct Audit {
    /// Of all matching records.
    total: u64,
    /// The newest of them, from the last one backwards.
    records: Vec<AuditRecord>,
}

#[derive(Default, Serialize)]
struct AuditRecord {
    time: u64,
    identity: String,
    uid: Option<u32>,
    op: String,
    path: String,
    new_path: String,
    detail: String,
    error: String,
}

impl AuditRecord {
    fn new(time: u64, record: v1::AuditRecord) -> Self {
        let actor = record.actor.unwrap_or_default();
        Self {
            time,
            identity: actor.identity,
            uid: actor.uid,
            op: record.op,
            path: text(&record.path),
            new_path: text(&record.new_path),
            detail: record.detail,
            error: record.error,
        }
    }
}

pub async fn search(user: User, Form(request): Form<SearchRequest>) -> Reply<Audit> {
    let age_max_ms = request.age_max_s?.unwrap_or(u64::MAX).saturating_mul(1000);
    let since_ms = now_ms().saturating_sub(age_max_ms);

    let mut newest = VecDeque::new();
    let mut total = 0;
    let keep_matches = |block: v1::AuditBlock| {
        for record in block.records.into_iter().filter(|record| request.filter.matches(record)) {
            newest.push_front((block.time_ms, record));
            newest.truncate(RECORDS_SHOWN);
            total += 1;
        }
    };
    user.admin()?.read_audit(since_ms, keep_matches).await?;

    let records = newest.into_iter().map(|(time, record)| AuditRecord::new(time, record)).collect();
    Ok(Json(Audit { total, records }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::console::messages::assert_matches_typedef;

    #[test]
    fn responses_have_the_keys_that_the_page_expects() {
        assert_matches_typedef::<Audit>();
        assert_matches_typedef::<AuditRecord>();
    }

    #[test]
    fn every_given_field_must_match() {
        let record = v1::AuditRecord {
            actor: Some(v1::Actor { identity: "alice".into(), ..Default::default() }),
            op: "rename".into(),
            path: "/from/a".into(),
            new_path: "/to/a".into(),
            ..Default::default()
        };
        let matches = |form| Filter::from(&Parameters::parse(form)).matches(&record);

        for form in ["", "identity=alice&op=name&below=/from", "below=/to/"] {
            assert!(matches(form), "{form}");
        }
        for form in ["identity=ali", "identity=alice&op=unlink", "below=/fro"] {
            assert!(!matches(form), "{form}");
        }
    }
}
