//! `dfs mirror status`: the mirrors into this cluster, and the snapshots that mirrors keep in it.

use super::settings;
use crate::context::Context;
use crate::error::{About, CliError};
use crate::file_access::{Last, Remote, join};
use crate::output::table;
use crate::{Result, format, json};
use dfs_client::InodeNo;
use dfs_client::v1::{ErrorCode, MirrorReport, MirrorRow};
use dfs_mirror::{Refusal, Site};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

pub async fn run(context: &Context, remote: &Remote, dir: Option<OsString>) -> Result {
    let top = dir.as_ref().map_or(&b"/"[..], |dir| dir.as_bytes());
    let ino = InodeNo(remote.existing(top, Last::Follow).await?.1.ino);
    let mut report = remote.client.mirrors(&remote.cred, ino).await.about(format::name(top))?;
    report.held.retain(|held| held.hold.as_ref().is_some_and(|hold| !hold.is_deleted));
    if dir.is_some() && report.targets.is_empty() && report.held.is_empty() {
        return Err(CliError::failed(format::name(top), Refusal::NoMirror));
    }

    let paths = report.targets.iter_mut().map(|target| &mut target.path);
    for path in paths.chain(report.held.iter_mut().map(|held| &mut held.path)) {
        *path = if path.is_empty() { top.to_vec() } else { join(top, path) }.into();
    }

    let own = report.targets.iter().find(|target| target.dir == report.dir);
    let last = own.and_then(|target| target.row.as_ref()?.last.clone()).unwrap_or_default();
    let site = Site::new(remote.client.clone(), ino);
    let missing = site.missing_files(&last).await.about("listing the missing files")?;
    let carried = match site.stored_settings(last.settings).await {
        // A later pass has just replaced the list.
        Err(error) if error.code == ErrorCode::ErrorStale => {
            let last = site.row().await.about(format::name(top))?.and_then(|row| row.last);
            site.stored_settings(last.and_then(|pass| pass.settings)).await
        }
        carried => carried,
    };
    let carried = carried.about("listing the quotas and schedules")?;

    let status = json::MirrorStatus::new(&report, &missing, &carried, remote.client.master().now().millis());
    if context.output.json {
        return context.output.value(&status);
    }
    context.output.text(&(text(&report, &status) + &settings::section("carried settings", &carried)))
}

fn text(report: &MirrorReport, status: &json::MirrorStatus) -> String {
    let mut parts = Vec::new();
    for (target, shown) in report.targets.iter().zip(&status.targets) {
        let lines = table(&["", ""], &details(&target.row.clone().unwrap_or_default(), shown));
        parts.push(format!("{}\n{lines}", format::name(&target.path)));
    }

    let missing = status
        .missing
        .iter()
        .map(|file| [&file.path, &file.cause].map(|text| format::name(text.as_bytes())).to_vec());
    let missing: Vec<_> = missing.collect();
    parts.extend((!missing.is_empty()).then(|| table(&["MISSING", "CAUSE"], &missing)));

    let held = report.held.iter().zip(&status.source_snapshots).map(|(held, shown)| {
        let age = format::duration(shown.age_s) + if shown.stalled { " (stalled)" } else { "" };
        vec![format::name(&held.path), held.name.clone(), shown.identity.clone(), age]
    });
    let held: Vec<_> = held.collect();
    parts.extend((!held.is_empty()).then(|| table(&["SOURCE", "SNAPSHOT", "IDENTITY", "AGE"], &held)));

    if parts.is_empty() { "no mirrors\n".to_owned() } else { parts.join("\n") }
}

fn details(row: &MirrorRow, shown: &json::MirrorTarget) -> Vec<Vec<String>> {
    let pass = |pass: &Option<json::FinishedPass>| {
        pass.as_ref().map_or("none".to_owned(), |pass| {
            format!("{}, {} old", pass.snapshot, format::duration(pass.age_s))
        })
    };
    let state = match shown.state {
        "promoted" => "promoted, writable".to_owned(),
        state => format!("{state}, {}", if shown.running { "running" } else { "not running" }),
    };
    let missing_files = shown.last.as_ref().map_or(0, |last| last.missing_files);
    let kept = row.retention.unwrap_or_default();

    let lines = [
        ("source", Some(format!("{} in cluster {}", format::name(&row.source_path), row.source_cluster))),
        ("state", Some(state)),
        ("last pass", Some(pass(&shown.last))),
        ("missing files", (missing_files > 0).then(|| missing_files.to_string())),
        ("last complete", (missing_files > 0).then(|| pass(&shown.last_complete))),
        ("next pass", shown.pass_in_progress.then(|| format!("{} copied", format::size(shown.copied_bytes)))),
        ("lag", shown.lagging.then(|| format!("over the limit of {}", format::duration(row.lag_max_s)))),
        ("keeps", Some(format!("{} newest, {} hourly, {} daily", kept.last, kept.hourly, kept.daily))),
        ("error", shown.error.clone()),
    ];
    lines
        .into_iter()
        .filter_map(|(name, value)| Some(vec![format!("  {name}"), format::name(value?.as_bytes())]))
        .collect()
}
