//! The jobs that raise and end alerts, and that take and delete their snapshots.

use super::plan::{self, Incident};
use super::survey::Survey;
use crate::history::change_tree;
use crate::leader::job::{PeriodicJob, Progress, Total};
use crate::leader::{LeaderError, LeaderResult};
use crate::monitor::Monitor;
use crate::monitor::detector::{Detection, Detector, WINDOW_MS};
use crate::state::alert_snapshots;
use crate::state::audit::read;
use crate::state::kv::{Tx, at_one_moment};
use dfs_proto::monitor::{alerts, chain};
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
    /// Commits what `change` does to the alerts.
    async fn change_alerts<T>(&self, change: impl FnOnce(&mut AlertsRow) -> T) -> LeaderResult<T> {
        let _changing = self.changing_alerts.lock().await;
        let before = read::alerts(&*self.namespace.kv())?;
        let mut row = before.clone();
        let result = change(&mut row);
        plan::tidy(&mut row);

        if row != before {
            row.version += 1;
            self.propose_step(audit_step::Op::SetAlerts(row)).await?;
            self.refresh()?;
        }
        Ok(result)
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

    /// The incident with its areas. None: it is the follow-up of an alert that has ended.
    fn investigate(&self, detection: Detection) -> LeaderResult<Option<(Incident, Vec<plan::Area>)>> {
        let Detection { mut alert, files, is_follow_up } = detection;
        let settings = self.master.settings.audit;
        let actor = alert.actor.clone().unwrap_or_default();
        alert.open = true;
        alert.raised_ms = self.now_ms();
        alert.until_ms = alert.raised_ms + settings.hold_s * 1000;
        alert.read_only =
            alert.rule() == Rule::MassChange && settings.make_read_only && !actor.identity.is_empty();

        let kv = self.namespace.kv();
        let survey = Survey::new(&*kv, &actor)?;
        let incident = Incident {
            alert,
            // No client can take a random name in advance.
            snapshot_name: alerts::snapshot_name(self.master.env.random()),
            is_confined: survey.is_confined(),
        };

        let row = read::alerts(&*kv)?;
        let earlier: Vec<_> = match incident.repeats(&row) {
            Some(id) => row.protections_of(id).cloned().collect(),
            None if is_follow_up => return Ok(None),
            None => Vec::new(),
        };
        Ok(Some((incident, survey.areas(&files, &earlier)?)))
    }

    /// `block`: the first record of the block that completed the alert.
    async fn raise(&self, detection: Detection, block: u64) -> LeaderResult {
        let is_follow_up = detection.is_follow_up;
        let Some((incident, areas)) = self.investigate(detection)? else { return Ok(()) };

        let raised = self.change_alerts(|row| {
            let open = incident.repeats(row);
            let new = if open.is_some() || is_follow_up { None } else { incident.insert(row) };
            incident.protect(row, open.or(new)?, &areas);
            new.inspect(|_| row.examined = block + 1)
        });
        if let Some(id) = raised.await? {
            let alert = &incident.alert;
            let v1::Actor { identity, address, uid } = alert.actor.clone().unwrap_or_default();
            tracing::warn!(
                id,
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
            self.delete_snapshots(&alert).await?;
        }
        Ok(())
    }

    async fn take_snapshot(&self, alert: &Alert, dir: InodeNo) -> LeaderResult {
        let name = alert.snapshot.clone().into();
        let locked_until = Some(Timestamp::from_millis(alert.until_ms));
        let create =
            tree_change::Op::CreateSnapshot(v1::CreateSnapshot { name, locked_until, ..Default::default() });

        let result = ignore_code(ErrorCode::ErrorExists, change_tree(&self.namespace, dir, create).await);
        // An earlier leader may have taken it before the directory was removed.
        let is_taken = result.is_ok() || self.snapshots_of(alert)?.iter().any(|row| row.root == dir.get());
        ignore_code(ErrorCode::ErrorNotFound, ignore_code(ErrorCode::ErrorStale, result))?;
        self.change_alerts(|row| plan::settle_snapshot(row, alert.id, dir, is_taken)).await?;

        if is_taken {
            tracing::info!(id = alert.id, snapshot = alert.snapshot, "took a locked snapshot for an alert");
            TAKEN.add(1);
        }
        Ok(())
    }

    fn snapshots_of(&self, alert: &Alert) -> LeaderResult<Vec<v1::SnapshotRow>> {
        let hash_key = self.master.cluster()?.hash_key.as_ref().try_into().unwrap_or_default();
        Ok(at_one_moment(&*self.namespace.kv(), |kv| {
            alert_snapshots::find(&Tx::new(kv), &hash_key, &read::alerts(kv)?, alert)
        })?)
    }

    async fn delete_snapshots(&self, alert: &Alert) -> LeaderResult {
        for snapshot in self.snapshots_of(alert)? {
            if plan::owns_snapshot(alert, &snapshot) {
                let delete = tree_change::Op::DeleteSnapshot(snapshot.name);
                change_tree(&self.namespace, InodeNo(snapshot.owner), delete).await?;
                DELETED.add(1);
            }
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
        examine(self).await
    }
}

async fn examine(job: &mut IntrusionDetection) -> LeaderResult {
    let IntrusionDetection { monitor, detector, cursor } = job;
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
                if let Some(detection) = detector.examine(block.time_ms, record) {
                    monitor.raise(detection, block.first).await?;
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
        let row = read::alerts(&*monitor.namespace.kv())?;
        for alert in &row.alerts {
            let now_ms = monitor.master.clock.reading().now_since(alert.raised_ms);
            let is_over = plan::is_over(alert, now_ms);
            if alert.open && is_over {
                monitor.update(alert.id, |alert| alert.open = false).await?;
            }

            if !is_over {
                for dir in plan::awaited_snapshots(&row, alert) {
                    result = result.and(monitor.take_snapshot(alert, dir).await);
                }
            } else if !alert.snapshot.is_empty() {
                result = result.and(monitor.delete_snapshots(alert).await);
            }
        }
        result
    }
}
