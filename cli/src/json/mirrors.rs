//! The output of `dfs mirror`.

use super::values::{Name, Time, if_set, list};
use dfs_client::history::{Change, Difference};
use dfs_client::v1::mirror_row::State;
use dfs_client::v1::tree_setting::Value;
use dfs_client::v1::{self, MirrorReport, TreeSetting};
use dfs_mirror::{Applied, Basis, Kept, MissingFile, PassReport, Stranded, Verified};
use dfs_proto::quota::Account;
use schemars::JsonSchema;
use serde::Serialize;
use std::time::Duration;

/// A pass that a mirror has just finished.
#[derive(Serialize, JsonSchema)]
pub struct MirrorPass {
    /// Its snapshot at the target.
    pub snapshot: String,
    /// No file is missing.
    pub complete: bool,
    /// The files that it could not read.
    pub missing_files: usize,
    /// The names and inodes that it has changed.
    pub changes: u64,
    /// The size of the changed ranges.
    pub data_bytes: u64,
    /// What has crossed the link, after compression.
    pub received_bytes: u64,
    /// How long it took.
    pub seconds: f64,
}

impl MirrorPass {
    pub fn new(report: &PassReport, took: Duration) -> Self {
        Self {
            snapshot: report.snapshot.clone(),
            complete: report.missing.is_empty(),
            missing_files: report.missing.len(),
            changes: report.changes,
            data_bytes: report.data_bytes,
            received_bytes: report.received_bytes,
            seconds: took.as_secs_f64(),
        }
    }
}

/// The mirrors at and below a directory.
#[derive(Serialize, JsonSchema)]
pub struct MirrorStatus {
    /// The mirrors into this cluster. A promoted one appears only if it is named.
    pub targets: Vec<MirrorTarget>,
    /// What the last pass of the named target lacks.
    pub missing: Vec<UnreadableFile>,
    /// The quotas and snapshot schedules that the last pass of the named target carries.
    pub settings: Vec<CarriedSetting>,
    /// The snapshots that mirrors out of this cluster keep.
    pub source_snapshots: Vec<SourceSnapshot>,
}

impl MirrorStatus {
    pub fn new(
        report: &MirrorReport,
        missing: &[MissingFile],
        settings: &[TreeSetting],
        now_ms: u64,
    ) -> Self {
        let unreadable =
            |file: &MissingFile| UnreadableFile { path: file.path.clone(), cause: file.cause.clone() };
        Self {
            targets: report.targets.iter().map(|target| MirrorTarget::new(target, now_ms)).collect(),
            missing: missing.iter().map(unreadable).collect(),
            settings: list(settings),
            source_snapshots: report.held.iter().map(|held| SourceSnapshot::new(held, now_ms)).collect(),
        }
    }
}

/// A directory that a mirror copies into.
#[derive(Serialize, JsonSchema)]
pub struct MirrorTarget {
    /// The directory.
    pub path: Name,
    /// Its inode number, which labels its metrics.
    pub ino: u64,
    /// The directory in the other cluster.
    pub source: Name,
    /// That cluster's id.
    pub source_cluster: String,
    /// `mirroring`, `promoting` or `promoted`.
    pub state: &'static str,
    /// Its process is connected.
    pub running: bool,
    /// The last complete pass is older than `--max-lag`.
    pub lagging: bool,
    /// A pass has begun and is not finished.
    pub pass_in_progress: bool,
    /// The data that this pass has copied so far.
    pub copied_bytes: u64,
    /// The last finished pass.
    pub last: Option<FinishedPass>,
    /// The last one without missing files.
    pub last_complete: Option<FinishedPass>,
    /// Why the last attempt failed.
    pub error: Option<String>,
}

impl MirrorTarget {
    fn new(target: &v1::MirrorTarget, now_ms: u64) -> Self {
        let row = target.row.clone().unwrap_or_default();
        Self {
            path: Name::new(&target.path),
            ino: target.dir,
            source: Name::new(&row.source_path),
            source_cluster: row.source_cluster.clone(),
            state: match row.state() {
                State::Mirroring => "mirroring",
                State::Promoting => "promoting",
                State::Promoted => "promoted",
            },
            running: target.is_running,
            lagging: row.state() == State::Mirroring && row.lag_s(now_ms) > row.lag_max_s,
            pass_in_progress: row.progress.is_some(),
            copied_bytes: row.progress.as_ref().map_or(0, |progress| progress.data_bytes),
            last: row.last.as_ref().map(|pass| FinishedPass::new(pass, now_ms)),
            last_complete: row.last_complete.as_ref().map(|pass| FinishedPass::new(pass, now_ms)),
            error: if_set(&row.error),
        }
    }
}

/// A pass that can be promoted.
#[derive(Serialize, JsonSchema)]
pub struct FinishedPass {
    /// Its snapshot at the target.
    pub snapshot: String,
    /// The time since the source was in this state.
    pub age_s: u64,
    /// The files that it lacks.
    pub missing_files: u64,
}

impl FinishedPass {
    fn new(pass: &v1::MirrorPass, now_ms: u64) -> Self {
        Self { snapshot: pass.snapshot.clone(), age_s: pass.age_s(now_ms), missing_files: pass.missing_files }
    }
}

/// A file that a pass lacks.
#[derive(Serialize, JsonSchema)]
pub struct UnreadableFile {
    /// The path in the directory, with control characters and backslashes escaped.
    pub path: String,
    /// The error of the read.
    pub cause: String,
}

/// A snapshot that a mirror keeps at its source.
#[derive(Serialize, JsonSchema)]
pub struct SourceSnapshot {
    /// The directory.
    pub path: Name,
    /// The snapshot's name.
    pub snapshot: String,
    /// The identity that took it.
    pub identity: String,
    /// The time since then.
    pub age_s: u64,
    /// It is older than the mirror's `--max-lag`.
    pub stalled: bool,
}

impl SourceSnapshot {
    fn new(held: &v1::HeldSnapshot, now_ms: u64) -> Self {
        let hold = held.hold.clone().unwrap_or_default();
        Self {
            path: Name::new(&held.path),
            snapshot: held.name.clone(),
            age_s: hold.age_s(now_ms),
            stalled: hold.is_stalled(now_ms),
            identity: hold.identity,
        }
    }
}

/// A target that has become writable.
#[derive(Serialize, JsonSchema)]
pub struct MirrorPromoted {
    /// The directory.
    pub path: Name,
    /// The pass that it equals; `null` with `--as-is`, like the following.
    pub snapshot: Option<String>,
    /// The time since the source was in this state.
    pub age_s: Option<u64>,
    /// The files that it lacks.
    pub missing_files: Option<u64>,
    /// How many quotas and snapshot schedules it has put in force; `null` if the mirror has not carried them.
    pub applied_settings: Option<usize>,
    /// Those that it has not.
    pub unapplied_settings: Vec<UnappliedSetting>,
}

impl MirrorPromoted {
    pub fn new(path: &[u8], pass: Option<&v1::MirrorPass>, applied: Option<&Applied>, now_ms: u64) -> Self {
        let unapplied = applied.iter().flat_map(|applied| &applied.unapplied);
        let unapplied = unapplied
            .map(|(setting, cause)| UnappliedSetting { setting: setting.into(), cause: cause.clone() });
        Self {
            path: Name::new(path),
            snapshot: pass.map(|pass| pass.snapshot.clone()),
            age_s: pass.map(|pass| pass.age_s(now_ms)),
            missing_files: pass.map(|pass| pass.missing_files),
            applied_settings: applied.map(|applied| applied.count),
            unapplied_settings: unapplied.collect(),
        }
    }
}

/// The comparison of a pass with its source.
#[derive(Serialize, JsonSchema)]
pub struct MirrorVerified {
    /// They are equal.
    pub ok: bool,
    /// The pass.
    pub snapshot: String,
    /// The files and directories that were compared.
    pub inodes: u64,
    /// The data that was compared.
    pub bytes: u64,
    /// What has crossed the link.
    pub received_bytes: u64,
    /// At most 1,000 of the paths that differ.
    pub differences: Vec<MirrorDifference>,
    /// How many quotas and snapshot schedules the pass carries; `null` if it could not carry them.
    pub settings: Option<usize>,
    /// Those that the source has changed since, as they are now. They do not affect `ok`.
    pub changed_settings: Vec<CarriedSetting>,
}

impl MirrorVerified {
    pub fn new(found: &Verified, received_bytes: u64) -> Self {
        let differences = found
            .differences
            .iter()
            .map(|(path, finding)| MirrorDifference { path: Name::new(path), finding });
        Self {
            ok: found.differences.is_empty(),
            snapshot: found.snapshot.clone(),
            inodes: found.inodes,
            bytes: found.bytes,
            received_bytes,
            differences: differences.collect(),
            settings: found.settings,
            changed_settings: list(&found.changed_settings),
        }
    }
}

/// A path at which a pass differs from its source.
#[derive(Serialize, JsonSchema)]
pub struct MirrorDifference {
    /// The path in the directory.
    pub path: Name,
    /// What differs.
    pub finding: &'static str,
}

/// A quota or a snapshot schedule of a mirrored tree. One whose limits are all `null` was removed.
#[derive(Serialize, JsonSchema)]
pub struct CarriedSetting {
    /// The directory, relative to the mirrored one.
    pub path: Name,
    /// `quota`, `user_quota`, `group_quota`, `default_user_quota` or `schedule`.
    pub kind: &'static str,
    /// The user of a user quota, or the one who has set a schedule.
    pub uid: Option<u32>,
    /// The group of a group quota.
    pub gid: Option<u32>,
    /// A quota's limit on bytes.
    pub bytes: Option<u64>,
    /// Its limit on files and directories.
    pub files: Option<u64>,
    /// How many hourly snapshots a schedule keeps.
    pub hourly: Option<u32>,
    /// How many daily ones.
    pub daily: Option<u32>,
    /// How many weekly ones.
    pub weekly: Option<u32>,
}

impl From<&TreeSetting> for CarriedSetting {
    fn from(setting: &TreeSetting) -> Self {
        let path = if setting.path.is_empty() { &b"."[..] } else { &setting.path };
        let blank = Self {
            path: Name::new(path),
            kind: "unknown",
            uid: None,
            gid: None,
            bytes: None,
            files: None,
            hourly: None,
            daily: None,
            weekly: None,
        };
        match setting.value {
            Some(Value::Quota(v1::QuotaSetting { account, bytes, files, .. })) => {
                let quota = Self { bytes, files, ..blank };
                match Account::from_number(account) {
                    Some(Account::All) => Self { kind: "quota", ..quota },
                    Some(Account::User(uid)) => Self { kind: "user_quota", uid: Some(uid), ..quota },
                    Some(Account::Group(gid)) => Self { kind: "group_quota", gid: Some(gid), ..quota },
                    Some(Account::EachUser) => Self { kind: "default_user_quota", ..quota },
                    _ => quota,
                }
            }
            Some(Value::Schedule(v1::ScheduleSetting { hourly, daily, weekly, uid })) => {
                let [hourly, daily, weekly] = [hourly, daily, weekly].map(|count| if_set(&count));
                Self { kind: "schedule", uid: Some(uid), hourly, daily, weekly, ..blank }
            }
            None => blank,
        }
    }
}

/// A quota or a schedule that a promotion has not put in force.
#[derive(Serialize, JsonSchema)]
pub struct UnappliedSetting {
    /// As the source had it.
    pub setting: CarriedSetting,
    /// Why not.
    pub cause: String,
}

/// What a former source never mirrored.
#[derive(Serialize, JsonSchema)]
pub struct MirrorStranded {
    /// The snapshots that keep it, oldest first.
    pub snapshots: Vec<KeptSnapshot>,
    /// The changes of files and directories.
    pub writes: Vec<StrandedWrite>,
    /// The changes of quotas and snapshot schedules before the latest failback.
    pub settings: Vec<CarriedSetting>,
}

impl MirrorStranded {
    pub fn new(found: &Stranded, writes: Vec<StrandedWrite>) -> Self {
        Self { snapshots: list(&found.kept), writes, settings: list(&found.settings) }
    }
}

/// A directory as it was when it became a target.
#[derive(Serialize, JsonSchema)]
pub struct KeptSnapshot {
    /// The snapshot's name.
    pub snapshot: String,
    /// When it was taken.
    pub created: Time,
    /// `common_pass`; `later_pass`, so `writes` also has what the other site has changed or removed; or `nothing`,
    /// so `writes` lacks its files.
    pub compared_with: &'static str,
}

impl From<&Kept> for KeptSnapshot {
    fn from(kept: &Kept) -> Self {
        let compared_with = match kept.basis {
            Basis::CommonPass => "common_pass",
            Basis::LaterPass => "later_pass",
            Basis::None => "nothing",
        };
        Self { snapshot: kept.snapshot.clone(), created: Time::from_millis(kept.created_ms), compared_with }
    }
}

/// A change that was never mirrored.
#[derive(Serialize, JsonSchema)]
pub struct StrandedWrite {
    /// The path in the directory.
    pub path: Name,
    /// `added`, `modified`, `renamed` or `removed`.
    pub change: &'static str,
    /// The path that a renamed file or directory had.
    pub from: Option<Name>,
    /// The snapshot that keeps it.
    pub snapshot: String,
    /// The path at which it can be read; `null` for a removal.
    pub read_at: Option<Name>,
}

impl StrandedWrite {
    pub fn new(kept: &Kept, change: &Change, read_at: Option<&[u8]>) -> Self {
        Self {
            path: Name::new(&change.path),
            change: match change.difference {
                _ if change.renamed_from.is_some() => "renamed",
                Difference::Added => "added",
                Difference::Modified => "modified",
                Difference::Removed => "removed",
            },
            from: change.renamed_from.as_deref().map(Name::new),
            snapshot: kept.snapshot.clone(),
            read_at: read_at.map(Name::new),
        }
    }
}
