//! Mirrors, as in `dfs mirror status`.

use crate::console::messages::{Json, Reply, text};
use crate::console::user::User;
use dfs_client::v1;
use schemars::JsonSchema;
use serde::Serialize;

#[derive(Serialize, JsonSchema)]
pub struct Mirrors {
    incoming: Vec<IncomingMirror>,
    outgoing: Vec<OutgoingMirror>,
}

#[derive(Serialize, JsonSchema)]
struct IncomingMirror {
    path: String,
    source_cluster: String,
    source_path: String,
    /// `mirroring`, `promoting` or `promoted`.
    state: String,
    running: bool,
    /// When the last complete pass began.
    complete: Option<u64>,
    /// That is longer ago than its `--max-lag`.
    lagging: bool,
    /// The files that the last pass could not read.
    missing: u64,
    /// Of the last attempt.
    error: String,
}

impl IncomingMirror {
    fn new(target: v1::MirrorTarget, now_ms: u64) -> Self {
        let row = target.row.unwrap_or_default();
        Self {
            path: format!("/{}", text(&target.path)),
            source_path: text(&row.source_path),
            state: row.state().as_str_name().to_ascii_lowercase(),
            running: target.is_running,
            lagging: row.state() != v1::mirror_row::State::Promoted && row.lag_s(now_ms) > row.lag_max_s,
            complete: row.last_complete.map(|pass| pass.began_ms),
            missing: row.last.map_or(0, |pass| pass.missing_files),
            source_cluster: row.source_cluster,
            error: row.error,
        }
    }
}

/// A snapshot that a mirror keeps in this cluster.
#[derive(Serialize, JsonSchema)]
struct OutgoingMirror {
    path: String,
    snapshot: String,
    identity: String,
    time: u64,
    /// The mirror should have replaced it by now.
    stalled: bool,
}

impl OutgoingMirror {
    fn new(held: v1::HeldSnapshot, now_ms: u64) -> Option<Self> {
        let hold = held.hold.filter(|hold| !hold.is_deleted)?;
        Some(Self {
            path: format!("/{}", text(&held.path)),
            snapshot: held.name,
            time: hold.created_ms,
            stalled: hold.is_stalled(now_ms),
            identity: hold.identity,
        })
    }
}

pub async fn list(user: User) -> Reply<Mirrors> {
    user.admin()?;
    let report = user.fs.mirrors().await?;
    let now_ms = user.fs.now().millis();

    Ok(Json(Mirrors {
        incoming: report.targets.into_iter().map(|target| IncomingMirror::new(target, now_ms)).collect(),
        outgoing: report.held.into_iter().filter_map(|held| OutgoingMirror::new(held, now_ms)).collect(),
    }))
}
