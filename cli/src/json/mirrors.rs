//! The output of `dfs mirror`.

use super::values::{Name, if_set};
use dfs_client::v1::mirror_row::State;
use dfs_client::v1::{self, MirrorReport};
use dfs_mirror::{MissingFile, PassReport, Verified};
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
    /// The snapshots that mirrors out of this cluster keep.
    pub source_snapshots: Vec<SourceSnapshot>,
}

impl MirrorStatus {
    pub fn new(report: &MirrorReport, missing: &[MissingFile], now_ms: u64) -> Self {
        let unreadable =
            |file: &MissingFile| UnreadableFile { path: file.path.clone(), cause: file.cause.clone() };
        Self {
            targets: report.targets.iter().map(|target| MirrorTarget::new(target, now_ms)).collect(),
            missing: missing.iter().map(unreadable).collect(),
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
}

impl MirrorPromoted {
    pub fn new(path: &[u8], pass: Option<&v1::MirrorPass>, now_ms: u64) -> Self {
        Self {
            path: Name::new(path),
            snapshot: pass.map(|pass| pass.snapshot.clone()),
            age_s: pass.map(|pass| pass.age_s(now_ms)),
            missing_files: pass.map(|pass| pass.missing_files),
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
