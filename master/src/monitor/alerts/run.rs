//! The jobs that raise and end alerts, and that take and delete their snapshots.

use super::plan::{self, SnapshotStep};
use crate::history::change_snapshots;
use crate::leader::job::{PeriodicJob, Progress, Total};
use crate::leader::{LeaderError, LeaderResult};
use crate::monitor::Monitor;
use crate::monitor::detector::{Detector, WINDOW_MS};
use crate::state::audit::read;
use crate::state::snapshots;
use dfs_proto::monitor::chain;
use dfs_proto::v1::alert::Rule;
use dfs_proto::v1::{self, Alert, AlertsRow, ErrorCode, Timestamp, audit_step, tree_change};
use dfs_proto::{FsError, InodeNo};
use std::sync::Arc;
use std::time::Duration;

const TICK: Duration = Duration::from_millis(250);

const EXAMINED: Total = Total("examined_records");
const RAISED: Total = Total("raised_alerts");
const TAKEN: Total = Total("taken_snapshots");
const DELETED: Total = Total("deleted_snapshots");

fn ignore_code(harmless: ErrorCode, result: LeaderResult) -> LeaderResult {
    match result {
        Err(LeaderError::Failed(error)) if error.code == harmless => Ok(()),
        result => result,
    }
}

impl Monitor {
    /// Commits a change of the alerts, if `change` returns one of them.
    async fn change_alerts(
        &self,
        change: impl FnOnce(&mut AlertsRow) -> Option<Alert>,
    ) -> LeaderResult<Option<Alert>> {
        let _changing = self.changing_alerts.lock().await;
        let mut row = read::alerts(&*self.namespace.kv())?;
        let Some(changed) = change(&mut row) else { return Ok(None) };
        row.version += 1;
        self.propose_step(audit_step::Op::SetAlerts(row)).await?;
        self.refresh()?;
        Ok(Some(changed))
    }

    async fn update(&self, id: u64, change: impl FnOnce(&mut Alert)) -> LeaderResult<Alert> {
        let updated = self.change_alerts(|row| {
            let alert = row.alerts.iter_mut().find(|alert| alert.id == id)?;
            change(alert);
            Some(alert.clone())
        });
        updated.await?.ok_or_else(|| {
            LeaderError::Failed(FsError::new(ErrorCode::ErrorNotFound, format!("there is no alert {id}")))
        })
    }

    /// `block`: the first record of the block that completed the alert.
    async fn raise(&self, mut alert: Alert, block: u64) -> LeaderResult {
        let settings = self.master.settings.audit;
        let actor = alert.actor.clone().unwrap_or_default();
        alert.open = true;
        alert.raised_ms = self.now_ms();
        alert.until_ms = self.now_ms() + settings.hold_s * 1000;

        if alert.rule() == Rule::MassChange {
            // No client can take a random name in advance.
            alert.snapshot = format!("alert-{:012x}", self.master.env.random() >> 16);
            alert.read_only = settings.make_read_only && !actor.identity.is_empty();
        }

        let raised = self.change_alerts(|row| {
            row.examined = block + 1;
            plan::insert(row, alert)
        });
        if let Some(alert) = raised.await? {
            let v1::Actor { identity, address, uid } = actor;
            tracing::warn!(
                id = alert.id,
                rule = alert.rule().name(),
                identity,
                address,
                uid,
                count = alert.count,
                "intrusion alert"
            );
            RAISED.add(1);
        }

        Ok(())
    }

    /// Ends an alert before its time. Idempotent.
    pub async fn clear_alert(&self, id: u64, delete_snapshot: bool) -> LeaderResult {
        let _changing = if delete_snapshot { Some(self.changing_snapshots.lock().await) } else { None };
        let alert = self.update(id, |alert| alert.open = false).await?;
        if delete_snapshot && !alert.snapshot.is_empty() {
            ignore_code(
                ErrorCode::ErrorNotFound,
                self.propose_step(audit_step::Op::UnlockSnapshot(id)).await,
            )?;
            self.delete_snapshot(&alert).await?;
        }
        Ok(())
    }

    async fn change_root(&self, op: tree_change::Op) -> LeaderResult {
        change_snapshots(&self.namespace, InodeNo::ROOT, op).await
    }

    async fn take_snapshot(&self, alert: &Alert) -> LeaderResult {
        let name = alert.snapshot.clone().into();
        let locked_until = Some(Timestamp::from_millis(alert.until_ms));
        let create =
            tree_change::Op::CreateSnapshot(v1::CreateSnapshot { name, locked_until, ..Default::default() });
        ignore_code(ErrorCode::ErrorExists, self.change_root(create).await)?;
        self.update(alert.id, |alert| alert.snapshot_taken = true).await?;
        tracing::info!(id = alert.id, snapshot = alert.snapshot, "took a locked snapshot for an alert");
        TAKEN.add(1);
        Ok(())
    }

    async fn delete_snapshot(&self, alert: &Alert) -> LeaderResult {
        let existing = snapshots::of_directory(&*self.namespace.kv(), InodeNo::ROOT)?;
        if existing.iter().any(|snapshot| plan::owns_snapshot(alert, snapshot)) {
            self.change_root(tree_change::Op::DeleteSnapshot(alert.snapshot.clone().into())).await?;
            DELETED.add(1);
        }
        self.update(alert.id, |alert| alert.snapshot.clear()).await.map(drop)
    }
}

/// The job that reads new audit records and raises alerts. It also keeps the clients' directives current.
pub struct IntrusionDetection {
    monitor: Arc<Monitor>,
    detector: Detector,
    /// The next record. None: the first pass has yet to find it.
    cursor: Option<u64>,
}

impl IntrusionDetection {
    pub fn new(monitor: Arc<Monitor>) -> Self {
        Self { detector: Detector::new(monitor.master.settings.audit), monitor, cursor: None }
    }
}

impl PeriodicJob for IntrusionDetection {
    const NAME: &'static str = "intrusion-detection";
    const ACTIVITY: &'static str = "examining the audit log";
    const TICK: Duration = TICK;

    fn progress(&self) -> Progress {
        Progress::default().total(EXAMINED).total(RAISED)
    }

    async fn pass(&mut self) -> LeaderResult {
        examine(&self.monitor, &mut self.detector, &mut self.cursor).await
    }
}

async fn examine(monitor: &Monitor, detector: &mut Detector, cursor: &mut Option<u64>) -> LeaderResult {
    monitor.refresh()?;
    let kv = monitor.namespace.kv();
    let cursor = match cursor {
        Some(cursor) => cursor,
        None => cursor.insert(
            read::seek(&*kv, monitor.now_ms().saturating_sub(WINDOW_MS))?.max(read::alerts(&*kv)?.examined),
        ),
    };

    let end = read::state(&*kv)?.next;
    while *cursor < end {
        let page = read::page(&*kv, *cursor)?;
        // `dfs fsck` and `dfs audit verify` report a corrupt block.
        for block in page.blocks.iter().flat_map(|block| chain::decode(block)).collect::<Vec<_>>() {
            for record in &block.records {
                if let Some(alert) = detector.examine(block.time_ms, record) {
                    monitor.raise(alert, block.first).await?;
                }
            }
            EXAMINED.add(block.records.len());
        }

        *cursor = page.next;
        tokio::task::yield_now().await;
    }

    Ok(())
}

/// The job that takes the snapshots of alerts, and ends both when their time is over.
pub struct AlertKeeper(pub Arc<Monitor>);

impl PeriodicJob for AlertKeeper {
    const NAME: &'static str = "alert-snapshots";
    const ACTIVITY: &'static str = "keeping the snapshot of an alert";
    const TICK: Duration = TICK;

    fn progress(&self) -> Progress {
        Progress::default().total(TAKEN).total(DELETED)
    }

    async fn pass(&mut self) -> LeaderResult {
        let monitor = &*self.0;
        let _changing = monitor.changing_snapshots.lock().await;

        // One snapshot's failure must not hold up the others.
        let mut result = Ok(());
        for alert in read::alerts(&*monitor.namespace.kv())?.alerts {
            let now_ms = monitor.master.clock.reading().now_since(alert.raised_ms);
            if alert.open && plan::is_over(&alert, now_ms) {
                monitor.update(alert.id, |alert| alert.open = false).await?;
            }

            let outcome = match plan::snapshot_step(&alert, now_ms) {
                Some(SnapshotStep::Take) => monitor.take_snapshot(&alert).await,
                Some(SnapshotStep::Delete) => monitor.delete_snapshot(&alert).await,
                None => Ok(()),
            };
            result = result.and(outcome);
        }
        result
    }
}
