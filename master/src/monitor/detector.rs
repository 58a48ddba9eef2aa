//! Intrusion detection: the rules that turn audit records into alerts. No I/O. `docs/operations/audit.md`
//! states them for operators.

use crate::leader::audit_settings::AuditSettings;
use crate::leader::refusals::{REVOKED, UNAUTHENTICATED};
use dfs_proto::v1::alert::Rule;
use dfs_proto::v1::loss::Cause;
use dfs_proto::v1::{Alert, AuditRecord, Loss};
use lru::LruCache;
use std::collections::VecDeque;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::num::NonZeroUsize;

/// The time within which events add up.
pub const WINDOW_MS: u64 = 60_000;
const FAILED_AUTHENTICATIONS: u64 = 10;
const DENIALS: u64 = 50;
/// A new file counts if its overwrite and its rename are no further apart than this many others.
const PAIR_DISTANCE: usize = 256;
const SOURCES_MAX: NonZeroUsize = NonZeroUsize::new(4096).expect("not zero");

struct Event {
    time_ms: u64,
    count: u64,
    ino: u64,
    /// The hash of the path, if the file was unlinked.
    unlinked: Option<u64>,
}

/// What one identity at one address has done against one rule. An alert empties it, which bounds it.
#[derive(Default)]
struct Source {
    events: VecDeque<Event>,
    new_files: VecDeque<(u64, Cause)>,
}

impl Source {
    /// Whether a new file has now been both overwritten and renamed, as ransomware does.
    fn completes_pair(&mut self, loss: Loss) -> bool {
        if loss.cause() == Cause::Removed {
            return false;
        }
        if let Some((_, earlier)) = self.new_files.iter().find(|(ino, _)| *ino == loss.ino) {
            return *earlier != loss.cause();
        }
        self.new_files.truncate(PAIR_DISTANCE);
        self.new_files.push_front((loss.ino, loss.cause()));
        false
    }
}

pub struct Detector {
    settings: AuditSettings,
    sources: LruCache<u64, Source>,
}

fn hash(value: impl std::hash::Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

impl Detector {
    pub fn new(settings: AuditSettings) -> Self {
        Self { settings, sources: LruCache::new(SOURCES_MAX) }
    }

    /// Examines the next record. An alert has only its rule, actor, count and path.
    pub fn examine(&mut self, time_ms: u64, record: &AuditRecord) -> Option<Alert> {
        let detects_mass_changes = self.settings.mass_change_files > 0;
        let affects_losses = record.loss.is_some() || record.op == "create";
        let (rule, limit) = match record.error.as_str() {
            "" if !detects_mass_changes || !affects_losses => return None,
            "" => (Rule::MassChange, self.settings.mass_change_files as u64),
            REVOKED => (Rule::RevokedCredential, 1),
            UNAUTHENTICATED => (Rule::FailedAuthentication, FAILED_AUTHENTICATIONS),
            _ => (Rule::Denials, DENIALS),
        };

        let key = hash((rule, record.actor.as_ref().map(|actor| (&actor.identity, &actor.address))));
        let source = self.sources.get_or_insert_mut(key, Source::default);
        while source.events.pop_front_if(|event| event.time_ms.abs_diff(time_ms) > WINDOW_MS).is_some() {}

        let mut event = Event { time_ms, count: record.repeats.saturating_add(1), ino: 0, unlinked: None };
        if let Some(loss) = record.loss {
            let counts = loss.age_s >= self.settings.new_file_s || source.completes_pair(loss);
            if !counts || source.events.iter().any(|event| event.ino == loss.ino) {
                return None;
            }
            event.ino = loss.ino;
            event.unlinked = (record.op == "unlink").then(|| hash(&record.path));
        } else if rule == Rule::MassChange {
            // git and tar update a file by removing it and creating it again.
            let created = Some(hash(&record.path));
            source.events.retain(|event| event.unlinked != created);
            return None;
        }

        source.events.push_back(event);
        let count = source.events.iter().map(|event| event.count).fold(0, u64::saturating_add);
        (count >= limit).then(|| {
            source.events.clear();
            Alert {
                rule: rule.into(),
                actor: record.actor.clone(),
                count,
                path: record.path.clone(),
                ..Alert::default()
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: u64 = 3600;

    /// The number of alerts if each of 2,000 files gets these operations, one file every `pause_ms`.
    fn alerts(ops: &[&str], age_s: u64, pause_ms: u64) -> usize {
        let mut detector = Detector::new(AuditSettings::default());
        let examine = |(ino, op): (u64, &&str)| {
            let causes =
                [("unlink", Cause::Removed), ("write", Cause::Overwritten), ("rename", Cause::Renamed)];
            let loss = causes.iter().find(|(name, _)| name == op).map(|(_, cause)| Loss {
                cause: (*cause).into(),
                ino,
                age_s,
            });

            detector.examine(
                ino * pause_ms,
                &AuditRecord {
                    op: (*op).to_owned(),
                    path: format!("/{ino}").into(),
                    loss,
                    ..AuditRecord::default()
                },
            )
        };
        (1..=2000).flat_map(|ino| ops.iter().map(move |op| (ino, op))).filter_map(examine).count()
    }

    #[test]
    fn old_files_count_and_new_ones_only_when_overwritten_and_renamed() {
        for op in ["unlink", "write", "rename"] {
            assert_eq!(
                (alerts(&[op], OLD, 1), alerts(&[op, op], OLD - 1, 1), alerts(&[op, op], OLD, 121)),
                (4, 0, 0),
                "{op}"
            );
        }
        assert_eq!((alerts(&["write", "rename"], 0, 1), alerts(&["rename", "write"], 0, 1)), (4, 4));
        assert_eq!(
            (alerts(&["unlink", "create"], OLD, 1), alerts(&["create", "rename", "unlink"], 0, 1)),
            (0, 0)
        );
    }

    #[test]
    fn refusals_raise_an_alert_at_their_limit() {
        for (error, limit) in [(REVOKED, 1), (UNAUTHENTICATED, 10), ("access", 50)] {
            let mut detector = Detector::new(AuditSettings::default());
            let record = AuditRecord { error: error.to_owned(), ..AuditRecord::default() };
            assert_eq!((1..100).find(|time_ms| detector.examine(*time_ms, &record).is_some()), Some(limit));
        }
    }
}
