//! Intrusion detection: the rules that turn audit records into alerts. No I/O. `docs/operations/monitor.md`
//! states them for operators.
//!
//! Appends do not count as a mass change. Nor does a file that `dfs snapshot restore` replaces.

use crate::leader::audit_settings::AuditSettings;
use crate::leader::refusals::{REVOKED, REVOKED_CLIENT, UNAUTHENTICATED};
use bytes::Bytes;
use dfs_proto::InodeNo;
use dfs_proto::monitor::ADMIN_OP;
use dfs_proto::tree::RESTORE_PREFIX;
use dfs_proto::v1::alert::Rule;
use dfs_proto::v1::loss::Cause;
use dfs_proto::v1::{Actor, Alert, AuditRecord, Loss};
use lru::LruCache;
use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::num::NonZeroUsize;

/// The time within which events add up.
pub const WINDOW_MS: u64 = 60_000;
const FAILED_AUTHENTICATIONS: u64 = 10;
const DENIALS: u64 = 50;
/// A new file counts if its overwrite and its rename are no further apart than this many others.
const PAIR_DISTANCE: usize = 256;
const SOURCES_MAX: NonZeroUsize = NonZeroUsize::new(4096).expect("not zero");
/// A mass change that goes on is reported again after this fraction of the limit.
const FOLLOW_UP_DIVISOR: usize = 10;
/// A deeper directory counts as its ancestor within these bounds.
const DIRECTORY_BYTES_MAX: usize = 512;
const DIRECTORY_DEPTH_MAX: usize = 24;

/// The directory of a path. That of the root is empty.
pub fn directory_of(path: &[u8]) -> Bytes {
    let slashes = path.iter().take(DIRECTORY_BYTES_MAX).enumerate().filter(|(_, byte)| **byte == b'/');
    let end = slashes.take(DIRECTORY_DEPTH_MAX + 1).last().map_or(0, |(at, _)| at);
    Bytes::copy_from_slice(&path[..end])
}

#[derive(Clone)]
pub struct LostFile {
    pub ino: InodeNo,
    pub dir: Bytes,
    pub is_removed: bool,
}

pub struct Detection {
    /// It has only its rule, actor, count and path.
    pub alert: Alert,
    pub files: Vec<LostFile>,
    /// It shows where a mass change has gone on, and raises no alert of its own.
    pub is_follow_up: bool,
}

impl Detection {
    fn new(rule: Rule, last: &AuditRecord, events: &[Event], is_follow_up: bool) -> Self {
        // On a shared mount, the last event may be a bystander's.
        let mut by_user = BTreeMap::<Option<u32>, usize>::new();
        events.iter().for_each(|event| *by_user.entry(event.uid).or_default() += 1);
        let uid = by_user.into_iter().max_by_key(|(_, events)| *events).and_then(|(uid, _)| uid);

        let is_authors = events.last().is_some_and(|event| event.uid == uid);
        let own_file = events.iter().rfind(|event| event.uid == uid).and_then(|event| event.file.as_ref());
        let path = match own_file {
            Some(file) if !is_authors => Bytes::from([&file.dir[..], &b"/"[..]].concat()),
            _ => last.path.clone(),
        };

        let alert = Alert {
            rule: rule.into(),
            actor: last.actor.clone().map(|actor| Actor { uid, ..actor }),
            count: total(events),
            path,
            ..Alert::default()
        };
        Self { alert, files: events.iter().filter_map(|event| event.file.clone()).collect(), is_follow_up }
    }
}

fn total<'e>(events: impl IntoIterator<Item = &'e Event>) -> u64 {
    events.into_iter().map(|event| event.count).fold(0, u64::saturating_add)
}

struct Event {
    time_ms: u64,
    count: u64,
    uid: Option<u32>,
    file: Option<LostFile>,
    /// The hash of the path, if the file was unlinked.
    unlinked: Option<u64>,
}

/// What one identity at one address has done against one rule. An alert empties it, which bounds it.
#[derive(Default)]
struct Source {
    events: VecDeque<Event>,
    new_files: VecDeque<(u64, Cause)>,
    /// When it last reached the limit, and the events that have not been reported since.
    detected_ms: Option<u64>,
    unreported: usize,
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

/// Any program can use such a name, but gains nothing over removing the file and creating it again.
fn is_restore(record: &AuditRecord) -> bool {
    let name = record.path.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
    record.op == "rename" && name.starts_with(RESTORE_PREFIX.as_bytes())
}

impl Detector {
    pub fn new(settings: AuditSettings) -> Self {
        Self { settings, sources: LruCache::new(SOURCES_MAX) }
    }

    /// Examines the next record.
    pub fn examine(&mut self, time_ms: u64, record: &AuditRecord) -> Option<Detection> {
        let detects_mass_changes = self.settings.mass_change_files > 0;
        let adds_name = matches!(record.op.as_str(), "create" | "link");
        let affects_losses = adds_name || (record.loss.is_some() && !is_restore(record));
        let (rule, limit) = match record.error.as_str() {
            "" if !detects_mass_changes || !affects_losses => return None,
            "" => (Rule::MassChange, self.settings.mass_change_files as u64),
            REVOKED => (Rule::RevokedCredential, 1),
            REVOKED_CLIENT => return None,
            UNAUTHENTICATED => (Rule::FailedAuthentication, FAILED_AUTHENTICATIONS),
            _ if record.op == ADMIN_OP => return None,
            _ => (Rule::Denials, DENIALS),
        };

        let key = hash((rule, record.actor.as_ref().map(|actor| (&actor.identity, &actor.address))));
        let source = self.sources.get_or_insert_mut(key, Source::default);
        while source.events.pop_front_if(|event| event.time_ms.abs_diff(time_ms) > WINDOW_MS).is_some() {}

        let uid = record.actor.as_ref().and_then(|actor| actor.uid);
        let mut event =
            Event { time_ms, count: record.repeats.saturating_add(1), uid, file: None, unlinked: None };
        if let Some(loss) = record.loss {
            let counts = loss.age_s >= self.settings.new_file_s || source.completes_pair(loss);
            let ino = InodeNo(loss.ino);
            if !counts || source.events.iter().flat_map(|event| &event.file).any(|file| file.ino == ino) {
                return None;
            }

            let is_removed = loss.cause() == Cause::Removed;
            let is_replaced = is_removed && !record.new_path.is_empty();
            let dir = directory_of(if is_replaced { &record.new_path } else { &record.path });
            event.file = Some(LostFile { ino, dir, is_removed });
            event.unlinked = (record.op == "unlink").then(|| hash(&record.path));
        } else if rule == Rule::MassChange {
            // git and tar update a file by removing it and creating it again. So does a restore in a full
            // quota, with a link.
            let created = Some(hash(&record.path));
            let before = source.events.len();
            source.events.retain(|event| event.unlinked != created);
            source.unreported = source.unreported.saturating_sub(before - source.events.len());
            return None;
        }

        source.events.push_back(event);
        if total(&source.events) >= limit {
            source.detected_ms = Some(time_ms);
            source.unreported = 0;
            return Some(Detection::new(
                rule,
                record,
                std::mem::take(&mut source.events).make_contiguous(),
                false,
            ));
        }

        source.unreported = source.events.len().min(source.unreported + 1);
        let goes_on = source.detected_ms.is_some_and(|then| then.abs_diff(time_ms) <= WINDOW_MS);
        let is_due = source.unreported * FOLLOW_UP_DIVISOR >= self.settings.mass_change_files;
        (rule == Rule::MassChange && goes_on && is_due).then(|| {
            let first = source.events.len() - std::mem::take(&mut source.unreported);
            Detection::new(rule, record, &source.events.make_contiguous()[first..], true)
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
        (1..=2000)
            .flat_map(|ino| ops.iter().map(move |op| (ino, op)))
            .filter_map(examine)
            .filter(|found| !found.is_follow_up)
            .count()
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
        assert_eq!(alerts(&["unlink", "link"], OLD, 1), 0);
        assert_eq!((alerts(&["write", "rename"], 0, 1), alerts(&["rename", "write"], 0, 1)), (4, 4));
        assert_eq!(
            (alerts(&["unlink", "create"], OLD, 1), alerts(&["create", "rename", "unlink"], 0, 1)),
            (0, 0)
        );
    }

    #[test]
    fn a_change_that_goes_on_is_reported_early_and_in_its_authors_name() {
        let mut detector = Detector::new(AuditSettings::default());
        let examine = |ino| {
            let record = AuditRecord {
                actor: Some(Actor { uid: Some(if ino == 500 { 8 } else { 7 }), ..Actor::default() }),
                path: Bytes::from(if ino == 500 { "/other/f" } else { "/own/f" }),
                loss: Some(Loss { cause: Cause::Overwritten.into(), ino, age_s: OLD }),
                ..AuditRecord::default()
            };
            let found = detector.examine(ino, &record)?;
            assert!(found.alert.path.starts_with(b"/own/"));
            Some((ino, found.files.len(), found.alert.actor?.uid?))
        };

        let found: Vec<_> = (1..=600).filter_map(examine).collect();
        assert_eq!(found, [(500, 500, 7), (550, 50, 7), (600, 50, 7)]);
    }

    #[test]
    fn refusals_raise_an_alert_at_their_limit() {
        for (error, limit) in [(REVOKED, 1), (UNAUTHENTICATED, 10), ("access", 50)] {
            let mut detector = Detector::new(AuditSettings::default());
            let record = AuditRecord { error: error.to_owned(), ..AuditRecord::default() };
            assert_eq!((1..100).find(|time_ms| detector.examine(*time_ms, &record).is_some()), Some(limit));
        }
    }

    #[test]
    fn a_command_that_fails_is_no_denial() {
        let mut detector = Detector::new(AuditSettings::default());
        let record =
            AuditRecord { op: ADMIN_OP.to_owned(), error: "refused".to_owned(), ..Default::default() };
        assert!((1..100).all(|time_ms| detector.examine(time_ms, &record).is_none()));
    }
}
