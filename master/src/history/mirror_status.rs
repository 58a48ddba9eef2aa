//! The warnings and metrics about mirrors. The leader derives them from its rows, so they also cover a mirror
//! whose process has ended.

use crate::leader::store_failed;
use crate::state::kv::Kv;
use crate::state::mirrors;
use dfs_proto::v1::mirror_row::State;
use dfs_proto::v1::{HeldSnapshot, MirrorReport, MirrorRow, MirrorTarget};
use dfs_telemetry::Scrape;

/// The most warnings of each kind.
const WARNINGS_MAX: usize = 10;

pub struct MirrorStatus {
    report: MirrorReport,
    now_ms: u64,
}

fn missing_files(row: &MirrorRow) -> u64 {
    row.last.as_ref().map_or(0, |pass| pass.missing_files)
}

fn shown(path: &[u8]) -> String {
    format!("/{}", String::from_utf8_lossy(path).escape_debug())
}

impl MirrorStatus {
    pub fn read(kv: &dyn Kv, now_ms: u64) -> dfs_proto::FsResult<Self> {
        let report =
            mirrors::report::of_cluster(kv).map_err(|error| store_failed("listing mirrors", &error))?;
        Ok(Self { report, now_ms })
    }

    fn targets(&self) -> impl Iterator<Item = (&MirrorTarget, &MirrorRow)> {
        let rows = self.report.targets.iter().filter_map(|target| Some((target, target.row.as_ref()?)));
        rows.filter(|(_, row)| row.state() != State::Promoted)
    }

    fn stalled(&self) -> impl Iterator<Item = &HeldSnapshot> {
        self.report
            .held
            .iter()
            .filter(|held| held.hold.as_ref().is_some_and(|hold| hold.is_stalled(self.now_ms)))
    }

    pub fn warnings(&self) -> Vec<String> {
        let of_targets = self.targets().filter_map(|(target, row)| {
            let problem = match missing_files(row) {
                _ if row.state() == State::Promoting => "is not fully promoted".to_owned(),
                0 if row.lag_s(self.now_ms) <= row.lag_max_s => return None,
                0 if row.last_complete.is_none() => "has no complete pass yet".to_owned(),
                0 => format!("is {} s behind", row.lag_s(self.now_ms)),
                missing => format!("lacks {missing} file(s) that it could not read"),
            };
            Some(format!("the mirror to {} {problem}: see `dfs mirror status`", shown(&target.path)))
        });

        let of_sources = self.stalled().map(|held| {
            format!(
                "a stalled mirror keeps the snapshot {} of {}; `dfs snapshot rm` frees its space",
                held.name,
                shown(&held.path)
            )
        });
        of_targets.take(WARNINGS_MAX).chain(of_sources.take(WARNINGS_MAX)).collect()
    }

    fn by_target(&self, value: impl Fn(&MirrorRow) -> u64) -> Vec<(String, u64)> {
        self.targets().map(|(target, row)| (target.dir.to_string(), value(row))).collect()
    }

    pub fn scrape(&self, scrape: &mut Scrape) {
        let lags = self.by_target(|row| row.lag_s(self.now_ms));
        let limits = self.by_target(|row| row.lag_max_s);
        let missing = self.by_target(missing_files);
        scrape.gauges(
            "cluster_mirror_lag_seconds",
            "The age of a mirror's last complete pass",
            "inode",
            lags,
        );
        scrape.gauges("cluster_mirror_lag_limit_seconds", "A mirror's --max-lag", "inode", limits);
        scrape.gauges(
            "cluster_mirror_missing_files",
            "Files that a mirror's last pass lacks",
            "inode",
            missing,
        );

        let received = self.by_target(|row| row.received_bytes);
        let received: Vec<_> = received.iter().map(|(dir, bytes)| (dir.as_str(), *bytes)).collect();
        scrape.counters(
            "cluster_mirror_received_bytes",
            "What a mirror has received from its source",
            "inode",
            &received,
        );
        scrape.gauge(
            "cluster_mirror_stalled_snapshots",
            "Snapshots that stalled mirrors keep in this cluster",
            self.stalled().count(),
        );
    }
}
